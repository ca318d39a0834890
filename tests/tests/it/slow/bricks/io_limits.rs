//! An administrator's limit on the I/O of a user, on two mounts.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::{HostCluster, Run, Shape, wait};
use serde_json::json;

const LIMITED: u32 = 4001;
const OTHER: u32 = 4002;
/// The first write of each takes one second of the limit, so the next request waits for twice [`PATIENCE`].
const WRITERS: usize = 30;
const PATIENCE: Duration = Duration::from_secs(15);

#[test]
fn limit_holds_up_only_its_user() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let elsewhere = cluster.add_mount()?.join("shared");
    let dir = cluster.mountpoint().join("shared");
    std::fs::create_dir(&dir)?;
    std::fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
    // The other mount writes it, so the first one has no page of it.
    let cold = elsewhere.with_file_name("cold");
    std::fs::write(&cold, vec![1; 8 << 20])?;
    std::fs::set_permissions(&cold, Permissions::from_mode(0o644))?;
    let shell = |uid: u32, script: &str| Run::as_user(uid, "sh").args(["-ec", script]).cwd(&dir);

    let listed = cluster.json(&format!("io limit --user {LIMITED} --bytes 1M"), None)?;
    let limit =
        json!({ "job": null, "uid": LIMITED, "bytes_per_second": 1 << 20, "operations_per_second": null });
    ensure!(listed == json!({ "limits": [limit] }), "{listed}");
    let script = format!("for n in $(seq {WRITERS}); do dd if=/dev/zero of=$n bs=1M count=2 & done; wait");
    let mut writers = shell(LIMITED, &script).start()?;
    wait::until_true("the writers begin", PATIENCE, || Ok(std::fs::read_dir(&dir)?.count() == WRITERS))?;

    shell(OTHER, "dd if=/dev/zero of=other bs=1M count=32 conv=fsync").limit(PATIENCE).ok()?;
    ensure!(writers.0.try_wait()?.is_none(), "the limited user has finished before the other one");
    let mut killed = shell(LIMITED, "exec dd if=/dev/zero of=killed bs=1M count=2").start()?;
    wait::until_true("a further writer begins", PATIENCE, || Ok(dir.join("killed").exists()))?;
    killed.0.kill()?;
    wait::until_true("the killed writer ends", PATIENCE, || Ok(killed.0.try_wait()?.is_some()))?;
    // A second handle reads through the page cache. Its first read is due after the writers' requests.
    let mut reader =
        shell(LIMITED, "exec 3<../cold 4<../cold; : >reading; exec cat <&4 >/dev/null").start()?;
    wait::until_true("the limited reader begins", PATIENCE, || Ok(dir.join("reading").exists()))?;
    shell(OTHER, "ls -l; cat ../cold >/dev/null").limit(PATIENCE).ok()?;
    // This recalls the write leases of the limited user's files.
    Run::sh("cat -- * >/dev/null").cwd(&elsewhere).limit(PATIENCE).ok()?;

    let listed = cluster.json(&format!("io unlimit --user {LIMITED}"), None)?;
    ensure!(listed == json!({ "limits": [] }), "{listed}");
    wait::until_true("the writers end", PATIENCE, || Ok(writers.0.try_wait()?.is_some()))?;
    wait::until_true("the reader ends", PATIENCE, || Ok(reader.0.try_wait()?.is_some()))?;
    for number in 1..=WRITERS {
        let content = std::fs::read(elsewhere.join(number.to_string())).context("a writer's file")?;
        ensure!(content.len() == 2 << 20, "file {number} has {} bytes", content.len());
    }
    cluster.run("io unlimit --job 7")?.run()?.exited_with(&[1])?;
    cluster.finish()
}
