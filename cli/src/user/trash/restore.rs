//! `brickyard trash restore`: chooses what to restore of a path, and reports each entry that it could not restore.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail};
use wire::meta::trash::Day;

use super::permissions::Counterparts;
use super::{
    Found, RemovedFile, RestoreOptions, Selection, found, has_directory, is_trash, live_entry, minute, moves,
};
use crate::term::{errors, show};

pub(super) fn run(options: &RestoreOptions) -> Result<ExitCode> {
    let to = options.to.as_ref().map(|to| to.canonicalize().with_context(|| to.display().to_string()));
    let to = to.transpose()?;
    if let Some(to) = to.as_ref().filter(|to| !to.is_dir()) {
        bail!("{} is not a directory", to.display());
    }
    let mut code = ExitCode::SUCCESS;
    for path in &options.paths {
        match restore_one(options, path, to.as_deref()) {
            Ok(line) => println!("{line}"),
            Err(error) => {
                errors::report(&error);
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Restores a file or a tree, durably. Returns the line to print.
pub(super) fn restore_one(options: &RestoreOptions, path: &Path, to: Option<&Path>) -> Result<String> {
    let selection = Selection::new(path)?;
    let shown = selection.path.display();
    let top = match (to, selection.path.file_name()) {
        (Some(to), Some(name)) => to.join(name),
        (Some(to), None) => to.to_owned(),
        (None, _) => selection.path.clone(),
    };
    let depth = selection.path.iter().count();
    let target =
        |removed: &RemovedFile| top.iter().chain(removed.path.iter().skip(depth)).collect::<PathBuf>();
    let Found { removed, denied } = choose_day(options, &selection, &target)?;
    let chosen = choose_entries(&removed);
    let Some(first) = chosen.first() else {
        let day = options.from.map(|day| format!(" of {day}")).unwrap_or_default();
        bail!("nothing in the trash{day} was {shown}; `brickyard trash list DIR` shows its content");
    };
    // An `fsync` of any directory covers all earlier operations of the mount, and every user may read the trash.
    let trash = first.stored.ancestors().find(|at| is_trash(at)).context("the file is not in a trash")?;
    let trash = File::open(trash).with_context(|| trash.display().to_string())?;
    let wider = if to.is_none() { below_missing_parent(&selection.path, first.day)? } else { None };
    let counterparts = Counterparts::new(wider.as_deref().unwrap_or(removed.as_slice()), &chosen);
    let (restored, mut failures) = move_all(&chosen, &counterparts, &target, options.replace);
    trash.sync_all().with_context(|| format!("{}: cannot make the restore durable", top.display()))?;

    if first.path == selection.path && !first.is_dir {
        let line = format!("{}: restored as it was removed at {} UTC", top.display(), minute(first.when));
        return failures.pop().map_or(Ok(line), Err);
    }
    failures.extend(denied.iter().map(|dir| anyhow!("{}: you may not read this directory", dir.display())));
    let count = |entries: &[&RemovedFile], is_dir| {
        entries.iter().filter(|entry| entry.is_dir == is_dir).count() as u64
    };
    let files = count(&restored, false);
    if !failures.is_empty() {
        failures.iter().for_each(errors::report);
        bail!("{files} of {} files below {shown} were restored", count(&chosen, false));
    }
    let directories = match count(&restored, true) {
        0 => String::new(),
        count => format!(", with {}", show::counted(count, "empty directory", "empty directories")),
    };
    let (were, files) = (if files == 1 { "was" } else { "were" }, show::counted(files, "file", "files"));
    Ok(format!("{}: {files} restored that {were} removed on {}{directories}", top.display(), first.day))
}

/// The last day on which a selected file was removed. Without one, the last day that has a missing directory.
fn choose_day(
    options: &RestoreOptions,
    selection: &Selection,
    target: &dyn Fn(&RemovedFile) -> PathBuf,
) -> Result<Found> {
    let mut only_directories = Found::default();
    for (day, day_dirs) in selection.days()? {
        if options.from.is_some_and(|from| from != day) {
            continue;
        }
        let mut found = found(selection, &day_dirs)?;
        found.removed.retain(|removed| !removed.is_dir || !has_directory(&target(removed)));
        if found.removed.iter().any(|removed| !removed.is_dir) {
            return Ok(found);
        }
        if only_directories.removed.is_empty() {
            only_directories = found;
        }
    }
    Ok(only_directories)
}

/// The entries of a day below the highest missing directory above a path, newest first. They show the last permissions
/// of the missing directories. `None` if the parent exists.
fn below_missing_parent(path: &Path, day: Day) -> Result<Option<Vec<RemovedFile>>> {
    let missing = path.ancestors().skip(1).take_while(|at| live_entry(at).is_none()).last();
    let Some(missing) = missing else { return Ok(None) };
    let selection = Selection { path: missing.to_owned(), stored: None };
    let Some((_, day_dirs)) = selection.days()?.into_iter().find(|(other, _)| *other == day) else {
        return Ok(None);
    };
    Ok(Some(found(&selection, &day_dirs)?.removed))
}

/// The entries that fit into one tree, sorted by path. A path may have been a file and a directory on the same day.
/// The newest file then decides, and an empty directory comes last.
fn choose_entries(newest_first: &[RemovedFile]) -> Vec<&RemovedFile> {
    let (directories, files): (Vec<_>, Vec<_>) = newest_first.iter().partition(|removed| removed.is_dir);
    let mut chosen: BTreeMap<&Path, &RemovedFile> = BTreeMap::new();
    for removed in files.into_iter().chain(directories) {
        let path = removed.path.as_path();
        let is_below_file = path.ancestors().any(|at| chosen.get(at).is_some_and(|above| !above.is_dir));
        let next = chosen.range::<Path, _>((Bound::Included(path), Bound::Unbounded)).next();
        let is_taken = next.is_some_and(|(next, _)| next.starts_with(path));
        if !is_below_file && !is_taken {
            chosen.insert(path, removed);
        }
    }
    chosen.into_values().collect()
}

/// Returns the restored entries, and the failures.
fn move_all<'a>(
    chosen: &[&'a RemovedFile],
    counterparts: &Counterparts<'_>,
    target: &dyn Fn(&RemovedFile) -> PathBuf,
    replace: bool,
) -> (Vec<&'a RemovedFile>, Vec<anyhow::Error>) {
    let (mut made, mut restored, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for removed in chosen {
        let result = if removed.is_dir {
            moves::make_dirs(&target(removed), &removed.stored, &mut made)
        } else {
            moves::move_back(&removed.stored, &target(removed), replace, &mut made)
        };
        match result {
            Ok(()) => restored.push(*removed),
            Err(error) => failures.push(error),
        }
    }
    for (dir, like) in made.iter().rev() {
        let copied = counterparts.apply(dir, like);
        failures.extend(
            copied
                .with_context(|| format!("{}: cannot restore its permissions or attributes", dir.display()))
                .err(),
        );
    }
    restored.iter().copied().for_each(tidy);
    (restored, failures)
}

/// Removes the directories that a restore has left empty in the trash.
fn tidy(restored: &RemovedFile) {
    for dir in restored.stored.ancestors().skip(usize::from(!restored.is_dir)) {
        if dir.parent().is_none_or(is_trash) || moves::remove_dir(dir).is_err() {
            return;
        }
    }
}
