//! The files that several parts write.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Result;
use brickyard_tests::seed;

/// The size of one read or write of a stream.
pub const MIB: u64 = 1 << 20;
/// The files in each directory of a large tree.
pub const FILES_A_DIRECTORY: u64 = 1000;

/// Converts MiB to the MB in which rates are printed.
pub fn megabytes(mib: u64) -> f64 {
    (mib * MIB) as f64 / 1e6
}

/// Writes a file, or overwrites it in place, and syncs it.
pub fn write_file(path: &Path, bytes: u64) -> Result<File> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    let block = seed::bytes(1, 0, bytes.min(MIB) as usize);
    for offset in (0..bytes).step_by(MIB as usize) {
        file.write_all_at(&block[..(bytes - offset).min(MIB) as usize], offset)?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Creates the directory `number` of a large tree. Each of its files has one byte at `offset`.
pub fn fill_directory(tree: &Path, number: u64, offset: u64) -> Result<()> {
    let dir = tree.join(number.to_string());
    std::fs::create_dir(&dir)?;
    for file in 0..FILES_A_DIRECTORY {
        File::create(dir.join(format!("file-{file}")))?.write_all_at(b"x", offset)?;
    }
    Ok(())
}
