//! Decides whether the files that a crash has left are old, new or visibly short.
//!
//! A change that may be lost counts as one that has not ended. [`judge`] then checks a read of each file.
//!
//! 1. Every word was written there, or lies in a hole. A size never covers lost data
//!    (`tests::a_file_may_be_short_but_has_no_zeros_for_lost_data`).
//! 2. A truncation survives, and so does every change before an `fsync` of any process
//!    (`tests::changes_before_a_sync_survive`).
//! 3. If a rename survives, so does every earlier change of its file (`tests::a_surviving_rename_has_its_data`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::history::{Action, Extent, History, NEVER, Operation, now};
use super::judge;
use super::worker::{KEPT, NAMES};

/// A file after the crash.
#[derive(Debug, Clone, Default)]
struct Survivor {
    names: BTreeSet<String>,
    content: Vec<Extent>,
}

/// Reads the workers' directory, and judges it. `crashed` is a time just before the first process was killed.
pub fn check(history: &History, crashed: u64, dir: &Path) -> Result<()> {
    let (begun, mut files) = (now(), BTreeMap::<u64, Survivor>::new());
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let file = files.entry(entry.metadata()?.ino()).or_default();
        if file.names.is_empty() {
            let bytes = fs::read(entry.path()).with_context(|| entry.path().display().to_string())?;
            file.content = Extent::all_of(&bytes)?;
        }
        file.names.insert(entry.file_name().to_string_lossy().into_owned());
    }
    for name in NAMES {
        ensure!(files.values().any(|file| file.names.contains(name)), "{name} is missing");
    }
    check_survivors(&until(history, crashed), &files, (begun, now()))
}

/// The history with no promise from an operation that ended after the crash.
pub fn until(history: &History, crashed: u64) -> History {
    let cut = |operation: &Operation| Operation {
        ended: if operation.ended < crashed { operation.ended } else { NEVER },
        ..operation.clone()
    };
    history.operations().map(cut).collect()
}

fn check_survivors(
    history: &History,
    files: &BTreeMap<u64, Survivor>,
    (begun, ended): (u64, u64),
) -> Result<()> {
    for (ino, file) in files.iter().filter(|(ino, _)| !history.files.contains_key(ino)) {
        ensure!(file.content.is_empty(), "no worker has written to inode {ino}: {file:?}");
    }
    for (ino, operations) in &history.files {
        let Some(file) = files.get(ino) else {
            let is_synced = operations.iter().any(|sync| sync.action == Action::Sync && sync.ended != NEVER);
            ensure!(!is_synced, "inode {ino} was synced, and is missing");
            continue;
        };
        let action = Action::Read(0, file.content.iter().map(|extent| extent.len).sum::<u64>() + 1);
        let read = Operation { id: 0, file: *ino, action, begun, ended, seen: file.content.clone() };
        let history = changes_at_risk(operations, file).chain([read]).collect();
        judge::check_reads(&history).with_context(|| format!("{:?} after the crash", file.names))?;
    }
    Ok(())
}

/// The changes of a file. Those that the crash may have undone never end.
fn changes_at_risk(operations: &[Operation], file: &Survivor) -> impl Iterator<Item = Operation> {
    let is_barrier = |operation: &&Operation| match operation.action {
        _ if operation.ended == NEVER => false,
        Action::Sync => true,
        Action::Publish(KEPT) => file.names.contains(&format!("kept.{}", operation.id)),
        Action::Publish(_) => NAMES.iter().any(|name| file.names.contains(*name)),
        _ => false,
    };
    let durable = operations.iter().filter(is_barrier).map(|barrier| barrier.begun).max().unwrap_or(0);
    operations.iter().filter_map(move |operation| match operation.action {
        Action::Write(..) | Action::Append(_) if operation.ended >= durable => {
            Some(Operation { ended: NEVER, ..operation.clone() })
        }
        Action::Create | Action::Truncate(_) | Action::Write(..) | Action::Append(_) => {
            Some(operation.clone())
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a file may have this name and these extents after the actions, which have the ids 1, 2 and so on.
    fn is_right(actions: &[Action], name: &str, content: &[(u64, u64)]) -> bool {
        let operation = |(id, action): (u64, &Action)| Operation {
            id,
            file: 1,
            action: *action,
            begun: id * 10,
            ended: id * 10 + 1,
            seen: Vec::new(),
        };
        let history = (0..).zip([Action::Create].iter().chain(actions)).map(operation).collect();
        let content = content.iter().map(|&(id, len)| Extent { id, index: 0, len }).collect();
        let file = Survivor { names: BTreeSet::from([name.to_owned()]), content };
        check_survivors(&history, &BTreeMap::from([(1, file)]), (1000, 1001)).is_ok()
    }

    #[test]
    fn a_file_may_be_short_but_has_no_zeros_for_lost_data() {
        let actions = [Action::Write(0, 4), Action::Append(4)];
        assert!([&[][..], &[(1, 4)], &[(1, 4), (2, 4)]].iter().all(|left| is_right(&actions, "file", left)));
        assert!(
            [&[(0, 8)][..], &[(1, 4), (0, 4)], &[(0, 4), (2, 4)]]
                .iter()
                .all(|left| !is_right(&actions, "file", left))
        );
    }

    #[test]
    fn changes_before_a_sync_survive() {
        let actions = [Action::Write(0, 4), Action::Sync, Action::Write(0, 4)];
        assert!(is_right(&actions, "file", &[(1, 4)]) && is_right(&actions, "file", &[(3, 4)]));
        assert!(!is_right(&actions, "file", &[]) && !is_right(&actions, "file", &[(1, 2)]));
        assert!(!is_right(&[Action::Write(0, 4), Action::Sync, Action::Truncate(0)], "file", &[(1, 4)]));
    }

    #[test]
    fn a_surviving_rename_has_its_data() {
        for (index, name) in [(0, NAMES[0]), (KEPT, "kept.2")] {
            let actions = [Action::Write(0, 4), Action::Publish(index)];
            assert!(is_right(&actions, name, &[(1, 4)]) && is_right(&actions, "file", &[]));
            assert!(!is_right(&actions, name, &[]));
        }
    }
}
