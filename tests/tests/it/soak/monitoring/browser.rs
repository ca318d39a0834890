//! The dashboard in a browser.

mod job_list;
mod job_pages;
mod old_figures;
mod usage;

use anyhow::{Result, ensure};
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{Fleet, LIMIT, ROOT};
use brickyard_tests::guests::{BLANK, as_user};
use brickyard_tests::hosts::Process;
use brickyard_tests::wait;
use rustix::process::Signal;

use crate::slow::monitoring::dashboard::PASSWORDS;

const SITE: &str = "http://127.0.0.1:7080";
const HOSTILE: &str = "<script>\"'&";
const QUEUES: &str = "[[queue]]\nname = 'main.q'\nhosts = ['node*']\nslots = 3\nsubordinates = ['idle.q']\n\
                      [[queue]]\nname = 'idle.q'\nhosts = ['node0']\nslots = 2\n";

/// Two masters, four jobs, a VM, a service, and an agent on one of the disk servers.
fn populate() -> Result<(Fleet, Process)> {
    let mut fleet = Fleet::for_vms(2, "", BLANK)?;
    fleet.start_masters(&[1], "")?;
    fleet.storage.admin(&["accept", "no_redundancy"])?.ok()?;
    let (node, disk_server) = (&fleet.nodes[0], fleet.storage.bricks[0].host().label());
    node.write(&format!("{ROOT}/config/queues.toml"), QUEUES)?;
    node.until("brickyard qstat -g c", "idle.q")?;
    let mut agent = fleet.nodes[1]
        .machine
        .process(&format!("agent --root {ROOT} --spool /srv/brickyard/other --host {disk_server}"));
    agent.spawn()?;
    node.sh("brickyard qsub -cwd -b y -N done -q main.q@node1 -sync y true")?;
    node.sh("brickyard vm run blank --memory 64M --name guest --host node1")?;
    node.until_running("guest", "node1")?;
    node.sh(&as_user("nobody", "brickyard qsub -cwd -b y -N sweep -q main.q@node1 -t 1-5 sleep 900"))?;
    node.sh("brickyard qsub -cwd -b y -N filler -q idle.q sleep 900")?;
    node.sh(r#"brickyard qsub -cwd -b y -h -N "<script>&amp" true; brickyard metric set "<script>\"'&" 42 --units '<b>'"#)?;
    node.sh("echo \"command = 'sleep 900'\nhosts = ['node0']\" > web.toml; brickyard service add web.toml")?;
    fleet.storage.bricks[1].kill9()?;
    Ok((fleet, agent))
}

/// The text of a chart's legend, which has the latest values.
fn until_legend(browser: &Browser<'_>, source: &str, title: &str, legend: &str) -> Result<()> {
    let figures = format!("[...document.querySelectorAll('figure[data-source=\"{source}\"]')]");
    let words = "[...figure.querySelectorAll('figcaption, th, td')].map(part => part.innerText)";
    let mut texts = serde_json::Value::Null;
    let found = wait::until_true(&format!("the chart {title} of {source} shows {legend:?}"), LIMIT, || {
        texts = browser.eval(&format!("{figures}.map(figure => {words}.join(' '))"))?;
        let mut all = texts.as_array().into_iter().flatten().filter_map(|text| text.as_str());
        Ok(all.any(|text| text.starts_with(title) && text.contains(legend)))
    });
    found.map_err(|error| error.context(texts.to_string()))
}

fn visit_all(browser: &Browser<'_>, disk_server: &str) -> Result<()> {
    browser.open(SITE)?;
    browser.until_shown(&[
        "Hosts up 3 of 3",
        "Jobs running 3",
        "Jobs waiting 4",
        "Bricks up 1 of 2",
        "The cluster needs attention: 1 problem",
        "Accepted: the namespace has 1 server",
        "systemctl restart --all 'brickyard-brick@*'",
        "node0 (active)",
        "Disk servers",
    ])?;
    until_legend(browser, "cluster", "Jobs", "running 3 waiting 4 subordinate 1")?;
    until_legend(browser, "cluster", "Free space", "iB")?;
    until_legend(browser, "disk-servers", "Network", "B/s")?;
    browser.follow("idle.q", "Queue idle.q")?;
    until_legend(browser, "queue:idle.q", "Jobs", "running 1 waiting 1 subordinate 0")?;
    browser.follow("Cluster", "Cluster")?;

    browser.follow("main.q", "Queue main.q")?;
    browser.until_shown(&[
        "Hosts 2",
        "Slots used 3 of 6",
        "Jobs running 2",
        "In subordinate queues 1",
        "Hosts by load",
        HOSTILE,
    ])?;
    ensure!(browser.eval("document.querySelectorAll('.map a[class^=heat]').length")? == 2);
    browser.follow(HOSTILE, "Queue main.q")?;
    browser.until_shown(&["node0 42 <b>", "node1 no value"])?;
    browser.follow("node0", "Host node0")?;
    browser.until_shown(&["State up", "filler root running", "There are no VMs."])?;
    until_legend(browser, "host:node0", HOSTILE, "value 42 <b>")?;
    browser.eval("(range.value = 86400, range.dispatchEvent(new Event('change')))")?;
    wait::until_true("the charts show a day", LIMIT, || {
        Ok(browser.eval("[...plots.values()].every(plot => plot.data[0][1] - plot.data[0][0] === 120)")?
            == true)
    })?;
    browser.eval("(range.value = 600, range.dispatchEvent(new Event('change')))")?;
    browser.follow("main.q", "Queue main.q")?;
    browser.follow("node1", "Host node1")?;
    browser.until_shown(&[
        "2.1 sweep nobody running",
        "2.2 sweep nobody running",
        "guest root running node1 1 ",
        "64 MiB",
        "MiB blank",
        "main.q 3 of 3",
    ])?;

    browser.follow("Jobs", "Jobs")?;
    browser.until_shown(&[
        "idle.q@node0",
        "2.3-5:1 sweep nobody waiting",
        "cannot run in main.q@node1 because",
        "4 <script>&amp root held",
        "held by the user",
    ])?;
    browser.follow("Usage", "Usage")?;
    browser.until_shown(&["nobody 2 2 3 0", "root 1 1 1 1"])?;
    browser.submit(&[("by", "group")])?;
    browser.until_shown(&["root 1 1 1 1", "qacct -g -d 30"])?;
    browser.follow("Storage", "Storage")?;
    browser.until_shown(&[
        "Bricks up 1 of 2",
        "Chains complete 0 of",
        " dead ",
        " alive ",
        "brick 0 serving",
        "brick 1 offline",
        ":7000 leader",
    ])?;
    browser.follow(disk_server, &format!("Host {disk_server}"))?;
    browser.until_shown(&["The host is in no queue.", "Bricks"])?;
    for (link, heading, text) in [
        ("Services", "Services", "web up 1 of 1 node0"),
        ("VMs", "Virtual machines", "guest root running"),
        ("blank", "Images", "blank root raw 1 MiB"),
    ] {
        browser.follow(link, heading)?;
        browser.until_shown(&[text])?;
    }
    browser.follow("Alerts 1", "Alerts")?;
    browser.until_shown(&["warning brick 1 on host", "brick_down:1"])?;
    browser.follow("Cluster", "Cluster")
}

fn visit_details(browser: &Browser<'_>) -> Result<()> {
    let has_whole_ticks = "[...plots].filter(([area]) => area.parentElement.dataset.series.includes('jobs_running'))\
                           .map(([, plot]) => plot.axes[1]._splits.every(Number.isInteger)).join()";
    until_legend(browser, "cluster", "Jobs", "running 3")?;
    ensure!(browser.eval(has_whole_ticks)? == "true");
    browser.follow("Jobs", "Jobs")?;
    browser.follow("4", "Job 4")?;
    browser.until_shown(&["State held", "held by the user", "Name <script>&amp"])?;
    browser.follow("Jobs", "Jobs")?;
    browser.follow("2.1", "Job 2.1")?;
    browser.until_shown(&["State running", "Hosts node1", "CPU time"])?;
    browser.follow("2", "Job 2")?;
    browser.until_shown(&["running 2 waiting 3", "cannot run in main.q@node1 because"])?;
    browser.follow("Jobs", "Jobs")?;
    browser.follow("ended", "Jobs")?;
    browser.until_shown(&["1 done root completed"])?;
    browser.follow("1", "Job 1")?;
    browser.until_shown(&["How it ended It exited with status 0."])?;
    browser.follow("VMs", "Virtual machines")?;
    browser.follow("guest", "VM guest")?;
    browser.until_shown(&["State running", "Memory 64 MiB", "Memory of QEMU", "Host node1"])
}

/// Each name would add an element `u` if it became markup.
fn names_stay_text(fleet: &Fleet, browser: &Browser<'_>) -> Result<()> {
    let node = &fleet.nodes[0];
    node.sh(&format!(
        "mkdir '<u>dir'; touch '<u>dir/a'; chown 4711 '<u>dir/a'; brickyard volume create '<u>dir'
         brickyard quota set '<u>dir' --files 9; brickyard snapshot create '<u>dir' first
         brickyard sbatch -H -J '<u>job' -D '<u>dir' --wrap true
         tail -n 1 {ROOT}/accounting | awk -F: -v OFS=: '{{ $4 = \"<u>user\"; $6 = 900; print }}' >line
         cat line >>{ROOT}/accounting"
    ))?;
    node.write("/srv/users", PASSWORDS)?;
    let options = format!("{} --listen 127.0.0.1:7081 --passwords /srv/users", fleet.credential());
    let mut dashboard = node.machine.process(&format!("dashboard --root {ROOT} {options}"));
    dashboard.start()?;
    let root = node.sh("stat -c %i '<u>dir'")?;
    for (page, texts) in [
        ("jobs/5", ["Name <u>job", "<u>dir/slurm-5.out"]),
        ("jobs/900", ["User <u>user", "State completed"]),
        ("jobs?state=ended", ["900 done <u>user", "1 done root"]),
        ("volumes", ["/work/<u>dir ready 1 off", "4711 0 B 1"]),
        (format!("volumes/{}", root.trim()).as_str(), ["Volume /work/<u>dir", "root manual"]),
    ] {
        browser.open(&format!("http://ann:secret@127.0.0.1:7081/{page}"))?;
        browser.until_shown(&texts)?;
        ensure!(browser.eval("document.querySelector('u') === null")? == true, "/{page}");
    }
    browser.open(SITE)?;
    node.sh("brickyard scancel 5")?;
    dashboard.stop()
}

/// No page is wider than the screen, and none has a script that a user has named.
fn check_layout(browser: &Browser<'_>) -> Result<()> {
    let pages = [
        "",
        "queues/main.q",
        "hosts",
        "hosts/node0",
        "jobs",
        "jobs?state=ended",
        "jobs/1",
        "jobs/2",
        "jobs/4",
        "vms/guest",
        "usage",
        "storage",
        "services",
        "vms",
        "images",
        "alerts",
    ];
    for (width, page) in [1400, 375].into_iter().flat_map(|width| pages.map(|page| (width, page))) {
        browser.resize(width)?;
        browser.open(&format!("{SITE}/{page}"))?;
        wait::until_true("the charts are drawn", LIMIT, || {
            Ok(browser.eval("document.querySelector('.plot:empty') === null")? == true)
        })?;
        let found = browser.eval("[document.documentElement.scrollWidth, document.scripts.length]")?;
        ensure!(
            found == serde_json::json!([width, 2]),
            "/{page} has this width and so many scripts: {found}"
        );
    }
    Ok(())
}

#[test]
fn the_pages_show_the_cluster_and_its_failures() -> Result<()> {
    let (fleet, _agent) = populate()?;
    let mut dashboard = fleet.start_dashboard(0, "")?;
    let browser = Browser::start(&fleet.nodes[0])?;
    visit_all(&browser, &fleet.storage.bricks[0].host().label())?;
    visit_details(&browser)?;
    check_layout(&browser)?;
    names_stay_text(&fleet, &browser)?;

    browser.open(SITE)?;
    fleet.nodes[0].sh("brickyard qdel 4")?;
    browser.until_shown(&["Jobs waiting 3"])?;
    fleet.nodes.iter().try_for_each(|node| node.master.signal(Signal::KILL))?;
    browser.until_shown(&["No master is active.", "Jobs running 3"])?;
    fleet.nodes[0].mount.signal(Signal::STOP)?;
    browser.until_shown(&["The mount is down: no answer", "Jobs running 3", "out of date"])?;
    browser.follow("Storage", "Storage")?;
    browser.until_shown(&["The mount is down", "Bricks up 1 of 2"])?;
    let console = browser.console()?;
    ensure!(console.is_empty(), "{console:#?}");
    fleet.nodes[0].mount.signal(Signal::CONT)?;
    dashboard.stop()?;
    browser.until_shown(&["The dashboard does not answer."])
}
