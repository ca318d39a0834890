//! `brickyard trash`: sets the retention of removed files, and lists, restores and frees them.
//!
//! `keep` sets an extended attribute. The other subcommands work on ordinary files, with the caller's own permissions.
//!
//! ```text
//! DIR/.trash/2026-12-19/path/below/DIR/name    was DIR/path/below/DIR/name until that day
//! ```
//!
//! 1. A restore replaces no file without `--replace` (`what_is_removed_comes_back`).
//! 2. A restore recreates missing directories with their old permissions (`what_is_removed_comes_back`).
//! 3. A restored tree has its empty directories (`a_restored_repository_works`).

mod attributes;
mod moves;
mod permissions;
mod restore;
mod volumes;

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::{Args, Subcommand};
use files::units;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde_json::json;
use trees::Node;
use wire::meta::trash::{Day, TRASH_MIN_AGE_S, original_name};
use wire::meta::{MAX_XATTR_VALUE_BYTES, TRASH_NAME, Timestamp, TrashRule};

use crate::term::{errors, show};
use crate::user::watch;

/// The attribute that holds a directory's retention rule.
pub(super) const RULE: &str = "user.brickyard.trash";
/// The attribute that lists all directories with a rule.
pub(super) const ALL: &str = "user.brickyard.trash.all";

/// The subcommands of `brickyard trash`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Set (root only) or show how long removed files are kept in a directory tree
    ///
    /// A file that loses its last name, by rm or by a rename over it, moves to DIR/.trash. The rule of the nearest
    /// directory above the file applies. These files are freed at once: files younger than --min-age, empty files that
    /// are open for writing, and files that are removed from the trash.
    Keep(KeepOptions),
    /// List removed files, newest first
    List(ListOptions),
    /// Restore removed files to their old paths
    ///
    /// For a file, it restores the newest version. For a directory, it restores the files of the last day on which any
    /// was removed below it, and that day's empty directories. Exit code 1: the listed paths could not be restored.
    Restore(RestoreOptions),
    /// Permanently delete files from the trash
    ///
    /// Exit code 1: you lack the permission to delete some of them.
    Empty(EmptyOptions),
}

/// The value of `--for`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retention {
    For(Duration),
    Off,
    Inherit,
}

fn retention(text: &str) -> Result<Retention, String> {
    match text {
        "off" | "0" => Ok(Retention::Off),
        "inherit" => Ok(Retention::Inherit),
        time => units::parse_nonzero_seconds(time)
            .map(Retention::For)
            .map_err(|error| format!("{error}; or off, or inherit")),
    }
}

/// Options of `brickyard trash keep`.
#[derive(Debug, Clone, Args)]
pub struct KeepOptions {
    /// Retention time, such as 30d or 12h; `off` keeps nothing in this tree; `inherit` uses the rule of the parent
    /// directory
    #[arg(long = "for", value_name = "TIME", value_parser = retention)]
    time: Option<Retention>,
    /// Free files at once that are younger than this [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = units::parse_seconds, requires = "time")]
    min_age: Option<Duration>,
    /// Free the oldest days before their time while the cluster is nearly full
    #[arg(long, requires = "time")]
    free_early: bool,
    /// List all directories of the cluster that have a rule (root only)
    #[arg(long, conflicts_with = "time")]
    all: bool,
    /// The directory, on a mount
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Options of `brickyard trash list`.
#[derive(Debug, Clone, Args)]
pub struct ListOptions {
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
    /// The old path of a directory or a file
    #[arg(value_name = "DIR", default_value = ".")]
    dir: PathBuf,
}

/// Options of `brickyard trash restore`.
#[derive(Debug, Clone, Args)]
pub struct RestoreOptions {
    /// Restore the version that was removed on this day (UTC), such as 2026-12-19
    #[arg(long, value_name = "DATE", value_parser = str::parse::<Day>)]
    from: Option<Day>,
    /// Restore into this directory instead
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Replace an existing file, which moves to the trash
    #[arg(long)]
    replace: bool,
    /// Files and directories, by their old paths or their paths in the trash
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
}

/// Options of `brickyard trash empty`.
#[derive(Debug, Clone, Args)]
pub struct EmptyOptions {
    /// Delete only the files that were removed longer ago than this
    #[arg(long, value_name = "TIME", value_parser = units::parse_seconds)]
    older_than: Option<Duration>,
    /// The old path of a directory or a file
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Runs a subcommand.
///
/// # Errors
/// The trash cannot be read or changed.
pub fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Keep(options) => keep(options),
        Command::List(options) => list(options),
        Command::Restore(options) => restore::run(options),
        Command::Empty(options) => empty(options),
    }
}

fn keep(options: &KeepOptions) -> Result<ExitCode> {
    // Another filesystem would store the rule as an ordinary attribute.
    watch::open(&options.dir)?;
    let dir = options.dir.canonicalize().with_context(|| options.dir.display().to_string())?;
    let shown = dir.display();
    if options.all {
        print!("{}", attribute(&dir, ALL).with_context(|| format!("{shown}: only root can list all rules"))?);
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(time) = options.time {
        let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        if options.free_early {
            files::version::require(&dir, wire::version::FREES_EARLY, "--free-early")?;
        }
        let rule = match time {
            Retention::Off | Retention::Inherit if options.free_early => {
                bail!("--free-early needs a retention time, as in --for 30d")
            }
            Retention::Off => TrashRule::Free,
            Retention::Inherit => TrashRule::AsAbove,
            Retention::For(time) => TrashRule::Keep {
                for_s: seconds(time),
                min_age_s: options.min_age.map_or(TRASH_MIN_AGE_S, seconds),
                frees_early: options.free_early.into(),
            },
        };
        match rustix::fs::setxattr(&dir, RULE, rule.to_string().as_bytes(), XattrFlags::empty()) {
            Ok(()) => {}
            Err(Errno::PERM | Errno::ACCESS) => bail!("{shown}: only root can set the retention"),
            Err(Errno::EXIST) => bail!("{shown}/.trash exists and is not a trash: rename it first"),
            Err(Errno::INVAL) => bail!("{shown} is in a trash, where removed files are always freed"),
            Err(error) => return Err(error).with_context(|| format!("{shown}: cannot set the retention")),
        }
    }
    println!("{}", describe_rule(&dir));
    Ok(ExitCode::SUCCESS)
}

pub(super) fn attribute(dir: &Path, name: &str) -> Result<String, Errno> {
    let mut value = vec![0; MAX_XATTR_VALUE_BYTES];
    let length = rustix::fs::getxattr(dir, name, value.as_mut_slice())?;
    value.truncate(length);
    Ok(String::from_utf8_lossy(&value).into_owned())
}

/// Describes the retention rule that applies to a directory.
fn describe_rule(dir: &Path) -> String {
    let rule_of = |at: &Path| attribute(at, RULE).ok()?.parse::<TrashRule>().ok();
    let rule = same_filesystem(dir).find_map(|at| Some((at, rule_of(at)?)));
    let shown = dir.display();
    match rule {
        Some((at, TrashRule::Keep { for_s, min_age_s, frees_early })) => {
            format!(
                "{shown}: removed files that lived for {} or longer are kept for {} in {}{}",
                units::duration(min_age_s.into()),
                units::duration(for_s.into()),
                volumes::top(dir, at).join(OsStr::from_bytes(TRASH_NAME)).display(),
                if *frees_early { ", or until the cluster is nearly full" } else { "" }
            )
        }
        Some((at, _)) => format!("{shown}: removed files are freed at once, by the rule of {}", at.display()),
        None => format!("{shown}: removed files are freed at once, because no rule applies"),
    }
}

/// A path and its ancestors on the same filesystem. The missing end of the path is included.
fn same_filesystem(path: &Path) -> impl Iterator<Item = &Path> {
    let mut device = None;
    path.ancestors().take_while(move |at| match at.symlink_metadata() {
        Ok(found) => *device.get_or_insert(found.dev()) == found.dev(),
        Err(_) => device.is_none(),
    })
}

/// The absolute form of a path that need not exist.
fn absolute(path: &Path) -> Result<PathBuf> {
    let whole = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (whole.parent(), whole.file_name()) else {
        return whole.canonicalize().with_context(|| path.display().to_string());
    };
    match parent.canonicalize() {
        Ok(parent) => Ok(parent.join(name)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(absolute(parent)?.join(name)),
        Err(error) => Err(error).with_context(|| parent.display().to_string()),
    }
}

/// The file or tree that a path argument selects.
struct Selection {
    /// Its path before the removal.
    path: PathBuf,
    /// Its path in the trash, if the argument gave that.
    stored: Option<PathBuf>,
}

impl Selection {
    fn new(path: &Path) -> Result<Self> {
        let path = if path.is_dir() { path.canonicalize()? } else { absolute(path)? };
        let trash = path.ancestors().find(|at| {
            let is_day = |name: &OsStr| Day::from_name(name.as_bytes()).is_some();
            at.file_name().is_some_and(is_day) && at.parent().is_some_and(is_trash)
        });
        let Some((trash, top)) = trash.and_then(|day| Some((day, day.parent()?.parent()?))) else {
            return Ok(Self { path, stored: None });
        };
        let mut was = top.to_owned();
        was.extend(
            path.strip_prefix(trash)?.iter().map(|name| OsStr::from_bytes(original_name(name.as_bytes()))),
        );
        Ok(Self { path: was, stored: Some(path) })
    }

    /// The day directories of all trashes above the path, newest first. It names the trashes of the volumes below the path.
    fn days(&self) -> Result<Vec<(Day, Vec<DayDir>)>> {
        for volume in volumes::below(&self.path) {
            let trash = std::fs::read_dir(volume.join(OsStr::from_bytes(TRASH_NAME)));
            if self.stored.is_none() && trash.is_ok_and(|mut days| days.next().is_some()) {
                errors::report(&anyhow!(
                    "skipping the trash of the volume {}; give that path to reach it",
                    volume.display()
                ));
            }
        }
        let mut days: BTreeMap<Day, Vec<DayDir>> = BTreeMap::new();
        let mut any = false;
        for top in same_filesystem(&self.path) {
            let trash = top.join(OsStr::from_bytes(TRASH_NAME));
            let entries = match std::fs::read_dir(&trash) {
                Ok(entries) => entries,
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                    continue;
                }
                Err(error) => return Err(error).with_context(|| trash.display().to_string()),
            };
            any = true;
            let subpath: Vec<OsString> = self.path.strip_prefix(top)?.iter().map(OsStr::to_owned).collect();
            for entry in entries {
                let stored = entry?.path();
                if let Some(day) = stored.file_name().and_then(|name| Day::from_name(name.as_bytes())) {
                    let day_dir = DayDir { day, top: top.to_owned(), stored, subpath: subpath.clone() };
                    days.entry(day).or_default().push(day_dir);
                }
            }
        }
        if !any {
            bail!(
                "no trash is kept for {0}; root can enable one with `brickyard trash keep DIR --for 30d`",
                self.path.display()
            );
        }
        Ok(days.into_iter().rev().collect())
    }

    /// Whether a path in the trash is selected.
    fn has(&self, found: &Path) -> bool {
        self.stored.as_ref().is_none_or(|stored| found.starts_with(stored))
    }
}

fn is_trash(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_bytes() == TRASH_NAME)
}

/// One day's directory in one trash.
struct DayDir {
    day: Day,
    top: PathBuf,
    stored: PathBuf,
    /// The components of the selected path below `top`.
    subpath: Vec<OsString>,
}

/// A removed file, or an empty directory.
struct RemovedFile {
    is_dir: bool,
    day: Day,
    /// Seconds and nanoseconds since 1970.
    when: (i64, i64),
    bytes: u64,
    uid: u32,
    /// Its path before the removal.
    path: PathBuf,
    /// Its path in the trash.
    stored: PathBuf,
}

/// The callbacks of a walk through a day's directory.
struct Walk<'a> {
    file: &'a mut dyn FnMut(RemovedFile) -> Result<()>,
    /// Called for each other directory after its entries.
    dir: &'a mut dyn FnMut(&Path),
    /// Called for each selected directory that the user may not read.
    denied: &'a mut dyn FnMut(&Path),
}

impl DayDir {
    fn walk(&self, walk: &mut Walk<'_>) -> Result<()> {
        self.walk_dir((&self.stored, &self.top), &self.subpath, walk)
    }

    fn removed(&self, seen: &Metadata, path: PathBuf, stored: PathBuf) -> RemovedFile {
        let (is_dir, when) = (seen.is_dir(), (seen.ctime(), seen.ctime_nsec()));
        RemovedFile { is_dir, day: self.day, when, bytes: seen.len(), uid: seen.uid(), path, stored }
    }

    /// Walks the selected part of a directory. It skips unreadable entries, and entries that are removed meanwhile.
    fn walk_dir(
        &self,
        (stored, path): (&Path, &Path),
        subpath: &[OsString],
        walk: &mut Walk<'_>,
    ) -> Result<()> {
        let passed = |error: &std::io::Error| {
            matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound)
                || error.raw_os_error() == Some(Errno::STALE.raw_os_error())
        };
        let entries = match std::fs::read_dir(stored) {
            Ok(entries) => entries,
            Err(error) if passed(&error) => {
                if error.kind() == ErrorKind::PermissionDenied && subpath.is_empty() {
                    (walk.denied)(stored);
                }
                return Ok(());
            }
            Err(error) => return Err(error).with_context(|| stored.display().to_string()),
        };
        let mut entries = entries.peekable();
        if entries.peek().is_none() && stored != self.stored {
            return match stored.symlink_metadata() {
                Ok(seen) if subpath.is_empty() => {
                    (walk.file)(self.removed(&seen, path.into(), stored.into()))
                }
                Err(error) if !passed(&error) => Err(error).with_context(|| stored.display().to_string()),
                _ => Ok(()),
            };
        }
        let (next, rest) = match subpath.split_first() {
            Some((next, rest)) => (Some(next), rest),
            None => (None, subpath),
        };
        for entry in entries {
            let entry = match entry {
                Ok(entry) => entry,
                Err(error) if passed(&error) => break,
                Err(error) => return Err(error).with_context(|| stored.display().to_string()),
            };
            let called = entry.file_name();
            let name = OsStr::from_bytes(original_name(called.as_bytes()));
            if next.is_some_and(|next| next != name) {
                continue;
            }
            let (stored, path) = (entry.path(), path.join(name));
            let Ok(seen) = entry.metadata() else { continue };
            if seen.is_dir() {
                self.walk_dir((&stored, &path), rest, walk)?;
            } else if rest.is_empty() {
                (walk.file)(self.removed(&seen, path, stored))?;
            }
        }
        (walk.dir)(stored);
        Ok(())
    }
}

/// The selected part of one day.
#[derive(Default)]
struct Found {
    /// Newest first.
    removed: Vec<RemovedFile>,
    /// The directories in the trash that the user may not read.
    denied: Vec<PathBuf>,
}

fn found(selection: &Selection, day_dirs: &[DayDir]) -> Result<Found> {
    let Found { mut removed, mut denied } = Found::default();
    for day_dir in day_dirs {
        let mut file = |found: RemovedFile| {
            removed.push(found);
            Ok(())
        };
        day_dir.walk(&mut Walk {
            file: &mut file,
            dir: &mut |_| {},
            denied: &mut |dir| denied.push(dir.into()),
        })?;
    }
    removed.retain(|found| selection.has(&found.stored));
    denied.retain(|dir| selection.has(dir));
    removed.sort_by(|a, b| (b.when, &a.path).cmp(&(a.when, &b.path)));
    Ok(Found { removed, denied })
}

/// Whether a directory is at a path. An empty directory in the trash then has nothing to restore.
fn has_directory(path: &Path) -> bool {
    live_entry(path).is_some_and(|found| found.is_dir())
}

/// What a path has now. The virtual `.snapshots` and its content do not count.
fn live_entry(path: &Path) -> Option<Metadata> {
    path.symlink_metadata().ok().filter(|_| !path.ancestors().any(Node::is_snapshot_dir))
}

/// Formats a time in UTC, to the minute.
fn minute((seconds, _): (i64, i64)) -> String {
    jiff::Timestamp::from_second(seconds)
        .map_or_else(|_| "-".to_owned(), |moment| moment.strftime("%Y-%m-%d %H:%M").to_string())
}

fn list(options: &ListOptions) -> Result<ExitCode> {
    let selection = Selection::new(&options.dir)?;
    let mut names: HashMap<u32, Option<String>> = HashMap::new();
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    let mut any = false;
    for (_, day_dirs) in selection.days()? {
        for found in found(&selection, &day_dirs)?.removed {
            if found.is_dir && has_directory(&found.path) {
                continue;
            }
            let owner = names.entry(found.uid).or_insert_with(|| files::users::name_of(found.uid));
            if options.json {
                let lines = if found.is_dir { &mut directories } else { &mut files };
                lines.push(json!({
                    "removed_ms": found.when.0 * 1000 + found.when.1 / 1_000_000,
                    "day": found.day.to_string(),
                    "bytes": found.bytes,
                    "uid": found.uid,
                    "owner": owner,
                    "path": show::path(found.path.as_os_str().as_bytes()),
                    "trash": show::path(found.stored.as_os_str().as_bytes()),
                }));
                continue;
            }
            if !any {
                println!("{:16}  {:>10}  {:10}  path", "removed (UTC)", "size", "owner");
                any = true;
            }
            println!(
                "{}  {:>10}  {:10}  {}{}",
                minute(found.when),
                if found.is_dir { "-".to_owned() } else { units::size(found.bytes) },
                owner.clone().unwrap_or_else(|| found.uid.to_string()),
                show::path(found.path.as_os_str().as_bytes()),
                if found.is_dir { "/" } else { "" }
            );
        }
    }
    if options.json {
        println!("{}", json!({ "files": files, "directories": directories }));
    } else if !any {
        println!("nothing is in the trash from {} or below it", selection.path.display());
    }
    Ok(ExitCode::SUCCESS)
}

/// What [`free`] has done.
struct Freed {
    files: u64,
    bytes: u64,
    /// The files that the user may not remove.
    denied: u64,
}

/// Frees what the trashes have kept of a path, if there is a trash.
pub(super) fn discard(path: &Path) -> Result<()> {
    if same_filesystem(path).any(|top| top.join(OsStr::from_bytes(TRASH_NAME)).read_dir().is_ok()) {
        free(path, None).with_context(|| format!("cannot free {} in the trash", path.display()))?;
    }
    Ok(())
}

fn free(path: &Path, older_than: Option<Duration>) -> Result<Freed> {
    let selection = Selection::new(path)?;
    let age_s = older_than.map_or(i64::MIN, |age| i64::try_from(age.as_secs()).unwrap_or(i64::MAX));
    let now_s = Timestamp::now().secs;
    let (mut files, mut bytes, mut denied) = (0u64, 0u64, 0u64);
    for (_, day_dirs) in selection.days()? {
        for day_dir in &day_dirs {
            let mut file = |found: RemovedFile| {
                if !selection.has(&found.stored) || now_s.saturating_sub(found.when.0) < age_s {
                    return Ok(());
                }
                if found.is_dir {
                    // A directory that the user may not remove holds no data, and expires with its day.
                    drop(moves::remove_dir(&found.stored));
                    return Ok(());
                }
                match moves::remove_file(&found.stored) {
                    Ok(()) => (files, bytes) = (files + 1, bytes + found.bytes),
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => denied += 1,
                    Err(error) => {
                        return Err(error).with_context(|| found.stored.display().to_string());
                    }
                }
                Ok(())
            };
            // Removing a directory that is not empty fails, as intended.
            let mut dir = |dir: &Path| drop(moves::remove_dir(dir));
            day_dir.walk(&mut Walk { file: &mut file, dir: &mut dir, denied: &mut |_| {} })?;
        }
    }
    Ok(Freed { files, bytes, denied })
}

fn empty(options: &EmptyOptions) -> Result<ExitCode> {
    let Freed { files, bytes, denied } = free(&options.dir, options.older_than)?;
    println!("{} freed, {}", show::counted(files, "file", "files"), units::size(bytes));
    if denied > 0 {
        let left = show::counted(denied, "file stays that is", "files stay that are");
        errors::report(&anyhow!("{left} not yours to remove"));
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_a_time_or_a_keyword() {
        assert_eq!(retention("30d"), Ok(Retention::For(Duration::from_secs(30 * 86_400))));
        assert_eq!(
            (retention("off"), retention("0"), retention("inherit")),
            (Ok(Retention::Off), Ok(Retention::Off), Ok(Retention::Inherit))
        );
        assert!(retention("soon").is_err_and(|error| error.contains("30m") && error.contains("inherit")));
    }

    /// A path in the trash maps to the original path. A path that no longer exists is accepted too.
    #[test]
    fn trash_path_maps_to_original_path() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(top.join(".trash/2026-12-19/a/b.~2~")).unwrap();
        let selection = Selection::new(&top.join(".trash/2026-12-19/a/b.~2~/c")).unwrap();
        assert_eq!(selection.path, top.join("a/b/c"));
        assert_eq!(selection.stored, Some(top.join(".trash/2026-12-19/a/b.~2~/c")));
        let selection = Selection::new(&top.join("x/../gone/c")).err();
        assert!(selection.is_none_or(|error| error.to_string().contains('x')));
        assert_eq!(Selection::new(&top.join("gone/c")).unwrap().path, top.join("gone/c"));
        assert_eq!(minute((1_797_638_400 + 3_661, 0)), "2026-12-19 01:01");
    }

    /// A restore takes the newest file, or a directory's last day, and replaces nothing.
    #[test]
    fn restore_works_on_ordinary_files() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let put = |path: &str, text: &str| {
            let path = top.join(".trash").join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        put("2026-12-18/a/f", "old");
        put("2026-12-19/a/f", "newer");
        put("2026-12-19/a/sub/g", "g");
        put("2026-12-18/a/h", "h");
        let options =
            |path: &str| RestoreOptions { from: None, to: None, replace: false, paths: vec![top.join(path)] };
        let restore = |options: &RestoreOptions| restore::restore_one(options, &options.paths[0], None);
        assert!(restore(&options("a")).unwrap().contains("2 files restored that were removed on 2026-12-19"));
        assert_eq!(std::fs::read_to_string(top.join("a/f")).unwrap(), "newer");
        assert_eq!(std::fs::read_to_string(top.join("a/sub/g")).unwrap(), "g");
        assert!(!top.join(".trash/2026-12-19/a").exists() && top.join(".trash/2026-12-18/a/h").exists());
        let denied = restore(&options("a/f")).unwrap_err().to_string();
        assert!(denied.contains("--replace"), "{denied}");
        restore(&RestoreOptions { replace: true, ..options("a/f") }).unwrap();
        assert_eq!(std::fs::read_to_string(top.join("a/f")).unwrap(), "old");
        assert!(restore(&options("a/f")).unwrap_err().to_string().contains("nothing in the trash was"));
        let selection = EmptyOptions { older_than: None, dir: top.join("a") };
        assert_eq!(empty(&selection).unwrap(), std::process::ExitCode::SUCCESS);
        assert!(!top.join(".trash/2026-12-18").exists());
    }

    /// Empty directories come back with their day. They hide neither a file of the same name nor an earlier day's files.
    #[test]
    fn restore_includes_empty_directories() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        for dir in ["18/a/sub/empty", "18/a/f.~2~/below", "19/a/later", "19/alone"] {
            std::fs::create_dir_all(top.join(format!(".trash/2026-12-{dir}"))).unwrap();
        }
        std::fs::write(top.join(".trash/2026-12-18/a/f"), "").unwrap();
        let options = RestoreOptions { from: None, to: None, replace: false, paths: Vec::new() };
        let restore = |path: &str| restore::restore_one(&options, &top.join(path), None);
        assert!(restore("a").unwrap().ends_with("removed on 2026-12-18, with 1 empty directory"));
        assert!(
            top.join("a/sub/empty").is_dir() && top.join("a/f").is_file() && !top.join("a/later").exists()
        );
        assert!(!top.join(".trash/2026-12-18/a/sub").exists());
        assert_eq!(
            empty(&EmptyOptions { older_than: Some(Duration::from_secs(3600)), dir: top.clone() }).unwrap(),
            std::process::ExitCode::SUCCESS
        );
        restore("alone").unwrap();
        assert!(top.join("alone").is_dir());
        assert_eq!(
            empty(&EmptyOptions { older_than: None, dir: top.clone() }).unwrap(),
            std::process::ExitCode::SUCCESS
        );
        assert_eq!(std::fs::read_dir(top.join(".trash")).unwrap().count(), 0);
    }
}
