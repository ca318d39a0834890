//! `brickyard snapshot diff`: lists the paths that have changed since a snapshot.
//!
//! The cluster's diff takes time for the changes only, and knows renames. It ignores permissions, so only root may use
//! it. Other users, a mount of a subdirectory, and a comparison with the live volume, walk both trees.
//!
//! 1. A user learns only what the user could list (`a_diff_lists_what_its_user_may_see`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Args;
use fs_client::volume::Volume;
use serde_json::json;
use trees::compare::is_unchanged;
use trees::{Cursor, Node, check_depth};
use wire::meta::volume::{Difference, EntryChange, InodeChange, SnapshotInfo};
use wire::meta::{Attr, FileKind, Name};

use super::in_use::hold_during;
use super::{find, parse_name, paths, require_access};
use crate::term::errors;
use crate::user::volume::{self, entry_path, relative, shown};

/// Options of `brickyard snapshot diff`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The volume, or the part of it to compare; two snapshots without DIR compare the working directory
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The older snapshot
    #[arg(value_name = "FROM", value_parser = parse_name)]
    from: Name,
    /// The newer snapshot [default: the volume as it is now]
    #[arg(value_name = "TO", value_parser = parse_name)]
    to: Option<Name>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

/// What has happened at a path. The lines of one path have this order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    Removed,
    Added,
    /// The field is the old path.
    Renamed(PathBuf),
    Modified,
}

/// A change. Its paths are relative to the volume's root.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    path: PathBuf,
    change: Change,
    is_directory: bool,
}

impl Line {
    /// Whether it concerns a subtree, or moves it.
    fn touches(&self, top: &Path) -> bool {
        let overlaps = |path: &Path| path.starts_with(top) || top.starts_with(path);
        match &self.change {
            Change::Renamed(old) => overlaps(old) || overlaps(&self.path),
            _ => self.path.starts_with(top),
        }
    }

    fn as_text(&self) -> String {
        let shown = |path: &Path| printed(path) + if self.is_directory { "/" } else { "" };
        match &self.change {
            Change::Removed => format!("- {}", shown(&self.path)),
            Change::Added => format!("+ {}", shown(&self.path)),
            Change::Renamed(old) => format!("R {} -> {}", shown(old), shown(&self.path)),
            Change::Modified => format!("M {}", shown(&self.path)),
        }
    }

    fn as_json(&self) -> serde_json::Value {
        let (change, old_path) = match &self.change {
            Change::Removed => ("removed", None),
            Change::Added => ("added", None),
            Change::Renamed(old) => ("renamed", Some(printed(old))),
            Change::Modified => ("modified", None),
        };
        json!({ "change": change, "path": printed(&self.path), "old_path": old_path, "directory": self.is_directory })
    }
}

fn printed(path: &Path) -> String {
    if path.as_os_str().is_empty() { ".".to_owned() } else { shown(path) }
}

/// Prints the changes. The exit code is 1 if a directory could not be read.
pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let (volume, top) = volume::locate_target(&options.dir)?;
    let from = find(&volume, &options.from)?;
    if let Some(older) = misplaced_name(options, &volume, &top) {
        return run(&Options { dir: ".".into(), from: older, to: Some(from.name), json: options.json });
    }
    let to = options.to.as_ref().map(|name| find(&volume, name)).transpose()?;
    ensure!(
        to.as_ref().is_none_or(|to| from.id <= to.id),
        "{:?} is the newer snapshot; give the older one first",
        from.name
    );
    let used = Vec::from_iter(to.iter().chain([&from]).map(|snapshot| (&volume, snapshot.id)));
    let (lines, is_complete) = hold_during("diff", &used, || match &to {
        Some(to) if can_ask_cluster(&volume) => Ok((from_cluster(&volume, &from, to, &top)?, true)),
        _ => {
            to.iter().chain([&from]).try_for_each(|snapshot| require_access(&volume, &snapshot.name))?;
            let new =
                to.as_ref().map_or_else(|| volume.path().to_owned(), |to| volume.snapshot_path(&to.name));
            walk([&volume.snapshot_path(&from.name), &new], &top, &[])
        }
    })?;
    let lines = lines.iter().filter(|line| line.touches(&top));
    if options.json {
        println!(
            "{:#}",
            json!({ "volume": shown(volume.path()), "changes": Vec::from_iter(lines.map(Line::as_json)) })
        );
    } else {
        lines.for_each(|line| println!("{}", line.as_text()));
    }
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Recognizes `diff FROM TO` without a directory: the first word names a snapshot, and neither side has such a path.
fn misplaced_name(options: &Options, volume: &Volume, top: &Path) -> Option<Name> {
    let name = parse_name(options.dir.to_str()?).ok().filter(|_| options.to.is_none())?;
    let lacks = |root: &Path| matches!(look_up(root, top), Ok(None));
    let is_no_path = lacks(volume.path()) && lacks(&volume.snapshot_path(&options.from));
    (is_no_path && volume.snapshot(&name).is_ok()).then_some(name)
}

/// Turns the cluster's differences into lines. A rename is a removal and an addition of one inode.
#[derive(Default)]
struct Collected {
    lines: BTreeSet<Line>,
    /// The paths that each inode has lost, and whether it is a directory.
    removed: HashMap<u64, (Vec<PathBuf>, bool)>,
    /// The inodes that have got or lost a path.
    relinked: HashSet<u64>,
}

impl Collected {
    /// Notes that an inode has got a path. Returns whether it is a new directory.
    fn add(&mut self, path: PathBuf, inode: u64, is_directory: bool) -> bool {
        self.relinked.insert(inode);
        let old = self.removed.get_mut(&inode).and_then(|(paths, _)| paths.pop());
        let is_new_directory = is_directory && old.is_none();
        self.lines.insert(Line { path, change: old.map_or(Change::Added, Change::Renamed), is_directory });
        is_new_directory
    }
}

/// Whether more than the links of an inode has changed. `roots` are the raw views of the two snapshots.
fn is_modified(change: &InodeChange, is_relinked: bool, roots: [&Path; 2]) -> Result<bool> {
    let InodeChange { old_path, new_path, before, after, has_new_data } = change;
    let visible =
        |attr: &Attr| (attr.mode, attr.uid, attr.gid, attr.size, attr.atime, attr.mtime, attr.xattrs);
    if *has_new_data || visible(before) != visible(after) {
        return Ok(true);
    }
    if !is_relinked {
        return Ok(before.ctime != after.ctime);
    }
    // A new or lost link advances the change time too. ACLs and flags count as extended attributes.
    if before.xattrs == 0 {
        return Ok(false);
    }
    let old = paths::open_below(roots[0], &relative(old_path))?;
    let new = paths::open_below(roots[1], &relative(new_path))?;
    Ok(!old.has_same_attributes(&new)?)
}

/// The path of a changed inode. Of several links, it prefers one below `top`.
fn path_of(change: &InodeChange, volume: &Volume, to: &SnapshotInfo, top: &Path) -> Result<PathBuf> {
    let newest = relative(&change.new_path);
    if newest.starts_with(top) || change.after.kind == FileKind::Directory || change.after.nlink < 2 {
        return Ok(newest);
    }
    let links = volume.paths(to.id, change.after.ino)?;
    Ok(links.iter().map(|link| relative(link)).find(|link| link.starts_with(top)).unwrap_or(newest))
}

/// Whether this process may use the cluster's diff. It names files that a mount of a subdirectory does not show.
pub(super) fn can_ask_cluster(volume: &Volume) -> bool {
    rustix::process::geteuid().is_root() && volume.is_whole()
}

fn from_cluster(
    volume: &Volume,
    from: &SnapshotInfo,
    to: &SnapshotInfo,
    top: &Path,
) -> Result<BTreeSet<Line>> {
    let (mut all, mut added, mut modified) = (Collected::default(), Vec::new(), Vec::new());
    for difference in volume.diff(from.id, to.id) {
        match difference.context("cannot compare the snapshots")? {
            Difference::Entry(EntryChange { old_dir_path, new_dir_path, name, before, after, .. }) => {
                if let Some(before) = before {
                    let (paths, is_directory) = all.removed.entry(before.ino.0).or_default();
                    paths.push(entry_path(&old_dir_path, &name));
                    *is_directory = before.kind == FileKind::Directory;
                    all.relinked.insert(before.ino.0);
                }
                let entry = |(dir, after): (_, Attr)| {
                    (entry_path(dir, &name), after.ino.0, after.kind == FileKind::Directory)
                };
                added.extend(new_dir_path.as_deref().zip(after).map(entry));
            }
            Difference::Inode(change) => modified.push(change),
        }
    }
    let root = volume.raw_path(&to.name);
    let mut cursor = Cursor::new(&Node::directory(&root)?)?;
    while let Some((path, inode, is_directory)) = added.pop() {
        if all.add(path.clone(), inode, is_directory) {
            let entries =
                list_below(&mut cursor, &path).with_context(|| format!("cannot list {}", shown(&path)))?;
            added
                .extend(entries.into_iter().map(|(name, meta)| (path.join(name), meta.ino(), meta.is_dir())));
        }
    }
    let old_root = volume.raw_path(&from.name);
    for change in &modified {
        let context = || format!("cannot compare {}", printed(&relative(&change.new_path)));
        let is_relinked = all.relinked.contains(&change.after.ino.0);
        if is_modified(change, is_relinked, [&old_root, &root]).with_context(context)? {
            let path = path_of(change, volume, to, top).with_context(context)?;
            let is_directory = change.after.kind == FileKind::Directory;
            all.lines.insert(Line { path, change: Change::Modified, is_directory });
        }
    }
    for (paths, is_directory) in all.removed.into_values() {
        all.lines.extend(paths.into_iter().map(|path| Line { path, change: Change::Removed, is_directory }));
    }
    Ok(all.lines)
}

/// The lines of [`walk`] as text, with paths from `top` on. A directory's own change is left out, because its entries show that.
pub(in crate::user) fn walk_without(
    roots: [&Path; 2],
    top: &Path,
    except: &[&Path],
) -> Result<(Vec<String>, bool)> {
    let (lines, is_complete) = walk(roots, top, except)?;
    let lines = lines.into_iter().filter(|line| !(line.is_directory && line.change == Change::Modified));
    let from_top =
        |line: Line| Line { path: line.path.strip_prefix(top).unwrap_or(&line.path).to_owned(), ..line };
    Ok((lines.map(|line| from_top(line).as_text()).collect(), is_complete))
}

/// Compares `top` below two roots by the change times, without the trees `except`. Also returns whether it could read all
/// directories.
fn walk(roots: [&Path; 2], top: &Path, except: &[&Path]) -> Result<(BTreeSet<Line>, bool)> {
    let [old, new] = roots.map(|root| look_up(root, top));
    let (old, new) = (old.with_context(|| printed(top))?, new.with_context(|| printed(top))?);
    let device =
        old.as_ref().or(new.as_ref()).with_context(|| format!("neither side has {}", printed(top)))?.dev();
    let (mut lines, mut is_complete, mut pending) =
        (BTreeSet::new(), true, vec![(top.to_owned(), [old, new])]);
    // Symbolic links above `top` are followed, as in `look_up`.
    let mut cursors = roots.map(|root| Cursor::new(&Node::directory(&root.join(top))?));
    while let Some((path, sides)) = pending.pop() {
        if except.contains(&path.as_path()) {
            continue;
        }
        lines.extend(compare(&sides).into_iter().map(|(change, is_directory)| Line {
            path: path.clone(),
            change,
            is_directory,
        }));
        let mut entries = |side: usize| match (&sides[side], &mut cursors[side]) {
            (Some(meta), _) if !meta.is_dir() || meta.dev() != device => Ok(BTreeMap::new()),
            (None, _) => Ok(BTreeMap::new()),
            (Some(_), Ok(cursor)) => list_below(cursor, path.strip_prefix(top).unwrap_or(&path)),
            (Some(_), Err(error)) => Err(error.kind().into()),
        };
        match entries(0).and_then(|old| Ok((old, entries(1)?))) {
            Ok((old, mut new)) => {
                pending.extend(
                    old.into_iter().map(|(name, old)| (path.join(&name), [Some(old), new.remove(&name)])),
                );
                pending.extend(new.into_iter().map(|(name, new)| (path.join(name), [None, Some(new)])));
            }
            Err(error) => {
                errors::report(&anyhow::Error::new(error).context(format!("cannot list {}", printed(&path))));
                is_complete = false;
            }
        }
    }
    Ok((lines, is_complete))
}

/// The changes between the old and the new entry of one path, each with whether it concerns a directory.
fn compare(sides: &[Option<Metadata>; 2]) -> Vec<(Change, bool)> {
    match sides {
        [Some(old), Some(new)] if old.file_type() == new.file_type() => {
            Vec::from_iter((!is_unchanged(old, new)).then_some((Change::Modified, new.is_dir())))
        }
        [old, new] => {
            let removed = old.iter().map(|old| (Change::Removed, old.is_dir()));
            removed.chain(new.iter().map(|new| (Change::Added, new.is_dir()))).collect()
        }
    }
}

/// A virtual `.snapshots` counts as missing. Symbolic links above the last name are followed.
fn look_up(root: &Path, path: &Path) -> io::Result<Option<Metadata>> {
    unless_missing(match paths::open_below(root, path) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => root.join(path).symlink_metadata(),
        opened => opened.map(|node| node.meta),
    })
}

fn list_below(cursor: &mut Cursor, path: &Path) -> io::Result<BTreeMap<OsString, Metadata>> {
    check_depth(path).map_err(io::Error::other)?;
    let directory = cursor.open(path)?;
    list(&directory.handle())
}

fn list(dir: &Path) -> io::Result<BTreeMap<OsString, Metadata>> {
    let mut entries = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // The live volume can lose an entry meanwhile.
        entries.extend(unless_missing(entry.metadata())?.map(|meta| (entry.file_name(), meta)));
    }
    Ok(entries)
}

fn unless_missing(found: io::Result<Metadata>) -> io::Result<Option<Metadata>> {
    match found {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        found => found.map(Some),
    }
}
