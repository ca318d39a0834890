//! Who changed what lately, so that a retry gets its first answer and a call that comes late
//! changes nothing any more.
//!
//! Members remember, too: the next head may be asked again. What they remember of a chunk goes
//! when they are given it whole, since then nobody knows whether the change is in it.
//!
//! A call that waits for another chain keeps its session from saying that later ones are answered. What a head has answered meanwhile is put
//! aside where its chunk has no room for it (`what_may_come_once_more_is_put_aside`).

use std::collections::{BTreeMap, HashMap, VecDeque};

use wire::brick::WriterId;
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId, CallSeq, ChainEpoch, ChunkVersion, SessionId};

use crate::config::{ANSWERS_ASIDE, WRITER_CHUNKS, WRITER_SESSIONS, WRITERS_A_CHUNK};

/// What was answered, or would have been.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The chain's epoch then.
    pub epoch: ChainEpoch,
    /// The version the change made.
    pub version: ChunkVersion,
    /// What it did to the bytes allocated.
    pub allocated_delta_bytes: i64,
    /// Who has it; nobody where a member remembers what its head asked for.
    pub members: Vec<(BrickId, BootId)>,
}

/// Answers lately given; the chunk that was left alone for longest is forgotten first.
#[derive(Debug, Default)]
pub struct Writers {
    /// Each with its place in `order`.
    chunks: HashMap<ChunkKey, (u64, VecDeque<(WriterId, Answer)>)>,
    order: BTreeMap<u64, ChunkKey>,
    /// Below these numbers every call of the session was answered.
    floors: BTreeMap<SessionId, CallSeq>,
    aside: HashMap<(ChunkKey, WriterId), Answer>,
    /// Those, the oldest first.
    aside_order: VecDeque<(ChunkKey, WriterId)>,
}

impl Writers {
    /// The answer a writer was given. What was put aside counts only in its own `epoch` of the chain: in that the head's copy loses nothing.
    pub fn find(&self, key: ChunkKey, writer: WriterId, epoch: ChainEpoch) -> Option<Answer> {
        let mut of_chunk = self.chunks.get(&key).into_iter().flat_map(|(_, answers)| answers);
        let found = of_chunk.find(|(w, _)| *w == writer).map(|(_, answer)| answer);
        found.or_else(|| self.aside.get(&(key, writer)).filter(|answer| answer.epoch == epoch)).cloned()
    }

    /// Notes that a session waits for no call below `answered_below` any more. Says whether
    /// `writer` is one that somebody may still wait for.
    pub fn is_wanted(&mut self, writer: WriterId, answered_below: CallSeq) -> bool {
        if self.floors.len() >= WRITER_SESSIONS && !self.floors.contains_key(&writer.session) {
            // Sessions are numbered as they come: the oldest one is the likeliest to be gone.
            self.floors.pop_first();
        }
        let floor = self.floors.entry(writer.session).or_insert(CallSeq(0));
        *floor = (*floor).max(answered_below);
        writer.seq >= *floor
    }

    /// Remembers an answer.
    pub fn record(&mut self, key: ChunkKey, writer: WriterId, answer: Answer) {
        let last = self.order.last_key_value().map_or(0, |(place, _)| place + 1);
        self.order.insert(last, key);
        match self.chunks.get(&key) {
            Some((place, _)) => drop(self.order.remove(place)),
            None if self.order.len() > WRITER_CHUNKS => {
                if let Some((_, oldest)) = self.order.pop_first() {
                    let answers = self.chunks.remove(&oldest).unwrap_or_default().1;
                    answers.into_iter().for_each(|answer| self.put_aside(oldest, answer));
                }
            }
            None => {}
        }
        let floors = &self.floors;
        let (place, answers) = self.chunks.entry(key).or_default();
        *place = last;
        answers.retain(|(w, _)| *w != writer);
        if answers.len() >= WRITERS_A_CHUNK {
            // Those nobody waits for first.
            answers.retain(|(w, _)| floors.get(&w.session).is_none_or(|floor| w.seq >= *floor));
        }
        let oldest = if answers.len() >= WRITERS_A_CHUNK { answers.pop_front() } else { None };
        answers.push_back((writer, answer));
        if let Some(oldest) = oldest {
            self.put_aside(key, oldest);
        }
    }

    /// Keeps an answer of this brick as head, if its call would be let in once more.
    fn put_aside(&mut self, key: ChunkKey, (writer, answer): (WriterId, Answer)) {
        if answer.members.is_empty()
            || self.floors.get(&writer.session).is_some_and(|floor| writer.seq < *floor)
        {
            return;
        }
        if self.aside_order.len() >= ANSWERS_ASIDE {
            self.aside_order.pop_front().and_then(|oldest| self.aside.remove(&oldest));
        }
        if self.aside.insert((key, writer), answer).is_none() {
            self.aside_order.push_back((key, writer));
        }
    }

    /// The chunk was replaced: what was changed before may not be in it.
    pub fn forget(&mut self, key: ChunkKey) {
        if let Some((place, _)) = self.chunks.remove(&key) {
            self.order.remove(&place);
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

    fn answer(version: u64) -> Answer {
        Answer { epoch: EPOCH, version: ChunkVersion(version), allocated_delta_bytes: 0, members: vec![] }
    }

    /// The latest are known, the memory is bounded.
    #[test]
    fn the_latest_are_known() {
        let mut writers = Writers::default();
        for ino in 0..2 * WRITER_CHUNKS as u64 {
            let key = ChunkKey { ino: Ino(ino), index: 0 };
            for seq in 0..2 * WRITERS_A_CHUNK as u64 {
                writers.record(key, writer(seq), answer(seq + 1));
            }
            let last = 2 * WRITERS_A_CHUNK as u64 - 1;
            assert_eq!(writers.find(key, writer(last), EPOCH), Some(answer(last + 1)));
            assert_eq!(writers.find(key, writer(0), EPOCH), None);
            assert!(writers.chunks[&key].1.len() <= WRITERS_A_CHUNK);
        }
        assert_eq!(writers.chunks.len(), WRITER_CHUNKS);
        let key = ChunkKey { ino: Ino(2 * WRITER_CHUNKS as u64 - 1), index: 0 };
        writers.forget(key);
        assert_eq!(writers.find(key, writer(5), EPOCH), None);
        assert_eq!(writers.order.len(), WRITER_CHUNKS - 1);
    }

    /// What was answered is not wanted again, in this session alone.
    #[test]
    fn late_calls_are_not_wanted() {
        let mut writers = Writers::default();
        assert!(writers.is_wanted(writer(5), CallSeq(3)));
        assert!(!writers.is_wanted(writer(2), CallSeq(0)));
        assert!(writers.is_wanted(writer(3), CallSeq(0)));
        let other = WriterId { session: SessionId(2), seq: CallSeq(1) };
        assert!(writers.is_wanted(other, CallSeq(0)));
        for session in 0..2 * WRITER_SESSIONS as u64 {
            writers.is_wanted(WriterId { session: SessionId(session), seq: CallSeq(1) }, CallSeq(1));
        }
        assert!(writers.floors.len() <= WRITER_SESSIONS);
    }

    /// However long ago it was first written to.
    #[test]
    fn a_chunk_that_was_just_changed_is_not_forgotten() {
        let (mut writers, key) = (Writers::default(), |index| ChunkKey { ino: Ino(1), index });
        for index in (0..WRITER_CHUNKS as u64).chain([0, u64::MAX]) {
            writers.record(key(index), writer(1), answer(1));
        }
        assert_eq!(
            [0, 1, 2].map(|index| writers.find(key(index), writer(1), EPOCH).is_some()),
            [true, false, true]
        );
    }

    /// Pushed out by later writes of its chunk, or by other chunks; and not without bounds.
    #[test]
    fn what_may_come_once_more_is_put_aside() {
        let (mut writers, key) = (Writers::default(), |index| ChunkKey { ino: Ino(1), index });
        let of_head = |version| Answer { members: vec![(BrickId(1), BootId(1))], ..answer(version) };
        assert!(writers.is_wanted(writer(2), CallSeq(2)));
        let (of_one, of_all) = (2 * WRITERS_A_CHUNK as u64, 2 * WRITER_CHUNKS as u64);
        for seq in 1..of_all {
            writers.record(key(seq.saturating_sub(of_one)), writer(seq), of_head(seq));
        }
        for seq in 2..=of_one {
            assert_eq!(writers.find(key(0), writer(seq), EPOCH), Some(of_head(seq)));
        }
        assert_eq!(writers.find(key(0), writer(1), EPOCH), None, "it is not wanted");
        assert_eq!(writers.find(key(0), writer(2), ChainEpoch(2)), None);
        (of_all..of_all + 2 * ANSWERS_ASIDE as u64)
            .for_each(|seq| writers.record(key(0), writer(seq), of_head(seq)));
        assert_eq!(writers.aside.len(), ANSWERS_ASIDE);
    }
}
