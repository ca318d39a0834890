//! Copies the content of a regular file, a symbolic link or a special file.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, FileType, Mode, SeekFrom};
use rustix::io::Errno;

use super::Node;

/// Creates an entry with the content of `source`, which is not a directory. The name must be free.
pub(crate) fn copy_content(source: &Node, directory: &Node, name: &OsStr) -> Result<Node> {
    let kind = FileType::from_raw_mode(source.meta.mode());
    match kind {
        FileType::RegularFile => {
            let from = source.open().context("cannot open the file")?;
            return copy_file(&from, source.meta.len(), directory, name);
        }
        FileType::Symlink => fs::symlinkat(source.link_target()?, &directory.fd, name),
        _ => fs::mknodat(&directory.fd, name, kind, Mode::RUSR | Mode::WUSR, source.meta.rdev()),
    }
    .context("cannot create the copy")?;
    // These calls return no descriptor, so another process can have put its own file under the name.
    let copy = directory.get(name)?;
    let is_new = copy.meta.file_type() == source.meta.file_type() && copy.meta.nlink() == 1;
    ensure!(is_new, "another process replaced the copy");
    Ok(copy)
}

/// Creates a regular file with the first `size` bytes of `from`. The name must be free.
pub(crate) fn copy_file(from: &File, size: u64, directory: &Node, name: &OsStr) -> Result<Node> {
    let to = directory.create(name).context("cannot create the copy")?;
    if let Err(error) = copy_data(from, &to, size) {
        directory.remove(name).with_context(|| format!("cannot remove a partial copy after: {error}"))?;
        return Err(error).context("cannot copy the data");
    }
    Ok(Node::new(to)?)
}

/// Copies the first `size` bytes and keeps the holes. If the source shrinks meanwhile, the copy ends in zeros.
fn copy_data(mut from: &File, mut to: &File, size: u64) -> io::Result<()> {
    let mut offset = 0;
    while offset < size {
        let Some(start) = seek(from, SeekFrom::Data(offset))?.filter(|start| *start < size) else { break };
        let Some(end) = seek(from, SeekFrom::Hole(start))? else { break };
        offset = end.clamp(start + 1, size);
        from.seek(io::SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut from.take(offset - start), &mut to)?;
    }
    to.set_len(size)
}

/// The offset found, or `None` at the end of the file.
fn seek(file: &File, to: SeekFrom) -> io::Result<Option<u64>> {
    match fs::seek(file, to) {
        Err(Errno::NXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}
