//! A queue with settings and hosts, for tests of the decisions.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;

use super::planner::{self, Groups, Host, World};
use super::request::Parallel;
use super::{
    Actor, Command, Effect, Exit, JobId, NewJob, Queue, Record, Refusal, Request, RunKey, TaskRange,
};
use crate::config::settings::{self, Settings};

pub(crate) fn new_job(id: u64, array: Option<TaskRange>) -> NewJob {
    NewJob { array, ..crate::synthetic::job(id, 1000, "ann") }
}

pub(crate) fn host(slots: u32) -> Host {
    crate::synthetic::host(slots)
}

pub(crate) struct Bench {
    pub queue: Queue,
    pub settings: Settings,
    pub hosts: BTreeMap<String, Host>,
    pub vms: Vec<planner::Tenant>,
    pub groups: Groups,
    pub now_ms: i64,
    pub records: Vec<Record>,
}

impl Bench {
    /// Stock settings with some files replaced, and hosts with their slots.
    pub fn with_hosts(files: &[(&str, &str)], hosts: &[(&str, u32)]) -> Bench {
        Bench {
            queue: Queue::default(),
            settings: settings::tests::parse(files).unwrap(),
            hosts: hosts.iter().map(|(name, slots)| ((*name).to_owned(), host(*slots))).collect(),
            groups: (1000..1010).map(|uid| (uid, Vec::new())).collect(),
            vms: Vec::new(),
            now_ms: 1_000_000,
            records: Vec::new(),
        }
    }

    pub fn world(&self) -> World<'_> {
        let Bench { queue, settings, hosts, vms, groups, now_ms, .. } = self;
        World { queue, settings, hosts, vms, groups, now_ms: *now_ms }
    }

    pub fn apply(&mut self, record: Record) -> Vec<Effect> {
        let effects = self.queue.apply(&record).unwrap();
        self.records.push(record);
        effects
    }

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
        let new = crate::synthetic::job(self.queue.accepted.first_gap(1), 1000 + user, &format!("u{user}"));
        NewJob { request: Arc::new(request), ..new }
    }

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

    pub fn end(&mut self, key: RunKey, exit_status: i32) {
        let started_ms = Some(self.queue.live(key).unwrap().1.since_ms);
        self.end_with(key, &Exit { started_ms, ended_ms: self.now_ms, exit_status, ..Exit::default() });
    }

    pub fn command(&mut self, uid: u32, command: &Command) -> Result<Vec<Effect>, Refusal> {
        let actor = Actor::new(uid, format!("u{}", uid % 1000), &self.settings, 0);
        Ok(self.apply(self.queue.decide(command, &actor, &self.settings, self.now_ms)?))
    }

    pub fn why(&self, job: JobId) -> String {
        planner::explain(self.world(), &self.queue.jobs[&job], |ms| ms.to_string()).join("; ")
    }
}
