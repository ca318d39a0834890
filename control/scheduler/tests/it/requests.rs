//! What a job's requests mean: shells, memory as workflow tools ask for it, lists of tasks, and warnings.

use crate::cluster::{Cluster, eventually, is_root};

pub const TESTS: &[(&str, fn())] = &[
    (
        "requests::a_job_keeps_the_login_shells_of_its_submission",
        a_job_keeps_the_login_shells_of_its_submission,
    ),
    ("requests::a_wrapper_outlives_a_child_that_is_killed", a_wrapper_outlives_a_child_that_is_killed),
    ("requests::only_nextflows_pair_counts_once", only_nextflows_pair_counts_once),
    ("requests::an_impossible_request_is_pointed_out", an_impossible_request_is_pointed_out),
    ("requests::a_list_of_tasks_runs_those_tasks", a_list_of_tasks_runs_those_tasks),
    (
        "requests::only_a_queue_that_the_job_can_use_ignores_its_first_line",
        only_a_queue_that_the_job_can_use_ignores_its_first_line,
    ),
];

fn a_job_keeps_the_login_shells_of_its_submission() {
    let c = Cluster::stock(2);
    c.script("login", "#!/bin/bash\nshopt -q login_shell && echo login >$1 || echo plain >$1\n");
    c.ok("qsub -h -cwd login $PWD/before");
    c.configure("scheduler.toml", "login_shells = []\n");
    c.ok("qsub -h -cwd login $PWD/after; qrls -u '*'");
    c.wait_text("before", "login\n");
    c.wait_text("after", "plain\n");
}

fn a_wrapper_outlives_a_child_that_is_killed() {
    if !is_root() {
        println!("skipped: needs root");
        return;
    }
    let c = Cluster::stock(1);
    for (last_line, failed, status) in
        [("exit 0", "0", "0"), ("exit 3", "0", "3"), ("exit $code", "37", "137")]
    {
        let script = format!(
            "dd if=/dev/zero of=/dev/null bs=200M count=1\ncode=$?\necho $code >$JOB_ID.code\n{last_line}\n"
        );
        let id = c.submit(&["-S", "/bin/dash", "-e", "$JOB_ID.errors", "-l", "h_vmem=50M"], &script);
        assert_eq!(c.wait_accounted(id, 1)[0][11..13], [failed, status]);
        assert_eq!(c.text(&format!("{id}.code")).unwrap(), "137\n");
        let errors = c.text(&format!("{id}.errors")).unwrap();
        assert!(errors.contains("a process was killed because the job reached its memory limit"), "{errors}");
        assert_eq!(c.ok(&format!("qacct -j {id}")).contains("ended_by"), status != "0");
    }
}

fn only_nextflows_pair_counts_once() {
    let c = Cluster::new(1);
    let counts_once = |requests: &str| {
        let shown = c.ok(&format!("qsub -verify -pe smp 4 -l {requests} -b y true"));
        shown.lines().find_map(|line| Some(line.strip_prefix("counted per host:")?.trim().to_owned()))
    };
    assert_eq!(counts_once("h_rss=8G,mf=8192M").as_deref(), Some("h_rss,mem_free"));
    for requests in ["h_rss=8G", "h_rss=8G,mem_free=4G", "h_vmem=8G,mem_free=8G"] {
        assert_eq!(counts_once(requests), None, "{requests}");
    }
    c.configure("sge_request", "-l h_rss=1G,h_vmem=1G\n");
    assert_eq!(counts_once("mem_free=1G"), None);
    assert_eq!(counts_once("h_rss=8G,mem_free=8G").as_deref(), Some("h_rss,h_vmem,mem_free"));
}

fn an_impossible_request_is_pointed_out() {
    let mut c = Cluster::new(1);
    let warning = |c: &Cluster, options: &str| c.sh(&format!("qsub -h {options} -b y true")).err;
    assert_eq!(warning(&c, "-l h_vmem=900T"), "", "no host is known yet");
    ["a", "b", "c"].iter().for_each(|host| c.start_host(host, 1));
    for options in ["-l h_vmem=900T", "-pe smp 2", "-pe mpi 4"] {
        assert!(warning(&c, options).contains("no host of the cluster can meet"), "{options}");
    }
    c.kill_host("c");
    for options in ["-l h_vmem=1M", "-pe mpi 3", "-l h=a", "-l h=b", "-l h=c", "-w n -pe smp 2"] {
        assert_eq!(warning(&c, options), "", "{options}");
    }
    let both = c.ok("qsub -pe smp 2 -b y true 2>&1; qsub -terse -pe smp 2 -b y true 2>&1");
    let starts: Vec<&str> = both.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(starts, ["Your", "warning:", "warning:", "12"]);
    let copies = c.ok("qresub 12 2>&1; qresub -terse 12 2>&1");
    let starts: Vec<&str> = copies.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(starts, ["Your", "warning:", "warning:", "14"]);
    for (options, warns) in
        [("-l h_vmem=900T", true), ("-l h_vmem=2M", false), ("-w n -l h_vmem=900T", false)]
    {
        let said = c.sh(&format!("qalter {options} 5"));
        assert_eq!((said.code, said.err.contains("no host of the cluster can meet")), (0, warns), "{said:?}");
    }
}

fn only_a_queue_that_the_job_can_use_ignores_its_first_line() {
    let c = Cluster::new(1);
    c.script("job", "#!/bin/bash\n");
    c.configure("users.toml", "[[access_list]]\nname = 'lab'\nentries = ['nobody-else']\n");
    for (setting, warns) in [
        ("", true),
        ("user_lists = ['lab']", false),
        ("batch = false", false),
        ("limits = { h_rt = 5 }", false),
    ] {
        let queues = "[[queue]]\nname = 'a'\nshell_start_mode = 'unix_behavior'\n[[queue]]\nname = 'b'\n";
        c.configure("queues.toml", &format!("{queues}{setting}"));
        let said = c.sh("qsub -l h_rt=60 job");
        assert_eq!((said.code, said.err.contains("the queue b ignores")), (0, warns), "{setting}: {said:?}");
    }
}

fn a_list_of_tasks_runs_those_tasks() {
    let c = Cluster::stock(4);
    let directives =
        "--array=1,5,9-10 --output=log_%4a.out --no-kill --wckey=submitit --kill-on-invalid-dep=yes";
    c.script("job", &format!("#!/bin/sh\n#SBATCH {directives}\necho $SLURM_ARRAY_TASK_COUNT\n"));
    c.ok("qsub -sync y job");
    assert_eq!(c.ok("grep '' log_*"), "log_0001.out:4\nlog_0005.out:4\nlog_0009.out:4\nlog_0010.out:4\n");
    eventually("the job is over", || c.states(1).is_empty().then_some(()));
    assert_eq!(c.wait_accounted(1, 4).len(), 4);
}
