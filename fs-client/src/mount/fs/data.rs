//! Requests for the bytes of open files.

use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::{Adapter, MAX_WRITE_BYTES, after, answer_data, answer_nothing};
use crate::client::{
    CachedFile, Change, FallocateMode, File, PendingChange, Position, Reader, SyncMode, warming,
};
use crate::error::Error;
use crate::mount::convert::errno;
use crate::mount::kernel::{self, Reply};
use crate::mount::lookups::Caller;

/// The most bytes that one request copies, so that other requests are served meanwhile.
const MOST_COPIED_BYTES: u64 = 256 << 20;
/// The most bytes of a request that only shares layers. Its reply has a 32-bit count.
const MOST_SHARED_BYTES: u64 = 1 << 31;

const SEEK_DATA: u32 = 3;
const SEEK_HOLE: u32 = 4;

/// Whether another request may continue the same `write`. Past the pages, the kernel ends a request only when it is
/// full, and each buffer of a `writev` takes the place of a page. Through the pages, any page fault can end one.
fn may_go_on(how: kernel::HowToWrite, len: usize) -> bool {
    !how.past_pages || len >= MAX_WRITE_BYTES as usize / rustix::param::page_size()
}

impl Adapter {
    fn open_file(&self, handle: u64) -> Option<(Arc<File>, Arc<CachedFile>)> {
        let file = self.files.get(handle)?;
        self.pages.get(file.ino()).map(|cached| (file, cached))
    }

    pub(super) fn read(&self, handle: u64, offset: u64, size: u32, past_pages: bool, reply: Reply) {
        let ((file, cached), len) = (or_bad_handle!(reply, self.open_file(handle)), size as usize);
        if past_pages {
            // The end of an asynchronous read makes the kernel ignore a size, as the end of a write does.
            let known = || self.client.try_read_for(Reader::PastPages, &file, offset, len);
            return match (!cached.is_updating()).then(known).flatten() {
                Some(bytes) => reply.data(&bytes),
                None => self.spawn(reply, |client, reply| async move {
                    cached.until_updated().await;
                    answer_data(reply, client.read_for(Reader::PastPages, &file, offset, len).await);
                }),
            };
        }
        let answer = move |file: &File, reply: Reply, bytes: Bytes| {
            file.note_pages(offset, size.into(), &bytes);
            reply.data(&bytes);
        };
        let read = cached.begin_read(offset, size);
        if let Some(bytes) = cached.try_fill(&file, &read) {
            return answer(&file, reply, bytes);
        }
        self.spawn(reply, |_, reply| async move {
            match or_reply!(reply, cached.fill(&file, &read).await) {
                Some(bytes) => answer(&file, reply, bytes),
                // The kernel repeats a read-ahead, and most programs repeat any other read.
                None => reply.error(Errno::INTR),
            }
        });
    }

    /// A direct read that brings its blocks into the read caches of the bricks.
    pub(super) fn warm(&self, handle: u64, offset: u64, size: u32, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        self.spawn(reply, |client, reply| async move {
            let read = client.read_for(Reader::PastPages, &file, offset, size as usize);
            answer_data(reply, warming(read).await);
        });
    }

    pub(super) fn write(
        &self,
        (handle, caller): (u64, Caller),
        offset: u64,
        how: kernel::HowToWrite,
        data: &[u8],
        reply: Reply,
    ) {
        let (file, cached) = or_bad_handle!(reply, self.open_file(handle));
        let to = match how.appends {
            false => Position::At(offset),
            // The kernel's file size may be stale, and no flag marks the first part of a split write.
            true => Position::End { goes_on: may_go_on(how, data.len()) },
        };
        // The kernel does not clear capabilities for a direct write.
        let is_direct = how.past_pages || file.options().direct;
        let drops_capabilities = is_direct && self.client.may_have_capabilities(&file);
        // The kernel sends no `fsync` after a direct write.
        let syncs = (how.syncs || self.syncs_writes) && is_direct && file.options().sync == SyncMode::None;
        // One request is far below 4 GiB.
        let (count, end) = (data.len() as u32, offset + data.len() as u64);
        // Returns what a successful write has to wait for.
        let record = move |file: &File, cached: &Arc<CachedFile>, data: &[u8], result: Result<(), Error>| {
            result
                .inspect_err(|_| cached.write_failed(offset..end, how.past_pages.then_some(caller.thread)))?;
            let change = match (how.of_pages, how.past_pages) {
                (true, _) => return Ok(None),
                (false, true) => Change::Direct { end },
                (false, false) => {
                    file.note_pages(offset, count.into(), data);
                    Change::Write { offset, end, appends: how.appends }
                }
            };
            Ok::<_, Error>(Some(PendingChange::new(cached.clone(), change)))
        };
        let waits_for_update = how.past_pages && cached.is_updating();
        let try_write = || match how.of_pages {
            true => self.client.try_write_pages(&file, offset, data),
            false => self.client.try_write_to(&file, to, data),
        };
        if !drops_capabilities
            && !self.may_clear_privileges(caller, &file)
            && !syncs
            && !waits_for_update
            && let Some(result) = try_write()
        {
            let change = or_reply!(reply, record(&file, &cached, data, result));
            return match change.as_ref().is_none_or(PendingChange::is_ready) {
                true => reply.count(count),
                false => self.spawn(reply, |_, reply| after(change, move || reply.count(count))),
            };
        }
        let data = data.to_vec();
        self.spawn_change((caller, Some(file.clone())), reply, move |client, reply| async move {
            if how.past_pages {
                cached.until_updated().await;
            }
            let request = cached.request().await;
            let dropped = if drops_capabilities { client.drop_capabilities(&file).await } else { Ok(()) };
            let result = match dropped {
                Ok(()) if how.of_pages => client.write_pages(&file, offset, &data).await,
                Ok(()) => client.write_to(&file, to, &data).await,
                Err(error) => Err(error),
            };
            let result = match result {
                Ok(()) if syncs => client.fsync(&file).await,
                result => result,
            };
            drop(request);
            let change = or_reply!(reply, record(&file, &cached, &data, result));
            after(change, move || reply.count(count)).await;
        });
    }

    pub(super) fn fallocate(
        &self,
        (handle, caller): (u64, Caller),
        offset: u64,
        len: u64,
        mode: u32,
        reply: Reply,
    ) {
        let (file, cached) = or_bad_handle!(reply, self.open_file(handle));
        let flags = FallocateFlags::from_bits_retain(mode);
        let keep_size = flags.contains(FallocateFlags::KEEP_SIZE);
        let rest = flags - FallocateFlags::KEEP_SIZE;
        let mode = if rest.is_empty() {
            FallocateMode::Allocate { keep_size }
        } else if rest == FallocateFlags::PUNCH_HOLE && keep_size {
            FallocateMode::PunchHole
        } else if rest == FallocateFlags::ZERO_RANGE {
            FallocateMode::ZeroRange { keep_size }
        } else {
            return reply.error(Errno::OPNOTSUPP);
        };
        self.spawn_change((caller, Some(file.clone())), reply, move |client, reply| async move {
            let done = client.fallocate(&file, mode, offset, len).await;
            let end = if keep_size || done.is_err() { 0 } else { offset.saturating_add(len) };
            let change = PendingChange::new(cached, Change::Allocate { end });
            after(Some(change), move || answer_nothing(reply, done)).await;
        });
    }

    pub(super) fn lseek(&self, handle: u64, offset: u64, whence: u32, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        // The offset is a signed number.
        if i64::try_from(offset).is_err() {
            return reply.error(Errno::NXIO);
        }
        let mapped = self.pages.get(file.ino()).filter(|cached| cached.may_have_stores());
        self.spawn(reply, |client, reply| async move {
            // The call holds the inode's lock, which a `close` would need to write the stores back.
            if let Some(mapped) = mapped {
                or_reply!(reply, mapped.drop_pages().await);
            }
            let found = match whence {
                SEEK_DATA => client.seek_data(&file, offset).await,
                SEEK_HOLE => client.seek_hole(&file, offset).await,
                _ => return reply.error(Errno::INVAL),
            };
            match found {
                Ok(found) => reply.position(found),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    pub(super) fn copy_range(
        &self,
        caller: Caller,
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
        reply: Reply,
    ) {
        let (from_offset, to_offset) = (from.1, to.1);
        let from = or_bad_handle!(reply, self.files.get(from.0));
        let (to, cached) = or_bad_handle!(reply, self.open_file(to.0));
        self.spawn_change((caller, Some(to.clone())), reply, move |client, reply| async move {
            let len = len.min(MOST_SHARED_BYTES);
            let copy = client.copy_some((&from, from_offset), (&to, to_offset), len, MOST_COPIED_BYTES);
            let copied = or_reply!(reply, copy.await);
            let end = if copied == 0 { 0 } else { to_offset + copied };
            let change = PendingChange::new(cached, Change::Direct { end });
            // The count is below 4 GiB, so both of the kernel's reply formats have the same bytes.
            after(Some(change), move || reply.count(copied as u32)).await;
        });
    }
}
