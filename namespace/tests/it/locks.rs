//! File locks in the state machine.

use std::collections::BTreeMap;

use namespace::coherence::replicated::locks::recalls;
use namespace::command::{Command, Op};
use proptest::prelude::*;
use wire::id::{Ino, LockGeneration, LockHandle, LockOwner, SessionId};
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::harness::{ROOT, World};

const BYTES: u64 = 12;

/// A locker: the index of its session, its lock owner and its file handle. Each has two values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Locker(usize, u64, u64);

#[derive(Debug, Clone)]
enum Step {
    Lock(Locker, LockKind, LockRange, LockMode),
    Unlock(Locker, LockKind, LockRange),
    Drop(Locker),
    /// The session ends, cleanly or not, and the client opens a new one.
    End(usize, bool),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let locker = (0..2usize, 0..2u64, 0..2u64).prop_map(|(s, o, h)| Locker(s, o, h));
    let range = (0..BYTES, 1..BYTES)
        .prop_map(|(start, len)| LockRange { start, end: (start + len - 1).min(BYTES - 1) });
    let kind = prop_oneof![Just(LockKind::Flock), Just(LockKind::Range), Just(LockKind::Range)];
    let mode = prop_oneof![Just(LockMode::Shared), Just(LockMode::Exclusive)];
    let lock =
        (locker.clone(), kind.clone(), range.clone(), mode).prop_map(|(w, k, r, m)| Step::Lock(w, k, r, m));
    let unlock = (locker.clone(), kind, range).prop_map(|(w, k, r)| Step::Unlock(w, k, r));
    let step = prop_oneof![
        6 => lock,
        3 => unlock,
        1 => locker.prop_map(Step::Drop),
        1 => (0..2usize, any::<bool>()).prop_map(|(s, clean)| Step::End(s, clean)),
    ];
    proptest::collection::vec(step, 1..60)
}

/// The holders of each byte, for each kind of lock: session, owner, file handle and mode.
type Model = BTreeMap<(LockKind, u64), Vec<(usize, u64, u64, LockMode)>>;

fn whole(kind: LockKind, range: LockRange) -> LockRange {
    if kind == LockKind::Flock { LockRange::ALL } else { range }
}

fn cells(
    model: &mut Model,
    kind: LockKind,
    range: LockRange,
) -> impl Iterator<Item = &mut Vec<(usize, u64, u64, LockMode)>> {
    model
        .iter_mut()
        .filter(move |((k, byte), _)| *k == kind && range.start <= *byte && *byte <= range.end)
        .map(|(_, v)| v)
}

fn lock_request(ino: Ino, locker: Locker, kind: LockKind, range: LockRange, mode: LockMode) -> LockRequest {
    let (owner, handle) = (LockOwner(locker.1), LockHandle(locker.2));
    LockRequest { ino, kind, owner, handle, range, mode, pid: 7 }
}

struct Locks {
    world: World,
    ino: Ino,
    sessions: Vec<SessionId>,
}

impl Locks {
    fn new() -> Locks {
        let mut world = World::new();
        let ino = world.file(ROOT, "f");
        let sessions = vec![world.open_session(11), world.open_session(12)];
        Locks { world, ino, sessions }
    }

    fn call(&mut self, session: usize, request: FsRequest) -> Result<FsReply, Status> {
        self.world.session = self.sessions[session];
        self.world.fs(request)
    }

    fn lock(
        &mut self,
        locker: Locker,
        kind: LockKind,
        range: LockRange,
        mode: LockMode,
    ) -> Result<FsReply, Status> {
        let request = lock_request(self.ino, locker, kind, range, mode);
        self.call(locker.0, FsRequest::Lock(request))
    }

    fn held(&mut self) -> Vec<(LockKind, LockHeld)> {
        match self.world.fs(FsRequest::ListLocks { ino: self.ino }).unwrap() {
            FsReply::Locks { locks, .. } => locks,
            other => panic!("{other:?}"),
        }
    }

    /// The holders of each byte according to the state machine.
    fn seen(&mut self) -> Model {
        let mut seen = empty();
        for (kind, lock) in self.held() {
            let session =
                self.sessions.iter().position(|s| *s == lock.session).expect("an ended session holds a lock");
            for cell in cells(&mut seen, kind, lock.range) {
                cell.push((session, lock.owner.0, lock.handle.0, lock.mode));
                cell.sort_by_key(|c| (c.0, c.1, c.2));
            }
        }
        seen
    }
}

fn empty() -> Model {
    let kinds = [LockKind::Flock, LockKind::Range];
    kinds.iter().flat_map(|kind| (0..BYTES).map(|byte| ((*kind, byte), Vec::new()))).collect()
}

proptest! {
    /// After any sequence of locks, unlocks, closes and session ends, each byte has the holders that the model
    /// predicts. A lock is denied exactly when it conflicts with another owner's.
    #[test]
    fn locks_match_the_model(steps in steps()) {
        let mut locks = Locks::new();
        let mut model = empty();
        for step in steps {
            match step {
                Step::Lock(locker, kind, range, mode) => {
                    let range = whole(kind, range);
                    let own = |c: &(usize, u64, u64, LockMode)| (c.0, c.1) == (locker.0, locker.1);
                    if kind == LockKind::Flock {
                        cells(&mut model, kind, range).for_each(|cell| cell.retain(|c| !own(c)));
                    }
                    let conflicts = cells(&mut model, kind, range).any(|cell| cell.iter().any(|c| !own(c) && c.3.excludes(mode)));
                    match locks.lock(locker, kind, range, mode).unwrap() {
                        FsReply::Locked { .. } => {
                            prop_assert!(!conflicts, "{locker:?} got {range:?}");
                            for cell in cells(&mut model, kind, range) {
                                cell.retain(|c| !own(c));
                                cell.push((locker.0, locker.1, locker.2, mode));
                                cell.sort_by_key(|c| (c.0, c.1, c.2));
                            }
                        }
                        FsReply::LockedBy(Some(other)) => {
                            prop_assert!(conflicts, "{locker:?} did not get {range:?}");
                            prop_assert!(other.range.overlaps(range) && other.mode.excludes(mode));
                        }
                        other => panic!("{other:?}"),
                    }
                }
                Step::Unlock(locker, kind, range) => {
                    let range = whole(kind, range);
                    let (ino, owner) = (locks.ino, LockOwner(locker.1));
                    locks.call(locker.0, FsRequest::Unlock { ino, kind, owner, range }).unwrap();
                    cells(&mut model, kind, range).for_each(|cell| cell.retain(|c| (c.0, c.1) != (locker.0, locker.1)));
                }
                Step::Drop(locker) => {
                    let (ino, handle) = (locks.ino, LockHandle(locker.2));
                    locks.call(locker.0, FsRequest::DropLocks { ino, handle }).unwrap();
                    model.values_mut().for_each(|cell| cell.retain(|c| (c.0, c.2) != (locker.0, locker.2)));
                }
                Step::End(session, clean) => {
                    let ended = locks.sessions[session];
                    locks.world.op(Op::EndSession { session: ended, clean }).unwrap();
                    locks.sessions[session] = locks.world.open_session(11 + session as u8);
                    model.values_mut().for_each(|cell| cell.retain(|c| c.0 != session));
                }
            }
            prop_assert_eq!(&locks.seen(), &model);
            locks.world.assert_consistent();
        }
        locks.world.reopen();
        prop_assert_eq!(&locks.seen(), &model);
    }
}

/// Each grant has a higher generation than all earlier ones, across files. A merged lock has that of its latest
/// grant.
#[test]
fn lock_generations_grow() {
    let mut locks = Locks::new();
    let (one, other) = (Locker(0, 1, 1), Locker(1, 1, 1));
    let granted = |reply: Result<FsReply, Status>| match reply.unwrap() {
        FsReply::Locked { generation, .. } => generation,
        other => panic!("{other:?}"),
    };
    let low = LockRange { start: 0, end: 4 };
    let high = LockRange { start: 5, end: 9 };
    let first = granted(locks.lock(one, LockKind::Range, low, LockMode::Exclusive));
    let second = granted(locks.lock(other, LockKind::Range, high, LockMode::Exclusive));
    assert!(second > first);
    let file = locks.ino;
    locks.ino = locks.world.file(ROOT, "g");
    assert!(granted(locks.lock(one, LockKind::Flock, LockRange::ALL, LockMode::Shared)) > second);
    locks.ino = file;
    locks.call(1, FsRequest::DropLocks { ino: file, handle: LockHandle(1) }).unwrap();
    let last = granted(locks.lock(one, LockKind::Range, high, LockMode::Exclusive));
    // The two ranges have merged, under the later generation.
    let held = locks.held();
    assert_eq!(held.len(), 1, "{held:?}");
    assert_eq!((held[0].1.range, held[0].1.generation), (LockRange { start: 0, end: 9 }, last));
    assert_eq!(last, LockGeneration(4));
}

/// Invalid ranges are rejected, and the number of locks on a file is limited. Locks survive an unlink and end when
/// the file is freed.
#[test]
fn locks_have_limits() {
    let mut locks = Locks::new();
    let locker = Locker(0, 1, 1);
    let assert_fails =
        |reply: Result<FsReply, Status>, error: FsError| assert_eq!(reply, Err(Status::Fs(error)));
    let backwards = LockRange { start: 5, end: 4 };
    assert_fails(locks.lock(locker, LockKind::Range, backwards, LockMode::Shared), FsError::Invalid);
    let part = LockRange { start: 0, end: 4 };
    assert_fails(locks.lock(locker, LockKind::Flock, part, LockMode::Shared), FsError::Invalid);
    let max = wire::meta::lock_table::LOCKS_PER_FILE as u64;
    for n in 0..max {
        let byte = LockRange { start: n * 2, end: n * 2 };
        assert!(matches!(
            locks.lock(locker, LockKind::Range, byte, LockMode::Shared),
            Ok(FsReply::Locked { .. })
        ));
    }
    let beyond = LockRange { start: max * 2, end: max * 2 };
    assert_fails(locks.lock(locker, LockKind::Range, beyond, LockMode::Shared), FsError::NoLocks);
    assert_eq!(locks.held().len() as u64, max);
    let all = LockRange::ALL;
    assert!(matches!(locks.lock(locker, LockKind::Range, all, LockMode::Shared), Ok(FsReply::Locked { .. })));
    assert_eq!(locks.held().len(), 1);
    locks.world.unlink(ROOT, "f").unwrap();
    assert_eq!(locks.held().len(), 1);
    locks.world.op(Op::Reclaim(vec![locks.ino])).unwrap();
    assert_eq!(locks.held(), []);
    locks.world.assert_consistent();
    assert_fails(locks.lock(locker, LockKind::Range, all, LockMode::Shared), FsError::Stale);
}

/// A grant names a map epoch that blocks the evicted session which held the lock.
#[test]
fn lock_grant_names_the_map_that_blocks_old_holders() {
    let mut locks = Locks::new();
    let (one, other) = (Locker(0, 1, 1), Locker(1, 1, 1));
    let all = LockRange::ALL;
    locks.lock(one, LockKind::Flock, all, LockMode::Exclusive).unwrap();
    let ended = locks.sessions[0];
    locks.world.op(Op::EndSession { session: ended, clean: false }).unwrap();
    let FsReply::Locked { map, .. } = locks.lock(other, LockKind::Flock, all, LockMode::Exclusive).unwrap()
    else {
        panic!("the ended session still holds the lock");
    };
    let now = locks.world.machine.map();
    assert!(map == now.epoch && now.blocked.since(ended).is_some_and(|since| since <= map));
}

/// Invariant 6 of `coherence::replicated::locks`. A broken lock stays until its file handle has released all its
/// locks. Until then the handle gets no new lock, nor does its owner through another handle. Other lockers are
/// unaffected.
#[test]
fn broken_lock_is_held_until_its_handle_releases_it() {
    let mut locks = Locks::new();
    let (holder, neighbour, other) = (Locker(0, 1, 1), Locker(0, 2, 2), Locker(1, 1, 1));
    let part = |n: u64| LockRange { start: n * 10, end: n * 10 + 4 };
    let (kind, mode) = (LockKind::Range, LockMode::Exclusive);
    for (locker, n) in [(holder, 0), (holder, 1), (neighbour, 2)] {
        assert!(matches!(locks.lock(locker, kind, part(n), mode), Ok(FsReply::Locked { .. })));
    }
    let ino = locks.ino;
    let broken = locks.held()[0].1;
    let break_lock = |generation| FsRequest::BreakLock { ino, generation };
    assert_eq!(
        locks.call(1, break_lock(LockGeneration(broken.generation.0 + 100))),
        Err(Status::Fs(FsError::NoAttribute))
    );
    let at = locks.world.at();
    locks.world.session = locks.sessions[1];
    let command = locks.world.command(break_lock(broken.generation));
    let applied = locks.world.batch(vec![Command { at, ..command }]);
    assert_eq!((applied.answers[0].is_ok(), applied.effects.recalled), (true, vec![locks.sessions[0]]));
    // Breaking the lock again changes nothing, and the recall survives a restart.
    locks.call(1, break_lock(broken.generation)).unwrap();
    locks.world.reopen();
    let recalls =
        |locks: &Locks, n: usize| recalls(&**locks.world.machine.store(), locks.sessions[n]).unwrap();
    assert_eq!(recalls(&locks, 0), [LockRecall { ino, handle: LockHandle(1) }]);
    assert_eq!(recalls(&locks, 1), []);
    let blocked_by = |reply: Result<FsReply, Status>| match reply {
        Ok(FsReply::LockedBy(Some(lock))) => (lock.session, lock.handle),
        other => panic!("{other:?}"),
    };
    let blocker = (locks.sessions[0], LockHandle(1));
    assert_eq!(blocked_by(locks.lock(holder, kind, part(3), mode)), blocker);
    assert_eq!(blocked_by(locks.lock(Locker(0, 1, 3), kind, part(0), mode)), blocker);
    assert_eq!(blocked_by(locks.lock(other, kind, part(0), mode)), blocker);
    assert!(matches!(locks.lock(neighbour, kind, part(4), mode), Ok(FsReply::Locked { .. })));
    assert!(matches!(locks.lock(other, kind, part(5), mode), Ok(FsReply::Locked { .. })));
    locks.world.assert_consistent();
    // Releasing one range does not end the recall.
    locks.call(0, FsRequest::Unlock { ino, kind, owner: LockOwner(1), range: part(0) }).unwrap();
    assert_eq!(recalls(&locks, 0).len(), 1);
    locks.call(0, FsRequest::DropLocks { ino, handle: LockHandle(1) }).unwrap();
    assert_eq!(recalls(&locks, 0), []);
    assert!(matches!(locks.lock(other, kind, part(0), mode), Ok(FsReply::Locked { .. })));
    // A recall also ends with its session.
    let generation =
        locks.held().into_iter().find(|(_, lock)| lock.session == locks.sessions[0]).unwrap().1.generation;
    locks.call(1, break_lock(generation)).unwrap();
    let ended = locks.sessions[0];
    locks.world.op(Op::EndSession { session: ended, clean: false }).unwrap();
    assert_eq!(recalls(&locks, 0), []);
    locks.world.assert_consistent();
}

/// Invariant 2 of `coherence::replicated::locks`.
#[test]
fn a_delegation_excludes_every_lock_until_it_is_returned() {
    let mut locks = Locks::new();
    let handle = LockHandle(9);
    let ino = locks.ino;
    let holder = Locker(0, 1, 1);
    let other = Locker(1, 1, 1);
    let delegate = || FsRequest::Lock(LockRequest::for_delegation(ino, handle));
    let take =
        |locks: &mut Locks, locker, kind| locks.lock(locker, kind, LockRange::ALL, LockMode::Exclusive);
    let is_granted = |reply| matches!(reply, Ok(FsReply::Locked { .. }));
    assert!(is_granted(take(&mut locks, holder, LockKind::Flock)));
    let (_, stored) = locks.held()[0];
    assert_eq!(locks.call(1, delegate()), Ok(FsReply::LockedBy(None)), "another session has a lock");
    assert!(is_granted(locks.call(0, delegate())));

    for (locker, kind) in [holder, other].into_iter().zip(LockKind::OF_PROGRAMS) {
        let reply = take(&mut locks, locker, kind);
        assert!(matches!(reply, Ok(FsReply::LockedBy(Some(lock))) if lock.is_delegation()), "{reply:?}");
    }
    assert!(!is_granted(locks.call(1, delegate())));
    let breaking = FsRequest::BreakLock { ino, generation: stored.generation };
    assert_eq!(locks.call(1, breaking), Err(Status::Busy));

    // The holder has released its `flock`, and has granted a range.
    let granted = LockHeld { generation: LockGeneration(u64::MAX), ..stored };
    let hand_in = || {
        FsRequest::ReturnLocks(Added(ReturnedLocks { ino, handle, locks: vec![(LockKind::Range, granted)] }))
    };
    assert_eq!(locks.call(1, hand_in()), Ok(FsReply::Done));
    assert!(!is_granted(take(&mut locks, other, LockKind::Flock)), "only the holder returns a delegation");
    assert_eq!(locks.call(0, hand_in()), Ok(FsReply::Done));
    let Ok(FsReply::LockedBy(Some(blocker))) = take(&mut locks, other, LockKind::Range) else {
        panic!("the range is free")
    };
    let Ok(FsReply::Locked { generation, .. }) = take(&mut locks, other, LockKind::Flock) else {
        panic!("the flock is still held")
    };
    assert!(stored.generation < blocker.generation && blocker.generation < generation);
}
