//! The usage page, compared with `qacct`.

use anyhow::Result;
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{Node, ROOT};
use brickyard_tests::guests::{Single, as_user};

use super::SITE;

/// Runs a job that takes some run time and some processor time.
const RUN_JOB: &str = "brickyard qsub -cwd -b y -N work -sync y 'sleep 1; head -c 20M /dev/zero | cksum'";
const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;

/// Writes a compressed rotated file with three runs of the user `ann` in the group `lab`. Two of them began just before and
/// just after the beginning of the last 30 days.
fn add_old_runs(node: &Node) -> Result<()> {
    let line = node.until(&format!("grep -m 1 :work: {ROOT}/accounting"), ":work:")?;
    let runs =
        [(901, 30 * DAY_S + HOUR_S / 2, 1000), (902, 30 * DAY_S - HOUR_S / 2, 300), (903, 3 * DAY_S, 20)];
    let fields = r#"$3 = "lab"; $4 = "ann"; $6 = job; $9 = $10 = start; $11 = start + wall; $14 = wall; $37 = wall / 2"#;
    for (job, age_s, wall_s) in runs {
        let values = format!("-v job={job} -v start=$(($(date +%s) - {age_s})) -v wall={wall_s}");
        node.sh(&format!("echo '{line}' | awk -F: -v OFS=: {values} '{{ {fields}; print }}' >>old"))?;
    }
    node.sh(&format!("gzip old; touch -d '2 days ago' old.gz; mv old.gz {ROOT}/accounting.2.gz")).map(drop)
}

/// Waits until the page names this command, and has the WALLCLOCK and CPU of each of the command's rows.
fn until_like(node: &Node, browser: &Browser<'_>, qacct: &str) -> Result<()> {
    browser.until_shown(&[&format!("{qacct} prints the same times.")])?;
    let sums =
        node.sh(&format!("set -o pipefail; brickyard {qacct} | awk 'NR > 2 {{ print $1, $2, $5 }}'"))?;
    browser.until_rows(&["Name", "Wallclock (s)", "CPU (s)"], sums.lines())
}

fn until_finished(browser: &Browser<'_>, counts: &[&str]) -> Result<()> {
    browser.until_rows(&["Name", "Finished"], counts)
}

/// The rotation is that of logrotate with `create`. One job ends just before it, and one after it.
fn a_rotation_loses_no_job(node: &Node, browser: &Browser<'_>) -> Result<()> {
    node.sh(&as_user("nobody", RUN_JOB))?;
    node.sh(&format!("cd {ROOT}; mv accounting accounting.1; touch accounting"))?;
    node.sh(RUN_JOB)?;
    until_finished(browser, &["ann 2", "nobody 1", "root 2"])?;
    until_like(node, browser, "qacct -o -d 30")
}

fn the_period_and_the_group_can_be_chosen(node: &Node, browser: &Browser<'_>) -> Result<()> {
    browser.submit(&[("days", "7")])?;
    until_finished(browser, &["ann 1", "nobody 1", "root 2"])?;
    until_like(node, browser, "qacct -o -d 7")?;

    browser.submit(&[("by", "group"), ("days", "31")])?;
    let group = node.sh("id -gn nobody")?;
    until_finished(browser, &["lab 3", &format!("{group} 1"), "root 2"])?;
    until_like(node, browser, "qacct -g -d 31")?;

    let first = node.sh("date -d '5 days ago' +%F")?;
    let last = node.sh("date -d '2 days ago' +%F")?;
    browser.submit(&[("from", first.as_str()), ("to", last.as_str())])?;
    until_finished(browser, &["lab 1"])?;
    let qacct = format!("qacct -g -b {}0000 -e {}2359.59", first.replace('-', ""), last.replace('-', ""));
    until_like(node, browser, &qacct)
}

#[test]
fn the_sums_are_those_of_qacct() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.sh(RUN_JOB)?;
    add_old_runs(node)?;
    let browser = Browser::start(node)?;
    browser.open(&format!("{SITE}/usage"))?;
    until_finished(&browser, &["ann 2", "root 1"])?;
    until_like(node, &browser, "qacct -o -d 30")?;
    a_rotation_loses_no_job(node, &browser)?;
    the_period_and_the_group_can_be_chosen(node, &browser)
}
