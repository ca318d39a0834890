//! A queue with settings and hosts, for the tests of this crate and those above it, and for the benchmark.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::hosts::ARCH;
use crate::config::resources::Value;
use crate::config::settings::Settings;
use crate::config::testing::parse;
use crate::constraint::Constraint;
use crate::hardware::{Cpu, Topology};
use crate::planner::{self, Groups, Host, World};
use crate::request::{Binding, HostCount, Parallel};
use crate::{
    Actor, Command, Effect, Exit, JobId, NewJob, Queue, Record, Refusal, Request, RunKey, TaskRange,
};

/// A job of the user `ann`.
pub fn new_job(id: u64, array: Option<TaskRange>) -> NewJob {
    NewJob { array, ..job(id, 1000, "ann") }
}

/// A queue that a test drives as the master would.
pub struct Bench {
    /// The queue.
    pub queue: Queue,
    /// The settings.
    pub settings: Settings,
    /// The hosts, by name.
    pub hosts: BTreeMap<String, Host>,
    /// What the VMs take from the hosts.
    pub vms: Vec<planner::Tenant>,
    /// The users' Unix groups.
    pub groups: Groups,
    /// The simulated time.
    pub now_ms: i64,
    /// All records applied so far.
    pub records: Vec<Record>,
}

impl Bench {
    /// Stock settings with some files replaced, and hosts with their slots.
    pub fn with_hosts(files: &[(&str, &str)], hosts: &[(&str, u32)]) -> Bench {
        Bench {
            queue: Queue::default(),
            settings: parse(files).unwrap(),
            hosts: hosts.iter().map(|(name, slots)| ((*name).to_owned(), host(*slots))).collect(),
            groups: (1000..1010).map(|uid| (uid, Vec::new())).collect(),
            vms: Vec::new(),
            now_ms: 1_000_000,
            records: Vec::new(),
        }
    }

    /// The planner's input.
    pub fn world(&self) -> World<'_> {
        let Bench { queue, settings, hosts, vms, groups, now_ms, .. } = self;
        World { queue, settings, hosts, vms, groups, now_ms: *now_ms }
    }

    /// Applies a record, and panics if it contradicts the queue.
    pub fn apply(&mut self, record: Record) -> Vec<Effect> {
        let effects = self.queue.apply(&record).unwrap();
        self.records.push(record);
        effects
    }

    /// Accepts a job, and panics if its number is used.
    pub fn submit(&mut self, new: NewJob) -> JobId {
        let id = new.id;
        self.apply(self.queue.submit(new).unwrap());
        id
    }

    /// The next job of the user `u0`, `u1` and so on. `asks` has words such as `h_rt=60`, `-q=NAME`, `-P=NAME` and
    /// `-pe=NAME:SLOTS`. A word that begins with `--` is one of Slurm's options, and makes it a Slurm job.
    pub fn job(&self, user: u32, asks: &str) -> NewJob {
        let mut request = Request::default();
        for (key, value) in asks.split_whitespace().map(|word| word.split_once('=').unwrap()) {
            match (key, value.split_once(':')) {
                ("-q", _) => request.queues.push(value.into()),
                ("-P", _) => request.project = Some(value.into()),
                ("-pe", Some((name, slots))) => {
                    let (min, max) = slots.split_once('-').unwrap_or((slots, slots));
                    request.parallel = Some(Parallel::new(name, min.parse().unwrap(), max.parse().unwrap()));
                }
                ("-binding", _) => {
                    request.cores.binding = Some(Binding::parse(&value.replace('+', " ")).unwrap())
                }
                ("-C", _) => request.any_of = Some(Constraint::parse(value).unwrap()),
                _ if key.starts_with("--") => set_slurm_option(&mut request, &key[2..], value),
                _ => request.hard.extend([self.settings.parse_request(key, value).unwrap()]),
            }
        }
        let new = job(self.queue.accepted.first_gap(1), 1000 + user, &format!("u{user}"));
        let is_slurm = asks.contains("--");
        NewJob {
            request: Arc::new(request),
            slurm: is_slurm.then(Box::default),
            rerun: is_slurm.then_some(true),
            ..new
        }
    }

    /// Submits [`Bench::job`].
    pub fn ask(&mut self, user: u32, asks: &str) -> JobId {
        self.submit(self.job(user, asks))
    }

    /// Applies a plan and the interventions, and returns the new runs.
    pub fn dispatch(&mut self) -> Vec<RunKey> {
        let mut keys = Vec::new();
        for record in planner::plan(self.world()) {
            if let Record::Dispatched { key, .. } = record {
                keys.push(key);
            }
            self.apply(record);
        }
        for record in planner::interventions(self.world()) {
            self.apply(record);
        }
        keys
    }

    /// Reports the same end from all hosts of a run.
    pub fn end_with(&mut self, key: RunKey, exit: &Exit) {
        let hosts: Vec<String> = self.queue.live(key).unwrap().1.hosts().map(str::to_owned).collect();
        for host in hosts {
            let mut record = self.queue.report_ended(key, &host, exit.clone()).unwrap();
            if let Record::Ended { half_life_s, .. } = &mut record {
                *half_life_s = self.settings.policy.half_life.as_secs();
            }
            self.apply(record);
        }
    }

    /// Ends a run now, with this exit status.
    pub fn end(&mut self, key: RunKey, exit_status: i32) {
        let started_ms = Some(self.queue.live(key).unwrap().1.since_ms);
        self.end_with(key, &Exit { started_ms, ended_ms: self.now_ms, exit_status, ..Exit::default() });
    }

    /// Decides and applies a user's command.
    pub fn command(&mut self, uid: u32, command: &Command) -> Result<Vec<Effect>, Refusal> {
        let actor = Actor::new(uid, format!("u{}", uid % 1000), &self.settings, 0);
        Ok(self.apply(self.queue.decide(command, &actor, &self.settings, self.now_ms)?))
    }

    /// The reasons why a job waits, in one line.
    pub fn why(&self, job: JobId) -> String {
        planner::explain(self.world(), &self.queue.jobs[&job], |ms| ms.to_string()).join("; ")
    }
}

fn set_slurm_option(request: &mut Request, name: &str, value: &str) {
    let number = value.parse().ok();
    match name {
        "qos" => request.qos = Some(value.into()),
        "reservation" => request.reservation = Some(value.into()),
        "tmp" => request.tmp_bytes = value.parse().unwrap(),
        "nodelist" => request.required_hosts = value.split(',').map(Into::into).collect(),
        "exclusive" => request.excludes_other_users = true,
        "mem" => {
            request.per_host.insert("h_vmem".into());
            request.hard.insert("h_vmem".into(), Value::Amount(value.parse::<u64>().unwrap() << 30));
        }
        "nodes" => {
            let (min, max) = value.split_once('-').unwrap_or((value, value));
            request.hosts = Some(HostCount { min: min.parse().unwrap(), max: max.parse().unwrap() });
        }
        "cpus-per-task" => request.parallel.as_mut().unwrap().multiple = value.parse().unwrap(),
        "slots-per-node" => request.parallel.as_mut().unwrap().per_host = number,
        "sockets" => request.cores.sockets_per_host = number,
        "threads" => request.cores.threads_per_core = number,
        "ntasks-per-socket" => request.cores.tasks_per_socket = number,
        "ntasks-per-core" => request.cores.tasks_per_core = number,
        _ => {
            let gpus = request.gpus.get_or_insert_default();
            match name {
                "type" => gpus.kind = Some(value.into()),
                "gpus" => gpus.total = number,
                "gres" => gpus.per_host = number,
                "gpus-per-socket" => gpus.per_socket = number,
                "gpus-per-task" => gpus.per_task = number,
                "ntasks-per-gpu" => gpus.tasks_per_gpu = number,
                "cpus-per-gpu" => gpus.cpus_per_gpu = number,
                "mem-per-gpu" => gpus.bytes_per_gpu = value.parse().ok(),
                "near" => gpus.must_be_near = true,
                _ => panic!("there is no option --{name}"),
            }
        }
    }
}

/// CPUs with one NUMA node for each socket. The threads of a core have adjacent numbers.
pub fn topology(sockets: u32, cores_per_socket: u32, threads_per_core: u32) -> Topology {
    let cpu = |id: u32| {
        let core = id / threads_per_core;
        Cpu { id, core, socket: core / cores_per_socket, node: core / cores_per_socket }
    };
    Topology::new(&Vec::from_iter((0..sockets * cores_per_socket * threads_per_core).map(cpu)))
}

/// A job without requests.
pub fn job(id: u64, uid: u32, owner: &str) -> NewJob {
    NewJob::plain(id, uid, owner)
}

/// An idle host with one core and 4 GiB for each slot.
pub fn host(slots: u32) -> Host {
    let memory_bytes = u64::from(slots) << 32;
    let arch = ARCH.into();
    Host {
        slots,
        up: true,
        arch,
        cores: slots,
        memory_bytes,
        available_bytes: memory_bytes,
        ..Host::default()
    }
}
