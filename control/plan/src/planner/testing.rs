//! A queue with settings and hosts, for the tests of this crate and those above it, and for the benchmark.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::hosts::ARCH;
use crate::config::settings::Settings;
use crate::config::testing::parse;
use crate::planner::{self, Groups, Host, World};
use crate::request::Parallel;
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
        World {
            queue,
            settings,
            hosts,
            vms,
            groups,
            now_ms: *now_ms,
            cluster_version: files::version::PROGRAM,
        }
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
    /// `-pe=NAME:SLOTS`.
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
                _ => request.hard.extend([self.settings.parse_request(key, value).unwrap()]),
            }
        }
        let new = job(self.queue.accepted.first_gap(1), 1000 + user, &format!("u{user}"));
        NewJob { request: Arc::new(request), ..new }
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

/// A job without requests.
pub fn job(id: u64, uid: u32, owner: &str) -> NewJob {
    NewJob {
        id: JobId(id),
        name: format!("job{id}"),
        owner: owner.into(),
        uid,
        group: "staff".into(),
        submitted_ms: 0,
        array: None,
        omitted: Default::default(),
        task_limit: 0,
        priority: 0,
        rerun: None,
        hold: false,
        account: "sge".into(),
        digest: "0".repeat(64),
        system_hold: false,
        request: Arc::default(),
        waits: Default::default(),
        notes: Default::default(),
        overrides: None,
        slurm: None,
        first_task_number: None,
        has_dialect: false,
    }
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
