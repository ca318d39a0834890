//! `brickyard upgrade run` on real processes. The old program is another file of the same build. `upgrade` has the tests
//! with the last release.

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::fleet::WORK;
use brickyard_tests::managed::{AGENT, BRICK, DAEMON, MASTER, MOUNT, Managed, NAMESPACE};

/// Starts a job that keeps a file open, and ends when the file `end` exists.
fn start_job(cluster: &Managed) -> Result<()> {
    let job = "exec 3>result; touch began; until [ -e end ]; do sleep 0.3; done; echo whole >&3";
    cluster.sh("server1", &format!("cd {WORK}; echo '{job}' | brickyard qsub -cwd"))?;
    cluster.until("server1", &format!("ls {WORK}"), "began")
}

fn end_job(cluster: &Managed) -> Result<()> {
    cluster.sh("server1", &format!("touch {WORK}/end"))?;
    cluster.until("server1", &format!("cat {WORK}/result"), "whole")
}

fn restarts(units: &[(&str, &str)]) -> Vec<String> {
    units.iter().map(|(machine, unit)| format!("{machine} restart {unit}")).collect()
}

#[test]
fn an_upgrade_replaces_the_processes_in_order() -> Result<()> {
    let mut cluster = Managed::start(&binary()?, 3, 1)?;
    let nodes = ["node1", "server1", "server2"];
    for node in nodes {
        cluster.manage(node)?;
        cluster.install(node, &binary()?)?;
    }
    // Only this node lacks the program. The others have got it as from a package.
    cluster.sh("node1", "echo other >>/usr/local/bin/brickyard")?;
    cluster.admin(&format!("namespace lead {}:7000", cluster.address("server1")?))?.ok()?;
    start_job(&cluster)?;

    cluster.fail_once = Some(format!("server2 restart {BRICK}"));
    let (first, asked) = cluster.upgrade("")?;
    let first = first.exited_with(&[1])?;
    let (told, error) = (first.text(), first.error_text());
    ensure!(
        error.contains("server2") && error.contains("Job for brickyard-brick@disk1.service failed"),
        "{error}"
    );
    ensure!(
        told.contains("\nnode1: installed\n") && told.contains("server1: transferred the leadership"),
        "{told}"
    );
    let expected = [("server2", NAMESPACE), ("server1", NAMESPACE), ("server1", BRICK), ("server2", BRICK)];
    ensure!(asked == restarts(&expected), "{asked:?}");
    let installed = format!("cmp '{}' /usr/local/bin/brickyard", binary()?.display());
    cluster
        .sh("node1", &format!("{installed}; test -f /usr/local/lib/systemd/system/jobs-brickyard.service"))?;

    let (second, mut asked) = cluster.upgrade("")?;
    let told = second.success()?.text();
    let mut daemons = asked.split_off(asked.len().min(4));
    let expected = [("server2", BRICK), ("server2", MASTER), ("server1", MASTER), ("node1", AGENT)];
    ensure!(asked == restarts(&expected), "{asked:?}");
    daemons.sort();
    let expected = nodes.map(|node| ["start", "stop"].map(|verb| format!("{node} {verb} {DAEMON}")));
    ensure!(daemons == expected.concat(), "{daemons:?}");
    ensure!(told.matches("the mount has handed over").count() == 3 && !told.contains("installed"), "{told}");
    let left: Vec<_> = told.lines().filter(|line| line.starts_with("not reached: ")).collect();
    ensure!(
        left.len() == 2 && left[0].contains(&cluster.address("server3")?) && left[1].contains("on server3"),
        "{told}"
    );

    let (third, asked) = cluster.upgrade("--finalize")?;
    let told = third.success()?.text();
    ensure!(
        asked.is_empty() && !told.contains("handed over") && told.ends_with("already"),
        "{asked:?}\n{told}"
    );

    let status = cluster.admin("upgrade status")?.ok()?.text();
    for name in ["master on server1", "master on server2", "agent on node1", "node daemon on server2"] {
        let is_current = |line: &str| line.starts_with(name) && line.contains(env!("CARGO_PKG_VERSION"));
        ensure!(status.lines().any(is_current), "{status}");
    }
    let version =
        cluster.sh("node1", &format!("getfattr --only-values -n user.brickyard.cluster_version {MOUNT}"))?;
    ensure!(
        status.starts_with(&format!("cluster version {version}\n")) && !status.contains("No control"),
        "{status}"
    );
    let credential = cluster.machine("server1")?.file("/srv/brickyard/namespace/admin.cred")?;
    let without_mount =
        cluster.sh("server3", &format!("brickyard upgrade status --cred '{}'", credential.display()))?;
    ensure!(without_mount.contains("No control directory was checked"), "{without_mount}");
    end_job(&cluster)?;
    cluster.finish()
}

#[test]
fn a_remount_waits_for_jobs_and_a_busy_mount_stays() -> Result<()> {
    let mut cluster = Managed::start(&binary()?, 1, 1)?;
    for node in ["node1", "server1"] {
        cluster.manage(node)?;
        cluster.install(node, &binary()?)?;
    }
    start_job(&cluster)?;
    let login = cluster.script("node1", &format!("cd {WORK}; exec sleep 900"))?.start()?;
    let states = "brickyard qstat -f | awk '/@node1/ { printf \"%s:%s \", $1, $6 }'";

    let (upgrade, told) = (cluster.begin_upgrade("--remount")?, cluster.local("told"));
    cluster.serve_until("the upgrade waits for the job", || {
        upgrade.is_finished()
            || std::fs::read_to_string(&told).is_ok_and(|told| told.contains("jobs or VMs run on node1"))
    })?;
    if upgrade.is_finished() {
        anyhow::bail!("it has not waited: {:?}", cluster.end_upgrade(upgrade)?);
    }
    // The machine of the command has no job, so it has had its turn.
    ensure!(cluster.asked.contains(&format!("server1 restart {MOUNT}")), "{:?}", cluster.asked);
    ensure!(!cluster.asked.iter().any(|change| change.starts_with("node1")), "{:?}", cluster.asked);
    ensure!(cluster.sh("server1", states)? == "all.q@node1:d batch.q@node1:d");
    end_job(&cluster)?;
    let error = cluster.end_upgrade(upgrade)?.exited_with(&[1])?.error_text();
    ensure!(error.contains(&format!("node1: {MOUNT} is in use by sleep (process")), "{error}");
    let run_job = format!("cd {WORK}; echo true | brickyard qsub -cwd -sync y");
    cluster.sh("server1", &run_job)?;

    drop(login);
    cluster.asked.clear();
    let (second, asked) = cluster.upgrade("--remount")?;
    second.success()?;
    let expected =
        [("stop", AGENT), ("stop", DAEMON), ("restart", MOUNT), ("start", AGENT), ("start", DAEMON)];
    ensure!(asked == expected.map(|(verb, unit)| format!("node1 {verb} {unit}")), "{asked:?}");
    cluster.sh("server1", &run_job)?;
    ensure!(cluster.sh("server1", states)? == "all.q@node1: batch.q@node1:");
    cluster.finish()
}
