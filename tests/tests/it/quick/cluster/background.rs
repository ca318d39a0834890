//! What the administrator's commands say while background work is paused or a host is in maintenance.

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::{Cluster, Options, Run, seed, uncached};

/// Runs a command that must end with this code, and must print this text.
fn says(run: Run, code: i32, expected: &str) -> Result<()> {
    let done = run.run()?.exited_with(&[code])?;
    let printed = done.text() + &done.error_text();
    ensure!(printed.contains(expected), "{} printed {printed:?}, and not {expected:?}", done.line);
    Ok(())
}

#[test]
fn commands_name_what_their_work_waits_for() -> Result<()> {
    const PAUSED: &str = "the work is ordered, and waits: background work is paused";
    let cluster = Cluster::start(Options { bricks: Some(4), ..Options::default() })?;
    cluster.each(&[
        "pool create archive --code 2+1",
        "class create cold --pool default --cold archive --after 30d",
    ])?;
    let dir = cluster.class_dir(cluster.mount(), "cold")?;
    let content = seed::bytes(1, 0, 8 << 20);
    std::fs::write(dir.join("file"), &content)?;

    cluster.each(&["brick background pause"])?;
    says(cluster.run("class apply --cold")?.arg(&dir), 1, PAUSED)?;
    says(cluster.run("brick drain 3 --wait")?, 1, PAUSED)?;
    says(cluster.run("brick rebalance")?, 0, PAUSED)?;
    says(cluster.run("brick scrub")?, 1, "background work is paused")?;
    let status = cluster.run("status")?.run()?.text();
    ensure!(status.contains("paused") && !status.contains("start a worker"), "{status}");

    cluster.each(&["brick background resume", "brick drain 3 --wait"])?;
    cluster.json("class apply --cold", Some(&dir))?;
    ensure!(cluster.files_by_pool(&dir)?.get("archive") == Some(&1), "the file is not converted");
    ensure!(uncached::read(dir.join("file"))? == content, "the file has other bytes");

    let host = cluster.status_json()?["bricks"][0]["host"].as_str().context("no host")?.to_owned();
    let maintenance =
        |options: &[&str]| Ok::<_, anyhow::Error>(cluster.run("brick maintenance")?.arg(&host).args(options));
    says(maintenance(&[])?, 1, "may not stop now")?;
    let refusal = maintenance(&["--json"])?.run()?.exited_with(&[1])?;
    let refusal: serde_json::Value = serde_json::from_slice(&refusal.stdout)?;
    ensure!(refusal["maintenance"] == false && refusal["obstacles"][0].is_string(), "{refusal}");
    says(maintenance(&["--end"])?, 0, "is not in maintenance")?;
    says(maintenance(&["--force"])?, 0, "is in maintenance")?;
    says(cluster.run("brick rebalance")?, 0, &format!("waits: {host} is in maintenance"))?;
    says(maintenance(&["--end"])?, 0, "is no longer in maintenance")?;

    says(cluster.run("check --data-too --brick 1")?, 0, "compared, those on 1 brick read")?;
    cluster.finish()
}
