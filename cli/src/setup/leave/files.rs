//! The steps that clear this host's files for another `join`. The servers' files stay on their disks.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use store::dir::{NODE_DIR, REMOVED_PREFIX};

use crate::connect::joining::HOST_KEY;
use crate::dirs::brick_dir::BrickDir;
use crate::setup::present::{Brick, CLIENT_CREDENTIAL, NAMESPACE_DIR, Present, TOKEN_FILE};
use crate::setup::step::{Step, shell_line};
use crate::setup::units::{AGENT, DASHBOARD, MASTER, NODE};
use crate::setup::{disk, fstab};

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
    for brick in &present.bricks {
        steps.extend(move_brick(&brick_dir(brick))?);
    }
    steps.push(Step::command(["rm", "-f", CLIENT_CREDENTIAL]));
    if Path::new(NAMESPACE_DIR).exists() {
        let aside = format!("{NAMESPACE_DIR}.removed-{stamp}");
        let note = format!("{aside} has the cluster's private key: delete it before you give this host away");
        steps.push(Step::command(["mv", "-T", NAMESPACE_DIR, &aside]).says(note));
    }
    Ok(steps)
}

/// Moves the files of a brick into a subdirectory. The server's credential names that, and goes last.
fn move_brick(brick: &BrickDir) -> Result<[Step; 2]> {
    let node = brick.credential()?.map(|credential| credential.identity().node.to_string());
    let aside = brick.dir.join(format!("{REMOVED_PREFIX}{}", node.unwrap_or_default()));
    let entries = brick.dir.read_dir().and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let mut words: Vec<PathBuf> = vec!["mv".into(), "-t".into(), aside.clone()];
    for entry in entries.with_context(|| format!("cannot read {}", brick.dir.display()))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with(REMOVED_PREFIX) && ![NODE_DIR, "lost+found"].contains(&&*name) {
            words.push(entry.path());
        }
    }
    words.push(brick.dir.join(NODE_DIR));
    let note = format!("the files of the removed brick are in {}", aside.display());
    Ok([Step::command([Path::new("mkdir"), Path::new("-p"), &aside]), Step::command(words).says(note)])
}
