//! `ssh_needs_job`, through PAM. `pamtester` stands for sshd, in a mount namespace with a PAM configuration of its own.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use crate::cluster::{Cluster, Said, eventually, exe};
use crate::confinement::{OPEN_GPUS, has_cgroups_v1, submit_as_nobody, with_gpus};
use crate::jobs::sleepers;

pub const TESTS: &[(&str, fn())] = &[
    ("ssh_rule::only_users_need_a_job", only_users_need_a_job),
    ("ssh_rule::a_session_joins_its_job_and_ends_with_it", a_session_joins_its_job_and_ends_with_it),
];

const RULE: &str = "ssh_needs_job = true\n";

/// `brickyard ssh-rule`. Its argument is the spool.
pub fn command(args: &[OsString]) -> ExitCode {
    match brickyard_scheduler::shepherd::check_login(Path::new(&args[0])) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// A login whose session runs a script.
fn login(c: &Cluster, user: &str, script: &str) -> Command {
    let rule = format!("{} ssh-rule {}", exe().display(), c.spool().display());
    let session = c.script("session", script);
    let stacks = [
        format!("account required pam_exec.so quiet stdout {rule}\n"),
        format!("session requisite pam_exec.so quiet stdout type=open_session {rule}\n"),
        format!("session required pam_exec.so quiet /bin/sh {session}\n"),
    ];
    std::fs::create_dir_all(c.file("pam.d")).unwrap();
    c.script("pam.d/test", &stacks.concat());
    let script = "mount --bind pam.d /etc/pam.d; exec pamtester test \"$0\" acct_mgmt open_session";
    let mut login = Command::new("unshare");
    login.args(["--mount", "sh", "-ec", script, user]).current_dir(c.work()).stdin(Stdio::null());
    login
}

fn log_in(c: &Cluster, user: &str) -> Said {
    login(c, user, "true\n").output().unwrap().into()
}

fn saved_rule(c: &Cluster) -> Option<String> {
    std::fs::read_to_string(c.spool().join("ssh")).ok()
}

fn only_users_need_a_job() {
    if !has_cgroups_v1() {
        return;
    }
    let mut c = with_gpus(RULE);
    c.start_agent();
    c.wait_state(c.submit(&[], "sleep 300\n"), "r");
    let refused = log_in(&c, "nobody");
    assert!(
        refused.code == 1 && refused.out.contains("nobody has no running job on this host"),
        "{refused:?}"
    );
    assert_eq!(["root", "daemon", "no-such-user"].map(|user| log_in(&c, user).code), [0, 0, 1]);

    c.configure("users.toml", "operators = ['nobody']\n");
    eventually("the agent knows the operator", || saved_rule(&c).filter(|rule| rule.contains("nobody")));
    assert_eq!(log_in(&c, "nobody").code, 0);

    c.kill_agent();
    std::fs::write(c.spool().join("ssh"), "damaged").unwrap();
    assert_eq!(["root", "nobody"].map(|user| log_in(&c, user).code), [0, 1]);

    c.configure("users.toml", "");
    c.configure("scheduler.toml", "");
    c.start_agent();
    eventually("the rule is off", || saved_rule(&c).is_none().then_some(()));
    assert_eq!(log_in(&c, "nobody").code, 0);
}

fn a_session_joins_its_job_and_ends_with_it() {
    if !has_cgroups_v1() {
        return;
    }
    let unconfined = format!("{RULE}bind_cores = false\nconfine_gpus = false\n");
    let all_cpus = rustix::thread::sched_getaffinity(None).unwrap().count();
    for (policy, options, expected) in [
        (unconfined.as_str(), &[][..], format!("{all_cpus}\n0 1 2\n0\n")),
        (RULE, &["-l", "gpu=1,h_vmem=200M"], "1\n0\n1\n".to_owned()),
    ] {
        let mut c = with_gpus(policy);
        c.start_agent();
        let id = submit_as_nobody(&c, options, "echo up; until [ -e go ]; do sleep 0.05; done");
        c.wait_text(&format!("out.{id}"), "up\n");
        // The rule needs neither the daemons nor the control directory.
        c.kill_master();
        c.kill_agent();
        std::fs::rename(c.root(), c.file("away")).unwrap();
        let report = format!("nproc; {OPEN_GPUS}; grep -c ':memory:.*/brickyard[.]' /proc/self/cgroup");
        let script = format!("setsid sleep 471.7 &\n({report}) >seen\nsleep 472.7\n");
        let mut session = login(&c, "nobody", &script).stdout(Stdio::null()).spawn().unwrap();
        c.wait_text("seen", &expected);
        c.script("go", "");
        let end = eventually("the session ends", || session.try_wait().unwrap());
        assert_eq!(end.signal(), Some(9));
        eventually("its processes end", || sleepers("47").is_empty().then_some(()));
    }
}
