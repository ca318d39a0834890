//! `brickyard job diff`.

use std::process::ExitCode;

use anyhow::{Result, anyhow};
use commands::kept::{self, Submitted};
use plan::JobId;
use queue::frozen::{Dir, Frozen};
use similar::TextDiff;

use super::failed;
use crate::term::show::plain;
use crate::user::snapshot::diff::walk_without;
use crate::user::volume::shown;

/// The unchanged lines around each change of a script.
const SCRIPT_CONTEXT: usize = 2;

pub(super) fn run(jobs: [JobId; 2]) -> Result<ExitCode> {
    let [old, new] = jobs.map(|job| kept::describe(job).map_err(failed));
    let old = old?;
    let new = new?;
    let script = |job: &Submitted| String::from_utf8_lossy(&job.script).into_owned();
    print_section("Options", changed_lines(&old.options, &new.options, 0));
    print_section("Variables", changed_lines(&old.variables, &new.variables, 0));
    print_section("Script", changed_lines(&script(&old), &script(&new), SCRIPT_CONTEXT));
    let mut is_complete = true;
    for dir in common_dirs(&old.frozen, &new.frozen) {
        [&old.frozen, &new.frozen].into_iter().try_for_each(Frozen::require_snapshots)?;
        let [old_root, new_root] = [&old, &new].map(|job| dir.volume_in(&job.frozen.snapshot));
        let except = old.frozen.except.iter().chain(&new.frozen.except);
        let except =
            Vec::from_iter(except.filter(|live| dir.contains(live)).map(|live| live.below.as_path()));
        let (lines, was_readable) = walk_without([&old_root, &new_root], &dir.below, &except)?;
        print_section(&format!("Files in {}", shown(&dir.live())), lines);
        is_complete &= was_readable;
    }
    if is_complete { Ok(ExitCode::SUCCESS) } else { Err(anyhow!("some directories are not compared")) }
}

/// The directories that are frozen in both jobs. The options show the others.
fn common_dirs<'a>(old: &'a Frozen, new: &'a Frozen) -> impl Iterator<Item = &'a Dir> {
    let is_in = |frozen: &Frozen, dir: &Dir| frozen.dirs.iter().any(|above| above.contains(dir));
    let differ = old.snapshot != new.snapshot;
    old.dirs.union(&new.dirs).filter(move |dir| differ && is_in(old, dir) && is_in(new, dir))
}

/// Lines that begin with `-`, `+` or a space. The text is a user's, and root may be reading it.
fn changed_lines(old: &str, new: &str, context: usize) -> Vec<String> {
    let diff = TextDiff::from_lines(old, new);
    let groups = diff.grouped_ops(context);
    let changes = groups.iter().flatten().flat_map(|op| diff.iter_changes(op));
    changes
        .map(|change| format!("{} {}", change.tag(), plain(change.value().trim_end_matches('\n'))))
        .collect()
}

fn print_section(heading: &str, lines: Vec<String>) {
    if !lines.is_empty() {
        println!("{heading}:");
        lines.iter().for_each(|line| println!("{line}"));
    }
}
