//! What the pages show while a master, a brick or the namespace has failed.

use anyhow::{Result, bail, ensure};
use brickyard_tests::HostCluster;
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{Fleet, Node};
use brickyard_tests::hosts::Process;
use rustix::process::Signal;

use super::SITE;
use crate::slow::monitoring::first_page::HEALTHY;

const PAUSED: &str = "A table is out of date while you select text in it.";
const WHOLE: &str = "healthy: every chain has all its copies";
const ARE_TILES_GREY: &str =
    "getComputedStyle(document.querySelector('.tiles')).filter.includes('grayscale')";

fn has_text(text: &str) -> String {
    format!("document.body.innerText.includes({text:?})")
}

/// Job 1 ends while no master can record that.
fn a_running_job_is_marked_as_old(node: &Node, browser: &Browser<'_>, master: &mut Process) -> Result<()> {
    node.sh("brickyard qsub -cwd -b y 'touch begun; until [ -e go ]; do sleep 0.1; done'")?;
    node.until("ls", "begun")?;
    browser.open(&format!("{SITE}/jobs/1"))?;
    browser.until_shown(&["State running Waited", "Run time"])?;
    ensure!(browser.eval(ARE_TILES_GREY)? == false);

    master.kill9()?;
    node.sh("touch go")?;
    browser.until_shown(&["No master is active.", "State running (old)"])?;
    ensure!(browser.eval(&has_text("Run time"))? == false);
    ensure!(browser.eval(ARE_TILES_GREY)? == true);
    browser.follow("Jobs", "Jobs")?;
    browser.until_rows(&["Job", "State"], ["1 running (old)"])?;

    browser.follow("1", "Job 1")?;
    master.spawn()?;
    browser.until_shown(&["State completed", "Run time", HEALTHY])?;
    browser.until_equal(ARE_TILES_GREY, false)
}

fn a_hung_master_is_a_problem(node: &Node, browser: &Browser<'_>, master: &mut Process) -> Result<()> {
    browser.follow("Cluster", "Cluster")?;
    master.signal(Signal::STOP)?;
    browser.until_shown(&[
        "Something does not work",
        "The master hangs. Waiting jobs do not start",
        "the master on node1 hangs",
        "Run on node1: systemctl restart brickyard-master",
    ])?;
    node.until("brickyard health scheduler", "CRITICAL - the master on node1 hangs")?;
    master.kill9()?;
    master.spawn()?;
    browser.until_shown(&[HEALTHY])
}

/// Kills the second brick and the master.
fn a_selection_pauses_only_its_table(
    browser: &Browser<'_>,
    brick: &mut Process,
    master: &mut Process,
) -> Result<()> {
    browser.follow("Storage", "Storage")?;
    browser.until_rows(&["Brick", "State"], ["0 alive", "1 alive"])?;
    browser.eval("getSelection().selectAllChildren(document.querySelectorAll('td[data-label=State]')[1])")?;
    brick.kill9()?;
    master.kill9()?;
    browser.until_shown(&["Something does not work", "No master is active.", "Bricks up 1 of 2", PAUSED])?;
    ensure!(browser.eval("getSelection().toString().trim()")? == "alive");

    browser.eval("getSelection().removeAllRanges()")?;
    browser.until_rows(&["Brick", "State"], ["0 alive", "1 dead"])?;
    browser.until_equal(&has_text(PAUSED), false)
}

#[test]
fn no_page_hides_a_dead_or_hung_master() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    fleet.start_masters(&[1], "")?;
    fleet.start_agents(&[0])?;
    fleet.storage.admin(&["accept", "no_redundancy"])?.ok()?;
    let _dashboard = fleet.start_dashboard(0, "")?;
    let [node, server] = &mut fleet.nodes[..] else { bail!("the fleet has two machines") };
    let browser = Browser::start(node)?;
    a_running_job_is_marked_as_old(node, &browser, &mut server.master)?;
    a_hung_master_is_a_problem(node, &browser, &mut server.master)?;
    a_selection_pauses_only_its_table(&browser, &mut fleet.storage.bricks[1], &mut server.master)
}

fn a_hung_brick_is_to_be_restarted(browser: &Browser<'_>, brick: &Process) -> Result<()> {
    browser.open(SITE)?;
    browser.until_shown(&[HEALTHY])?;
    brick.signal(Signal::STOP)?;
    let host = brick.host().label();
    browser.until_shown(&[
        &format!("brick 1 on {host}"),
        &format!("Restart the brick. Run on {host}: systemctl restart --all 'brickyard-brick@*'"),
    ])?;
    browser.follow("Storage", "Storage")?;
    browser.until_shown(&["brick 0 serving", "brick 1 offline"])?;
    brick.signal(Signal::CONT)
}

fn the_command_names_the_dead_servers(browser: &Browser<'_>, dead: &[Process]) -> Result<()> {
    let mut addresses = Vec::from_iter(dead.iter().map(|server| server.host().address().to_string()));
    addresses.sort();
    let hosts = addresses.join(" ");
    browser.follow("Cluster", "Cluster")?;
    browser.until_shown(&[
        "the namespace is down: no quorum, 1 of 3 servers answer",
        &format!(r#"for host in {hosts}; do ssh "root@$host" 'systemctl restart brickyard-namespace'; done"#),
    ])
}

#[test]
fn failed_storage_has_old_figures_and_commands() -> Result<()> {
    let mut fleet = Fleet::on(HostCluster::prepare_with_three_servers(Fleet::SHAPE)?, &["ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.storage.admin(&["accept", "no_redundancy"])?.ok()?;
    let _dashboard = fleet.start_dashboard(0, "")?;
    let browser = Browser::start(&fleet.nodes[0])?;
    a_hung_brick_is_to_be_restarted(&browser, &fleet.storage.bricks[1])?;
    browser.until_shown(&[WHOLE, "Bricks up 2 of 2"])?;
    browser.until_equal(ARE_TILES_GREY, false)?;

    fleet.storage.members.iter_mut().try_for_each(Process::kill9)?;
    browser.until_shown(&[
        "Something does not work",
        "The namespace is down",
        "What is shown of it is",
        "Bricks up 2 of 2",
    ])?;
    ensure!(browser.eval(ARE_TILES_GREY)? == true);
    ensure!(browser.eval(&has_text("healthy"))? == false);
    the_command_names_the_dead_servers(&browser, &fleet.storage.members)
}
