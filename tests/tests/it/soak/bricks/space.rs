//! Bricks that make room beside full ones.

use anyhow::{Context, Result, ensure};
use brickyard_tests::disks::{self};
use brickyard_tests::expected::{FULL_DISK, LOST_WRITES, OUTAGE};
use brickyard_tests::test_dir::sized;
use brickyard_tests::{HostCluster, Shape, wait};

use crate::slow::bricks::space::{DISK_MIB, LIMIT, used, write_if_room};

/// Bricks are added beside full ones. New files have room on them at once; rebalancing gives them their part of what the others
/// hold, not only empty chains: there is room on all afterwards.
#[test]
fn bricks_beside_full_ones_make_room() -> Result<()> {
    let full = sized(2, 4)?;
    let added = [full as u64, full as u64 + 1];
    let mut cluster = HostCluster::prepare(Shape { bricks: full, replicas: 2 })?;
    for number in 0..full {
        disks::give(&cluster, number, DISK_MIB)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let dir = cluster.mountpoint().join("space");
    std::fs::create_dir(&dir)?;
    let mut files = 0;
    while write_if_room(&dir, files)? {
        files += 1;
    }
    ensure!(files > 20, "{files} files were enough");
    for number in full..full + 2 {
        disks::give(&cluster, number, DISK_MIB)?;
        cluster.add_brick(number)?;
    }
    wait::until_true("new files go to the new bricks", LIMIT, || {
        let has_room = write_if_room(&dir, files)?;
        files += u64::from(has_room);
        Ok(has_room && added.into_iter().all(|id| used(&cluster, id).is_ok_and(|bytes| bytes > 40_000_000)))
    })?;
    wait::until_true("the new bricks hold their part", LIMIT, || {
        cluster.admin(&["brick", "rebalance", "--wait"])?.limit(LIMIT).ok()?;
        // What the heads hold is told now and then: the first may have been told before all was written.
        Ok(added
            .into_iter()
            .map(|id| used(&cluster, id))
            .collect::<Result<Vec<_>>>()?
            .into_iter()
            .all(|bytes| bytes > 100_000_000))
    })?;
    // On disks as small as these a brick fills up before the next report of its room is heard: then other chains take the file.
    for number in files..files + files / 4 {
        wait::until_true("a new file goes where there is room", LIMIT, || write_if_room(&dir, number))
            .with_context(|| format!("no room for file {number}, {files} were there before"))?;
    }
    cluster.wait_whole(LIMIT)?;
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE, LOST_WRITES, FULL_DISK]);
    cluster.finish()
}
