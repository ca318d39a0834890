//! What the page of a job says about its limits, its earlier runs, and why it waits.

use anyhow::{Result, ensure};
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{Fleet, Node, ROOT};
use brickyard_tests::guests::as_user;

use super::SITE;

const QSUB: &str = "brickyard qsub -terse -cwd -b y";
const SBATCH: &str = "brickyard sbatch --parsable";

/// Job 1 is lost with node1, and runs again on node0.
fn fleet_with_a_lost_run() -> Result<Fleet> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[1])?;
    fleet.nodes[0].sh(&format!("{QSUB} -r y sleep 900"))?;
    fleet.nodes[0].until("brickyard qstat", " r ")?;
    fleet.nodes[1].crash()?;
    let settings = format!("{ROOT}/config/failover.toml");
    fleet.nodes[0].write(&settings, "host_timeout = '10s'\nlost_after = '10s'\n")?;
    fleet.nodes[0].until("brickyard qstat", " Rq ")?;
    fleet.nodes[0].write(&settings, "lost_after = '1h'\n")?;
    fleet.start_agents(&[0])?;
    Ok(fleet)
}

fn open_job(browser: &Browser<'_>, job: &str) -> Result<()> {
    browser.open(&format!("{SITE}/jobs/{job}"))
}

fn a_lost_run_is_listed(browser: &Browser<'_>) -> Result<()> {
    open_job(browser, "1")?;
    browser.until_shown(&["State running", "Hosts node0", "Earlier runs"])?;
    browser.until_rows(
        &["Job", "State", "Hosts", "How it ended"],
        ["1 host failed node1 Its host was lost or shut down."],
    )
}

fn an_end_names_its_limit(node: &Node, browser: &Browser<'_>) -> Result<()> {
    let busy = node.sh(&format!("{QSUB} -l h_cpu=2,h_rt=600 'while :; do :; done'"))?;
    open_job(browser, &busy)?;
    browser.until_shown(&[
        "How it ended It reached its limit h_cpu=2.",
        "Time limit 10 min",
        "Resources and limits h_cpu=2, h_rt=600",
    ])?;
    let limit = node.sh(&format!("brickyard sacct -n -X -j {busy} -o timelimit"))?;
    ensure!(limit.trim() == "00:10:00", "{limit}");

    let greedy = node.sh(&format!("{SBATCH} --mem 50M --wrap 'head -c 400M /dev/zero | tail'"))?;
    open_job(browser, &greedy)?;
    browser.until_shown(&["State out of memory", "How it ended It reached its memory limit of 50 MiB."])?;
    ensure!(browser.eval("document.body.innerText.includes('52428800')")? == false);
    Ok(())
}

/// The job does no I/O, so it is none of the largest consumers.
fn a_limit_on_io_is_shown(fleet: &Fleet, browser: &Browser<'_>) -> Result<()> {
    let job = fleet.nodes[0].sh(&as_user("nobody", &format!("{QSUB} sleep 900")))?;
    open_job(browser, &job)?;
    fleet.storage.admin(&["io", "limit", "--job", &job, "--operations", "1"])?.ok()?;
    browser.until_shown(&[
        "State running",
        "The administrator has limited the I/O of this job to 1 operation a second.",
    ])?;
    fleet.storage.admin(&["io", "unlimit", "--job", &job])?.ok()?;
    browser.until_equal("document.body.innerText.includes('has limited')", false)
}

fn a_task_is_found_by_its_name_in_sacct(node: &Node, browser: &Browser<'_>) -> Result<()> {
    let array = node.sh(&format!("{SBATCH} -a 1-2 --wrap true"))?;
    let task = format!("{array}_2");
    node.until(&format!("brickyard sacct -n -X -j {array} -o jobid"), &task)?;
    open_job(browser, &task)?;
    browser.until_shown(&[&format!("Job {array}.2"), "State completed"])
}

fn a_failed_dependency_is_no_hold(node: &Node, browser: &Browser<'_>) -> Result<()> {
    let first = node.sh(&format!("{SBATCH} -H --wrap true"))?;
    let second = node.sh(&format!("{SBATCH} -d afterok:{first} --wrap true"))?;
    open_job(browser, &second)?;
    browser.until_shown(&["State waiting for another job"])?;
    node.sh(&format!("brickyard scancel {first}"))?;
    browser.until_shown(&["State can never start", "can never start because of"])?;
    browser.follow("Jobs", "Jobs")?;
    browser.submit(&[("state", "can never start")])?;
    browser.until_rows(&["Job", "State"], [format!("{second} can never start")])
}

fn held_tasks_have_their_own_reason(node: &Node, browser: &Browser<'_>) -> Result<()> {
    node.sh(&format!("{QSUB} -t 1-4 sleep 900"))?;
    node.until("brickyard qstat -u '*' -s r | grep -c node0", "4")?;
    // The number of an array is followed by its tasks.
    let array = node.sh(&format!("{QSUB} -t 1-8 sleep 900 | cut -d . -f 1"))?;
    node.sh(&format!("brickyard qhold {array}.1-5"))?;
    open_job(browser, &array)?;
    browser.until_shown(&["held 5 waiting 3", "all its slots are in use"])?;
    browser.open(&format!("{SITE}/jobs?state=held"))?;
    browser.until_rows(
        &["Job", "Where, or why it waits"],
        [format!("{array}.1-5:1 held by the user (qrls releases it)")],
    )
}

fn a_long_name_fits_on_the_screen(node: &Node, browser: &Browser<'_>) -> Result<()> {
    let name = "n".repeat(200);
    let job = node.sh(&format!("{QSUB} -h -N {name} true"))?;
    for width in [1400, 375] {
        browser.resize(width)?;
        for page in ["jobs".to_owned(), format!("jobs?q={name}"), format!("jobs/{job}")] {
            browser.open(&format!("{SITE}/{page}"))?;
            browser.until_shown(&[&format!("{job} {name} root held")])?;
            let found = browser.eval("document.documentElement.scrollWidth")?;
            ensure!(found == width, "/{page} is {found} pixels wide on a screen of {width}");
        }
    }
    // On a phone, each fact has its own label and no other.
    browser.until_shown(&[&format!("Details Name {name} User root Group root")])?;
    let labels = "[...new Set([...document.querySelectorAll('.facts *')]
        .map(part => getComputedStyle(part, '::before').content))].join()";
    browser.until_equal(labels, "none")
}

#[test]
fn a_page_explains_what_has_happened_to_its_job() -> Result<()> {
    let fleet = fleet_with_a_lost_run()?;
    let _dashboard = fleet.start_dashboard(0, "")?;
    let node = &fleet.nodes[0];
    let browser = Browser::start(node)?;
    a_lost_run_is_listed(&browser)?;
    an_end_names_its_limit(node, &browser)?;
    a_limit_on_io_is_shown(&fleet, &browser)?;
    a_task_is_found_by_its_name_in_sacct(node, &browser)?;
    a_failed_dependency_is_no_hold(node, &browser)?;
    held_tasks_have_their_own_reason(node, &browser)?;
    a_long_name_fits_on_the_screen(node, &browser)
}
