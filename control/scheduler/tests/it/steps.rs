//! The resources, the end and the record of steps.

use files::layout::Layout;
use plan::slurm::State;
use plan::{JobId, TaskId};
use queue::steps::{StepInfo, Steps};

use crate::cluster::{Cluster, eventually, is_root};
use crate::srun::{job, run, two_hosts};

pub const TESTS: &[(&str, fn())] = &[
    ("steps::a_failed_input_or_output_ends_only_its_step", a_failed_input_or_output_ends_only_its_step),
    ("steps::steps_and_tasks_get_their_own_gpus", steps_and_tasks_get_their_own_gpus),
    ("steps::all_calls_of_a_run_share_its_record", all_calls_of_a_run_share_its_record),
    ("steps::a_step_has_a_cgroup_of_its_own", a_step_has_a_cgroup_of_its_own),
    ("steps::tasks_are_bound_within_their_job", tasks_are_bound_within_their_job),
];

fn steps(c: &Cluster, job: u64) -> Vec<StepInfo> {
    let uid = rustix::process::geteuid().as_raw();
    Steps::new(&Layout::new(&c.root())).of(uid, JobId(job), TaskId(1)).unwrap()
}

fn states(c: &Cluster, job: u64) -> Vec<Option<State>> {
    steps(c, job).iter().map(|step| step.end.map(|end| end.state)).collect()
}

fn a_failed_input_or_output_ends_only_its_step() {
    let c = two_hosts();
    let script = r#"
        seq 200000 >input
        srun --overlap sh -c 'touch up.$SLURM_PROCID; await over' & beside=$!; await up.{0,1}
        srun bash -c '[ $SLURM_PROCID != 0 ] || wc -l' <input; echo unread $?
        srun echo lost >&-; echo closed $?
        srun yes >/dev/full 2>said; echo full $? $(grep -c 'No space left' said)
        (ulimit -f 200; srun yes >large 2>/dev/null; echo limit $?)
        mkfifo stopped; exec 7<>stopped; srun --overlap yes >stopped & stalled=$!; read -r <&7
        srun echo next | xargs; { kill -KILL $stalled; wait $stalled; } 2>/dev/null
        touch over; wait $beside; echo beside $?"#;
    let expected = "200000\nunread 0\nclosed 0\nfull 137 1\nlimit 137\nnext next\nbeside 0\n";
    assert_eq!(job(&c, "-N2", script), expected);
    let alone = "srun -Q head -1 <input; qrsh -now n 'head -1; exec <&-; sleep 0.3; echo end' <input";
    assert_eq!(run(&c, alone), "1\n1\nend\n");
}

fn steps_and_tasks_get_their_own_gpus() {
    let c = two_hosts();
    c.ok("qconf -aattr exechost complex_values gpu=2 node2");
    eventually("the GPUs are known", || {
        (c.say(&["sbatch", "--test-only", "-G2", "--wrap", "true"]).code == 0).then_some(())
    });
    let script = r#"
        srun -l printenv CUDA_VISIBLE_DEVICES | sort | xargs
        srun --gpu-bind=none printenv CUDA_VISIBLE_DEVICES | xargs
        srun -n1 --gres=none sh -c 'echo "[$CUDA_VISIBLE_DEVICES]"'
        srun -n1 --gres=gpu:1 sh -c 'printenv SLURM_STEP_GPUS; touch first; await go' & await first
        srun -n1 --gres=gpu:1 printenv SLURM_STEP_GPUS; srun -n1 -I --gres=gpu:2 true 2>/dev/null; echo $?
        touch go; wait"#;
    assert_eq!(job(&c, "-N1 -n2 --gpus-per-task=1", script), "0: 0 1: 1\n0,1 0,1\n[]\n0\n1\n1\n");
}

fn all_calls_of_a_run_share_its_record() {
    let c = two_hosts();
    c.script(
        "inside",
        r#"srun -J holder sh -c 'touch up.$SLURM_PROCID; await go' & await up.{0,1}
           env -u BRICKYARD_STEPS -u SLURM_JOB_ID -u SLURM_JOBID srun --jobid=1 -n1 -I true 2>&1 | grep -c busy
           srun -n1 -w node2 --overlap srun -n1 -w node1 printenv SLURM_STEP_ID
           touch go; wait; srun -n1 -w node2 perl -e '1 until (times)[0] > 0.05; exit 3' 2>/dev/null
           srun --interactive printenv SLURMD_NODENAME"#,
    );
    assert_eq!(run(&c, "salloc -Q -N2 bash inside"), "1\n2\nnode1\n");
    let all = steps(&c, 1);
    let names = Vec::from_iter(all.iter().map(|step| format!("{}@{}", step.name, step.hosts.join("+"))));
    assert_eq!(names, ["holder@node1+node2", "srun@node2", "printenv@node1", "perl@node2", "printenv@node1"]);
    assert_eq!(all[3].end.map(|end| (end.state, end.code)), Some((State::Failed, 3)));
    assert!(all[3].usage.user_ms > 0 && all[3].usage.max_rss_host == "node2", "{all:?}");
}

fn a_step_has_a_cgroup_of_its_own() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let c = two_hosts();
    c.script(
        "daemon",
        "setsid sh -c \"touch $1.$SLURM_PROCID; exec sleep 378.7\" &>/dev/null & await $1.$SLURM_PROCID $2",
    );
    let script = r#"
        srun bash daemon ended; pgrep -cxf 'sleep 378.7'
        srun bash daemon killed never & await killed.{0,1}; disown; kill -KILL $!
        while pgrep -xf 'sleep 378.7' >/dev/null; do sleep 0.05; done
        for host in node1 node2; do srun -n1 -w $host --mem=20M perl -e '$x = 1 x 5e7; sleep 600'; echo $?; done"#;
    let expected = "0\nsrun: error: node1: StepId=1.2: Out Of Memory\n1\nsrun: error: node2: StepId=1.3: Out Of Memory\n1\n";
    assert_eq!(job(&c, "-N2 --mem=300M", script), expected);
    let ends = [State::Completed, State::Cancelled, State::OutOfMemory, State::OutOfMemory];
    assert_eq!(states(&c, 1), ends.map(Some));
    assert_eq!(c.wait_accounted(1, 1)[0][11..13], ["0", "0"]);
}

fn tasks_are_bound_within_their_job() {
    if std::thread::available_parallelism().map_or(1, usize::from) < 2 {
        return println!("skipped: needs two CPUs");
    }
    let c = Cluster::stock(2);
    c.script("orted", "#!/bin/sh\nnproc\n");
    let script = r#"
        chmod +x orted
        srun --cpu-bind=threads grep Cpus_allowed_list /proc/self/status | sort -u | wc -l
        for options in '--cpu-bind=none nproc' '-n1 nproc' '-n1 -c1 nproc' '-n1 -c1 ./orted'; do srun $options | xargs; done"#;
    assert_eq!(job(&c, "-n2", script), "2\n2 2\n2\n1\n2\n");
}
