//! What a host gives a job and keeps from it: GPUs, cores, the cgroup for steps, and the stack.

use std::path::Path;

use crate::cluster::{Cluster, eventually, is_root};

pub const TESTS: &[(&str, fn())] = &[
    ("confinement::a_job_is_denied_another_jobs_gpu", a_job_is_denied_another_jobs_gpu),
    ("confinement::a_host_that_cannot_deny_a_gpu_starts_no_job", a_host_that_cannot_deny_a_gpu_starts_no_job),
    ("confinement::nproc_gives_the_cpus_of_the_request", nproc_gives_the_cpus_of_the_request),
    ("confinement::a_steps_memory_limit_marks_no_job", a_steps_memory_limit_marks_no_job),
    ("confinement::jobs_take_no_inotify_instance", jobs_take_no_inotify_instance),
    ("confinement::only_a_queue_with_infinity_lifts_the_stack", only_a_queue_with_infinity_lifts_the_stack),
    ("confinement::exit_99_means_nothing_in_other_dialects", exit_99_means_nothing_in_other_dialects),
];

/// Hides all cgroups from an agent.
const WITHOUT_CGROUPS: &str = "mount -t tmpfs -o ro none /sys/fs/cgroup";

/// Prints the numbers of the GPUs that the job may open. No driver has them, so an allowed `open` fails with ENXIO.
pub const OPEN_GPUS: &str =
    "for n in 0 1 2; do LC_ALL=C cat gpu$n 2>&1 | grep -q 'No such device' && echo $n; done | xargs";

/// Whether this process can make cgroups of version 1.
pub fn has_cgroups_v1() -> bool {
    let has = is_root() && Path::new("/sys/fs/cgroup/devices/devices.deny").exists();
    if !has {
        println!("skipped: needs root and cgroup v1");
    }
    has
}

/// A cluster with a master and no agent yet. Its host has three GPUs, whose major number is reserved for local use.
pub fn with_gpus(policy: &str) -> Cluster {
    let mut c = Cluster::new(4);
    c.ok("for n in 0 1 2; do mknod -m 666 gpu$n c 60 $n; done");
    let gpus = [0, 1, 2].map(|number| format!("{{ files = [{:?}] }}", c.file(&format!("gpu{number}"))));
    c.configure("hosts.toml", &format!("[[host]]\nname = 'node1'\ngpus = [{}]\n", gpus.join(", ")));
    c.configure("scheduler.toml", policy);
    c.start_master();
    c
}

/// Submits a command as `nobody`, and returns the job's number. Its output goes to `out.NUMBER`.
pub fn submit_as_nobody(c: &Cluster, options: &[&str], command: &str) -> u64 {
    let start = ["qsub", "-terse", "-cwd", "-j", "y", "-o", "out.$JOB_ID", "-b", "y"];
    let said = c.say_as_nobody(&[&start[..], options, &[command]].concat());
    assert_eq!(said.code, 0, "{said:?}");
    said.out.trim().parse().unwrap()
}

/// The cgroups of this cluster's jobs.
fn cgroups_left(c: &Cluster) -> String {
    let id = std::fs::read_to_string(c.root().join("id")).unwrap();
    c.ok(&format!("find /sys/fs/cgroup -name 'brickyard.{}.*' 2>/dev/null || true", id.trim()))
}

fn a_job_is_denied_another_jobs_gpu() {
    if !has_cgroups_v1() {
        return;
    }
    let mut c = with_gpus("confine_gpus = true\n");
    c.start_agent();
    let report = format!("echo \"[$CUDA_VISIBLE_DEVICES] [$({OPEN_GPUS})]\"; sleep 300");
    for (options, seen) in
        [(&["-l", "gpu=1"][..], "[0] [0]\n"), (&["-l", "gpu=2"], "[0,1] [1 2]\n"), (&[], "[] []\n")]
    {
        c.wait_text(&format!("out.{}", submit_as_nobody(&c, options, &report)), seen);
    }
    c.ok("qdel 2");
    let script = format!("echo $SLURM_GPUS_PER_NODE $SLURM_JOB_GPUS; {report}");
    let said = c.say_as_nobody(&["sbatch", "-o", "slurm", "--gpus-per-node=2", "--wrap", &script]);
    assert_eq!(said.code, 0, "{said:?}");
    c.wait_text("slurm", "2 1,2\n[0,1] [1 2]\n");

    c.ok("qdel 1 3 4");
    for id in 1..=4 {
        c.wait_accounted(id, 1);
    }
    assert_eq!(cgroups_left(&c), "");
}

fn a_host_that_cannot_deny_a_gpu_starts_no_job() {
    if !has_cgroups_v1() {
        return;
    }
    for (preparation, cause) in
        [(WITHOUT_CGROUPS, "devices is not mounted"), ("rm gpu2", "gpu2: No such file")]
    {
        let mut c = with_gpus("confine_gpus = true\n");
        c.start_agent_after(preparation);
        let id = c.submit(&["-l", "gpu=1"], "touch ran\n");
        eventually("the queue is in error state", || {
            c.ok("qstat -f -explain E").contains(cause).then_some(())
        });
        c.wait_state(id, "Rq");
        assert_eq!(c.text("ran"), None);
    }
}

fn nproc_gives_the_cpus_of_the_request() {
    if !has_cgroups_v1() || std::thread::available_parallelism().unwrap().get() < 2 {
        return println!("skipped: needs two CPUs");
    }
    // Only a cpuset keeps a job from widening its affinity.
    let script = "nproc; taskset -c 0-1023 nproc | grep -cx 1; grep Cpus_allowed_list /proc/self/status >cpus.$JOB_ID; sleep 300";
    for (preparation, expected) in [("true", "1\n1\n"), (WITHOUT_CGROUPS, "1\n0\n")] {
        let mut c = with_gpus("confine_gpus = false\n");
        c.start_agent_after(preparation);
        let cpus = [1, 2].map(|_| {
            let id = submit_as_nobody(&c, &[], script);
            c.wait_text(&format!("out.{id}"), expected);
            eventually("it has its CPUs", || {
                c.text(&format!("cpus.{id}")).filter(|text| text.ends_with('\n'))
            })
        });
        assert_ne!(cpus[0], cpus[1]);
        c.ok("qdel 1 2");
        c.wait_gone(1);
        c.wait_gone(2);
        c.wait_text(&format!("out.{}", submit_as_nobody(&c, &["-pe", "smp", "2"], "nproc")), "2\n");
        let show = "[ \"$SGE_BINDING\" ] && cut -d' ' -f4 $PE_HOSTFILE | grep -cx '[0-9]*,[0-9]*'";
        let bound = submit_as_nobody(&c, &["-pe", "smp", "1", "-binding", "pe", "linear:1"], show);
        c.wait_text(&format!("out.{bound}"), "1\n");
        let warnings = c.logs().matches("no cgroup for bind_cores").count();
        assert_eq!(warnings, usize::from(preparation == WITHOUT_CGROUPS));
    }
}

/// The script makes a step's cgroup as `srun` does.
fn a_steps_memory_limit_marks_no_job() {
    if !has_cgroups_v1() {
        return;
    }
    let c = Cluster::stock(1);
    let script = r#"steps=${BRICKYARD_STEP_CGROUPS%%:*}
        for file in $steps $steps/..; do (echo 1G >$file/memory.limit_in_bytes) 2>/dev/null || echo refused; done
        fill() (
            mkdir $steps/$1; echo $2 >$steps/$1/memory.limit_in_bytes; echo 0 >$steps/$1/cgroup.procs
            exec dd if=/dev/zero of=/dev/null bs=$3 count=1 status=none
        )
        { fill small 30M 60M; echo $?; fill large 1G $SIZE; echo $?; } 2>/dev/null"#;
    let run = |size: &str| {
        let script = format!("SIZE={size}; {script}");
        let said = c.say_as_nobody(&["sbatch", "--parsable", "-o", "out", "--mem=150M", "--wrap", &script]);
        c.wait_accounted(said.out.trim().parse().expect(&said.err), 1).remove(0)
    };
    let within = run("100M");
    assert_eq!(c.text("out").unwrap(), "refused\nrefused\n137\n0\n");
    assert_eq!(within[11..13], ["0", "0"]);
    assert!(within[42].parse::<f64>().unwrap() > 100e6, "the job's peak lacks its step: {}", within[42]);
    assert_eq!(run("200M")[11], "37");
    assert_eq!(cgroups_left(&c), "");
}

/// The job has a task server, which has served a command.
fn jobs_take_no_inotify_instance() {
    let mut c = Cluster::stock(1);
    c.start_host("node2", 1);
    let script = "$BRICKYARD_PROGRAM qrsh -inherit $HOSTNAME true\necho $PPID >shepherd\nsleep 300\n";
    c.submit(&["-pe", "mpi", "2"], script);
    let shepherd = eventually("the job runs", || c.text("shepherd")?.trim().parse::<u32>().ok());
    let processes = c.ok(&format!("echo {shepherd} $(cat /proc/{shepherd}/task/*/children)"));
    assert_eq!(processes.split_whitespace().count(), 3, "the shepherd, the task server and the script");
    let list = format!("for pid in {}; do ls -l /proc/$pid/fd; done || true", processes.trim());
    eventually("none has an instance", || (!c.ok(&list).contains("inotify")).then_some(()));
}

fn only_a_queue_with_infinity_lifts_the_stack() {
    let c = Cluster::stock(1);
    if c.ok("ulimit -Hs") != "unlimited\n" {
        return println!("skipped: needs an unlimited hard limit");
    }
    let stack = |options: &str| {
        c.ok(&format!("rm -f out; qsub -sync y -cwd -o out {options} -b y 'ulimit -s' >&2; cat out"))
    };
    let shown = || c.ok("qconf -sq all.q | awk '$1 == \"s_stack\" { print $2 }'");
    assert_eq!([shown(), stack(""), stack("-l h_stack=16M")], ["INFINITY\n", "unlimited\n", "16384\n"]);
    c.ok("qconf -mattr queue s_stack NONE all.q");
    assert_eq!([shown(), stack(""), stack("-l s_stack=INFINITY")], ["NONE\n", "8192\n", "unlimited\n"]);
}

fn exit_99_means_nothing_in_other_dialects() {
    let c = Cluster::stock(4);
    for directive in ["#SBATCH --no-requeue", "#PBS -r n"] {
        for status in ["99", "100"] {
            let id = c
                .submit(&["-j", "y", "-o", "/dev/null"], &format!("#!/bin/sh\n{directive}\nexit {status}\n"));
            assert_eq!(c.wait_accounted(id, 1)[0][11..13], ["0", status], "{directive}");
            c.wait_gone(id);
        }
    }
}
