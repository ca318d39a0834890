//! Finds what a job has written in its guest to paths that stand for the host's files. Those writes cannot come back,
//! because a guest may change nothing outside the job's directory.

use std::collections::BTreeSet;
use std::path::Path;

use files::shell::quote;
use files::{Result, mounts};
use ha::stream::Frame;

use super::HOME;
use crate::guest::{Guest, Pipes};

/// The most bytes of paths that a guest reports.
const REPORT_MAX_BYTES: usize = 64 << 10;
/// The guest's own programs write in these directories, and below them.
const SYSTEM: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];

fn words<'a>(paths: impl Iterator<Item = &'a Path>) -> String {
    // The guest's temporary files are its own.
    let is_watched = |path: &&Path| !["/tmp", "/var/tmp"].iter().any(|own| Path::new(own).starts_with(path));
    paths.filter(is_watched).map(|path| quote(&path.to_string_lossy()) + " ").collect()
}

/// Shell code for a function that lists the watched trees. Its arguments are further tests for `find`. The hidden
/// entries of the guest's home hold caches and settings.
fn lister() -> String {
    format!(
        "list() {{ while IFS= read -r top; do [ ! -e \"$top\" ] || find \"$top\" -xdev \
         \\( -path '/root/.*' -o -path {HOME}/work -o -path {HOME}/listed \\) -prune -o \"$@\" -print; \
         done <{HOME}/watched; }}"
    )
}

/// Shell code that chooses the trees to watch: the mounts of Brickyard, and the user's home on both sides. It adds the host's
/// other mounts and the ancestors of `directory`, unless the image has them.
pub(super) fn choose_trees(home: Option<&Path>, directory: &Path) -> Result<String> {
    let mounts = mounts::read()?;
    let cluster = mounts.iter().filter(|mount| mount.is_brickyard()).map(|mount| mount.path.as_path());
    let always = words([Path::new("/root"), Path::new(HOME)].into_iter().chain(cluster).chain(home));
    let others = mounts.iter().map(|mount| mount.path.as_path());
    let others = others.filter(|path| !SYSTEM.iter().any(|system| path.starts_with(system)));
    let others = words(others.chain(directory.ancestors()));
    Ok(format!(
        "{{ printf '%s\\n' {always}; for top in {others}; do [ -e \"$top\" ] || printf '%s\\n' \"$top\"; done; }} \
         >{HOME}/watched"
    ))
}

/// Shell code that records the watched trees before the job.
pub(super) fn record() -> String {
    format!("{}; list >{HOME}/listed 2>/dev/null", lister())
}

/// A line for each entry that is new or has changed since [`record`]. `None` if the guest lacks a program. It needs no
/// space on the guest's disk.
pub(super) fn find_writes(guest: &Guest) -> Result<Option<Vec<String>>> {
    let script = format!(
        "for program in find sort uniq; do command -v $program >/dev/null || exit 1; done; {}\n\
         {{ list | sort -u | sort - {HOME}/listed {HOME}/listed | uniq -u; list ! -type d -newer {HOME}/listed; }} \
         | while IFS= read -r path; do [ -L \"$path\" ] || [ ! -d \"$path\" ] || path=$path/; \
         printf '%s\\n' \"$path\"; done | head -c {REPORT_MAX_BYTES}",
        lister()
    );
    let mut report = Vec::new();
    let status = guest.run_with(&script, Pipes { input: None, is_paced: true }, |frame| {
        if let Some(Frame::Output(bytes)) = frame.filter(|_| report.len() < REPORT_MAX_BYTES) {
            report.extend(bytes);
        }
        Ok(())
    })?;
    let report = String::from_utf8_lossy(&report);
    // A directory ends in a slash. `mkdir -p` of one that the host has would have changed nothing there.
    let is_lost = |line: &&str| !(line.ends_with('/') && Path::new(line).is_dir());
    let paths: BTreeSet<&Path> = report.lines().filter(is_lost).map(Path::new).collect();
    let tops = paths.iter().filter(|path| path.parent().is_none_or(|parent| !paths.contains(parent)));
    let lines = tops.map(|path| format!("{path:?}: it is outside the job's directory"));
    Ok((status == 0).then(|| lines.collect()))
}
