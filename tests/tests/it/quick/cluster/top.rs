//! `brickyard top`, and the totals that a mount keeps for a job.

use std::os::unix::fs::chown;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::NOBODY;
use brickyard_tests::{Cluster, Options, Run, wait};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);
const OTHER_USER: u32 = 4242;
/// The directory in which the busy job creates its files.
const BUSY_DIR: &str = "busy\x1b[2J";

/// The jobs run while a file exists, so they also end with the mount.
const QUIET: &str = "while [ -e run ]; do date >> quiet.$SGE_TASK_ID; sleep 1; done\n";
const BUSY: &str = "cd busy*
i=0
while [ -e ../create ]; do echo x > $i; i=$((i + 1)); done
echo $i > ../count
while [ -e ../run ]; do sleep 0.2; done
";

#[test]
fn top_names_the_job_that_creates_files() -> Result<()> {
    let cluster = Cluster::start(Options::with_scheduler(11))?;
    let program = cluster.workshop().dir("bin")?.join("brickyard");
    link_binary(&program)?;
    let work = cluster.dir("work")?;
    std::fs::create_dir(work.join(BUSY_DIR))?;
    for dir in [&work, &work.join(BUSY_DIR)] {
        chown(dir, Some(NOBODY), Some(NOBODY))?;
    }
    for name in ["run", "create"] {
        std::fs::write(work.join(name), "")?;
    }
    let run =
        |uid: u32| Run::as_user(uid, &program).env("BRICKYARD_ROOT", cluster.mount()).env("HOME", &work);
    let submit = |args: [&str; 2], script: &str| -> Result<String> {
        let options = ["qsub", "-terse", "-cwd", "-j", "y", "-o", "/dev/null"];
        Ok(run(NOBODY).cwd(&work).args(options).args(args).stdin(script).ok()?.text())
    };
    submit(["-t", "1-10"], QUIET)?;
    wait::until_true("the quiet jobs run", LIMIT, || {
        Ok((1..=10).all(|task| work.join(format!("quiet.{task}")).exists()))
    })?;
    let job: u64 = submit(["-N", "creator"], BUSY)?.trim().parse()?;

    let top = |uid: u32| -> Result<Value> {
        Ok(serde_json::from_slice(&run(uid).cwd("/").args(["top", "--json"]).ok()?.stdout)?)
    };
    let path = format!("/work/{BUSY_DIR}");
    let load = wait::until("top shows the busy directory", LIMIT, || {
        // The scheduler's own requests are root's, and outweigh a job that has only just begun.
        let is_busy = |load: &Value| {
            load["jobs"][0]["per_second"]["creates"].as_u64() > Some(10) && load["users"][0]["uid"] == NOBODY
        };
        Ok(Some(top(0)?).filter(|load| is_busy(load) && load["directories"][0]["path"] == path.as_str()))
    })?;
    let first = &load["jobs"][0];
    ensure!(first["job"] == job && first["name"] == "creator" && first["uid"] == NOBODY, "{load}");
    ensure!(load["hosts"][0]["host"] == first["host"], "{load}");
    ensure!(load["disks"].as_array().is_some_and(|disks| disks.len() == 6), "{load}");

    let foreign = top(OTHER_USER)?;
    ensure!(foreign["jobs"][0]["job"] == job, "{foreign}");
    let directories = foreign["directories"].as_array().context("no directories")?;
    ensure!(directories.iter().all(|row| row["uid"] == OTHER_USER), "{foreign}");
    ensure!(!foreign.to_string().contains("/work"), "{foreign}");
    let text = run(NOBODY).cwd("/").arg("top").ok()?.text();
    ensure!(text.contains(r"/work/busy\u{1b}[2J") && text.contains("creator"), "{text:?}");
    ensure!(!text.contains('\x1b'), "{text:?}");

    std::fs::remove_file(work.join("create"))?;
    let count = wait::until("the job has counted its files", LIMIT, || {
        Ok(std::fs::read_to_string(work.join("count")).ok().filter(|count| count.ends_with('\n')))
    })?;
    let files: u64 = count.trim().parse()?;
    let totals_as = |uid: u32| {
        let name = format!("system.brickyard.io.{job}.1");
        Run::as_user(uid, "getfattr").args(["--only-values", "-n", &name]).arg(cluster.mount())
    };
    let totals = wait::until("the mount has counted the last write", LIMIT, || {
        let totals: Value = serde_json::from_slice(&totals_as(0).ok()?.stdout)?;
        Ok(Some(totals).filter(|totals| totals["writes"].as_u64() > Some(files)))
    })?;
    ensure!(totals["creates"] == files + 1 && totals["writes"] == files + 1, "{files} files: {totals}");
    ensure!(totals["written_bytes"] == 2 * files + count.len() as u64, "{files} files: {totals}");
    ensure!(totals["flushes"] == 0 && totals["wait_us"].as_u64() > Some(0), "{totals}");
    ensure!(!totals_as(OTHER_USER).run()?.status.success(), "another user has read the job's totals");

    std::fs::remove_file(work.join("run"))?;
    wait::until_true("the jobs have ended", LIMIT, || {
        Ok(run(NOBODY).cwd(&work).arg("qstat").ok()?.text().is_empty())
    })?;
    cluster.finish()
}
