//! Resources and limits, with real processes.

use crate::cluster::{Cluster, eventually, is_root};
use crate::jobs::sleepers;

pub const TESTS: &[(&str, fn())] = &[
    (
        "limits::a_jobs_processes_share_its_memory_and_cpu_limits",
        a_jobs_processes_share_its_memory_and_cpu_limits,
    ),
    ("limits::time_limits_kill_and_notify_warns", time_limits_kill_and_notify_warns),
    (
        "limits::own_memory_replaces_a_default_under_another_name",
        own_memory_replaces_a_default_under_another_name,
    ),
    ("limits::a_job_sees_only_its_own_gpus", a_job_sees_only_its_own_gpus),
    ("limits::a_wide_job_is_not_starved_by_narrow_ones", a_wide_job_is_not_starved_by_narrow_ones),
    ("limits::an_impossible_request_waits_with_its_reason", an_impossible_request_waits_with_its_reason),
    ("limits::unknown_names_and_excessive_sizes_are_refused", unknown_names_and_excessive_sizes_are_refused),
];

fn outcome(c: &Cluster, id: u64) -> [String; 2] {
    let line = &c.wait_accounted(id, 1)[0];
    [line[11].clone(), line[12].clone()]
}

/// Neither process is over the limit by itself.
fn a_jobs_processes_share_its_memory_and_cpu_limits() {
    if !is_root() {
        println!("skipped: needs root");
        return;
    }
    let c = Cluster::stock(2);
    let hog = "perl -e '$x = \"a\"; $x x= 70e6; sleep 300'";
    let id = c.submit(
        &["-S", "/bin/bash", "-l", "h_vmem=100M"],
        &format!(
            "grep brickyard /proc/self/cgroup >cgroup\nsetsid sleep 381.7 &\n{hog} &\nfirst=$!\n{hog} &\nwait -n $first $!\n"
        ),
    );
    assert_eq!((outcome(&c, id), sleepers("38")), (["37".into(), "137".into()], vec![]));
    let peak: f64 = c.accounting(id)[0][42].parse().unwrap();
    assert!((90e6..110e6).contains(&peak), "{peak}");
    let name = c.text("cgroup").unwrap().trim().rsplit('/').next().unwrap().to_owned();
    assert_eq!(c.ok(&format!("find /sys/fs/cgroup -name {name} 2>/dev/null || true")), "");
    let busy = c.submit(&["-l", "h_cpu=1"], "while :; do :; done & while :; do :; done\n");
    assert_eq!(outcome(&c, busy), ["37", "137"]);
}

fn time_limits_kill_and_notify_warns() {
    let c = Cluster::stock(4);
    c.ok("qconf -mattr queue notify 2 all.q; qconf -mattr queue h_fsize 1K all.q");
    let patient =
        "trap 'echo warned' USR1 USR2\nsetsid sleep 331.7 &\ntouch ready.$JOB_ID\nwhile :; do wait; done\n";
    let hard = c.submit(&["-o", "hard", "-l", "h_rt=6", "-notify"], patient);
    let soft = c.submit(&["-o", "soft", "-l", "s_rt=6"], patient);
    let deleted = c.submit(&["-o", "deleted", "-notify"], patient);
    c.wait_text(&format!("ready.{deleted}"), "");
    c.ok(&format!("qdel {deleted}"));
    assert_eq!(
        [hard, soft, deleted].map(|id| outcome(&c, id)),
        [["37", "137"], ["37", "137"], ["100", "137"]]
    );
    assert_eq!(
        (["hard", "soft", "deleted"].map(|name| c.text(name).unwrap()), sleepers("33")),
        (["warned\n"; 3].map(String::from), vec![])
    );
    c.wait_accounted(c.submit(&[], "head -c 5000 /dev/zero >large\n"), 1);
    assert_eq!(c.text("large").unwrap().len(), 1024);
}

fn a_job_sees_only_its_own_gpus() {
    let c = Cluster::stock(4);
    c.configure("hosts.toml", "[[host]]\nname = 'node1'\nresources = { gpu = 3 }\n");
    let report = "echo \"[$CUDA_VISIBLE_DEVICES]\" >gpus.$JOB_ID; sleep 300\n";
    for (options, seen) in [
        (&["-l", "gpu=1"][..], "[0]\n"),
        (&["-l", "gpu=2"], "[1,2]\n"),
        (&["-v", "CUDA_VISIBLE_DEVICES=0"], "[]\n"),
    ] {
        c.wait_text(&format!("gpus.{}", c.submit(options, report)), seen);
    }
    let id = c.submit(&[], &format!("#!/bin/sh\n#SBATCH --gres=gpu:1\n{report}"));
    assert!(
        c.ok(&format!("qstat -j {id}")).contains("too little free gpu")
            && c.ok("qstat -F gpu").contains("\thc:gpu=0\n")
    );
    c.ok("qdel 2");
    c.wait_text(&format!("gpus.{id}"), "[1]\n");
}

fn a_wide_job_is_not_starved_by_narrow_ones() {
    let c = Cluster::stock(2);
    let narrow = c.submit(&[], "while [ ! -e go ]; do sleep 0.05; done\n");
    c.wait_state(narrow, "r");
    let wide = c.submit(&["-pe", "smp", "2"], "echo wide >>order\n");
    let later = c.submit(&["-t", "1-3"], "echo narrow >>order\n");
    c.wait_accounted(c.submit(&["-l", "h_rt=60"], "echo backfilled >>order\n"), 1);
    assert!(c.ok(&format!("qstat -j {later}")).contains(&format!("reserved for job {wide}")));
    c.script("go", "");
    c.wait_text("order", "backfilled\nwide\nnarrow\nnarrow\nnarrow\n");
}

fn an_impossible_request_waits_with_its_reason() {
    let c = Cluster::stock(2);
    eventually("the host is known", || c.root().join("status/node1").exists().then_some(()));
    let id = c.submit(&["-l", "h_vmem=900T"], "true\n");
    assert!(
        c.ok(&format!("qstat -j {id}"))
            .contains("cannot run in all.q@node1 because it has less h_vmem than the job requests")
    );
    let refused = c.sh("qsub -w e -pe smp 3 -b y true");
    assert!(
        refused.code == 1
            && refused.err.contains("no suitable queues")
            && refused.err.contains("too few free slots"),
        "{refused:?}"
    );
    assert_eq!(c.ok("qsub -w v -pe smp 2 -b y true"), "verification: found suitable queue(s)\n");
    assert_eq!(
        (c.sh(&format!("qalter -w p {id}")).code, c.sh("qsub -now y -pe smp 3 -b y true").code),
        (1, 1)
    );
    assert_eq!(c.ok("qstat | awk 'NR > 2 { print $1, $5 }'"), format!("{id} qw\n"));
    assert_eq!(
        c.ok(&format!("qalter {id} -l h_vmem=1G")),
        format!("modified hard resource list of job {id}\n")
    );
    assert_eq!(outcome(&c, id), ["0", "0"]);
}

fn unknown_names_and_excessive_sizes_are_refused() {
    let c = Cluster::new(1);
    for (options, cause) in [
        ("-q nosuch", "unknown queue \"nosuch\""),
        ("-q all.q@@nosuch", "unknown queue \"all.q@@nosuch\""),
        ("-l h=nosuch", "unknown host \"nosuch\""),
        ("-soft -l nosuch", "unknown resource \"nosuch\""),
        ("-l h_vmem=2GB", "h_vmem takes a size"),
        ("-pe nosuch 2", "parallel environment \"nosuch\" does not exist"),
        ("-ckpt nosuch", "environment \"nosuch\" does not exist"),
        ("-hold_jid_ad 1", "needs an array job"),
        ("-hold_jid $(seq -s, 10001)", "at most 10000 jobs"),
        ("-t 1-75001", "at most 75000 tasks"),
        ("-ac $(seq -s, -f k%g 65)", "64 context variables"),
    ] {
        let said = c.sh(&format!("qsub {options} -b y true"));
        assert!(said.code == 1 && said.err.contains(cause), "{options}: {said:?}");
    }
    assert!(c.sh("qsub /dev/zero").err.contains("more than 16 MiB"));
    assert_eq!(std::fs::read_dir(c.root().join("jobs/ids")).unwrap().count(), 0);
}

fn own_memory_replaces_a_default_under_another_name() {
    let c = Cluster::stock(1);
    c.configure("sge_request", "-l h_vmem=100M\n");
    for (asked, granted) in
        [("-l mem_free=500M", "h_vmem=500M,mem_free=500M\n"), ("-l h_rt=9", "h_rt=9,h_vmem=100M\n")]
    {
        let shown = c.ok(&format!("qsub -verify {asked} -b y true"));
        assert!(shown.contains(granted), "{shown}");
    }
}
