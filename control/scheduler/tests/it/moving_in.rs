//! Loading the output of Grid Engine's `qconf`, quota sets, maintenance windows, and the saving of configuration files.
//!
//! `tests/dumps` has what the `qconf -s...` of Debian's Grid Engine 8.1.9 has printed.

use std::io::Write;

use crate::cluster::{Cluster, eventually, is_root};
use crate::commands::{assert_has, squeezed};

pub const TESTS: &[(&str, fn())] = &[
    ("moving_in::grid_engines_dumps_load_and_apply", grid_engines_dumps_load_and_apply),
    ("moving_in::each_line_that_cannot_be_honoured_is_named", each_line_that_cannot_be_honoured_is_named),
    ("moving_in::a_name_that_means_nothing_is_pointed_out", a_name_that_means_nothing_is_pointed_out),
    (
        "moving_in::what_is_shown_has_grid_engines_form_and_loads_again",
        what_is_shown_has_grid_engines_form_and_loads_again,
    ),
    (
        "moving_in::a_maintenance_window_holds_back_the_jobs_that_reach_into_it",
        a_maintenance_window_holds_back_the_jobs_that_reach_into_it,
    ),
    ("moving_in::a_prolog_runs_as_the_user_that_it_names", a_prolog_runs_as_the_user_that_it_names),
    ("moving_in::saving_a_file_in_place_lifts_no_limit", saving_a_file_in_place_lifts_no_limit),
    ("moving_in::a_new_master_does_not_apply_an_emptied_file", a_new_master_does_not_apply_an_emptied_file),
];

const DUMPS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dumps");

fn new_cluster(slots: u32) -> Cluster {
    let c = Cluster::stock(slots);
    eventually("node1 is known", || c.root().join("status/node1").exists().then_some(()));
    c
}

fn grid_engines_dumps_load_and_apply() {
    let c = new_cluster(4);
    let said = c.ok(&format!(
        "exec 2>&1; cp {DUMPS}/* .; qconf -Mc complexes; qconf -au $(id -un) lab; qconf -Au user-set; qconf -Au department
         qconf -Aprj project; qconf -Ahgrp host-group; qconf -Me host; qconf -Me global; qconf -Ap pe; qconf -Aq queue
         qconf -Arqs quota-sets"
    ));
    assert_has(
        &said,
        &[
            "warning: complexes, line 23: m_core: jobs cannot request it\n",
            "slots: the urgency 1000 has no effect",
            "department, line 2: type: ACL DEPT has no effect",
            "added \"matlab\" to complex entry list\n",
        ],
    );
    // Grid Engine continues long lines, and pads 60 seconds otherwise.
    let normal =
        |text: &str| squeezed(&text.replace(" \\\n", " ")).replace(", ", ",").replace("00:00:60", "00:01:00");
    for (dump, option) in [
        ("queue", "-sq long.q"),
        ("quota-sets", "-srqs"),
        ("global", "-se global"),
        ("user-set", "-su staff"),
    ] {
        assert_eq!(normal(&c.ok(&format!("qconf {option}"))), normal(&c.text(dump).unwrap()));
    }
    assert_has(
        &c.ok("qconf -sc"),
        &[
            "\ngpu g INT <= YES YES 0 0\n",
            "\nscratch sc MEMORY <= YES YES 1G 0\n",
            "\nssd ssd BOOL == FORCED NO",
        ],
    );
    assert_eq!(
        c.ok("qselect -l h_vmem=17G; qselect -l g=2,cg=zen* -pe mpi -q long.q"),
        "all.q@node1\nlong.q@node1\n"
    );
    assert_has(
        &c.ok("qstat -F -q long.q"),
        &["gc:matlab=10\n", "qc:scratch=50.000G\n", "qf:seq_no=10\n", "hf:cpu_gen=zen4\n"],
    );

    let id = c.submit(&["-q", "all.q", "-t", "1-3"], "sleep 300\n");
    eventually("two tasks run", || (c.states(id) == ["r", "r", "qw"]).then_some(()));
    assert_has(&c.ok("qstat -j 1"), &["the quota rule \"perusr/2\" leaves only slots=0"]);
    assert_has(
        &c.ok("qquota"),
        &["\nhosts/1 slots=2/", "projects !* hosts node1\n", "\nperusr/2 slots=2/2 users "],
    );
    assert_eq!(c.ok("qquota -u nobody -l slots -P quarks"), "");
    c.ok(
        "qconf -mattr resource_quota limit slots=3 perusr/2; qconf -mattr resource_quota enabled false hosts",
    );
    eventually("three tasks run", || (c.states(id) == ["r", "r", "r"]).then_some(()));
}

fn each_line_that_cannot_be_honoured_is_named() {
    let c = Cluster::stock(1);
    c.script("q", "qname x\ncalendar night\nseq_no 3\npe_list nosuch\nprocessors 4\njc_list NONE\nload_thresholds cpu=9\n");
    let (refused, forced) = (c.sh("qconf -Aq q"), c.sh("qconf -force -Aq q"));
    assert_eq!((refused.code, forced.code), (1, 0));
    for said in [refused, forced] {
        let lines = [
            "line 2: calendar",
            "line 4: pe_list",
            "line 5: processors",
            "line 6: jc_list",
            "line 7: load_thresholds",
        ];
        assert_has(&said.err, &lines);
        assert_eq!(said.err.matches(", line ").count(), lines.len(), "{said:?}");
    }
    assert_has(&c.ok("qconf -sq x"), &["seq_no 3\n", "pe_list mpi smp\n"]);
    for (option, text, cause) in [
        ("-Arqs", "{\nname a\nlimit to slots=1\nlimit users @x to slots=1\n}\n", "line 4: limit: "),
        ("-Arqs", "{\nname a\nlimit to slots=1\n", "line 1: this set does not end"),
        ("-Mc", "a a INT <= YES NO 0 0\nb b BOOL EXCL YES YES 0 0\n", "line 2: b: the relop EXCL"),
        ("-Mc", "a a INT <= YES\n", "line 1: a: it has fewer than 8 columns"),
        ("-Aq", "qname y\nslots 1\nqname z\n", "line 3: a second cluster queue"),
        ("-Aq", "qname y\nuser_lists nosuch\n", "without the line it is NONE, which keeps nobody out"),
        ("-Aq", "qname y\nhostlist @nosuch\n", "without the line it is *"),
        ("-Aq", "qname y\ncomplex_values slots=3\n", "line 2: complex_values: "),
        ("-Me", "hostname global\nuser_lists lab\n", "line 2: user_lists: lab is not supported"),
    ] {
        c.script("file", text);
        let said = c.sh(&format!("qconf {option} file"));
        assert!(said.code == 1 && said.err.contains(cause), "{text}: {said:?}");
    }
    assert_eq!(c.ok("qconf -srqsl; qconf -sql; qconf -sc | grep -c '^a ' || true"), "all.q\nx\n0\n");
}

fn a_name_that_means_nothing_is_pointed_out() {
    let c = new_cluster(1);
    let rule =
        "users root,u0,a* projects !p0 pes smp,e0 queues all.q,q0 hosts {node1,h0,@allhosts} to slots=1";
    c.script("set", &format!("{{\nname s\nlimit {rule}\n}}\n"));
    c.script("window", "name w\nhostlist node1 h1\nstart 2099-01-01\nend 2099-01-02\n");
    let said = c.ok("exec 2>&1; qconf -Arqs set; qconf -Amw window; qconf -mattr maintenance hostlist h2 w");
    let named = said.lines().filter_map(|line| Some(line.split_once(" names ")?.1.split_once(',')?.0));
    assert_eq!(Vec::from_iter(named), ["u0", "p0", "e0", "q0", "h0", "h1", "h2"], "{said}");
}

fn what_is_shown_has_grid_engines_form_and_loads_again() {
    let mut c = new_cluster(2);
    [("n2.a.org", 2), ("n3", 1)].into_iter().for_each(|(host, slots)| c.start_host(host, slots));
    let files = || c.ok(&format!("cat {}/config/{{queues,hosts}}.toml", c.root().display()));
    let before = files();
    assert_has(
        &c.ok("qconf -sq all.q"),
        &["hostlist @allhosts\n", "slots 2,[n3=1]\n", "pe_list mpi smp\n", "ckpt_list NONE\n"],
    );
    assert_eq!(c.ok("qconf -sc | awk '!/^#/ { print NF }' | uniq"), "8\n");
    let again = c.sh("qconf -sq all.q >q; qconf -Mq q; qconf -sc >c; qconf -Mc c");
    assert!(again.code == 0 && !again.err.contains("warning") && files() == before, "{again:?}");

    c.ok("qconf -mattr queue slots '1,[node1.example.org=4]' all.q; qconf -aattr queue slots '[n2=3]' all.q
          qconf -mattr queue h_rt 60 all.q@n3; qconf -mattr queue h_rt 600 all.q; qconf -dattr queue pe_list mpi all.q");
    assert_has(
        &c.ok("qstat -f; qconf -sq all.q"),
        &["node1 BIP 0/0/4 ", "n2.a.org BIP 0/0/3 ", "h_rt 600,[n3=60]\n", "pe_list smp\n"],
    );
    assert_eq!(
        c.ok("qselect -l h_rt=61; qconf -purge queue '*' all.q@N3 >/dev/null; qselect -l h_rt=61 | wc -l"),
        "all.q@n2.a.org\nall.q@node1\n3\n"
    );
    assert!(
        c.sh("qconf -mattr queue slots 4 all.q@n4")
            .err
            .contains("has values for n4, but the cluster has no such host")
    );
    assert_has(
        &c.ok("qconf -sconf; qconf -ss; qhost -l h=n3"),
        &["max_aj_tasks 75000\n", "\nn2.a.org\n", "-\nn3 lx-"],
    );
}

fn a_maintenance_window_holds_back_the_jobs_that_reach_into_it() {
    let c = new_cluster(2);
    c.ok("printf 'name disks\\nstart %s\\nend 2099-01-01\\n' \"$(date -d '2 hours' '+%F %H:%M')\" >w; qconf -Amw w");
    let long = c.submit(&["-l", "h_rt=4:0:0"], "true\n");
    c.wait_accounted(c.submit(&["-l", "h_rt=60"], "true\n"), 1);
    assert_has(&c.ok("qstat -j 1"), &["the job could not end before the maintenance window \"disks\" from "]);
    c.ok("qconf -mattr maintenance start 2020-01-01T00:00Z disks");
    assert_eq!((c.ok("qselect -qs D"), c.states(long)), ("all.q@node1\n".into(), vec!["qw".into()]));
    c.ok("qconf -dmw disks");
    c.wait_accounted(long, 1);
}

fn a_prolog_runs_as_the_user_that_it_names() {
    if !is_root() {
        return;
    }
    let c = Cluster::stock(1);
    c.ok("qconf -mattr queue prolog \"nobody@id -un >$PWD/who; touch \\$TMPDIR/x\" all.q; qsub -sync y -cwd -b y true");
    assert_eq!(c.text("who").unwrap(), "nobody\n");
    c.ok("qconf -mattr queue prolog nosuch@/bin/true all.q; qsub -cwd -b y true");
    eventually("the queue has the cause", || {
        c.ok("qstat -explain E").contains("as nosuch: there is no such user").then_some(())
    });
}

fn saving_a_file_in_place_lifts_no_limit() {
    let (c, limit) = (Cluster::stock(4), "max_running_per_user = 1\n");
    c.configure("scheduler.toml", limit);
    let id = c.submit(&["-t", "1-3"], "sleep 300\n");
    eventually("a task runs", || (c.states(id) == ["r", "qw"]).then_some(()));
    let mut file = std::fs::File::create(c.root().join("config/scheduler.toml")).unwrap();
    eventually("the master has gone on", || c.logs().contains("is being saved").then_some(()));
    file.write_all(limit.as_bytes()).unwrap();
    assert_eq!(c.states(id), ["r", "qw"]);
    drop(file);
    std::fs::write(c.root().join("config/scheduler.toml"), "max_running_per_user = 2\n").unwrap();
    eventually("the saved file applies", || (c.states(id) == ["r", "r", "qw"]).then_some(()));
}

fn a_new_master_does_not_apply_an_emptied_file() {
    let mut c = Cluster::stock(2);
    c.configure("scheduler.toml", "[[quota_set]]\nname = 'one'\nrules = ['to slots=1']\n");
    let is_accepted = |c: &Cluster| {
        std::fs::read_to_string(c.root().join("master/settings.accepted"))
            .is_ok_and(|text| text.contains("to slots=1"))
    };
    eventually("the limit is accepted", || is_accepted(&c).then_some(()));
    c.kill_master();
    std::fs::write(c.root().join("config/scheduler.toml"), "").unwrap();
    assert_eq!(c.ok("qconf -srqsl"), "one\n");
    let id = c.submit(&["-t", "1-2"], "touch begun; sleep 300\n");
    c.start_master();
    c.wait_text("begun", "");
    assert!(is_accepted(&c) && c.states(id).last().is_some_and(|state| state == "qw"), "{}", c.logs());
}
