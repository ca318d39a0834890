//! Copies a file with its holes, and computes its checksum.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use files::{At, Result, refuse};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Part;

/// The bytes read at a time.
const BUFFER_BYTES: usize = 1 << 20;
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
    copy_from(|buffer| read_soon(from, buffer), total, path, to, progress)
}

/// Turns the answer of a [`Progress`] into a result.
pub(super) fn interrupted(goes_on: bool) -> Result<()> {
    if goes_on { Ok(()) } else { refuse("interrupted".into()) }
}

/// Like [`copy`], from a function that returns `None` if it has nothing yet.
pub(super) fn copy_from(
    mut read: impl FnMut(&mut [u8]) -> std::io::Result<Option<usize>>,
    total: u64,
    path: &Path,
    to: Option<&File>,
    progress: &mut Progress<'_>,
) -> Result<Part> {
    let (mut hasher, mut buffer, mut size) = (blake3::Hasher::new(), vec![0; BUFFER_BYTES], 0);
    let mut go_on = |size| interrupted(progress(size, total));
    let (mut filled, mut is_over) = (0, false);
    while !is_over {
        go_on(size + filled as u64)?;
        let Some(length) = read(&mut buffer[filled..]).at("read", path)? else { continue };
        (filled, is_over) = (filled + length, length == 0);
        if is_over || filled == BUFFER_BYTES {
            let bytes = &buffer[..std::mem::take(&mut filled)];
            hasher.update(bytes);
            to.map_or(Ok(()), |to| write_sparse(to, bytes, size)).at("write the copy of", path)?;
            size += bytes.len() as u64;
        }
    }
    to.map_or(Ok(()), |to| to.set_len(size).and_then(|()| to.sync_all())).at("write the copy of", path)?;
    // Ctrl-C also ends the writer of a pipe, which looks like the end of the file.
    go_on(size).map(|()| Part { size, blake3: hasher.finalize().to_string() })
}

/// `None` if a pipe has had nothing to read for a moment.
pub(super) fn read_soon(from: &mut File, buffer: &mut [u8]) -> std::io::Result<Option<usize>> {
    let moment = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    let ready = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&*from, PollFlags::IN)], Some(&moment)))?;
    (ready > 0).then(|| from.read(buffer)).transpose()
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

/// Opens a file that a user has named.
pub(super) fn open_source(path: &Path) -> Result<File> {
    match (File::open(path), path.to_str().filter(|text| text.contains("://"))) {
        (Err(_), Some(url)) => refuse(format!(
            "Brickyard downloads nothing: fetch the file with `curl -fLO {}`, and then give its name",
            files::shell::quote(url)
        )),
        (opened, _) => opened.at("open", path),
    }
}
