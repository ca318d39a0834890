//! What jobs and the administrator's commands get from their host: limits, directories and variables.

use std::collections::BTreeMap;

use crate::cluster::{Cluster, is_root};

pub const TESTS: &[(&str, fn())] = &[
    ("login::jobs_get_the_limits_of_pam", jobs_get_the_limits_of_pam),
    ("login::a_resource_of_a_limits_name_stays_a_resource", a_resource_of_a_limits_name_stays_a_resource),
    (
        "login::a_job_is_not_blamed_when_its_host_has_no_memory",
        a_job_is_not_blamed_when_its_host_has_no_memory,
    ),
    (
        "login::a_root_prolog_gets_nothing_that_the_user_can_change",
        a_root_prolog_gets_nothing_that_the_user_can_change,
    ),
    ("login::a_job_does_not_run_as_another_person", a_job_does_not_run_as_another_person),
    ("login::a_fifo_as_output_closes_no_queue", a_fifo_as_output_closes_no_queue),
    ("login::a_restricted_file_gives_users_no_warning", a_restricted_file_gives_users_no_warning),
];

/// All values are below the kernel's defaults, so the test needs no right to raise a limit.
const LIMITS_CONF: &str = "
* - cpu 900 # a comment
* - fsize 1000000
@nogroup hard fsize 900000
* hard fsize 800000
nobody soft data 5000000
* - data 6000000
65000:65534 - stack 7000
:65534 SOFT Core 10
@65534: hard core 20k
@:65534 - rss 4000000
* - nproc 700
@no-such-group - nproc 5
1:9 - nproc 6
root - nproc 7
* - nofile 600
* - memlock 32
* - as 900000000
* - locks 50
* - locks many
%nogroup - locks 3
* - sigpending 500
* - msgqueue 4000
* - rtprio 0
* both msgqueue 1
";

/// The soft and hard values in `/proc/self/limits`, by name.
fn table(text: &str) -> BTreeMap<String, String> {
    let row = |line: &str| {
        let (name, values) = line.split_at(26);
        (name.trim().to_owned(), values.split_whitespace().take(2).collect::<Vec<_>>().join(" "))
    };
    text.lines().skip(1).map(row).collect()
}

fn as_nobody(c: &Cluster, options: &[&str], command: &str) -> String {
    let words =
        [&["qsub", "-sync", "y", "-cwd", "-j", "y", "-o", "out", "-b", "y"], options, &[command]].concat();
    let said = c.say_as_nobody(&words);
    assert_eq!(said.code, 0, "{said:?}\n{}", c.logs());
    c.ok("cat out; rm out")
}

fn jobs_get_the_limits_of_pam() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let mut c = Cluster::new(1);
    c.ok("mkdir -p security/limits.d");
    c.script("security/limits.conf", LIMITS_CONF);
    c.script("security/limits.d/b.conf", "* soft nofile 500\n* hard data 7000000");
    c.script("security/limits.d/A.conf", "* soft nofile 400\n");
    c.script("security/limits.d/c.conf.old", "* soft nofile 300\n");
    let bind = "mount --bind security /etc/security";
    let login =
        table(&c.ok(&format!("unshare --mount sh -ec '{bind}; runuser -u nobody cat /proc/self/limits'")));
    assert_eq!(login["Max open files"], "500 600");
    c.start_master();
    c.start_agent_after(&format!("{bind}; ulimit -S -n 200 -s 4000 -R 9000000 -l 16 -c 77"));
    let job = |options: &[&str]| table(&as_nobody(&c, options, "cat /proc/self/limits"));
    assert_eq!(job(&[]), login);

    let asked = job(&["-l", "h_descriptors=900,h_memorylocked=8K,s_maxproc=650,h_locks=9,h_stack=1G"]);
    let names = ["Max open files", "Max locked memory", "Max processes", "Max file locks", "Max stack size"];
    assert_eq!(names.map(|name| &asked[name]), ["600 600", "8192 8192", "650 700", "9 9", "7168000 7168000"]);
    c.ok("qconf -mattr queue h_descriptors 800 all.q");
    assert_eq!(job(&[])["Max open files"], "800 800");
    assert_eq!(job(&["-l", "h_descriptors=700"])["Max open files"], "700 700");
    c.ok("qconf -mattr queue h_memorylocked 0 all.q");
    let none = job(&["-l", "h_locks=0"]);
    assert_eq!([&none["Max locked memory"], &none["Max file locks"]], ["0 0", "0 0"]);
}

/// Release 0.2.0 had no limit of this name.
fn a_resource_of_a_limits_name_stays_a_resource() {
    let c = Cluster::stock(1);
    c.configure("hosts.toml", "[[resource]]\nname = 'h_descriptors'\nper = 'job'\ntotal = 4\n");
    c.submit(&["-o", "out", "-l", "h_descriptors=2"], "[ $(ulimit -n) -gt 2 ] && echo no limit\n");
    c.wait_text("out", "no limit\n");
}

/// A cgroup of version 1 above the agent stands for the host.
fn a_job_is_not_blamed_when_its_host_has_no_memory() {
    let membership = std::fs::read_to_string("/proc/self/cgroup").unwrap();
    let Some((_, own)) =
        membership.lines().find_map(|line| line.split_once(":memory:")).filter(|_| is_root())
    else {
        return println!("skipped: needs root and cgroup v1");
    };
    let host = format!("/sys/fs/cgroup/memory{own}/brickyard-test.{}", std::process::id());
    let mut c = Cluster::new(2);
    c.start_master();
    c.start_agent_after(&format!(
        "mkdir {host}; echo 150M >{host}/memory.limit_in_bytes; echo 0 >{host}/memory.swappiness; echo 0 >{host}/cgroup.procs"
    ));
    let bystander =
        c.submit(&["-o", "up", "-l", "h_vmem=50M"], "echo up; while [ ! -e go ]; do sleep 0.05; done\n");
    c.wait_text("up", "up\n");
    let hog =
        c.submit(&["-e", "errors", "-l", "h_vmem=400M"], "dd if=/dev/zero of=/dev/null bs=300M count=1\n");
    let outcome = |id| c.wait_accounted(id, 1)[0][11..13].join(" ");
    assert_eq!(outcome(hog), "100 137");
    assert!(c.text("errors").unwrap().contains("its host ran out of memory"));
    c.script("go", "");
    assert_eq!(outcome(bystander), "0 0");
    c.kill_agent();
    crate::cluster::eventually("the cgroup is empty", || std::fs::remove_dir(&host).ok());
}

fn a_job_does_not_run_as_another_person() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    for is_guest_on_agent in [false, true] {
        let mut c = Cluster::new(1);
        c.ok("sed s/^nobody:/guest:/ /etc/passwd >passwd");
        let as_guest = "mount --bind passwd /etc/passwd";
        c.start_master();
        c.start_agent_after(if is_guest_on_agent { as_guest } else { "" });
        c.ok(&format!("qconf -mattr queue prolog 'root@touch {}' all.q", c.file("prolog").display()));
        // If the agent's host agrees with the submitter's, only the master's name for the uid shows the clash.
        let submit =
            "setpriv --reuid 65534 --regid 65534 --clear-groups /proc/self/fd/3 qsub -cwd -b y touch ran";
        c.ok(&format!("unshare --mount sh -ec '{as_guest}; {submit}' 3<\"$0\""));
        c.wait_state(1, "Eqw");
        let reason = if is_guest_on_agent {
            "is guest on node1, and not \"nobody\""
        } else {
            "is nobody on node1, and not \"guest\""
        };
        let details = c.ok("qstat -j 1");
        assert!(details.contains(reason), "{details}");
        assert!(!c.file("ran").exists() && !c.file("prolog").exists());
    }
}

fn a_root_prolog_gets_nothing_that_the_user_can_change() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let c = Cluster::stock(1);
    let script = c.script(
        "prolog",
        "stat -c %u:%a $TMPDIR $TMP $job_tmpdir; pwd; echo $HOME $SHELL $job_owner; env | grep /planted; true\n",
    );
    c.ok(&format!("qconf -mattr queue prolog 'root@sh {script} >{}' all.q", c.file("seen").display()));
    let planted =
        "PATH=/planted:/usr/bin:/bin,BASH_ENV=/planted,ENV=/planted,LD_LIBRARY_PATH=/planted,TMPDIR=/planted";
    as_nobody(&c, &["-v", planted], "true");
    assert_eq!(c.text("seen").unwrap(), "0:700\n0:700\n65534:700\n/\n/ /bin/sh nobody\n");
}

fn a_fifo_as_output_closes_no_queue() {
    let c = Cluster::stock(1);
    c.ok("mkfifo fifo");
    let waiting = c.submit(&["-o", "fifo"], "true\n");
    c.wait_state(waiting, "r");
    c.ok(&format!("qdel {waiting}; qconf -mattr queue prolog true all.q"));
    c.wait_state(c.submit(&["-o", "fifo"], "true\n"), "Eqw");
    assert_eq!(c.wait_accounted(c.submit(&[], "true\n"), 1)[0][11], "0");
}

fn a_restricted_file_gives_users_no_warning() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let c = Cluster::stock(1);
    c.wait_accounted(c.submit(&[], "true\n"), 1);
    c.ok(&format!("chmod 600 {}", c.root().join("config/users.toml").display()));
    let said = c.say_as_nobody(&["qstat"]);
    assert_eq!((said.code, said.err.as_str()), (0, ""));
}
