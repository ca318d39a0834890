//! `brickyard snapshot restore`: clones files and trees out of snapshots.
//!
//! It first makes all clones in private directories, and then moves them into place. [`changes`] records each step,
//! and [`contents`] replaces a directory.
//!
//! 1. It overwrites and removes nothing (`a_restore_loses_nothing`).
//! 2. After a failure it undoes all its steps (`a_failed_restore_changes_nothing`).
//! 3. No symbolic link of a user redirects root (`a_restore_follows_no_link_of_a_user`).

mod changes;
mod contents;
mod directory;

use std::cell::RefCell;
use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use fs_client::volume::Volume;
use rustix::fs::{Mode, RenameFlags};
use trees::{Attributes, Cursor, Node};
use wire::id::SnapshotId;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::meta::{MAX_NAME_BYTES, Name};

use self::changes::Changes;
use self::contents::Contents;
use self::directory::{Directory, Entry};
use super::in_use::hold_during;
use super::paths::{self, Found, open_below, unless_missing};
use super::{find, now, parse_name, require_access};
use crate::process::signals;
use crate::user::clone;
use crate::user::volume::shown;

const UNCHANGED: &str = "nothing has changed";

/// Options of `brickyard snapshot restore`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The path that a file or directory had in the volume
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// More paths. Without --from, the second of two words names the snapshot if there is one of that name
    #[arg(value_name = "PATH")]
    more: Vec<PathBuf>,
    /// The snapshot [default: for each path, the newest that has it]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    from: Option<Name>,
    /// Restore into this directory, or under this new name, on the same mount
    #[arg(long, value_name = "DST")]
    to: Option<PathBuf>,
    /// Replace a PATH that exists, and keep it as PATH.restore-TIME. Directories keep their quota, trash, class and
    /// permissions
    #[arg(long, conflicts_with = "to")]
    replace: bool,
}

/// A path in the snapshot that was chosen for it.
struct Source {
    volume: Volume,
    id: SnapshotId,
    snapshot: Name,
    cursor: RefCell<Cursor>,
    /// As in [`Found`].
    top: PathBuf,
    below: PathBuf,
    /// The path in the snapshot, for messages.
    path: PathBuf,
    /// The path in the live volume.
    live: PathBuf,
}

impl Source {
    fn find(path: &Path, from: Option<&Name>) -> Result<Source> {
        let (volume, below) = paths::locate(path)?;
        let snapshots = match from {
            Some(name) => vec![find(&volume, name)?],
            None => volume.snapshots().context("cannot list the snapshots")?,
        };
        for (id, snapshot) in snapshots.iter().rev().map(|snapshot| (snapshot.id, snapshot.name.clone())) {
            require_access(&volume, &snapshot)?;
            // Only this view has the set-ID bits and the capabilities.
            let is_raw = rustix::process::geteuid().is_root();
            let path: PathBuf = volume.snapshot_path(&snapshot).iter().chain(&below).collect();
            let found = Found::in_snapshot(&volume, &below, &snapshot, is_raw);
            if let Some(found) = found.with_context(|| format!("cannot open {}", shown(&path)))? {
                let live = volume.path().iter().chain(&below).collect();
                let cursor = RefCell::new(Cursor::new(&found.open()?)?);
                return Ok(Source {
                    volume,
                    id,
                    snapshot,
                    cursor,
                    top: found.top,
                    below: found.below,
                    path,
                    live,
                });
            }
        }
        ensure!(
            below.iter().all(|name| name.as_bytes() != SNAPSHOTS_NAME),
            "give the path in the live volume, and not that in a snapshot"
        );
        for name in snapshots.iter().rev().map(|snapshot| &snapshot.name) {
            let top = volume.snapshot_path(name);
            let is_link = |head: &&Path| open_below(&top, head).is_ok_and(|node| node.meta.is_symlink());
            if let Some(link) = below.ancestors().find(is_link) {
                bail!("{} is a symbolic link in the snapshot {name:?}; give the real path", shown(link));
            }
        }
        match from {
            Some(name) => bail!("the snapshot {name:?} has no {}", shown(&below)),
            None => bail!("no snapshot has {}", shown(&below)),
        }
    }

    /// Opens a path within the source.
    fn open(&self, within: &Path) -> Result<Node> {
        let node = self.cursor.borrow_mut().open(within);
        node.with_context(|| format!("cannot open {}", shown(&self.path.join(within))))
    }
}

/// One path of the command line.
struct Request {
    source: Source,
    /// The absolute path that the copy gets. Its parent has no symbolic link.
    target: PathBuf,
}

/// A complete clone that is not yet in place.
enum Staged {
    New(Entry),
    /// It replaces an entry, and at most one of the two is a directory.
    Replacement(Entry),
    Contents(Contents),
}

/// A request, with the state of its restore.
struct Restore<'a> {
    source: &'a Source,
    target: Entry,
    staged: Staged,
    replaced: Option<PathBuf>,
}

/// A directory that was missing above a target.
struct NewParent {
    directory: Directory,
    original: Node,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let from = snapshot_as_second_word(options).context(UNCHANGED)?;
    let requests = requests(options, from.as_ref()).context(UNCHANGED)?;
    // Every new entry is private until it gets the source's mode.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let changes = Changes::new(signals::stop_on_signal_or_hangup()?);
    let mut used = Vec::from_iter(requests.iter().map(|request| (&request.source.volume, request.source.id)));
    used.sort_by_key(|(volume, id)| (volume.path(), *id));
    used.dedup_by_key(|(volume, id)| (volume.path(), *id));
    hold_during("restore", &used, || restore(changes, &requests, options, from.is_some()))
}

fn restore(
    mut changes: Changes,
    requests: &[Request],
    options: &Options,
    has_second_word: bool,
) -> Result<()> {
    let restores = match apply(&mut changes, requests, options.replace) {
        Ok(restores) => restores,
        Err(error) => {
            let state =
                if changes.undo() { UNCHANGED } else { "the changes listed above could not be undone" };
            return Err(error.context(state));
        }
    };
    changes.commit();
    for Restore { source, target, staged, replaced } in &restores {
        if let Staged::Contents(contents) = staged {
            contents.finish(source);
        }
        if !has_second_word && options.from.is_none() {
            println!("restored {} from the snapshot {:?}", shown(&target.path()), source.snapshot);
        }
        if let Some(replaced) = replaced {
            println!("the replaced version is {}", shown(replaced));
        }
    }
    restores.iter().try_for_each(|Restore { target, .. }| {
        clone::sync(&target.parent.open()?, &target.name)
            .with_context(|| format!("{} is restored, but cannot be synced", shown(&target.path())))
    })
}

/// The snapshot of the form `restore PATH NAME`. The second word is a path only if no snapshot has that name.
fn snapshot_as_second_word(options: &Options) -> Result<Option<Name>> {
    let (None, [word]) = (&options.from, options.more.as_slice()) else { return Ok(None) };
    let Some(name) = word.to_str().and_then(|word| parse_name(word).ok()) else { return Ok(None) };
    let (volume, _) = paths::locate(&options.path)?;
    if volume.snapshots().context("cannot list the snapshots")?.iter().any(|snapshot| snapshot.name == name) {
        return Ok(Some(name));
    }
    Source::find(word, None).with_context(|| {
        format!(
            "cannot find {name:?} in {}: no such snapshot, and no such path to restore",
            shown(volume.path())
        )
    })?;
    Ok(None)
}

fn requests(options: &Options, second_word: Option<&Name>) -> Result<Vec<Request>> {
    let more: &[PathBuf] = if second_word.is_some() { &[] } else { &options.more };
    let mut requests = Vec::new();
    for path in std::iter::once(&options.path).chain(more) {
        let source = Source::find(path, second_word.or(options.from.as_ref()))?;
        let target = match &options.to {
            Some(to) if to.is_dir() && exists(&paths::resolve(to)?) => {
                paths::resolve(to)?.join(clone::split(&source.live)?.1)
            }
            Some(to) => {
                let is_name =
                    !to.as_os_str().as_bytes().ends_with(b"/") || source.open(Path::new(""))?.meta.is_dir();
                ensure!(more.is_empty() && is_name, "{} is not a directory", shown(to));
                let target = paths::resolve_parent(to)?;
                paths::open_real(clone::split(&target)?.0)?;
                target
            }
            None if source.below.file_name().is_none() => {
                bail!(
                    "give --to DST to restore all of {}, or use `brickyard snapshot rollback`",
                    shown(&source.live)
                )
            }
            None => source.live.clone(),
        };
        let advice = if options.to.is_some() { "give a new name" } else { "give --to DST, or --replace" };
        ensure!(options.replace || !exists(&target), "{} exists; {advice}", shown(&target));
        requests.push(Request { source, target });
    }
    requests.sort_by(|one, other| one.target.cmp(&other.target));
    for (outer, inner) in requests.iter().zip(&requests[1..]) {
        ensure!(!inner.target.starts_with(&outer.target), "{} would be restored twice", shown(&inner.target));
    }
    Ok(requests)
}

/// A virtual `.snapshots` does not count. Opening the path later reports any other error.
fn exists(real: &Path) -> bool {
    paths::open_real(real).is_ok()
}

fn apply<'a>(changes: &mut Changes, requests: &'a [Request], may_replace: bool) -> Result<Vec<Restore<'a>>> {
    let failed = |source: &Source| format!("cannot restore {}", shown(&source.path));
    let mut parents = Vec::new();
    let mut restores = Vec::new();
    for request in requests {
        restores.push(
            stage(changes, request, may_replace, &mut parents).with_context(|| failed(&request.source))?,
        );
    }
    for restore in &mut restores {
        restore.replaced = put_in_place(changes, restore).with_context(|| failed(restore.source))?;
    }
    for NewParent { directory, original } in parents.iter().rev() {
        Attributes::copy(original, &directory.open()?).with_context(|| shown(&directory.path))?;
    }
    Ok(restores)
}

fn stage<'a>(
    changes: &mut Changes,
    Request { source, target }: &'a Request,
    may_replace: bool,
    parents: &mut Vec<NewParent>,
) -> Result<Restore<'a>> {
    let (parent, name) = clone::split(target)?;
    let target = open_or_create(changes, parent, source, parents)?.entry(name);
    let present = unless_missing(Node::open(target.parent.open()?, name))?.filter(|_| may_replace);
    let staged = match present {
        Some(live) if live.meta.is_dir() && source.open(Path::new(""))?.meta.is_dir() => {
            Staged::Contents(Contents::prepare(changes, source, &target)?)
        }
        Some(_) => Staged::Replacement(changes.stage(source, &target.parent, &HashSet::new())?),
        None => Staged::New(changes.stage(source, &target.parent, &HashSet::new())?),
    };
    Ok(Restore { source, target, staged, replaced: None })
}

/// Opens a directory above a target. Missing directories of the source's own path are created.
fn open_or_create(
    changes: &mut Changes,
    path: &Path,
    source: &Source,
    parents: &mut Vec<NewParent>,
) -> Result<Directory> {
    let found = unless_missing(open_below(Path::new("/"), path));
    if let Some(node) = found.with_context(|| format!("cannot open {}", shown(path)))? {
        return Directory::new(path.to_owned(), &node);
    }
    let mut originals = source.live.ancestors().zip(source.below.ancestors());
    let (_, below) =
        originals.find(|(live, _)| *live == path).with_context(|| format!("{} is missing", shown(path)))?;
    let original = open_below(&source.top, below)?;
    let (parent, name) = clone::split(path)?;
    let entry = open_or_create(changes, parent, source, parents)?.entry(name);
    let directory = changes.create(&entry)?;
    parents.push(NewParent { directory: directory.clone(), original });
    Ok(directory)
}

/// Returns the new path of what the clone has replaced.
fn put_in_place(changes: &mut Changes, restore: &mut Restore<'_>) -> Result<Option<PathBuf>> {
    let target = &restore.target;
    match &mut restore.staged {
        Staged::New(copy) => changes.rename(copy, target, RenameFlags::NOREPLACE).map(|()| None),
        Staged::Replacement(copy) => {
            let replaced = free_name(&target.parent, &target.name)?;
            changes.rename(copy, &replaced, RenameFlags::NOREPLACE)?;
            changes.rename(&replaced, target, RenameFlags::EXCHANGE)?;
            Ok(Some(replaced.path()))
        }
        Staged::Contents(contents) => contents.exchange(changes, target).map(Some),
    }
}

/// An unused entry for the replaced version of `name`.
fn free_name(directory: &Directory, name: &OsStr) -> Result<Entry> {
    let parent = directory.open()?;
    let first = format!(".restore-{}", now());
    let mut free = with_suffix(name, &first);
    let mut number = 1;
    while unless_missing(Node::open(&parent, &free))?.is_some() {
        number += 1;
        free = with_suffix(name, &format!("{first}-{number}"));
    }
    Ok(directory.entry(free))
}

/// Shortens the name if the suffix would not fit. A name in UTF-8 stays valid.
fn with_suffix(name: &OsStr, suffix: &str) -> OsString {
    let mut length = name.len().min(MAX_NAME_BYTES - suffix.len());
    while name.to_str().is_some_and(|text| !text.is_char_boundary(length)) {
        length -= 1;
    }
    let mut longer = OsStr::from_bytes(&name.as_bytes()[..length]).to_owned();
    longer.push(suffix);
    longer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_name_makes_room_for_its_suffix() {
        for (name, kept) in [("a".repeat(253), 253), ("a".repeat(255), 253), ("é".repeat(127), 252)] {
            assert_eq!(with_suffix(OsStr::new(&name), ".x"), OsString::from(format!("{}.x", &name[..kept])));
        }
    }
}
