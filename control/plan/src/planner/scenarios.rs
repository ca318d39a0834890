//! What the planner does in the situations that administrators and users meet.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use crate::config::resources::Value;
use crate::planner::testing::Bench;
use crate::request::{Checkpointing, Waits};
use crate::{Command, Exit, JobId, NewJob, Ranges, RunKey, Suspension, Switch, TaskRange};

const QUEUES: &str = "queues.toml";
const HOSTS: &str = "hosts.toml";
const POLICY: &str = "scheduler.toml";

fn jobs(keys: &[RunKey]) -> Vec<u64> {
    keys.iter().map(|key| key.job.0).collect()
}

impl Bench {
    fn shares(&self, key: RunKey) -> String {
        let shares = &self.queue.live(key).unwrap().1.allocation.shares;
        shares
            .iter()
            .map(|share| format!("{}@{}:{}", share.queue, share.host, share.slots))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Submits a job, and returns where it starts at once.
    fn placed(&mut self, asks: &str) -> String {
        self.ask(0, asks);
        self.dispatch().first().map(|key| self.shares(*key)).unwrap_or_default()
    }

    fn running_by_user(&self, users: u32) -> Vec<usize> {
        let count =
            |uid| self.queue.running().filter(|job| job.new.uid == uid).map(|job| job.runs.len()).sum();
        (1000..1000 + users).map(count).collect()
    }

    fn suspended(&self) -> Vec<u64> {
        self.queue.runs().filter(|(_, run)| run.suspension.is_some()).map(|(key, _)| key.job.0).collect()
    }

    fn switch(&mut self, queue: &str, host: Option<&str>, switch: Switch) {
        self.command(0, &Command::Switch { queue: queue.into(), host: host.map(Into::into), switch })
            .unwrap();
    }

    /// Lets a minute pass and ends the oldest run.
    fn end_oldest(&mut self) {
        self.now_ms += 60_000;
        let oldest = self.queue.runs().min_by_key(|(key, run)| (run.since_ms, *key)).map(|(key, _)| key);
        self.end(oldest.unwrap(), 0);
    }
}

#[test]
fn allocation_rules_spread_slots_as_in_grid_engine() {
    let queues = "[[queue]]\nname = 'q'\n[[parallel_environment]]\nname = 'rr'\nallocation_rule = '$round_robin'\n\
                  [[parallel_environment]]\nname = 'two'\nallocation_rule = 2";
    for (asks, shares) in [
        ("-pe=smp:3", "q@a:3"),
        ("slots=3", "q@a:3"),
        ("-pe=smp:2-9", "q@a:4"),
        ("-pe=smp:5", ""),
        ("-pe=mpi:6", "q@a:4 q@b:2"),
        ("-pe=mpi:2-99", "q@a:4 q@b:3 q@c:1"),
        ("-pe=rr:6", "q@a:3 q@b:2 q@c:1"),
        ("-pe=two:4", "q@a:2 q@b:2"),
        ("-pe=two:3", ""),
        ("-pe=mpi:4 h=!a", "q@b:3 q@c:1"),
        ("-q=*@c", "q@c:1"),
    ] {
        assert_eq!(
            Bench::with_hosts(&[(QUEUES, queues)], &[("a", 4), ("b", 3), ("c", 1)]).placed(asks),
            shares,
            "{asks}"
        );
    }
}

#[test]
fn a_slurm_job_has_its_hosts_in_the_order_of_their_names() {
    let placed = |slurm| {
        let mut bench = Bench::with_hosts(&[], &[("n1", 1), ("n9", 3), ("n10", 4)]);
        bench.submit(NewJob { slurm, ..bench.job(0, "-pe=mpi:6") });
        let key = bench.dispatch()[0];
        bench.shares(key)
    };
    assert_eq!(placed(None), "all.q@n10:4 all.q@n9:2");
    assert_eq!(placed(Some(Box::default())), "all.q@n1:1 all.q@n9:3 all.q@n10:2");
}

#[test]
fn a_host_is_never_given_more_memory_than_it_has() {
    let mut bench = Bench::with_hosts(&[], &[("a", 4)]);
    assert_eq!(bench.placed("-pe=smp:2 h_vmem=5G mem_free=1G"), "all.q@a:2");
    assert_eq!(bench.placed("h_rss=6G"), "all.q@a:1");
    assert_eq!(bench.placed("vf=1M"), "");
    assert!(
        bench.why(JobId(3)).contains("all.q@a because it has too little free memory"),
        "{}",
        bench.why(JobId(3))
    );
}

#[test]
fn a_request_that_no_host_can_meet_waits_with_its_reason_and_blocks_nothing() {
    let mut bench = Bench::with_hosts(&[], &[("a", 2)]);
    let (huge, wide) = (bench.ask(0, "mem_free=900T"), bench.ask(0, "-pe=mpi:3"));
    assert!(
        bench.why(huge).contains("has less mem_free than the job requests")
            && bench.why(huge).contains("even if")
    );
    assert!(bench.why(wide).contains("its 2 usable slots do not give 3"), "{}", bench.why(wide));
    assert_eq!(bench.placed("-pe=smp:2"), "all.q@a:2");
}

#[test]
fn gpus_have_numbers_and_licences_count_for_the_whole_cluster() {
    let hosts =
        "[[host]]\nname = 'b'\nresources = { gpu = 3 }\n[[resource]]\nname = 'lic'\nper = 'job'\ntotal = 2";
    let mut bench = Bench::with_hosts(&[(HOSTS, hosts)], &[("a", 8), ("b", 8)]);
    for asks in ["gpu=1", "gpu=2 -pe=smp:2", "gpu=1", "lic=1 -pe=smp:2", "lic=1", "lic=1", "h=b"] {
        bench.ask(0, asks);
    }
    let started = bench.dispatch();
    assert_eq!(jobs(&started), [1, 2, 4, 5, 7]);
    let gpus =
        |bench: &Bench, key| bench.queue.live(key).unwrap().1.allocation.shares[0].devices["gpu"].clone();
    assert_eq!([0, 1, 4].map(|index| gpus(&bench, started[index])), [vec![0], vec![1, 2], vec![]]);
    assert!(bench.why(JobId(6)).contains("too little free lic"));
    bench.end(started[1], 0);
    let next = bench.dispatch();
    assert_eq!((jobs(&next), gpus(&bench, next[0])), (vec![3], vec![1]));
}

#[test]
fn an_exclusive_job_runs_alone() {
    let mut bench = Bench::with_hosts(&[], &[("a", 4)]);
    for asks in ["", "excl=true", ""] {
        bench.ask(0, asks);
    }
    for job in 1..=3 {
        let started = bench.dispatch();
        assert_eq!(jobs(&started), [job]);
        bench.end(started[0], 0);
    }
}

#[test]
fn soft_requests_and_seq_no_choose_among_queues_and_limits_exclude_them() {
    let queues = "[[queue]]\nname = 'long'\nseq_no = 2\n[[queue]]\nname = 'short'\nlimits = { h_rt = 60 }";
    let hosts = "[[resource]]\nname = 'ssd'\ntype = 'bool'\n[[host]]\nname = 'b'\nresources = { ssd = true }";
    let mut bench = Bench::with_hosts(&[(QUEUES, queues), (HOSTS, hosts)], &[("a", 8), ("b", 3)]);
    assert_eq!(bench.placed("h_rt=60"), "short@a:1");
    assert_eq!(bench.placed("h_rt=61"), "long@a:1");
    assert_eq!(bench.placed("ssd=true"), "short@b:1");
    let mut new = bench.job(0, "");
    Arc::make_mut(&mut new.request).soft.insert("ssd".into(), Value::Flag(true));
    bench.submit(new);
    let key = bench.dispatch()[0];
    assert_eq!(bench.shares(key), "short@b:1");
    assert_eq!(bench.placed("-q=long -pe=smp:2 h=b"), "", "the queues share the host's slots");
}

#[test]
fn a_loaded_host_takes_no_jobs_and_an_overloaded_one_suspends_them() {
    let queues = "[[queue]]\nname = 'q'\nload_threshold = 1.5\nsuspend_threshold = 3";
    let mut bench = Bench::with_hosts(&[(QUEUES, queues)], &[("a", 2)]);
    assert_eq!(bench.placed(""), "q@a:1");
    let waiting = bench.ask(0, "");
    for (load, suspended, started) in [(4.0, false, 0), (7.0, true, 0), (4.0, true, 0), (2.0, false, 1)] {
        bench.hosts.get_mut("a").unwrap().load_avg = load;
        assert!(started == 1 || bench.why(waiting).contains("the host's load is above"));
        assert_eq!(
            (bench.dispatch().len(), !bench.suspended().is_empty()),
            (started, suspended),
            "at {load}"
        );
    }
}

#[test]
fn a_wide_job_is_not_starved() {
    let favoured = "[[user]]\nname = 'u0'\nfshare = 900\nshares = 900";
    for policy in ["", "functional_tickets = 1000", "fair_share_tickets = 1000"] {
        for narrow in ["", "h_rt=600"] {
            let mut bench =
                Bench::with_hosts(&[(POLICY, policy), ("users.toml", favoured)], &[("a", 4), ("b", 4)]);
            (0..8).for_each(|_| _ = bench.ask(0, narrow));
            bench.dispatch();
            let wide = bench.ask(1, "-pe=mpi:8");
            let starts = (0..40).any(|_| {
                bench.ask(0, narrow);
                bench.end_oldest();
                jobs(&bench.dispatch()).contains(&wide.0)
            });
            assert!(starts, "with {policy:?} and {narrow:?}: {}", bench.why(wide));
        }
    }
}

#[test]
fn only_jobs_that_do_not_delay_a_reservation_are_backfilled() {
    let mut bench = Bench::with_hosts(&[], &[("a", 5)]);
    for asks in ["-pe=smp:2 h_rt=100", "-pe=smp:4", "h_rt=101", "h_rt=102", "", "h_rt=100"] {
        bench.ask(0, asks);
    }
    assert_eq!(jobs(&bench.dispatch()), [1, 3, 6], "job 3 takes the one slot that job 2 leaves");
    assert!(bench.why(JobId(2)).contains("reserved for it from 1100000"), "{}", bench.why(JobId(2)));
    assert!(bench.why(JobId(4)).contains("reserved for job 2"), "{}", bench.why(JobId(4)));
}

#[test]
fn functional_shares_divide_the_slots_whoever_came_first() {
    let files = [
        (POLICY, "functional_tickets = 10000\nfair_share_tickets = 0"),
        ("users.toml", "[[user]]\nname = 'u2'\nfshare = 200"),
    ];
    let mut bench = Bench::with_hosts(&files, &[("a", 40)]);
    for user in 0..3 {
        bench.submit(NewJob { array: TaskRange::new(1, 500, 1), ..bench.job(user, "") });
    }
    bench.dispatch();
    assert_eq!(bench.running_by_user(3), [10, 10, 20]);
}

#[test]
fn users_take_turns_on_a_single_slot() {
    let mut bench = Bench::with_hosts(&[(POLICY, "functional_tickets = 10000")], &[("a", 1)]);
    [0, 0, 0, 1, 1].into_iter().for_each(|user| _ = bench.ask(user, ""));
    let mut order = Vec::new();
    for _ in 0..5 {
        order.extend(jobs(&bench.dispatch()));
        bench.end_oldest();
    }
    assert_eq!(order, [1, 4, 2, 5, 3]);
}

#[test]
fn fair_share_favours_who_has_used_less_until_that_decays() {
    for (days_later, first_user_at_least, at_most) in [(0, 0, 1), (60, 10, 10)] {
        let mut bench =
            Bench::with_hosts(&[(POLICY, "fair_share_tickets = 10000\nhalf_life = '1day'")], &[("a", 20)]);
        bench.ask(0, "-pe=smp:20");
        bench.dispatch();
        bench.end_oldest();
        bench.now_ms += days_later * 86_400_000;
        for user in 0..2 {
            bench.submit(NewJob { array: TaskRange::new(1, 50, 1), ..bench.job(user, "") });
        }
        bench.dispatch();
        let running = bench.running_by_user(2);
        assert!((first_user_at_least..=at_most).contains(&running[0]), "{running:?} after {days_later} days");
    }
}

#[test]
fn one_users_waiting_jobs_do_not_push_anothers_out_of_the_window() {
    let mut bench = Bench::with_hosts(&[(POLICY, "window = 10")], &[("a", 4)]);
    (0..20).for_each(|_| _ = bench.ask(0, "arch=other"));
    let (hidden, other) = (bench.ask(0, ""), bench.ask(1, ""));
    assert_eq!((jobs(&bench.dispatch()), bench.why(hidden)), (vec![other.0], "other jobs come first".into()));
}

#[test]
fn a_subordinate_queue_gives_back_as_many_slots_as_the_owners_take() {
    let queues = "[[queue]]\nname = 'own'\nsubordinates = ['nice']\n[[queue]]\nname = 'nice'\ninitial_state = 'disabled'";
    let mut bench = Bench::with_hosts(&[(QUEUES, queues)], &[("a", 4)]);
    (0..3).for_each(|_| _ = bench.ask(1, "-q=nice"));
    assert!(bench.dispatch().is_empty() && bench.why(JobId(1)).contains("it is disabled"));
    bench.switch("nice", None, Switch::Disabled(false));
    assert_eq!(bench.dispatch().len(), 3);
    for suspended in [&[][..], &[3], &[2, 3], &[1, 2, 3]] {
        assert_eq!((bench.placed("").as_str(), &bench.suspended()[..]), ("own@a:1", suspended));
    }
    for key in bench.queue.runs().map(|(key, _)| key).skip(3).collect::<Vec<_>>() {
        bench.end(key, 0);
    }
    assert!(bench.dispatch().is_empty() && bench.suspended().is_empty());
}

#[test]
fn a_job_that_can_save_its_state_is_moved_from_a_drained_overloaded_or_reclaimed_host() {
    let queues = "[[queue]]\nname = 'q'\nsuspend_threshold = 2\n[[checkpoint]]\nname = 'app'";
    type Cause = fn(&mut Bench);
    let causes: [(Cause, Option<Suspension>); 3] = [
        (|bench| bench.switch("q", Some("a"), Switch::Disabled(true)), None),
        (|bench| bench.hosts.get_mut("a").unwrap().load_avg = 99.0, Some(Suspension::Threshold)),
        (|bench| bench.hosts.get_mut("a").unwrap().in_use = true, Some(Suspension::Queue)),
    ];
    for (cause, of_plain_job) in causes {
        let files = [(QUEUES, queues), (HOSTS, "[[host]]\nname = 'a'\nworkstation = true")];
        let mut bench = Bench::with_hosts(&files, &[("a", 4), ("b", 1)]);
        let mut new = bench.job(0, "");
        Arc::make_mut(&mut new.request).checkpoint =
            Some(Checkpointing { name: "app".into(), movable: true, interval_s: None });
        bench.submit(new);
        bench.ask(0, "");
        let started = bench.dispatch();
        cause(&mut bench);
        bench.dispatch();
        let [movable, plain] = [0, 1].map(|index| bench.queue.live(started[index]).unwrap().1);
        assert_eq!(
            (movable.evicting, movable.suspension, plain.evicting, plain.suspension),
            (true, None, false, of_plain_job)
        );
        bench.end_with(started[0], &Exit { started_ms: Some(0), failed: 24, ..Exit::default() });
        let again = bench.dispatch()[0];
        assert_eq!((again.run, bench.shares(again).as_str()), (2, "q@b:1"));
    }
}

#[test]
fn dependencies_and_start_times_hold_jobs_and_single_tasks() {
    let mut bench = Bench::with_hosts(&[], &[("a", 16)]);
    let first = bench.submit(NewJob { array: TaskRange::new(1, 6, 1), ..bench.job(0, "") });
    let waits = Waits { arrays: vec![first], ..Waits::default() };
    bench.submit(NewJob { array: TaskRange::new(1, 6, 2), waits, ..bench.job(0, "") });
    let waits = Waits { jobs: vec![first, JobId(99)], until_ms: Some(2_000_000), ..Waits::default() };
    let last = bench.submit(NewJob { waits, ..bench.job(0, "") });
    let tasks = bench.dispatch();
    assert_eq!(
        (tasks.len(), bench.why(last).as_str()),
        (6, "waits for job 1; may not start before 2000000 (-a)")
    );
    for (ends, status, starts) in
        [(2, 0, &[][..]), (3, 0, &[3]), (0, 0, &[]), (1, 100, &[]), (4, 1, &[]), (5, 0, &[5])]
    {
        bench.end(tasks[ends], status);
        assert_eq!(
            bench.dispatch().iter().map(|key| key.task.0).collect::<Vec<_>>(),
            starts,
            "after {}",
            tasks[ends]
        );
    }
    bench
        .command(1000, &Command::Delete { job: first, tasks: Some(Ranges::from(vec![(2, 2)])), force: false })
        .unwrap();
    assert_eq!(jobs(&bench.dispatch()), [2]);
    bench.now_ms = 2_000_000;
    assert_eq!(jobs(&bench.dispatch()), [3]);
}

#[test]
fn a_queues_memory_limit_keeps_out_larger_requests_under_any_name() {
    let mut bench =
        Bench::with_hosts(&[(QUEUES, "[[queue]]\nname = 'q'\nlimits = { h_vmem = '100M' }")], &[("a", 4)]);
    ["m_mem_free=500M", "mem_free=500M", "h_rss=100M"].into_iter().for_each(|asks| _ = bench.ask(0, asks));
    assert_eq!(jobs(&bench.dispatch()), [3]);
    assert!(bench.why(JobId(1)).contains("its limit h_vmem is below the request"));
}
