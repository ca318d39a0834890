#![allow(clippy::unwrap_used)]

use std::time::Duration;

use proptest::prelude::*;
use wire::meta::{MAX_RECALLED_NAMES, Name};
use wire::timing::LEASE_RESUMABLE;

use super::changes::MIN_PAUSE;
use super::readers::FREQUENT_READS;
use super::unresponsive::{FIRST_PAUSE, LONGEST_PAUSE};
use super::*;
use crate::store::{Changes, Footprint, keys};

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const DIR: Ino = Ino(7);

fn name(text: &str) -> Name {
    Name::new(text.as_bytes().to_vec()).unwrap()
}

fn command(author: Option<SessionId>, written: &[u64], read: &[u64]) -> Footprint {
    let inodes = |numbers: &[u64]| numbers.iter().copied().map(Ino).collect();
    Footprint { author, written: inodes(written), read: inodes(read) }
}

/// Begins to write a batch of commands that also changes these entries of [`DIR`].
fn begin(leases: &mut ReadLeases, commands: &[Footprint], names: &[&str], now: Instant) -> BTreeSet<Ino> {
    let inodes = commands.iter().flat_map(|command| &command.written).map(|ino| keys::inode(*ino));
    let entries = names.iter().map(|text| keys::entry(DIR, &name(text)));
    let changes: Changes = inodes.chain(entries).map(|key| (key, None)).collect();
    let batch = Batch::new(&changes, commands);
    leases.begin_change(&batch, now);
    batch.inodes
}

fn write(leases: &mut ReadLeases, commands: &[Footprint], names: &[&str], now: Instant) {
    let inodes = begin(leases, commands, names, now);
    leases.end_change(&inodes);
}

fn change(leases: &mut ReadLeases, ino: Ino, now: Instant) -> u64 {
    write(leases, &[command(None, &[ino.0], &[])], &[], now);
    leases.change_number()
}

/// Until when a reply about an inode waits.
fn deadline(leases: &ReadLeases, ino: Ino, now: Instant) -> Option<Instant> {
    leases.deadline(&leases.waits_for(None, &[ino], now), now)
}

/// Acknowledges the pending recalls of a session, and returns them.
fn take(leases: &mut ReadLeases, session: SessionId, now: Instant) -> Recalls {
    let (leader_nonce, recalls, _) = leases.pending_recalls(session, now);
    leases.acknowledge(session, leader_nonce, recalls.number, now);
    recalls
}

fn leased(to: &[SessionId], now: Instant) -> ReadLeases {
    let mut leases = ReadLeases::default();
    leases.begin_term(5);
    for session in to {
        let read = leases.change_number();
        assert!(leases.grant((*session, 1), &[DIR], read, now).is_some());
    }
    leases
}

/// Invariant 1.
#[test]
fn mutation_waits_for_recalls() {
    let now = Instant::now();
    let mut leases = leased(&[A, B], now);
    change(&mut leases, DIR, now);
    for session in [A, B] {
        assert!(deadline(&leases, DIR, now).is_some(), "{session} has not acknowledged");
        assert!(!leases.all_waits(now).is_empty());
        let (leader_nonce, Recalls { number, inodes, .. }, _) = leases.pending_recalls(session, now);
        assert_eq!((leader_nonce, &inodes[..]), (5, &[DIR][..]));
        assert!(!leases.acknowledge(session, 4, number, now), "the acknowledgement is for another leader");
        assert!(leases.acknowledge(session, leader_nonce, number, now));
        assert!(!leases.acknowledge(session, leader_nonce, number, now));
    }
    assert_eq!((deadline(&leases, DIR, now), leases.all_waits(now)), (None, Vec::new()));
    let read = leases.change_number();
    assert_eq!(leases.grant((A, 1), &[DIR], read, now), None, "the inode was just recalled");
    assert!(leases.grant((A, 1), &[DIR], read, now + MAX_PAUSE).is_some());
}

#[test]
fn lease_pause_grows_with_contention() {
    let mut now = Instant::now();
    let mut leases = leased(&[A], now);
    for pause in [MIN_PAUSE, MIN_PAUSE * 4, MIN_PAUSE * 16, MAX_PAUSE, MAX_PAUSE] {
        let read = change(&mut leases, DIR, now);
        take(&mut leases, A, now);
        now += pause;
        assert_eq!(leases.grant((A, 1), &[DIR], read, now - Duration::from_millis(1)), None);
        assert!(leases.grant((A, 1), &[DIR], read, now).is_some());
    }
}

/// Invariant 9.
#[test]
fn frequent_reader_leases_a_contended_inode() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    let requests_until_leased = |leases: &mut ReadLeases, session| {
        take(leases, session, now);
        (1..=2 * FREQUENT_READS).find(|_| {
            leases.record_read(session, &[DIR], now);
            leases.grant((session, 1), &[DIR], leases.change_number(), now).is_some()
        })
    };
    for (author, requests) in [(None, FREQUENT_READS), (Some(B), FREQUENT_READS), (Some(A), 1)] {
        write(&mut leases, &[command(author, &[DIR.0], &[])], &[], now);
        assert!(deadline(&leases, DIR, now).is_some(), "the change waits for the reader");
        assert_eq!(requests_until_leased(&mut leases, A), Some(requests), "after a change by {author:?}");
        assert!(!leases.can_lease(B, DIR, leases.change_number(), now), "the other session has not read");
    }
    for _ in 0..3 {
        change(&mut leases, DIR, now);
        (1..FREQUENT_READS).for_each(|_| leases.record_read(B, &[DIR], now));
        assert!(!leases.can_lease(B, DIR, leases.change_number(), now), "it reads too seldom");
    }
}

/// Invariant 3.
#[test]
fn pause_grows_while_a_session_misses_recalls() {
    let mut now = Instant::now();
    let mut leases = leased(&[A], now);
    let mut miss = |after: Duration, pause: Duration| {
        now += after;
        assert!(leases.grant((A, 1), &[DIR], leases.change_number(), now).is_some());
        let read = change(&mut leases, DIR, now);
        now += LEASE_AT_LEADER + pause;
        assert_eq!(leases.grant((A, 1), &[Ino(9)], read, now - Duration::from_millis(1)), None);
        assert!(leases.grant((A, 1), &[Ino(9)], read, now).is_some());
    };
    for pause in [FIRST_PAUSE, FIRST_PAUSE * 4, LONGEST_PAUSE, LONGEST_PAUSE] {
        miss(Duration::ZERO, pause);
    }
    miss(LONGEST_PAUSE, FIRST_PAUSE);
}

/// Invariant 2.
#[test]
fn read_before_a_change_gets_no_lease() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    let before = leases.change_number();
    let dirs = begin(&mut leases, &[command(None, &[DIR.0], &[])], &[], now);
    let meanwhile = leases.change_number();
    for read in [before, meanwhile] {
        assert_eq!(leases.grant((A, 1), &[DIR], read, now), None);
    }
    leases.end_change(&dirs);
    for read in [before, meanwhile] {
        assert_eq!(leases.grant((A, 1), &[DIR], read, now), None);
    }
    let after = leases.change_number();
    assert!(leases.grant((A, 1), &[DIR], after, now).is_some());
}

/// The database shows a change a moment before the table learns that it is written.
#[test]
fn change_in_progress_invalidates_every_read() {
    let mut leases = ReadLeases::default();
    let inodes = begin(&mut leases, &[command(None, &[DIR.0], &[])], &[], Instant::now());
    let read = leases.change_number();
    assert!(leases.may_have_changed(DIR, read) && !leases.may_have_changed(Ino(8), read));
    leases.end_change(&inodes);
    assert!(leases.may_have_changed(DIR, read) && !leases.may_have_changed(DIR, leases.change_number()));
}

/// Invariant 3.
#[test]
fn unresponsive_holder_is_awaited_until_expiry() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    change(&mut leases, DIR, now);
    let until = deadline(&leases, DIR, now).unwrap();
    assert_eq!(until, now + LEASE_AT_LEADER);
    let read = leases.change_number();
    let late = until - Duration::from_millis(1);
    assert_eq!(leases.grant((A, 1), &[Ino(9)], read, late), None, "that would extend the recalled lease");
    assert!(deadline(&leases, DIR, late).is_some());
    assert_eq!(deadline(&leases, DIR, until), None);
    assert_eq!(leases.grant((A, 1), &[Ino(9)], read, until), None, "the session has missed a recall");
    assert!(leases.pending_recalls(A, until).1.inodes.is_empty(), "expired leases need no recall");
    assert!(leases.grant((A, 1), &[Ino(9)], read, until + FIRST_PAUSE).is_some());
}

#[test]
fn no_lease_is_granted_during_leadership_transfer() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    let read = leases.change_number();
    leases.pause(now + MAX_PAUSE);
    assert_eq!(leases.grant((A, 1), &[DIR], read, now), None);
    assert!(leases.grant((A, 1), &[DIR], read, now + MAX_PAUSE).is_some());
}

/// Invariant 4.
#[test]
fn mutation_releases_its_own_lease() {
    let now = Instant::now();
    let mut leases = leased(&[A, B], now);
    leases.begin_mutation((A, 2), &[DIR], now);
    let read = leases.change_number();
    assert_eq!(leases.grant((A, 2), &[DIR], read, now), None, "the session would not cache the inode");
    change(&mut leases, DIR, now);
    leases.mutation_applied(A, &[DIR]);
    assert!(leases.pending_recalls(A, now).1.inodes.is_empty(), "a released lease needs no recall");
    assert_eq!(take(&mut leases, B, now).inodes, [DIR]);
    assert_eq!(deadline(&leases, DIR, now), None);
}

/// Invariant 4.
#[test]
fn late_request_releases_no_newer_lease() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    let read = leases.change_number();
    assert!(leases.grant((A, 7), &[DIR], read, now).is_some());
    // An earlier request that is answered later does not make the lease older.
    assert!(leases.grant((A, 5), &[DIR], read, now).is_some());
    leases.begin_mutation((A, 6), &[DIR], now);
    change(&mut leases, DIR, now);
    assert!(deadline(&leases, DIR, now).is_some(), "the session still uses the newer lease");
    assert_eq!(leases.pending_recalls(A, now).1.inodes, [DIR]);
}

/// Invariant 5.
#[test]
fn cached_entries_survive_only_own_changes() {
    let now = Instant::now();
    // Applies one batch with commands of these sessions.
    let batch = |leases: &mut ReadLeases, authors: &[Option<SessionId>]| {
        let commands: Vec<_> = authors.iter().map(|author| command(*author, &[DIR.0], &[])).collect();
        write(leases, &commands, &["entry"], now);
    };
    // Whether A's change counts as the only one, if these batches are applied during its request.
    let is_only_change = |holders: &[SessionId], batches: &[&[Option<SessionId>]]| {
        let mut leases = leased(holders, now);
        leases.begin_mutation((A, 2), &[DIR], now);
        batches.iter().for_each(|authors| batch(&mut leases, authors));
        assert!(!leases.has_only_own_change(A, DIR), "the request is still in progress");
        leases.mutation_applied(A, &[DIR]);
        let is_only_change = leases.has_only_own_change(A, DIR);
        leases.end_mutation(A, &[DIR]);
        assert!(leases.own_changes.is_empty());
        is_only_change
    };
    assert!(is_only_change(&[A], &[&[Some(A)]]));
    assert!(!is_only_change(&[], &[&[Some(A)]]), "A had no lease");
    assert!(!is_only_change(&[A], &[&[Some(A), Some(B)]]), "B changed it in the same batch");
    assert!(!is_only_change(&[A], &[&[Some(A), None]]), "the namespace changed it too");
    assert!(!is_only_change(&[A], &[&[Some(B)], &[Some(A)]]), "B changed it first");
    assert!(!is_only_change(&[A], &[&[]]), "the change was not A's");
    // A later change counts as soon as its write begins.
    let mut leases = leased(&[A], now);
    leases.begin_mutation((A, 2), &[DIR], now);
    batch(&mut leases, &[Some(A)]);
    leases.mutation_applied(A, &[DIR]);
    assert!(leases.has_only_own_change(A, DIR));
    begin(&mut leases, &[command(Some(A), &[DIR.0], &[])], &[], now);
    assert!(!leases.has_only_own_change(A, DIR));
    // The order of two requests of the same session is unknown.
    let mut leases = leased(&[A], now);
    leases.begin_mutation((A, 2), &[DIR], now);
    leases.begin_mutation((A, 2), &[DIR], now);
    batch(&mut leases, &[Some(A)]);
    for _ in 0..2 {
        leases.mutation_applied(A, &[DIR]);
        assert!(!leases.has_only_own_change(A, DIR));
    }
}

/// Invariant 6.
#[test]
fn lapsed_leases_are_resumed_after_their_recalls() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    let first = leases.grant((A, 1), &[DIR, Ino(8)], leases.change_number(), now);
    let lapsed = now + LEASE_AT_LEADER + MAX_PAUSE;
    let changed = change(&mut leases, DIR, lapsed);
    assert_eq!(deadline(&leases, DIR, lapsed), None, "no reply waits for a lapsed lease");
    assert_eq!(leases.renew(A, lapsed), None);
    assert_eq!(leases.grant((A, 1), &[Ino(9)], changed, lapsed), None, "that would resume the others too");
    assert_eq!(take(&mut leases, A, lapsed).inodes, [DIR]);
    assert!(first.is_some() && leases.renew(A, lapsed) == first);
    change(&mut leases, Ino(8), lapsed);
    assert_eq!(deadline(&leases, Ino(8), lapsed), Some(lapsed + LEASE_AT_LEADER));
}

/// The client cannot rely on its own clock to notice the expiry, because that clock may have stopped.
#[test]
fn leases_after_expiry_get_a_new_generation() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    let read = leases.change_number();
    let first = leases.grant((A, 1), &[DIR], read, now);
    assert_eq!(leases.grant((A, 1), &[Ino(8)], read, now + LEASE_AT_LEADER / 2), first);
    assert_eq!(leases.renew(A, now + LEASE_AT_LEADER), first, "a renewal keeps the generation");
    let over = now + LEASE_AT_LEADER * 2 + LEASE_RESUMABLE;
    assert_eq!(leases.renew(A, over), None, "the leases have expired");
    let other = leases.grant((A, 1), &[Ino(9)], read, over);
    assert!(other.is_some() && other != first);
    leases.begin_term(6);
    assert_ne!(leases.grant((A, 1), &[Ino(9)], read, now), other);
}

/// Invariant 1.
#[test]
fn unrelated_change_waits_for_no_recall() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    write(&mut leases, &[command(None, &[DIR.0, 8], &[]), command(None, &[20, 21], &[20])], &[], now);
    change(&mut leases, Ino(22), now);
    let waits = [7, 8, 20, 21, 22].map(|ino| deadline(&leases, Ino(ino), now).is_some());
    assert_eq!(waits, [true, true, false, false, false]);
}

/// Invariant 1. A file moves from the leased directory to a second one, and on to a third.
#[test]
fn waits_pass_through_a_third_inode() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    write(&mut leases, &[command(None, &[DIR.0, 8, 100], &[])], &[], now);
    write(&mut leases, &[command(None, &[8, 9, 100], &[]), command(None, &[10], &[9, 11])], &[], now);
    let waits = |leases: &ReadLeases| [9, 10, 11].map(|ino| deadline(leases, Ino(ino), now).is_some());
    assert_eq!(waits(&leases), [true, true, false], "a directory that was only read shows nothing");
    take(&mut leases, A, now);
    assert_eq!(waits(&leases), [false; 3]);
}

/// Invariant 7.
#[test]
fn changed_entries_are_recalled_until_the_lease_would_lapse() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    assert!(leases.grant((A, 1), &[Ino(8)], 0, now).is_some());
    let by_other = [command(Some(B), &[DIR.0], &[])];
    let named =
        |names: &[&str]| vec![(DIR, ChangedEntries::Named(names.iter().map(|text| name(text)).collect()))];
    write(&mut leases, &by_other, &["a"], now);
    write(&mut leases, &by_other, &["a", "b"], now);
    assert_eq!(take(&mut leases, A, now).entries, named(&["a", "b"]));
    write(&mut leases, &by_other, &[], now);
    assert_eq!(take(&mut leases, A, now).inodes, [], "the session caches no attributes any more");
    write(&mut leases, &by_other, &["c"], now);
    let waits = |session, ino| !leases.waits_for(Some(session), &[ino], now).is_empty();
    assert_eq!([waits(A, DIR), waits(A, Ino(8)), waits(B, DIR)], [true, false, false]);
    assert!(leases.renew(A, now + LEASE_AT_LEADER / 2).is_some(), "the other leases go on");
    assert_eq!(take(&mut leases, A, now).entries, named(&["c"]));
    assert_eq!(leases.waits_for(Some(A), &[DIR], now), []);
    write(&mut leases, &by_other, &["d"], now + LEASE_AT_LEADER);
    assert_eq!(take(&mut leases, A, now + LEASE_AT_LEADER).inodes, []);
}

/// Invariant 7.
#[test]
fn released_directory_is_recalled_only_for_other_clients() {
    let now = Instant::now();
    let mut leases = leased(&[A], now);
    leases.begin_mutation((A, 2), &[DIR], now);
    write(&mut leases, &[command(Some(A), &[DIR.0], &[])], &["own"], now);
    write(&mut leases, &[command(Some(B), &[DIR.0], &[])], &["other"], now);
    assert_eq!(take(&mut leases, A, now).entries, [(DIR, ChangedEntries::Named(vec![name("other")]))]);
}

#[test]
fn recall_of_many_entries_names_none() {
    let now = Instant::now();
    let names: Vec<String> = (0..=MAX_RECALLED_NAMES).map(|number| number.to_string()).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for per_batch in [1, names.len()] {
        let mut leases = leased(&[A], now);
        names.chunks(per_batch).for_each(|names| write(&mut leases, &[], names, now));
        assert_eq!(take(&mut leases, A, now).entries, [(DIR, ChangedEntries::All)]);
    }
}

#[test]
fn holder_of_a_delegation_keeps_its_lease_until_it_drops_it() {
    let now = Instant::now();
    for (dropped_at, recalled) in [(0, vec![DIR]), (1, Vec::new())] {
        let mut leases = leased(&[A, B], now);
        leases.recall_for_delegation(DIR, A, now);
        assert_eq!([A, B].map(|session| take(&mut leases, session, now).inodes), [Vec::new(), vec![DIR]]);
        leases.drop_leases(A, &[(DIR, dropped_at)]);
        write(&mut leases, &[command(Some(A), &[DIR.0], &[])], &["a"], now);
        assert_eq!(take(&mut leases, A, now).inodes, recalled);
    }
}

fn inodes(numbers: impl IntoIterator<Item = u64>) -> Vec<Ino> {
    numbers.into_iter().map(Ino).collect()
}

/// Invariant 8.
#[test]
fn oldest_leases_are_evicted() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    leases.limits = Limits { per_session: 10, total: 100, slack: 3 };
    let first = leases.grant((A, 1), &inodes(0..10), 0, now);
    assert_eq!(leases.grant((A, 1), &inodes([0, 10]), 0, now), first);
    let (leader_nonce, evicted, _) = leases.pending_recalls(A, now);
    assert_eq!(evicted.inodes, inodes(1..5));
    assert_eq!((leases.all_waits(now), deadline(&leases, Ino(1), now)), (Vec::new(), None));
    assert_eq!(leases.grant((A, 2), &[Ino(2)], 0, now), first, "the session goes on meanwhile");
    change(&mut leases, Ino(1), now);
    assert!(deadline(&leases, Ino(1), now).is_some(), "the session may not have heard of the eviction");
    leases.acknowledge(A, leader_nonce, evicted.number, now);
    take(&mut leases, A, now);
    (0..5).for_each(|ino| _ = change(&mut leases, Ino(ino), now));
    assert_eq!(take(&mut leases, A, now).inodes, inodes([0, 2]));
}

/// Invariant 8.
#[test]
fn full_table_evicts_from_the_largest_holder() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    leases.limits = Limits { per_session: 10, total: 12, slack: 0 };
    assert!(leases.grant((A, 1), &inodes(0..10), 0, now).is_some());
    assert!(leases.grant((B, 1), &inodes(0..4), 0, now).is_some());
    assert_eq!([A, B].map(|session| take(&mut leases, session, now).inodes), [inodes(0..2), Vec::new()]);
    assert_eq!(leases.leases.len(), 12);
}

#[test]
fn expired_leases_are_freed_in_parts_and_recall_nothing() {
    let now = Instant::now();
    let mut leases = leased(&[], now);
    let count = 3 * FREED_AT_ONCE as u64;
    assert!(leases.grant((A, 1), &inodes(0..count), 0, now).is_some());
    let later = now + LEASE_AT_LEADER + LEASE_RESUMABLE;
    assert!(leases.grant((A, 1), &[DIR], 0, later).is_some());
    change(&mut leases, Ino(count - 1), later);
    assert!(take(&mut leases, A, later).inodes.is_empty() && leases.leases.len() > FREED_AT_ONCE);
    (0..3).for_each(|_| _ = leases.renew(A, later));
    assert_eq!(leases.leases.keys().collect::<Vec<_>>(), [&(DIR, A)]);
}

#[derive(Debug, Clone)]
enum Event {
    Lease(u64, u64),
    /// Commands with the inodes that they write and read.
    Batch(Vec<(BTreeSet<u64>, BTreeSet<u64>)>),
    Acknowledge(u64),
    Sleep(u64),
}

fn event() -> impl Strategy<Value = Event> {
    let set = |sizes| prop::collection::btree_set(0u64..12, sizes);
    prop_oneof![
        5 => (1u64..4, 0u64..12).prop_map(|(session, ino)| Event::Lease(session, ino)),
        3 => prop::collection::vec((set(1..3usize), set(0..2usize)), 1..3).prop_map(Event::Batch),
        2 => (1u64..4).prop_map(Event::Acknowledge),
        1 => (1u64..250).prop_map(Event::Sleep),
    ]
}

proptest! {
    /// Invariant 1, with evictions. The model knows the commands that each inode shows, and the copies that each
    /// session has.
    #[test]
    fn random_histories_show_nothing_old_after_something_new(events in prop::collection::vec(event(), 1..80)) {
        let mut now = Instant::now();
        let mut leases = leased(&[], now);
        leases.limits = Limits { per_session: 4, total: 9, slack: 1 };
        let mut shows: BTreeMap<u64, BTreeSet<usize>> = BTreeMap::new();
        // The inodes that each command has written. A copy has the count of commands before it.
        let mut commands: Vec<BTreeSet<u64>> = Vec::new();
        let mut copies: BTreeMap<(u64, u64), usize> = BTreeMap::new();
        let mut valid: BTreeMap<u64, ((u64, u64), Instant)> = BTreeMap::new();
        for event in events {
            match event {
                Event::Lease(session, ino) => {
                    if let Some(generation) = leases.grant((SessionId(session), 1), &[Ino(ino)], leases.change_number(), now) {
                        if valid.insert(session, (generation, now + LEASE_AT_LEADER)).is_some_and(|(old, _)| old != generation) {
                            copies.retain(|(holder, _), _| *holder != session);
                        }
                        copies.insert((session, ino), commands.len());
                    }
                }
                Event::Batch(batch) => {
                    let mut footprints = Vec::new();
                    for (written, read) in batch {
                        let earlier = written.iter().chain(&read).filter_map(|ino| shows.get(ino)).flatten();
                        let shown: BTreeSet<usize> = earlier.copied().chain([commands.len()]).collect();
                        shows.extend(written.iter().map(|ino| (*ino, shown.clone())));
                        footprints.push(Footprint { author: None, written: inodes(written.clone()), read: inodes(read) });
                        commands.push(written);
                    }
                    write(&mut leases, &footprints, &[], now);
                }
                Event::Acknowledge(session) => {
                    for ino in take(&mut leases, SessionId(session), now).inodes {
                        copies.remove(&(session, ino.0));
                    }
                }
                Event::Sleep(ms) => now += Duration::from_millis(ms),
            }
            for (ino, shown) in &shows {
                let is_contradicted = copies.iter().any(|((session, copy), before)| {
                    now < valid[session].1 && shown.range(*before..).any(|command| commands[*command].contains(copy))
                });
                let waits = deadline(&leases, Ino(*ino), now).is_some();
                prop_assert!(waits || !is_contradicted, "inode {ino} shows what a session has yet to drop");
            }
        }
    }
}
