//! Copies a file with its holes, and computes its checksum.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::Part;
use crate::error::{At, Result, refuse};

/// The bytes read at a time.
const BUFFER_BYTES: u64 = 1 << 20;
/// An aligned run of so many zeros becomes a hole.
const BLOCK_BYTES: usize = 64 << 10;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Is called with the bytes done and the file's size, which is 0 for a pipe. It returns false to interrupt the work.
pub type Progress<'a> = dyn FnMut(u64, u64) -> bool + 'a;

/// Reads `from` to its end. If `to` is given, that empty file gets the content and is synced.
pub(super) fn copy(
    from: &mut File,
    path: &Path,
    to: Option<&File>,
    progress: &mut Progress<'_>,
) -> Result<Part> {
    let total = from.metadata().at("stat", path)?.len();
    let (mut hasher, mut buffer, mut size) =
        (blake3::Hasher::new(), Vec::with_capacity(BUFFER_BYTES as usize), 0);
    while from.take(BUFFER_BYTES).read_to_end(&mut buffer).at("read", path)? > 0 {
        hasher.update(&buffer);
        to.map_or(Ok(()), |to| write_sparse(to, &buffer, size)).at("write the copy of", path)?;
        size += buffer.len() as u64;
        buffer.clear();
        if !progress(size, total) {
            return refuse("interrupted".into());
        }
    }
    to.map_or(Ok(()), |to| to.set_len(size).and_then(|()| to.sync_all())).at("write the copy of", path)?;
    Ok(Part { size, blake3: hasher.finalize().to_string() })
}

/// Writes each run of blocks that are not all zeros.
fn write_sparse(to: &File, bytes: &[u8], offset: u64) -> std::io::Result<()> {
    let are_holes: Vec<bool> =
        bytes.chunks(BLOCK_BYTES).map(|block| *block == ZEROS[..block.len()]).collect();
    let mut start = 0;
    for run in are_holes.chunk_by(PartialEq::eq) {
        let end = bytes.len().min(start + run.len() * BLOCK_BYTES);
        if !run[0] {
            to.write_all_at(&bytes[start..end], offset + start as u64)?;
        }
        start = end;
    }
    Ok(())
}
