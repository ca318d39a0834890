//! Jobs of `sbatch`: their ends, dependencies and signals. The comparison with the real Slurm has the details.

use plan::accounting::Entry;

use crate::cluster::{Cluster, eventually};

pub const TESTS: &[(&str, fn())] = &[
    ("sbatch::a_slurm_job_ends_in_slurms_states", a_slurm_job_ends_in_slurms_states),
    (
        "sbatch::dependencies_follow_the_outcome_across_masters",
        dependencies_follow_the_outcome_across_masters,
    ),
    ("sbatch::a_job_without_a_partition_gets_the_default", a_job_without_a_partition_gets_the_default),
    ("sbatch::a_job_that_needs_more_hosts_gets_a_warning", a_job_that_needs_more_hosts_gets_a_warning),
    ("sbatch::an_outcome_is_found_in_the_accounting", an_outcome_is_found_in_the_accounting),
    ("sbatch::signals_reach_the_steps_or_the_script", signals_reach_the_steps_or_the_script),
    ("sbatch::a_job_that_requeues_itself_runs_again", a_job_that_requeues_itself_runs_again),
];

fn submit(c: &Cluster, options: &str, line: &str) -> u64 {
    let words = ["sbatch", "--parsable", "--wrap", line].into_iter().chain(options.split_whitespace());
    let said = c.say(&words.collect::<Vec<_>>());
    assert_eq!((said.code, said.err.as_str()), (0, ""), "{options}");
    said.out.trim().parse().unwrap()
}

#[track_caller]
fn ok(c: &Cluster, line: &str) {
    let said = c.say(&line.split_whitespace().collect::<Vec<_>>());
    assert_eq!((said.code, said.out.as_str(), said.err.as_str()), (0, "", ""), "{line}");
}

/// Waits for so many accounting lines of a job. Returns their states and exit codes, sorted.
#[track_caller]
fn ends(c: &Cluster, id: u64, lines: usize) -> String {
    let shown = |fields: &Vec<String>| {
        let entry = Entry::parse(&fields.join(":"))?;
        entry.slurm.is_some().then(|| format!("{} {}:{}", entry.state.name(), entry.code, entry.signal))
    };
    let mut ends = eventually("the lines are whole", || {
        c.wait_accounted(id, lines).iter().map(shown).collect::<Option<Vec<_>>>()
    });
    ends.sort();
    ends.join(", ")
}

fn a_slurm_job_ends_in_slurms_states() {
    let c = Cluster::running(4);
    let array =
        submit(&c, "-a 0,99-100%2 -o %A_%a.%x -J a:b", "echo $SLURM_JOB_ID; exit $SLURM_ARRAY_TASK_ID");
    let no_output = submit(&c, "-o missing/out", "true");
    let late = submit(&c, "-t 10", "echo >up; exec sleep 600");
    c.wait_text("up", "\n");
    // `scontrol update` counts in minutes.
    let shorten = plan::Command::LimitTime { job: plan::JobId(late), tasks: None, limit_s: 1 };
    ok(&c, &format!("scontrol update JobId={late} TimeLimit=-5"));
    queue::inbox::hand_in(&files::layout::Layout::new(&c.root()), &[shorten]).unwrap();
    assert_eq!(ends(&c, array, 3), "COMPLETED 0:0, FAILED 100:0, FAILED 99:0");
    assert_eq!(c.text(&format!("{array}_99.a:b")).unwrap(), format!("{}\n", (1 << 30) + 99));
    assert_eq!(ends(&c, no_output, 1), "FAILED 1:0");
    assert_eq!(ends(&c, late, 1), "TIMEOUT 0:15");
    assert!(c.text(&format!("slurm-{late}.out")).unwrap().ends_with("DUE TO TIME LIMIT ***\n"));
    assert_eq!(c.say(&["sbatch", "-W", "--wrap", "exit 7"]).code, 7);
    assert_eq!(c.ok("qstat"), "");
}

fn dependencies_follow_the_outcome_across_masters() {
    let mut c = Cluster::running(4);
    let first = submit(&c, "-H -a 0-1", "exit $SLURM_ARRAY_TASK_ID");
    let after =
        |kind: &str| submit(&c, &format!("-a 0-1 -d {kind}:{first} --kill-on-invalid-dep=yes"), "true");
    let [good, bad, each] = ["afterok", "afternotok", "aftercorr"].map(after);
    let stays = submit(&c, &format!("-d afterok:{first}"), "true");
    let of_pbs = c.submit(&[], &format!("#PBS -W depend=afternotok:{first}[].server\ntrue\n"));
    c.kill_master();
    ok(&c, &format!("scontrol release {first}"));
    c.start_master();
    assert_eq!(ends(&c, good, 1), "CANCELLED 0:0");
    assert_eq!(ends(&c, bad, 2), "COMPLETED 0:0, COMPLETED 0:0");
    assert_eq!(ends(&c, each, 2), "CANCELLED 0:0, COMPLETED 0:0");
    assert_eq!(c.wait_accounted(of_pbs, 1)[0].len(), 45);
    assert!(
        c.ok(&format!("qstat -j {stays}")).contains(&format!("can never start because of afterok:{first}"))
    );
    ok(&c, &format!("scontrol update JobId={stays} Dependency="));
    assert_eq!(ends(&c, stays, 1), "COMPLETED 0:0");
    let said = c.say(&["sbatch", "-d", "afterok:999", "--wrap", "true"]);
    assert!(said.code == 1 && said.err.ends_with("Job dependency problem\n"), "{said:?}");
}

fn an_outcome_is_found_in_the_accounting() {
    let mut c = Cluster::running(2);
    let [good, bad] = ["true", "false"].map(|line| submit(&c, "-a 1-2", line));
    assert_eq!(
        [good, bad].map(|id| ends(&c, id, 2)),
        ["COMPLETED 0:0, COMPLETED 0:0", "FAILED 1:0, FAILED 1:0"]
    );
    // As if a thousand jobs had ended since.
    c.kill_master();
    let layout = files::layout::Layout::new(&c.root());
    let mut found = queue::recover::view(&layout).unwrap();
    found.queue.finished.clear();
    queue::snapshot::publish(&Default::default(), &layout, found.term, found.seq, &found.queue).unwrap();
    let after = |id: u64| submit(&c, &format!("-d afterok:{id} --kill-on-invalid-dep=yes"), "true");
    let [runs, is_cancelled] = [good, bad].map(after);
    c.start_master();
    assert_eq!([runs, is_cancelled].map(|id| ends(&c, id, 1)), ["COMPLETED 0:0", "CANCELLED 0:0"]);
}

fn signals_reach_the_steps_or_the_script() {
    let c = Cluster::running(1);
    let waits = "while :; do sleep 0.05; done";
    let step = format!("SLURM_STEP_ID=0 sh -c 'trap \"echo step >>got; exit\" USR1; echo up >got; {waits}'");
    let id = submit(
        &c,
        "",
        &format!("trap 'echo script >>got' USR1; trap 'echo term >>got; exit 3' TERM; {step} & {waits}"),
    );
    let waiting = submit(&c, "-J waiting -a 1-9", "true");
    c.wait_text("got", "up\n");
    ok(&c, &format!("scancel -s USR1 {id}"));
    c.wait_text("got", "up\nstep\n");
    ok(&c, &format!("scancel --batch --signal=SIGUSR1 {id}"));
    c.wait_text("got", "up\nstep\nscript\n");
    ok(&c, &format!("scancel {waiting}_[2-4] 999"));
    ok(&c, "scancel --me --state=PENDING");
    assert_eq!(ends(&c, waiting, 2), "CANCELLED 0:0, CANCELLED 0:0");
    if crate::cluster::is_root() {
        assert!(c.say_as_nobody(&["scancel", &id.to_string()]).err.ends_with("Access/permission denied\n"));
    }
    ok(&c, "scancel --name wrap");
    assert_eq!(ends(&c, id, 1), "CANCELLED 3:0");
    assert_eq!(c.text("got").unwrap(), "up\nstep\nscript\nterm\n");
}

fn a_job_that_requeues_itself_runs_again() {
    let c = Cluster::running(2);
    let line = "trap '' TERM; echo \"run$SLURM_RESTART_COUNT\"
        [ $SLURM_ARRAY_TASK_ID$SLURM_RESTART_COUNT != 1 ] || { scontrol requeue $SLURM_JOB_ID; echo $? >said; exit 255; }";
    let id = submit(&c, "-a 0-1 -o out.%a", line);
    let ends = ends(&c, id, 3);
    assert!(ends.starts_with("COMPLETED 0:0, COMPLETED 0:0, REQUEUED"), "{ends}");
    assert_eq!(["out.0", "out.1", "said"].map(|name| c.text(name).unwrap()), ["run\n", "run1\n", "0\n"]);
}

fn a_job_without_a_partition_gets_the_default() {
    let c = Cluster::running(1);
    let queues = "[[queue]]\nname = 'login'\nbatch = false\n[[queue]]\nname = 'long'\nseq_no = 9\n[[queue]]\nname = 'short'";
    c.configure("queues.toml", queues);
    for (site, marked, name) in
        [("", "login\nlong*\nshort\n", "long\n"), ("-q sh*", "login\nlong\nshort*\n", "short\n")]
    {
        c.configure("sge_request", site);
        assert_eq!(c.say(&["sinfo", "-ho", "%P"]).out, marked);
        let id = submit(&c, "-W", "echo $SLURM_JOB_PARTITION");
        assert_eq!(c.text(&format!("slurm-{id}.out")).unwrap(), name);
    }
}

fn a_job_that_needs_more_hosts_gets_a_warning() {
    let c = Cluster::running(2);
    submit(&c, "--nodelist node1 -n 2 -W", "true");
    let held = submit(&c, "--nodelist node1 -H", "true").to_string();
    eventually("qalter finds the job", || {
        (c.say(&["qalter", "-l", "h_rt=60", &held]).code == 0).then_some(())
    });
    eventually("the list of nodes is gone", || {
        c.say(&["scontrol", "show", "job", &held]).out.contains("ReqNodeList=(null)").then_some(())
    });
    let said = c.say(&["sbatch", "--nodelist", "node1", "-n", "3", "--wrap", "true"]);
    assert!(said.code == 0 && said.err.starts_with("warning: no node of the cluster can meet"), "{said:?}");
}
