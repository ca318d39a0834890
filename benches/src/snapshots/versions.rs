//! The time of `brickyard snapshot list FILE --versions`.

use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run};
use serde_json::Value;

use super::{Options, create_volume, take_snapshot};
use crate::measure::median;

const SNAPSHOTS: usize = 256;
const SNAPSHOTS_A_VERSION: usize = 8;
const DIRECTORY: &str = "ann/paper";

pub fn list(cluster: &mut HostCluster, options: &Options) -> Result<()> {
    let volume = create_volume(cluster, "volume")?;
    let file = Path::new(DIRECTORY).join("thesis");
    std::fs::create_dir_all(volume.join(DIRECTORY))?;
    for number in 0..SNAPSHOTS {
        if number.is_multiple_of(SNAPSHOTS_A_VERSION) {
            std::fs::write(volume.join(&file), number.to_string())?;
        }
        take_snapshot(&volume, &number.to_string())?;
    }
    let mut cold = Vec::new();
    let mut warm = Vec::new();
    for _ in 0..options.rounds {
        let path = cluster.add_mount()?.join("volume").join(&file);
        cold.push(seconds_to_list(&path)?);
        warm.push(seconds_to_list(&path)?);
    }
    println!(
        "the versions of a file among {SNAPSHOTS} snapshots: {:.0} ms on a new mount, and then {:.0} ms",
        median(&cold) * 1e3,
        median(&warm) * 1e3
    );
    Ok(())
}

fn seconds_to_list(path: &Path) -> Result<f64> {
    let done = Run::new(binary()?).args(["snapshot", "list", "--versions", "--json"]).arg(path).ok()?;
    let list: Value = serde_json::from_str(&done.text())?;
    ensure!(list["versions"].as_array().map(Vec::len) == Some(SNAPSHOTS / SNAPSHOTS_A_VERSION), "{list}");
    Ok(done.took.as_secs_f64())
}
