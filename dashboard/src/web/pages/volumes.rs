//! Quotas and volumes, and the snapshots of one volume.

use super::note_problem;
use crate::format::{bytes, time};
use crate::volumes::{Inventory, Quota, ROWS_MAX, Snapshot, Volume, VolumeSnapshots};
use crate::web::page::{Block, Cell, Page, Text, row};
use health::Seen;

/// A usage with a bar for its limit.
fn against(used: u64, limit: Option<u64>, show: fn(u64) -> String) -> Text {
    let Some(limit) = limit else { return show(used).into() };
    let text = format!("{} of {}", show(used), show(limit));
    Text::with_meter(Text::styled(text, if used >= limit { "bad" } else { "" }), used, limit)
}

fn quota_row(quota: &Quota) -> Vec<Cell> {
    row![
        &quota.subject,
        against(quota.bytes, quota.bytes_max, bytes),
        against(quota.files, quota.files_max, |files| files.to_string())
    ]
}

fn volume_row(volume: &Volume) -> Vec<Cell> {
    let state =
        if volume.is_ready { Text::styled("ready", "good") } else { Text::styled("incomplete", "bad") };
    let link = Text::link(&volume.path, format!("/volumes/{}", volume.root));
    row![link, state, volume.snapshots, &volume.schedule]
}

fn note_if_shortened(rows: usize, command: &str, page: &mut Page) {
    if rows >= ROWS_MAX {
        let note =
            format!("The first {ROWS_MAX} are shown. The command brickyard {command} list shows more.");
        page.blocks.push(Block::Note(note.into()));
    }
}

pub(in crate::web) fn blank() -> Page {
    Page::new("Volumes", "Volumes and quotas")
}

pub(in crate::web) fn all(seen: &Seen<Inventory>) -> Page {
    let mut page = blank();
    note_problem("The volumes and quotas cannot be read", seen, &mut page);
    let Some(Inventory { directories, users, volumes }) = seen.any() else { return page };
    page.heading("Volumes");
    let head = &["Volume", "State", "Snapshots", "Schedule"];
    page.table(head, volumes.iter().map(volume_row), "There are no volumes.");
    note_if_shortened(volumes.len(), "volume", &mut page);
    page.heading("Quotas of directories");
    let head = &["Directory", "Used", "Files and directories"];
    page.table(head, directories.iter().map(quota_row), "No directory has a limit.");
    note_if_shortened(directories.len(), "quota", &mut page);
    page.heading("Usage and quotas of users");
    page.table(&["User", "Used", "Files and directories"], users.iter().map(quota_row), "No user has files.");
    note_if_shortened(users.len(), "quota", &mut page);
    page.with_note("The fullest quotas come first. A size counts one replica.")
}

pub(in crate::web) fn one(seen: &Seen<Option<VolumeSnapshots>>) -> Page {
    let mut page = Page::new("Volumes", "Volume");
    note_problem("The snapshots cannot be read", seen, &mut page);
    let Some(found) = seen.any() else { return page };
    let Some(VolumeSnapshots { volume, snapshots }) = found else {
        return Page::missing("There is no such volume.");
    };
    page.title = format!("Volume {}", volume.path);
    page.blocks.push(Block::Tiles(vec![
        ("Snapshots", snapshots.len().into()),
        ("Schedule", volume.schedule.as_str().into()),
    ]));
    let line = |snapshot: &Snapshot| {
        let Snapshot { name, taken_s, user, kind, changed_bytes, holds } = snapshot;
        row![name, time(*taken_s), user, kind, bytes(*changed_bytes), holds.join(", ")]
    };
    let head = &["Name", "Taken", "User", "Kind", "Changed afterwards", "Holds"];
    page.table(head, snapshots.iter().map(line), "There are no snapshots.");
    page
}
