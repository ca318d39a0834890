//! Tests of packing, of requests for parts of hosts, and of what fair share and budgets count.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use super::testing::{Bench, topology};
use super::why_waiting;
use crate::config::testing::parse;
use crate::hardware::Gpu;
use crate::{Allocation, Command, JobId, NewJob, Refusal, RunKey};

const TWO_GPU_HOSTS: &str =
    "[[host]]\nname = 'a'\nresources = { gpu = 4 }\n[[host]]\nname = 'b'\nresources = { gpu = 4 }";
const HOUR_MS: i64 = 3_600_000;

fn department(users: &str, policy: &str) -> Bench {
    let files = [("hosts.toml", TWO_GPU_HOSTS), ("users.toml", users), ("scheduler.toml", policy)];
    Bench::with_hosts(&files, &[("a", 8), ("b", 8)])
}

/// Submits a job, which must start alone.
fn start(bench: &mut Bench, user: u32, asks: &str) -> (RunKey, Allocation) {
    let job = bench.ask(user, asks);
    let keys = bench.dispatch();
    assert_eq!(Vec::from_iter(keys.iter().map(|key| key.job)), [job], "{asks}");
    (keys[0], bench.queue.live(keys[0]).unwrap().1.allocation.clone())
}

fn hosts_of(bench: &mut Bench, user: u32, asks: &str) -> String {
    start(bench, user, asks).1.shares.iter().map(|share| share.host.as_str()).collect()
}

fn run_for_an_hour(bench: &mut Bench, user: u32, asks: &str) {
    let (key, _) = start(bench, user, asks);
    bench.now_ms += HOUR_MS;
    bench.end(key, 0);
}

/// The job that goes first, of two that each need all GPUs.
fn first_of(bench: &mut Bench, rivals: [(u32, &str); 2]) -> usize {
    let jobs = rivals.map(|(user, asks)| bench.ask(user, &format!("-pe=mpi:2 --gpus=8 {asks}")));
    let started = bench.dispatch();
    jobs.iter().position(|job| *job == started[0].job).unwrap()
}

#[test]
fn small_jobs_leave_a_host_free() {
    for asks in ["--gres=1", "gpu=1", "--tmp=0"] {
        let mut bench = department("", "");
        assert_eq!([0; 4].map(|user| hosts_of(&mut bench, user, asks)), ["a"; 4], "{asks}");
        assert_eq!(hosts_of(&mut bench, 1, "-pe=smp:8 --gres=4"), "b");
    }
}

#[test]
fn grid_engines_jobs_take_the_emptiest_host_after_seq_no() {
    let mut bench = Bench::with_hosts(&[], &[("a", 8), ("b", 8)]);
    assert_eq!([0; 4].map(|user| hosts_of(&mut bench, user, "")).concat(), "abab");
    let queues =
        "[[queue]]\nname = 'x'\nhosts = ['a']\nseq_no = 2\n[[queue]]\nname = 'y'\nhosts = ['b']\nseq_no = 1";
    let mut bench = Bench::with_hosts(&[("queues.toml", queues)], &[("a", 8), ("b", 8)]);
    assert_eq!(["-q=x", "--tmp=0"].map(|asks| hosts_of(&mut bench, 0, asks)).concat(), "ab");
}

#[test]
fn jobs_without_gpus_leave_what_the_gpus_need() {
    for asks in ["-pe=smp:2 --tmp=0", "-pe=smp:2", "--mem=8"] {
        let mut bench = department("", "");
        assert_eq!(hosts_of(&mut bench, 0, "-pe=smp:8 --gres=1"), "a");
        bench.hosts.insert("c".into(), super::testing::host(2));
        assert_eq!(hosts_of(&mut bench, 0, asks), "c", "{asks}");
        let mut bench = department("", "");
        assert_eq!(hosts_of(&mut bench, 0, "--gres=4 --nodelist=b"), "b");
        assert_eq!(hosts_of(&mut bench, 0, asks), "b", "{asks}");
    }
}

#[test]
fn a_job_gets_its_required_hosts_and_others() {
    let mut bench = Bench::with_hosts(&[], &[("a", 2), ("b", 2), ("c", 2)]);
    assert_eq!(hosts_of(&mut bench, 0, "-pe=mpi:4 --nodelist=c"), "ac");
    bench.ask(0, "--nodelist=c");
    assert_eq!(bench.dispatch(), []);
}

#[test]
fn all_memory_is_not_all_gpus() {
    let mut bench = department("", "");
    let (_, allocation) = start(&mut bench, 0, "--mem=0 --gres=1");
    assert_eq!((allocation.gpu_count(), allocation.shares[0].memory_bytes()), (1, 32 << 30));
    assert_eq!(hosts_of(&mut bench, 0, "--mem=1 --gres=1"), "b");
}

#[test]
fn a_user_can_keep_other_users_off_a_host() {
    let mut bench = department("", "");
    assert_eq!([0; 2].map(|user| hosts_of(&mut bench, user, "--exclusive=user --gres=1")), ["a"; 2]);
    assert_eq!(hosts_of(&mut bench, 1, "--gres=1"), "b");
    bench.ask(2, "--exclusive=user");
    assert_eq!(bench.dispatch(), []);
}

#[test]
fn a_slot_is_a_core_unless_a_host_has_more_slots_than_cores() {
    for (slots, cpus) in [(4, &[0, 1, 2, 3][..]), (3, &[0, 1, 2, 3]), (8, &[0, 1])] {
        let mut bench = Bench::with_hosts(&[], &[("a", slots)]);
        bench.hosts.get_mut("a").unwrap().hardware.topology = topology(1, 4, 2);
        assert_eq!(start(&mut bench, 0, "-pe=smp:2").1.shares[0].cpus, cpus, "{slots} slots");
    }
}

#[test]
fn the_components_of_a_job_start_together() {
    let mut bench = department("", "");
    let (blocker, _) = start(&mut bench, 0, "--gres=4");
    let part = |bench: &Bench, asks| bench.job(1, &format!("-q=all.q -pe=smp:2 {asks}"));
    let mut new: NewJob = part(&bench, "--gres=3");
    let others = ["--gres=4", "--gres=1"].map(|asks| Arc::unwrap_or_clone(part(&bench, asks).request));
    Arc::make_mut(&mut new.request).components = others.into();
    bench.submit(new);
    assert_eq!(bench.dispatch(), []);
    bench.end(blocker, 0);
    let key = bench.dispatch()[0];
    let allocation = &bench.queue.live(key).unwrap().1.allocation;
    let parts = allocation.components.iter().map(|shares| (shares[0].host.as_str(), shares[0].gpus()));
    assert_eq!(Vec::from_iter(parts), [("a", &[0, 1, 2][..]), ("b", &[0, 1, 2, 3]), ("a", &[3])]);
    assert_eq!((allocation.shares.len(), allocation.slots(), allocation.gpu_count()), (2, 6, 8));
}

#[test]
fn a_task_that_has_ended_runs_again() {
    let mut bench = department("", "");
    let (first, _) = start(&mut bench, 0, "--gres=1");
    let again = Command::Revive { job: first.job, tasks: None, hold: false };
    assert_eq!(bench.command(1000, &again), Err(Refusal::AlreadyDone));
    bench.end(first, 1);
    assert_eq!(bench.command(1001, &again), Err(Refusal::NotPermitted));
    for restarts in 1..3 {
        bench.command(1000, &again).unwrap();
        let key = bench.dispatch()[0];
        assert_eq!((key.run, bench.queue.live(key).unwrap().1.restarts()), (restarts + 1, restarts));
        bench.end(key, 0);
    }
    assert_eq!(Vec::from_iter(bench.queue.finished.iter().map(|job| job.bad_ends.len())), [0]);
    bench.now_ms += 24 * HOUR_MS;
    assert_eq!(bench.command(1000, &again), Err(Refusal::NoSuchJob));
    assert!(bench.queue.with_submission(bench.now_ms).contains(&first.job));
    assert!(bench.queue.with_submission(bench.now_ms + HOUR_MS).is_empty());
}

#[test]
fn fair_share_counts_gpus_and_memory_by_their_weights() {
    let cases = [("", "--gres=1", 1), ("", "--mem=32", 1), ("billing = { gpu = 1 }", "--gres=1", 0)];
    for (policy, asks, first) in cases {
        let mut bench = department("", policy);
        run_for_an_hour(&mut bench, 0, asks);
        run_for_an_hour(&mut bench, 1, "-pe=smp:3");
        assert_eq!(first_of(&mut bench, [(0, ""), (1, "")]), first, "{policy} {asks}");
    }
}

#[test]
fn a_job_that_has_waited_long_passes_one_of_a_slightly_lighter_user() {
    let mut bench = department("", "");
    run_for_an_hour(&mut bench, 0, "-pe=smp:8");
    run_for_an_hour(&mut bench, 1, "-pe=smp:7");
    bench.now_ms += 7 * 24 * HOUR_MS;
    let young = NewJob { submitted_ms: bench.now_ms, ..bench.job(1, "-pe=mpi:16") };
    bench.submit(young);
    let old = bench.ask(0, "-pe=mpi:16");
    assert_eq!(bench.dispatch()[0].job, old);
}

const LABS: &str = "[[project]]\nname = 'vision'\nshares = 1\ngpu_hours = 10\n[[project]]\nname = 'speech'\nshares = 1\n\
    [[project]]\nname = 'faces'\nparent = 'vision'\nshares = 1\n[[project]]\nname = 'cars'\nparent = 'vision'\nshares = 1";

#[test]
fn the_usage_of_a_project_counts_for_its_parent() {
    let mut bench = department(LABS, "");
    run_for_an_hour(&mut bench, 0, "-P=faces -pe=smp:8");
    run_for_an_hour(&mut bench, 2, "-P=speech");
    assert_eq!(first_of(&mut bench, [(1, "-P=cars"), (2, "-P=speech")]), 1);
}

#[test]
fn a_budget_holds_the_projects_below_it_until_its_period_ends() {
    let mut bench = department(LABS, "budget_period = 'month'");
    run_for_an_hour(&mut bench, 0, "-P=faces --gres=4");
    start(&mut bench, 0, "-P=faces --gres=1 h_rt=7200");
    let job: JobId = bench.ask(1, "-P=cars --gres=1 h_rt=18000");
    assert_eq!(bench.dispatch(), []);
    assert_eq!(why_waiting(bench.world(), [job])[&job].reason, "AssocGrpGRESMinutes");
    start(&mut bench, 1, "-P=cars h_rt=18000");
    start(&mut bench, 1, "-P=speech --gres=1 h_rt=180000");
    bench.now_ms += 31 * 24 * HOUR_MS;
    assert_eq!(bench.dispatch()[0].job, job);
}

#[test]
fn parents_must_exist_and_form_no_cycle() {
    let refusal = |users| parse(&[("users.toml", users)]).unwrap_err().to_string();
    assert!(refusal("[[project]]\nname = 'a'\nparent = 'b'").contains("its parent \"b\" does not exist"));
    assert!(refusal("[[project]]\nname = 'a'\nparent = 'a'").contains("form a cycle"));
}

#[test]
fn no_job_gets_a_gpu_that_has_failed() {
    let listed = "[[host]]\nname = 'a'\ngpus = [{ files = ['/dev/g2'] }, { files = ['/dev/g0'] }, { files = ['/dev/g1'] }]";
    for (hosts, usable) in [("", [1, 2]), (listed, [0, 2])] {
        for asks in ["--gres=2", "gpu=2", "--gpus=2", "excl=true --tmp=0"] {
            let mut bench = Bench::with_hosts(&[("hosts.toml", hosts)], &[("a", 4)]);
            let hardware = &mut bench.hosts.get_mut("a").unwrap().hardware;
            hardware.gpus = (0..3)
                .map(|number| Gpu { files: vec![format!("/dev/g{number}")], ..Gpu::default() })
                .collect();
            hardware.failed_gpus = vec![0];
            assert_eq!(start(&mut bench, 0, asks).1.shares[0].gpus(), usable, "{asks}");
            bench.ask(0, "--gres=1");
            assert_eq!(bench.dispatch(), []);
        }
    }
}
