//! A month of a department's jobs, on eight hosts with four GPUs each and two without.
//!
//! For comparison, the same jobs come from `qsub` and ask for an ordinary consumable. The planner then spreads them over
//! the emptiest hosts. `--no-capture` shows the report.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use fastrand::Rng;

use super::testing::Bench;
use crate::RunKey;

const HOUR_MS: i64 = 3_600_000;
const MONTH_MS: i64 = 30 * 24 * HOUR_MS;
const GPU_HOSTS: u32 = 8;

/// A user, who keeps some jobs waiting at all times.
struct User {
    habit: &'static str,
    shares: u32,
    waiting: usize,
    /// The GPUs, slots and most hours of each kind of job.
    jobs: &'static [(u32, u32, i64)],
}

const USERS: [User; 6] = [
    User { habit: "sweeps", shares: 100, waiting: 12, jobs: &[(1, 4, 6)] },
    User { habit: "whole hosts", shares: 100, waiting: 2, jobs: &[(4, 24, 16)] },
    User { habit: "two hosts", shares: 200, waiting: 2, jobs: &[(8, 32, 16), (4, 16, 8)] },
    User { habit: "mixed", shares: 100, waiting: 4, jobs: &[(1, 8, 4), (2, 8, 12), (4, 16, 12)] },
    User { habit: "pairs", shares: 100, waiting: 4, jobs: &[(2, 12, 10)] },
    // This one submits every hour instead.
    User { habit: "no GPUs", shares: 100, waiting: 0, jobs: &[(0, 8, 10), (0, 16, 8), (0, 24, 4)] },
];

struct Month {
    bench: Bench,
    is_packed: bool,
    random: Rng,
    /// By job: its user, its GPUs and its real duration.
    jobs: BTreeMap<u64, (usize, u32, i64)>,
    ends: BTreeMap<(i64, RunKey), usize>,
    gpu_ms: [i64; USERS.len()],
    /// By the new weights.
    billed: [f64; USERS.len()],
}

impl Month {
    fn new(is_packed: bool, policy: &str) -> Month {
        let name = if is_packed { "gpu" } else { "card" };
        let mut hosts = String::from("[[resource]]\nname = 'card'\nper = 'host'\n");
        hosts.extend(
            (0..GPU_HOSTS).map(|host| format!("[[host]]\nname = 'g{host}'\nresources = {{ {name} = 4 }}\n")),
        );
        let of_user = |(number, user): (usize, &User)| {
            format!("[[user]]\nname = 'u{number}'\nshares = {}\n", user.shares)
        };
        let users: String = USERS.iter().enumerate().map(of_user).collect();

        let names: Vec<String> =
            (0..GPU_HOSTS).map(|host| format!("g{host}")).chain(["c0".into(), "c1".into()]).collect();
        let slots: Vec<(&str, u32)> = names.iter().map(|name| (name.as_str(), 32)).collect();
        let files = [("hosts.toml", hosts.as_str()), ("users.toml", &users), ("scheduler.toml", policy)];
        let bench = Bench { now_ms: 0, ..Bench::with_hosts(&files, &slots) };
        let (jobs, ends, gpu_ms, billed) = Default::default();
        Month { bench, is_packed, random: Rng::with_seed(1), jobs, ends, gpu_ms, billed }
    }

    fn submit(&mut self, user: usize) {
        let kinds = USERS[user].jobs;
        let (gpus, slots, hours) = kinds[self.random.usize(..kinds.len())];
        let hosts = gpus.div_ceil(4).max(1);
        let mut asks = format!("h_rt={} -pe=mpi:{slots} --slots-per-node={}", hours * 3600, slots / hosts);
        if gpus > 0 {
            asks += &format!(" {}={}", if self.is_packed { "--gres" } else { "card" }, gpus / hosts);
        }
        let mut new = self.bench.job(user as u32, &asks);
        new.submitted_ms = self.bench.now_ms;
        new.slurm.take_if(|_| !self.is_packed);
        // Users ask for more time than they need.
        let lasts_ms = self.random.i64(hours * HOUR_MS / 4..hours * HOUR_MS);
        self.jobs.insert(self.bench.submit(new).0, (user, gpus, lasts_ms));
    }

    fn plan(&mut self) {
        for (user, habits) in USERS.iter().enumerate() {
            let jobs = self.bench.queue.jobs.values();
            let waiting =
                jobs.filter(|job| job.runs.is_empty() && self.jobs[&job.new.id.0].0 == user).count();
            (waiting..habits.waiting).for_each(|_| self.submit(user));
        }
        for key in self.bench.dispatch() {
            let (user, gpus, lasts_ms) = self.jobs[&key.job.0];
            let within_ms = lasts_ms.min(MONTH_MS - self.bench.now_ms);
            let slots = self.bench.queue.live(key).unwrap().1.allocation.slots();
            self.gpu_ms[user] += i64::from(gpus) * within_ms;
            self.billed[user] += f64::from(slots + 32 * gpus) * within_ms as f64;
            self.ends.insert((self.bench.now_ms + lasts_ms, key), user);
        }
    }

    fn run(mut self) -> Month {
        for hour in 0..MONTH_MS / HOUR_MS {
            while let Some(end) = self.ends.first_entry().filter(|end| end.key().0 <= hour * HOUR_MS) {
                let ((at_ms, key), _) = end.remove_entry();
                self.bench.now_ms = at_ms;
                self.bench.end(key, 0);
                self.plan();
            }
            self.bench.now_ms = hour * HOUR_MS;
            self.submit(USERS.len() - 1);
            self.plan();
            self.bench.records.clear();
        }
        self
    }

    /// The part of all GPU hours that was used. Jobs have waited at all times.
    fn use_of_gpus(&self) -> f64 {
        self.gpu_ms.iter().sum::<i64>() as f64 / (MONTH_MS * i64::from(GPU_HOSTS * 4)) as f64
    }

    /// What each busy user has got, as a multiple of what is due.
    fn of_due(&self) -> Vec<f64> {
        let busy = || USERS.iter().zip(self.billed).filter(|(user, _)| user.waiting > 0);
        let per_share = busy().map(|(_, billed)| billed).sum::<f64>()
            / busy().map(|(user, _)| f64::from(user.shares)).sum::<f64>();
        busy().map(|(user, billed)| billed / f64::from(user.shares) / per_share).collect()
    }

    fn report(&self, name: &str) {
        println!("{name}: {} jobs, {:.1} % of the GPU hours", self.jobs.len(), 100.0 * self.use_of_gpus());
        for ((user, gpu_ms), of_due) in USERS.iter().zip(self.gpu_ms).zip(self.of_due()) {
            println!("  {:12} {:6} GPU hours, {of_due:.2} of its share", user.habit, gpu_ms / HOUR_MS);
        }
    }
}

#[test]
fn a_month_of_a_department() {
    let in_order = "fair_share_tickets = 0";
    Month::new(false, in_order).run().report("spread, in the order of submission");
    Month::new(true, in_order).run().report("packed, in the order of submission");
    let new = Month::new(true, "").run();
    new.report("packed, with fair share");
    assert!(new.use_of_gpus() > 0.9);
    assert!(new.of_due().iter().all(|part| (0.9..1.1).contains(part)));
}
