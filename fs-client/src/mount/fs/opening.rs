//! Requests that open, make and close files. What was opened for a process that is gone by then is closed again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::OFlags;
use rustix::io::Errno;
use wire::id::{Ino, LockOwner};
use wire::meta::{FileKind, LockKind, LockRange, NewInode};
use wire::status::FsError;

use super::Adapter;
use crate::client::{Client, Created, File};
use crate::config::Sharing;
use crate::error::Error;
use crate::mount::caching::{Validity, may_stream, open_flags};
use crate::mount::convert::{self, errno, name};
use crate::mount::handles::Handles;
use crate::mount::kernel::{OPEN_DIRECT, Reply};

impl Adapter {
    /// What [`open_flags`] depend on, beside the options.
    fn caching(&self) -> (Sharing, bool) {
        (self.sharing, self.maps_direct.load(Ordering::Relaxed))
    }

    pub(super) fn open(&self, thread: u32, ino: Ino, flags: u32, reply: Reply) {
        let (files, caching) = (self.files.clone(), self.caching());
        let (options, is_found) = (convert::open_options(flags), self.by_name.has_found(thread, ino));
        self.spawn(reply, |client, reply| async move {
            let opened = match is_found {
                true => client.open(ino, options).await,
                false => client.open_by_number(ino, options).await,
            };
            match opened {
                Ok(file) => {
                    let is_stream = may_stream(caching) && client.make_stream(&file);
                    let flags = if is_stream { OPEN_DIRECT } else { open_flags(file.options(), caching) };
                    let handle = files.insert(file);
                    if !reply.opened(handle, flags) {
                        close_unheard(&client, &files, handle).await;
                    }
                }
                Err(error) => reply.error(errno(&error)),
            }
        });
    }

    pub(super) fn create(&self, parent: Ino, entry: &[u8], new: NewInode, flags: u32, reply: Reply) {
        let entry = or_reply!(reply, name(entry));
        let exclusive = OFlags::from_bits_retain(flags).contains(OFlags::EXCL);
        let options = convert::open_options(flags);
        // The kernel has found nothing there, and does not ask whether the program may open what somebody else has made since: it looks again.
        let looked_at = move |made: Result<Created, Error>| match made {
            Err(Error::Fs(FsError::Exists)) if !exclusive => Err(FsError::Stale.into()),
            made => made,
        };
        if let Some(made) = self.client.try_create(parent, &entry, &new, options) {
            let how = (self.valid, self.files.clone(), self.caching());
            if let Some(handle) = answer_created(reply, looked_at(made), &how) {
                let (client, files) = (self.client.clone(), how.1);
                self.client.runtime().spawn(async move { close_unheard(&client, &files, handle).await });
            }
            return;
        }
        self.spawn_created(reply, |client| async move {
            looked_at(client.create(parent, entry, new, true, options).await)
        });
    }

    /// Answers with what was made and opened.
    pub(super) fn spawn_created<F>(&self, reply: Reply, work: impl FnOnce(Client) -> F)
    where
        F: Future<Output = Result<Created, Error>> + Send + 'static,
    {
        let how = (self.valid, self.files.clone(), self.caching());
        self.spawn(reply, |client, reply| {
            let made = work(client.clone());
            async move {
                if let Some(handle) = answer_created(reply, made.await, &how) {
                    close_unheard(&client, &how.1, handle).await;
                }
            }
        });
    }

    pub(super) fn flush(&self, handle: u64, owner: LockOwner, reply: Reply) {
        let file = or_bad_handle!(reply, self.files.get(handle));
        self.client.note_flush(&file);
        let written = file.options().write && !self.client.is_flushed(&file);
        self.client.note_close(&file);
        // Whatever it was opened by: a process that closes a file holds none of its ranges any more.
        let locks = self.client.may_hold(file.ino(), LockKind::Range, owner);
        if !written && !locks && !self.client.has_locks(&file) {
            return reply.ok();
        }
        self.spawn_nothing(reply, |client| async move {
            let flushed = if written { client.flush(&file).await } else { Ok(()) };
            let unlocked = if locks {
                client.unlock(&file, LockKind::Range, owner, LockRange::ALL).await
            } else {
                Ok(())
            };
            client.tell_flush(&file).await;
            flushed.and(unlocked)
        });
    }
}

/// Answers with what was made and opened, for which the kernel may use it and how it is to treat the handle; that handle if nobody is there any more
/// who wants it.
fn answer_created(
    reply: Reply,
    made: Result<Created, Error>,
    (valid, files, caching): &(Validity, Arc<Handles<File>>, (Sharing, bool)),
) -> Option<u64> {
    match made {
        Ok(created) => {
            let flags = open_flags(created.file.options(), *caching);
            let handle = files.insert(created.file);
            let valid = (valid.names, valid.of(FileKind::File));
            (!reply.created(&created.attr, valid, handle, flags)).then_some(handle)
        }
        Err(error) => {
            reply.error(errno(&error));
            None
        }
    }
}

/// Closes what was opened for somebody who is gone.
async fn close_unheard(client: &Client, files: &Handles<File>, handle: u64) {
    if let Some(file) = files.remove(handle)
        && let Err(error) = client.release_unheard(file).await
    {
        tracing::debug!(%error, "what was opened for a process that is gone could not be closed well");
    }
}
