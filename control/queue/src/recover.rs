//! Rebuilds the queue from the snapshot and the later journal records. A new master does this, and so does every
//! `q` command, which therefore works without a master.

use files::disk::Disk;
use files::layout::Layout;
use files::{Error, Result, rollback};
use plan::{JobId, Ledger, Queue, Record};

use crate::journal::{self, Cursor};
use crate::paths::QueuePaths;
use crate::snapshot::{self, Snapshot};

/// How often a reader starts over when the master published a new snapshot under its hands.
const ATTEMPTS_MAX: u32 = 20;

/// What the files say.
#[derive(Debug)]
pub struct Recovered {
    /// The snapshot with all later records applied.
    pub queue: Queue,
    /// Number of the last record.
    pub seq: u64,
    /// The latest term any file speaks of.
    pub term: u64,
    /// Records behind the snapshot.
    pub tail: u64,
    /// Accounting lines of runs that ended behind the snapshot, with their jobs: perhaps not yet in the accounting file.
    pub ledgers: Vec<(JobId, Ledger)>,
    /// The namespace was rolled back while this reader followed the queue.
    pub is_rolled_back: bool,
}

/// Keeps a copy of the queue up to date by reading only what the journal has gained.
#[derive(Debug, Default)]
pub struct Follower {
    /// The queue, and the part being read if there is one.
    state: Option<(Recovered, Option<Cursor>)>,
    /// The mount's count of rollbacks at the last read.
    rollbacks: Option<u64>,
    /// That count has changed since the first read.
    is_rolled_back: bool,
}

impl Follower {
    /// A follower that also notices a rollback before its first successful read.
    pub fn from_now(layout: &Layout) -> Result<Follower> {
        let rollbacks = rollback::count(layout.root())?;
        Ok(Follower { state: None, rollbacks, is_rolled_back: rollback::is_pending(layout.root())? })
    }

    /// The queue as it is now. Safe beside a working master.
    pub fn catch_up(&mut self, layout: &Layout) -> Result<&Recovered> {
        // In this order, a rollback that was noted has also been rebuilt, and the files are the new ones.
        self.note_rollbacks(layout)?;
        rollback::check_rebuilt(layout.root())?;
        let state = self.read(layout)?;
        Ok(&self.state.insert(state).0)
    }

    /// Makes the remaining records durable and reads them, once no other master writes. A record must not be lost in a
    /// power failure after records that build on it.
    pub fn take_over(mut self, disk: &Disk, layout: &Layout) -> Result<Recovered> {
        for part in journal::parts(&layout.journal())? {
            journal::make_durable(disk, &layout.journal(), part)?;
        }
        self.note_rollbacks(layout)?;
        Ok(self.read(layout)?.0)
    }

    /// Forgets the queue if the namespace was rolled back since the last call.
    fn note_rollbacks(&mut self, layout: &Layout) -> Result<()> {
        let count = rollback::count(layout.root())?.unwrap_or(0);
        if self.rollbacks.replace(count).is_some_and(|before| before != count) {
            self.state = None;
            self.is_rolled_back = true;
        }
        Ok(())
    }

    fn read(&mut self, layout: &Layout) -> Result<(Recovered, Option<Cursor>)> {
        if let Some((mut found, Some(cursor))) = self.state.take() {
            match advance(layout, &mut found, Some(cursor)) {
                Ok(cursor) => return Ok((found, cursor)),
                Err(error) => tracing::debug!(%error, "reading the queue from its snapshot"),
            }
        }
        let mut attempts = 1;
        loop {
            let Snapshot { queue, seq, term } = snapshot::load(layout)?;
            let is_rolled_back = self.is_rolled_back;
            let mut found = Recovered { queue, seq, term, tail: 0, ledgers: Vec::new(), is_rolled_back };
            match advance(layout, &mut found, None) {
                // A part is gone, or the parts begin after this snapshot: there is a newer one.
                Err(error)
                    if attempts < ATTEMPTS_MAX
                        && (error.is_not_found() || matches!(error, Error::InvalidRecord { .. })) =>
                {
                    attempts += 1;
                }
                result => return result.map(|cursor| (found, cursor)),
            }
        }
    }
}

/// Reads the queue once. Safe beside a working master.
pub fn view(layout: &Layout) -> Result<Recovered> {
    rollback::check_rebuilt(layout.root())?;
    Ok(Follower::default().read(layout)?.0)
}

/// Applies the records from `from` on, or those of all parts, and returns where they end.
fn advance(layout: &Layout, found: &mut Recovered, from: Option<Cursor>) -> Result<Option<Cursor>> {
    let dir = layout.journal();
    // Listed first: a part that has a successor gets no more records.
    let mut later = journal::parts(&dir)?;
    later.retain(|part| from.as_ref().is_none_or(|from| *part > from.part));
    let mut last = None;
    for mut cursor in from.into_iter().chain(later.into_iter().map(Cursor::new)) {
        cursor.read(&dir, |seq, record| found.apply(seq, record))?;
        found.term = found.term.max(cursor.part.term);
        last = Some(cursor);
    }
    Ok(last)
}

impl Recovered {
    /// Why a job will have no outcome that its waiter can report, after a rollback during the wait.
    pub fn fate_in_rollback(&self, id: JobId) -> Option<String> {
        if !self.is_rolled_back || !self.queue.accepted.contains(id.0) {
            return None;
        }
        let fate = match self.queue.jobs.get(&id) {
            Some(job) if job.new.hold && job.runs.is_empty() => "is held, because it may have run",
            None if self.queue.finished.iter().all(|finished| finished.new.id != id) => {
                "is lost: its outcome is unknown"
            }
            _ => return None,
        };
        Some(format!("the namespace was rolled back, and job {id} {fate}"))
    }

    fn apply(&mut self, seq: u64, record: Record) -> Result<()> {
        if seq <= self.seq {
            return Ok(());
        }
        if seq != self.seq + 1 {
            let reason = format!("the record before it is {}: a journal part is missing", self.seq);
            return Err(Error::InvalidRecord { seq, reason });
        }
        self.queue.apply(&record).map_err(|c| Error::InvalidRecord { seq, reason: c.0 })?;
        (self.seq, self.tail) = (seq, self.tail + 1);
        self.ledgers.extend(record.ledger().map(|(job, ledger)| (job, ledger.clone())));
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::JobId;

    use super::*;
    use crate::journal::{Journal, Part};
    use crate::testing::cluster;

    fn abandoned(n: u64) -> Record {
        Record::Abandoned { job: JobId(n) }
    }

    #[test]
    fn terms_and_parts_follow_each_other_and_a_torn_end_of_a_term_is_no_gap() {
        let (_dir, layout) = cluster();
        let disk = Disk::default();
        let dir = layout.journal();
        let mut one = Journal::create(&disk, &dir, Part { term: 1, part: 1 }, 1).unwrap();
        one.append(&[abandoned(1), abandoned(2)]).unwrap();
        let path = dir.join("0000000001.000001");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(b"0badc0de {\"seq\":3,\"rec");
        std::fs::write(&path, bytes).unwrap();
        let mut two = Journal::create(&disk, &dir, Part { term: 2, part: 1 }, 3).unwrap();
        two.append(&[abandoned(7)]).unwrap();
        let mut three = two.next_part().unwrap();
        three.append(&[abandoned(8)]).unwrap();
        let found = view(&layout).unwrap();
        assert_eq!((found.seq, found.term, found.tail), (4, 2, 4));
        assert_eq!(found.queue.accepted.iter().collect::<Vec<_>>(), [1, 2, 7, 8]);
        snapshot::publish(&disk, &layout, 2, found.seq, &found.queue).unwrap();
        journal::remove_before(&disk, &dir, three.part()).unwrap();
        let again = Follower::default().take_over(&disk, &layout).unwrap();
        assert_eq!((again.seq, again.tail, again.queue), (4, 0, found.queue));
    }

    #[test]
    fn a_follower_keeps_up_over_snapshots_and_forgets_a_record_that_a_crash_has_lost() {
        let (_dir, layout) = cluster();
        let (disk, dir, mut follower) = (Disk::default(), layout.journal(), Follower::default());
        let mut accepted = || follower.catch_up(&layout).unwrap().queue.accepted.iter().collect::<Vec<_>>();
        let mut one = Journal::create(&disk, &dir, Part { term: 1, part: 1 }, 1).unwrap();
        one.append(&[abandoned(1)]).unwrap();
        assert_eq!(accepted(), [1]);
        let durable = std::fs::read(dir.join(one.part().name())).unwrap();
        one.append(&[abandoned(2)]).unwrap();
        assert_eq!(accepted(), [1, 2]);
        std::fs::write(dir.join(one.part().name()), durable).unwrap();
        let mut two = Journal::create(&disk, &dir, Part { term: 2, part: 1 }, 2).unwrap();
        two.append(&[abandoned(5)]).unwrap();
        assert_eq!(accepted(), [1, 5]);
        two.append(&[abandoned(6)]).unwrap();
        let three = two.next_part().unwrap();
        snapshot::publish(&disk, &layout, 2, 3, &view(&layout).unwrap().queue).unwrap();
        journal::remove_before(&disk, &dir, three.part()).unwrap();
        assert_eq!(accepted(), [1, 5, 6]);
    }

    #[test]
    fn a_missing_part_is_noticed() {
        let (_dir, layout) = cluster();
        let disk = Disk::default();
        let mut one = Journal::create(&disk, &layout.journal(), Part { term: 1, part: 1 }, 1).unwrap();
        one.append(&[abandoned(1)]).unwrap();
        let mut two = one.next_part().unwrap();
        two.append(&[abandoned(2)]).unwrap();
        std::fs::remove_file(layout.journal().join("0000000001.000001")).unwrap();
        assert!(matches!(view(&layout).unwrap_err(), Error::InvalidRecord { seq: 2, .. }));
    }
}
