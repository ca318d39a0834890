//! `./dev screenshots`: pictures of the dashboard, for people to look at.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{Fleet, LIMIT, Node, ROOT};
use brickyard_tests::guests::{BLANK, as_user};
use brickyard_tests::wait;

const SITE: &str = "http://127.0.0.1:7080";
/// An ended, a running and a waiting job. The other pages are found by their links.
const FIRST_PAGES: [&str; 4] = ["/", "/jobs/1", "/jobs/2", "/jobs/4"];
/// The time in which the charts get some values.
const RECORD_FOR: Duration = Duration::from_secs(120);

fn populate(node: &Node) -> Result<()> {
    node.sh("brickyard qsub -cwd -b y -N prepare -sync y dd if=/dev/zero of=input bs=1M count=32 conv=fsync
        mkdir -m 777 home
        brickyard volume create home
        brickyard quota set home --size 1G
        brickyard snapshot create home first
        echo 'cd ../home; while :; do touch $(seq 50); rm $(seq 50); sleep 0.2; done' >unpack.sh
        echo 'while :; do dd if=input of=output bs=1M count=8 conv=fsync status=none; sleep 1; done' >simulate.sh")?;
    node.sh(&as_user("nobody", "brickyard qsub -cwd -N unpack ../unpack.sh"))?;
    node.sh("brickyard qsub -cwd -N simulate simulate.sh
        brickyard qsub -cwd -b y -N report -hold_jid 3 true
        brickyard vm run blank --memory 64M --name guest
        printf \"command = 'sleep 3600'\" >web.toml
        brickyard service add web.toml")?;
    node.sh(&as_user("daemon", "brickyard qsub -cwd -b y -N sweep -t 1-1000 sleep 3600")).map(drop)
}

/// The same for all pages of a kind, such as those of the hosts.
fn kind_of(page: &str) -> String {
    page[1..].split_once('/').map_or(page.to_owned(), |(first, _)| format!("/{first}/"))
}

/// Saves one page of each kind, at the widths of a desk and of a phone.
fn save_pages(browser: &Browser<'_>, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let mut pages = Vec::from(FIRST_PAGES.map(str::to_owned));
    let mut kinds = BTreeSet::from(FIRST_PAGES.map(kind_of));
    while let Some(page) = pages.pop() {
        let name = if page == "/" { "first".to_owned() } else { page[1..].replace('/', "-") };
        for width in [1280, 375] {
            browser.resize(width)?;
            browser.open(&format!("{SITE}{page}"))?;
            wait::until_true("the charts are drawn", LIMIT, || {
                Ok(browser.eval("document.querySelector('.plot:empty') === null")? == true)
            })?;
            browser.screenshot(&dir.join(format!("{width}-{name}.png")))?;
        }
        let links: Vec<String> =
            serde_json::from_value(browser.eval("[...document.links].map(link => link.pathname)")?)?;
        pages.extend(links.into_iter().filter(|link| kinds.insert(kind_of(link))));
    }
    browser.open(SITE)
}

#[test]
#[ignore = "it only makes pictures: run `./dev screenshots`"]
fn every_page_with_3_hosts_and_with_200() -> Result<()> {
    let dir = PathBuf::from(std::env::var_os("BRICKYARD_SCREENSHOTS").context("run `./dev screenshots`")?);
    let mut fleet = Fleet::for_vms(3, "host_timeout = '30min'\nlost_after = '1h'", BLANK)?;
    let _dashboard = fleet.start_dashboard(0, "")?;
    populate(&fleet.nodes[0])?;
    std::thread::sleep(RECORD_FOR);
    fleet.storage.bricks[1].kill9()?;
    let node = &fleet.nodes[0];
    node.until("brickyard alert list", "brick_down")?;
    let browser = Browser::start(node)?;
    browser.open(SITE)?;
    browser.eval("sessionStorage.setItem('range', 600)")?;
    save_pages(&browser, &dir.join("3-hosts"))?;

    // These hosts have one heartbeat, and no agent.
    scheduler::synthetic::add_hosts(&node.machine.path(ROOT), 197)?;
    browser.until_shown(&["200 of 200"])?;
    save_pages(&browser, &dir.join("200-hosts"))?;

    node.write(&format!("{ROOT}/config/failover.toml"), "host_timeout = '20s'\nlost_after = '1h'")?;
    node.until("brickyard alert list", "host_down:node196")?;
    save_pages(&browser, &dir.join("200-hosts-down"))
}
