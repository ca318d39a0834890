//! Checks the volumes, their snapshots, and the history with its index. No repair follows.

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{Ino, SnapshotId};
use wire::meta::FileKind;
use wire::meta::volume::SnapshotRef;

use super::layers::check_backing;
use super::{Found, Report, each, find, ino_of, inode, record};
use crate::error::Error;
use crate::store::layers::User;
use crate::store::records::Counters;
use crate::store::volumes::{Snapshot, Volume};
use crate::store::{Read, keys};
use crate::tree::replicated::history::{backing_of, decode_value, inode_of, is_versioned, predates};

/// What the snapshot records say about a volume.
#[derive(Debug, Default, PartialEq, Eq)]
struct Tally {
    newest: Option<SnapshotId>,
    visible: u32,
}

pub(super) fn check(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    let mut deleted = BTreeSet::new();
    each(state, keys::DELETED_SNAPSHOTS, |key, value| {
        deleted.extend(record::<SnapshotRef>(report, key, value).map(|snapshot| snapshot.id));
        Ok(())
    })?;
    let last = find::<Counters>(state, keys::COUNTERS)?.readable().map(|counters| *counters.last_snapshot);
    let (mut known, mut tallies) = (deleted.clone(), BTreeMap::<Ino, Tally>::new());
    each(state, b"s", |key, value| {
        let id = SnapshotId(keys::second(key).unwrap_or_default());
        let is_deleted = deleted.contains(&id);
        if let Some(snapshot) = record::<Snapshot>(report, key, value) {
            report.check(snapshot.is_deleted == is_deleted, || {
                format!("snapshot {id} disagrees with the list of deleted snapshots")
            });
        }
        report.check(last.is_none_or(|last| id <= last), || format!("snapshot {id} is ahead of its counter"));
        let tally = tallies.entry(ino_of(key)).or_default();
        (tally.newest, tally.visible) = (Some(id), tally.visible + u32::from(!is_deleted));
        known.insert(id);
        Ok(())
    })?;
    volumes(state, report, tallies)?;
    history(state, report, &known)
}

fn volumes(state: &dyn Read, report: &mut Report, mut tallies: BTreeMap<Ino, Tally>) -> Result<(), Error> {
    each(state, keys::VOLUMES, |key, value| {
        let (root, tally) = (ino_of(key), tallies.remove(&ino_of(key)).unwrap_or_default());
        let is_root = match inode(state, root)? {
            Found::Record(inode) => inode.kind == FileKind::Directory && *inode.is_volume,
            found => found.exists(),
        };
        report.check(is_root, || format!("volume {root} has no root directory"));
        if let Some(volume) = record::<Volume>(report, key, value) {
            report.check(tally == Tally { newest: volume.newest, visible: volume.snapshots }, || {
                format!("volume {root} disagrees with the records of its snapshots")
            });
        }
        Ok(())
    })?;
    // A volume can be removed before its deleted snapshots are pruned.
    for (root, tally) in tallies {
        report.check(tally.visible == 0, || format!("volume {root} has snapshots, but does not exist"));
    }
    Ok(())
}

/// `known` has the snapshots that may have history.
fn history(state: &dyn Read, report: &mut Report, known: &BTreeSet<SnapshotId>) -> Result<(), Error> {
    each(state, keys::HISTORY, |history_key, stored| {
        let name = history_key.escape_ascii();
        let Some((key, id)) = keys::split_history(history_key).filter(|(key, _)| is_versioned(key)) else {
            report.add_problem(format!("history {name}: the key is invalid"));
            return Ok(());
        };
        let belongs = known.contains(&id) && predates(inode_of(key), id);
        report.check(belongs, || format!("history {name}: belongs to no snapshot"));
        report.check(state.get(&keys::history_index(id, key))?.is_some(), || {
            format!("history {name}: is missing in the index")
        });
        match decode_value(history_key, stored).and_then(|value| backing_of(key, &value)) {
            Ok(backing) => check_backing(state, report, User::Snapshot(inode_of(key), id), backing)?,
            Err(error) => report.add_problem(error.to_string()),
        }
        Ok(())
    })?;
    each(state, b"u", |index_key, _| {
        let (id, key) = (SnapshotId(ino_of(index_key).0), keys::rest(index_key));
        report.check(state.get(&keys::history(key, id))?.is_some(), || {
            format!("snapshot {id} has lost its value of record {}", key.escape_ascii())
        });
        Ok(())
    })
}
