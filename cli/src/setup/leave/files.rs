//! The steps that clear this host's files for another `join`. The files of its bricks stay on their disks.

use std::path::Path;

use anyhow::Result;
use store::dir::{NODE_DIR, REMOVED_PREFIX};

use crate::connect::joining::HOST_KEY;
use crate::dirs::brick_dir::BrickDir;
use crate::dirs::namespace_dir;
use crate::setup::present::{CLIENT_CREDENTIAL, NAMESPACE_DIR, Present, SERVER_CREDENTIAL, TOKEN_FILE};
use crate::setup::step::Step;
use crate::setup::units::{AGENT, DASHBOARD, MASTER, NODE};
use crate::setup::{backups, fstab, identity};

/// The state of the agent and of the dashboard, which is valid only on its own host and in its own cluster.
const DAEMON_DIRS: [&str; 2] = ["/var/lib/brickyard/agent", "/var/lib/brickyard/alerts"];

fn stamp() -> String {
    jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string()
}

/// `is_forced` says that the cluster was not told. Its namespace server may then have the only copy of all names.
pub fn steps(present: &Present, is_forced: bool) -> Result<Vec<Step>> {
    let mut steps = Vec::from_iter(present.mount.iter().chain(&present.missing_disks).map(fstab::removal));
    let drop_ins = [NODE, AGENT, MASTER, DASHBOARD]
        .map(|daemon| format!("/etc/systemd/system/{}.d/setup.conf", daemon.unit));
    let own = drop_ins.iter().map(String::as_str).chain([TOKEN_FILE, HOST_KEY, identity::FILE]);
    steps.extend(own.filter(|file| Path::new(file).exists()).map(|file| Step::command(["rm", file])));
    steps.push(Step::command(["systemctl", "daemon-reload"]));
    steps.extend(set_daemon_dirs_aside());
    if !is_forced {
        steps.extend(delete_backups(present));
    }
    for brick in &present.bricks {
        steps.extend(move_brick(&brick.dir)?);
    }
    steps.push(Step::command(["rm", "-f", CLIENT_CREDENTIAL]));
    if Path::new(NAMESPACE_DIR).exists() {
        steps.extend(if is_forced { Vec::from(move_server()) } else { Vec::from(delete_state()) });
    }
    Ok(steps)
}

pub fn set_daemon_dirs_aside() -> impl Iterator<Item = Step> {
    let dirs = DAEMON_DIRS.into_iter().filter(|dir| Path::new(dir).exists());
    dirs.map(|dir| Step::command(["mv", "-T", dir, &format!("{dir}.removed-{}", stamp())]))
}

/// A `find` that runs a program on a server's entries, except for its credential, which goes last.
fn on_server_files(action: &[&str]) -> Step {
    let removed = format!("{}*", namespace_dir::REMOVED_PREFIX);
    let mut find = vec!["find", NAMESPACE_DIR, "-mindepth", "1", "-maxdepth", "1"];
    find.extend([&*removed, "server.cred", "lost+found"].into_iter().flat_map(|name| ["!", "-name", name]));
    Step::command([&find[..], &["-exec"], action, &["{}", "+"]].concat())
}

fn delete_state() -> [Step; 2] {
    [on_server_files(&["rm", "-rf"]), Step::command(["rm", "-f", SERVER_CREDENTIAL])]
}

/// The server can make a backup until it is stopped, so the steps do not depend on what exists now.
fn delete_backups(present: &Present) -> Vec<Step> {
    let dirs = present.bricks.iter().map(|brick| brick.dir.dir.join(backups::DIR));
    dirs.map(|dir| Step::command([Path::new("rm"), "-rf".as_ref(), &dir])).collect()
}

/// Deletes a namespace server that its cluster has removed, with its backups.
pub fn delete_server(present: &Present) -> Vec<Step> {
    delete_backups(present).into_iter().chain(delete_state()).collect()
}

/// Moves the files of the namespace server into a subdirectory, because its own may be a mount point.
fn move_server() -> [Step; 3] {
    let aside = format!("{NAMESPACE_DIR}/{}{}", namespace_dir::REMOVED_PREFIX, stamp());
    let note = format!(
        "{aside} has the cluster's private key, and so has {} on a disk: delete them before you give this host away",
        backups::DIR
    );
    let has_no_credential = || Ok(!Path::new(SERVER_CREDENTIAL).exists());
    [
        Step::command(["mkdir", "-p", &aside]),
        on_server_files(&["mv", "-t", &aside]),
        Step::command(["mv", "-t", &aside, SERVER_CREDENTIAL]).unless(has_no_credential).says(note),
    ]
}

/// Moves the files of a brick into a subdirectory. The server's credential names that, and goes last.
pub fn move_brick(brick: &BrickDir) -> Result<[Step; 3]> {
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
