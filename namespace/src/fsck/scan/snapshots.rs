//! Checks the volumes, their snapshots, their edges, and the history with its index.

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
use crate::tree::replicated::volumes::Finder;

/// The search for hard links across an edge forgets its directories after this many links.
const LINKS_REMEMBERED: u64 = 4096;

/// What the snapshot records say about a volume.
#[derive(Debug, Default, PartialEq, Eq)]
struct Tally {
    newest: Option<SnapshotId>,
    visible: u32,
}

pub(super) fn check(state: &dyn Read, report: &mut Report, leftovers: &mut Report) -> Result<(), Error> {
    let mut deleted = BTreeSet::new();
    each(state, keys::DELETED_SNAPSHOTS, |key, value| {
        deleted.extend(record::<SnapshotRef>(report, key, value).map(|snapshot| snapshot.id));
        Ok(())
    })?;
    let last = find::<Counters>(state, keys::COUNTERS)?.readable().map(|counters| *counters.last_snapshot);
    let (mut known, mut tallies) = (deleted.clone(), BTreeMap::<Ino, Tally>::new());
    each(state, keys::SNAPSHOTS, |key, value| {
        let id = SnapshotId(keys::second(key).unwrap_or_default());
        let is_listed = deleted.contains(&id);
        let is_deleted =
            record::<Snapshot>(report, key, value).map_or(is_listed, |snapshot| snapshot.is_deleted);
        report.check(is_deleted || !is_listed, || format!("snapshot {id} is wrongly listed as deleted"));
        leftovers.check_needed(is_listed || !is_deleted, key, || {
            format!("snapshot {id} is deleted, and will never be pruned")
        });
        report.check_index(last.is_none_or(|last| id <= last), key, || {
            format!("snapshot {id} is ahead of its counter")
        });
        let tally = tallies.entry(ino_of(key)).or_default();
        (tally.newest, tally.visible) = (Some(id), tally.visible + u32::from(!is_deleted));
        known.insert(id);
        Ok(())
    })?;
    volumes(state, (report, leftovers), tallies)?;
    edges(state, report)?;
    history(state, report, &known)
}

fn volumes(
    state: &dyn Read,
    (report, leftovers): (&mut Report, &mut Report),
    mut tallies: BTreeMap<Ino, Tally>,
) -> Result<(), Error> {
    each(state, keys::VOLUMES, |key, value| {
        let (root, tally) = (ino_of(key), tallies.remove(&ino_of(key)).unwrap_or_default());
        let is_root = match inode(state, root)? {
            Found::Record(inode) => inode.kind == FileKind::Directory && *inode.is_volume,
            found => found.exists(),
        };
        report.check(is_root, || format!("volume {root} has no root directory"));
        if let Some(volume) = record::<Volume>(report, key, value) {
            leftovers.check_needed(
                tally == Tally { newest: volume.newest, visible: volume.snapshots },
                key,
                || format!("volume {root} disagrees with the records of its snapshots"),
            );
        }
        Ok(())
    })?;
    // A volume can be removed before its deleted snapshots are pruned.
    for (root, tally) in tallies {
        report.check(tally.visible == 0, || format!("volume {root} has snapshots, but does not exist"));
    }
    Ok(())
}

/// Finds the hard links that cross the edge of a volume. A change through the outer link could reach its snapshots.
fn edges(state: &dyn Read, report: &mut Report) -> Result<(), Error> {
    if !state.any(keys::VOLUMES)? {
        return Ok(());
    }
    let (mut finder, mut links) = (Finder::default(), 0);
    each(state, b"Y", |key, _| {
        links += 1;
        if links % LINKS_REMEMBERED == 0 {
            finder = Finder::default();
        }
        let (ino, parent) = (ino_of(key), Ino(keys::second(key).unwrap_or_default()));
        let roots = [finder.of(state, ino)?, finder.of_dir(state, parent)?];
        for root in roots.into_iter().flatten().filter(|_| roots[0] != roots[1]) {
            // The creation of a volume is still looking for such links.
            let is_ready = find::<Volume>(state, &keys::volume(root))?
                .readable()
                .is_some_and(|volume| volume.unchecked_from.is_none());
            report.check(!is_ready, || format!("file {ino} has links inside and outside of volume {root}"));
        }
        Ok(())
    })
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
        report.check_index(state.get(&keys::history_index(id, key))?.is_some(), history_key, || {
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
