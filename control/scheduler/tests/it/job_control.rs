//! Dependencies, suspension, prolog and epilog, checkpoints, workstations and mail.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::cluster::{Cluster, eventually};

pub const TESTS: &[(&str, fn())] = &[
    ("job_control::jobs_wait_for_jobs_tasks_and_times", jobs_wait_for_jobs_tasks_and_times),
    ("job_control::a_suspended_job_stays_stopped_over_restarts", a_suspended_job_stays_stopped_over_restarts),
    ("job_control::single_tasks_are_held_and_released", single_tasks_are_held_and_released),
    (
        "job_control::slurms_signal_goes_to_the_shell_or_to_its_programs",
        slurms_signal_goes_to_the_shell_or_to_its_programs,
    ),
    ("job_control::prolog_and_epilog_frame_the_job", prolog_and_epilog_frame_the_job),
    ("job_control::a_job_is_killed_before_its_shepherd", a_job_is_killed_before_its_shepherd),
    ("job_control::a_job_is_as_private_as_its_submitter", a_job_is_as_private_as_its_submitter),
    ("job_control::no_public_file_has_a_value_of_a_variable", no_public_file_has_a_value_of_a_variable),
    ("job_control::a_job_saves_its_state_and_moves", a_job_saves_its_state_and_moves),
    ("job_control::mail_goes_through_sendmail", mail_goes_through_sendmail),
    (
        "job_control::mail_waits_for_a_mailer_and_its_user_is_told",
        mail_waits_for_a_mailer_and_its_user_is_told,
    ),
    ("job_control::a_greylisted_message_comes_later_and_once", a_greylisted_message_comes_later_and_once),
    ("job_control::mail_goes_through_a_relay", mail_goes_through_a_relay),
];

fn jobs_wait_for_jobs_tasks_and_times() {
    let c = Cluster::stock(4);
    let first =
        c.submit(&["-N", "align_1", "-t", "1-2"], "while [ ! -e go.$SGE_TASK_ID ]; do sleep 0.05; done\n");
    let tasks = c.submit(&["-t", "1-2", "-hold_jid_ad", "align*"], "echo task $SGE_TASK_ID >>order\n");
    let last = c.submit(&["-hold_jid", &format!("{first}.1-2:1,{tasks},9999")], "echo last >>order\n");
    let timed = c.submit(&["-a", "209901010000"], "echo timed >>order\n");
    assert_eq!([tasks, last, timed].map(|id| c.states(id)), [["hqw"], ["hqw"], ["qw"]]);
    assert!(c.sh(&format!("qalter -hold_jid {last} {first}")).out.contains("would wait for itself"));
    c.script("go.2", "");
    c.wait_text("order", "task 2\n");
    c.script("go.1", "");
    c.wait_text("order", "task 2\ntask 1\nlast\n");
    c.ok(&format!("qalter -a $(date -d '1 second' +%Y%m%d%H%M.%S) {timed}"));
    c.wait_text("order", "task 2\ntask 1\nlast\ntimed\n");
}

fn a_suspended_job_stays_stopped_over_restarts() {
    let mut c = Cluster::stock(1);
    let id = c.submit(&[], "setsid sleep 300 & echo $! >pid.$RESTARTED; wait\n");
    let pid = eventually("it runs", || c.text("pid.0").filter(|pid| pid.ends_with('\n')));
    let wait_for = |c: &Cluster, state: &str| {
        eventually(state, || {
            (c.ok(&format!("cut -d' ' -f3 /proc/{}/stat", pid.trim())).trim() == state).then_some(())
        });
    };
    c.wait_state(id, "r");
    for (stop, state, resume) in [("-sj 1", "s", "-usj 1"), ("-sq all.q@node1", "S", "-usq all.q")] {
        c.ok(&format!("qmod {stop}"));
        c.wait_state(id, state);
        wait_for(&c, "T");
        c.kill_agent();
        c.kill_master();
        c.start_master();
        c.ok(&format!("qmod {resume}"));
        c.wait_state(id, "r");
        wait_for(&c, "T");
        c.start_agent();
        wait_for(&c, "S");
    }
    assert_eq!(c.sh("qmod -rj 1").out, "job 1 is not rerunnable\n");
    c.ok("qmod -f -rj 1");
    c.wait_state(id, "Rr");
    assert_eq!(c.wait_accounted(id, 1)[0][11], "25");
}

fn prolog_and_epilog_frame_the_job() {
    let c = Cluster::stock(1);
    c.ok("qconf -mattr queue prolog 'echo before $job_id ${MINE:-clean}; test ! -e broken' all.q
          qconf -mattr queue epilog 'echo after $SGE_JOBEXIT_STAT' all.q");
    assert_eq!(c.sh("qsub -sync y -cwd -o out -v MINE=x -b y 'echo job; exit 3'").code, 3);
    assert_eq!(c.text("out").unwrap(), "before 1 clean\njob\nafter 3\n");
    c.script("broken", "");
    let id = c.submit(&["-o", "second"], "echo job\n");
    assert_eq!(c.wait_accounted(id, 1)[0][11], "8");
    let queues = c.ok("qstat -explain E");
    assert!(
        queues.contains(" E\n") && queues.contains("ended with exit status 1") && c.states(id) == ["Rq"],
        "{queues}"
    );
    c.ok("rm broken; qmod -cq all.q");
    c.wait_text("second", "before 2 clean\nbefore 2 clean\njob\nafter 0\n");
}

fn a_job_is_killed_before_its_shepherd() {
    let c = Cluster::stock(1);
    let show = "cat /proc/self/oom_score_adj";
    let own = c.ok(show);
    let of_root = c.file("of-root");
    c.ok(&format!("qconf -mattr queue prolog '{show}' all.q"));
    c.ok(&format!("qconf -mattr queue epilog 'root@{show} >{}' all.q", of_root.display()));
    c.submit(&["-sync", "y", "-o", "out"], &format!("{show} /proc/$PPID/oom_score_adj\n"));
    assert_eq!(c.text("out").unwrap(), format!("1000\n1000\n{own}"));
    assert_eq!(c.text("of-root").unwrap(), own);
    assert_eq!(c.ok(&format!("qrsh -now n {show}; $0 srun {show}")), "1000\n1000\n");
}

fn a_job_is_as_private_as_its_submitter() {
    let c = Cluster::stock(2);
    c.script("pbs.sh", "#!/bin/sh\n#PBS -j oe\numask\n");
    for (own, of_job, mode) in [("077", "0077", "600"), ("007", "0027", "640"), ("002", "0022", "644")] {
        let said = c.ok(&format!(
            "umask {own}; rm -f out pbs.out
             qsub -sync y -cwd -o out -b y umask >/dev/null; qsub -sync y -o $PWD/pbs.out pbs.sh >/dev/null
             cat out pbs.out; qrsh -now n umask; stat -c %a out pbs.out"
        ));
        assert_eq!(said, format!("{of_job}\n{of_job}\n{of_job}\n{mode}\n{mode}\n"));
    }
    c.ok("id=$(qsub -terse -h -cwd -o copy -b y umask); umask 077; qresub $id");
    c.wait_text("copy", "0077\n");
}

fn no_public_file_has_a_value_of_a_variable() {
    let mut c = Cluster::stock(2);
    let root = c.root().display().to_string();
    let search = format!(
        "find {root} -type l -lname '*secret*'; find {root} -type f -perm -o=r -exec grep -l secret {{}} + || true"
    );
    let id = c.submit(&["-h", "-v", "A=secret-1", "-o", "out"], "echo $A $B $C\n");
    for (options, times) in [("-v B=secret-2,C=old", 1), ("-v B=secret-2,C=secret-3", 2), ("-N renamed", 3)] {
        c.ok(&format!("qalter {options} {id}"));
        let count = format!("cat {root}/jobs/journal/* | grep -c has_stored_environment || true");
        eventually("the master has the change", || (c.ok(&count) == format!("{times}\n")).then_some(()));
    }
    assert!(c.ok(&format!("qstat -j {id}")).contains("B=secret-2"));
    c.ok(&format!("qresub -o copy -v A=secret-4 {id}"));
    c.wait_text("copy", "secret-4 secret-2 secret-3\n");
    c.ok("$0 srun --export ALL,A=secret true; $0 sbatch -W --wrap 'A=secret true'; qsub -sync y -cwd -b y 'A=secret true'");
    assert_eq!(c.ok(&search), "");
    c.kill_master();
    c.start_master();
    c.ok(&format!("qrls {id}"));
    c.wait_text("out", "secret-2 secret-3\n");
    c.wait_accounted(id, 1);
    assert_eq!(c.ok(&search), "");

    let id = c.submit(&["-h"], "true\n");
    files::version::simulate(&c.root(), 5).unwrap();
    let said = c.sh(&format!("qalter -v A=secret {id}"));
    assert!(said.code == 1 && said.err.contains("needs cluster version 6"), "{said:?}");
}

fn a_job_saves_its_state_and_moves() {
    let mut c = Cluster::stock(1);
    c.configure("failover.toml", "host_timeout = '12s'\n");
    let in_use = format!("test -e {}", c.file("owner").display());
    c.configure(
        "hosts.toml",
        &format!(
            "[[host]]\nname = 'desk'\nworkstation = true\nidle_after = '0s'\nin_use_command = '{in_use}'\n"
        ),
    );
    c.ok("printf 'ckpt_name app\\nsignal USR1\\n' >app; qconf -Ackpt app");
    let script = "n=$(cat state 2>/dev/null || echo 0)\ntrap 'echo $((n + 1)) >state; exit 0' USR1\n\
                  echo $HOSTNAME $RESTARTED $n >>runs\nwhile :; do sleep 0.1; done\n";
    let id = c.submit(&["-ckpt", "app"], script);
    c.wait_text("runs", "node1 0 0\n");
    c.start_host("desk", 2);
    c.ok("qmod -d '*@node1'");
    c.wait_text("runs", "node1 0 0\ndesk 2 1\n");
    let plain = c.submit(&[], "sleep 300\n");
    c.wait_state(plain, "r");
    c.ok("qmod -e '*@node1'; touch owner");
    c.wait_text("runs", "node1 0 0\ndesk 2 1\nnode1 2 2\n");
    c.wait_state(plain, "S");
    assert!(c.ok("qstat -explain a").contains("C: someone is using the workstation"));
    assert!(c.wait_accounted(id, 2).iter().all(|line| line[11] == "24"));
    c.ok("rm owner");
    c.wait_state(plain, "r");
}

fn mail_goes_through_sendmail() {
    let c = Cluster::stock(1);
    let mailer = c.script(
        "sendmail",
        &format!("#!/bin/sh\n{{ echo \"$@\"; cat; echo END; }} >>{}\n", c.file("mail").display()),
    );
    c.ok("chmod +x sendmail");
    c.configure("scheduler.toml", &format!("[mail]\nsendmail = '{mailer}'\ndomain = 'example.org'\n"));
    c.submit(&["-m", "a"], "exit 1\n");
    c.submit(&["-m", "be", "-M", "ann,bob@example.net", "-N", "$(touch x)`é`"], "exit 1\n");
    c.submit(&["-m", "a", "-l", "h_rt=1", "-N", "slow"], "sleep 300\n");
    let mail =
        eventually("three messages", || c.text("mail").filter(|mail| mail.matches("\nEND\n").count() == 3));
    let messages: Vec<&str> = mail.split("\nEND\n").collect();
    assert!(
        messages[0].starts_with("-oi -f root@example.org -- ann@example.org bob@example.net\n"),
        "{mail}"
    );
    assert!(messages[1].is_ascii() && messages[1].contains("Complete") && !c.file("x").exists(), "{mail}");
    assert!(
        messages[2].contains("Subject: Job 3 (slow) Aborted\n")
            && messages[2].contains("its limit h_rt of 1 s"),
        "{mail}"
    );
}

fn mail_waits_for_a_mailer_and_its_user_is_told() {
    let mut c = Cluster::new(1);
    let mailer = c.file("sendmail");
    c.configure("scheduler.toml", &format!("[mail]\nsendmail = {mailer:?}\ndomain = 'h'\n"));
    c.start_master();
    c.start_agent();
    eventually("a master", || c.root().join("master/active").exists().then_some(()));
    for (line, is_told) in [
        ("qsub -h -b y true", false),
        ("qsub -h -m n -b y true", false),
        ("qalter -m e 1", true),
        ("qalter -N renamed 1", false),
        ("$0 sbatch -H --mail-type=END --wrap true", true),
        ("$0 scontrol update JobId=2 MailType=END", true),
        ("qsub -cwd -sync y -m e -M ann -b y true", true),
    ] {
        let said = c.sh(line);
        assert_eq!((said.code, said.err.contains("no mail will come")), (0, is_told), "{line}: {said:?}");
    }
    c.kill_master();
    c.script("sendmail", "#!/bin/sh\necho $5 >>$(dirname $0)/mail\n");
    c.ok("chmod +x sendmail");
    c.start_master();
    c.wait_text("mail", "ann@h\n");
}

fn a_greylisted_message_comes_later_and_once() {
    let c = Cluster::stock(1);
    let script = "#!/bin/sh\ncd $(dirname $0)\n[ $5 = gone@h ] && exit 67\n[ $5 = grey@h -a ! -e mail ] && exit 75\necho $5 >>mail\n";
    let mailer = c.script("sendmail", script);
    c.ok("chmod +x sendmail");
    c.configure("scheduler.toml", &format!("[mail]\nsendmail = '{mailer}'\ndomain = 'h'\n"));
    for name in ["gone", "grey", "first"] {
        c.wait_gone(c.submit(&["-m", "e", "-M", name], "true\n"));
    }
    c.wait_text("mail", "first@h\ngrey@h\n");
    c.submit(&["-m", "e", "-M", "last"], "true\n");
    c.wait_text("mail", "first@h\ngrey@h\nlast@h\n");
}

fn mail_goes_through_a_relay() {
    let (c, relay) = (Cluster::stock(1), TcpListener::bind("127.0.0.1:0").unwrap());
    c.configure(
        "scheduler.toml",
        &format!("[mail]\nsmtp = '{}'\nfrom = 'jobs@example.org'\n", relay.local_addr().unwrap()),
    );
    c.submit(&["-m", "e", "-M", "ann@example.org"], "true\n");
    let (mut stream, _) = relay.accept().unwrap();
    let (mut heard, mut is_data) = (String::new(), false);
    stream.write_all(b"220-relay\r\n220 ready\r\n").unwrap();
    for line in BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap) {
        let was_data = std::mem::replace(&mut is_data, false);
        is_data = line == "DATA" || (was_data && line != ".");
        let reply = if line == "DATA" { "354 go on\r\n" } else { "250 ok\r\n" };
        if !(was_data && is_data) {
            stream.write_all(reply.as_bytes()).unwrap();
        }
        heard += &format!("{line}\n");
    }
    for part in [
        "MAIL FROM:<jobs@example.org>\nRCPT TO:<ann@example.org>\nDATA\n",
        "Subject: Job 1 (job.sh) Complete\n",
        "\n.\nQUIT\n",
    ] {
        assert!(heard.contains(part), "{heard}");
    }
}

fn single_tasks_are_held_and_released() {
    let c = Cluster::stock(1);
    c.submit(&["-h", "-t", "1-11:2"], "echo $SGE_TASK_ID >>ran\n");
    c.ok("qrls 1.2-5");
    c.wait_accounted(1, 2);
    assert!(c.ok("qstat -s h").contains(" 1,7-11:2") && c.ok("qstat -j 1").contains("held by the user"));
    c.ok("qhold 1; qrls 1.7-99");
    c.wait_accounted(1, 5);
    assert_eq!(c.text("ran").unwrap(), "3\n5\n7\n9\n11\n");
    c.ok("qrls 1");
    c.wait_gone(1);
}

fn slurms_signal_goes_to_the_shell_or_to_its_programs() {
    let c = Cluster::stock(2);
    let script = |how: &str, name: &str| {
        format!(
            "#!/bin/bash\n#SBATCH -t 1:00 --signal={how}USR1@54 -o {name}\ntrap 'echo trap; kill $!' USR1\nsleep 300 &\n\
             wait $! || wait $!; echo program $? >>{name}\n"
        )
    };
    let jobs = [c.submit(&[], &script("B:", "shell")), c.submit(&[], &script("", "programs"))];
    jobs.into_iter().for_each(|job| c.wait_gone(job));
    let (shell, programs) = (c.text("shell").unwrap(), c.text("programs").unwrap());
    assert!(shell.contains("trap\n") && shell.ends_with("program 143\n"), "{shell}");
    assert!(!programs.contains("trap\n") && programs.ends_with("program 138\n"), "{programs}");
}
