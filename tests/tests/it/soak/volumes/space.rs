//! The space of snapshots and clones returns.

use std::fs::{self};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::snapshots::{self};
use brickyard_tests::space::Space;
use brickyard_tests::{Run, uncached, wait};

use crate::slow::coherence::reads::{ensure_bytes, open, two_mounts};

use crate::slow::volumes::snapshots::{GRACES, MIB};

/// It waits out the grace of the deleted snapshots, and that of the merged layers.
#[test]
fn space_returns_after_the_last_snapshot_and_clone() -> Result<()> {
    const FILE_BYTES: usize = 64 * MIB;
    let (cluster, [here, there]) = two_mounts()?;
    let volume = snapshots::new_volume(&here, "volume")?;
    let (file, mut model) = (open(&volume.join("file"))?, seed::bytes(1, 0, FILE_BYTES));
    file.write_all_at(&model, 0).and_then(|()| file.sync_all())?;
    let live = Space::settled(&cluster, 1)?;

    let mut rng = Rng::new(seed::of_this_run()?);
    let names = ["first", "second", "third"];
    for name in names {
        fs::write(volume.join("removed"), seed::bytes(2, 0, 3 * MIB))?;
        let snapshot = snapshots::take(&volume, name)?;
        fs::remove_file(volume.join("removed"))?;
        Run::new("cp").arg(snapshot.join("file")).arg(here.join(name)).ok()?;
        open(&here.join(name))?.write_all_at(&seed::bytes(3, 0, MIB), 12_345)?;
        for _ in 0..8 {
            let (at, bytes) = (rng.below((FILE_BYTES - MIB) as u64), seed::bytes(rng.bits(), 0, MIB - 1));
            file.write_all_at(&bytes, at)?;
            model[at as usize..][..bytes.len()].copy_from_slice(&bytes);
        }
    }
    file.sync_all()?;
    drop(file);
    let most = Space::settled(&cluster, live.chunks + 1)?;
    let added = most.bytes.saturating_sub(live.bytes);
    ensure!(
        (40 * MIB..100 * MIB).contains(&(added as usize)),
        "{most:?} with snapshots and clones, {live:?} without"
    );

    for name in ["second", "first", "third"] {
        snapshots::delete(&volume, name)?;
        fs::remove_file(here.join(name))?;
    }
    wait::until_true("the bricks have only the live file", GRACES, || {
        std::thread::sleep(Duration::from_secs(2));
        Ok(Space::of(&cluster)? == live)
    })
    .with_context(|| format!("{:?} instead of {live:?}", Space::of(&cluster)))?;
    ensure_bytes(&uncached::read(there.join("volume/file"))?, &model)?;
    cluster.check(true)?;
    cluster.finish()
}
