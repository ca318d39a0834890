//! The time of `brickyard snapshot rollback`.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use brickyard_benches::measure::median;
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run, seed};

use crate::{LIMIT, Options, create_volume, take_snapshot};

const DIRECTORIES: u64 = 100;
const FILES_A_DIRECTORY: u64 = 1000;
/// The changed files are too large for inline data.
const CHANGED_FILE_BYTES: usize = 16 << 10;

/// One file in each directory changes.
pub fn changed_files(cluster: &HostCluster, options: &Options) -> Result<()> {
    let volume = create_volume(cluster, "volume")?;
    let original = seed::bytes(1, 0, CHANGED_FILE_BYTES);
    for number in 0..DIRECTORIES {
        let dir = volume.join(number.to_string());
        std::fs::create_dir(&dir)?;
        (1..FILES_A_DIRECTORY).try_for_each(|file| std::fs::write(dir.join(format!("file-{file}")), "x"))?;
        std::fs::write(dir.join("changed"), &original)?;
    }
    let mut seconds = Vec::new();
    for round in 0..options.rounds {
        let name = round.to_string();
        take_snapshot(&volume, &name)?;
        changed(&volume).try_for_each(|path| std::fs::write(path, seed::bytes(2, 0, CHANGED_FILE_BYTES)))?;
        let command = Run::new(binary()?).args(["snapshot", "rollback"]).arg(&volume).arg(&name);
        seconds.push(command.limit(LIMIT).ok()?.took.as_secs_f64());
        for path in changed(&volume) {
            ensure!(std::fs::read(&path)? == original, "{} is not rolled back", path.display());
        }
    }
    println!(
        "a rollback of {DIRECTORIES} changed files among {}: {:.2} s",
        DIRECTORIES * FILES_A_DIRECTORY,
        median(&seconds)
    );
    Ok(())
}

fn changed(volume: &Path) -> impl Iterator<Item = PathBuf> {
    (0..DIRECTORIES).map(move |number| volume.join(format!("{number}/changed")))
}
