//! Tests of QOS, preemption, reservations of hosts, and the reasons for waiting.
#![allow(clippy::unwrap_used)]

use super::testing::Bench;
use super::{Waiting, why_waiting};
use crate::admission::{self, Subject};
use crate::config::settings::Member;
use crate::config::testing::parse;
use crate::record::failed;
use crate::{Command, Exit, JobId, NewJob, RunKey, Switch, TaskRange};

const PREEMPTING: &str = "[[qos]]\nname = 'high'\npreempt = ['normal', 'low']\n[[qos]]\nname = 'low'\ngrace = '30s'\n\
    [[qos]]\nname = 'other'";
const GPUS: &str =
    "[[host]]\nname = 'a'\nresources = { gpu = 2 }\n[[resource]]\nname = 'lic'\nper = 'job'\ntotal = 1";
/// The time of a bench begins at 1,000 s. The reservation lasts from 1,200 s to 1,800 s.
const BOOKED: &str = "[[queue]]\nname = 'all.q'\nnotify = '0s'\n[[reservation]]\nname = 'course'\nhosts = ['a']\nusers = ['u1']\n\
    start = 1970-01-01T00:20:00Z\nend = 1970-01-01T00:30:00Z";

fn started(bench: &mut Bench) -> Vec<u64> {
    bench.dispatch().iter().map(|key| key.job.0).collect()
}

fn waiting(bench: &Bench, job: JobId) -> Waiting {
    why_waiting(bench.world(), [job]).remove(&job).unwrap()
}

fn refusal(bench: &Bench, user: u32, asks: &str) -> Option<Subject> {
    let new = bench.job(user, asks);
    let member = Member { name: &new.owner, groups: Some(&[]) };
    let verdict = admission::admit(&bench.settings, &new, member, &[])
        .and_then(|()| admission::check_reservation_time(&bench.settings, &new.request, bench.now_ms))
        .and_then(|()| admission::check_submit_limit(&bench.settings, &bench.queue, &new));
    verdict.err().map(|rejection| rejection.subject)
}

fn victims(bench: &Bench) -> Vec<RunKey> {
    bench.queue.runs().filter(|(_, run)| run.preempted_by.is_some()).map(|(key, _)| key).collect()
}

fn evicted() -> Exit {
    Exit { started_ms: Some(0), exit_status: 143, failed: failed::RESCHEDULE, ..Exit::default() }
}

#[test]
fn a_higher_qos_goes_first_also_among_the_jobs_of_one_user() {
    let users = "[[qos]]\nname = 'fast'\npriority = 10\n[[user]]\nname = 'u1'\ndefault_qos = 'fast'";
    let mut bench = Bench::with_hosts(&[("users.toml", users)], &[("a", 4)]);
    for (user, asks) in [(0, ""), (0, "qos=fast"), (1, "--qos=normal"), (1, "")] {
        bench.ask(user, asks);
    }
    assert_eq!(started(&mut bench), [2, 4, 1, 3]);
}

#[test]
fn a_qos_is_only_for_those_who_may_use_it() {
    let users = "[[access_list]]\nname = 'few'\nentries = ['u1']\n[[project]]\nname = 'p'\nqos = ['lab']\n\
        [[user]]\nname = 'u3'\ndefault_project = 'p'\n\
        [[user]]\nname = 'u2'\nqos = ['short']\n[[qos]]\nname = 'vip'\nuser_lists = ['few']\n[[qos]]\nname = 'lab'\nprojects = ['p']\n\
        [[qos]]\nname = 'short'\nmax_wall = '60s'\ndeny_on_limit = true\nmax_submit_per_user = 1";
    let mut bench = Bench::with_hosts(&[("users.toml", users)], &[("a", 4)]);
    let closed = |name: &str| Some(Subject::Qos(name.into()));
    for (user, asks, expected) in [
        (0, "qos=none", closed("none")),
        (0, "--qos=vip", closed("vip")),
        (1, "--qos=vip", None),
        (0, "qos=lab", closed("lab")),
        (0, "-P=p", None),
        (0, "-P=p qos=normal", closed("normal")),
        (2, "qos=normal", closed("normal")),
        (3, "qos=normal", closed("normal")),
        (2, "h_rt=61", Some(Subject::QosLimit("QOSMaxWallDurationPerJobLimit"))),
        (1, "qos=normal --qos=vip", Some(Subject::Other("qos".into()))),
    ] {
        assert_eq!(refusal(&bench, user, asks), expected, "{asks}");
    }
    bench.ask(2, "");
    assert_eq!(refusal(&bench, 2, ""), Some(Subject::QosLimit("QOSMaxSubmitJobPerUserLimit")));
    // The master does not rely on the check of the command.
    let jobs = [bench.ask(0, "qos=vip"), bench.ask(0, "qos=none")];
    assert_eq!(started(&mut bench), [1]);
    assert_eq!(jobs.map(|job| waiting(&bench, job).reason), ["QOSNotAllowed", "InvalidQOS"]);
    assert_eq!(bench.queue.runs().next().unwrap().1.allocation.duration_s, Some(60));
}

#[test]
fn a_sites_own_resource_named_qos_stays_a_resource() {
    let hosts =
        "[[resource]]\nname = 'qos'\ntype = 'string'\n[[host]]\nname = 'b'\nresources = { qos = 'gold' }";
    let mut bench = Bench::with_hosts(&[("hosts.toml", hosts)], &[("a", 1), ("b", 1)]);
    bench.ask(0, "qos=gold");
    bench.dispatch();
    assert_eq!(bench.queue.runs().next().unwrap().1.host, "b");
}

#[test]
fn each_limit_of_a_qos_has_slurms_reason() {
    for (limit, asks, starts, reason) in [
        ("max_wall = '60s'", "h_rt=61", 0, "QOSMaxWallDurationPerJobLimit"),
        ("per_job = { cpu = 1 }", "-pe=smp:2", 0, "QOSMaxCpuPerJobLimit"),
        ("per_job = { cpu = 3 }", "excl=true", 0, "QOSMaxCpuPerJobLimit"),
        ("per_job = { hosts = 1 }", "-pe=mpi:5", 0, "QOSMaxNodePerJobLimit"),
        ("max_jobs_per_user = 1", "", 2, "QOSMaxJobsPerUserLimit"),
        ("per_user = { cpu = 3 }", "-pe=smp:2-4", 2, "QOSMaxCpuPerUserLimit"),
        ("per_user = { gpu = 1 }", "--gpus=1", 2, "QOSMaxGRESPerUser"),
        ("per_project = { jobs = 3 }", "-P=p", 3, "MaxJobsPerAccount"),
        ("total = { memory = '3G' }", "h_vmem=2G", 1, "QOSGrpMemLimit"),
        ("total = { gpu = 1 }", "gpu=1", 1, "QOSGrpGRES"),
        ("total = { hosts = 1 }", "-pe=smp:2", 2, "QOSGrpNodeLimit"),
    ] {
        let users = format!("[[project]]\nname = 'p'\n[[qos]]\nname = 'normal'\n{limit}");
        let mut bench =
            Bench::with_hosts(&[("users.toml", &users), ("hosts.toml", GPUS)], &[("a", 4), ("b", 4)]);
        let last = [0, 1, 0, 1].map(|user| bench.ask(user, asks))[3];
        assert_eq!(bench.dispatch().len(), starts, "{limit}");
        assert!(bench.why(last).contains(reason), "{limit}: {}", bench.why(last));
        assert_eq!(waiting(&bench, last).reason, reason);
    }
}

#[test]
fn a_job_evicts_no_more_than_it_needs() {
    for (running, asks, expected) in [
        (&["", "", "", ""][..], "", &[4][..]),
        (&["", "", ""], "", &[]),
        (&["gpu=1", "", "gpu=1"], "--gpus=2", &[1, 3]),
        (&["h_vmem=12G", "", ""], "h_vmem=8G", &[1]),
        (&["lic=1", "", ""], "lic=1", &[1]),
        (&["-pe=smp:3", ""], "-pe=smp:3", &[1]),
        (&["qos=other -pe=smp:2", "", ""], "-pe=smp:3", &[]),
        (&["qos=high -pe=smp:4"], "", &[]),
    ] {
        let mut bench = Bench::with_hosts(&[("users.toml", PREEMPTING), ("hosts.toml", GPUS)], &[("a", 4)]);
        running.iter().for_each(|asks| _ = bench.ask(0, asks));
        bench.dispatch();
        bench.ask(1, &format!("qos=high {asks}"));
        (0..3).for_each(|_| _ = bench.dispatch());
        assert_eq!(Vec::from_iter(victims(&bench).iter().map(|key| key.job.0)), expected, "{running:?}");
    }
}

#[test]
fn freed_resources_are_kept_for_the_job() {
    let files = [("users.toml", PREEMPTING), ("hosts.toml", GPUS), ("scheduler.toml", "reservations = 0")];
    let mut bench = Bench::with_hosts(&files, &[("a", 4)]);
    (0..3).for_each(|_| _ = bench.submit(NewJob { priority: 9, ..bench.job(0, "--qos=low --gres=1") }));
    bench.dispatch();
    let urgent = bench.ask(1, "--qos=high --gpus=2");
    bench.dispatch();
    let evicting = victims(&bench);
    assert_eq!(bench.queue.live(evicting[0]).unwrap().1.amendments.preemption_grace_s, Some(30));
    bench.end_with(evicting[0], &evicted());
    bench.ask(2, "");
    assert_eq!(started(&mut bench), [5], "only a job without GPUs fits beside it");
    assert_eq!(waiting(&bench, urgent).reason, "Resources");
    bench.end_with(evicting[1], &evicted());
    assert_eq!(bench.dispatch().iter().map(|key| key.job).collect::<Vec<_>>(), [urgent]);
    assert!([1, 2].iter().all(|job| bench.queue.jobs[&JobId(*job)].waiting.len() == 1));
}

#[test]
fn each_task_of_an_array_evicts_for_itself_within_its_limits() {
    let users = "[[qos]]\nname = 'high'\npreempt = ['normal']\nper_user = { cpu = 3 }";
    let mut bench = Bench::with_hosts(&[("users.toml", users)], &[("a", 4)]);
    bench.submit(NewJob { array: TaskRange::new(1, 9, 1), ..bench.job(0, "--qos=normal") });
    bench.dispatch();
    bench.submit(NewJob { array: TaskRange::new(1, 9, 1), ..bench.job(1, "qos=high") });
    bench.dispatch();
    assert_eq!(victims(&bench).len(), 3);
    for key in victims(&bench) {
        bench.end_with(key, &evicted());
        assert_eq!(started(&mut bench), [2]);
    }
    assert_eq!(victims(&bench), []);
}

#[test]
fn the_exit_status_of_a_script_with_another_dialect_has_no_meaning() {
    for status in [99, 100] {
        let mut bench = Bench::with_hosts(&[], &[("a", 1)]);
        bench.submit(NewJob { has_dialect: true, ..bench.job(0, "") });
        let key = bench.dispatch()[0];
        bench.end(key, status);
        assert!(bench.queue.jobs.is_empty());
    }
}

#[test]
fn only_its_own_jobs_run_in_a_reservation() {
    let mut bench = Bench::with_hosts(&[("queues.toml", BOOKED)], &[("a", 8)]);
    assert_eq!(refusal(&bench, 0, "--reservation=course"), Some(Subject::ClosedReservation("course".into())));
    assert_eq!(refusal(&bench, 1, "reservation=none"), Some(Subject::UnknownReservation("none".into())));
    let jobs =
        [(0, "h_rt=200"), (0, "h_rt=201"), (1, ""), (1, "reservation=course"), (0, "reservation=course")];
    let [_, long, _, own, foreign] = jobs.map(|(user, asks)| bench.ask(user, asks));
    assert_eq!(started(&mut bench), [1]);
    assert_eq!(waiting(&bench, long).reason, "ReqNodeNotAvail, May be reserved for other job");
    assert_eq!(waiting(&bench, long).start_ms, Some(1_800_000));
    assert!(bench.why(long).contains("could not end before the reservation \"course\""));
    assert_eq!(
        waiting(&bench, own),
        Waiting { reason: "Reservation", start_ms: Some(1_200_000), hosts: Vec::new() }
    );
    bench.now_ms = 1_300_000;
    assert_eq!(started(&mut bench), [own.0]);
    assert_eq!(bench.queue.runs().last().unwrap().1.allocation.duration_s, Some(500));
    bench.now_ms = 1_800_000;
    assert_eq!(std::collections::BTreeSet::from_iter(started(&mut bench)), [2, 3].into());
    assert_eq!(refusal(&bench, 1, "reservation=course"), Some(Subject::EndedReservation("course".into())));
    assert!(bench.why(foreign).contains("has ended at 1970"));
    bench.settings = parse(&[]).unwrap();
    assert!(bench.why(foreign).contains("does not exist"));
    assert_eq!(waiting(&bench, foreign).reason, "ReservationDeleted");
}

#[test]
fn jobs_that_cannot_start_have_slurms_reasons() {
    let queues = "[[queue]]\nname = 'q'\nlimits = { h_rt = 100 }\n[[queue]]\nname = 'off'";
    let mut bench =
        Bench::with_hosts(&[("queues.toml", queues), ("hosts.toml", GPUS)], &[("a", 2), ("b", 2)]);
    bench.hosts.get_mut("b").unwrap().up = false;
    bench
        .command(0, &Command::Switch { queue: "off".into(), host: None, switch: Switch::Disabled(true) })
        .unwrap();
    bench.ask(0, "lic=1 -pe=smp:2");
    bench.dispatch();
    let expected = [
        ("-q=q h_rt=101", "PartitionTimeLimit", None),
        ("-q=q -pe=mpi:3 --nodes=3", "PartitionNodeLimit", None),
        ("-q=q -pe=smp:3", "PartitionConfig", None),
        ("-q=q h=b", "ReqNodeNotAvail", None),
        ("-q=off", "PartitionDown", None),
        ("-q=q lic=1", "Licenses", None),
        ("-q=q -pe=smp:2 h_rt=50", "Resources", Some(1_100_000)),
        ("-q=q -pe=smp:2", "Priority", Some(1_150_000)),
    ];
    let jobs = expected.map(|(asks, ..)| bench.ask(0, asks));
    let found = why_waiting(bench.world(), jobs);
    for (job, (asks, reason, start_ms)) in jobs.iter().zip(expected) {
        assert_eq!((found[job].reason, found[job].start_ms), (reason, start_ms), "{asks}");
        assert_eq!(
            waiting(&bench, *job),
            found[job],
            "the answer does not depend on the other jobs asked about"
        );
    }
    assert_eq!(found[&jobs[6]].hosts, ["a"]);
}

#[test]
fn estimates_follow_the_order_of_jobs() {
    let mut bench = Bench::with_hosts(&[], &[("a", 3)]);
    bench.ask(0, "-pe=smp:2 h_rt=100");
    bench.dispatch();
    let jobs = ["-pe=smp:3 h_rt=20", "-pe=smp:3 h_rt=20", "h_rt=300"].map(|asks| bench.ask(0, asks));
    let starts = jobs.map(|job| waiting(&bench, job).start_ms);
    assert_eq!(starts, [1_100_000, 1_120_000, 1_140_000].map(Some));
}
