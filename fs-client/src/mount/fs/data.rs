//! Requests for the bytes of open files.

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::{Adapter, MAX_WRITE_BYTES, answer_data, answer_nothing};
use crate::client::{FallocateMode, Position, Reader, SyncMode};
use crate::config::Sharing;
use crate::error::Error;
use crate::mount::convert::errno;
use crate::mount::kernel::{self, Reply};

/// Of the kernel's cache, in bytes.
const PAGE_BYTES: u64 = 4096;
/// Copied in one request at most, so that others are served meanwhile.
const MOST_COPIED_BYTES: u64 = 64 << 20;

const SEEK_DATA: u32 = 3;
const SEEK_HOLE: u32 = 4;

/// Whether the kernel may have more of a `write` than this request of it. It ends one where it is full, perhaps a page earlier; and at the end of a page
/// that it knows only a part of, which is the first one. (And where the program's own memory is not there yet, which nothing tells.)
fn may_go_on(offset: u64, len: usize) -> bool {
    let (len, in_page) = (len as u64, offset % PAGE_BYTES);
    let ends_with_page = in_page != 0 && (in_page + len).is_multiple_of(PAGE_BYTES);
    ends_with_page || len > u64::from(MAX_WRITE_BYTES) - PAGE_BYTES
}

fn answer_written(reply: Reply, bytes: usize, result: Result<(), Error>) {
    match result {
        // One request is far below 4 GiB.
        Ok(()) => reply.count(bytes as u32),
        Err(error) => reply.error(errno(&error)),
    }
}

impl Adapter {
    pub(super) fn read(&self, handle: u64, offset: u64, size: u32, past_pages: bool, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        let reader = match (file.options().direct, past_pages) {
            (true, _) => Reader::Unaware,
            (false, false) => Reader::Aware,
            (false, true) => Reader::PastPages,
        };
        // As the kernel does before it reads from its pages.
        let must_ask = reader == Reader::PastPages && self.client.known_inode(file.ino()).is_none();
        if !must_ask && let Some(bytes) = self.client.try_read_for(reader, &file, offset, size as usize) {
            return reply.data(&bytes);
        }
        self.spawn(reply, |client, reply| async move {
            if must_ask {
                or_reply!(reply, Box::pin(client.getattr(file.ino())).await);
            }
            answer_data(reply, client.read_for(reader, &file, offset, size as usize).await);
        });
    }

    pub(super) fn write(
        &self,
        (handle, uid): (u64, u32),
        offset: u64,
        how: kernel::HowToWrite,
        data: &[u8],
        reply: Reply,
    ) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        if !how.of_pages {
            or_reply!(reply, self.client.may_write());
        }
        let to = match (how.appends, self.sharing) {
            (false, _) => Position::At(offset),
            (true, Sharing::Sole) if how.past_pages => Position::Part(offset),
            // Beside other mounts the kernel may not know how long the file is, and nothing tells which of several parts is the first.
            (true, _) => Position::End { goes_on: may_go_on(offset, data.len()) },
        };
        let drops = how.drops_privileges && self.client.is_privileged(&file);
        // Past the kernel's pages nobody else does.
        let drops_capabilities = file.options().direct && self.client.may_have_capabilities(&file);
        // Past the kernel's pages nothing else says so.
        let syncs = how.syncs && file.options().direct && file.options().sync == SyncMode::None;
        let may_be_cut =
            how.of_pages && self.client.may_be_shorter(&file, offset.saturating_add(data.len() as u64));
        if !drops
            && !drops_capabilities
            && !self.may_miss_privileges(uid, &file)
            && !syncs
            && !may_be_cut
            && let Some(result) = self.client.try_write_to(&file, to, data)
        {
            return answer_written(reply, data.len(), result);
        }
        let data = data.to_vec();
        self.spawn_change((uid, Some(file.clone())), reply, move |client, reply| async move {
            let dropped = if drops { client.drop_privileges(&file).await } else { Ok(()) };
            let dropped = match dropped {
                Ok(()) if drops_capabilities => client.drop_capabilities(&file).await,
                dropped => dropped,
            };
            let result = match dropped {
                Ok(()) if may_be_cut => client.write_pages(&file, offset, &data).await,
                Ok(()) => client.write_to(&file, to, &data).await,
                Err(error) => Err(error),
            };
            let result = match result {
                Ok(()) if syncs => client.fsync(&file).await,
                result => result,
            };
            answer_written(reply, data.len(), result);
        });
    }

    pub(super) fn fallocate(
        &self,
        (handle, uid): (u64, u32),
        offset: u64,
        len: u64,
        mode: u32,
        reply: Reply,
    ) {
        let file = or_bad_handle!(reply, self.files.get(handle));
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
        self.spawn_change((uid, Some(file.clone())), reply, move |client, reply| async move {
            answer_nothing(reply, client.fallocate(&file, mode, offset, len).await);
        });
    }

    pub(super) fn lseek(&self, handle: u64, offset: u64, whence: u32, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        // The bits of a number that may be below zero.
        if i64::try_from(offset).is_err() {
            return reply.error(Errno::NXIO);
        }
        self.spawn(reply, |client, reply| async move {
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

    pub(super) fn copy_range(&self, uid: u32, from: (u64, u64), to: (u64, u64), len: u64, reply: Reply) {
        let (from_offset, to_offset) = (from.1, to.1);
        let from = or_bad_handle!(reply, self.files.get(from.0));
        let to = or_bad_handle!(reply, self.files.get(to.0));
        self.spawn_change((uid, Some(to.clone())), reply, move |client, reply| async move {
            let len = len.min(MOST_COPIED_BYTES);
            match client.copy_range(&from, from_offset, &to, to_offset, len).await {
                // Far below 4 GiB, so both of the kernel's shapes of the answer are the same bytes.
                Ok(copied) => reply.count(copied as u32),
                Err(error) => reply.error(errno(&error)),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_write_is_waited_for() {
        const FULL: usize = MAX_WRITE_BYTES as usize;
        for (offset, len, more) in [
            (4000, 96, true),
            (8192 + 4095, 1, true),
            (4000, 95, false),
            (4000, 97, false),
            (0, 4096, false),
            (4096, FULL, true),
            (100, FULL - 100, true),
            (0, FULL - 4096, false),
        ] {
            assert_eq!(may_go_on(offset, len), more, "{len} bytes at {offset}");
        }
    }
}
