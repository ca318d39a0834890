//! Disks that give back something else than was written.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result};

/// Where `needle` occurs in a file.
pub fn find_all(path: &Path, needle: &[u8]) -> Result<Vec<u64>> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let size = file.metadata()?.len();
    let mut buffer = vec![0; 4 << 20];
    let mut found = Vec::new();
    let mut at = 0;
    while at < size {
        // Holes of sparse data files are skipped.
        at = match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(at)) {
            Ok(data) => data,
            Err(rustix::io::Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let count = file.read_at(&mut buffer, at)?;
        let hits = buffer[..count].windows(needle.len()).enumerate().filter(|(_, window)| *window == needle);
        found.extend(hits.map(|(offset, _)| at + offset as u64));
        // Overlap, so that no occurrence hides on the seam; it is too short to hold one twice.
        at += count.saturating_sub(needle.len() - 1).max(1) as u64;
    }
    Ok(found)
}

/// Flips one bit of every occurrence of `needle` in a brick's data; how many there were. More
/// than one is possible: a block that was replaced keeps its old bytes until it is used again.
pub fn flip_in(brick: &Path, needle: &[u8]) -> Result<usize> {
    flip_in_files(brick, "", needle)
}

/// Flips bits as [`flip_in`] does, but leaves the journal intact. A brick with a damaged journal does not start again.
pub fn flip_in_blocks(brick: &Path, needle: &[u8]) -> Result<usize> {
    flip_in_files(brick, "data.", needle)
}

fn flip_in_files(brick: &Path, prefix: &str, needle: &[u8]) -> Result<usize> {
    let mut flipped = 0;
    for entry in std::fs::read_dir(brick)? {
        let entry = entry?;
        let path = entry.path();
        if !path.is_file() || !entry.file_name().to_string_lossy().starts_with(prefix) {
            continue;
        }
        let file = File::options().read(true).write(true).open(&path)?;
        for at in find_all(&path, needle)? {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at + 3)?;
            file.write_all_at(&[byte[0] ^ 0x10], at + 3)?;
            flipped += 1;
        }
        file.sync_all()?;
    }
    Ok(flipped)
}
