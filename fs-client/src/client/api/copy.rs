//! `copy_file_range`. It clones what it can, and copies the rest. Holes stay holes.

use std::sync::Arc;

use wire::chunk::{BLOCK_BYTES, MAX_FILE_BYTES};
use wire::status::FsError;

use super::clone::{STEP_BYTES, Span};
use super::seek::Sought;
use super::{Client, Position, Reader};
use crate::client::file::File;
use crate::error::Error;

/// The bytes that a copy reads at once.
const COPY_BYTES: u64 = 4 << 20;
/// A shorter range is copied, because that is faster than a clone, which has to be committed.
const MIN_CLONE_BYTES: u64 = 256 << 10;

/// A copy in progress.
struct Copy<'a> {
    from: &'a Arc<File>,
    to: &'a Arc<File>,
    /// The offsets at which it began in both files.
    offsets: (u64, u64),
    /// The bytes that are done.
    done: u64,
}

impl Copy<'_> {
    /// The next bytes, up to `len` from the start.
    fn until(&self, len: u64) -> Span {
        Span { from: self.offsets.0 + self.done, to: self.offsets.1 + self.done, len: len - self.done }
    }
}

impl Client {
    /// Copies a range, holes as holes; returns how many bytes, fewer only at the source's end. The two files share the
    /// blocks of a long range if it has the same offset in both, and the destination was empty or is such a copy. A
    /// copy of 64 MiB or more from the start into an empty file takes constant time.
    ///
    /// # Errors
    /// [`FsError::Invalid`] if the ranges overlap within one file, among others.
    pub async fn copy_range(
        &self,
        from: &Arc<File>,
        from_offset: u64,
        to: &Arc<File>,
        to_offset: u64,
        len: u64,
    ) -> Result<u64, Error> {
        self.copy_some((from, from_offset), (to, to_offset), len, u64::MAX).await
    }

    /// The same, but it stops after `most` bytes unless the files can share their layers.
    pub(crate) async fn copy_some(
        &self,
        (from, from_offset): (&Arc<File>, u64),
        (to, to_offset): (&Arc<File>, u64),
        len: u64,
        most: u64,
    ) -> Result<u64, Error> {
        let work = async {
            if !from.options.read {
                return Err(Error::BadHandle("reading"));
            }
            self.check_write(to, Position::At(0), 0)?;
            if to_offset.checked_add(len).is_none_or(|end| end > MAX_FILE_BYTES) {
                return Err(FsError::TooLarge.into());
            }
            self.files.make_current(&from.inode).await?;
            let len = len.min(from.inode.state().size().saturating_sub(from_offset));
            if Box::pin(self.clone_layers(from, to, Span { from: from_offset, to: to_offset, len })).await? {
                return Ok(len);
            }
            let len = len.min(most);
            if from.ino() == to.ino() && from_offset.abs_diff(to_offset) < len {
                return Err(FsError::Invalid.into());
            }
            let mut copy = Copy { from, to, offsets: (from_offset, to_offset), done: 0 };
            match Box::pin(self.copy(&mut copy, len)).await {
                // The kernel drops its pages of the destination only for a count.
                Err(_) if copy.done > 0 => Ok(copy.done),
                copied => copied.map(|()| copy.done),
            }
        };
        self.run("copy", from.ino(), work).await
    }

    async fn copy(&self, copy: &mut Copy<'_>, len: u64) -> Result<(), Error> {
        let (block, (from, to)) = (u64::from(BLOCK_BYTES), copy.offsets);
        // Only whole blocks can be shared.
        let head = (from.next_multiple_of(block) - from).min(len);
        let blocks = Span { from: from + head, to: to + head, len: (len - head) / block * block };
        if blocks.len >= MIN_CLONE_BYTES && self.prepare_clone(copy.from, copy.to, blocks).await? {
            self.copy_bytes(copy, head).await?;
            while (head..head + blocks.len).contains(&copy.done) {
                if self.skip_long_hole(copy, head + blocks.len).await? {
                    continue;
                }
                match self.clone_some(copy.from, copy.to, copy.until(head + blocks.len)).await? {
                    0 => break,
                    cloned => copy.done += cloned,
                }
            }
        }
        self.copy_bytes(copy, len).await
    }

    /// Copies a hole at once if it is longer than a step of a clone. Returns whether there was one.
    async fn skip_long_hole(&self, copy: &mut Copy<'_>, len: u64) -> Result<bool, Error> {
        let Span { from, len: left, .. } = copy.until(len);
        if left <= STEP_BYTES {
            return Ok(false);
        }
        let block = u64::from(BLOCK_BYTES);
        let hole = self.distance(copy.from, (from, left), Sought::Data).await? / block * block;
        if hole > STEP_BYTES {
            self.copy_hole(copy, hole, len).await?;
        }
        Ok(hole > STEP_BYTES)
    }

    /// Makes the next `hole` bytes of the destination a hole. The copy ends `len` bytes from the start.
    async fn copy_hole(&self, copy: &mut Copy<'_>, hole: u64, len: u64) -> Result<(), Error> {
        let Span { to, len: left, .. } = copy.until(len);
        self.punch(copy.to, to..to + hole).await?;
        if hole == left {
            self.grow(copy.to, to + hole).await?;
        }
        copy.done += hole;
        Ok(())
    }

    /// Reads and writes up to `len` bytes from the start. It stops early if the source has become shorter.
    async fn copy_bytes(&self, copy: &mut Copy<'_>, len: u64) -> Result<(), Error> {
        while copy.done < len {
            let Span { from, len: left, .. } = copy.until(len);
            let hole = self.distance(copy.from, (from, left), Sought::Data).await?;
            if hole > 0 {
                self.copy_hole(copy, hole, len).await?;
                continue;
            }
            let end = copy.done + self.distance(copy.from, (from, left), Sought::Hole).await?.max(1);
            while copy.done < end {
                let next = copy.until(end);
                let bytes = self.read(Reader::Plain, copy.from, next.from, next.len.min(COPY_BYTES)).await?;
                if bytes.is_empty() {
                    return Ok(());
                }
                self.write(copy.to, Position::At(next.to), &bytes).await?;
                copy.done += bytes.len() as u64;
            }
        }
        Ok(())
    }

    /// How far from an offset the next data or hole is, up to `most`. A short range counts as data, which saves
    /// the commit before a seek.
    async fn distance(&self, file: &File, (offset, most): (u64, u64), sought: Sought) -> Result<u64, Error> {
        if most < u64::from(BLOCK_BYTES) {
            return Ok(if sought == Sought::Data { 0 } else { most });
        }
        match self.seek(file, offset, sought).await {
            Ok(found) => Ok((found - offset).min(most)),
            Err(Error::NoData) => Ok(most),
            Err(error) => Err(error),
        }
    }
}
