//! The steps for `--namespace-disk`.
//!
//! 1. While a server moves onto the disk, it is disabled, and the copy on the system disk counts until its identity file is
//!    deleted. The disk has its line in `/etc/fstab` by then.

use std::path::Path;

use anyhow::{Result, ensure};
use wire::id::ClusterId;

use super::disk::Disk;
use super::present::{NAMESPACE_DIR, Present};
use super::step::{self, Step};
use super::units;
use crate::dirs::namespace_dir::IDENTITY;

/// Where the disk is mounted while it gets the server's files.
const COPY: &str = "/run/brickyard-namespace";

/// Deletes the server's files on the system disk.
fn delete_original(disk: &Disk) -> [Step; 2] {
    let commands = [vec!["rm", "-f", "--"], vec!["find", NAMESPACE_DIR, "-mindepth", "1", "-delete"]];
    let identity = format!("{NAMESPACE_DIR}/{IDENTITY}");
    commands.map(|mut words| {
        words.extend((words[0] == "rm").then_some(&*identity));
        let disk = disk.clone();
        Step::command(words).unless(move || Ok(disk.is_mounted() || !Path::new(NAMESPACE_DIR).exists()))
    })
}

/// Mounts a disk that holds a namespace server, if the host has none. Returns what the host has then.
pub fn take_back(
    disk: &Disk,
    present: Present,
    cluster: Option<ClusterId>,
    is_dry_run: bool,
) -> Result<Present> {
    let Some(found) = disk.server.filter(|_| !disk.is_mounted()) else { return Ok(present) };
    let device = disk.source.display();
    ensure!(
        present.cluster.or(cluster).is_none_or(|cluster| cluster == found),
        "--namespace-disk {device}: it holds a namespace server of another cluster, {found}: give an empty device"
    );
    if present.namespace.is_some() {
        ensure!(
            !disk.is_unlisted,
            "--namespace-disk {device}: it holds a namespace server, and this host has another"
        );
        return Ok(present);
    }
    step::announce(&format!("{device} has a namespace server of the cluster {found}"), is_dry_run);
    let mut steps = Vec::from_iter(delete_original(disk).into_iter().filter(|_| !disk.is_unlisted));
    steps.extend(disk.steps());
    step::run(&steps, is_dry_run)?;
    Present::read()
}

/// Mounts the disk in the place of the server's directory. It moves a server that is there.
pub fn steps(disk: &Disk, has_server: bool) -> Vec<Step> {
    let mut steps = Vec::new();
    if has_server && !disk.is_mounted() {
        let device = disk.filesystem().display().to_string();
        steps.extend(disk.format());
        steps.extend([
            units::disable(units::NAMESPACE),
            Step::command(["mkdir", "-p", COPY]),
            Step::command(["mount", &device, COPY])
                .unless(|| Ok(step::output(["mountpoint", "-q", COPY]).is_ok())),
            Step::command(["find", COPY, "-mindepth", "1", "!", "-name", "lost+found", "-delete"]),
            Step::command(["cp", "-a", &format!("{NAMESPACE_DIR}/."), COPY]),
            Step::command(["umount", COPY]),
        ]);
        steps.extend(disk.list());
        steps.extend(delete_original(disk));
    }
    steps.extend(disk.steps());
    steps.push(Step::command(["chmod", "700", NAMESPACE_DIR]));
    steps
}
