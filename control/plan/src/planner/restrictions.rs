//! Tests of resource quota sets, maintenance windows, and settings that differ from host to host.
#![allow(clippy::unwrap_used)]

use super::testing::Bench;
use crate::{Command, JobId, Refusal, Switch};

const TWO: [(&str, u32); 2] = [("a", 4), ("b", 4)];

/// Each run as `JOB:HOST=SLOTS`, with `+` between its hosts and `!` after a suspended one.
fn runs(bench: &mut Bench) -> String {
    bench.dispatch();
    let show = |(key, run): (crate::RunKey, &crate::Run)| {
        let shares: Vec<_> =
            run.allocation.shares.iter().map(|share| format!("{}={}", share.host, share.slots)).collect();
        format!("{}:{}{}", key.job, shares.join("+"), if run.suspension.is_some() { "!" } else { "" })
    };
    bench.queue.runs().map(show).collect::<Vec<_>>().join(" ")
}

fn with_sets(sets: &[&[&str]]) -> Bench {
    let set = |(number, rules)| format!("[[quota_set]]\nname = 's{number}'\nrules = {rules:?}\n");
    let (text, users) = (
        sets.iter().enumerate().map(set).collect::<String>(),
        "[[access_list]]\nname = 'lab'\nentries = ['u1', 'u2']\n[[project]]\nname = 'p'",
    );
    let queues =
        "[[queue]]\nname = 'all.q'\n[[parallel_environment]]\nname = 'rr'\nallocation_rule = '$round_robin'";
    Bench::with_hosts(&[("scheduler.toml", &text), ("users.toml", users), ("queues.toml", queues)], &TWO)
}

#[track_caller]
fn assert_why(bench: &Bench, job: u64, reason: &str) {
    let why = bench.why(JobId(job));
    assert!(why.contains(reason), "{why}");
}

#[test]
fn the_first_rule_of_each_set_applies() {
    let mut bench =
        with_sets(&[&["name lab users @lab to slots=3", "users {*} to slots=1"], &["hosts b to slots=1"]]);
    [0, 0, 1, 1, 2, 2, 3].into_iter().for_each(|user| _ = bench.ask(user, ""));
    assert_eq!(runs(&mut bench), "1:a=1 3:b=1 4:a=1 5:a=1 7:a=1");
    assert_why(&bench, 2, "the quota rule \"s0/2\" leaves only slots=0");
    assert_why(&bench, 6, "the quota rule \"s0/lab\" leaves only slots=0");
    let key = bench.queue.runs().nth(1).unwrap().0;
    bench.end(key, 0);
    assert_eq!(runs(&mut bench), "1:a=1 4:a=1 5:a=1 6:b=1 7:a=1");
}

#[test]
fn rules_limit_memory_and_requests_and_know_jobs_without_a_project() {
    let mut bench = with_sets(&[&["projects !* to h_vmem=3G,h_rt=60", "projects * users !u0 to slots=0"]]);
    for (user, asks) in
        [(0, "h_vmem=2G"), (0, "mem_free=2G"), (0, "h_rt=61"), (0, "-P=p h_vmem=9G"), (1, "-P=p")]
    {
        bench.ask(user, asks);
    }
    assert_eq!(runs(&mut bench), "1:a=1 4:b=1");
    assert_why(&bench, 2, "leaves only h_vmem=1G");
    assert_why(&bench, 3, "its request of h_rt exceeds the limit in the quota rule \"s0/1\"");
}

#[test]
fn a_parallel_job_keeps_to_shared_and_own_counters() {
    for (rule, asks, expected) in [
        ("to slots=5", "-pe=mpi:2-8", "1:a=4+b=1"),
        ("to slots=5", "-pe=rr:2-8", "1:a=3+b=2"),
        ("to slots=5", "-pe=mpi:6", ""),
        ("to h_vmem=5G", "-pe=rr:2-8 h_vmem=2G", "1:a=1+b=1"),
        ("hosts {*} to slots=$num_proc*0.5", "-pe=mpi:2-8", "1:a=2+b=2"),
        ("pes smp hosts a to slots=1", "-pe=smp:1-3", "1:b=3"),
    ] {
        let mut bench = with_sets(&[&[rule]]);
        bench.ask(0, asks);
        assert_eq!(runs(&mut bench), expected, "{rule}, {asks}");
        if expected.is_empty() {
            assert_why(&bench, 1, "\"s0/1\" leaves only slots=5");
        }
    }
}

/// The bench's time is 1,000 s, so this begins in 2,600 s.
const WINDOW: &str = "[[maintenance]]\nname = 'm'\nhosts = ['a']\nstart = 1970-01-01T02:00:00+01:00\nend = '1970-01-01 03:00Z'";

#[test]
fn no_job_starts_that_could_not_end_before_a_maintenance_window() {
    let mut bench =
        Bench::with_hosts(&[("hosts.toml", WINDOW), ("scheduler.toml", "fair_share_tickets = 0")], &TWO);
    ["h=a", "h=a h_rt=2541", "h=a h_rt=2540", "", "-pe=mpi:4 h_rt=9000"]
        .iter()
        .for_each(|asks| _ = bench.ask(0, asks));
    assert_eq!(runs(&mut bench), "3:a=1 4:b=1");
    assert_why(
        &bench,
        1,
        "has no h_rt, and so could not end before the maintenance window \"m\" from 1970-01-01T02",
    );
    assert_why(&bench, 2, "a shorter h_rt may fit");
    assert!(!bench.why(JobId(2)).contains("even if nothing else ran"));
    bench.now_ms = 3_600_000;
    bench.ask(0, "h=a h_rt=1");
    assert_eq!(runs(&mut bench), "3:a=1 4:b=1");
    assert_why(&bench, 6, "its host is in the maintenance window");
    assert_eq!(super::instances(bench.world())[0].state.letters(), "D");
    bench.now_ms = 10_800_000;
    assert_eq!(runs(&mut bench), "1:a=1 2:a=1 3:a=1 4:b=1 5:b=3+a=1");
}

#[test]
fn nothing_is_reserved_for_a_job_that_would_then_reach_into_a_window() {
    let mut bench = Bench::with_hosts(&[("hosts.toml", WINDOW)], &TWO[..1]);
    ["h_rt=1500", "-pe=smp:4 h_rt=1500", "h_rt=2000"].iter().for_each(|asks| _ = bench.ask(0, asks));
    assert_eq!(runs(&mut bench), "1:a=1 3:a=1");
}

#[test]
fn a_queue_differs_from_host_to_host() {
    let queues = "[[queue]]\nname = 'q'\nseq_no = 5\npe_list = ['smp']\nlimits = { h_rt = 100 }\n\
        on.'@allhosts' = { seq_no = 1, pe_list = ['mpi'] }\n\
        on.a = { seq_no = 9, limits = { h_rt = 900 }, owners = ['u1'] }\n\
        on.c = { pe_list = [], xuser_lists = ['one'] }";
    let users = "[[access_list]]\nname = 'one'\nentries = ['u1']";
    let mut bench =
        Bench::with_hosts(&[("queues.toml", queues), ("users.toml", users)], &[("a", 4), ("b", 4), ("c", 9)]);
    for (user, asks) in [(0, ""), (1, ""), (0, "h_rt=500"), (0, "-pe=mpi:5"), (0, "-pe=smp:1")] {
        bench.ask(user, asks);
    }
    assert_eq!(runs(&mut bench), "1:c=1 2:b=1 3:a=1 4:b=3+a=2");
    assert_why(&bench, 5, "does not offer the requested parallel environment");
    assert_eq!(bench.queue.runs().map(|(_, run)| run.allocation.duration_s.unwrap()).sum::<u64>(), 800);
    let mut disable = |uid, host: Option<&str>| {
        let command = Command::Switch {
            queue: "q".into(),
            host: host.map(str::to_owned),
            switch: Switch::Disabled(true),
        };
        bench.command(uid, &command).err()
    };
    assert_eq!(disable(1001, Some("a")), None);
    for (uid, host) in [(1001, Some("b")), (1001, None), (1000, Some("a"))] {
        assert_eq!(disable(uid, host), Some(Refusal::NotPermitted));
    }
}

#[test]
fn a_host_and_a_queue_keep_jobs_out_by_list_amount_load_and_kind() {
    let users = "[[access_list]]\nname = 'one'\nentries = ['u1']";
    for (queue, hosts, asks, expected, reason) in [
        ("", "[[host]]\nname = 'a'\nuser_lists = ['one']", "", "", "no permission"),
        ("resources = { h_vmem = '3G' }", "", "h_vmem=2G", "1:a=1", "too little free memory"),
        (
            "resources = { l = 1 }",
            "[[resource]]\nname = 'lic'\nshortcut = 'l'\nper = 'job'",
            "l=1",
            "1:a=1",
            "free lic",
        ),
        ("resources = { gen = 3 }", "[[resource]]\nname = 'gen'\nrelop = '=='", "gen=2", "", "gen"),
        ("load_thresholds = { np_load_avg = 1.75, mem_free = '17G' }", "", "", "", "load_threshold"),
        ("batch = false", "", "", "", "no serial batch jobs"),
    ] {
        let queues = format!("[[queue]]\nname = 'q'\n{queue}");
        let mut bench = Bench::with_hosts(
            &[("queues.toml", &queues), ("hosts.toml", hosts), ("users.toml", users)],
            &TWO[..1],
        );
        (0..2).for_each(|_| _ = bench.ask(0, asks));
        assert_eq!(runs(&mut bench), expected, "{queue}{hosts}");
        assert_why(&bench, 2, reason);
    }
}

#[test]
fn subordinates_yield_slot_by_slot_on_the_hosts_that_say_so() {
    let queues = "[[queue]]\nname = 'low'\n[[queue]]\nname = 'up'\non.a = { subordinates = ['low'], subordinate_slots = 2 }";
    let mut bench = Bench::with_hosts(&[("queues.toml", queues)], &TWO);
    ["h=a", "h=a", "h=a", "h=b", "h=b", "h=b"]
        .iter()
        .for_each(|host| _ = bench.ask(0, &format!("-q=low {host}")));
    assert_eq!(runs(&mut bench), "1:a=1 2:a=1 4:b=1 5:b=1 6:b=1");
    ["h=a", "h=b"].iter().for_each(|host| _ = bench.ask(0, &format!("-q=up {host}")));
    assert_eq!(runs(&mut bench), "1:a=1 2:a=1! 4:b=1 5:b=1 6:b=1 7:a=1 8:b=1");
}
