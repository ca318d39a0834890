//! The bricks read a job's data set while the job is next in line.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::Fleet;
use brickyard_tests::{HostCluster, metrics, wait};

const SET_BYTES: u64 = 16 << 20;
const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn data_is_warm_before_the_job_starts() -> Result<()> {
    let mut storage = HostCluster::prepare(Fleet::SHAPE)?;
    for number in 0..2 {
        let options = format!("--metrics {}", metrics::ADDRESS);
        // The default depends on the host's memory.
        storage.add_brick_with(number, &options, &[("BRICKYARD_READ_CACHE", "64M")])?;
    }
    let mut fleet = Fleet::on(storage, &["ha", "ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[1])?;
    let login = &fleet.nodes[0];
    // One write, because a brick serves the blocks of small writes from its memory until a checkpoint.
    login.sh(&format!(
        "for set in next second held; do
             mkdir $set; dd if=/dev/urandom of=$set/data bs={SET_BYTES} count=1 iflag=fullblock conv=fsync status=none
         done"
    ))?;
    let from_disks = || metrics::of_bricks(&fleet.storage, "disk_read_bytes");
    let before = from_disks()?;
    login.sh(
        "submit() { brickyard sbatch --exclusive -o /dev/null \"$@\"; }
         submit --wrap 'touch begun; until [ -e go ]; do sleep 0.1; done'; until [ -e begun ]; do sleep 0.1; done
         submit --hold --warm held --wrap true
         submit --warm next --wrap 'md5sum next/data >read; sleep 900'
         submit --warm second --wrap true",
    )?;
    let mut read = 0;
    let warmed = wait::until_true("both replicas have read the data set", LIMIT, || {
        read = from_disks()? - before;
        Ok(read >= 2 * SET_BYTES)
    });
    warmed.with_context(|| format!("the bricks have read {read} bytes from their disks"))?;
    login.sh("brickyard scancel 4; touch go")?;
    login.until("cat read", "next/data")?;
    let read = from_disks()? - before;
    ensure!(read < 2 * SET_BYTES + SET_BYTES / 4, "the bricks have read {read} bytes from their disks");
    login.sh("brickyard scancel 2 3")?;
    fleet.drain(0)?;
    fleet.finish()
}
