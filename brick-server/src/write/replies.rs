//! The replies to recent writes. A retry gets its first reply, and a late duplicate changes nothing.
//!
//! Every replica keeps them, because it may become head. It forgets those of a chunk that is replaced, because the new
//! copy may lack the writes.
//!
//! One slow request keeps a session from confirming its later replies. The head keeps those in a second table when
//! their chunk evicts them (`what_may_come_once_more_is_put_aside`).

use std::collections::{BTreeMap, HashMap, VecDeque};

use wire::brick::WriterId;
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId, CallSeq, ChainEpoch, ChunkVersion, SessionId};

use crate::config::{REPLIES_A_CHUNK, REPLIES_ASIDE, REPLY_CHUNKS, REPLY_SESSIONS};

/// The reply to a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The chain's epoch then.
    pub epoch: ChainEpoch,
    /// The version the change made.
    pub version: ChunkVersion,
    /// The change of the allocated bytes.
    pub allocated_delta_bytes: i64,
    /// The replicas that have the write. Empty at a replica other than the head.
    pub members: Vec<(BrickId, BootId)>,
}

/// The recent replies of each chunk. The least recently written chunk is evicted first.
#[derive(Debug, Default)]
pub struct Replies {
    /// Each with its place in `order`.
    chunks: HashMap<ChunkKey, (u64, VecDeque<(WriterId, Reply)>)>,
    order: BTreeMap<u64, ChunkKey>,
    /// Each session has the replies to all requests below this number.
    floors: BTreeMap<SessionId, CallSeq>,
    aside: HashMap<(ChunkKey, WriterId), Reply>,
    /// The keys of `aside`, oldest first.
    aside_order: VecDeque<(ChunkKey, WriterId)>,
}

impl Replies {
    /// The reply to a request. An evicted reply counts only in its own `epoch`, in which the head loses no write.
    pub fn find(&self, key: ChunkKey, writer: WriterId, epoch: ChainEpoch) -> Option<Reply> {
        let mut of_chunk = self.chunks.get(&key).into_iter().flat_map(|(_, replies)| replies);
        let found = of_chunk.find(|(w, _)| *w == writer).map(|(_, reply)| reply);
        found.or_else(|| self.aside.get(&(key, writer)).filter(|reply| reply.epoch == epoch)).cloned()
    }

    /// Records that a session waits for no request below `answered_below`. Returns whether it may still wait for
    /// `writer`.
    pub fn is_wanted(&mut self, writer: WriterId, answered_below: CallSeq) -> bool {
        if self.floors.len() >= REPLY_SESSIONS && !self.floors.contains_key(&writer.session) {
            // Sessions are numbered as they come: the oldest one is the likeliest to be gone.
            self.floors.pop_first();
        }
        let floor = self.floors.entry(writer.session).or_insert(CallSeq(0));
        *floor = (*floor).max(answered_below);
        writer.seq >= *floor
    }

    /// Records a reply.
    pub fn record(&mut self, key: ChunkKey, writer: WriterId, reply: Reply) {
        let last = self.order.last_key_value().map_or(0, |(view, _)| view + 1);
        self.order.insert(last, key);
        match self.chunks.get(&key) {
            Some((view, _)) => drop(self.order.remove(view)),
            None if self.order.len() > REPLY_CHUNKS => {
                if let Some((_, oldest)) = self.order.pop_first() {
                    let replies = self.chunks.remove(&oldest).unwrap_or_default().1;
                    replies.into_iter().for_each(|reply| self.put_aside(oldest, reply));
                }
            }
            None => {}
        }
        let floors = &self.floors;
        let (view, replies) = self.chunks.entry(key).or_default();
        *view = last;
        replies.retain(|(w, _)| *w != writer);
        if replies.len() >= REPLIES_A_CHUNK {
            // Confirmed replies are evicted first.
            replies.retain(|(w, _)| floors.get(&w.session).is_none_or(|floor| w.seq >= *floor));
        }
        let oldest = if replies.len() >= REPLIES_A_CHUNK { replies.pop_front() } else { None };
        replies.push_back((writer, reply));
        if let Some(oldest) = oldest {
            self.put_aside(key, oldest);
        }
    }

    /// Keeps an evicted reply of the head if its request may still be retried.
    fn put_aside(&mut self, key: ChunkKey, (writer, reply): (WriterId, Reply)) {
        if reply.members.is_empty()
            || self.floors.get(&writer.session).is_some_and(|floor| writer.seq < *floor)
        {
            return;
        }
        if self.aside_order.len() >= REPLIES_ASIDE {
            self.aside_order.pop_front().and_then(|oldest| self.aside.remove(&oldest));
        }
        if self.aside.insert((key, writer), reply).is_none() {
            self.aside_order.push_back((key, writer));
        }
    }

    /// Forgets the replies of a chunk that was replaced.
    pub fn forget(&mut self, key: ChunkKey) {
        if let Some((view, _)) = self.chunks.remove(&key) {
            self.order.remove(&view);
        }
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;

    const EPOCH: ChainEpoch = ChainEpoch(1);

    fn writer(seq: u64) -> WriterId {
        WriterId { session: SessionId(1), seq: CallSeq(seq) }
    }

    fn reply(version: u64) -> Reply {
        Reply { epoch: EPOCH, version: ChunkVersion(version), allocated_delta_bytes: 0, members: vec![] }
    }

    /// The latest are known, the memory is bounded.
    #[test]
    fn the_latest_are_known() {
        let mut table = Replies::default();
        for ino in 0..2 * REPLY_CHUNKS as u64 {
            let key = ChunkKey { ino: Ino(ino), index: 0 };
            for seq in 0..2 * REPLIES_A_CHUNK as u64 {
                table.record(key, writer(seq), reply(seq + 1));
            }
            let last = 2 * REPLIES_A_CHUNK as u64 - 1;
            assert_eq!(table.find(key, writer(last), EPOCH), Some(reply(last + 1)));
            assert_eq!(table.find(key, writer(0), EPOCH), None);
            assert!(table.chunks[&key].1.len() <= REPLIES_A_CHUNK);
        }
        assert_eq!(table.chunks.len(), REPLY_CHUNKS);
        let key = ChunkKey { ino: Ino(2 * REPLY_CHUNKS as u64 - 1), index: 0 };
        table.forget(key);
        assert_eq!(table.find(key, writer(5), EPOCH), None);
        assert_eq!(table.order.len(), REPLY_CHUNKS - 1);
    }

    /// What was answered is not wanted again, in this session alone.
    #[test]
    fn late_calls_are_not_wanted() {
        let mut table = Replies::default();
        assert!(table.is_wanted(writer(5), CallSeq(3)));
        assert!(!table.is_wanted(writer(2), CallSeq(0)));
        assert!(table.is_wanted(writer(3), CallSeq(0)));
        let other = WriterId { session: SessionId(2), seq: CallSeq(1) };
        assert!(table.is_wanted(other, CallSeq(0)));
        for session in 0..2 * REPLY_SESSIONS as u64 {
            table.is_wanted(WriterId { session: SessionId(session), seq: CallSeq(1) }, CallSeq(1));
        }
        assert!(table.floors.len() <= REPLY_SESSIONS);
    }

    /// However long ago it was first written to.
    #[test]
    fn a_chunk_that_was_just_changed_is_not_forgotten() {
        let (mut table, key) = (Replies::default(), |index| ChunkKey { ino: Ino(1), index });
        for index in (0..REPLY_CHUNKS as u64).chain([0, u64::MAX]) {
            table.record(key(index), writer(1), reply(1));
        }
        assert_eq!(
            [0, 1, 2].map(|index| table.find(key(index), writer(1), EPOCH).is_some()),
            [true, false, true]
        );
    }

    /// Pushed out by later writes of its chunk, or by other chunks; and not without bounds.
    #[test]
    fn what_may_come_once_more_is_put_aside() {
        let (mut table, key) = (Replies::default(), |index| ChunkKey { ino: Ino(1), index });
        let of_head = |version| Reply { members: vec![(BrickId(1), BootId(1))], ..reply(version) };
        assert!(table.is_wanted(writer(2), CallSeq(2)));
        let (of_one, of_all) = (2 * REPLIES_A_CHUNK as u64, 2 * REPLY_CHUNKS as u64);
        for seq in 1..of_all {
            table.record(key(seq.saturating_sub(of_one)), writer(seq), of_head(seq));
        }
        for seq in 2..=of_one {
            assert_eq!(table.find(key(0), writer(seq), EPOCH), Some(of_head(seq)));
        }
        assert_eq!(table.find(key(0), writer(1), EPOCH), None, "it is not wanted");
        assert_eq!(table.find(key(0), writer(2), ChainEpoch(2)), None);
        (of_all..of_all + 2 * REPLIES_ASIDE as u64)
            .for_each(|seq| table.record(key(0), writer(seq), of_head(seq)));
        assert_eq!(table.aside.len(), REPLIES_ASIDE);
    }
}
