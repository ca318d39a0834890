//! The state of an inode that is open or has a write lease.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock};
use tokio::time::Instant;
use wire::fair::Requester;
use wire::id::{DataVersion, Ino};
use wire::meta::{Attr, FileState, Timestamp, WriteMode};

use super::pages::PageHashes;
use super::window::Share;
use crate::client::lease::blank_attr;
use crate::client::lease::guards::Guard;
use crate::client::rpc::RequestTime;
use crate::client::writeback::Writeback;
use crate::error::Error;

/// One inode in use.
#[derive(Debug)]
pub(crate) struct Inode {
    pub(crate) ino: Ino,
    pub(super) state: Mutex<State>,
    /// [`State::version`] has risen.
    pub(super) changed: Notify,
    /// Writes share it. An operation that no write may overlap takes it alone.
    pub(crate) order: RwLock<()>,
    /// The client sends one request about the write lease at a time.
    pub(super) gate: tokio::sync::Mutex<()>,
    /// Present while the kernel may have a writable mapping of the file.
    pub(crate) pages: Mutex<Option<PageHashes>>,
}

/// The errors of write-back. Each handle reports the last one once.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    pub(super) count: u64,
    pub(super) last: Option<Error>,
    /// No handle has reported the last one. The next handle that is opened does.
    pub(super) is_unreported: bool,
    /// The users who have got the last one, each from the `fsync` of that directory or from a flush of the whole mount.
    pub(super) told: Vec<(u32, Option<Ino>)>,
}

/// What the background work knows of an inode.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    /// The inode is in the table's list of active inodes.
    pub(super) is_active: bool,
    /// A background task is writing it back.
    pub(super) is_running: bool,
    /// The inode is counted as one that seems empty.
    pub(super) seems_empty: bool,
    pub(super) unflushed_since: Option<Instant>,
    pub(super) unstable_since: Option<Instant>,
    /// The bytes that the bricks have acknowledged since they were last asked to commit.
    pub(super) acknowledged_bytes: u64,
    /// Since when those bytes have been as many as a stream has.
    pub(super) streaming_since: Option<Instant>,
    /// Its share of the client's window, and of the unstable bytes.
    pub(super) window: Share,
    pub(super) unstable_bytes: u64,
    /// The last writer. The buffered writes are sent in its turns.
    pub(super) writer: Requester,
    /// The backlog has taken the file since its last write.
    pub(super) is_backlogged: bool,
    /// The error of the last flight, if its data is sent again.
    pub(super) delay: Option<Error>,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) writeback: Writeback,
    /// The last state of the file that the namespace has stored. It has no unflushed writes of any client.
    pub(crate) stored: FileState,
    /// `stored` comes from this session, so it stays right while no other client can write.
    pub(super) is_known: bool,
    /// The time of the last request whose reply had the layers in `stored`, if that is known.
    pub(super) layers_confirmed: Option<RequestTime>,
    /// The newest attributes from any reply.
    pub(crate) latest: Attr,
    /// Rises when data that was read earlier may be out of date, and when write-back makes progress.
    pub(crate) version: u64,
    /// Rises when another client may have written.
    pub(crate) foreign_writes: u64,
    pub(crate) handles: usize,
    pub(crate) writers: usize,
    /// A flush in flight truncates the file or changes where its data is. No data is sent meanwhile.
    pub(super) is_restructuring: bool,
    /// The namespace has declined to store the data inline under this grant.
    pub(super) is_inline_declined: bool,
    /// A quota of the file is used up.
    pub(crate) is_full: bool,
    /// The mtime after this client's last flush.
    pub(super) own_mtime: Option<Timestamp>,
    /// The directory in which this client has created the file.
    pub(crate) created_in: Option<Ino>,
    /// The file has no capabilities while it has this many extended attributes.
    pub(crate) harmless_xattrs: Option<u32>,
    /// The last grant at which another client had the file open, until that client has dropped its pages.
    pub(crate) open_elsewhere_at: Option<DataVersion>,
    /// The guards under which the cached writes were made.
    pub(super) guards: Vec<Arc<Guard>>,
    pub(super) failures: Failures,
    pub(super) upkeep: Upkeep,
}

impl Inode {
    pub(crate) fn new(ino: Ino) -> Self {
        let state = State {
            writeback: Writeback::default(),
            stored: FileState::of(blank_attr(ino)),
            is_known: false,
            layers_confirmed: None,
            latest: blank_attr(ino),
            version: 0,
            foreign_writes: 0,
            handles: 0,
            writers: 0,
            is_restructuring: false,
            is_inline_declined: false,
            is_full: false,
            own_mtime: None,
            created_in: None,
            harmless_xattrs: None,
            open_elsewhere_at: None,
            guards: Vec::new(),
            failures: Failures::default(),
            upkeep: Upkeep::default(),
        };
        let (changed, order, gate, pages) = Default::default();
        Self { ino, state: Mutex::new(state), changed, order, gate, pages }
    }

    /// Waits for the flush in flight. No other flush starts while the guard lives.
    pub(crate) async fn between_flushes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.gate.lock().await
    }

    /// The state. A change of the write-back cache or the lease goes through [`Files::update`](super::Files::update).
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// The size with this client's unflushed writes.
    pub(crate) fn size(&self) -> u64 {
        self.stored.attr.size.max(self.writeback.end())
    }

    /// Whether the file has data, and the namespace has stored none of it.
    pub(crate) fn seems_empty(&self) -> bool {
        self.stored.attr.size == 0 && self.writeback.end() > 0
    }

    /// Whether a flush is to come that can carry attribute changes.
    pub(crate) fn may_defer(&self) -> bool {
        self.is_exclusive() && self.writeback.is_unflushed() && !self.stored.flags.any()
    }

    /// The attributes that programs see.
    pub(crate) fn view(&self) -> Attr {
        self.view_of(&self.latest)
    }

    /// The same for a reply that may be older than this client's last flush.
    pub(crate) fn view_of(&self, reply: &Attr) -> Attr {
        let (stored, lease) = (&self.stored.attr, &self.writeback.lease);
        let is_overtaken = stored.change_id() > reply.change_id();
        let mut attr = if is_overtaken { stored.clone() } else { reply.clone() };
        self.writeback.apply_to(&mut attr);
        if lease.is(WriteMode::Exclusive) {
            attr.size = self.size();
        } else if self.stored.others_write && is_overtaken {
            // Only the reply has the unflushed writes of the others.
            attr.size = attr.size.max(reply.size);
        }
        attr
    }

    /// Notes attributes from a reply.
    pub(crate) fn saw(&mut self, attr: &Attr) {
        if attr.change_id() >= self.latest.change_id() {
            self.latest = attr.clone();
        }
    }

    /// Takes the file's state from a reply that may have been overtaken. `asked` is [`State::version`] at the request.
    pub(super) fn learn(&mut self, file: FileState, asked: Option<u64>) {
        // The reply may show the flush in flight. Only that flush's own reply also truncates the write-back cache.
        if self.is_restructuring && file.versions.data == self.stored.versions.data {
            return self.saw(&file.attr);
        }
        // A reply that is made from attributes lacks the layers, and a writer cannot do without them.
        if file.attr.layered.0 && file.layers.is_empty() && !self.writeback.lease.is_none() {
            return self.saw(&file.attr);
        }
        let age = |file: &FileState| (file.attr.change_id(), file.versions.data);
        if asked == Some(self.version) || age(&file) >= age(&self.stored) {
            let is_foreign = file.versions.data != self.stored.versions.data;
            self.replace(file, is_foreign);
        }
    }

    /// Takes the file's state from the reply to a grant or a flush.
    pub(super) fn store(&mut self, file: FileState, is_grant: bool) {
        let is_foreign = file.versions.data.0 != self.stored.versions.data.0 + u64::from(is_grant);
        self.writeback.stored(&file);
        self.is_full = file.is_full;
        self.replace(file, is_foreign);
        self.version += 1;
    }

    fn replace(&mut self, file: FileState, is_foreign: bool) {
        let (old, new) = (&self.stored.attr, &file.attr);
        let is_foreign = is_foreign || file.others_write || self.stored.others_write;
        self.foreign_writes += u64::from(is_foreign);
        self.version +=
            u64::from(is_foreign || (old.size, old.mtime, old.kept) != (new.size, new.mtime, new.kept));
        if !self.has_layers_of(&file) {
            self.layers_confirmed = None;
        }
        self.saw(new);
        (self.stored, self.is_known) = (file, true);
    }

    /// Takes the attributes after a delegated operation that stored inline data.
    pub(super) fn store_delegated(&mut self, attr: Attr, inline: Bytes) {
        let attr = Attr { layout: self.stored.attr.layout, ..attr };
        self.own_mtime = Some(attr.mtime);
        self.store(
            FileState { attr, inline: Some(inline), is_full: self.is_full, ..self.stored.clone() },
            false,
        );
    }

    /// Records an error for all handles.
    pub(crate) fn fail(&mut self, error: Error) {
        let count = self.failures.count + 1;
        self.failures = Failures { count, last: Some(error), is_unreported: true, told: Vec::new() };
        self.version += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cached append would otherwise follow zeros in place of the removed bytes.
    #[test]
    fn a_truncation_in_flight_is_not_learned_from_another_reply() {
        let inode = Inode::new(Ino(5));
        let mut state = inode.state();
        state.stored.attr.size = 56;
        state.writeback.write(56, &[1; 100], Timestamp::now());
        state.is_restructuring = true;
        let (mut truncated, asked) = (state.stored.clone(), state.version);
        (truncated.attr.size, truncated.versions.truncations) = (0, 1);
        state.learn(truncated, Some(asked));
        assert_eq!((state.stored.attr.size, state.stored.versions.truncations), (56, 0));
    }

    /// The ctime would go back at the flush's own reply.
    #[test]
    fn a_reply_that_overtakes_a_flush_does_not_raise_the_ctime() {
        use crate::client::lease::Grant;
        let (inode, now) = (Inode::new(Ino(5)), Timestamp::now());
        let mut state = inode.state();
        let (session, version) = (wire::id::SessionId(1), wire::id::DataVersion(1));
        state.writeback.lease.granted(Grant { session, version, mode: WriteMode::Exclusive }, Instant::now());
        state.writeback.write(0, &[1; 100], now);
        let flushed = Attr { size: 100, mtime: now, ctime: now, ..state.stored.attr.clone() };
        let view = state.view_of(&flushed);
        assert_eq!((view.size, view.ctime), (100, now));
    }
}
