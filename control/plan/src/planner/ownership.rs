//! Seeded histories of jobs, steps, preemptions and reservations. The checks share no code with the planner.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::{Index, select, subsequence};
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::testing::{Bench, topology};
use super::{Assume, verify};
use crate::hardware::Gpu;
use crate::record::failed;
use crate::steps::{self, Capacity, Gpus};
use crate::{Exit, NewJob, Record, Run, RunKey, TaskRange};

/// Each host with the threads of its cores and the types of its GPUs. It has two sockets of two cores, and a slot for each CPU.
const HOSTS: [(&str, u32, &str); 3] = [("a", 2, "xxyy"), ("b", 1, "yx"), ("c", 2, "")];
/// The reservation of `b` for the user `u1`, in milliseconds.
const BOOKED: std::ops::Range<i64> = 1_200_000..1_500_000;
const USERS: &str = "[[qos]]\nname = 'high'\npreempt = ['normal', 'low']\nper_user = { gpu = 4 }\n\
    [[qos]]\nname = 'normal'\npreempt = ['low']\n[[qos]]\nname = 'low'\npriority = 1";
const QUEUES: &str = "[[queue]]\nname = 'q'\n[[reservation]]\nname = 'r'\nhosts = ['b']\nusers = ['u1']\n\
    start = 1970-01-01T00:20:00Z\nend = 1970-01-01T00:25:00Z";

#[derive(Debug, Clone)]
enum Event {
    Submit { user: u32, asks: String, tasks: u64 },
    End(Index),
    EndEvicted(Index),
    StartStep { run: Index, tasks: u32, gpus_per_task: u32 },
    EndStep(Index),
}

fn event() -> impl Strategy<Value = Event> {
    let shape = select(vec![
        "",
        "-pe=smp:3",
        "-pe=mpi:2-9",
        "gpu=1",
        "--gres=2 --type=y",
        "-pe=mpi:3 --gpus-per-task=1",
        "-pe=mpi:4 --ntasks-per-gpu=2",
        "-pe=mpi:1-5 --gpus=5",
        "-pe=mpi:5 --gpus=3 --type=x",
        "-pe=mpi:5 --nodes=2-3",
        "-pe=smp:3 --gres=1 --near=1",
        "--gpus-per-socket=1 --sockets=2",
        "-pe=mpi:3 --threads=1",
        "-pe=smp:2 --ntasks-per-socket=1",
        "-binding=striding:2:2",
        "-binding=explicit:0,1",
        "excl=true --tmp=0",
    ]);
    let qos = select(vec!["qos=low", "qos=low", "", "qos=high"]);
    let extras = subsequence(vec!["h_rt=60", "h_vmem=5G", "reservation=r"], 0..3);
    let submit = (0..3u32, shape, qos, extras, 0..3u64).prop_map(|(user, shape, qos, extras, tasks)| {
        Event::Submit { user, asks: format!("{shape} {qos} {}", extras.join(" ")), tasks }
    });
    let step = (any::<Index>(), 1..3u32, 0..2u32);
    prop_oneof![
        6 => submit,
        2 => any::<Index>().prop_map(Event::End),
        3 => any::<Index>().prop_map(Event::EndEvicted),
        3 => step.prop_map(|(run, tasks, gpus_per_task)| Event::StartStep { run, tasks, gpus_per_task }),
        1 => any::<Index>().prop_map(Event::EndStep),
    ]
}

/// A live step.
struct Step {
    run: RunKey,
    parts: Vec<steps::Part>,
}

/// How often the histories have reached what they are about.
#[derive(Debug, Default)]
struct Coverage {
    preemptions: usize,
    in_reservation: usize,
    steps: usize,
}

struct History {
    bench: Bench,
    steps: Vec<Step>,
}

fn kinds_of(host: &str) -> &'static [u8] {
    HOSTS.iter().find(|(name, ..)| *name == host).unwrap().2.as_bytes()
}

impl History {
    fn new() -> History {
        let slots = HOSTS.map(|(name, threads, _)| (name, 4 * threads));
        let mut bench = Bench::with_hosts(&[("users.toml", USERS), ("queues.toml", QUEUES)], &slots);
        for (host, (_, threads, kinds)) in bench.hosts.values_mut().zip(HOSTS) {
            let gpu = |(place, kind): (usize, char)| Gpu {
                kind: kind.into(),
                node: Some((2 * place / kinds.len()) as u32),
                ..Gpu::default()
            };
            host.hardware.topology = topology(2, 2, threads);
            host.hardware.gpus = kinds.char_indices().map(gpu).collect();
        }
        History { bench, steps: Vec::new() }
    }

    fn pick(&self, index: Index, is_meant: impl Fn(&Run) -> bool) -> Option<RunKey> {
        let keys: Vec<_> =
            self.bench.queue.runs().filter(|(_, run)| is_meant(run)).map(|(key, _)| key).collect();
        (!keys.is_empty()).then(|| *index.get(&keys))
    }

    fn end(&mut self, key: RunKey) {
        let is_evicted = self.bench.queue.live(key).unwrap().1.evicting;
        let failed = if is_evicted { failed::RESCHEDULE } else { 0 };
        self.bench.end_with(key, &Exit { started_ms: Some(0), failed, ..Exit::default() });
        self.steps.retain(|step| step.run != key);
    }

    fn start_step(&mut self, key: RunKey, tasks: u32, gpus_per_task: u32) -> Option<()> {
        let shares = &self.bench.queue.live(key).unwrap().1.allocation.shares;
        let capacities = shares.iter().map(|share| Capacity {
            cpus: share.cpus.len() as u32,
            gpus: vec![String::new(); share.gpus().len()],
            memory_bytes: 0,
        });
        let held: Vec<_> =
            self.steps.iter().filter(|step| step.run == key).flat_map(|step| step.parts.clone()).collect();
        let gpus = if gpus_per_task > 0 { Gpus::PerTask(gpus_per_task) } else { Gpus::None };
        let need = steps::Need { gpus, ..steps::Need::new(tasks, 1, shares.len()) };
        let parts = steps::choose(&need, &capacities.collect::<Vec<_>>(), &held)?;
        self.steps.push(Step { run: key, parts });
        Some(())
    }

    fn play(&mut self, event: &Event, coverage: &mut Coverage) {
        self.bench.now_ms += 10_000;
        match event {
            Event::Submit { user, asks, tasks } => {
                let job = self.bench.job(*user, asks);
                self.bench.submit(NewJob { array: TaskRange::new(1, *tasks, 1), rerun: Some(true), ..job });
            }
            Event::End(index) => self.pick(*index, |_| true).into_iter().for_each(|key| self.end(key)),
            Event::EndEvicted(index) => {
                self.pick(*index, |run| run.evicting).into_iter().for_each(|key| self.end(key))
            }
            Event::StartStep { run, tasks, gpus_per_task } => {
                let started =
                    self.pick(*run, |_| true).and_then(|key| self.start_step(key, *tasks, *gpus_per_task));
                coverage.steps += usize::from(started.is_some());
            }
            Event::EndStep(index) if !self.steps.is_empty() => {
                _ = self.steps.remove(index.index(self.steps.len()))
            }
            Event::EndStep(_) => {}
        }
        for key in self.bench.dispatch() {
            coverage.in_reservation += usize::from(self.check_start(key));
        }
        self.check_owners();
    }

    /// Checks a new run against its request and the reservation. True if it is in the reservation.
    fn check_start(&self, key: RunKey) -> bool {
        let (job, run) = self.bench.queue.live(key).unwrap();
        let request = &job.new.request;
        let shares = &run.allocation.shares;
        let now_ms = self.bench.now_ms;
        let end_ms = run.allocation.duration_s.map_or(i64::MAX, |seconds| now_ms + 1000 * seconds as i64);
        let is_booked = request.hard.contains_key("reservation");
        if is_booked {
            assert!(job.new.owner == "u1" && BOOKED.contains(&now_ms) && end_ms <= BOOKED.end);
            assert!(shares.iter().all(|share| share.host == "b"));
        } else if shares.iter().any(|share| share.host == "b") {
            assert!(end_ms <= BOOKED.start || now_ms >= BOOKED.end);
        }
        assert!((request.slots().0..=request.slots().1).contains(&run.allocation.slots()));
        assert!(request.hosts.is_none_or(|hosts| (hosts.min..=hosts.max).contains(&(shares.len() as u32))));
        let asked = request.gpus.clone().unwrap_or_default();
        let all_gpus: usize = shares.iter().map(|share| share.gpus().len()).sum();
        assert!(asked.total.is_none_or(|total| total as usize == all_gpus));
        for share in shares {
            let kinds = kinds_of(&share.host);
            let cpus = self.bench.hosts[&share.host].slots;
            let gpus = share.gpus();
            let sockets: BTreeSet<u32> = gpus.iter().map(|gpu| 2 * gpu / kinds.len() as u32).collect();
            let exact = [
                asked.per_host,
                asked.per_task.map(|each| each * share.slots),
                asked.tasks_per_gpu.map(|each| share.slots / each),
                request.is_exclusive().then_some(kinds.len() as u32),
                request.amount("gpu").map(|count| count as u32),
            ];
            assert!(exact.into_iter().flatten().all(|count| count as usize == gpus.len()));
            assert!(request.gpus.is_none() || !gpus.is_empty());
            assert!(
                asked
                    .kind
                    .iter()
                    .all(|kind| gpus.iter().all(|gpu| kinds[*gpu as usize] == kind.as_bytes()[0]))
            );
            assert!(asked.per_socket.is_none() || sockets.len() == 2);
            assert!(!asked.must_be_near || share.cpus.iter().all(|cpu| sockets.contains(&(2 * cpu / cpus))));
            let threads = if request.cores.threads_per_core.is_some() { cpus / 4 } else { 1 };
            let expected = if request.is_exclusive() { cpus } else { share.slots * threads };
            assert!(request.cores.binding.is_some() || share.cpus.len() == expected as usize);
        }
        is_booked
    }

    fn check_owners(&self) {
        let mut taken = BTreeSet::new();
        let mut memory: BTreeMap<&str, u64> = BTreeMap::new();
        for (key, run) in self.bench.queue.runs() {
            for share in &run.allocation.shares {
                let host = &self.bench.hosts[&share.host];
                for cpu in &share.cpus {
                    assert!(
                        *cpu < host.slots && taken.insert((&share.host, "CPU", *cpu)),
                        "CPU {cpu} of {key}"
                    );
                }
                for gpu in share.gpus() {
                    let exists = (*gpu as usize) < host.hardware.gpus.len();
                    assert!(exists && taken.insert((&share.host, "GPU", *gpu)), "GPU {gpu} of {key}");
                }
                let asked = self.bench.queue.jobs[&key.job].new.request.amount("h_vmem").unwrap_or(0);
                *memory.entry(&share.host).or_default() += asked * u64::from(share.slots);
                assert!(memory[share.host.as_str()] <= host.memory_bytes);
            }
            if let Some(by) = run.preempted_by.and_then(|job| self.bench.queue.jobs.get(&job)) {
                let rank =
                    |qos: Option<&str>| [Some("low"), None, Some("high")].iter().position(|one| *one == qos);
                assert!(rank(run.allocation.qos.as_deref()) < rank(by.new.request.text("qos")));
            }
        }
        // Each unit of a step is one of its job's, and no other step has it.
        for step in &self.steps {
            for part in &step.parts {
                let share = &self.bench.queue.live(step.run).unwrap().1.allocation.shares[part.host];
                let cpus = part.cpus.iter().map(|place| (&share.host, "CPU", share.cpus[place as usize]));
                let gpus = part.gpus.iter().map(|place| (&share.host, "GPU", share.gpus()[place as usize]));
                assert!(cpus.chain(gpus).all(|unit| taken.remove(&unit)), "a step of {}", step.run);
            }
        }
    }

    /// Runs all jobs to their ends. Then a job must get each CPU and each GPU.
    fn check_that_nothing_is_lost(&mut self) {
        self.bench.now_ms = self.bench.now_ms.max(BOOKED.end);
        self.bench.dispatch();
        while let Some(key) = { self.bench.queue.runs().map(|(key, _)| key).next() } {
            self.end(key);
            self.bench.dispatch();
            self.check_owners();
        }
        for job in self.bench.queue.jobs.values() {
            assert!(!verify(self.bench.world(), &job.new, Assume::Idle).is_empty(), "{job:?}");
        }
        (0..20).for_each(|place| _ = self.bench.ask(3, if place < 6 { "gpu=1" } else { "" }));
        assert_eq!(self.bench.dispatch().len(), 20);
        self.check_owners();
    }
}

mod slow {
    use super::*;

    #[test]
    fn no_cpu_or_gpu_has_two_owners_or_is_lost() {
        let config = ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() };
        let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
        let coverage = std::cell::RefCell::new(Coverage::default());
        let outcome = runner.run(&prop::collection::vec(event(), 0..90), |events| {
            let coverage = &mut *coverage.borrow_mut();
            let mut history = History::new();
            events.iter().for_each(|event| history.play(event, coverage));
            history.check_that_nothing_is_lost();
            let records = history.bench.records.iter();
            coverage.preemptions +=
                records.filter(|record| matches!(record, Record::Preempted { .. })).count();
            Ok(())
        });
        outcome.unwrap();
        let coverage = coverage.into_inner();
        assert!(
            coverage.preemptions > 100 && coverage.in_reservation > 10 && coverage.steps > 100,
            "{coverage:?}"
        );
    }
}
