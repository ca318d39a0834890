//! The list of jobs: its filters, its search and its pages.

use anyhow::{Result, ensure};
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{Node, ROOT};
use brickyard_tests::guests::{Single, as_user};

use super::SITE;

const QSUB: &str = "brickyard qsub -cwd -b y";
const QUEUES: &str = "[[queue]]\nname = 'all.q'\nhosts = ['single']\nslots = 2\n\
                      [[queue]]\nname = 'other.q'\nhosts = ['single']\nslots = 2\n";

/// Job 1 has ended. Jobs 2 to 61 wait for `all.q`, job 62 for any queue, and job 63 for `other.q`. The user `nobody` has
/// the jobs 1 and 62.
fn populate(node: &Node) -> Result<()> {
    node.write(&format!("{ROOT}/config/queues.toml"), QUEUES)?;
    node.until("brickyard qstat -g c", "other.q")?;
    node.sh(&as_user("nobody", &format!("{QSUB} -N early -sync y true")))?;
    node.sh(&format!("for job in $(seq 60); do {QSUB} -h -N filler -q all.q true; done"))?;
    node.sh(&as_user("nobody", &format!("{QSUB} -h -N needle true")))?;
    node.sh(&format!("{QSUB} -h -N apart -q other.q true")).map(drop)
}

fn a_queue_lists_the_jobs_that_it_counts(browser: &Browser<'_>) -> Result<()> {
    browser.open(&format!("{SITE}/queues/all.q"))?;
    browser.until_shown(&["Jobs waiting 61"])?;
    browser.open(&format!("{SITE}/jobs?state=waiting&queue=other.q"))?;
    browser.until_rows(&["Job"], [62, 63])?;
    browser.open(&format!("{SITE}/jobs?state=waiting&queue=all.q"))?;
    browser.until_rows(&["Job"], 2..=51)?;
    browser.follow("next", "Jobs")?;
    browser.until_rows(&["Job"], 52..=62)
}

fn a_malformed_page_number_gives_the_first_page(browser: &Browser<'_>) -> Result<()> {
    browser.open(&format!("{SITE}/jobs?page=abc"))?;
    browser.until_shown(&["page 1 of 2"])?;
    browser.until_rows(&["Job"], 2..=51)
}

fn a_search_finds_waiting_and_ended_jobs(browser: &Browser<'_>) -> Result<()> {
    let searches: [(&str, &[&str]); 4] = [
        ("NEED", &["62 needle"]),
        ("63", &["63 apart"]),
        ("early", &["1 early"]),
        ("nobody", &["1 early", "62 needle"]),
    ];
    for (text, rows) in searches {
        browser.submit(&[("q", text)])?;
        browser.until_rows(&["Job", "Name"], rows)?;
    }
    browser.submit(&[("q", ""), ("user", "nobody")])?;
    browser.until_rows(&["Job", "Name"], ["62 needle"])
}

fn a_filter_is_removed_alone(browser: &Browser<'_>) -> Result<()> {
    browser.open(&format!("{SITE}/jobs?user=nobody&state=waiting&queue=all.q"))?;
    browser.follow("queue all.q ×", "Jobs")?;
    let query = browser.eval("location.search")?;
    ensure!(query == "?user=nobody&state=waiting", "{query}");
    browser.until_rows(&["Job"], [62])
}

/// A further job makes the page replace the table that has the focus.
fn a_refresh_keeps_the_focus(node: &Node, browser: &Browser<'_>) -> Result<()> {
    browser.eval(r#"document.querySelector('a[href="/jobs/62"]').focus()"#)?;
    node.sh(&as_user("nobody", &format!("{QSUB} -h true")))?;
    browser.until_rows(&["Job"], [62, 64])?;
    let focused = browser.eval("document.activeElement.getAttribute('href')")?;
    ensure!(focused == "/jobs/62", "{focused}");
    Ok(())
}

fn a_user_has_ended_jobs_beyond_the_last_thousand(node: &Node, browser: &Browser<'_>) -> Result<()> {
    let find_line = format!("grep :early: {ROOT}/accounting");
    node.until(&find_line, ":nobody:")?;
    node.sh(&format!(
        r#"{find_line} | awk -F: -v OFS=: '{{ $4 = "root"; for (job = 1001; job <= 2100; job++) {{ $6 = job; print }} }}' >lines
           cat lines >>{ROOT}/accounting"#
    ))?;
    browser.open(&format!("{SITE}/jobs?state=ended&page=19"))?;
    browser.until_shown(&["page 20 of 20", "These are the last 1000 that fit."])?;
    browser.until_rows(&["Job"], 1101..=1150)?;
    browser.submit(&[("user", "nobody")])?;
    browser.until_rows(&["Job", "User", "State"], ["1 nobody completed"])
}

#[test]
fn filters_and_searches_find_each_job() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    populate(node)?;
    let browser = Browser::start(node)?;
    a_queue_lists_the_jobs_that_it_counts(&browser)?;
    a_malformed_page_number_gives_the_first_page(&browser)?;
    a_search_finds_waiting_and_ended_jobs(&browser)?;
    a_filter_is_removed_alone(&browser)?;
    a_refresh_keeps_the_focus(node, &browser)?;
    a_user_has_ended_jobs_beyond_the_last_thousand(node, &browser)
}
