//! Somebody is told of a fault.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::{Fresh, LIMIT, MAILBOX};
use brickyard_tests::wait;

#[test]
fn root_gets_mail_about_a_dead_brick() -> Result<()> {
    let mut hosts = Fresh::installed(2, 0)?;
    hosts.until("server1", "brickyard brick list | grep server2", "/dev/loop")?;
    hosts.sh("server2", "systemctl stop brickyard-brick@disk1")?;
    hosts.until("server1", "brickyard alert list", "brick_down")?;
    // Either server's dashboard may send it.
    let mut mail = String::new();
    wait::until_true("a mail names the brick", LIMIT, || {
        let boxes = hosts.run_at_once(&["server1", "server2"], &format!("sleep 0.5; cat {MAILBOX}"))?;
        mail = boxes.iter().map(|done| done.text()).collect();
        Ok(mail.lines().any(|line| line.contains("on server2, /dev/loop") && line.contains("is down")))
    })?;
    ensure!(mail.lines().any(|line| line == "To: <root>"), "{mail}");
    Ok(())
}
