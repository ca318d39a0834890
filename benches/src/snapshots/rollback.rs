//! The time of `brickyard snapshot rollback`.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run, seed};

use super::{Options, create_volume, take_snapshot};
use crate::cluster::LIMIT;
use crate::data::FILES_A_DIRECTORY;
use crate::measure::median_of;

const DIRECTORIES: u64 = 100;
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
    let seconds = median_of(options.rounds, |round| {
        let name = round.to_string();
        take_snapshot(&volume, &name)?;
        changed(&volume).try_for_each(|path| std::fs::write(path, seed::bytes(2, 0, CHANGED_FILE_BYTES)))?;
        let command = Run::new(binary()?).args(["snapshot", "rollback"]).arg(&volume).arg(&name);
        let done = command.limit(LIMIT).ok()?;
        for path in changed(&volume) {
            ensure!(std::fs::read(&path)? == original, "{} is not rolled back", path.display());
        }
        Ok(done.took.as_secs_f64())
    })?;
    println!(
        "a rollback of {DIRECTORIES} changed files among {}: {seconds:.2} s",
        DIRECTORIES * FILES_A_DIRECTORY
    );
    Ok(())
}

fn changed(volume: &Path) -> impl Iterator<Item = PathBuf> {
    (0..DIRECTORIES).map(move |number| volume.join(format!("{number}/changed")))
}
