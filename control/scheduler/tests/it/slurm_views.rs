//! `squeue`, `sacct`, `sinfo` and `scontrol` on a running cluster. The comparison with the real Slurm has their formats.

use crate::cluster::{Cluster, eventually, is_root};

pub const TESTS: &[(&str, fn())] = &[
    ("slurm_views::both_views_show_the_jobs_of_both", both_views_show_the_jobs_of_both),
    ("slurm_views::names_and_comments_break_no_row", names_and_comments_break_no_row),
    ("slurm_views::a_cancelled_task_shows_without_a_master", a_cancelled_task_shows_without_a_master),
    ("slurm_views::a_drained_node_takes_no_job", a_drained_node_takes_no_job),
    ("slurm_views::wrong_input_is_refused_by_name", wrong_input_is_refused_by_name),
    ("slurm_views::steps_show_while_they_run_and_afterwards", steps_show_while_they_run_and_afterwards),
    ("slurm_views::gpus_show_with_their_types", gpus_show_with_their_types),
    ("slurm_views::qos_and_reservation_select_jobs", qos_and_reservation_select_jobs),
];

#[track_caller]
fn ask(c: &Cluster, words: &[&str]) -> String {
    let said = c.say(words);
    assert_eq!((said.code, said.err.as_str()), (0, ""), "{words:?}");
    said.out
}

/// The same for words without blanks.
#[track_caller]
fn run(c: &Cluster, line: &str) -> String {
    ask(c, &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn wait_for(c: &Cluster, line: &str, wanted: &str) {
    eventually(&format!("{line} prints {wanted:?}"), || (run(c, line) == wanted).then_some(()));
}

fn both_views_show_the_jobs_of_both() {
    let c = Cluster::running(2);
    assert_eq!(c.submit(&["-h", "-N", "grid", "-t", "1-3"], "exit $((SGE_TASK_ID - 1))\n"), 1);
    run(&c, "sbatch -H -J slurm -t 5 --mem 100 --wrap true");
    assert_eq!(
        run(&c, "squeue -ho %i,%j,%t,%r,%l,%m"),
        "1_[1-3],grid,PD,JobHeldUser,UNLIMITED,0\n2,slurm,PD,JobHeldUser,5:00,100M\n"
    );
    assert_eq!(c.states(2), ["hqw"]);
    c.ok("qrls 1.1-2 2");
    wait_for(&c, "squeue -ho %i", "1_[3]\n");
    c.ok("qdel 1");
    let ends = "1_1|COMPLETED|0:0|node1\n1_2|FAILED|1:0|node1\n1_3|CANCELLED|0:0|None assigned\n2|COMPLETED|0:0|node1\n";
    assert_eq!(run(&c, "sacct -nXP -j 1,2 -o JobID,State,ExitCode,NodeList"), ends);
    assert_eq!(run(&c, "squeue -h -t all -S i -o %i:%t"), "1_1:CD\n1_2:F\n1_3:CA\n2:CD\n");
    assert_eq!(run(&c, "squeue -h -j 2"), "");
    assert!(run(&c, "scontrol -o show job 1_2").contains(" JobState=FAILED Reason=NonZeroExitCode "));
    std::fs::rename(c.root().join("accounting"), c.root().join("accounting.1")).unwrap();
    assert_eq!(run(&c, "sacct -nP -j 2 -o JobID,ReqMem"), "2|100M\n2.batch|\n");
}

fn names_and_comments_break_no_row() {
    let c = Cluster::running(1);
    ask(&c, &["sbatch", "-H", "-J", "a|b c\nd", "--comment", "e\r\nf|g JobState=FAILED", "--wrap", "true"]);
    assert_eq!(ask(&c, &["squeue", "-ho", "%j %k %t"]), "a|b_c_d e__f|g_JobState=FAILED PD\n");
    assert_eq!(run(&c, "squeue -h").split_whitespace().count(), 8);
    let shown = run(&c, "scontrol -o show job 1");
    assert_eq!((shown.lines().count(), shown.matches(" JobState=").count()), (1, 1), "{shown}");
    let row = |state: &str| format!("a_b c_d|e__f_g JobState=FAILED|{state}\n");
    assert_eq!(run(&c, "squeue -ho %j|%k|%T"), row("PENDING"));
    assert_eq!(run(&c, "sacct -nXP -o JobName,Comment,State"), row("PENDING"));
    run(&c, "scontrol release 1");
    wait_for(&c, "sacct -nXP -o JobName,Comment,State", &row("COMPLETED"));
    assert_eq!(ask(&c, &["sacct", "-nXP", "--name", "a|b c\nd", "-o", "JobID"]), "1\n");
}

fn a_cancelled_task_shows_without_a_master() {
    let mut c = Cluster::new(1);
    run(&c, "sbatch -H -a 0-4999%2 --wrap true");
    run(&c, "scancel 1_[3-4999]");
    let uid = files::users::me().unwrap().uid;
    let rows = format!("1_[0-2%2]|PENDING\n1_[3-4999%2]|CANCELLED by {uid}\n");
    assert_eq!(run(&c, "sacct -nP -j 1 -o JobID,State"), rows);
    c.start_master();
    c.wait_accounted(1, 1);
    assert_eq!(run(&c, "sacct -nP -j 1 -o JobID,State"), rows);
    assert_eq!(
        run(&c, "squeue -h -t all -j 1_2,1_3 -S i -o %i:%A:%t"),
        "1_2:1073741826:PD\n1_3:1073741827:CA\n"
    );
    for numbers in ["1073741826,1073741827", "100000100002,100000100003"] {
        assert_eq!(run(&c, &format!("sacct -nP -o JobID -j {numbers}")), "1_2\n1_3\n");
    }
    run(&c, "scancel 1073741824 100000100001");
    assert_eq!(run(&c, "squeue -ho %K"), "2%2\n");
}

fn a_drained_node_takes_no_job() {
    let mut c = Cluster::running(2);
    c.start_host("node2", 2);
    wait_for(&c, "sinfo -ho %P:%t:%N:%C", "all.q*:idle:node[1-2]:0/4/0/4\n");
    ask(&c, &["sbatch", "-w", "node1", "--wrap", "until [ -e go ]; do sleep 0.05; done"]);
    wait_for(&c, "sinfo -ho %t:%N", "mix:node1\nidle:node2\n");
    if is_root() {
        let said = c.say_as_nobody(&["scontrol", "update", "NodeName=node1", "State=DRAIN", "Reason=mine"]);
        assert_eq!((said.code, said.err.as_str()), (1, "slurm_update error: Invalid user id\n"));
    }
    assert_eq!(c.say(&["scontrol", "update", "NodeName=node[2-3]", "State=DRAIN", "Reason=x"]).code, 1);
    assert_eq!(run(&c, "sinfo -hR"), "");
    ask(&c, &["scontrol", "update", "NodeName=node[1-2]", "State=DRAIN", "Reason=bad fan"]);
    let layout = files::layout::Layout::new(&c.root());
    eventually("the master has the drain", || {
        queue::recover::view(&layout).unwrap().queue.switches.get("all.q")?.of("node2").drain
    });
    c.kill_master();
    c.start_master();
    run(&c, "sbatch --wrap true");
    let user = files::users::me().unwrap().name;
    assert_eq!(
        run(&c, "sinfo -ho %T:%N:%E:%u"),
        format!("draining:node1:bad fan:{user}\ndrained:node2:bad fan:{user}\n")
    );
    assert!(run(&c, "scontrol -o show node node1").contains(" State=MIXED+DRAIN "));
    c.script("go", "");
    wait_for(&c, "squeue -ho %i:%r", "2:ReqNodeNotAvail\n");
    run(&c, "scontrol update NodeName=node2 State=RESUME");
    wait_for(&c, "sacct -nXP -j 2 -o State,NodeList", "COMPLETED|node2\n");
    assert_eq!(run(&c, "sinfo -hRo %N:%E"), "node1:bad fan\n");
}

fn wrong_input_is_refused_by_name() {
    let c = Cluster::new(1);
    for (line, named) in [
        ("squeue -j 99", "slurm_load_jobs error: Invalid job id specified"),
        ("squeue -j 1_[1-99999999999]", "Invalid job id"),
        ("squeue -t nosuch", "nosuch"),
        ("squeue -s 1.x", "1.x"),
        ("sstat", "any jobs"),
        ("sstat -j 1 -o State", "State"),
        ("seff 1.0", "1.0"),
        ("scontrol -Q show step 1.x", "1.x"),
        ("squeue -o %99999999999j", "up to 10000"),
        ("squeue -w n[1-99999999999]", "more than 65536 hosts"),
        ("squeue -M other", "other"),
        ("sacct -o nosuch", "nosuch"),
        ("sacct -S yesteryear", "yesteryear"),
        ("sacct -n | tail", "| tail"),
        ("sinfo --nosuch", "--nosuch"),
        ("scontrol show job 99", "Invalid job id specified"),
        ("scontrol show hostnames r[1-999]n[1-999]", "more than 65536 hosts"),
        ("scontrol update NodeName=node1 State=DOWN Reason=x", "State=DOWN"),
        ("scontrol reconfigure", "reconfigure"),
    ] {
        let said = c.say(&line.split(' ').collect::<Vec<_>>());
        assert!(said.code == 1 && said.out.is_empty() && said.err.contains(named), "{line}: {said:?}");
    }
    assert_eq!(run(&c, "squeue -h --jobs=99,99"), "");
    assert_eq!(run(&c, "scontrol show job"), "No jobs in the system\n");
}

fn steps_show_while_they_run_and_afterwards() {
    let c = Cluster::stock(2);
    let script = "srun -J first sh -c 'exit 3'; srun -J second sh -c 'until [ -e go ]; do sleep 0.05; done'";
    ask(&c, &["sbatch", "-J", "job", "-n", "2", "--mem", "200", "--wrap", script]);
    wait_for(&c, "squeue -hs -o %i:%j:%A:%N", "1.1:second:2:node1\n1.batch:batch:1:node1\n");
    assert_eq!(run(&c, "squeue -h -s 1.batch -o %i"), "1.batch\n");
    assert_eq!(run(&c, "sstat -nP -j 1 -o JobID,NTasks"), "1.1|2\n");
    assert_eq!(run(&c, "sstat -naP -j 1 -o JobID"), "1.batch\n1.1\n");
    assert!(run(&c, "scontrol -o show step 1.1").contains(" Tasks=2 Name=second "));
    assert!(run(&c, "seff 1").contains("State: RUNNING\nNodes: 1\nCores per node: 2\n"));
    c.script("go", "");
    let rows =
        "1|job|COMPLETED|0:0\n1.batch|batch|COMPLETED|0:0\n1.0|first|FAILED|3:0\n1.1|second|COMPLETED|0:0\n";
    wait_for(&c, "sacct -nP -j 1 -o JobID,JobName,State,ExitCode", rows);
    assert_eq!(run(&c, "sacct -nP -j 1.0 -o JobID,NTasks,MaxRSSNode"), "1.0|2|node1\n");
    assert_eq!(run(&c, "sacct -nXP -j 1 -o DerivedExitCode"), "3:0\n");
    assert!(run(&c, "sacct -nXP -j 1 -o SubmitLine").starts_with("sbatch -J job "));
    let shown = run(&c, "seff 1");
    assert!(shown.contains("State: COMPLETED (exit code 0)\n") && shown.contains(" of 200.00 MB"), "{shown}");
    assert_eq!(run(&c, "squeue -hs"), "");
    assert_eq!(c.say(&["sstat", "-j", "1"]).err, "sstat: error: No steps running for job 1\n");
    assert_eq!(c.say(&["seff", "99"]).code, 2);
}

fn gpus_show_with_their_types() {
    let mut c = Cluster::new(1);
    c.configure(
        "hosts.toml",
        "[[host]]\nname = 'node1'\ngpus = [{ type = 't4' }, { type = 'a100' }, { type = 'a100' }]\n",
    );
    c.start_master();
    c.start_agent();
    wait_for(&c, "sinfo -ho %t:%G", "idle:gpu:t4:1,gpu:a100:2\n");
    let script = "until [ -e go ]; do sleep 0.05; done";
    ask(&c, &["sbatch", "--gres=gpu:a100:2", "--mem=100", "-t", "10", "--wrap", script]);
    wait_for(&c, "squeue -ho %t|%b", "R|gres:gpu:a100:2\n");
    assert_eq!(run(&c, "sinfo -hO GresUsed:"), "gpu:t4:0(IDX:N/A),gpu:a100:2(IDX:1-2)\n");
    assert!(run(&c, "scontrol -do show job 1").contains(" Mem=100 GRES=gpu:a100:2(IDX:1-2) "));
    assert!(!run(&c, "scontrol -o show job 1").contains(" GRES="));
    assert!(run(&c, "qhost -F gpu_types").contains("hl:gpu_types=a100:2,t4:1\n"));
    run(&c, "sbatch --wrap true");
    wait_for(&c, "squeue -h --start -o %i:%r:%Y", "2:Resources:node1\n");
    assert_eq!(run(&c, "squeue -hj 2 -o %S"), run(&c, "squeue -hj 1 -o %e"));
    c.script("go", "");
    let resources = "COMPLETED|billing=65,cpu=1,gres/gpu:a100=2,gres/gpu=2,mem=100M,node=1\n";
    wait_for(&c, "sacct -nXP -j 1 -o State,AllocTRES", resources);
}

fn qos_and_reservation_select_jobs() {
    let c = Cluster::new(1);
    let user = files::users::me().unwrap().name;
    c.configure("scheduler.toml", "cluster_name = 'lab'\n");
    c.configure("users.toml", "[[qos]]\nname = 'high'\n");
    let times = "start = 2020-01-01T00:00:00Z\nend = 2099-01-01T00:00:00Z";
    let reservation =
        format!("[[reservation]]\nname = 'course'\n{times}\nhosts = ['n1']\nusers = ['{user}']\n");
    c.configure("queues.toml", &format!("[[queue]]\nname = 'all.q'\n{reservation}"));
    (0..3).for_each(|_| _ = run(&c, "sbatch -H --wrap true"));
    run(&c, "scontrol update JobId=1 QOS=high");
    run(&c, "scontrol update JobId=2 Reservation=course");
    assert_eq!(run(&c, "squeue -M lab -hq high -o %i:%q"), "1:high\n");
    assert_eq!(run(&c, "squeue -hR course -o %i:%v"), "2:course\n");
    assert_eq!(c.say(&["squeue", "-M", "brickyard"]).code, 1);
    assert!(run(&c, "qstat -j 1").lines().any(|line| line.split_whitespace().eq(["qos:", "high"])));
    assert!(run(&c, "sinfo -hT").split_whitespace().take(2).eq(["course", "ACTIVE"]));
    run(&c, "scancel -q high");
    run(&c, "scancel -R course");
    assert_eq!(run(&c, "squeue -ho %i"), "3\n");
    assert_eq!(
        run(&c, "sacct -nP -o QOS,Reservation,Cluster"),
        "high||lab\nnormal|course|lab\nnormal||lab\n"
    );
}
