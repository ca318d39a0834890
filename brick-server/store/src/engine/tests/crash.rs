//! Power is lost at any moment.

use super::medium::STORE;
use super::*;
use crate::index::Index;
use crate::journal::spill;

/// Every state a chunk was acknowledged in, from the last committed one on.
type Histories = BTreeMap<ChunkKey, Vec<Option<(u64, Vec<u8>)>>>;

/// How often the runs hit each case that they must cover.
#[derive(Debug, Default)]
struct Coverage {
    full_disk: u32,
    failed_disk: u32,
    commits: u32,
    crashes_in_commits: u32,
    checkpoints: u32,
    replayed: u32,
    spilled: u32,
    clones: u32,
}

fn remember(histories: &mut Histories, model: &Model) {
    for n in 0..6 {
        let state = model.get(&key(n)).cloned();
        let history = histories.entry(key(n)).or_insert_with(|| vec![None]);
        if history.last() != Some(&state) {
            history.push(state);
        }
    }
}

/// Random limits that exercise every write path.
fn limits(random: &mut Random) -> Limits {
    Limits {
        grow_bytes: 1 << 18,
        small_bytes: [0, 4096, 64 << 10][random.below(3) as usize],
        journal_data_bytes: [0, 16 << 10, 64 << 10][random.below(3) as usize],
        deferred_bytes: [0, 16 << 10, 1 << 20][random.below(3) as usize],
        write_buffer_bytes: [1, 2 << 10, 1 << 20][random.below(3) as usize],
        ..LIMITS
    }
}

/// Asserts that each chunk is in one of its allowed states.
fn check_states(store: &TestStore, model: &mut Model, histories: &mut Histories) {
    for n in 0..6 {
        let found = content(store, key(n)).unwrap();
        let history = histories.entry(key(n)).or_insert_with(|| vec![None]);
        let versions = || history.iter().map(|h| h.as_ref().map(|h| h.0)).collect::<Vec<_>>();
        let version = found.as_ref().map(|f| f.0);
        assert!(history.contains(&found), "chunk {} at {version:?} of {:?}", key(n), versions());
        match &found {
            Some(state) => model.insert(key(n), state.clone()),
            None => model.remove(&key(n)),
        };
        *history = vec![found];
    }
}

/// Runs one store through several crashes.
fn run(seed: u64, coverage: &mut Coverage) {
    let mut random = Random(seed.wrapping_mul(0x2545_f491_4f6c_dd1d));
    let small = random.one_in(5);
    let segment = [32 << 10, 64 << 10, 256 << 10][random.below(3) as usize];
    let mut machine = Machine::new(if small { 1 << 20 } else { 1 << 30 }, segment);
    if random.one_in(4) {
        machine.journal = machine.journal.map(FaultyDisk::with_large_sectors);
    }
    let limits = limits(&mut random);
    // Many changes of a few blocks, or a few of many.
    let size = if small { 400_000 } else { [9_000, 30_000, 150_000][random.below(3) as usize] };
    // Another program fills the index's disk for most of the run.
    let is_filled = random.one_in(3);
    let mut model = Model::new();
    let mut histories = Histories::new();
    for _restart in 0..2 + random.below(2) {
        let store = try_open(&machine, limits).unwrap();
        nothing_leaks(&store);
        check_states(&store, &mut model, &mut histories);
        if random.one_in(4) {
            compare(&store, &model);
        }
        if is_filled && !random.one_in(4) {
            machine.index.reject_after(random.below(3) as u32, no_space(), random.one_in(2));
        }
        for _ in 0..random.below(24) {
            match step(&store, &mut model, &mut random, size) {
                Ok(()) => remember(&mut histories, &model),
                Err(StoreError::NoSpace | StoreError::ReserveBusy) => coverage.full_disk += 1,
                Err(StoreError::Failed(_)) => {
                    coverage.failed_disk += 1;
                    break;
                }
                Err(other) => panic!("{other}"),
            }
            if random.one_in(5) {
                if store.commit().is_err() {
                    assert!(store.failure().is_some(), "a commit was refused by disks that work");
                    coverage.failed_disk += 1;
                    break;
                }
                coverage.commits += 1;
                nothing_leaks(&store);
                for history in histories.values_mut() {
                    history.drain(..history.len() - 1);
                }
            }
            match random.below(250) {
                0 => machine.data.fail_writes(true),
                1 => machine.data.fail_sync(true),
                2 => machine.data.fail_reads(true),
                3 => machine.journal[random.below(2) as usize].fail_writes(true),
                4 => machine.journal[random.below(2) as usize].fail_sync(true),
                5 => machine.owners.fail_sync(true),
                6..10 => machine.index.accept_all(),
                10..20 if store.write_back().is_err() => {
                    assert!(store.failure().is_some(), "a write-back was refused by disks that work");
                    coverage.failed_disk += 1;
                    break;
                }
                _ => {}
            }
        }
        if random.one_in(3) {
            // The crash interrupts a commit: one disk fails to complete it.
            match random.below(7) {
                0 => {
                    let crashed = IndexError::Failed("crashed".to_owned());
                    machine.index.reject_after(random.below(3) as u32, crashed, random.one_in(2));
                }
                1 => machine.data.fail_sync(true),
                2 => machine.data.fail_writes(true),
                3 | 4 => machine.spills.iter().for_each(|disk| disk.fail_sync(true)),
                _ => machine.journal.iter().for_each(|disk| disk.fail_sync(true)),
            }
            let _ = store.commit();
            coverage.crashes_in_commits += 1;
        }
        coverage.checkpoints += store.counters().checkpoints as u32;
        coverage.clones += u32::from(positions(&store).len() as u64 > store.taken_blocks());
        let applied = machine.index.applied().unwrap();
        coverage.replayed += u32::from(applied < store.records());
        drop(store);
        machine = machine.crash(&mut random);
        let spills = machine.spills.iter().filter_map(|file| spill::read(file, STORE).unwrap());
        coverage.spilled += spills.filter(|spill| spill.upto > applied).count() as u32;
    }
    let store = try_open(&machine, limits).unwrap();
    nothing_leaks(&store);
    check_states(&store, &mut model, &mut histories);
    compare(&store, &model);
}

/// Power is lost at any moment, including within a commit or a checkpoint. The disk tears and loses unflushed
/// writes, and is sometimes small or failing. The index may lag behind the journal or have no space. Each chunk
/// must recover to an acknowledged state that is no older than its last commit. No block may leak or have two
/// owners without being marked as shared.
#[test]
fn crashes_keep_what_was_committed() {
    let mut coverage = Coverage::default();
    let begun = std::time::Instant::now();
    for seed in seeds(1_250) {
        let guard = SeedGuard(seed);
        run(seed, &mut coverage);
        drop(guard);
    }
    eprintln!("{coverage:?} in {:?}", begun.elapsed());
    if !is_chosen() {
        let Coverage {
            full_disk,
            failed_disk,
            commits,
            crashes_in_commits,
            checkpoints,
            replayed,
            spilled,
            clones,
        } = coverage;
        let all =
            [full_disk, failed_disk, commits, crashes_in_commits, checkpoints, replayed, spilled, clones];
        assert!(all.iter().all(|n| *n > 20), "the seeds no longer meet every case: {coverage:?}");
    }
}
