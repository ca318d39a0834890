//! A host that shuts down.

use crate::cluster::{Cluster, eventually};

pub const TESTS: &[(&str, fn())] = &[
    ("shutdown::jobs_get_their_signals_and_are_reported", jobs_get_their_signals_and_are_reported),
    ("shutdown::jobs_end_without_the_control_directory", jobs_end_without_the_control_directory),
    ("shutdown::sigterm_to_a_shepherd_is_no_normal_end", sigterm_to_a_shepherd_is_no_normal_end),
    ("shutdown::a_wrong_spool_and_a_running_agent_are_named", a_wrong_spool_and_a_running_agent_are_named),
];

const NOTICE: &str = "brickyard: the job was ended because its host was shut down\n";

fn end_jobs(c: &Cluster, grace_s: u64) {
    let said = c.say(&["end-jobs", c.spool().to_str().unwrap(), &grace_s.to_string()]);
    assert_eq!(said.code, 0, "{said:?}\n{}", c.logs());
}

fn outcome(c: &Cluster, id: u64) -> [String; 2] {
    let line = &c.wait_accounted(id, 1)[0];
    [line[11].clone(), line[12].clone()]
}

fn jobs_get_their_signals_and_are_reported() {
    let mut c = Cluster::stock(5);
    c.ok("qconf -mattr queue epilog 'echo epilog $SGE_JOBEXIT_STAT' all.q
          qconf -mattr queue prolog 'if [ $job_name = slow -a $RESTARTED = 0 ]; then echo prolog; sleep 300; fi' all.q");
    let submit = |options: &[&str], script: &str| {
        let id = c.submit(&[&["-j", "y", "-o", "out.$JOB_ID"], options].concat(), script);
        eventually("it has begun", || c.text(&format!("out.{id}")).filter(|text| !text.is_empty()));
        id
    };
    // The script ends at once, and its program needs a moment.
    let saving = submit(&[], "(trap 'sleep 0.3; echo saved; exit' TERM; sleep 300 & echo up; wait) & wait\n");
    let warned = submit(&["-notify"], "trap 'echo warned; exit 0' USR2; sleep 300 & echo up; wait\n");
    let rerun = submit(&["-r", "y"], "echo run $RESTARTED; [ $RESTARTED = 1 ] || exec sleep 300\n");
    let in_prolog = submit(&["-N", "slow"], "echo job\n");
    c.kill_agent();
    let late = c.submit(&["-o", "late"], "echo job\n");
    eventually("it is assigned", || {
        let mailbox = queue::mailbox::Mailbox::read(&c.root().join("hosts/node1/assign")).unwrap();
        mailbox.runs.keys().any(|key| key.job.0 == late).then_some(())
    });

    end_jobs(&c, 60);
    let out = |c: &Cluster, id: u64| c.text(&format!("out.{id}")).unwrap();
    assert_eq!(out(&c, saving), format!("up\nsaved\n{NOTICE}epilog 143\n"));
    assert_eq!(out(&c, warned), format!("up\nwarned\n{NOTICE}epilog 143\n"));
    assert_eq!(
        [saving, warned, rerun].map(|id| outcome(&c, id)),
        [["100", "143"], ["100", "143"], ["25", "143"]]
    );
    [rerun, in_prolog, late].iter().for_each(|id| c.wait_state(*id, "Rq"));
    assert_eq!(c.text("late"), None);

    c.start_agent();
    c.wait_text(&format!("out.{rerun}"), &format!("run 0\n{NOTICE}epilog 143\nrun 1\nepilog 0\n"));
    c.wait_text(&format!("out.{in_prolog}"), "prolog\njob\nepilog 0\n");
    c.wait_text("late", "job\nepilog 0\n");
}

/// The job ignores SIGTERM, and its epilog never ends.
fn jobs_end_without_the_control_directory() {
    let mut c = Cluster::stock(1);
    c.ok("qconf -mattr queue epilog 'sleep 300' all.q");
    let id = c.submit(&["-o", "out"], "trap '' TERM; echo up; sleep 300\n");
    c.wait_text("out", "up\n");
    c.kill_agent();
    c.kill_master();
    std::fs::rename(c.root(), c.file("away")).unwrap();
    end_jobs(&c, 1);
    std::fs::rename(c.file("away"), c.root()).unwrap();
    c.start_master();
    c.start_agent();
    assert_eq!(outcome(&c, id), ["100", "137"]);
    assert!(!c.ok("qstat -f").contains(" E\n"));
}

/// The last step of a shutdown stops all processes, sends them SIGTERM, and lets them go on.
fn sigterm_to_a_shepherd_is_no_normal_end() {
    let c = Cluster::stock(2);
    let script = "[ $RESTARTED = 0 ] || exit 0; trap 'exit 0' TERM; sleep 300 & echo $PPID $$ $! >pids.$JOB_ID; wait\n";
    let ids = ["y", "n"].map(|rerun| c.submit(&["-r", rerun], script));
    let pids = ids.map(|id| {
        eventually("it runs", || c.text(&format!("pids.{id}")).filter(|pids| pids.ends_with('\n')))
    });
    // A process may have ended before its SIGCONT.
    c.ok(&format!("pids='{}'; kill -STOP $pids; kill -TERM $pids; kill -CONT $pids || true", pids.concat()));
    assert_eq!(outcome(&c, ids[1]), ["100", "143"]);
    let runs = c.wait_accounted(ids[0], 2);
    assert_eq!([&runs[0][11], &runs[1][11], &runs[1][12]], ["25", "0", "0"]);
}

fn a_wrong_spool_and_a_running_agent_are_named() {
    let c = Cluster::stock(1);
    c.wait_accounted(c.submit(&[], "true\n"), 1);
    let said = c.say(&["end-jobs", c.work().to_str().unwrap(), "1"]);
    assert!(said.code != 0 && said.err.contains("no agent has used"), "{said:?}");
    let said = c.say(&["end-jobs", c.spool().to_str().unwrap(), "1"]);
    assert!(said.code == 0 && said.err.contains("the agent still runs"), "{said:?}");
}
