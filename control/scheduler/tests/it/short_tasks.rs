//! Tasks that the master offers ahead, because their siblings were short.

use plan::accounting::Line;
use queue::mailbox::{Mailbox, State};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{Cluster, NOBODY, eventually, is_root};
use crate::srun::run as slurm;

pub const TESTS: &[(&str, fn())] = &[
    ("short_tasks::each_runs_once_and_only_in_a_free_slot", each_runs_once_and_only_in_a_free_slot),
    ("short_tasks::tasks_behind_a_long_one_are_returned", tasks_behind_a_long_one_are_returned),
    ("short_tasks::new_settings_recall_the_tasks_ahead", new_settings_recall_the_tasks_ahead),
    ("short_tasks::a_task_leaves_nothing_to_the_next", a_task_leaves_nothing_to_the_next),
    ("short_tasks::each_slot_gets_its_share_of_short_tasks", each_slot_gets_its_share_of_short_tasks),
    ("short_tasks::a_command_finds_the_tasks_as_they_are", a_command_finds_the_tasks_as_they_are),
    ("short_tasks::an_order_reaches_only_its_own_task", an_order_reaches_only_its_own_task),
    (
        "short_tasks::a_job_with_a_higher_priority_gets_the_next_slot",
        a_job_with_a_higher_priority_gets_the_next_slot,
    ),
];

/// Whether the journal has a record with this text.
fn has_journaled(c: &Cluster, text: &str) -> bool {
    let parts = std::fs::read_dir(c.root().join("jobs/journal")).unwrap().flatten();
    parts.filter_map(|part| std::fs::read_to_string(part.path()).ok()).any(|part| part.contains(text))
}

fn each_runs_once_and_only_in_a_free_slot() {
    let c = Cluster::running(2);
    let id =
        c.submit(&["-t", "1-40", "-o", "/dev/null", "-j", "y"], "echo +$SGE_TASK_ID >>log; echo - >>log\n");
    c.wait_accounted(id, 40);
    let (mut running, mut tasks) = (0, Vec::new());
    for line in c.text("log").unwrap().lines() {
        running += if line == "-" { -1 } else { 1 };
        tasks.extend(line.parse::<u64>().ok());
        assert!(running <= 2, "more tasks than slots");
    }
    tasks.sort_unstable();
    assert_eq!(tasks, Vec::from_iter(1..=40));
    assert!(has_journaled(&c, r#""delivery":"ahead""#));
}

/// They then wait as if they had never been offered.
fn tasks_behind_a_long_one_are_returned() {
    let c = Cluster::running(1);
    let script = "echo $RESTARTED >>log\nwhile [ $SGE_TASK_ID = 10 -a ! -e go ]; do sleep 0.02; done\n";
    let id = c.submit(&["-t", "1-14", "-o", "/dev/null", "-j", "y"], script);
    eventually("a task is returned", || has_journaled(&c, r#""unbegun":true"#).then_some(()));
    eventually("the others wait", || (c.states(id) == ["r", "qw"]).then_some(()));
    c.script("go", "");
    assert_eq!(c.wait_accounted(id, 14).len(), 14);
    assert_eq!(c.text("log").unwrap(), "0\n".repeat(14));
}

/// The agent is stopped, so that it neither takes the tasks nor returns them.
fn new_settings_recall_the_tasks_ahead() {
    let c = Cluster::running(1);
    // A silent host would lose its offers too.
    c.configure("failover.toml", "host_timeout = '1h'");
    let (agent, assign) = (Pid::from_child(c.agent.as_ref().unwrap()), c.root().join("hosts/node1/assign"));
    let has_offer_ahead = || {
        let mut runs = Mailbox::read(&assign).unwrap().runs.into_values();
        runs.any(|run| matches!(run.state, State::Offered(offer) if offer.turn.is_some()))
    };
    c.submit(&["-t", "1-5000", "-o", "/dev/null", "-j", "y"], "sleep 0.05\n");
    eventually("tasks are offered ahead", || has_offer_ahead().then_some(()));
    kill_process(agent, Signal::STOP).unwrap();
    c.configure("scheduler.toml", "[[quota_set]]\nname = 'stop'\nrules = ['to slots=0']\n");
    eventually("the offers are recalled", || (!has_offer_ahead()).then_some(()));
}

/// Begins the script of an array. `in_series` is true for a task that has followed another under one shepherd.
const PRELUDE: &str = r#"#!/bin/bash
task=$SLURM_ARRAY_TASK_ID
in_series() { [ ${BRICKYARD_SPOOL_DIR##*/} != $BRICKYARD_RUN ]; }
"#;

/// Each tenth task leaves a process, a file, a changed script, and a high peak of memory, CPU time and I/O.
fn a_task_leaves_nothing_to_the_next() {
    const TASK: &str = r#"
        in_series && echo $task >>followers
        [ -z "$(ls -A $TMPDIR)" ] && flock -n lock true || exit 1
        ((task % 10)) && exit 0
        touch $TMPDIR/left
        (setsid flock lock sleep 600 &)
        while flock -n lock true; do :; done
        dd if=/dev/zero of=/dev/null bs=100M count=1 status=none
        chmod u+w $0; exec sh -c "echo exit 2 >$0"
    "#;
    for memory in ["", "--mem=200M"] {
        let c = Cluster::running(1);
        c.script("task", &[PRELUDE, TASK].concat());
        slurm(&c, &format!("sbatch --wait --array 1-59 -o /dev/null {memory} task"));
        let followers = c.text("followers").unwrap();
        assert!(followers.lines().any(|task| task.ends_with('1')), "no series: {followers}");
        for line in c.wait_accounted(1, 59) {
            let line = line.join(":");
            let line = Line::parse(&line).unwrap();
            let is_heavy = line.task().unwrap().is_multiple_of(10);
            // `ru_maxrss` in KiB, `ru_minflt`, `io` in GiB, and `maxvmem` in bytes.
            let is_high = [(17, 80e3), (22, 20e3), (39, 0.09), (43, 80e6)]
                .map(|(field, high)| line.number(field) > high);
            assert_eq!(is_high, [is_heavy; 4], "{line:?}");
        }
    }
}

/// All tasks fit into the first offers ahead. The first ones end at different times.
fn each_slot_gets_its_share_of_short_tasks() {
    let c = Cluster::running(4);
    c.script("task", &[PRELUDE, "echo $PPID >>shepherds; sleep 0.0$((task % 4))\n"].concat());
    slurm(&c, "sbatch --wait --array 1-160 -o /dev/null task");
    let longest: u32 =
        c.ok("sort shepherds | uniq -c | sort -n | awk 'END { print $1 }'").trim().parse().unwrap();
    assert!((2..80).contains(&longest), "one shepherd has run {longest} tasks");
}

/// The tenth task of a series gives the command, so the master has heard neither of it nor of the one before.
fn a_command_finds_the_tasks_as_they_are() {
    const TASK: &str = r#"
        if [ $(grep -cx $PPID shepherds) = 10 ] && mkdir once; then
            echo $task >giver
            trap 'exit 7' USR1
            eval "$1"
            until [ -z "$(ls $BRICKYARD_ROOT/jobs/incoming)" ] && [ $2 = goes-on ]; do sleep 0.05; done
        fi
        echo $PPID >>shepherds
    "#;
    // The command, whether its giver waits for an order, and the ends other than COMPLETED of the tasks up to the giver.
    for (command, then, expected) in [
        ("scancel -t PENDING 1", "goes-on", ""),
        ("scancel 1_$((task - 1))", "goes-on", ""),
        ("scancel 1", "waits", "giver CANCELLED"),
        ("scancel -b -s USR1 1", "waits", "giver FAILED"),
        ("scontrol requeue 1", "waits", "giver REQUEUED"),
    ] {
        let c = Cluster::running(1);
        c.script("task", &[PRELUDE, TASK].concat());
        slurm(&c, &format!("touch shepherds; sbatch --array 1-100 -o /dev/null task '{command}' {then}"));
        c.wait_gone(1);
        let others = r#"$2 <= giver && $3 != "COMPLETED" { print ($2 == giver ? "giver" : $2), $3 }"#;
        let ends = slurm(
            &c,
            &format!(
                "sacct -nXPD -o jobid,state | tr -d [ | awk -F'[_| ]' -v giver=$(cat giver) '{{ $2 += 0 }} {others}'"
            ),
        );
        assert!(c.text("giver").is_some(), "no series");
        assert_eq!(ends.trim(), expected, "{command}");
    }
}

fn an_order_reaches_only_its_own_task() {
    let c = Cluster::running(1);
    let task = "if in_series && mkdir once; then echo $task >victim; exec sleep 600; fi\necho $task >>ran\n";
    c.script("task", &[PRELUDE, task].concat());
    slurm(&c, "sbatch --array 1-60 -o /dev/null task");
    let victim = eventually("a task of a series waits", || c.text("victim")?.trim().parse::<u64>().ok());
    slurm(&c, &format!("scancel 1_{victim}"));
    c.wait_gone(1);
    let mut ran: Vec<u64> = c.text("ran").unwrap().lines().map(|task| task.parse().unwrap()).collect();
    ran.sort_unstable();
    assert_eq!(ran, Vec::from_iter((1..=60).filter(|task| *task != victim)));
    let states = slurm(&c, "sacct -nXP -o state | cut -d' ' -f1 | sort | uniq -c | xargs");
    assert_eq!(states.trim(), "1 CANCELLED 59 COMPLETED");
}

/// A task stops its shepherd, so that its series stays open while the other job arrives.
fn a_job_with_a_higher_priority_gets_the_next_slot() {
    if !is_root() {
        return;
    }
    let c = Cluster::running(1);
    let task =
        "echo task >>order\nif in_series && mkdir once; then kill -STOP $PPID; echo $PPID >shepherd; fi\n";
    c.script("task", &[PRELUDE, task].concat());
    slurm(&c, "install -m 666 /dev/null order; sbatch --nice=1000 --array 1-200 -o /dev/null task");
    let shepherd = eventually("a series is open", || Pid::from_raw(c.text("shepherd")?.trim().parse().ok()?));
    let before = c.text("order").unwrap();
    assert_eq!(c.say_as(NOBODY, &["sbatch", "-o", "/dev/null", "--wrap", "echo other >>order"]).code, 0);
    let runs = c.spool().join("runs");
    eventually("the series is to end", || {
        runs.read_dir().ok()?.flatten().find(|run| run.path().join("last").exists())
    });
    kill_process(shepherd, Signal::CONT).unwrap();
    c.wait_accounted(1, 200);
    assert_eq!(c.text("order").unwrap().strip_prefix(&before).unwrap().lines().next(), Some("other"));
}
