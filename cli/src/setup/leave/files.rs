//! The steps that clear this host's files for another `join`. The servers' files stay on their disks.

use std::path::Path;

use anyhow::Result;
use store::dir::{NODE_DIR, REMOVED_PREFIX};

use crate::connect::joining::HOST_KEY;
use crate::dirs::brick_dir::BrickDir;
use crate::setup::present::{Brick, CLIENT_CREDENTIAL, NAMESPACE_DIR, Present, TOKEN_FILE};
use crate::setup::step::{Step, shell_line};
use crate::setup::units::{AGENT, DASHBOARD, MASTER, NODE};
use crate::setup::{disk, fstab};

/// The state of the agent and of the dashboard, which is valid only in its own cluster.
const DAEMON_DIRS: [&str; 2] = ["/var/lib/brickyard/agent", "/var/lib/brickyard/alerts"];

pub fn brick_dir(brick: &Brick) -> BrickDir {
    BrickDir { dir: Path::new(disk::ROOT).join(&brick.name), brick: None }
}

pub fn steps(present: &Present) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    if let Some(line) = present.mount.clone() {
        let shown =
            shell_line(["sed", "-i", &format!(r"\| {} brickyard |d", line.target.display()), "/etc/fstab"]);
        steps.push(Step::call(shown, move || fstab::remove(&line.target)));
    }
    let drop_ins = [NODE, AGENT, MASTER, DASHBOARD]
        .map(|daemon| format!("/etc/systemd/system/{}.d/setup.conf", daemon.unit));
    let own = drop_ins.iter().map(String::as_str).chain([TOKEN_FILE, HOST_KEY]);
    steps.extend(own.filter(|file| Path::new(file).exists()).map(|file| Step::command(["rm", file])));
    steps.push(Step::command(["systemctl", "daemon-reload"]));
    let stamp = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
    for dir in DAEMON_DIRS.into_iter().filter(|dir| Path::new(dir).exists()) {
        steps.push(Step::command(["mv", "-T", dir, &format!("{dir}.removed-{stamp}")]));
    }
    for brick in &present.bricks {
        steps.extend(move_brick(&brick_dir(brick))?);
    }
    steps.push(Step::command(["rm", "-f", CLIENT_CREDENTIAL]));
    if Path::new(NAMESPACE_DIR).exists() {
        let aside = format!("{NAMESPACE_DIR}.removed-{stamp}");
        let note = format!(
            "{aside} has the cluster's private key, and so has namespace-backups on a disk: delete them before you give \
             this host away"
        );
        steps.push(Step::command(["mv", "-T", NAMESPACE_DIR, &aside]).says(note));
    }
    Ok(steps)
}

/// Moves the files of a brick into a subdirectory. The server's credential names that, and goes last.
fn move_brick(brick: &BrickDir) -> Result<[Step; 3]> {
    let node = brick.credential()?.map(|credential| credential.identity().node.to_string());
    let dir = brick.dir.display().to_string();
    let aside = format!("{dir}/{REMOVED_PREFIX}{}", node.unwrap_or_default());
    // The brick server creates files until it has stopped, so `find` lists them only then.
    let removed = format!("{REMOVED_PREFIX}*");
    let mut find = vec!["find", &dir, "-mindepth", "1", "-maxdepth", "1"];
    find.extend([&*removed, NODE_DIR, "lost+found"].into_iter().flat_map(|name| ["!", "-name", name]));
    find.extend(["-exec", "mv", "-t", &aside, "{}", "+"]);
    let note = format!("the files of the removed brick are in {aside}");
    Ok([
        Step::command(["mkdir", "-p", &aside]),
        Step::command(find),
        Step::command(["mv", "-t", &aside, &format!("{dir}/{NODE_DIR}")]).says(note),
    ])
}
