//! The commands that the dashboard's first page gives for problems.

use anyhow::{Context, Result, ensure};
use brickyard_tests::browser::Browser;
use brickyard_tests::fleet::{ALERTS, Fleet, LIMIT, Node, ROOT, WORK};
use brickyard_tests::guests::BLANK;
use brickyard_tests::wait;
use rustix::process::Signal;
use serde_json::json;

use crate::slow::monitoring::first_page::{BUSY_JOB, HEALTHY, RULES, SITE, SUBMIT_BUSY_JOB, create_queue};

/// An administrator with a browser and a shell.
struct Desk<'a> {
    browser: Browser<'a>,
    node: &'a Node,
}

impl Desk<'_> {
    /// Waits for an alert, and returns the command in the card that has `message`. It must contain `verb`.
    fn command_for(&self, alert: &str, message: &str, verb: &str) -> Result<String> {
        self.node.until("brickyard alert list", alert)?;
        let script = format!(
            "[...document.querySelectorAll('.problem')].find(card => card.innerText.includes({}))
                ?.querySelector('code').innerText ?? ''",
            json!(message)
        );
        let command = wait::until(&format!("the card for {message:?} has {verb:?}"), LIMIT, || {
            let command = self.browser.eval(&script)?.as_str().context("no text")?.to_owned();
            Ok(command.contains(verb).then_some(command))
        })?;
        self.node.until(&format!("curl -s {SITE}/alerts"), &command)?;
        Ok(command)
    }

    fn until_mended(&self) -> Result<()> {
        self.node.until("brickyard alert list", "No alert is active.")?;
        self.browser.until_shown(&[HEALTHY])
    }

    fn mend(&self, alert: &str, message: &str, verb: &str) -> Result<()> {
        self.node.sh(&self.command_for(alert, message, verb)?)?;
        self.until_mended()
    }
}

/// A job, a metric and a destination's error have names that look like HTML.
fn names_stay_text(Desk { browser, node }: &Desk<'_>) -> Result<()> {
    node.sh(&format!(r#"sed -i "1i commands = ['echo \"<img src=x>\"; exit 1']" {ALERTS}/alerts.toml"#))?;
    node.until(&format!("curl -s {SITE}/alerts | grep -c 'no messages are sent'"), "0")?;
    node.sh(r#"brickyard metric set '<script>"x"' 9"#)?;
    browser.until_shown(&[
        "Something does not work: 2 problems",
        r#"<script>"x" on node0 is 9, above 5"#,
        "<img src=x>",
        &format!("brickyard alert test --alerts {ALERTS}"),
    ])?;
    browser.eval("getSelection().selectAllChildren(document.querySelector('.problem code'))")?;
    node.sh(BUSY_JOB)?;
    node.sh(SUBMIT_BUSY_JOB)?;
    browser.until_shown(&["Largest consumers", "<script>busy root", "Mean latency"])?;
    ensure!(browser.eval("getSelection().toString().trim()")? == "brickyard metric list");
    ensure!(browser.eval("document.querySelectorAll('main script, main img').length")? == 0);
    let titles =
        "[...document.querySelectorAll('figcaption')].map(caption => caption.firstChild.data.trim())";
    ensure!(browser.eval(titles)? == json!(["Jobs", "Load", "CPU", "Free space"]));
    let console = browser.console()?;
    ensure!(console.is_empty(), "{console:#?}");
    Ok(())
}

#[test]
fn the_commands_on_the_page_end_their_alerts() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    fleet.nodes[0].sh(&format!(
        "mkdir -p {ROOT}/config /srv/brickyard/namespace
         cp {} /srv/brickyard/namespace/admin.cred
         echo \"host_timeout = '10s'\" >{ROOT}/config/failover.toml",
        fleet.storage.admin_credential().display()
    ))?;
    fleet.nodes[1].machine.shell("systemctl start brickyard-master")?;
    fleet.nodes[0].until("brickyard master status --json", "\"term\"")?;
    fleet.nodes[0].configure_vms("")?;
    fleet.nodes[1].machine.shell("systemctl start brickyard-agent")?;
    fleet.start_agents(&[0])?;
    let _dashboard = fleet.start_dashboard(0, RULES)?;
    let (viewers, servers) = fleet.nodes.split_at_mut(1);
    let node = &viewers[0];
    let server = &mut servers[0].machine;
    create_queue(node)?;
    node.import(BLANK)?;
    let desk = Desk { browser: Browser::start(node)?, node };
    desk.browser.open(SITE)?;
    desk.browser.until_shown(&["only node1 has a master", "brickyard accept", "Hosts up 2 of 2"])?;
    node.sh("brickyard accept no_redundancy")?;
    desk.until_mended()?;

    node.sh("brickyard brick background pause")?;
    desk.mend("background_paused", "background work is paused", "resume")?;

    node.sh("touch broken; brickyard qsub -cwd -b y -q main.q@node0 true")?;
    node.until("brickyard alert list", "queue_error")?;
    node.sh("rm broken")?;
    desk.mend("queue_error:main.q@node0", "is in error state", "qmod")?;

    let service = format!(
        "command = 'while test -e {WORK}/ready; do sleep 0.2; done'\nhosts = ['node0']\n[restart]\nlimit = 1\nretry = '1h'\n"
    );
    node.write(&format!("{WORK}/web.toml"), &service)?;
    node.sh("touch ready; brickyard service add web.toml; rm ready")?;
    node.until("brickyard service list --json", "\"state\":\"failed\"")?;
    node.sh("touch ready")?;
    desk.mend("service_down:web", "the service web is down", "service start")?;

    node.sh("brickyard vm run blank --name guest --memory 64M --network none --host node0")?;
    node.until_running("guest", "node0")?;
    node.sh(&format!("kill -KILL {}", node.qemus()?.concat()))?;
    desk.mend("vm_failed:guest", "the VM guest of root has failed", "vm start")?;
    node.until_running("guest", "node0")?;

    server.services()["brickyard-agent"].signal(Signal::STOP)?;
    let command = desk.command_for("host_down:node1", "the host node1 is down", "systemctl restart")?;
    desk.browser.until_shown(&["The cluster needs attention: 1 problem", "Run on node1:"])?;
    server.shell(&command)?;
    desk.until_mended()?;

    server.shell("systemctl stop brickyard-master")?;
    server.shell(&desk.command_for("master_down", "no master is active", "systemctl")?)?;
    desk.until_mended()?;

    names_stay_text(&desk)
}
