//! The counts of one thread, and the meter that a request carries until its reply.
//!
//! Each thread has a tally of its own, so requests do not compete for a lock.
//!
//! 1. A tally keeps a few inodes. A further one takes over the counts of the least busy one, so a thread that reads many
//!    files leaves a sample of them with the right sum (`many_inodes_keep_their_sum_and_the_busiest_one`).

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wire::id::Ino;
use wire::meta::Creator;
use wire::meta::load::{Consumer, IoCounts, Workload};

/// The most inodes in a tally.
const MAX_INODES: usize = 8;

/// How a request counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read {
        is_small: bool,
    },
    Write {
        syncs: bool,
    },
    /// `copy_file_range`, which reads and writes.
    Copy,
    Flush,
    /// A metadata operation that changes nothing.
    Query,
    /// A query that a thread keeps repeating.
    Poll,
    /// A metadata operation that adds a name.
    Create,
    /// Any other metadata operation.
    Change,
    /// A `close`, a wait for a limit, or a request that the kernel makes as part of a read or write. Only its time counts.
    Incidental,
}

/// What a tally has counted since it was last emptied.
#[derive(Debug, Default)]
pub(super) struct Counted {
    pub(super) total: IoCounts,
    pub(super) inodes: Vec<(Ino, IoCounts)>,
    /// The files and directories that the thread has changed, if it belongs to a job.
    pub(super) changed: Vec<Ino>,
}

impl Counted {
    fn add(&mut self, ino: Ino, counts: IoCounts) {
        self.total += counts;
        if counts.calls() == 0 {
            return;
        }
        if let Some((_, sum)) = self.inodes.iter_mut().find(|(known, _)| *known == ino) {
            *sum += counts;
        } else if self.inodes.len() < MAX_INODES {
            self.inodes.push((ino, counts));
        } else if let Some((replaced, sum)) = self.inodes.iter_mut().min_by_key(|(_, sum)| sum.weight()) {
            *replaced = ino;
            *sum += counts;
        }
    }
}

/// The counts of a thread, and of the page cache's requests for the files that it has opened.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) consumer: Consumer,
    counted: Mutex<Counted>,
}

impl Tally {
    pub(super) fn new(consumer: Consumer) -> Tally {
        Tally { consumer, counted: Mutex::default() }
    }

    /// The number of the consumer's job.
    pub(super) fn job(&self) -> Option<u64> {
        self.creator().map(|creator| creator.job)
    }

    /// The consumer's job and task.
    pub(super) fn creator(&self) -> Option<Creator> {
        match self.consumer.workload {
            Workload::Job { job, task } => Some(Creator { job, task }),
            Workload::Other | Workload::Vm(_) => None,
        }
    }

    /// Returns the counts, and starts again at zero.
    pub(super) fn take(&self) -> Counted {
        std::mem::take(&mut *self.counted.lock())
    }
}

/// Measures one request.
#[derive(Debug)]
pub(super) struct Meter {
    pub(super) tally: Arc<Tally>,
    pub(super) kind: Kind,
    pub(super) ino: Ino,
    /// The file or directory that the request changes.
    pub(super) changed: Option<Ino>,
    pub(super) started: Instant,
}

impl Meter {
    /// Counts the request. `outcome` has the bytes that it has read or written, or is `None` if it has failed.
    pub(super) fn finish(self, outcome: Option<u64>) {
        let bytes = outcome.unwrap_or(0);
        let time = IoCounts { wait_us: self.started.elapsed().as_micros() as u64, ..IoCounts::default() };
        let counts = match self.kind {
            Kind::Read { is_small } => {
                IoCounts { reads: 1, read_bytes: bytes, small_reads: is_small.into(), ..time }
            }
            Kind::Write { syncs } => {
                IoCounts { writes: 1, written_bytes: bytes, flushes: syncs.into(), ..time }
            }
            Kind::Copy => IoCounts { reads: 1, read_bytes: bytes, writes: 1, written_bytes: bytes, ..time },
            Kind::Flush => IoCounts { flushes: 1, ..time },
            Kind::Query | Kind::Change => IoCounts { metadata_ops: 1, ..time },
            Kind::Poll => IoCounts { metadata_ops: 1, polls: 1, ..time },
            Kind::Create => IoCounts { metadata_ops: 1, creates: outcome.is_some().into(), ..time },
            Kind::Incidental => time,
        };
        let mut counted = self.tally.counted.lock();
        counted.add(self.ino, counts);
        let changed = self.changed.filter(|_| outcome.is_some() && self.tally.job().is_some());
        if changed != counted.changed.last().copied() {
            counted.changed.extend(changed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_inodes_keep_their_sum_and_the_busiest_one() {
        let one = IoCounts { metadata_ops: 1, ..IoCounts::default() };
        let mut counted = Counted::default();
        for file in 100..1100 {
            counted.add(Ino(7), one);
            counted.add(Ino(file), one);
        }
        assert_eq!(counted.inodes.len(), MAX_INODES);
        assert_eq!(counted.inodes.iter().map(|(_, sum)| sum.metadata_ops).sum::<u64>(), 2000);
        assert_eq!(counted.inodes[0], (Ino(7), IoCounts { metadata_ops: 1000, ..one }));
    }

    #[test]
    fn failed_request_moves_no_byte_and_creates_nothing() {
        let tally = Arc::new(Tally::new(Consumer::default()));
        for kind in [Kind::Create, Kind::Write { syncs: false }, Kind::Read { is_small: true }] {
            for outcome in [None, Some(10)] {
                Meter { tally: tally.clone(), kind, ino: Ino(7), changed: None, started: Instant::now() }
                    .finish(outcome);
            }
        }
        let total = tally.take().total;
        assert_eq!([total.metadata_ops, total.writes, total.reads, total.small_reads], [2; 4]);
        assert_eq!([total.creates, total.written_bytes, total.read_bytes], [1, 10, 10]);
        assert_eq!(tally.take().total, IoCounts::default());
    }
}
