//! Who has the end of which file, where it is appended to (`docs/internals/caching.md`).
//!
//! 1. One session has it at a time: from when it was given it until it gives it up, or does not have the file open for writing any more
//!    (`one_has_the_end_at_a_time`).
//! 2. What was given before this member led is not known. Who lived by then may have any end, until it says that it has not
//!    (`who_was_there_before_is_asked`).
//! 3. What was said of an earlier turn gives up nothing (`an_old_answer_gives_up_nothing`).
//! 4. Nobody is given the end of a file that is being cut (`nobody_gets_the_end_of_a_file_that_is_cut`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tokio::sync::Mutex;
use wire::id::{Ino, SessionId};

/// With more files than that it is looked which ones nobody appends to any more.
const MANY: usize = 4096;

/// Who was given an end, and the number of that turn.
pub type Turn = (SessionId, u64);

#[derive(Debug, Default)]
struct End {
    /// Who was given it last and has not given it up.
    holder: Option<Turn>,
    /// Of those who were there before: who has said that it has it not.
    without: BTreeSet<SessionId>,
    /// Cuts of the file that are under way.
    cuts: u32,
    /// Who wants it stands in line here.
    line: Arc<Mutex<()>>,
}

impl End {
    fn is_idle(&self) -> bool {
        self.holder.is_none()
            && self.without.is_empty()
            && self.cuts == 0
            && Arc::strong_count(&self.line) == 1
    }
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Ends {
    files: HashMap<Ino, End>,
    /// Sessions that began before this member led.
    before: BTreeSet<SessionId>,
    /// Stands for all turns of earlier reigns.
    first: u64,
    /// The last turn that was given.
    turns: u64,
    /// What sessions are to be asked for, each with the number of the turn; `first` where nobody knows of one.
    wanted: HashMap<SessionId, BTreeMap<Ino, u64>>,
    /// When it is looked again which files nobody appends to.
    many: usize,
}

impl Ends {
    /// This member begins to lead, with these sessions. Nobody was asked for a turn as high as `first` in an earlier reign.
    pub fn new(before: BTreeSet<SessionId>, first: u64) -> Self {
        Self { before, first, turns: first, ..Self::default() }
    }

    /// Where those stand in line who want the end of a file.
    pub fn line(&mut self, ino: Ino) -> Arc<Mutex<()>> {
        self.files.entry(ino).or_default().line.clone()
    }

    /// Whether a session was given the end and has not given it up.
    pub fn has(&self, session: SessionId, ino: Ino) -> bool {
        let holder = self.files.get(&ino).and_then(|end| end.holder);
        holder.is_some_and(|(holder, _)| holder == session)
    }

    /// Has all others asked for the end who may have it, of those who have the file open for writing. Who that is.
    pub fn ask_others(
        &mut self,
        session: SessionId,
        ino: Ino,
        writers: &BTreeSet<SessionId>,
    ) -> Vec<SessionId> {
        let end = self.files.get(&ino);
        let holder = end.and_then(|end| end.holder);
        let is_unknown = |other: &SessionId| {
            self.before.contains(other) && !end.is_some_and(|end| end.without.contains(other))
        };
        let may_have = |other: &SessionId| match holder {
            Some((holder, turn)) if holder == *other => Some(turn),
            _ => is_unknown(other).then_some(self.first),
        };
        let others = writers.iter().filter(|other| **other != session);
        let asked: Vec<Turn> = others.filter_map(|other| Some((*other, may_have(other)?))).collect();
        for (other, turn) in &asked {
            self.wanted.entry(*other).or_default().insert(ino, *turn);
        }
        asked.into_iter().map(|(other, _)| other).collect()
    }

    /// Gives the end to a session, unless others may have it, who are asked for it then, or the file is being cut.
    ///
    /// # Errors
    /// Those who are asked.
    pub fn take(
        &mut self,
        session: SessionId,
        ino: Ino,
        writers: &BTreeSet<SessionId>,
    ) -> Result<(), Vec<SessionId>> {
        let others = self.ask_others(session, ino, writers);
        let end = self.files.entry(ino).or_default();
        if end.cuts > 0 || !others.is_empty() {
            return Err(others);
        }
        self.turns += 1;
        end.holder = Some((session, self.turns));
        Ok(())
    }

    /// A session does not have the end of a file, or not any more: that is its answer to having been asked for this turn.
    pub fn given_up(&mut self, session: SessionId, ino: Ino, turn: u64) {
        if turn < self.first {
            return;
        }
        let end = self.files.entry(ino).or_default();
        match end.holder {
            Some((holder, now)) if holder == session && now != turn => return,
            Some((holder, _)) if holder == session => end.holder = None,
            _ => {}
        }
        if self.before.contains(&session) {
            end.without.insert(session);
        }
        self.forget_if_idle(ino);
    }

    /// A file is about to be cut.
    pub fn begin_cut(&mut self, ino: Ino) {
        self.files.entry(ino).or_default().cuts += 1;
    }

    /// It was, or nobody knows.
    pub fn end_cut(&mut self, ino: Ino) {
        if let Some(end) = self.files.get_mut(&ino) {
            end.cuts = end.cuts.saturating_sub(1);
        }
        self.forget_if_idle(ino);
    }

    fn forget_if_idle(&mut self, ino: Ino) {
        if self.files.get(&ino).is_some_and(End::is_idle) {
            self.files.remove(&ino);
        }
    }

    /// What a session is to be asked for, once each time that somebody wants it.
    pub fn wanted(&mut self, session: SessionId) -> Vec<(Ino, u64)> {
        self.wanted.remove(&session).into_iter().flatten().collect()
    }

    /// A session is over.
    pub fn ended(&mut self, session: SessionId) {
        self.before.remove(&session);
        self.wanted.remove(&session);
    }

    /// All turns, where there are so many files that nobody may append to some of them any more.
    pub fn crowd(&mut self) -> Option<Vec<(Ino, Turn)>> {
        if self.files.len() <= self.many.max(MANY) {
            return None;
        }
        self.many = 2 * self.files.len();
        Some(self.files.iter().filter_map(|(ino, end)| Some((*ino, end.holder?))).collect())
    }

    /// Forgets turns of sessions that do not have the file open any more, and files that nobody has the end of: who is asked once more says so once
    /// more.
    pub fn forget(&mut self, over: &[(Ino, Turn)]) {
        for (ino, turn) in over {
            if let Some(end) = self.files.get_mut(ino) {
                end.holder.take_if(|holder| *holder == *turn);
            }
        }
        self.files.retain(|_, end| {
            end.without.clear();
            !end.is_idle()
        });
        self.many = 2 * self.files.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(7);
    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const C: SessionId = SessionId(3);

    fn both() -> BTreeSet<SessionId> {
        BTreeSet::from([A, B])
    }

    /// Rule 1.
    #[test]
    fn one_has_the_end_at_a_time() {
        let mut ends = Ends::default();
        assert_eq!(ends.take(A, FILE, &both()), Ok(()));
        assert_eq!(ends.take(A, FILE, &both()), Ok(()), "the answer was lost");
        assert!(ends.has(A, FILE) && !ends.has(B, FILE));
        assert_eq!(ends.take(B, FILE, &both()), Err(vec![A]));
        assert_eq!((ends.wanted(A), ends.wanted(A)), (vec![(FILE, 2)], Vec::new()));
        ends.given_up(A, FILE, 2);
        assert_eq!(ends.take(B, FILE, &both()), Ok(()));
        assert_eq!(ends.take(A, FILE, &both()), Err(vec![B]));
        // It has closed the file, or is over.
        assert_eq!(ends.take(A, FILE, &BTreeSet::from([A])), Ok(()));
        assert_eq!(ends.take(A, Ino(8), &both()), Ok(()), "another file");
    }

    /// Rule 2.
    #[test]
    fn who_was_there_before_is_asked() {
        let mut ends = Ends::new(both(), 0);
        let all = BTreeSet::from([A, B, C]);
        assert_eq!(ends.take(C, FILE, &all), Err(vec![A, B]));
        assert_eq!((ends.wanted(A), ends.wanted(C)), (vec![(FILE, 0)], Vec::new()));
        ends.given_up(A, FILE, 0);
        assert_eq!(ends.take(C, FILE, &all), Err(vec![B]));
        ends.given_up(B, FILE, 0);
        assert_eq!(ends.take(C, FILE, &all), Ok(()));
        assert_eq!(ends.take(A, FILE, &all), Err(vec![C]), "and nobody else");
        assert_eq!(ends.take(A, Ino(8), &all), Err(vec![B]), "of another file it has said nothing");
        ends.ended(B);
        assert_eq!(ends.take(A, Ino(8), &BTreeSet::from([A, C])), Ok(()));
    }

    /// Rule 3.
    #[test]
    fn an_old_answer_gives_up_nothing() {
        let mut ends = Ends::default();
        ends.take(A, FILE, &both()).unwrap_or_default();
        ends.given_up(A, FILE, 1);
        ends.take(A, FILE, &both()).unwrap_or_default();
        for old in [0, 1] {
            ends.given_up(A, FILE, old);
            assert_eq!(ends.take(B, FILE, &both()), Err(vec![A]));
        }
        // Nor of the reign before.
        let mut ends = Ends::new(both(), 10);
        ends.given_up(A, FILE, 1);
        assert_eq!(ends.take(B, FILE, &both()), Err(vec![A]));
        assert_eq!(ends.wanted(A), [(FILE, 10)]);
        ends.given_up(A, FILE, 10);
        assert_eq!(ends.take(B, FILE, &both()), Ok(()));
    }

    /// Rule 4.
    #[test]
    fn nobody_gets_the_end_of_a_file_that_is_cut() {
        let mut ends = Ends::default();
        ends.take(A, FILE, &both()).unwrap_or_default();
        ends.begin_cut(FILE);
        assert!(ends.ask_others(A, FILE, &both()).is_empty(), "who cuts it has it");
        assert_eq!(ends.ask_others(B, FILE, &both()), vec![A]);
        ends.given_up(A, FILE, 1);
        assert_eq!(ends.take(A, FILE, &both()), Err(Vec::new()));
        ends.end_cut(FILE);
        assert_eq!(ends.take(A, FILE, &both()), Ok(()));
    }

    /// What nobody appends to any more takes no memory.
    #[test]
    fn files_are_forgotten() {
        let mut ends = Ends::default();
        for number in 0..=MANY as u64 {
            ends.take(A, Ino(number), &both()).unwrap_or_default();
        }
        let all = ends.crowd().unwrap_or_default();
        assert_eq!((all.len(), ends.crowd()), (MANY + 1, None));
        assert_eq!(ends.take(A, Ino(0), &both()), Ok(()), "it has a newer turn");
        ends.forget(&all);
        assert_eq!(ends.files.len(), 1);
        ends.begin_cut(Ino(9));
        ends.end_cut(Ino(9));
        assert_eq!(ends.files.len(), 1);
    }
}
