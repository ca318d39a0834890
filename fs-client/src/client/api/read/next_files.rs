//! Reads the first bytes of the next files of a directory ahead, and answers reads from them.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use wire::fair::Requester;
use wire::id::Ino;
use wire::meta::{Attr, FileVersions, FsReply, FsRequest, MAX_INLINE_BATCH};

use crate::client::Client;
use crate::client::file::File;
use crate::client::lease::Namespace;
use crate::client::readahead::{FIRST_BYTES, Fetch, Leased, MAX_WINDOW, Outcome};
use crate::client::rpc::{Stack, Validity};
use crate::metrics::add;

const _: () = assert!(MAX_WINDOW <= MAX_INLINE_BATCH);

/// A file to read ahead, and where its bytes go.
type Prefetch = (Attr, Fetch);

fn leased(attr: &Attr, versions: FileVersions) -> Leased {
    Leased { ino: attr.ino, stamp: (attr.change_id(), versions), size: attr.size }
}

/// The bytes that were read for a file, with the zeros that follow them.
fn padded(attr: &Attr, bytes: Bytes) -> Bytes {
    let len = attr.size.min(FIRST_BYTES) as usize;
    if bytes.len() == len {
        return bytes;
    }
    let mut whole = bytes.to_vec();
    whole.resize(len, 0);
    whole.into()
}

impl Client {
    /// The bytes of a read, if they were read ahead and have arrived.
    pub(super) fn take_first_bytes(&self, file: &File, offset: u64, len: u64) -> Option<Bytes> {
        let (outcome, size) = self.first_bytes(file, offset)?;
        let bytes = outcome.borrow().clone()?.ok()?;
        let end = offset.saturating_add(len).min(size);
        if end >= bytes.len() as u64 {
            self.files.next_files.lock().remove(file.ino());
        }
        let part =
            (end <= bytes.len() as u64).then(|| bytes.slice(offset.min(end) as usize..end as usize))?;
        add(&self.rpc().metrics.read_memory_bytes, part.len() as u64);
        Some(part)
    }

    /// The same after waiting for them.
    pub(super) async fn await_first_bytes(&self, file: &File, offset: u64, len: u64) -> Option<Bytes> {
        self.first_bytes(file, offset)?.0.wait_for(Option::is_some).await.ok()?;
        self.take_first_bytes(file, offset, len)
    }

    /// Notes a read. Returns the read-ahead of the file's current content, and the file's size.
    fn first_bytes(&self, file: &File, offset: u64) -> Option<(watch::Receiver<Outcome>, u64)> {
        if offset >= FIRST_BYTES || file.options.direct || self.has_write_lease(file.ino()) {
            return None;
        }
        let (attr, versions) = self.namespace().known_file(file.ino())?;
        if offset == 0 {
            self.read_next_files(leased(&attr, versions), file.handle.0);
        }
        Some((self.files.next_files.lock().find(attr.ino, (attr.change_id(), versions))?, attr.size))
    }

    fn has_write_lease(&self, ino: Ino) -> bool {
        self.files.table.get(ino).is_some_and(|inode| !inode.state().writeback.lease.is_none())
    }

    fn read_next_files(&self, file: Leased, handle: u64) {
        let Some(dir) = self.namespace().directory_of(file.ino) else { return };
        if !self.files.next_files.lock().begin(dir, file, handle) {
            return;
        }
        let mut next = self.namespace().files_after(file.ino, MAX_WINDOW);
        // The bricks may lack what this client has written under its lease.
        next.retain(|(attr, _)| attr.size > 0 && attr.layout.is_valid() && !self.has_write_lease(attr.ino));
        // The attributes do not say where the chunks of a layered file are.
        next.retain(|(attr, _)| attr.kept || !attr.layered.0);
        let following: Vec<Leased> = next.iter().map(|(attr, versions)| leased(attr, *versions)).collect();
        let fetches = self.files.next_files.lock().add(&following);
        let fetches = fetches.into_iter().map(|(index, fetch)| (next[index].0.clone(), fetch));
        let (inline, on_bricks): (Vec<Prefetch>, Vec<Prefetch>) = fetches.partition(|(attr, _)| attr.kept);
        add(&self.rpc().metrics.readahead_files, (inline.len() + on_bricks.len()) as u64);
        if !inline.is_empty() {
            self.runtime().spawn(Requester::current().scope(read_inline(self.namespace().clone(), inline)));
        }
        for (attr, fetch) in on_bricks {
            let (rpc, stack) = (self.rpc().clone(), Stack::of(attr.ino, &attr, &[], Validity::Unconfirmed));
            let Some(piece) = attr.layout.pieces(0, attr.size, FIRST_BYTES as u32).next() else { continue };
            self.runtime().spawn(Requester::current().scope(async move {
                let read = tokio::select! {
                    read = rpc.read_piece(&stack, piece) => read,
                    () = fetch.abandoned() => return,
                };
                fetch.finish(read.map(|bytes| padded(&attr, bytes)));
            }));
        }
    }
}

/// Gets the data of inline files with one request. The reader of a file that gets none asks for it as usual.
async fn read_inline(namespace: Arc<Namespace>, files: Vec<Prefetch>) {
    let request = FsRequest::GetInline(files.iter().map(|(attr, _)| attr.ino).collect());
    let found = match namespace.fs(request).await {
        Ok(FsReply::Inline(found)) => found,
        reply => return tracing::debug!(error = ?reply.err(), "could not read inline files ahead"),
    };
    for (attr, fetch) in files {
        if let Some(data) = found.iter().find(|data| (data.ino, data.ctime) == (attr.ino, attr.ctime)) {
            fetch.finish(Ok(padded(&attr, data.bytes.clone())));
        }
    }
}
