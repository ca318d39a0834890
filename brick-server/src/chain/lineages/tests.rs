use proptest::prelude::*;

use super::*;

const CHAIN: ChainId = ChainId(1);
const CHUNK: Chunk = Chunk::of(CHAIN, ChunkKey { ino: Ino(1), index: 0 });
const ME: BrickId = BrickId(1);
/// This life, the one before, and one of another brick.
const NOW: (BrickId, BootId) = (ME, BootId(3));
const BEFORE: (BrickId, BootId) = (ME, BootId(2));
const OTHER: (BrickId, BootId) = (BrickId(2), BootId(7));

fn at(version: u64) -> ChunkVersion {
    ChunkVersion(version)
}

fn lineages(now: Instant) -> Lineages {
    let life = Beginning { boot: NOW.1, is_first: false, vouching: Some(BEFORE.1), began_ms: 5 };
    Lineages::new(ME, life, now)
}

fn new(range: Range<u32>) -> Changed {
    Changed { range, made: at(1), first: None }
}

/// A change at the head.
fn change(lineages: &mut Lineages, range: Range<u32>, base: u64, now: Instant) {
    let floor = lineages.floor(CHUNK, at(base), now);
    lineages.changed(CHUNK, &new(range), floor, now);
}

/// What of ten bytes is lacking that these took over at that version, where the chunk is at `now_at`.
fn lacks(
    lineages: &Lineages,
    version: u64,
    took: &[(BrickId, BootId)],
    now_at: u64,
    now: Instant,
) -> Vec<Range<u32>> {
    let again = Again { version: at(version), first: at(version), took: took.to_vec() };
    bare(lineages.judge(CHUNK, &again, 0..10, at(now_at), now).unwrap())
}

fn bare(parts: Vec<Part>) -> Vec<Range<u32>> {
    parts.into_iter().filter(|part| part.there_at.is_none()).map(|part| part.range).collect()
}

fn whole(floor: u64) -> Lineage {
    Lineage { floor: Floor { version: at(floor), of: None }, ..Lineage::default() }
}

const NOTHING: [Range<u32>; 0] = [];
const ALL: Range<u32> = 0..10;

#[test]
fn what_is_there_is_not_done_again() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    let lost = [ALL];
    for now_at in [7, 9] {
        assert_eq!(lacks(&lineages, 7, &[OTHER, BEFORE], now_at, start), NOTHING);
        assert_eq!(lacks(&lineages, 7, &[OTHER], now_at, start), NOTHING, "of the same era");
        assert_eq!(lacks(&lineages, 7, &[OTHER], now_at, start + REMEMBERED_FOR), NOTHING);
    }
    assert_eq!(lacks(&lineages, 7, &[BEFORE], 6, start), lost);
    assert_eq!(lacks(&lineages, 7, &[NOW], 2, start), NOTHING, "removed since");
    change(&mut lineages, 4..6, 6, start);
    assert_eq!(lacks(&lineages, 7, &[BEFORE], 7, start), [0..4, 6..10], "others have come as far since");
    assert_eq!(lacks(&lineages, 6, &[BEFORE], 7, start), NOTHING);
    assert_eq!(lacks(&lineages, 6, &[OTHER], 7, start), NOTHING);
    assert_eq!(lineages.floor(CHUNK, at(9), start).map(|floor| floor.version), Some(at(6)));
    lineages.cut(CHUNK, 8, at(8), start);
    assert_eq!(lacks(&lineages, 7, &[BEFORE], 9, start), [0..4, 6..8]);
    let above = at((5 << ERA_BITS) + 1);
    assert_eq!(lineages.next(CHUNK, at(8), start), above);
    lineages.cut(CHUNK, 0, above, start);
    assert_eq!(lacks(&lineages, 7, &[BEFORE], 1, start), NOTHING, "removed since");
    assert_eq!(lineages.next(CHUNK, at(0), start), at(above.0 + 1), "no number comes twice");
}

#[test]
fn what_was_given_is_known_to_the_giver() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    lineages.taken(CHUNK, Some(whole(3)), at(9), start);
    assert_eq!(lacks(&lineages, 4, &[NOW], 9, start), [ALL], "that one had lost it");
    assert_eq!(lacks(&lineages, 3, &[OTHER], 9, start), NOTHING);
    lineages.taken(CHUNK, None, at(9), start);
    assert_eq!(lacks(&lineages, 9, &[OTHER], 9, start), NOTHING, "that one had everything");
    assert_eq!(lacks(&lineages, 10, &[OTHER], 10, start), [ALL]);
    let later = start + REMEMBERED_FOR;
    lineages.taken(CHUNK, None, at(9), later);
    assert!(lineages.kept.is_empty() && lineages.of(CHUNK, at(9), later).is_none());
}

/// What lies beneath something later need not be done when that is on the disk.
#[test]
fn what_lies_above_says_when_it_is_there() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    for (range, version, first) in [(0..4, 8, None), (4..6, 9, None), (9..30, 12, Some(at(6)))] {
        let floor = lineages.floor(CHUNK, at(7), start);
        lineages.changed(CHUNK, &Changed { range, made: at(version), first }, floor, start);
    }
    let judge = |version| {
        let again = Again { version: at(version), first: at(version), took: vec![BEFORE] };
        let parts = lineages.judge(CHUNK, &again, 0..10, at(12), start).unwrap();
        parts.into_iter().map(|part| (part.range, part.there_at.map(|at| at.0))).collect::<Vec<_>>()
    };
    assert_eq!(judge(8), [(0..6, Some(9)), (6..10, None)]);
    assert_eq!(judge(5), [(0..10, Some(5))]);
    let again = Again { version: at(8), first: at(5), took: vec![BEFORE] };
    let parts = lineages.judge(CHUNK, &again, 5..20, at(12), start).unwrap();
    let parts: Vec<_> = parts.into_iter().map(|part| (part.range, part.there_at.map(|at| at.0))).collect();
    assert_eq!(parts, [(5..6, Some(9)), (6..9, None), (9..20, Some(12))]);
}

/// Also of what earlier lives took over it is known whether it was lost, unless somebody has written since.
#[test]
fn an_era_says_whether_somebody_wrote_since() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    let version = |era: u64, number| at(era << ERA_BITS | number);
    let judge = |lineages: &Lineages, took, made, now_at| {
        let again = Again { version: made, first: made, took: vec![took] };
        lineages.judge(CHUNK, &again, 0..10, now_at, start).map(bare)
    };
    assert_eq!(judge(&lineages, OTHER, version(3, 7), version(3, 7)), Ok(Vec::new()));
    assert_eq!(judge(&lineages, OTHER, version(3, 7), version(3, 6)), Ok([ALL].to_vec()));
    assert_eq!(judge(&lineages, OTHER, version(3, 7), version(2, 9)), Ok([ALL].to_vec()));
    assert_eq!(judge(&lineages, OTHER, version(3, 7), version(4, 1)), Err(InDoubt));
    assert_eq!(judge(&lineages, BEFORE, version(3, 7), version(4, 1)), Ok(Vec::new()));
    // This life's own.
    assert_eq!(lineages.next(CHUNK, version(4, 1), start), version(5, 1));
    assert_eq!(lineages.next(CHUNK, version(6, 1), start), version(6, 2), "its clock was set back");
    let floor = lineages.floor(CHUNK, version(4, 1), start);
    let change = |range| Changed { range, made: version(5, 1), first: None };
    lineages.changed(CHUNK, &change(0..6), floor, start);
    assert_eq!(lineages.next(CHUNK, version(5, 1), start), version(5, 2));
    let other = Chunk::of(CHAIN, ChunkKey { ino: Ino(2), index: 0 });
    lineages.taken(other, Some(Lineage::default()), version(4, 1), start + Duration::from_millis(2));
    assert_eq!(
        lineages.next(other, version(4, 1), start),
        version(7, 1),
        "its giver may have lost something"
    );
    lineages.taken(other, None, version(4, 1), start);
    assert_eq!(lineages.next(other, version(4, 1), start), version(5, 1));
    assert_eq!(judge(&lineages, OTHER, version(3, 7), version(5, 1)), Err(InDoubt));
    assert_eq!(judge(&lineages, OTHER, version(4, 2), version(5, 1)), Ok(vec![6..10; 1]));
    lineages.changed(CHUNK, &change(6..10), floor, start);
    assert_eq!(judge(&lineages, OTHER, version(3, 7), version(5, 1)), Ok(Vec::new()), "beneath it all");
    // The first life of a brick has lost nothing.
    let first = Beginning { boot: NOW.1, is_first: true, vouching: None, began_ms: 5 };
    assert_eq!(Lineages::new(ME, first, start).next(CHUNK, at(0), start), at(1));
}

#[test]
fn doubts_pass() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    assert!(!lineages.doubt_longer(start) && !lineages.vouch_again(start));
    lineages.doubt(start);
    assert!(lineages.doubt_longer(start + REMEMBERED_FOR / 2) && lineages.is_doubtful());
    assert!(!lineages.vouch_again(start + REMEMBERED_FOR));
    assert!(lineages.vouch_again(start + REMEMBERED_FOR * 3 / 2) && !lineages.is_doubtful());
}

#[test]
fn a_number_is_no_content() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    lineages.raised(CHUNK, at(2), start);
    assert_eq!(lacks(&lineages, 3, &[BEFORE], 5, start), [ALL]);
    assert_eq!(lacks(&lineages, 2, &[BEFORE], 5, start), NOTHING);
}

#[test]
fn what_was_lost_whole_stays_away() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    let judge = |lineages: &Lineages, version, now_at| {
        let again = Again { version: at(version), first: at(version), took: vec![BEFORE] };
        let parts = lineages.judge(CHUNK, &again, 0..10, at(now_at), start).unwrap();
        parts.into_iter().map(|part| (part.range, part.there_at.map(|at| at.0))).collect::<Vec<_>>()
    };
    assert_eq!(judge(&lineages, 7, 0), [(ALL, None)]);
    lineages.vacate(CHUNK.key.ino, 0..5, start);
    assert_eq!(judge(&lineages, 7, 0), [(ALL, Some(0))]);
    assert_eq!(judge(&lineages, 7, 6), [(ALL, None)], "one that is there says so itself");
    // Somebody writes to it: what was written before lies beneath that, and beneath the hole.
    change(&mut lineages, 2..4, 0, start);
    assert_eq!(judge(&lineages, 7, 1), [(ALL, Some(1))]);
    let changed = Changed { range: 0..10, made: at(9), first: Some(at(7)) };
    lineages.changed(CHUNK, &changed, None, start);
    let written = lineages.of(CHUNK, at(1), start).unwrap().written;
    assert_eq!(
        written.iter().map(|run| (run.from, run.to, run.made.0)).collect::<Vec<_>>(),
        [(0, 2, 0), (2, 4, 1), (4, u32::MAX, 0)]
    );
    // Found once, it is so in every life.
    assert_eq!(judge(&self::lineages(start), 0, at(9 << ERA_BITS).0), [(ALL, Some(0))]);
}

#[test]
fn what_was_dropped_and_then_cut_stays_away() {
    let start = Instant::now();
    for now in [start, start + REMEMBERED_FOR] {
        let mut lineages = lineages(start);
        lineages.taken(CHUNK, Some(Lineage::default()), at(0), now);
        for (ino, elsewhere) in [(0, 0..9), (1, 1..9), (1, 0..0)] {
            lineages.vacate(Ino(ino), elsewhere, now);
        }
        assert_eq!(lacks(&lineages, 7, &[NOW], 0, now), [ALL]);
        lineages.vacate(CHUNK.key.ino, 0..1, now);
        assert_eq!(lacks(&lineages, 7, &[NOW], 0, now), NOTHING);
        change(&mut lineages, 2..4, 0, now);
        assert_eq!(lacks(&lineages, 7, &[NOW], 8, now), NOTHING);
    }
}

fn new_run(from: u32, to: u32) -> Run {
    Run { from, to, made: at(1), first: None }
}

#[test]
fn members_keep_what_the_head_keeps() {
    let start = Instant::now();
    let later = start + REMEMBERED_FOR;
    let (mut head, mut member) = (lineages(later), lineages(start));
    for (range, base) in [(0..4, 6), (8..12, 7), (2..6, 8)] {
        let floor = head.floor(CHUNK, at(base), later);
        head.changed(CHUNK, &new(range.clone()), floor, later);
        member.changed(CHUNK, &new(range), floor, later);
    }
    assert_eq!(member.of(CHUNK, at(9), later), head.of(CHUNK, at(9), later));
    // Who has lost it gets it with a copy.
    let floor = head.floor(CHUNK, at(9), later).unwrap();
    assert!(member.can_follow(CHUNK, at(9), floor, later));
    assert!(!lineages(later).can_follow(CHUNK, at(9), floor, later));
    assert!(lineages(later).can_follow(CHUNK, at(6), floor, later), "it has only begun");
    let wanted = [new_run(0, 6), new_run(8, 12)];
    assert_eq!(member.of(CHUNK, at(9), later).map(|lineage| lineage.written), Some(wanted.to_vec()));
}

#[test]
fn in_the_end_nothing_is_known() {
    let start = Instant::now();
    let mut lineages = lineages(start);
    change(&mut lineages, 0..4, 6, start);
    let end = start + REMEMBERED_FOR;
    assert_eq!(lineages.of(CHUNK, at(7), end), None);
    change(&mut lineages, 0..4, 6, end);
    assert_eq!(lineages.of(CHUNK, at(7), end), None, "nobody asks any more");
    for number in 0..=(MOST / OF_A_LINEAGE) as u64 {
        let key = Chunk::of(CHAIN, ChunkKey { ino: Ino(2), index: number });
        lineages.taken(key, Some(Lineage::default()), at(1), end);
    }
    assert!(lineages.cost <= MOST && lineages.kept.len() <= MOST / OF_A_LINEAGE);
    assert!(is_refused(&lineages, 7, NOW, end));
    assert!(lineages.can_follow(CHUNK, at(9), Floor::default(), end));
    let mut taker = self::lineages(end);
    taker.taken(CHUNK, lineages.of(CHUNK, at(9), end), at(9), end);
    assert!(is_refused(&taker, 7, NOW, end));
    assert_eq!(lacks(&lineages, 7, &[NOW], 9, end + REMEMBERED_FOR), NOTHING);
    lineages.taken(CHUNK, Some(whole(3)), at(9), end + REMEMBERED_FOR / 2);
    assert!(is_refused(&lineages, 7, NOW, end + REMEMBERED_FOR), "given while it was blind");
    lineages.changed(CHUNK, &new(20..30), Some(whole(9).floor), end + REMEMBERED_FOR);
    assert!(is_refused(&lineages, 7, NOW, end + REMEMBERED_FOR), "nor does a change make it known");
}

fn is_refused(lineages: &Lineages, version: u64, took: (BrickId, BootId), now: Instant) -> bool {
    let again = Again { version: at(version), first: at(version), took: vec![took] };
    lineages.judge(CHUNK, &again, ALL, at(9), now) == Err(InDoubt)
}

/// Rule 7: it is a run that goes beyond the most, not a chunk.
#[test]
fn old_lineages_blind_nobody() {
    let start = Instant::now();
    let (mut lineages, end) = (lineages(start), start + REMEMBERED_FOR);
    for index in 1..(MOST / OF_A_LINEAGE) as u64 {
        lineages.taken(
            Chunk::of(CHAIN, ChunkKey { ino: Ino(2), index }),
            Some(Lineage::default()),
            at(1),
            start,
        );
    }
    lineages.changed(CHUNK, &new(4..6), Some(Floor::default()), end);
    assert_eq!(lacks(&lineages, 7, &[OTHER], 9, end), [0..4, 6..10]);
}

/// Rule 8. One who sends very many again, in their order, is not refused.
#[test]
fn runs_that_are_forgotten_are_not_undone() {
    let now = Instant::now();
    for are_new in [true, false] {
        let mut lineages = lineages(now);
        for number in 0..=runs::MOST_OF_A_CHUNK as u32 {
            let made = at(10 + u64::from(number));
            let change =
                Changed { range: 2 * number..2 * number + 1, made, first: (!are_new).then_some(made) };
            lineages.changed(CHUNK, &change, lineages.floor(CHUNK, at(1), now), now);
        }
        assert_eq!(lineages.cost, OF_A_LINEAGE + runs::MOST_OF_A_CHUNK / 2 + 1);
        assert!(is_refused(&lineages, 2, BEFORE, now));
        assert_eq!(is_refused(&lineages, 4000, BEFORE, now), are_new);
        lineages.taken(Chunk::of(CHAIN, ChunkKey { ino: Ino(2), index: 0 }), None, at(1), now);
        assert_eq!(lacks(&lineages, 10, &[NOW], 9, now), NOTHING, "whatever befalls other chunks");
    }
}

proptest! {
    /// Against an array of orders; what lies on top is the latest, whatever comes first.
    #[test]
    fn laws_of_what_is_written_since(
        changes in prop::collection::vec((0u32..60, 1u32..20, 1u64..8), 0..30)
    ) {
        let now = Instant::now();
        let mut lineages = lineages(now);
        // New ones are all alike.
        const NEW: u64 = 7;
        let mut model = [0u64; 80];
        for (version, (from, len, order)) in (10..).zip(changes) {
            let range = from..from + len;
            let first = Some(order).filter(|order| *order != NEW).map(at);
            if let Some(first) = first {
                let again = Again { version: first, first, took: vec![BEFORE] };
                let parts = lineages.judge(CHUNK, &again, range.clone(), at(0), now).unwrap();
                let ends = parts.iter().map(|part| part.range.end);
                prop_assert!(parts.iter().map(|part| part.range.start).eq([from].into_iter().chain(ends)
                    .take(parts.len())), "in order: {:?}", parts);
                prop_assert_eq!(parts.last().map(|part| part.range.end), Some(from + len));
                let done: Vec<u32> = bare(parts).into_iter().flatten().collect();
                let wanted: Vec<u32> =
                    range.clone().filter(|byte| model[*byte as usize] < order).collect();
                prop_assert_eq!(done, wanted);
            }
            let floor = lineages.floor(CHUNK, at(0), now);
            let change = Changed { range: range.clone(), made: at(version), first };
            lineages.changed(CHUNK, &change, floor, now);
            for byte in range {
                model[byte as usize] = model[byte as usize].max(order);
            }
            let lineage = lineages.of(CHUNK, at(0), now).unwrap_or_default();
            prop_assert!(runs::are_in_order(&lineage.written));
            prop_assert_eq!(lineages.cost, cost_of(&lineage));
            let mut shown = [0u64; 80];
            for run in lineage.written {
                let order = run.first.map_or(NEW, |first| first.0);
                shown[run.from as usize..run.to as usize].fill(order);
            }
            prop_assert_eq!(shown, model);
        }
    }
}

/// Meanwhile another member took over version 8, and lost it.
#[test]
fn what_was_known_before_an_absence_hides_nothing() {
    let start = Instant::now();
    let [back, now] = [1, 2].map(|secs| start + Duration::from_secs(secs));
    let (mut written, mut cut) = (lineages(start), lineages(start));
    change(&mut written, ALL, 6, start);
    cut.vacate(CHUNK.key.ino, 0..1, start);
    for (mut lineages, now_at) in [(written, 7), (cut, 0)] {
        lineages.enter(ChainId(2), back);
        assert_eq!(lacks(&lineages, 8, &[OTHER], now_at, now), NOTHING, "it was in this chain all the time");
        lineages.enter(CHAIN, back);
        assert_eq!(lacks(&lineages, 8, &[OTHER], now_at, now), [ALL]);
        assert_eq!(lacks(&lineages, 7, &[NOW], now_at, now), NOTHING);
        change(&mut lineages, 0..4, now_at, now);
        assert_eq!(lacks(&lineages, 8, &[OTHER], 8, now), [4..10; 1]);
    }
}

#[test]
fn who_has_entered_a_chain_keeps_lineages_at_any_age() {
    let start = Instant::now();
    let back = start + 2 * REMEMBERED_FOR;
    let (mut lineages, now) = (lineages(start), back + Duration::from_secs(1));
    lineages.enter(CHAIN, back);
    assert!(era_of(lineages.next(CHUNK, at(5 << ERA_BITS), now)) > 5);
    change(&mut lineages, 0..4, 7, now);
    assert_eq!(lacks(&lineages, 8, &[OTHER], 8, now), [4..10; 1]);
    assert_eq!(lineages.floor(CHUNK, at(8), now + REMEMBERED_FOR), None);
}

/// A fellow has lost version 7, and both have cut the chunk since. This brick was away, and had cut it once before, or not.
#[test]
fn a_cut_is_remembered_at_any_age() {
    let start = Instant::now();
    let [earlier, cut, now] = [2.0, 2.9, 3.1].map(|times| start + REMEMBERED_FOR.mul_f64(times));
    let again = Again { version: at(7), first: at(7), took: vec![OTHER] };
    for (was_cut, is_blind) in [(false, false), (true, false), (false, true)] {
        let mut lineages = lineages(start);
        if was_cut {
            lineages.cut(CHUNK, 30, at(5), earlier);
        }
        lineages.blind_until = is_blind.then_some(earlier + REMEMBERED_FOR);
        lineages.cut(CHUNK, 20, at(6), cut);
        lineages.enter(CHAIN, cut);
        let judged = lineages.judge(CHUNK, &again, ALL, at(6 + (1 << ERA_BITS)), now);
        assert_eq!(judged, Err(InDoubt), "cut before: {was_cut}, blind: {is_blind}");
    }
}

/// The lineage that a cut begins refuses nothing that this life took over, before the cut or after it; and it is forgotten as others are.
#[test]
fn a_cut_takes_nothing_from_who_was_never_away() {
    let start = Instant::now();
    let (mut lineages, now, cut_to) = (lineages(start), start + 2 * REMEMBERED_FOR, 6 + (1 << ERA_BITS));
    lineages.cut(CHUNK, 20, at(6), now);
    change(&mut lineages, ALL, cut_to, now);
    for version in [6, cut_to + 1] {
        assert_eq!(lacks(&lineages, version, &[NOW], cut_to + 1, now), NOTHING);
    }
    assert!(lineages.floor(CHUNK, at(cut_to + 1), now).is_some());
    assert_eq!(lineages.floor(CHUNK, at(cut_to + 1), now + REMEMBERED_FOR), None);
}

/// What it had noted may have been made durable over what is sent again.
#[test]
fn the_life_before_does_not_vouch_for_an_outdated_lineage() {
    let start = Instant::now();
    let (mut lineages, now) = (lineages(start), start + Duration::from_secs(1));
    change(&mut lineages, 0..4, 6, start);
    lineages.enter(CHAIN, now);
    let again = Again { version: at(7), first: at(7), took: vec![BEFORE] };
    assert_eq!(lineages.judge(CHUNK, &again, ALL, at((5 << ERA_BITS) + 1), now), Err(InDoubt));
}
