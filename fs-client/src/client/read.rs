//! Reading: what is not yet written out comes from memory, the rest from the bricks, pieces in
//! parallel.
//!
//! 1. A read sees every write that returned before it began
//!    (`random_operations_equal_a_plain_buffer`): what is gathered and in flight is noted before
//!    the bricks are asked, and laid over their answer. What bricks have lost by a restart is sent again first
//!    (`what_restarted_bricks_have_lost_is_read`).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::watch;
use tokio::task::JoinSet;
use wire::layout::{FileLayout, Piece};

use super::gather::PIECE_BYTES;
use super::held::Content;
use super::inode::State;
use super::open::File;
use super::readahead::{Outcome, Slot};
use super::stream::Stream;
use super::{Client, Shared};
use crate::error::Error;
use crate::locked;
use crate::metrics::add;
use crate::stuck::part_of_operation;

/// Longest read, in bytes.
const MOST_BYTES: u64 = 16 << 20;
/// How long data read ahead may be used when nobody looks at the attributes in between.
const UNWATCHED_AGE: Duration = Duration::from_secs(1);
/// And when the caller looks at them before each read.
const WATCHED_AGE: Duration = Duration::from_secs(30);
/// Pieces that a stream reads ahead even where others have all the room for that: the kernel reads nothing ahead for it.
const STREAM_PIECES: u64 = 4;

/// For whom something is read: what it knows of changes made elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// Who relies on this read to find out about changes made elsewhere.
    Unaware,
    /// Who has asked for the attributes just now, as the kernel does before it reads from its pages.
    Aware,
    /// The same, for a program that reads past those pages.
    PastPages,
}

impl Reader {
    /// The stream that it reads from, if any.
    fn stream(self, file: &File) -> Option<&Stream> {
        file.stream.get().filter(|_| self == Reader::PastPages)
    }
}

/// A piece that memory did not have when a read was planned, and how the file was then.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted {
    /// Where in the file it begins.
    at: u64,
    pub(super) piece: Piece,
    pub(super) layout: FileLayout,
    pub(super) size: u64,
    pub(super) version: u64,
    /// See [`Plan::clean`].
    clean: bool,
}

impl Wanted {
    /// Its place in the file.
    pub(super) fn range(&self) -> Range<u64> {
        self.at..self.at + u64::from(self.piece.len)
    }

    /// Its bytes, of the whole piece that was read ahead.
    fn part_of(&self, whole: &Bytes) -> Bytes {
        part_of(whole, self.at / PIECE_BYTES * PIECE_BYTES, &self.range())
    }

    /// Its bytes, if a stream keeps them.
    fn kept_by(&self, stream: Option<&Stream>) -> Option<Bytes> {
        stream?.find(self.version, &self.range())
    }
}

/// How a read is to be answered.
struct Plan {
    start: u64,
    end: u64,
    layout: FileLayout,
    size: u64,
    version: u64,
    /// Nothing is gathered or in flight: what the bricks have is all there is.
    clean: bool,
    /// Something in it is being sent again, and lies beneath what others may have written since: only the bricks know, when that is done.
    in_doubt: bool,
    /// The namespace keeps the content.
    is_kept: bool,
    /// It does, and it is not known here.
    is_unknown: bool,
    /// From memory, in the order to be laid over.
    overlay: Vec<(u64, Bytes)>,
    /// What memory does not have.
    gaps: Vec<Range<u64>>,
}

fn plan(state: &State, offset: u64, len: u64) -> Plan {
    let start = offset.min(state.size());
    let end = offset.saturating_add(len.min(MOST_BYTES)).min(state.size()).max(start);
    let (mut overlay, mut in_doubt) = (Vec::new(), false);
    let is_unknown = start < end && state.attr.kept && state.content().is_none();
    if start < end {
        if let Some(content) = state.content().filter(|_| state.attr.kept) {
            overlay.push((start, part_of_kept(content, start, end)));
        }
        // The first flight that can reach into the range begins at most a chunk before it.
        let before = state.flights.range(..start).next_back().map(|(at, _)| *at).unwrap_or(start);
        for (at, flight) in state.flights.range(before..end) {
            let from = start.max(*at);
            let to = end.min(at + flight.content.len());
            if from < to && flight.again.is_some() {
                in_doubt = true;
            } else if from < to {
                let bytes = match flight.content.part(from - at, to - at) {
                    Content::Data(bytes) => bytes,
                    Content::Zeros(len) => Bytes::from(vec![0; len as usize]),
                };
                overlay.push((from, bytes));
            }
        }
        overlay.extend(state.gather.overlapping(start, end));
    }
    Plan {
        start,
        end,
        layout: state.attr.layout,
        size: state.size(),
        version: state.version,
        clean: state.is_written(),
        in_doubt,
        is_kept: state.attr.kept,
        is_unknown,
        gaps: gaps(start, end, &overlay),
        overlay,
    }
}

/// Kept content from `start` to `end`: zeros follow it.
fn part_of_kept(content: &Bytes, start: u64, end: u64) -> Bytes {
    let len = content.len() as u64;
    if end <= len {
        return content.slice(start as usize..end as usize);
    }
    let mut part = BytesMut::zeroed((end - start) as usize);
    if start < len {
        part[..(len - start) as usize].copy_from_slice(&content[start as usize..]);
    }
    part.freeze()
}

/// What of a range no part covers.
fn gaps(start: u64, end: u64, parts: &[(u64, Bytes)]) -> Vec<Range<u64>> {
    let mut covered: Vec<(u64, u64)> = parts.iter().map(|(at, b)| (*at, at + b.len() as u64)).collect();
    covered.sort_unstable();
    let mut gaps = Vec::new();
    let mut at = start;
    for (from, to) in covered {
        if from > at {
            gaps.push(at..from);
        }
        at = at.max(to);
    }
    if at < end {
        gaps.push(at..end);
    }
    gaps
}

impl Plan {
    /// Puts everything together.
    fn assemble(&self, pieces: &[(u64, Bytes)]) -> Bytes {
        let len = (self.end - self.start) as usize;
        if let ([(at, bytes)], []) | ([], [(at, bytes)]) = (pieces, self.overlay.as_slice())
            && *at == self.start
            && bytes.len() == len
        {
            return bytes.clone();
        }
        let mut out = BytesMut::zeroed(len);
        for (at, bytes) in pieces.iter().chain(&self.overlay) {
            let inside = (at - self.start) as usize;
            out[inside..inside + bytes.len()].copy_from_slice(bytes);
        }
        out.freeze()
    }

    /// The pieces to be had from bricks.
    fn pieces(&self) -> Vec<Wanted> {
        let Plan { layout, size, version, clean, .. } = *self;
        // Where there is no place for bytes yet there are none.
        let gaps = if layout.is_valid() { &self.gaps[..] } else { &[] };
        gaps.iter()
            .flat_map(|gap| {
                let pieces = layout.pieces(gap.start, gap.end - gap.start, PIECE_BYTES as u32);
                pieces.map(move |piece| Wanted {
                    at: gap.start + piece.at,
                    piece,
                    layout,
                    size,
                    version,
                    clean,
                })
            })
            .collect()
    }
}

/// A range of a file, out of what was read from `start` on; what is missing at its end is zeros.
pub(super) fn part_of(read: &Bytes, start: u64, range: &Range<u64>) -> Bytes {
    let inside = |at: u64| ((at - start) as usize).min(read.len());
    read.slice(inside(range.start)..inside(range.end))
}

impl Client {
    /// Up to `len` bytes (at most 16 MiB) from `offset`; fewer only at the end of the file.
    ///
    /// # Errors
    /// If the bytes can't be had.
    pub async fn read_at(&self, file: &Arc<File>, offset: u64, len: usize) -> Result<Bytes, Error> {
        self.read_for(Reader::Unaware, file, offset, len).await
    }

    /// The same for any reader.
    pub(crate) async fn read_for(
        &self,
        reader: Reader,
        file: &Arc<File>,
        offset: u64,
        len: usize,
    ) -> Result<Bytes, Error> {
        let work = self.shared.read(file, offset, len as u64, reader);
        self.shared.operations.run("read", file.ino(), work).await
    }

    /// The same if memory has all of it.
    pub(crate) fn try_read_for(
        &self,
        reader: Reader,
        file: &Arc<File>,
        offset: u64,
        len: usize,
    ) -> Option<Bytes> {
        self.shared.try_read(file, offset, len as u64, reader)
    }
}

impl Shared {
    fn try_read(self: &Arc<Self>, file: &Arc<File>, offset: u64, len: u64, reader: Reader) -> Option<Bytes> {
        if !file.options.read || reader == Reader::Unaware {
            return None;
        }
        let plan = {
            let state = locked(&file.inode.state);
            let plan = plan(&state, offset, len);
            if plan.in_doubt || plan.is_unknown || self.has_lost(&state, &(plan.start..plan.end)) {
                return None;
            }
            plan
        };
        let (pieces, mut parts) = (plan.pieces(), Vec::new());
        for wanted in &pieces {
            let read_ahead = || {
                let outcome = locked(&file.readahead).find(&wanted.range(), wanted.version, WATCHED_AGE)?;
                let Some(Ok(whole)) = &*outcome.borrow() else { return None };
                Some(wanted.part_of(whole))
            };
            parts.push((wanted.at, wanted.kept_by(reader.stream(file)).or_else(read_ahead)?));
        }
        self.read_ahead(file, &plan, reader);
        pieces.iter().for_each(|wanted| locked(&file.readahead).took(&wanted.range()));
        let bytes = plan.assemble(&parts);
        add(&self.outside.metrics.read_memory_bytes, bytes.len() as u64);
        self.count_read(&bytes);
        Some(bytes)
    }

    fn count_read(&self, bytes: &Bytes) {
        add(&self.outside.metrics.reads, 1);
        add(&self.outside.metrics.read_bytes, bytes.len() as u64);
    }

    pub(crate) async fn read(
        self: &Arc<Self>,
        file: &Arc<File>,
        offset: u64,
        len: u64,
        reader: Reader,
    ) -> Result<Bytes, Error> {
        if !file.options.read {
            return Err(Error::BadHandle("reading"));
        }
        if reader == Reader::Unaware && offset.saturating_add(len) > locked(&file.inode.state).size() {
            // It may have grown elsewhere.
            self.get_attr(file.ino()).await?;
        }
        loop {
            let resends = locked(&file.inode.state).resends;
            let bytes = self.read_once(file, offset, len, reader).await?;
            let range = offset..offset + bytes.len() as u64;
            if !self.send_lost_again(&file.inode, &range, resends).await? {
                self.count_read(&bytes);
                return Ok(bytes);
            }
        }
    }

    /// What memory and the bricks have.
    async fn read_once(
        self: &Arc<Self>,
        file: &Arc<File>,
        offset: u64,
        len: u64,
        reader: Reader,
    ) -> Result<Bytes, Error> {
        if reader == Reader::Unaware && locked(&file.inode.state).attr.kept {
            self.learn_content(&file.inode).await?;
        }
        let plan = loop {
            let changed = file.inode.changed.notified();
            let plan = plan(&locked(&file.inode.state), offset, len);
            if plan.is_unknown {
                self.learn_content(&file.inode).await?;
            } else if plan.in_doubt {
                changed.await;
            } else {
                break plan;
            }
        };
        self.read_ahead(file, &plan, reader);
        let parts = match plan.pieces().as_slice() {
            [] => Vec::new(),
            [wanted] => vec![(wanted.at, self.one_piece(file, wanted, reader).await?)],
            many => {
                let mut reads = JoinSet::new();
                for wanted in many.iter().copied() {
                    let (shared, file) = (self.clone(), file.clone());
                    reads.spawn(part_of_operation(async move {
                        (wanted.at, shared.one_piece(&file, &wanted, reader).await)
                    }));
                }
                let mut parts = Vec::with_capacity(many.len());
                while let Some(done) = reads.join_next().await {
                    let (at, bytes) = done.map_err(|_| Error::Stopping)?;
                    parts.push((at, bytes?));
                }
                parts
            }
        };
        Ok(plan.assemble(&parts))
    }

    /// One piece, from what was read before or from the bricks.
    async fn one_piece(&self, file: &File, wanted: &Wanted, reader: Reader) -> Result<Bytes, Error> {
        let stream = reader.stream(file);
        let known = match wanted.kept_by(stream) {
            None => wait_for_ahead(file, wanted, reader).await,
            kept => kept,
        };
        if let Some(bytes) = known {
            locked(&file.readahead).took(&wanted.range());
            add(&self.outside.metrics.read_memory_bytes, bytes.len() as u64);
            return Ok(bytes);
        }
        // Nothing was read ahead, or that failed: this read finds out for itself.
        match stream.filter(|_| wanted.clean) {
            Some(stream) => self.read_and_keep(file.ino(), stream, wanted).await,
            None => self.read_piece(file.ino(), &wanted.layout, wanted.piece).await,
        }
    }

    /// Reads on ahead of a sequential reader, as far as the budgets go.
    fn read_ahead(self: &Arc<Self>, file: &Arc<File>, plan: &Plan, reader: Reader) {
        if file.options.direct || plan.is_kept || plan.start == plan.end {
            return;
        }
        let size = plan.size;
        let mut ahead = locked(&file.readahead);
        let most = self.outside.config.readahead_handle_bytes;
        let pieces = ahead.note(plan.start, plan.end - plan.start, size, most);
        if !plan.clean {
            ahead.clear();
            return;
        }
        let granted = reader.stream(file).map_or(0, |_| pieces.start + STREAM_PIECES);
        for number in pieces {
            let start = number * PIECE_BYTES;
            let len = PIECE_BYTES.min(size - start);
            if ahead.slots.get(&number).is_some_and(|slot| slot.version == plan.version && slot.len == len) {
                continue;
            }
            let room = self.readahead_window.clone().try_acquire_many_owned(PIECE_BYTES as u32).ok();
            if room.is_none() && number >= granted {
                return;
            }
            let Some(piece) = plan.layout.pieces(start, len, PIECE_BYTES as u32).next() else { return };
            let (done, outcome) = watch::channel::<Outcome>(None);
            ahead.slots.insert(number, Slot::new(outcome, plan.version, len, room));
            add(&self.outside.metrics.readahead_pieces, 1);
            let (shared, ino, layout) = (self.clone(), file.ino(), plan.layout);
            self.runtime.spawn(async move {
                // The reader may have gone elsewhere: nobody is left to be told then.
                tokio::select! {
                    read = shared.read_piece(ino, &layout, piece) => { let _ = done.send(Some(read)); }
                    () = done.closed() => {}
                }
            });
        }
    }
}

/// The bytes of a piece that is being read ahead or was, unless that fails.
async fn wait_for_ahead(file: &File, wanted: &Wanted, reader: Reader) -> Option<Bytes> {
    let age = if reader == Reader::Unaware { UNWATCHED_AGE } else { WATCHED_AGE };
    let mut outcome = locked(&file.readahead).find(&wanted.range(), wanted.version, age)?;
    let done = outcome.wait_for(Option::is_some).await.ok()?;
    let Some(Ok(whole)) = &*done else { return None };
    Some(wanted.part_of(whole))
}
