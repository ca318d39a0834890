//! Tests of which GPUs, CPUs and hosts a job gets.
#![allow(clippy::unwrap_used)]

use super::testing::{Bench, topology};
use super::{Applicant, Assume, Tenant, place_vm, verify};
use crate::config::machines::Placement;
use crate::hardware::Gpu;
use crate::{JobId, Share};

const RESOURCES: &str = "[[resource]]\nname = 'big'\ntype = 'bool'\n[[resource]]\nname = 'GEN:x'\ntype = 'bool'\n\
    [[host]]\nname = 'b'\nresources = { big = true }\n[[host]]\nname = 'c'\nresources = { 'GEN:x' = true }";

/// Hosts `a`, `b` and so on with two sockets of two cores with two threads. Each letter is a GPU of that type. The first
/// two of a host are in socket 0.
fn cluster(files: &[(&str, &str)], gpus: &[&str]) -> Bench {
    let hosts: Vec<_> = ["a", "b", "c"].into_iter().take(gpus.len()).map(|name| (name, 8)).collect();
    let mut bench = Bench::with_hosts(files, &hosts);
    for (host, kinds) in bench.hosts.values_mut().zip(gpus) {
        let gpu =
            |(kind, place): (char, u32)| Gpu { kind: kind.into(), node: Some(place / 2), ..Gpu::default() };
        host.hardware.topology = topology(2, 2, 2);
        host.hardware.gpus = kinds.chars().zip(0..).map(gpu).collect();
    }
    bench
}

/// Each share of a job as `HOST:SLOTS/CPUS/GPUS`, or `waits`.
fn shown(bench: &Bench, job: JobId) -> String {
    let digits = |numbers: &[u32]| numbers.iter().map(u32::to_string).collect::<String>();
    let show = |share: &Share| {
        format!("{}:{}/{}/{}", share.host, share.slots, digits(&share.cpus), digits(share.gpus()))
    };
    let run = bench.queue.jobs[&job].runs.values().next();
    run.map_or("waits".into(), |run| Vec::from_iter(run.allocation.shares.iter().map(show)).join(" "))
}

/// Starts jobs one after the other.
fn start(bench: &mut Bench, jobs: &[&str]) -> Vec<String> {
    let start = |asks: &&str| {
        let job = bench.ask(0, asks);
        bench.dispatch();
        shown(bench, job)
    };
    jobs.iter().map(start).collect()
}

#[test]
fn gpus_are_spread_over_hosts() {
    for (gpus, asks, expected) in [
        (["xx", "xx"], "-pe=mpi:4 --gpus-per-task=1 --gpus=4", "a:2//01 b:2//01"),
        (["xx", "xx"], "-pe=mpi:4 --gpus=4", "a:2//01 b:2//01"),
        (["xx", "xx"], "-pe=mpi:3 --nodes=2 --gpus-per-task=1", "a:2//01 b:1//0"),
        (["x", "xxx"], "-pe=mpi:4 --gpus=4", "a:1//0 b:3//012"),
        (["x", "xxx"], "-pe=mpi:1-4 --slots-per-node=1 --nodes=1-4 --gpus=4", "a:1//0 b:1//012"),
        (["x", "xxx"], "-pe=mpi:1-2 --slots-per-node=1 --nodes=1-2 --gpus=2", "b:1//01"),
        (["x", "xxx"], "-pe=mpi:8 --cpus-per-task=2 --gpus=4 --cpus-per-gpu=2", "a:2//0 b:6//012"),
        (["x", "xxx"], "-pe=mpi:8 --ntasks-per-gpu=2", "a:2//0 b:6//012"),
        (["x", "xxx"], "-pe=mpi:12 --gres=1", "a:8//0 b:4//2"),
        (["x", "xxx"], "-pe=mpi:12 --gpus=2", "a:6//0 b:6//2"),
        (["x", "xxx"], "-pe=mpi:12 --gpus=1", "waits"),
        (["x", "xxx"], "--gpus=4", "waits"),
        (["x", "xxx"], "--gpus=3", "b:1//012"),
        (["xy", "yxxy"], "--gres=2 --type=Y", "b:1//03"),
        (["xy", "yxxy"], "--gres=1 --type=z", "waits"),
        (["xy", "yxxy"], "--gres=3 --type=big", "b:1//012"),
        (["xx", "xxxx"], "--gpus-per-socket=1 --sockets=2", "b:1//02"),
        (["", "xyx"], "h=b excl=true --qos=normal", "b:1//012"),
        (["", "xyx"], "excl=true --gres=1 --type=y", "b:1//012"),
        (["", "xyx"], "h=b excl=true", "b:1//"),
        (["", ""], "-pe=mpi:5 --nodes=1-4", "a:3// b:2//"),
        (["", ""], "-pe=mpi:5 --nodes=1-100000", "a:5//"),
        (["", ""], "-pe=mpi:2-8 --slots-per-node=2 --nodes=1-4", "a:2// b:2//"),
        (["", ""], "-pe=mpi:5 --nodes=3-4", "waits"),
    ] {
        let mut bench =
            cluster(&[("scheduler.toml", "bind_cores = false"), ("hosts.toml", RESOURCES)], &gpus);
        let can_start = verify(bench.world(), &bench.job(0, asks), Assume::Idle).is_empty();
        assert_eq!(start(&mut bench, &[asks]), [expected], "{asks}");
        assert_eq!(can_start, expected != "waits", "{asks}");
    }
}

#[test]
fn memory_and_quotas_follow_the_gpus() {
    let policy = "bind_cores = false\n[[quota_set]]\nname = 's'\nrules = ['users {*} to gpu=5']";
    let mut bench = cluster(&[("scheduler.toml", policy)], &["xxxx", "xxxx"]);
    // A host has 32G.
    let asks = format!("-pe=mpi:2 --gpus=4 --mem-per-gpu={}", 12u64 << 30);
    assert_eq!(start(&mut bench, &[&asks, "--gpus=2", "--gpus=1"]), ["a:1//01 b:1//01", "waits", "a:1//2"]);
    let shares = &bench.queue.runs().next().unwrap().1.allocation.shares;
    assert_eq!(Vec::from_iter(shares.iter().map(Share::memory_bytes)), [24 << 30; 2]);
}

#[test]
fn a_later_job_leaves_the_reserved_type_of_gpu_alone() {
    let mut bench = cluster(&[("scheduler.toml", "bind_cores = false")], &["xy"]);
    let jobs = ["-pe=smp:6 h_rt=100", "-pe=smp:4 --gres=1 --type=x", "gpu=1", "gpu=1"];
    assert_eq!(start(&mut bench, &jobs), ["a:6//", "waits", "a:1//1", "waits"]);
}

#[test]
fn a_job_keeps_its_gpu_when_the_list_changes() {
    let list = |files: &str| {
        let gpus = Vec::from_iter(files.chars().map(|file| format!("{{ files = ['/{file}'] }}")));
        format!("[[host]]\nname = 'a'\ngpus = [{}]", gpus.join(","))
    };
    // The job that stays has `y`.
    for (changed, free) in [("yz", "/z"), ("yx", "/x"), ("wxy", "/w /x"), ("xz", "/x")] {
        let mut bench = cluster(&[("hosts.toml", &list("xy"))], &[""]);
        bench.ask(0, "--gres=1");
        bench.ask(0, "--gres=1");
        let first = bench.dispatch()[0];
        bench.end(first, 0);
        bench.settings = crate::config::testing::parse(&[("hosts.toml", &list(changed))]).unwrap();
        (0..3).for_each(|_| _ = bench.ask(0, "--gres=1"));
        let started = bench.dispatch();
        let names = started
            .iter()
            .map(|key| bench.queue.live(*key).unwrap().1.allocation.shares[0].gpu_names.concat());
        assert_eq!(Vec::from_iter(names).join(" "), free, "{changed}");
    }
}

#[test]
fn no_job_starts_where_it_could_open_unknown_gpus() {
    let confined = ("scheduler.toml", "confine_gpus = true");
    let listed = ("hosts.toml", "[[host]]\nname = 'a'\ngpus = [{ files = ['/dev/x'] }]");
    for (files, starts) in [
        (&[("scheduler.toml", "confine_gpus = false")][..], true),
        (&[confined], false),
        (&[confined, listed], true),
    ] {
        let mut bench = cluster(files, &[""]);
        bench.hosts.get_mut("a").unwrap().hardware.are_gpus_unknown = true;
        let job = bench.ask(0, "");
        assert_eq!(!bench.dispatch().is_empty(), starts, "{files:?}");
        assert!(starts || bench.why(job).contains("has not found out which GPUs"), "{}", bench.why(job));
    }
}

#[test]
fn features_and_scratch_space_select_hosts() {
    for (asks, expected) in [
        ("-C=big|gen:x", "b c"),
        ("-C=big&GEN:x", ""),
        ("-C=gone|(big&big)", "b"),
        ("--tmp=1000", "c"),
        ("--sockets=3", ""),
        ("--threads=4", ""),
    ] {
        let mut bench = cluster(&[("hosts.toml", RESOURCES)], &["", "", ""]);
        bench.hosts.get_mut("c").unwrap().hardware.tmp_bytes = 1000;
        start(&mut bench, &[format!("-pe=smp:8 {asks}").as_str(); 3]);
        assert_eq!(
            Vec::from_iter(bench.queue.runs().map(|(_, run)| run.host.as_str())).join(" "),
            expected,
            "{asks}"
        );
    }
}

#[test]
fn cpus_are_near_each_other_and_the_gpus() {
    for (jobs, expected) in [
        (&["", "", "", "-pe=smp:3"][..], &["a:1/0/", "a:1/4/", "a:1/2/", "a:3/567/"][..]),
        (&["-pe=smp:2", "-pe=smp:4", "-pe=smp:2"], &["a:2/01/", "a:4/4567/", "a:2/23/"]),
        (&["-pe=smp:2 --gres=1 --type=y"], &["a:2/45/2"]),
        (&["-pe=smp:4", "-pe=smp:2 gpu=1"], &["a:4/0123/", "a:2/45/2"]),
        (&["-pe=smp:4 gpu=4"], &["a:4/0145/0123"]),
        (&["-pe=smp:6 --gres=1 --type=y"], &["a:6/014567/2"]),
        (&["-pe=smp:6 --gres=1 --near=1"], &["waits"]),
        (&["-pe=smp:6 --gres=2 --near=1"], &["a:6/012456/02"]),
        (&["excl=true"], &["a:1/01234567/"]),
    ] {
        assert_eq!(start(&mut cluster(&[], &["xxyy"]), jobs), expected);
    }
}

#[test]
fn a_request_for_cores_is_met_or_waits() {
    for (jobs, expected) in [
        (&["-pe=smp:3 --threads=1", "-pe=smp:2", ""][..], &["a:3/012345/", "a:2/67/", "waits"][..]),
        (&["-pe=smp:5 --threads=1"], &["waits"]),
        (&["-pe=smp:2 --ntasks-per-core=1"], &["a:2/0123/"]),
        (&["-pe=smp:6 --cpus-per-task=3 --ntasks-per-core=1"], &["a:6/01234567/"]),
        (&["-pe=smp:2 --ntasks-per-socket=1"], &["a:2/04/"]),
        (&["-pe=smp:3 --ntasks-per-socket=1"], &["waits"]),
        (&["", "-binding=linear:2", "-binding=linear:2"], &["a:1/0/", "a:1/4567/", "waits"]),
        (&["-pe=smp:2 -binding=linear:slots"], &["a:2/0123/"]),
        (&["-binding=linear:2:0,1"], &["a:1/2345/"]),
        (&["", "-binding=striding:2:2"], &["a:1/0/", "a:1/2367/"]),
        (
            &["-binding=explicit:1,1", "-binding=explicit:1,1", "-binding=explicit:2,0"],
            &["a:1/67/", "waits", "waits"],
        ),
    ] {
        assert_eq!(start(&mut cluster(&[], &[""]), jobs), expected);
    }
    let mut bench = cluster(&[], &["", ""]);
    assert_eq!(start(&mut bench, &["-pe=mpi:6 --threads=1"]), ["a:4/01234567/ b:2/0123/"]);
    start(&mut bench, &["-binding=pe+linear:2"]);
    assert_eq!(bench.queue.runs().last().unwrap().1.allocation.shares[0].cores, "1,0:1,1");
}

#[test]
fn a_host_with_more_slots_than_cpus_shares_them_evenly() {
    let mut bench = Bench::with_hosts(&[], &[("a", 8)]);
    bench.hosts.get_mut("a").unwrap().hardware.topology = topology(1, 2, 1);
    let jobs = ["", "", "", "-pe=smp:4 --threads=1", "-binding=linear:3"];
    assert_eq!(start(&mut bench, &jobs), ["a:1/0/", "a:1/1/", "a:1/0/", "a:4/01/", "waits"]);
}

#[test]
fn the_run_whose_cpus_a_superior_queue_takes_is_suspended() {
    let queues = "[[queue]]\nname = 'own'\nsubordinates = ['nice']\n[[queue]]\nname = 'nice'";
    let mut bench = cluster(&[("queues.toml", queues)], &[""]);
    let jobs = ["-q=own -pe=smp:4", "-q=nice -pe=smp:2", "-q=nice -pe=smp:2", "-q=own -pe=smp:2"];
    assert_eq!(start(&mut bench, &jobs), ["a:4/0123/", "a:2/45/", "a:2/67/", "a:2/45/"]);
    let suspended = bench.queue.runs().filter(|(_, run)| run.suspension.is_some());
    assert_eq!(Vec::from_iter(suspended.map(|(key, _)| key.job)), [JobId(2)]);
}

#[test]
fn jobs_leave_the_cpus_of_a_vm_alone() {
    let mut bench = cluster(&[], &[""]);
    let job = bench.job(0, "slots=4");
    let vm = Applicant {
        job: &job,
        policy: Placement::Pack,
        avoid: None,
        leaving: None,
        fitness: &Default::default(),
    };
    let allocation = place_vm(bench.world(), vm).unwrap();
    bench.vms.push(Tenant { allocation, since_ms: 0 });
    assert_eq!(start(&mut bench, &["-pe=smp:4"]), ["a:4/4567/"]);
}

#[test]
fn nothing_is_bound_if_the_setting_is_off() {
    let mut bench = cluster(&[("scheduler.toml", "bind_cores = false")], &[""]);
    assert_eq!(start(&mut bench, &["-binding=linear:1"]), ["a:1//"]);
}
