//! The planner's guarantees, on random clusters and histories. The checks share no code with the planner.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::{Index, select, subsequence};

use super::plan;
use crate::planner::testing::Bench;
use crate::{Command, NewJob, Queue, Record, Switch, TaskRange};

const HOSTS: [&str; 3] = ["a", "b", "c"];

#[derive(Debug, Clone)]
struct Shape {
    slots: [u32; 3],
    gpus: u64,
    licences: u64,
    max_running: u32,
    max_slots: u32,
    tickets: u32,
    reservations: u32,
}

#[derive(Debug, Clone)]
enum Step {
    Submit { user: u32, asks: String, tasks: u64, priority: i32 },
    End(Index),
    Disable(&'static str, &'static str, bool),
    Plan,
}

fn shape() -> impl Strategy<Value = Shape> {
    ([1..7u32, 1..7u32, 1..7u32], 0..4u64, 0..4u64, 0..6u32, 0..10u32, 0..2u32, 0..4u32).prop_map(
        |(slots, gpus, licences, max_running, max_slots, tickets, reservations)| Shape {
            slots,
            gpus,
            licences,
            max_running,
            max_slots,
            tickets,
            reservations,
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let width = select(vec![
        "",
        "",
        "",
        "-pe=smp:2",
        "-pe=smp:1-4",
        "-pe=mpi:5",
        "-pe=mpi:2-9",
        "-pe=rr:4",
        "-pe=two:4",
    ]);
    let extras = [
        "h_vmem=3G",
        "mem_free=6G",
        "gpu=1",
        "lic=1",
        "token=1",
        "excl=true",
        "h_rt=50",
        "h_rt=500",
        "-q=nice",
        "h=a|b",
    ];
    let submit = (0..3u32, width, subsequence(extras.to_vec(), 0..3), 0..4u64, -1..1i32).prop_map(
        |(user, width, extras, tasks, priority)| Step::Submit {
            user,
            asks: format!("{width} {}", extras.join(" ")),
            tasks,
            priority,
        },
    );
    let disable = (select(vec!["own", "nice"]), select(HOSTS.to_vec()), any::<bool>());
    prop_oneof![
        6 => submit,
        3 => any::<Index>().prop_map(Step::End),
        1 => disable.prop_map(|(queue, host, on)| Step::Disable(queue, host, on)),
        3 => Just(Step::Plan),
    ]
}

fn bench(shape: &Shape) -> Bench {
    let Shape { gpus, licences, max_running, max_slots, tickets, reservations, .. } = shape;
    let queues = "[[queue]]\nname = 'own'\nhosts = ['a', 'b']\nuser_lists = ['owners']\nsubordinates = ['nice']\nlimits = { h_rt = 100 }\n\
                  [[queue]]\nname = 'nice'\nslots = 3\nmax_slots_per_user = 6\n\
                  [[parallel_environment]]\nname = 'rr'\nallocation_rule = '$round_robin'\nslots = 4\n\
                  [[parallel_environment]]\nname = 'two'\nallocation_rule = 2";
    let hosts = format!(
        "[[host]]\nname = 'a'\nresources = {{ gpu = {gpus} }}\n[[resource]]\nname = 'lic'\nper = 'host'\ntotal = {licences}\n\
         [[resource]]\nname = 'token'\nper = 'slot'\ntotal = 5"
    );
    let policy = format!(
        "max_running_per_user = {max_running}\nmax_slots_per_user = {max_slots}\nreservations = {reservations}\n\
         functional_tickets = {tickets}\nfair_share_tickets = {tickets}"
    );
    let users = "[[access_list]]\nname = 'owners'\nentries = ['u0', 'u1']";
    let files =
        [("queues.toml", queues), ("hosts.toml", &hosts), ("scheduler.toml", &policy), ("users.toml", users)];
    Bench::with_hosts(&files, &HOSTS.into_iter().zip(shape.slots).collect::<Vec<_>>())
}

/// Adds up what the runs have requested, and compares it with every capacity and limit.
fn check(bench: &Bench, shape: &Shape) {
    let or_none = |limit: u32| if limit == 0 { u64::MAX } else { limit.into() };
    let (mut sums, mut gpus) = (BTreeMap::<String, u64>::new(), BTreeSet::new());
    let mut count = |what: String, amount: u64, most: u64| {
        let sum = sums.entry(what.clone()).or_default();
        *sum += amount;
        assert!(*sum <= most, "{what}: {sum} of {most}");
    };
    for (key, run) in bench.queue.runs() {
        let (new, allocation) = (&bench.queue.jobs[&key.job].new, &run.allocation);
        let (user, total, asked) =
            (&new.owner, u64::from(allocation.slots()), |name| new.request.amount(name).unwrap_or(0));
        assert!((new.request.slots().0..=new.request.slots().1).contains(&allocation.slots()));
        count(format!("runs of {user}"), 1, or_none(shape.max_running));
        count(format!("slots of {user}"), total, or_none(shape.max_slots));
        count("slots of rr".into(), if allocation.parallel.as_deref() == Some("rr") { total } else { 0 }, 4);
        for share in &allocation.shares {
            let (host, slots, capacity) = (&share.host, u64::from(share.slots), &bench.hosts[&share.host]);
            if share.queue == "own" {
                assert!(user != "u2" && host != "c" && asked("h_rt") <= 100 && new.request.queues.is_empty());
                count(format!("own@{host}"), slots, capacity.slots.into());
            } else {
                count(format!("nice@{host}"), slots, 3);
                count(format!("nice slots of {user}"), slots, 6);
            }
            assert!(host != "c" || !new.request.hard.contains_key("hostname"));
            count(
                format!("memory of {host}"),
                slots * asked("h_vmem").max(asked("mem_free")),
                capacity.memory_bytes,
            );
            count(format!("GPUs of {host}"), asked("gpu"), if host == "a" { shape.gpus } else { 0 });
            count("licences".into(), asked("lic"), shape.licences);
            count("tokens".into(), slots * asked("token"), 5);
            let numbers = share.devices.get("gpu").cloned().unwrap_or_default();
            assert!(
                numbers.len() as u64 == asked("gpu")
                    && numbers.iter().all(|n| u64::from(*n) < shape.gpus && gpus.insert(*n))
            );
            if run.suspension.is_none() {
                let all = capacity.slots.max(3).into();
                count(
                    format!("busy slots of {host}"),
                    if new.request.is_exclusive() { all } else { slots },
                    all,
                );
            }
        }
    }
}

fn play(shape: &Shape, steps: &[Step], mut before_plan: impl FnMut(&Bench)) -> Bench {
    let (mut bench, mut disabled) = (bench(shape), BTreeSet::new());
    for step in steps.iter().chain([&Step::Plan]) {
        bench.now_ms += 1000;
        match step {
            Step::Submit { user, asks, tasks, priority } => {
                bench.submit(NewJob {
                    array: TaskRange::new(1, *tasks, 1),
                    priority: *priority,
                    ..bench.job(*user, asks)
                });
            }
            Step::End(index) => {
                let keys: Vec<_> = bench.queue.runs().map(|(key, _)| key).collect();
                if !keys.is_empty() {
                    bench.end(*index.get(&keys), 0);
                }
            }
            Step::Disable(queue, host, on) => {
                let switch = Command::Switch {
                    queue: (*queue).into(),
                    host: Some((*host).into()),
                    switch: Switch::Disabled(*on),
                };
                bench.command(0, &switch).unwrap();
                _ = if *on { disabled.insert((*queue, *host)) } else { disabled.remove(&(*queue, *host)) };
            }
            Step::Plan => {
                before_plan(&bench);
                for key in bench.dispatch() {
                    let shares = &bench.queue.live(key).unwrap().1.allocation.shares;
                    assert!(
                        shares
                            .iter()
                            .all(|share| !disabled.contains(&(share.queue.as_str(), share.host.as_str())))
                    );
                }
                check(&bench, shape);
            }
        }
    }
    bench
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_capacity_or_limit_is_exceeded(shape in shape(), steps in prop::collection::vec(step(), 0..80)) {
        play(&shape, &steps, |_| {});
    }

    /// The second queue is replayed from JSON, as by a standby.
    #[test]
    fn the_same_state_gives_the_same_plan(shape in shape(), steps in prop::collection::vec(step(), 0..50)) {
        play(&shape, &steps, |bench| {
            let mut replayed = Queue::default();
            for record in &bench.records {
                replayed.apply(&serde_json::from_str::<Record>(&serde_json::to_string(record).unwrap()).unwrap()).unwrap();
            }
            assert_eq!(plan(super::World { queue: &replayed, ..bench.world() }), plan(bench.world()));
        });
    }

    #[test]
    fn every_job_that_fits_an_idle_cluster_runs_in_the_end(shape in shape(), steps in prop::collection::vec(step(), 0..50)) {
        let mut bench = play(&shape, &steps, |_| {});
        while let Some(key) = { bench.dispatch(); bench.queue.runs().map(|(key, _)| key).next() } {
            bench.end(key, 0);
        }
        for job in bench.queue.jobs.values() {
            prop_assert!(!super::verify(bench.world(), &job.new, super::Assume::Present).is_empty(), "{job:?}");
        }
    }
}
