//! `brickyard snapshot list FILE --versions`: the snapshots in which a file differs from the snapshot before.
//!
//! It reads through the mount, so a user learns only what the snapshots' permissions allow
//! (`the_versions_of_a_file_are_listed`).

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use files::units;
use fs_client::volume::Volume;
use serde_json::{Value, json};
use trees::compare::have_same_content;
use wire::meta::volume::SnapshotInfo;

use super::paths::{self, Found};
use super::taken;
use crate::term::show::{self, Table};
use crate::user::volume::shown;

/// Each lookup in a snapshot waits for the namespace, so several run at once.
const LOOKUP_THREADS: usize = 8;
/// A snapshot hides these bits of a mode.
const SET_ID_BITS: u32 = 0o6000;

struct Version<'a> {
    snapshot: &'a SnapshotInfo,
    meta: Metadata,
}

pub(super) fn list(path: &Path, json: bool) -> Result<()> {
    let (volume, below) = paths::locate(path)?;
    let snapshots = volume.snapshots().context("cannot list the snapshots")?;
    let live = Found::at(volume.path().to_owned(), below.clone()).with_context(|| shown(path))?;
    let mut versions = Vec::new();
    let mut newest: Option<Found> = None;
    let mut previous_has_it = false;
    let mut denied = 0_usize;
    for (snapshot, found) in snapshots.iter().zip(look_up_all(&volume, &snapshots, &below)?) {
        let found = match found {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                denied += 1;
                continue;
            }
            found => found.with_context(|| format!("cannot read the snapshot {:?}", snapshot.name))?,
        };
        let follows_one = std::mem::replace(&mut previous_has_it, found.is_some());
        let Some(found) = found else { continue };
        if !follows_one || !is_same(newest.as_ref(), &found)? {
            versions.push(Version { snapshot, meta: found.meta.clone() });
        }
        newest = Some(found);
    }
    if denied > 0 {
        let snapshots = show::counted(denied, "snapshot", "snapshots");
        eprintln!("brickyard: skipping {snapshots} in which you may not look up {}", shown(path));
    }
    let last = live.as_ref().or(newest.as_ref());
    let last = last.with_context(|| format!("{} is neither in the volume nor in a snapshot", shown(path)))?;
    ensure!(
        !last.meta.is_dir(),
        "{} is a directory; `brickyard snapshot diff` lists its changes",
        shown(path)
    );
    let (state, sentence) = match &live {
        None => ("missing", "the live file does not exist"),
        Some(_) if newest.is_none() => ("new", "the live file has no earlier version"),
        Some(live) if is_same(newest.as_ref(), live)? => ("same", "the live file equals the newest version"),
        Some(_) => ("changed", "the live file differs from the newest version"),
    };
    if json {
        let versions = Vec::from_iter(versions.iter().map(as_json));
        let volume = shown(volume.path());
        println!(
            "{:#}",
            json!({ "volume": volume, "path": shown(&below), "versions": versions, "live": state })
        );
        return Ok(());
    }
    let mut table = Table::new(&["snapshot", "taken", ">size", "modified"]);
    for Version { snapshot, meta } in &versions {
        table.row([
            show::path(snapshot.name.as_bytes()),
            taken(snapshot),
            units::size(meta.len()),
            modified(meta),
        ]);
    }
    println!("{table}{sentence}");
    Ok(())
}

fn as_json(version: &Version<'_>) -> Value {
    json!({
        "snapshot": show::path(version.snapshot.name.as_bytes()),
        "taken": taken(version.snapshot),
        "bytes": version.meta.len(),
        "modified": modified(&version.meta),
    })
}

fn modified(meta: &Metadata) -> String {
    jiff::Timestamp::from_second(meta.mtime())
        .map_or_else(|_| meta.mtime().to_string(), |time| time.to_string())
}

fn look_up_all(
    volume: &Volume,
    snapshots: &[SnapshotInfo],
    below: &Path,
) -> Result<Vec<io::Result<Option<Found>>>> {
    let look_up = |snapshot: &SnapshotInfo| Found::in_snapshot(volume, below, &snapshot.name, false);
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for part in snapshots.chunks(snapshots.len().div_ceil(LOOKUP_THREADS).max(1)) {
            threads.push(scope.spawn(move || Vec::from_iter(part.iter().map(look_up))));
        }
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().ok().context("a lookup has panicked")?);
        }
        Ok(all)
    })
}

/// A rename, a new link and a restore change only the ctime. So does a write whose program resets the mtime, so the
/// content decides in that case. Content that cannot be read counts as different.
fn is_same(old: Option<&Found>, new: &Found) -> Result<bool> {
    let visible = |meta: &Metadata| {
        (meta.mode() & !SET_ID_BITS, meta.uid(), meta.gid(), meta.len(), meta.mtime(), meta.mtime_nsec())
    };
    let Some(old) = old.filter(|old| visible(&old.meta) == visible(&new.meta)) else { return Ok(false) };
    if (old.meta.ctime(), old.meta.ctime_nsec()) == (new.meta.ctime(), new.meta.ctime_nsec()) {
        return Ok(true);
    }
    match old.open().and_then(|old| have_same_content(&old, &new.open()?)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        same => same.with_context(|| format!("cannot compare {}", shown(&new.path()))),
    }
}
