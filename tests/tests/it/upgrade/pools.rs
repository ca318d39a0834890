//! Pools in a cluster whose files the last release has written.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::WORK;
use brickyard_tests::managed::{LIMIT, Managed};
use brickyard_tests::{seed, uncached, wait};

const CREATE: &str = "pool create archive --code 2+1";

/// The files that are large enough for a code. The second has two stripes.
fn large_files() -> [(String, Vec<u8>); 2] {
    [1 << 20, (8 << 20) + 5].map(|size| (format!("{WORK}/large.{size}"), seed::bytes(size as u64, 0, size)))
}

pub fn write_large_files(cluster: &Managed) -> Result<()> {
    let machine = cluster.machine("node1")?;
    large_files().iter().try_for_each(|(path, bytes)| std::fs::write(machine.path(path), bytes))?;
    cluster.sh("node1", &format!("sync {WORK}/large.*")).map(drop)
}

pub fn are_refused(cluster: &Managed) -> Result<()> {
    for line in [CREATE, "pool set default --copies 3"] {
        let error = cluster.admin(line)?.run()?.exited_with(&[1])?.error_text();
        ensure!(error.contains("need a finalized upgrade"), "{line}: {error}");
    }
    Ok(())
}

/// Changes the copies of `default`, and codes the large files.
pub fn convert_old_files(cluster: &Managed) -> Result<()> {
    cluster.ask("pool set default --copies 3")?;
    wait::until_true("the default pool has three copies", LIMIT, || {
        Ok(cluster.ask("pool list")?["pools"][0]["survives_hosts"] == 2)
    })?;
    cluster.ask(CREATE)?;
    cluster.ask("class create aged --pool default --cold archive --after 365d")?;
    cluster.ask(&format!("class set aged {WORK}"))?;
    cluster.await_health()?;
    let report = cluster.ask(&format!("class apply --cold {WORK}"))?;
    ensure!(report["pools"]["archive"]["files"] == 2, "{report}");
    // Unlike the writer's mount, this one has never known the files' replicas.
    let machine = cluster.machine("server2")?;
    for (path, bytes) in large_files() {
        ensure!(uncached::read(machine.path(&path))? == bytes, "{path} has other bytes");
    }
    Ok(())
}
