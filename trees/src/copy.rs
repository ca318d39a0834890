//! Copies the content of a regular file, a symbolic link or a special file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::fs::{self, FallocateFlags, FileType, Mode, SeekFrom};
use rustix::io::Errno;

use crate::{DirectHandle, Node};

/// The most bytes between two reports of progress. A mount clones so many in constant time.
const STEP_BYTES: u64 = 64 << 20;
/// A filesystem frees only whole blocks.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// Gets the number of bytes that each step has copied. An error ends the copy.
pub type Progress<'a> = &'a mut dyn FnMut(u64) -> Result<()>;

/// Creates the copy of a symbolic link or a special file. The name must be free.
pub fn copy_special(source: &Node, directory: &Node, name: &OsStr) -> Result<Node> {
    let kind = source.kind();
    let name = directory.admit(name)?;
    match kind {
        FileType::Symlink => fs::symlinkat(source.link_target()?, &directory.fd, name),
        _ => fs::mknodat(&directory.fd, name, kind, Mode::RUSR | Mode::WUSR, source.meta.rdev()),
    }
    .map_err(|error| match (error, kind) {
        (Errno::PERM, FileType::BlockDevice | FileType::CharacterDevice) => {
            anyhow!("only root can create a device file")
        }
        _ => anyhow::Error::new(error).context("cannot create the copy"),
    })?;
    // These calls return no descriptor, so another process can have put its own file under the name.
    let copy = directory.get(name)?;
    let is_new = copy.meta.file_type() == source.meta.file_type()
        && copy.meta.nlink() == 1
        && (kind == FileType::Symlink || copy.meta.mode() & 0o077 == 0);
    ensure!(is_new, "another process replaced the copy");
    Ok(copy)
}

/// Creates a regular file, and removes it if `write` fails. The name must be free.
pub fn create_file<T>(
    directory: &Node,
    name: &OsStr,
    write: impl FnOnce(&File) -> Result<T>,
) -> Result<(Node, T)> {
    let to = directory.create(name).context("cannot create the copy")?;
    match write(&to) {
        Ok(result) => Ok((Node::new(to)?, result)),
        Err(error) => {
            directory.remove(name).with_context(|| format!("cannot remove a partial copy after: {error}"))?;
            Err(error.context("cannot copy the data"))
        }
    }
}

/// Copies the first `size` bytes into an empty file, and keeps the holes. If the source shrinks meanwhile, the copy
/// ends in zeros.
pub fn fill(from: &File, to: &File, size: u64, progress: Progress<'_>) -> Result<()> {
    let mut offset = 0;
    while let Some(data) = next_data(from, offset..size)? {
        offset = data.end;
        copy_bytes(from, to, data, progress)?;
    }
    Ok(resize(to, size)?)
}

/// Gives a file this size, unless it has it. On a mount, every truncation waits for a commit.
pub fn resize(file: &File, size: u64) -> io::Result<()> {
    if file.metadata()?.len() == size { Ok(()) } else { file.set_len(size) }
}

/// Gives `to` the size of `from`, and its bytes and holes within some ranges. `from` must not change.
pub fn patch(from: &File, to: &File, ranges: &[Range<u64>], progress: Progress<'_>) -> Result<()> {
    let size = from.metadata()?.len();
    resize(to, size)?;
    let direct = DirectHandle::of(from)?;
    for range in ranges {
        let (mut offset, end) = (range.start, range.end.min(size));
        while offset < end {
            let data = next_data(from, offset..end)?.unwrap_or(end..end);
            if offset < data.start {
                punch(to, offset..data.start, size)?;
            }
            offset = data.end;
            match direct.for_range(&data) {
                Some(direct) => {
                    let mut bytes = vec![0; (data.end - data.start) as usize];
                    direct.read_exact_at(&mut bytes, data.start)?;
                    to.write_all_at(&bytes, data.start)?;
                    progress(bytes.len() as u64)?;
                }
                None => copy_bytes(from, to, data, progress)?,
            }
        }
    }
    Ok(())
}

/// The first data of a file within a range.
pub fn next_data(file: &File, within: Range<u64>) -> io::Result<Option<Range<u64>>> {
    if within.is_empty() {
        return Ok(None);
    }
    let Some(start) = seek(file, SeekFrom::Data(within.start))?.filter(|start| *start < within.end) else {
        return Ok(None);
    };
    Ok(seek(file, SeekFrom::Hole(start))?.map(|end| start..end.clamp(start + 1, within.end)))
}

fn copy_bytes(mut from: &File, mut to: &File, range: Range<u64>, progress: Progress<'_>) -> Result<()> {
    for start in range.clone().step_by(STEP_BYTES as usize) {
        from.seek(io::SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        progress(io::copy(&mut from.take(STEP_BYTES.min(range.end - start)), &mut to)?)?;
    }
    Ok(())
}

/// Makes a range of a file with this size a hole, or fills it with zeros if the filesystem has no holes.
fn punch(mut file: &File, range: Range<u64>, size: u64) -> io::Result<()> {
    let end =
        if range.end == size { size.next_multiple_of(BLOCK_BYTES).min(i64::MAX as u64) } else { range.end };
    match fs::fallocate(
        file,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        range.start,
        end - range.start,
    ) {
        Err(Errno::NOTSUP) => {
            file.seek(io::SeekFrom::Start(range.start))?;
            io::copy(&mut io::repeat(0).take(range.end - range.start), &mut file).map(drop)
        }
        punched => Ok(punched?),
    }
}

/// The offset found, or `None` at the end of the file.
fn seek(file: &File, to: SeekFrom) -> io::Result<Option<u64>> {
    match fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}
