//! Tasks that the master offers ahead, because their siblings were short.

use queue::mailbox::{Mailbox, State};
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::{Cluster, eventually};

pub const TESTS: &[(&str, fn())] = &[
    ("short_tasks::each_runs_once_and_only_in_a_free_slot", each_runs_once_and_only_in_a_free_slot),
    ("short_tasks::tasks_behind_a_long_one_are_returned", tasks_behind_a_long_one_are_returned),
    ("short_tasks::new_settings_recall_the_tasks_ahead", new_settings_recall_the_tasks_ahead),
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
