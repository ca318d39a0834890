//! Which disk to use, and what to do with it. This writes nothing.
//!
//! 1. The node's own disk is found under any name, and is never partitioned again
//!    (`an_own_disk_is_found_under_any_name_and_never_partitioned_again`).
//! 2. A node that was installed gets a new disk only with the administrator's permission
//!    (`an_installed_node_waits_for_its_disk`).
//! 3. A wipe applies to the disk that has the stable name in `--disk`. Without such a name it applies to a machine's
//!    only disk, if no message has described another (`a_wipe_hits_only_the_disk_that_was_described`).

use std::fmt;

use super::disk::Record;
use super::scan::{Content, Found, Opened};
use crate::boot::protocol::Plan;
use crate::values::DiskName;

/// The first step that a disk needs. Each is followed by the later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Partition,
    WriteImage,
    Boot,
}

/// The installer waits for another disk, or for the administrator.
#[derive(Debug)]
pub struct Undecided {
    message: String,
    /// The disks that the message describes.
    pub described: Vec<DiskName>,
}

impl fmt::Display for Undecided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Undecided {}

fn own_record<'a>(found: &'a Found, plan: &Plan) -> Option<&'a Record> {
    found.record().filter(|record| record.cluster == plan.cluster && record.node == *plan.node)
}

/// Whether a disk has this node's data partition.
fn is_own(found: &Found, plan: &Plan) -> bool {
    own_record(found, plan).is_some_and(|record| record.table.is_some())
}

fn is_empty(found: &Found) -> bool {
    matches!(found.content(), Some(Content::Empty))
}

fn is_named(found: &Found, plan: &Plan) -> bool {
    plan.disk.as_ref().is_some_and(|name| found.has_name(name))
}

/// The disks that matter: all but the removable ones that have nothing to do with this node.
fn relevant<'a>(disks: &'a [Found], plan: &Plan) -> Vec<&'a Found> {
    let matters =
        |found: &&Found| found.is_fixed || is_named(found, plan) || own_record(found, plan).is_some();
    disks.iter().filter(matters).collect()
}

/// Whether a wipe without a stable name can mean only one disk.
fn is_beyond_doubt(disks: &[Found], plan: &Plan) -> bool {
    let [only] = relevant(disks, plan)[..] else { return false };
    match &plan.described[..] {
        [] => !plan.was_installed,
        [name] => only.has_name(name),
        _ => false,
    }
}

/// The disk and its step.
pub fn choose<'a>(disks: &'a [Found], plan: &Plan) -> Result<(&'a Opened, Step), Undecided> {
    let stop = |reason: &str| undecided(reason, disks, plan);
    let take =
        |found: &'a Found, step| found.opened.as_ref().map(|opened| (opened, step)).map_err(|_| stop(""));
    let those = |test: &dyn Fn(&Found) -> bool| disks.iter().filter(|found| test(found)).collect::<Vec<_>>();
    let is_stable = plan.disk.as_ref().is_some_and(DiskName::is_stable);
    let targets = those(&|found| if plan.disk.is_some() { is_named(found, plan) } else { found.is_fixed });
    let no_target = || match &plan.disk {
        Some(name) => stop(&format!("the node has no disk {name}")),
        None => stop("the node has no disk"),
    };
    if is_stable && targets.is_empty() {
        return Err(no_target());
    }
    let is_eligible = |found: &Found| !is_stable || is_named(found, plan);
    let mut own = those(&|found| is_own(found, plan) && is_eligible(found));
    // A wipe with a stable name moves the node to that disk.
    if own.is_empty() && !plan.wipe {
        own = those(&|found| is_own(found, plan));
    }
    match own[..] {
        [] => {}
        [only] => {
            let is_current =
                only.record().is_some_and(|record| record.image.as_ref() == Some(&plan.system.blake3));
            return take(only, if is_current { Step::Boot } else { Step::WriteImage });
        }
        _ => return Err(stop("several disks have this node's system")),
    }
    let may_wipe = plan.wipe && (is_stable || is_beyond_doubt(disks, plan));
    if plan.was_installed && !may_wipe {
        return Err(stop("waiting for the disk with this node's system, which is missing"));
    }
    if let Some(interrupted) =
        disks.iter().find(|found| own_record(found, plan).is_some() && is_eligible(found))
    {
        return take(interrupted, Step::Partition);
    }
    match targets[..] {
        [] => Err(no_target()),
        [first, ..] if targets.iter().all(|found| is_empty(found)) => take(first, Step::Partition),
        [only] if may_wipe => take(only, Step::Partition),
        [_, _, ..] if is_stable => Err(stop("the name in --disk fits several disks")),
        _ if plan.wipe => Err(stop("it is not certain which disk may be erased")),
        _ => Err(stop("")),
    }
}

/// Such as `/dev/sdb (3.6 TiB, WDC_WD40EFRX-68N, serial number WD-123; --disk WD-123) holds foreign data`.
fn describe(found: &Found, disks: &[Found], plan: &Plan) -> String {
    let size = found.opened.as_ref().map(|opened| files::units::size(opened.disk.size()));
    let serial = found.identity.serial.as_ref().map(|serial| format!("serial number {serial}"));
    let facts = [
        Some(size.unwrap_or_else(|_| "unknown size".to_owned())),
        found.identity.model.clone(),
        Some(serial.unwrap_or_else(|| "reports no serial number".to_owned())),
    ];
    let facts = facts.into_iter().flatten().collect::<Vec<_>>().join(", ");
    let name = found.stable_name(disks).map(|name| format!("; --disk {name}")).unwrap_or_default();
    let state = match found.opened.as_ref().map(|opened| &opened.content) {
        Err(error) => format!("is unusable: {error:#}"),
        Ok(Content::Empty) => "is empty".to_owned(),
        Ok(Content::Foreign) => "holds foreign data".to_owned(),
        Ok(Content::Recorded(record)) if record.cluster != plan.cluster => {
            "belongs to another cluster".to_owned()
        }
        Ok(Content::Recorded(record)) => format!("belongs to the node {}", record.node),
    };
    format!("{} ({facts}{name}) {state}", found.path.display())
}

/// The advice comes last, so that a message that is cut never has it without the descriptions.
fn undecided(reason: &str, disks: &[Found], plan: &Plan) -> Undecided {
    let (listed, set) = (relevant(disks, plan), format!("brickyard node set {}", plan.node));
    let described: Vec<_> = listed.iter().filter_map(|found| found.stable_name(disks)).collect();
    let advice = match (&listed[..], &described[..]) {
        _ if listed.iter().all(|found| found.opened.is_err()) => String::new(),
        _ if listed.iter().any(|found| is_own(found, plan)) => {
            format!("choose the disk to boot with: {set} --disk DISK")
        }
        ([only], [name]) if is_empty(only) && !plan.was_installed => {
            format!("to install on it: {set} --disk {name}")
        }
        ([_], [name]) => format!("to erase it and install on it: {set} --disk {name} --wipe"),
        _ if plan.was_installed => format!("to erase one and install on it: {set} --disk DISK --wipe"),
        _ => format!("choose one with: {set} --disk DISK, and add --wipe to erase it"),
    };
    let mut parts = vec![reason.to_owned()];
    parts.extend(listed.iter().map(|found| describe(found, disks, plan)));
    parts.push(advice);
    parts.retain(|part| !part.is_empty());
    Undecided { message: parts.join("; "), described }
}

#[cfg(test)]
pub(super) mod tests;
