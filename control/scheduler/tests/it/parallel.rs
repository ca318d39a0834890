//! Jobs on several hosts, and interactive jobs.

use std::process::Stdio;

use crate::cluster::{Cluster, NOBODY, eventually, is_root};
use crate::jobs::sleepers;

pub const TESTS: &[(&str, fn())] = &[
    ("parallel::tasks_run_on_the_jobs_hosts_and_end_with_it", tasks_run_on_the_jobs_hosts_and_end_with_it),
    ("parallel::a_limit_or_a_loss_on_one_host_ends_the_job", a_limit_or_a_loss_on_one_host_ends_the_job),
    ("parallel::qrsh_is_like_the_command_itself", qrsh_is_like_the_command_itself),
    ("parallel::launchers_get_the_requested_number_of_ranks", launchers_get_the_requested_number_of_ranks),
    ("parallel::qlogin_has_a_terminal", qlogin_has_a_terminal),
    (
        "parallel::an_interactive_job_and_its_client_end_together",
        an_interactive_job_and_its_client_end_together,
    ),
];

fn two_hosts() -> Cluster {
    let mut c = Cluster::stock(2);
    // A profile would take the tests' `qrsh` out of PATH.
    c.configure("scheduler.toml", "login_shells = []\n");
    c.start_host("node2", 1);
    c
}

fn tasks_run_on_the_jobs_hosts_and_end_with_it() {
    let c = two_hosts();
    let script = "echo $NSLOTS $NHOSTS $PE; cat $PE_HOSTFILE\n\
                  export MINE=kept\n\
                  echo piped | qrsh -inherit -V node2 'echo $HOSTNAME $MINE $(cat); qrsh -inherit -nostdin node1 echo back on \\$HOSTNAME; exit 5'\n\
                  echo status $?\n\
                  qrsh -inherit node1 'echo $HOSTNAME'\n\
                  qrsh -inherit node3 true\n\
                  qrsh -inherit -nostdin node2 'setsid sleep 341.7 & touch up; sleep 342.7' &\n\
                  while [ ! -e up ]; do sleep 0.05; done\n";
    let id = c.submit(&["-pe", "mpi", "3", "-j", "y", "-o", "out"], script);
    let line = &c.wait_accounted(id, 1)[0];
    let expected = "3 2 mpi\nnode1 2 all.q@node1 UNDEFINED\nnode2 1 all.q@node2 UNDEFINED\nnode2 kept piped\nback on node1\nstatus 5\nnode1\n\
                    qrsh: node3 is not one of this job's hosts\n";
    assert_eq!((c.text("out").unwrap().as_str(), sleepers("34")), (expected, vec![]));
    assert_eq!([1, 11, 12, 33, 34].map(|field| line[field].as_str()), ["node1", "0", "0", "mpi", "3"]);
    assert_eq!(std::fs::read_dir(c.tmp()).unwrap().count(), 0);
}

fn a_limit_or_a_loss_on_one_host_ends_the_job() {
    let mut c = two_hosts();
    c.configure("failover.toml", "host_timeout = '8s'\nlost_after = '8s'\n");
    if is_root() {
        let id = c.submit(
            &["-pe", "mpi", "3", "-l", "h_vmem=60M"],
            "qrsh -inherit node2 \"perl -e '\\$x = 1 x 1e8'\"\n",
        );
        assert_eq!(c.wait_accounted(id, 1)[0][12], "137");
        let script = "qrsh -inherit node2 'while :; do :; done'; sleep 351.7\n";
        let id = c.submit(&["-pe", "mpi", "3", "-l", "h_cpu=1"], script);
        assert_eq!(c.wait_accounted(id, 1)[0][11..13], ["37", "137"]);
    }
    let id = c.submit(&["-pe", "mpi", "3"], "sleep 352.7\n");
    c.wait_state(id, "r");
    let roles = c.ok("qstat -g t | awk 'NR > 2 && $8 { print $8, $9 }'");
    assert_eq!(roles, "all.q@node1 MASTER\nall.q@node2 SLAVE\n");
    c.kill_host("node2");
    assert_eq!((c.wait_accounted(id, 1)[0][11].as_str(), sleepers("35")), ("19", vec![]));
}

fn qrsh_is_like_the_command_itself() {
    let c = Cluster::stock(2);
    let said = c.sh(
        "echo in | qrsh -now n -N mine -cwd -l h_rt=60 'cat; echo $JOB_NAME $PWD >&2; test -t 0 || exit 99'",
    );
    assert_eq!(
        (said.code, said.out.as_str(), said.err),
        (99, "in\n", format!("mine {}\n", c.work().display()))
    );
    assert_eq!(c.wait_accounted(1, 1)[0][11..13], ["0", "99"]);
    assert_eq!(c.ok("qrsh -noshell echo '$HOME' 'a  b'"), "$HOME a  b\n");
    assert_eq!(c.ok("head -c 20000000 /dev/zero | qrsh -now n cat | wc -c"), "20000000\n");
    for (options, cause) in
        [("-pe smp 3", "too few free slots"), ("-now n -wd /no/such/dir", "can't chdir to")]
    {
        let said = c.sh(&format!("qrsh {options} true"));
        assert!(said.code == 1 && said.err.contains(cause), "{said:?}");
    }
    if is_root() {
        assert_eq!(c.say_as(NOBODY, &["qrsh", "-now", "n", "-cwd", "id", "-u"]).out, "65534\n");
    }
    eventually("nothing is left", || {
        c.ok(&format!("qstat -u '*'; ls -A {}/streams", c.root().display())).is_empty().then_some(())
    });
}

/// `script` gives the client a terminal of its own.
fn qlogin_has_a_terminal() {
    let c = Cluster::stock(1);
    let client =
        format!("stty rows 33 cols 99; {} qlogin -now n -cwd -S /bin/sh", crate::cluster::exe().display());
    let typed = "{ echo 'stty size; touch ready; sleep 300'; while [ ! -e ready ]; do sleep 0.05; done; sleep 0.3; printf '\\003'; \
                 sleep 0.3; echo 'echo $0 after $?; exit 4'; while [ ! -e over ]; do sleep 0.05; done; }";
    let said =
        c.sh(&format!("{typed} | {{ script -qec '{client}' /dev/null || echo status $?; touch over; }}"));
    assert!(
        ["33 99\r\n", "-sh after 130\r\n", "status 4\n"].iter().all(|part| said.out.contains(part)),
        "{said:?}"
    );
}

fn an_interactive_job_and_its_client_end_together() {
    let c = Cluster::stock(1);
    let start = |id: u64| {
        let client =
            c.command(&["qrsh", "-now", "n", "sleep", "361.7"]).stderr(Stdio::null()).spawn().unwrap();
        c.wait_state(id, "r");
        eventually("the command runs", || (!sleepers("361").is_empty()).then_some(client.id()));
        client
    };
    crate::cluster::kill(Some(start(1)));
    c.wait_gone(1);
    assert_eq!(sleepers("361"), [0u32; 0]);
    let mut client = start(2);
    c.ok("qdel 2");
    assert_eq!(client.wait().unwrap().code(), Some(255));
}

fn launchers_get_the_requested_number_of_ranks() {
    let mut c = Cluster::stock(4);
    c.start_host("node2", 4);
    let show = "echo $SLURM_TASKS_PER_NODE$NCPUS $(cut -d' ' -f2 $PE_HOSTFILE) >>seen";
    for directive in ["#SBATCH -N 2 -n 3", "#SBATCH -N 2 -n 3 -c 2", "#PBS -l select=4:ncpus=1"] {
        c.wait_gone(c.submit(&["-cwd"], &format!("{directive}\n{show}\n")));
    }
    assert_eq!(c.text("seen").unwrap(), "2,1 2 1\n2,1 2 1\n1 4\n");
}
