//! What jobs use, the limits that end them, and the rotation of the accounting file.

use crate::cluster::{Cluster, eventually};
use crate::commands::assert_has;

pub const TESTS: &[(&str, fn())] = &[
    ("usage::usage_is_shown_and_accounted", usage_is_shown_and_accounted),
    ("usage::the_limit_that_ends_a_job_is_named", the_limit_that_ends_a_job_is_named),
    (
        "usage::a_truncated_file_has_whole_lines_and_gets_none_again",
        a_truncated_file_has_whole_lines_and_gets_none_again,
    ),
    ("usage::a_job_is_found_on_both_sides_of_a_rotation", a_job_is_found_on_both_sides_of_a_rotation),
];

/// The number after a key in the line `usage` of `qstat -j`.
fn figure(text: &str, key: &str) -> Option<f64> {
    let rest = text.lines().find(|line| line.starts_with("usage"))?.split_once(key)?.1;
    rest.split(|char: char| !char.is_ascii_digit() && char != '.').next()?.parse().ok()
}

fn usage_is_shown_and_accounted() {
    let c = Cluster::stock(2);
    // Two processes of 40 MiB each, after a second of CPU time and 128 MiB of I/O in processes that have ended.
    let script = "perl -e '1 while (times)[0] + (times)[1] < 1.1'; dd if=/dev/zero of=/dev/null bs=1M count=64 2>/dev/null
        for n in 1 2; do perl -e 'vec($x, (40 << 20) - 1, 8) = 1; select(undef, undef, undef, 0.2) until -e q(end)' & done; wait\n";
    let (busy, idle) = (c.submit(&[], script), c.submit(&["-S", "/bin/sh"], "exec sleep 300\n"));
    let shown = eventually("qstat has the usage", || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        Some(c.ok("qstat -j 1")).filter(|text| figure(text, " vmem=").is_some_and(|size| size > 80.0))
    });
    assert!(
        shown.contains("cpu=00:00:01, ") && (0.125..0.135).contains(&figure(&shown, "io=").unwrap()),
        "{shown}"
    );
    c.ok("touch end; qdel 2");
    let [busy, idle] = [busy, idle].map(|id| {
        let line = c.wait_accounted(id, 1).remove(0);
        [36, 37, 38, 42].map(|field| line[field].parse::<f64>().unwrap())
    });
    let [cpu, memory, io, peak] = busy;
    assert!(
        cpu >= 1.0 && memory > 0.0 && (0.125..0.135).contains(&io) && (80e6..120e6).contains(&peak),
        "{busy:?}"
    );
    assert!(idle[2] < 0.0005 && idle[3] > 0.0, "{idle:?}");
    assert_has(&c.ok("qacct -j 1"), &["\nio 0.12"]);
}

fn the_limit_that_ends_a_job_is_named() {
    let c = Cluster::stock(3);
    let waited = c.sh("qsub -sync y -cwd -l h_rt=1,h_vmem=1G -b y sleep 300");
    assert!(waited.err.contains("it exceeded its limit h_rt."), "{waited:?}");
    assert_has(&c.ok("qacct -j 1"), &["\nfailed 37 ", "\ncategory -l h_rt=1,h_vmem=1G\nended_by h_rt\n"]);
    let array = c.submit(
        &["-t", "1-2", "-l", "h_fsize=1K"],
        "[ $SGE_TASK_ID = 1 ] || sleep 300; exec head -c 1M /dev/zero >big\n",
    );
    c.wait_accounted(array, 1);
    assert_has(&c.ok("qacct -j 2; qstat -j 2"), &["\nended_by h_fsize\n", "\nended_by 1: h_fsize\n"]);
}

fn a_truncated_file_has_whole_lines_and_gets_none_again() {
    let mut c = Cluster::stock(1);
    let (file, state) = (c.root().join("accounting"), c.root().join("jobs/state"));
    c.wait_accounted(c.submit(&[], "true\n"), 1);
    let before = std::fs::read(&state).ok();
    c.ok(&format!("cp {0} {0}.1; : >{0}", file.display()));
    assert_has(&c.ok("qacct -j 1"), &["jobnumber 1\n"]);
    eventually("the master has taken a snapshot", || (std::fs::read(&state).ok() != before).then_some(()));
    std::fs::remove_file(c.root().join("accounting.1")).unwrap();
    c.kill_master();
    c.start_master();
    c.wait_accounted(c.submit(&[], "true\n"), 1);
    let text = std::fs::read_to_string(file).unwrap();
    assert!(text.starts_with("all.q:") && text.lines().count() == 1, "{text}");
}

fn a_job_is_found_on_both_sides_of_a_rotation() {
    let mut c = Cluster::stock(1);
    c.wait_accounted(c.submit(&["-t", "1-3"], "true\n"), 3);
    c.kill_master();
    let file = c.root().join("accounting").display().to_string();
    let missing = c.sh(&format!("mv {file} {file}.1; qacct -o"));
    assert!(missing.err.contains(&format!("it has been rotated; qacct -f {file}.1 ")), "{missing:?}");
    // Both files have the second line, as they do between a copy and the truncation.
    c.ok(&format!("tail -n 2 {file}.1 >{file}; sed -i '$d' {file}.1"));
    assert_eq!(c.ok("qacct -j 1 | awk '/^taskid/ { print $2 }'"), "1\n2\n3\n");
}
