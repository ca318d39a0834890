//! Compares two inodes.
//!
//! 1. A hole that both files have is not read (`common_holes_are_skipped`).

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use crate::Node;
use crate::copy::next_data;

const BUFFER_BYTES: u64 = 1 << 20;

/// Whether two views of a volume show one inode in one state. Every change advances the change time.
pub fn is_unchanged(old: &Metadata, new: &Metadata) -> bool {
    let times = |meta: &Metadata| (meta.ctime(), meta.ctime_nsec(), meta.mtime(), meta.mtime_nsec());
    short_number(old) == short_number(new) && old.len() == new.len() && times(old) == times(new)
}

/// The part of `st_ino` that an inode has in the live volume and in every view of a snapshot.
pub fn short_number(meta: &Metadata) -> u32 {
    meta.ino() as u32
}

/// Compares the bytes, the targets or the device numbers of two inodes of one type.
pub fn have_same_content(one: &Node, other: &Node) -> io::Result<bool> {
    if one.meta.is_symlink() {
        return Ok(one.link_target()? == other.link_target()?);
    }
    if !one.meta.is_file() {
        return Ok(one.meta.rdev() == other.meta.rdev());
    }
    let size = one.meta.len();
    Ok(size == other.meta.len()
        && have_same_bytes(&one.open_for_reading()?, &other.open_for_reading()?, 0..size, &mut |_| ())?)
}

/// Compares a range that both files have. `progress` gets the bytes of each step.
pub fn have_same_bytes(
    one: &File,
    other: &File,
    range: Range<u64>,
    progress: &mut dyn FnMut(u64),
) -> io::Result<bool> {
    let mut offset = range.start;
    loop {
        let data = [next_data(one, offset..range.end)?, next_data(other, offset..range.end)?];
        let Some(data) = data.into_iter().flatten().min_by_key(|data| data.start) else { return Ok(true) };
        for start in data.clone().step_by(BUFFER_BYTES as usize) {
            let length = BUFFER_BYTES.min(data.end - start);
            let read = |file: &File| {
                let mut bytes = vec![0; length as usize];
                file.read_exact_at(&mut bytes, start).map(|()| bytes)
            };
            if read(one)? != read(other)? {
                return Ok(false);
            }
            progress(length);
        }
        offset = data.end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_holes_are_skipped() -> io::Result<()> {
        let file = |pieces: &[(u64, u8)]| {
            let file = tempfile::tempfile()?;
            file.set_len(1 << 40)?;
            pieces.iter().try_for_each(|(offset, byte)| file.write_all_at(&[*byte], *offset))?;
            Node::new(file)
        };
        let model = file(&[(1 << 30, 1)])?;
        assert!(have_same_content(&model, &file(&[(1 << 30, 1), (1 << 35, 0)])?)?);
        assert!(!have_same_content(&model, &file(&[(1 << 30, 1), (1 << 35, 1)])?)?);
        assert!(!have_same_content(&model, &file(&[])?)?);
        Ok(())
    }
}
