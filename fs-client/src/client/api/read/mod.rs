//! Reads from the write-back cache, from the read-ahead buffers, and from the bricks.
//!
//! 1. A read sees every write that returned before it began, on any client (`random_operations_equal_a_plain_buffer`).
//!    The cache includes unstable data, so the restart of a brick hides nothing
//!    (`what_restarted_bricks_have_lost_is_read`).
//! 2. A read that overlaps a truncation never returns zeros in place of the removed bytes, nor the bytes of a lower
//!    layer that they have hidden (`truncation_uncovers_no_lower_layer`). Nor does it take those bytes, or a new hole, for
//!    lost data (`hole_is_never_taken_for_lost_data`).

mod next_files;
mod plan;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;
use wire::fair::Requester;
use wire::layout::Piece;

use super::Client;
use crate::client::file::File;
use crate::client::readahead::{Outcome, Slot, Stream, part_of};
use crate::client::rpc::{PIECE_BYTES, Stack};
use crate::error::Error;
use crate::metrics::add;
use crate::stuck::part_of_operation;
use plan::{MissingPiece, Plan};

/// The pieces that a stream reads ahead even if the client's window is full. The kernel reads nothing ahead for it.
const STREAM_PIECES: u64 = 4;

/// Where the data of a read goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// To the kernel's pages, or to a user of the library.
    Plain,
    /// To a program that reads past the kernel's pages.
    PastPages,
}

impl Reader {
    fn stream(self, file: &File) -> Option<&Stream> {
        file.stream.get().filter(|_| self == Reader::PastPages)
    }
}

impl Client {
    /// Up to `len` bytes (at most 16 MiB) from `offset`; fewer only at the end of the file.
    ///
    /// # Errors
    /// If the bytes can't be had.
    pub async fn read_at(&self, file: &Arc<File>, offset: u64, len: usize) -> Result<Bytes, Error> {
        self.read_for(Reader::Plain, file, offset, len).await
    }

    /// The same for any reader.
    pub(crate) async fn read_for(
        &self,
        reader: Reader,
        file: &Arc<File>,
        offset: u64,
        len: usize,
    ) -> Result<Bytes, Error> {
        self.run("read", file.ino(), self.read(reader, file, offset, len as u64)).await
    }

    /// The same if memory has all of it.
    pub(crate) fn try_read_for(
        &self,
        reader: Reader,
        file: &Arc<File>,
        offset: u64,
        len: usize,
    ) -> Option<Bytes> {
        if !file.options.read {
            return None;
        }
        if let Some(bytes) = self.take_first_bytes(file, offset, len as u64) {
            return Some(self.counted(bytes));
        }
        if !self.files.is_current(&file.inode) {
            return None;
        }
        // Reading ahead would fail once the layers have expired.
        let plan = Some(Plan::new(&file.inode, offset, len as u64)).filter(|plan| !plan.stack.is_old())?;
        let in_memory = |wanted: &MissingPiece| {
            let bytes = kept(file, wanted, reader).or_else(|| {
                let outcome = file.readahead.lock().find(&wanted.range(), wanted.file.version)?;
                let Some(Ok(whole)) = &*outcome.borrow() else { return None };
                Some(wanted.part_of(whole))
            });
            // A short piece needs the check of rule 2.
            bytes.filter(|bytes| bytes.len() == wanted.piece.len as usize).map(|bytes| (wanted.at, bytes))
        };
        let parts: Vec<_> = plan.wanted.iter().map(in_memory).collect::<Option<_>>()?;
        if plan.inherits() && !self.files.has_truncations(&file.inode, plan.file.truncations) {
            return None;
        }
        self.read_ahead(file, &plan, reader);
        plan.wanted.iter().for_each(|wanted| file.readahead.lock().took(&wanted.range()));
        let bytes = plan.assemble(&parts);
        add(&self.rpc().metrics.read_memory_bytes, bytes.len() as u64);
        Some(self.counted(bytes))
    }

    /// Makes a stream of a handle that was just opened, if that is likely to pay. Returns whether it did.
    pub(crate) fn make_stream(&self, file: &File) -> bool {
        if !self.files.streams.has_place() || file.options.write || file.options.direct {
            return false;
        }
        let size_if_alone =
            Some(file.inode.state()).filter(|state| state.handles == 1).map(|state| state.view().size);
        let Some(stream) = size_if_alone.and_then(|size| self.files.streams.begin(file.ino(), size)) else {
            return false;
        };
        add(&self.rpc().metrics.streams, 1);
        file.stream.set(stream).is_ok()
    }

    fn counted(&self, bytes: Bytes) -> Bytes {
        add(&self.rpc().metrics.reads, 1);
        add(&self.rpc().metrics.read_bytes, bytes.len() as u64);
        bytes
    }

    pub(super) async fn read(
        &self,
        reader: Reader,
        file: &Arc<File>,
        offset: u64,
        len: u64,
    ) -> Result<Bytes, Error> {
        if !file.options.read {
            return Err(Error::BadHandle("reading"));
        }
        if let Some(bytes) = self.await_first_bytes(file, offset, len).await {
            return Ok(self.counted(bytes));
        }
        self.files.make_current(&file.inode).await?;
        loop {
            let read = |_| async move {
                let plan = Plan::new(&file.inode, offset, len);
                self.read_ahead(file, &plan, reader);
                match self.pieces(file, &plan, reader).await {
                    Err(error) if !matches!(error, Error::Lost { .. }) => Err(error),
                    parts => Ok((plan, parts)),
                }
            };
            let (plan, parts) = self.files.with_layers(&file.inode, read).await?;
            let wanted: usize = plan.wanted.iter().map(|wanted| wanted.piece.len as usize).sum();
            let is_whole = |parts: &Vec<(u64, Bytes)>| {
                parts.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() >= wanted
            };
            if (parts.as_ref().is_ok_and(is_whole) && !plan.inherits())
                || self.files.truncations(&file.inode).await? == plan.file.truncations
            {
                if parts.is_err() {
                    Box::pin(self.rpc().report_loss(file.ino())).await;
                }
                return Ok(self.counted(plan.assemble(&parts?)));
            }
        }
    }

    /// Reads for the holder of the exclusive lease, which has the inode's `order` alone.
    pub(super) async fn read_stored(&self, file: &Arc<File>, offset: u64, len: u64) -> Result<Bytes, Error> {
        let read = |_| async move {
            let plan = Plan::new(&file.inode, offset, len);
            self.pieces(file, &plan, Reader::Plain).await.map(|parts| plan.assemble(&parts))
        };
        self.files.with_layers(&file.inode, read).await
    }

    async fn pieces(
        &self,
        file: &Arc<File>,
        plan: &Plan,
        reader: Reader,
    ) -> Result<Vec<(u64, Bytes)>, Error> {
        if let [wanted] = &plan.wanted[..] {
            return Ok(vec![(wanted.at, self.piece((file, &plan.stack), wanted, reader).await?)]);
        }
        let mut reads = JoinSet::new();
        for wanted in plan.wanted.iter().copied() {
            let (client, file, stack) = (self.clone(), file.clone(), plan.stack.clone());
            reads.spawn(part_of_operation(async move {
                client.piece((&file, &stack), &wanted, reader).await.map(|bytes| (wanted.at, bytes))
            }));
        }
        let mut parts = Vec::with_capacity(plan.wanted.len());
        while let Some(done) = reads.join_next().await {
            parts.push(done.map_err(|_| Error::Stopping)??);
        }
        Ok(parts)
    }

    /// Reads one piece, from a buffer or from the bricks.
    async fn piece(
        &self,
        (file, stack): (&File, &Stack),
        wanted: &MissingPiece,
        reader: Reader,
    ) -> Result<Bytes, Error> {
        let known = match kept(file, wanted, reader) {
            None => wait_for_ahead(file, wanted).await,
            kept => kept,
        };
        if let Some(bytes) = known {
            file.readahead.lock().took(&wanted.range());
            add(&self.rpc().metrics.read_memory_bytes, bytes.len() as u64);
            return Ok(bytes);
        }
        match reader.stream(file).filter(|_| wanted.file.is_settled) {
            Some(stream) => self.read_and_keep((file, stack), stream, wanted).await,
            None => self.rpc().read_piece(stack, wanted.piece).await,
        }
    }

    /// Reads a piece for a stream, together with what the stream will likely want next.
    async fn read_and_keep(
        &self,
        (file, stack): (&File, &Stack),
        stream: &Stream,
        wanted: &MissingPiece,
    ) -> Result<Bytes, Error> {
        let (ino, range) = (file.ino(), wanted.range());
        let wider = self.files.streams.widen((ino, stream), &range, wanted.file.size);
        // Both ranges are within one piece.
        let (before, len) = ((range.start - wider.start) as u32, (wider.end - wider.start) as u32);
        let piece = Piece { offset: wanted.piece.offset - before, len, ..wanted.piece };
        let bytes = match self.rpc().read_piece(stack, piece).await {
            // The damage may lie outside the range.
            Err(Error::Corrupt { .. } | Error::Lost { .. }) if wider != range => {
                return self.rpc().read_piece(stack, wanted.piece).await;
            }
            read => read?,
        };
        let part = part_of(&bytes, wider.start, &range);
        stream.keep(wanted.file.version, wider, bytes);
        Ok(part)
    }

    /// Reads ahead of a sequential reader, as far as the budgets allow.
    fn read_ahead(&self, file: &File, plan: &Plan, reader: Reader) {
        if file.options.direct || plan.range.is_empty() {
            return;
        }
        let (moment, mut ahead) = (plan.file, file.readahead.lock());
        let most = self.rpc().config.readahead_handle_bytes * self.files.readahead_window.factor();
        let pieces = ahead.note(plan.range.start, plan.range.end - plan.range.start, moment.size, most);
        if !moment.is_settled {
            return ahead.clear();
        }
        let granted = reader.stream(file).map_or(0, |_| pieces.start + STREAM_PIECES);
        for number in pieces {
            let start = number * PIECE_BYTES;
            let len = PIECE_BYTES.min(moment.size - start);
            if ahead.slots.get(&number).is_some_and(|slot| slot.version == moment.version && slot.len == len)
            {
                continue;
            }
            let room = self.files.readahead_window.permits.try_acquire_owned(PIECE_BYTES as usize);
            if room.is_none() && number >= granted {
                return;
            }
            let Some(piece) = plan.stack.layout.pieces(start, len, PIECE_BYTES as u32).next() else { return };
            let (done, outcome) = watch::channel::<Outcome>(None);
            ahead.slots.insert(number, Slot::new(outcome, moment.version, len, room));
            add(&self.rpc().metrics.readahead_pieces, 1);
            let (files, stack) = (self.files.clone(), plan.stack.clone());
            self.runtime().spawn(Requester::current().scope(async move {
                tokio::select! {
                    read = files.rpc.read_piece(&stack, piece) => {
                        files.readahead_window.note_completed(read.as_ref().map_or(0, Bytes::len) as u64);
                        done.send_replace(Some(read));
                    }
                    // The reader has gone elsewhere.
                    () = done.closed() => {}
                }
            }));
        }
    }
}

/// The bytes of a piece, if the reader's stream has kept them.
fn kept(file: &File, wanted: &MissingPiece, reader: Reader) -> Option<Bytes> {
    reader.stream(file)?.find(wanted.file.version, &wanted.range())
}

/// The bytes of a piece that is being read ahead or was, unless that fails.
async fn wait_for_ahead(file: &File, wanted: &MissingPiece) -> Option<Bytes> {
    let mut outcome = file.readahead.lock().find(&wanted.range(), wanted.file.version)?;
    let done = outcome.wait_for(Option::is_some).await.ok()?;
    let Some(Ok(whole)) = &*done else { return None };
    Some(wanted.part_of(whole))
}
