//! `brickyard backup` and `brickyard restore` on a mount. The crate `backup` tests the cases that need no cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::{Cluster, Options, Run, tree, wait};
use serde_json::Value;

const FILL: &str =
    "mkdir -p one/deep two many ../outside; seq 90000 > one/large; echo one > one/file; echo two > two/file
    touch many/{1..50} $'odd\\n\\xff'; truncate -s 8M holes; echo x >> holes; echo old > shared
    ln one/file link; ln -s missing dangling; mkfifo fifo; mknod device c 1 3
    chown -h 1234:5678 one/large dangling two; chmod 6755 one/large; setfattr -n user.note -v x one/large two
    setfacl -m u:42:r one/file; setfacl -d -m g:43:rx two; touch -h -d '2001-02-03 04:05:06.789' dangling two
    sync . many one two";
const CHANGE: &str = "echo more >> link; mv one/deep two/; mv two three; rm many/7; chmod 700 many
    ln shared ../outside/shared; echo new > ../outside/shared; rm ../outside/shared";
const ATTRIBUTES: &str = "find . -printf '%p %n %m %U %G %T@\\n' | sort
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex";

struct Setup {
    cluster: Cluster,
    source: PathBuf,
    destination: PathBuf,
}

impl Setup {
    fn new() -> Result<Setup> {
        let cluster = Cluster::start(Options::default())?;
        let (source, destination) = (cluster.dir("tree")?, cluster.workshop().path().join("backup"));
        sh(&source, FILL)?;
        Ok(Setup { cluster, source, destination })
    }

    fn command(&self) -> Result<Run> {
        let run = self.cluster.command("backup")?.arg(&self.source).arg(&self.destination);
        Ok(run.arg("--data").arg(self.cluster.data()).arg("--json"))
    }

    fn backup(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&self.command()?.ok()?.stdout)?)
    }

    /// Restores the version of a report into a new directory of the mount, and compares it.
    fn ensure_restores(&self, report: &Value, expected: &Description) -> Result<()> {
        let version = report["version"].as_str().context("the report has no version")?;
        let target = self.cluster.mount().join(version);
        self.cluster.command("restore")?.arg(&self.destination).arg(&target).args(["--at", version]).ok()?;
        let found = describe(&target)?;
        tree::ensure_same(&expected.entries, &found.entries)?;
        ensure!(
            found.attributes == expected.attributes,
            "{}\ninstead of\n{}",
            found.attributes,
            expected.attributes
        );
        Ok(())
    }
}

struct Description {
    entries: BTreeMap<PathBuf, tree::Entry>,
    attributes: String,
}

fn describe(dir: &Path) -> Result<Description> {
    Ok(Description { entries: tree::list(dir)?, attributes: sh(dir, ATTRIBUTES)? })
}

fn sh(dir: &Path, script: &str) -> Result<String> {
    Ok(Run::bash(script).cwd(dir).ok()?.text())
}

#[test]
fn every_version_restores_to_the_tree_of_its_time() -> Result<()> {
    let setup = Setup::new()?;
    let first = (setup.backup()?, describe(&setup.source)?);
    ensure!(first.0["scanned"] == true, "{}", first.0);

    sh(&setup.source, CHANGE)?;
    let second = (setup.backup()?, describe(&setup.source)?);
    let examined = second.0["examined"].as_u64().context("the report has no count")?;
    ensure!(second.0["scanned"] == false && examined < 50, "{}", second.0);

    let shorten = setup.cluster.command("namespace")?.args(["journal", "--entries", "256", "--data"]);
    shorten.arg(setup.cluster.data()).ok()?;
    sh(&setup.source, "echo again > shared; touch ../outside/{1..600}; sync ../outside")?;
    let third = (setup.backup()?, describe(&setup.source)?);
    let reason = third.0["scan_reason"].as_str().unwrap_or_default();
    ensure!(reason.contains("does not reach back"), "{}", third.0);

    for (report, expected) in [first, second, third] {
        setup.ensure_restores(&report, &expected)?;
    }
    setup.cluster.finish()
}

#[test]
fn a_restore_survives_a_crash() -> Result<()> {
    let mut setup = Setup::new()?;
    sh(
        &setup.source,
        "for n in {1..150}; do head -c 20000 /dev/urandom > many/$n; done; chattr +i link; chattr +a two",
    )?;
    let flags = "lsattr -d link one/file one/large two";
    let expected = (describe(&setup.source)?, sh(&setup.source, flags)?);
    setup.backup()?;
    for (name, path) in [("whole", "."), ("single", "one/large")] {
        let target = setup.cluster.mount().join(name);
        setup.cluster.command("restore")?.arg(&setup.destination).arg(target).args(["--path", path]).ok()?;
        setup.cluster.kill9()?;
        setup.cluster.up()?;
    }
    let whole = setup.cluster.mount().join("whole");
    let found = (describe(&whole)?, sh(&whole, flags)?);
    tree::ensure_same(&expected.0.entries, &found.0.entries)?;
    ensure!(
        found.0.attributes == expected.0.attributes && found.1 == expected.1,
        "the attributes differ:\n{}",
        found.1
    );
    sh(setup.cluster.mount(), "cmp single tree/one/large")?;
    setup.cluster.finish()
}

#[test]
fn a_killed_backup_succeeds_when_it_is_run_again() -> Result<()> {
    let setup = Setup::new()?;
    let first = (setup.backup()?, describe(&setup.source)?);
    sh(&setup.source, &format!("{CHANGE}; touch many/new-{{1..500}}"))?;

    // The test holds wherever the signal hits, even after the end of the run.
    let mut running = setup.command()?.start()?;
    wait::until_true("the backup stages a file", Duration::from_secs(30), || {
        Ok(setup.destination.join("incoming/files/0").exists() || running.0.try_wait()?.is_some())
    })?;
    drop(running);

    sh(&setup.source, "rm -r three")?;
    let second = (setup.backup()?, describe(&setup.source)?);
    for (report, expected) in [first, second] {
        setup.ensure_restores(&report, &expected)?;
    }
    setup.cluster.finish()
}
