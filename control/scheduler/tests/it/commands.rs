//! `qconf`, `qalter`, `qresub`, `qhost`, and the forms of `qstat` and `qacct`.

use std::mem::MaybeUninit;

use rustix::fs::inotify;

use crate::cluster::{Cluster, NOBODY, eventually, is_root};

pub const TESTS: &[(&str, fn())] = &[
    ("commands::qconf_takes_over_grid_engines_objects", qconf_takes_over_grid_engines_objects),
    ("commands::qconf_changes_nothing_that_would_be_wrong", qconf_changes_nothing_that_would_be_wrong),
    ("commands::qconf_means_what_grid_engine_means", qconf_means_what_grid_engine_means),
    ("commands::a_host_is_named_with_or_without_its_domain", a_host_is_named_with_or_without_its_domain),
    ("commands::pitfalls_in_options_are_named", pitfalls_in_options_are_named),
    ("commands::a_mistake_in_the_settings_stops_no_job", a_mistake_in_the_settings_stops_no_job),
    ("commands::a_command_opens_only_changed_settings", a_command_opens_only_changed_settings),
    ("commands::altered_and_copied_jobs_run_as_changed", altered_and_copied_jobs_run_as_changed),
    ("commands::listings_show_queues_hosts_and_requests", listings_show_queues_hosts_and_requests),
    ("commands::a_job_is_in_qacct_as_soon_as_it_leaves_qstat", a_job_is_in_qacct_as_soon_as_it_leaves_qstat),
];

/// As Grid Engine's `qconf -sq` prints it.
const LONG_QUEUE: &str = "qname long.q\r\nhostlist @big \\\r\n   node9\r\nseq_no 5\r\nload_thresholds np_load_avg=1.75\r\nnsuspend 1\r\n\
    processors UNDEFINED\r\nqtype BATCH\r\npe_list smp\r\nrerun TRUE\r\nslots 2,[node1=3]\r\nnotify 00:00:30\r\nuser_lists lab\r\n\
    subordinate_list all.q=2\r\ncalendar NONE\r\ninitial_state default\r\ns_rt INFINITY\r\nh_rt 48:00:00\r\nh_vmem 4G\r\n";

pub fn squeezed(text: &str) -> String {
    text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect()
}

#[track_caller]
pub fn assert_has(text: &str, lines: &[&str]) {
    lines.iter().for_each(|line| assert!(squeezed(text).contains(line), "{line:?} in\n{text}"));
}

fn qconf_takes_over_grid_engines_objects() {
    let c = Cluster::stock(1);
    let files = || c.ok(&format!("cat {}/config/{{queues,hosts,users}}.toml", c.root().display()));
    let comments = |text: String| {
        text.lines().filter(|line| line.starts_with('#')).map(str::to_owned).collect::<Vec<_>>()
    };
    let before = files();
    c.script("queue", LONG_QUEUE);
    c.ok("qconf -au $(id -un),@staff lab
          EDITOR='sed -i s/NONE/node1/' qconf -ahgrp @big
          qconf -Aq queue
          qconf -sq long.q >shown; qconf -Mq shown; qconf -sq long.q | cmp - shown
          qconf -aattr hostgroup hostlist 'gpu*' @big
          qconf -mattr queue slots 4 long.q@node9
          qconf -aattr exechost complex_values gpu=2,h_vmem=60G,slots=8 node1
          qconf -dattr exechost complex_values slots node1
          printf 'name ann\\noticket 0\\nfshare 200\\n' >user; qconf -Auser user
          EDITOR='sed -i s/200/300/' qconf -muser ann
          qconf -ao ann");
    assert_has(
        &c.ok("qconf -sq long.q"),
        &[
            "hostlist @big node9\n",
            "slots 2,[node1=3],[node9=4]\n",
            "h_rt 48:00:00\n",
            "notify 00:00:30\n",
            "qtype BATCH\n",
        ],
    );
    assert_has(
        &c.ok("qconf -se node1; qconf -suser ann; qconf -sc"),
        &["complex_values h_vmem=60G,gpu=2\n", "fshare 300\n", "gpu gpu INT <= YES HOST 0 0\n"],
    );
    let lists = c.ok("qconf -sql; qconf -sel; qconf -shgrpl; qconf -shgrp_resolved @big; qconf -sul; qconf -spl; qconf -so");
    assert_eq!(lists, "all.q\nlong.q\nnode1\nnode9\n@allhosts\n@big\nnode1\nlab\nmpi\nsmp\nann\n");
    c.ok("qconf -mattr queue load_thresholds NONE long.q; qsub -sync y -cwd -q long.q -pe smp 3 -o out -b y 'echo $QUEUE'");
    assert_eq!(c.text("out").unwrap(), "long.q\n");
    c.ok("qconf -dq long.q; qconf -dhgrp @big; qconf -du @staff lab; qconf -dul lab; qconf -duser ann; qconf -do ann");
    assert_eq!(
        (c.ok("qconf -sql; qconf -sul; qconf -suserl"), comments(files())),
        ("all.q\n".into(), comments(before))
    );
}

fn a_host_is_named_with_or_without_its_domain() {
    let mut c = Cluster::stock(1);
    ["n2.a.org", "n2.b.org"].iter().for_each(|host| c.start_host(host, 1));
    c.configure(
        "hosts.toml",
        "[[host]]\nname = 'Node1.a.org'\nslots = 2\n[[host]]\nname = 'n2'\nslots = 3\n\
         [[host_group]]\nname = '@g'\nhosts = ['NODE1', 'n2.b.org']\n",
    );
    eventually("node1 is known", || c.root().join("status/node1").exists().then_some(()));
    assert_eq!(c.ok("qconf -sel; qconf -shgrp_resolved @g"), "n2.a.org\nn2.b.org\nnode1\nn2.b.org node1\n");
    c.ok("qconf -aattr exechost complex_values slots=5 N2.b.org; qconf -aattr exechost complex_values slots=4 node1
          qconf -dattr hostgroup hostlist node1.a.org @g");
    assert_eq!(
        c.ok("qstat -f | awk '/@/ { print $1, $3 }'; qconf -shgrp_resolved @g"),
        "all.q@n2.a.org 0/0/3\nall.q@n2.b.org 0/0/5\nall.q@node1 0/0/4\nn2.b.org\n"
    );
    assert_has(&c.ok("qconf -de n2 2>&1 || true"), &["ambiguous: it can mean n2.a.org or n2.b.org"]);
    c.ok("qsub -sync y -cwd -l h=N2.B.org -o out -b y true");
    eventually("qacct finds the host", || {
        c.sh("qacct -h N2.b.org -j").out.contains("n2.b.org").then_some(())
    });
}

fn qconf_changes_nothing_that_would_be_wrong() {
    let c = Cluster::stock(1);
    c.wait_state(c.submit(&[], "sleep 300\n"), "r");
    let files = || c.ok(&format!("cat {}/config/*.toml", c.root().display()));
    let before = files();
    for (line, cause) in [
        ("qconf -mattr queue user_lists nosuch all.q", "no access list \"nosuch\""),
        ("qconf -mattr queue h_rt 2h all.q", "h_rt takes seconds"),
        ("qconf -mattr queue slots many all.q", "not a whole number"),
        ("qconf -mattr queue hostlist node1 all.q@node1", "cannot differ from host to host"),
        ("printf 'qname x\\ncalendar night\\n' >q; qconf -Aq q", "line 2: calendar: night is not supported"),
        ("printf 'qname x\\ntmpdir /tmp,[node1=scratch]\\n' >q; qconf -Aq q", "line 2: tmpdir: "),
        ("printf 'qname a\"]]\\n' >q; qconf -Aq q", "queue name"),
        ("printf 'qname x\\rqtype BATCH INTERACTIV\\r' >q; qconf -Aq q", "line 2: qtype"),
        (": >q; qconf -Aq q", "has no line with qname"),
        ("EDITOR=false qconf -mq all.q", "nothing is changed"),
        ("qconf -dq all.q", "still has running jobs"),
        ("qconf -de node1", "still has running jobs"),
        ("qconf -dp smp", "is built in"),
        ("qconf -sq nosuch", "does not exist"),
    ] {
        let said = c.sh(line);
        assert!(
            said.code == 1 && said.err.contains(cause) && said.err.lines().count() == 1,
            "{line}: {said:?}"
        );
    }
    if is_root() {
        assert!(c.say_as(NOBODY, &["qconf", "-ao", "nobody"]).err.contains("denied"));
    }
    assert_eq!(files(), before);
}

fn a_mistake_in_the_settings_stops_no_job() {
    let mut c = Cluster::stock(1);
    c.wait_accounted(c.submit(&[], "true\n"), 1);
    c.configure("hosts.toml", "[[host]]\nname = “node1”\n");
    c.kill_master();
    c.start_master();
    let said = c.sh("qsub -sync y -cwd -b y true");
    assert!(
        said.code == 0 && said.err.contains("hosts.toml, line 2") && said.err.contains("typographic quote"),
        "{said:?}"
    );
    assert!(c.sh("qconf -sql").err.contains("not in force"));
}

fn a_command_opens_only_changed_settings() {
    let mut c = Cluster::new(1);
    c.start_master();
    eventually("the master's copy", || c.root().join("master/settings.current").is_symlink().then_some(()));
    // The master reads the files too.
    c.kill_master();
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watch, c.root().join("config"), inotify::WatchFlags::OPEN).unwrap();
    let opened_by = |script: &str| {
        c.ok(script);
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&watch, &mut buffer);
        std::iter::from_fn(|| events.next().ok().map(drop)).count()
    };
    for script in ["qsub -b y true", "\"$0\" sbatch --wrap true", "qstat", "\"$0\" squeue"] {
        assert_eq!(opened_by(script), 0, "{script}");
    }
    c.configure("queues.toml", "[[queue]]\nname = 'new.q'\n");
    assert!(opened_by("qsub -q new.q -b y true") > 0);
}

fn altered_and_copied_jobs_run_as_changed() {
    let c = Cluster::stock(2);
    c.submit(&["-h", "-v", "A=1", "-t", "1-3"], "echo $JOB_NAME $A$B $NSLOTS $SGE_TASK_ID\n");
    let said = c.ok("qalter -N other -v A=1,B=2 -pe smp 2 -o '$JOB_ID.out' -p -5 -tc 1 1");
    assert_has(&said, &["modified job name of job 1\n", "modified parallel environment of job 1\n"]);
    assert_eq!(c.ok("qresub -N copy 1.2"), "Your job-array 2.2-2:1 (\"copy\") has been submitted\n");
    c.wait_text("2.out", "copy 12 2 2\n");
    for line in ["qalter -l nosuch=1 1", "qalter -t 1-5 1", "qalter -N a/b 1", "qalter -N x 99", "qresub 99"]
    {
        assert_eq!(c.sh(line).code, 1, "{line}");
    }
    if is_root() {
        for words in [&["qalter", "-p", "-9", "1"][..], &["qresub", "1"]] {
            assert!(c.say_as(NOBODY, words).out.contains("necessary privileges"), "{words:?}");
        }
    }
    c.ok("qalter -h U 1");
    c.wait_text("1.out", "other 12 2 1\nother 12 2 2\nother 12 2 3\n");
}

fn listings_show_queues_hosts_and_requests() {
    let c = Cluster::stock(4);
    c.configure("users.toml", "[[project]]\nname = 'p'\n");
    c.configure("scheduler.toml", "functional_tickets = 900\nfair_share_tickets = 0\n");
    c.ok("echo qname other.q >q; qconf -Aq q; qmod -d other.q");
    let name = "<a&b>]]>_é_with_a_long_name";
    c.wait_state(
        c.submit(&["-N", name, "-pe", "smp", "2", "-l", "h_vmem=1G", "-P", "p"], "sleep 300\n"),
        "r",
    );
    c.submit(&["-q", "other.q", "-v", "ODD=a\u{1}\nerror reason"], "true\n");
    assert_has(
        &c.ok("qstat -r"),
        &[
            &format!("Full jobname: {name}\n"),
            "Granted PE: smp 2\n",
            "Hard Resources: h_vmem=1G (0.000000)\n",
        ],
    );
    // The running job has a usage as soon as its agent has published one.
    assert_has(
        &c.ok("qstat -ext"),
        &["ntckts name user project", " p defaultdep r ", " 150 0 0 150 0 ", " defaultdep qw 150 "],
    );
    assert_has(&c.ok("qstat -g c | cut -c1-10,40-"), &["all.q 2 0 2 4 0 0\nother.q 0 0 0 4 0 4\n"]);
    assert_eq!(c.ok("for q in all.q other.q; do qstat -q $q | awk 'NR > 2 { print $1 }'; done"), "1\n2\n");
    assert_has(
        &c.ok("qhost -q -j"),
        &[
            "HOSTNAME ARCH NCPU NSOC NCOR NTHR LOAD MEMTOT",
            "\nnode1 lx-",
            "all.q BIP 0/2/4\nother.q BIP 0/0/4 d\n",
            " r ",
        ],
    );
    assert!(!c.ok("qstat -j 2").contains("\nerror reason"));
    let texts = "python3 -c 'import sys, xml.etree.ElementTree as E; print(*E.parse(sys.stdin).getroot().itertext())'";
    for line in ["qstat -xml -r -ext", "qstat -xml -f -F", "qstat -xml -j 1,2", "qhost -xml -q -j -F"] {
        assert!(c.ok(&format!("{line} | {texts}")).contains(name), "{line}");
    }
    assert!(c.ok(&format!("qstat -xml -g c | {texts}")).contains("other.q"));
    c.ok("qdel 1");
    c.wait_accounted(1, 1);
    assert_has(&c.ok("qacct -P -pe -slots"), &["PROJECT PE SLOTS WALLCLOCK", "\np smp 2 "]);
    assert_has(
        &c.ok("qacct -j 1"),
        &[&format!("jobname {name}\n"), "category -l h_vmem=1G -pe smp 2 -P p\n"],
    );
    assert_eq!(c.ok("qacct -o -b 209901010000 | wc -l"), "2\n");
}

/// The master dies between the journal and the accounting file.
fn a_job_is_in_qacct_as_soon_as_it_leaves_qstat() {
    let mut c = Cluster::stock(1);
    c.wait_accounted(c.submit(&[], "exit 3\n"), 1);
    eventually("it is gone", || c.states(1).is_empty().then_some(()));
    c.kill_master();
    let whole = c.ok("qacct -j 1");
    std::fs::File::options().write(true).open(c.root().join("accounting")).unwrap().set_len(9).unwrap();
    assert_eq!((c.ok("qacct -j 1"), c.sh("qstat -j 1").code), (whole, 1));
    let unreadable = c.sh("BRICKYARD_ROOT=/no/such/mount qstat -j 1");
    assert!(unreadable.code == 2 && unreadable.err.contains("qmaster"), "{unreadable:?}");
}

fn qconf_means_what_grid_engine_means() {
    let mut c = Cluster::stock(2);
    c.start_host("node2", 2);
    c.wait_gone(c.submit(&["-pe", "mpi", "4"], "true\n"));
    c.ok("qconf -mattr exechost complex_values exclusive=true,ram_free=1G node2");
    assert_has(&c.ok("qconf -se node2; qconf -sq all.q"), &["complex_values h_vmem=1G\n", "slots 2\n"]);
    c.ok("qconf -rattr queue slots '0,[node2=1]' all.q");
    assert_has(
        &c.ok("qconf -sq all.q; qstat -f"),
        &["slots 0,[node2=1]\n", "node1 BIP 0/0/0 ", "node2 BIP 0/0/1 "],
    );
    c.ok("qconf -rattr queue slots ALL all.q");
    assert_has(&c.ok("qstat -f"), &["node1 BIP 0/0/2 "]);
    assert!(c.sh("qconf -de node2").err.contains("still has a running agent"));
}

fn pitfalls_in_options_are_named() {
    let c = Cluster::stock(1);
    c.script(
        "s",
        "#$ -wd ~/x -soft -l h=node1\n#$ -l h_rt=2 -o o.$SGE_TASK_ID -v 'LIST=a,unset_here'\ntrue\n",
    );
    let said = c.sh("HOME=/home/ann qsub -verify s");
    assert_has(&said.out, &["cwd: /home/ann/x\n"]);
    assert_has(
        &said.err,
        &[
            "h_rt is neither reserved nor enforced",
            "$SGE_TASK_ID stays",
            "-v unset_here gives an empty value",
        ],
    );
}
