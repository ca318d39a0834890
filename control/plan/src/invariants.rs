//! The queue's invariants on random histories, and the meaning of exits and commands.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::planner::testing::{Bench, host, new_job};
use crate::record::{UNBEGUN_RUNS_MAX, failed};
use crate::request::{Overrides, Waits};

#[derive(Debug, Clone)]
enum Step {
    Submit { id: u64, tasks: u64, wide: bool, rerun: bool, hold: bool, limit: u32 },
    Abandon(u64),
    Dispatch,
    Started(Index),
    Ended { run: Index, host: Index, status: i32, lost: bool },
    StaleEnded(Index),
    Command(u32, Command),
    Host(u8, u32, bool),
}

fn command() -> impl Strategy<Value = Command> {
    (1u64..12, prop::option::of(1u64..6), any::<bool>(), 0..5).prop_map(|(job, only, flag, kind)| {
        let (job, tasks) = (JobId(job), only.map(|task| Ranges::from(vec![(task, task)])));
        match kind {
            0 => Command::Delete { job, tasks, force: flag },
            1 => Command::Hold { job, hold: flag, system: false, tasks: None },
            2 => Command::Suspend { job, tasks, on: flag },
            3 => Command::Reschedule { job, tasks, force: flag },
            _ => Command::Clear { job, tasks },
        }
    })
}

fn step() -> impl Strategy<Value = Step> {
    let rarely = prop::bool::weighted;
    prop_oneof![
        4 => (1u64..12, 0u64..5, rarely(0.3), any::<bool>(), rarely(0.2), 0u32..3).prop_map(
            |(id, tasks, wide, rerun, hold, limit)| Step::Submit { id, tasks, wide, rerun, hold, limit }
        ),
        1 => (1u64..12).prop_map(Step::Abandon),
        8 => Just(Step::Dispatch),
        5 => any::<Index>().prop_map(Step::Started),
        9 => (any::<Index>(), any::<Index>(), select(vec![0, 0, 0, 1, 99, 100, 137]), rarely(0.1))
            .prop_map(|(run, host, status, lost)| Step::Ended { run, host, status, lost }),
        3 => any::<Index>().prop_map(Step::StaleEnded),
        5 => (select(vec![0u32, 1000, 1001]), command()).prop_map(|(uid, command)| Step::Command(uid, command)),
        2 => (0u8..3, 0u32..4, rarely(0.8)).prop_map(|(host, slots, up)| Step::Host(host, slots, up)),
    ]
}

/// Replays the records, and checks the invariants that follow from them and their effects alone.
fn check(bench: &Bench) {
    let (mut queue, mut submitted, mut given) = (Queue::default(), BTreeSet::new(), BTreeSet::new());
    let (mut assigned, mut over) = (BTreeSet::<(RunKey, String)>::new(), BTreeSet::new());
    for record in &bench.records {
        match record {
            Record::Submitted(new) => assert!(submitted.insert(new.id), "accepted twice"),
            Record::Dispatched { key, .. } => {
                assert!(given.insert(*key), "{key} given out twice");
                assert!(!over.contains(&(key.job, key.task)), "{key} runs after its end");
                let is_beside =
                    |(other, _): &(RunKey, String)| (other.job, other.task) == (key.job, key.task);
                assert!(!assigned.iter().any(is_beside), "{key} runs beside another run");
                assert!(!queue.jobs[&key.job].new.hold, "{key} is held");
            }
            Record::Ended { key, verdict: Verdict::Done | Verdict::Deleted | Verdict::Lost, .. } => {
                assert!(over.insert((key.job, key.task)), "a task ended twice");
            }
            _ => {}
        }
        for effect in
            queue.apply(&serde_json::from_slice(&serde_json::to_vec(record).unwrap()).unwrap()).unwrap()
        {
            match effect {
                Effect::Assign(key, host) => assert!(assigned.insert((key, host))),
                Effect::Withdraw(key, host) => assert!(assigned.remove(&(key, host))),
                _ => {}
            }
        }
        queue.jobs.values().for_each(check_places);
    }
    assert_eq!(queue, bench.queue, "the same records give the same queue");
    let live = queue.runs().flat_map(|(key, run)| run.hosts().map(move |host| (key, host.to_owned())));
    assert_eq!(assigned, live.collect());
    let mut restored = Queue::default();
    queue.jobs.values().for_each(|job| restored.restore(job.clone()));
    assert_eq!((restored.pending(), restored.counts()), (queue.pending(), queue.counts()));
}

fn check_places(job: &Job) {
    let (range, mut places) = (job.new.tasks(), BTreeMap::<u64, u32>::new());
    let others = job.runs.keys().chain(job.errors.keys()).map(|task| range.index(*task).unwrap());
    job.waiting.iter().chain(others).for_each(|index| *places.entry(index).or_default() += 1);
    assert!(places.values().all(|count| *count == 1), "a task in two places: {job:?}");
    assert_eq!(places.len() as u64 + job.over, range.count(), "a task in no place: {job:?}");
}

fn play(steps: &[Step]) -> Bench {
    let (mut bench, mut given) = (Bench::with_hosts(&[], &[("h0", 2), ("h1", 1)]), Vec::new());
    for step in steps {
        let live: Vec<RunKey> = bench.queue.runs().map(|(key, _)| key).collect();
        let pick = |index: &Index, keys: &[RunKey]| (!keys.is_empty()).then(|| *index.get(keys));
        let record = match step {
            Step::Submit { id, tasks, wide, rerun, hold, limit } => bench.queue.submit(NewJob {
                request: bench.job(0, if *wide { "-pe=mpi:3" } else { "" }).request,
                rerun: Some(*rerun),
                hold: *hold,
                task_limit: *limit,
                ..new_job(*id, TaskRange::new(1, *tasks, 1))
            }),
            Step::Abandon(id) => bench.queue.abandon(JobId(*id)),
            Step::Dispatch => {
                given.extend(bench.dispatch());
                None
            }
            Step::Started(run) => pick(run, &live).and_then(|key| bench.queue.report_started(key, 1)),
            Step::Ended { run, host, status, lost } => pick(run, &live).and_then(|key| {
                let hosts: Vec<&str> = bench.queue.live(key)?.1.hosts().collect();
                let exit = Exit { started_ms: Some(1), exit_status: *status, lost: *lost, ..Exit::default() };
                bench.queue.report_ended(key, hosts[host.index(hosts.len())], exit)
            }),
            Step::StaleEnded(run) => {
                let stale = pick(run, &given).filter(|key| !live.contains(key));
                assert_eq!(stale.and_then(|key| bench.queue.report_ended(key, "h0", Exit::default())), None);
                None
            }
            Step::Command(uid, command) => {
                assert!(bench.command(*uid, command).is_err() || *uid != 1001, "somebody else did it");
                None
            }
            Step::Host(number, slots, up) => {
                bench.hosts.insert(format!("h{number}"), planner::Host { up: *up, ..host(*slots) });
                None
            }
        };
        record.into_iter().for_each(|record| _ = bench.apply(record));
    }
    bench
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_in_any_order_of_events(steps in prop::collection::vec(step(), 0..160)) {
        let mut bench = play(&steps);
        // Once hosts work and nothing is held or in error, everything accepted must end.
        bench.hosts.insert("h0".into(), host(3));
        for _ in 0..200 {
            for job in bench.queue.jobs.keys().copied().collect::<Vec<_>>() {
                _ = bench.command(0, &Command::Hold { job, hold: false, system: false, tasks: None });
                _ = bench.command(0, &Command::Clear { job, tasks: None });
            }
            bench.dispatch();
            bench.queue.runs().map(|(key, _)| key).collect::<Vec<_>>().into_iter().for_each(|key| bench.end(key, 0));
        }
        prop_assert!(bench.queue.jobs.is_empty(), "accepted but never over: {:?}", bench.queue.jobs);
        check(&bench);
    }

    #[test]
    fn replaying_the_records_gives_the_same_queue(steps in prop::collection::vec(step(), 0..120)) {
        check(&play(&steps));
    }
}

/// Starts the next run, ends it, and returns the verdict with the `failed` code.
fn run_once(bench: &mut Bench, exit: &Exit) -> (Verdict, u32) {
    let key = bench.dispatch()[0];
    bench.end_with(key, exit);
    last_end(bench)
}

fn last_end(bench: &Bench) -> (Verdict, u32) {
    let Some(Record::Ended { verdict, exit, .. }) = bench.records.last() else {
        panic!("{:?}", bench.records)
    };
    (verdict.clone(), exit.failed)
}

fn exited(exit_status: i32, failed: u32) -> Exit {
    Exit { started_ms: Some(0), exit_status, failed, ..Exit::default() }
}

#[test]
fn exit_codes_mean_what_grid_engine_users_know() {
    let mut bench = Bench::with_hosts(&[], &[("h", 1)]);
    let job = bench.submit(new_job(1, None));
    assert_eq!(run_once(&mut bench, &exited(99, 0)), (Verdict::Requeued, 25));
    assert!(matches!(run_once(&mut bench, &exited(100, 0)), (Verdict::Error(_), 30)));
    assert!(bench.dispatch().is_empty(), "a task in error doesn't run");
    bench.command(1000, &Command::Clear { job, tasks: None }).unwrap();
    assert_eq!(run_once(&mut bench, &exited(7, 0)), (Verdict::Done, 0));
    assert_eq!(bench.queue.finished[0].bad_ends[&TaskId(1)].exit_status, 7);
}

#[test]
fn a_run_that_found_no_mount_runs_again_but_not_for_ever() {
    let mut bench = Bench::with_hosts(&[], &[("h", 1)]);
    bench.submit(new_job(1, None));
    let exit = Exit { failed: failed::CHDIR, reason: "away".into(), unbegun: true, ..Exit::default() };
    for run in 1..=UNBEGUN_RUNS_MAX {
        let verdict = if run == UNBEGUN_RUNS_MAX { Verdict::Error("away".into()) } else { Verdict::Requeued };
        assert_eq!(run_once(&mut bench, &exit).0, verdict);
    }
    assert!(bench.dispatch().is_empty());
}

#[test]
fn a_lost_run_is_run_again_only_if_the_job_or_its_queue_says_so() {
    for (own, of_queue, again) in
        [(None, false, false), (None, true, true), (Some(true), false, true), (Some(false), true, false)]
    {
        let queues = format!("[[queue]]\nname = 'q'\nrerun = {of_queue}");
        let mut bench = Bench::with_hosts(&[("queues.toml", &queues)], &[("h", 1)]);
        bench.submit(NewJob { rerun: own, ..new_job(1, None) });
        run_once(&mut bench, &Exit { lost: true, ..Exit::default() });
        assert_eq!(bench.dispatch().len(), usize::from(again));
    }
}

#[test]
fn the_first_host_on_which_a_run_ends_ends_it_on_all() {
    let killed = exited(137, failed::SIGNALLED);
    for (reports, end) in [
        ([("a", exited(3, 0)), ("b", killed.clone())], (Verdict::Done, 0)),
        ([("a", exited(0, 0)), ("b", killed.clone())], (Verdict::Done, 0)),
        (
            [("a", exited(0, 0)), ("b", Exit::lost(None, 0, String::new()))],
            (Verdict::Lost, failed::NO_STATUS),
        ),
        ([("b", exited(137, failed::LIMIT)), ("a", killed.clone())], (Verdict::Done, failed::LIMIT)),
        ([("b", Exit::lost(None, 0, String::new())), ("a", killed)], (Verdict::Lost, failed::NO_STATUS)),
    ] {
        let mut bench = Bench::with_hosts(&[], &[("a", 1), ("b", 1)]);
        bench.ask(0, "-pe=mpi:2");
        let key = bench.dispatch()[0];
        let [(first, early), (second, late)] = reports;
        let effects = bench.apply(bench.queue.report_ended(key, first, early).unwrap());
        assert!(effects.contains(&Effect::Order(key, second.into(), Order::Kill)));
        bench.apply(bench.queue.report_ended(key, second, late).unwrap());
        assert_eq!(last_end(&bench), end);
    }
}

#[test]
fn a_run_whose_files_are_not_stored_on_a_further_host_is_no_success() {
    let mut bench = Bench::with_hosts(&[], &[("a", 1), ("b", 1)]);
    bench.ask(0, "-pe=mpi:2");
    let key = bench.dispatch()[0];
    bench.apply(bench.queue.report_ended(key, "a", exited(0, 0)).unwrap());
    let unstored = Exit { reason: "not stored".into(), ..exited(255, failed::OUTPUT) };
    bench.apply(bench.queue.report_ended(key, "b", unstored).unwrap());
    assert_eq!(bench.queue.jobs[&key.job].errors[&key.task], "on b: not stored");
}

#[test]
fn qalter_gives_nobody_a_right_that_they_lack() {
    let mut bench = Bench::with_hosts(&[("users.toml", "operators = ['u2']")], &[]);
    let old = bench.job(0, "");
    let first = bench.submit(old.clone());
    let second =
        bench.submit(NewJob { waits: Waits { jobs: vec![first], ..Waits::default() }, ..bench.job(0, "") });
    let overrides =
        Some(Box::new(Overrides { interpreter: Some("/tmp/mine".into()), ..Overrides::default() }));
    let mut alter = |uid, new: NewJob| bench.command(uid, &Command::Alter(Box::new(new))).map(drop);
    assert_eq!(alter(1001, NewJob { priority: -1, ..old.clone() }), Err(Refusal::NotPermitted));
    assert_eq!(alter(1000, NewJob { priority: 1, ..old.clone() }), Err(Refusal::NotPermitted));
    assert_eq!(alter(1002, NewJob { overrides, ..old.clone() }), Err(Refusal::NotPermitted));
    let waits = Waits { jobs: vec![second], ..Waits::default() };
    assert!(matches!(alter(1000, NewJob { waits, ..old.clone() }), Err(Refusal::Invalid(_))));
    assert_eq!(alter(1002, NewJob { priority: 9, ..old.clone() }), Ok(()));
    assert_eq!(
        alter(1000, NewJob { uid: 0, owner: "root".into(), digest: "x".into(), priority: 5, ..old.clone() }),
        Ok(())
    );
    assert_eq!(bench.queue.jobs[&first].new, NewJob { priority: 5, ..old });
    let switch = Command::Switch { queue: "all.q".into(), host: None, switch: Switch::Disabled(true) };
    for command in [switch, Command::Hold { job: first, hold: true, system: true, tasks: None }] {
        assert_eq!(bench.command(1000, &command), Err(Refusal::NotPermitted));
        assert!(bench.command(1002, &command).is_ok());
    }
}

#[test]
fn an_owner_cannot_undo_what_an_operator_has_done() {
    let mut bench = Bench::with_hosts(&[], &[("a", 1)]);
    let job = bench.submit(new_job(1, None));
    bench.dispatch();
    let old = bench.queue.jobs[&job].new.clone();
    let priority = |priority| Command::Alter(Box::new(NewJob { priority, ..old.clone() }));
    let suspend = |on| Command::Suspend { job, tasks: None, on };
    for (uid, command) in
        [(old.uid, suspend(true)), (old.uid, suspend(false)), (0, suspend(true)), (0, priority(-500))]
    {
        assert!(bench.command(uid, &command).is_ok(), "{command:?}");
    }
    for command in [suspend(false), priority(0)] {
        assert_eq!(bench.command(old.uid, &command), Err(Refusal::NotPermitted));
        assert!(bench.command(0, &command).is_ok());
    }
}

#[test]
fn only_an_operator_extends_a_run_and_only_its_owner_signals_it() {
    let mut bench = Bench::with_hosts(&[], &[("a", 1)]);
    let job = bench.ask(0, "h_rt=600");
    for mut record in planner::plan(bench.world()) {
        if let Record::Dispatched { delivery, .. } = &mut record {
            *delivery = Delivery::Offered;
        }
        bench.apply(record);
    }
    let limit = |limit_s| Command::LimitTime { job, tasks: None, limit_s };
    let signal =
        Command::Signal { job, tasks: None, signal: slurm::Signal { number: 10, reach: slurm::Reach::All } };
    for (uid, command) in [(1000, limit(601)), (1000, limit(0)), (1001, limit(60)), (1001, signal.clone())] {
        assert_eq!(bench.command(uid, &command), Err(Refusal::NotPermitted));
    }
    for (uid, command) in [(1000, limit(60)), (0, limit(900)), (1000, signal)] {
        assert_eq!(bench.command(uid, &command), Ok(vec![Effect::Refresh("a".into())]));
    }
    let run = &bench.queue.jobs[&job].runs[&TaskId(1)];
    assert_eq!((run.allocation.duration_s, run.amendments.signals.count), (Some(900), 1));
}
