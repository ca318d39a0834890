//! `brickyard snapshot space`, and the space that `status` shows as still to return.

use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::NOBODY;
use brickyard_tests::{Cluster, Options, Run, snapshots};
use serde_json::{Value, json};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// `put FILE KIB [OFFSET_KIB]` writes random bytes.
const PRELUDE: &str = "put() { head -c $2K /dev/urandom | dd of=$1 bs=64K seek=${3:-0}K oflag=seek_bytes conv=notrunc status=none; }";

/// A volume gets the script `before`, the snapshot `old`, the script `after` and the snapshot `new`.
struct Case {
    before: &'static str,
    after: &'static str,
    /// The figure of `old`.
    frees_bytes: u64,
}

const CASES: &[Case] = &[
    Case { before: "put f 1024", after: "rm f", frees_bytes: MIB },
    Case { before: "put f 9", after: "put g 64; mv g f", frees_bytes: 12 * KIB },
    Case { before: "put f 9000", after: "put f 4 8192; put f 1 1", frees_bytes: 8 * KIB },
    Case { before: "put f 64", after: "put f 64 64", frees_bytes: 0 },
    Case { before: "put f 64", after: "truncate -s 5000 f; truncate -s 1M f", frees_bytes: 56 * KIB },
    Case { before: "put f 64", after: "fallocate -p -o 8K -l 16K f", frees_bytes: 16 * KIB },
    Case { before: "put f 8 1048576; truncate -s 1T f", after: "put f 8; rm f", frees_bytes: 8 * KIB },
    Case { before: "put f 64; ln f g; put h 8; ln h i", after: "rm f h i", frees_bytes: 8 * KIB },
    Case { before: "put f 64; echo x >small", after: "mv f g; chmod 600 g; rm small", frees_bytes: 0 },
    Case { before: "put f 1024; brickyard clone f g", after: "rm f", frees_bytes: 0 },
    Case { before: "put f 1024", after: "rm f; brickyard snapshot restore f old", frees_bytes: 0 },
    Case { before: "put f 65536; brickyard clone f g", after: "rm f; put g 4", frees_bytes: 4 * KIB },
];

#[test]
fn space_of_snapshots_is_reported() -> Result<()> {
    let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
    let bin = cluster.workshop().dir("bin")?;
    link_binary(&bin.join("brickyard"))?;
    let path = format!("{}:{}", bin.display(), std::env::var("PATH")?);
    let sh = |uid: u32, volume: &Path, script: &str| -> Result<String> {
        let bash = Run::as_user(uid, "bash").args(["-eo", "pipefail", "-c", &format!("{PRELUDE}; {script}")]);
        Ok(bash.cwd(volume).env("PATH", &path).ok()?.text())
    };
    let space = |volume: &Path| -> Result<Value> {
        Ok(serde_json::from_str(&sh(NOBODY, volume, "brickyard snapshot space --json")?)?)
    };
    let expected = |old: u64, new: u64| json!({ "snapshots": [{ "name": "old", "frees_bytes": old }, { "name": "new", "frees_bytes": new }] });
    let dir = cluster.dir("volumes")?;
    for (number, case) in CASES.iter().enumerate() {
        let volume = snapshots::new_volume(&dir, &number.to_string())?;
        sh(0, &volume, case.before)?;
        snapshots::take(&volume, "old")?;
        sh(0, &volume, case.after)?;
        snapshots::take(&volume, "new")?;
        let found = space(&volume)?;
        ensure!(found == expected(case.frees_bytes, 0), "{}; {}: {found}", case.before, case.after);
    }

    let volume = snapshots::new_volume(&dir, "shared")?;
    sh(0, &volume, "put f 1024; mkdir .snapshots/old .snapshots/mid; rm f; mkdir .snapshots/new")?;
    let found = space(&volume)?;
    ensure!((0..3).all(|nth| found["snapshots"][nth]["frees_bytes"] == 0), "{found}");
    let returning = || cluster.status_json().map(|status| status["snapshots"]["returning"].clone());
    let before = returning()?["max_bytes"].as_u64();
    snapshots::delete(&volume, "mid")?;
    let found = space(&volume)?;
    ensure!(found == expected(MIB, 0), "{found}");
    snapshots::delete(&volume, "old")?;
    let after = returning()?;
    ensure!(after["max_bytes"].as_u64() >= Some(MIB) && after["max_bytes"].as_u64() > before, "{after}");
    let status = cluster.command("status")?.arg("--data").arg(cluster.data()).ok()?.text();
    ensure!(status.contains("is still to return"), "{status}");
    cluster.finish()
}
