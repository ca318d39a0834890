//! Write-back of pages that a program has changed through a mapping.
//!
//! 1. A mapping makes no file longer.
//! 2. A page that another client has changed since the kernel read it is not written. `msync` and `close` report
//!    `EIO`, even if both have stored the same bytes (`two_hosts_that_dirty_one_page_get_an_error`).

use std::sync::Arc;

use bytes::Bytes;

use super::{Client, Position};
use crate::client::file::{File, PAGE_BYTES, State};
use crate::error::Error;

/// Whether another client may have written since the kernel began to keep pages that it can map for writing.
fn may_be_stale(file: &File) -> bool {
    file.inode.pages.lock().as_ref().is_some_and(|pages| pages.may_be_stale())
}

/// The part of the pages that lies within the file.
fn within_file<'a>(state: &State, offset: u64, data: &'a [u8]) -> &'a [u8] {
    &data[..state.size().saturating_sub(offset).min(data.len() as u64) as usize]
}

impl Client {
    /// Whether another client may have the file mapped and in use. That costs a request to find out, which a file that is
    /// empty or being written here is spared.
    pub(crate) fn may_be_shared_memory(&self, file: &File) -> bool {
        let has_data = file.inode.state().size() > 0;
        has_data && !self.files.owns(&file.inode) && !self.namespace().is_own(file.ino())
    }

    /// As [`Client::write_pages`], if that needs no waiting; `None` if it does.
    pub(crate) fn try_write_pages(&self, file: &File, offset: u64, data: &[u8]) -> Option<Result<(), Error>> {
        // The lease stays as it is meanwhile.
        let _order = file.inode.order.try_read().ok()?;
        // A grant that arrives after this check could make the pages stale.
        let has_lease = file.inode.state().is_exclusive();
        if !has_lease
            || may_be_stale(file)
            || within_file(&file.inode.state(), offset, data).len() < data.len()
        {
            return None;
        }
        let written = self.try_write_to(file, Position::Page(offset), data)?;
        Some(
            written.map(|()| file.note_pages(offset, (data.len() as u64).next_multiple_of(PAGE_BYTES), data)),
        )
    }

    /// Writes back whole pages, of which the last may end with the file. They fit into one piece.
    pub(crate) async fn write_pages(&self, file: &Arc<File>, offset: u64, data: &[u8]) -> Result<(), Error> {
        let work = async {
            self.check_write(file, Position::Page(offset), data.len())?;
            if self.files.depends_on_lock(Some(file)) {
                self.files.until_trusted(Some(file)).await?;
            }
            if let Err(refused) = self.within_quota(file, Position::Page(offset), data.len()).await {
                // The kernel repeats none of these pages, so the reserved ones are kept.
                let range = offset..offset + data.len() as u64;
                let reserved: Vec<_> = file.inode.state().stored.reserved.parts_of(range).collect();
                for part in reserved {
                    let pages = &data[(part.start - offset) as usize..(part.end - offset) as usize];
                    while !self.cache_pages(file, part.start, pages).await? {}
                }
                return Err(refused);
            }
            while !self.cache_pages(file, offset, data).await? {}
            self.complete_write(file, false).await
        };
        self.run("write", file.ino(), work).await
    }

    /// Returns false if the lease has ended meanwhile.
    async fn cache_pages(&self, file: &Arc<File>, offset: u64, data: &[u8]) -> Result<bool, Error> {
        let inode = &file.inode;
        let mut room = self.files.reserve(inode, data.len()).await?;
        let _turn = self.files.lease_for_pages(inode).await?;
        let data = within_file(&inode.state(), offset, data);
        let is_stale = may_be_stale(file);
        let present =
            if is_stale { self.read_stored(file, offset, data.len() as u64).await? } else { Bytes::new() };
        let (mut conflicts, step) = (0, if is_stale { PAGE_BYTES as usize } else { data.len().max(1) });
        for (at, pages) in (0..).step_by(step).zip(data.chunks(step)) {
            let place = offset + at as u64;
            let now = present.get(at..at + pages.len()).unwrap_or_default();
            if is_stale && !inode.pages.lock().as_ref().is_some_and(|hashes| hashes.had(place, now)) {
                conflicts += 1;
            } else if self.cache(file, Position::Page(place), pages, &mut room.split(pages.len()))?.is_some()
            {
                file.note_pages(place, (pages.len() as u64).next_multiple_of(PAGE_BYTES), pages);
            } else {
                return Ok(false);
            }
        }
        if conflicts == 0 {
            return Ok(true);
        }
        tracing::error!(inode = %inode.ino, offset, pages = conflicts,
            "another host has changed mapped pages that a program here has changed too; they are not written");
        self.rpc().metrics.lost(conflicts * PAGE_BYTES);
        self.files.update(inode, |state| state.fail(Error::Overtaken));
        // This write-back reports the error, so the next one does not.
        file.report_to_write().and(Err(Error::Overtaken))
    }
}
