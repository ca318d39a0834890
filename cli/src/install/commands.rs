//! The links `qsub`, `qstat` and so on. They never replace or hide the commands of another scheduler.

use std::path::{Path, PathBuf};

/// The directory below the prefix that always has the links.
pub const OWN_DIR: &str = "lib/brickyard/bin";

/// The paths of all commands in a directory.
pub fn in_dir(dir: &Path) -> Vec<PathBuf> {
    commands::COMMANDS.iter().map(|(name, _)| dir.join(name)).collect()
}

fn is_ours(path: &Path) -> bool {
    path.read_link().is_ok_and(|target| target.ends_with("brickyard"))
}

/// The links in the prefix's `bin` that lead to Brickyard.
pub fn installed(prefix: &Path) -> Vec<PathBuf> {
    in_dir(&prefix.join("bin")).into_iter().filter(|path| is_ours(path)).collect()
}

/// The links to make in the prefix's `bin`: all of them, or none if another scheduler has one of the names.
pub fn free(prefix: &Path) -> Vec<PathBuf> {
    let search = std::env::var_os("PATH").unwrap_or_default();
    let usual = [prefix.join("bin"), "/usr/local/bin".into(), "/usr/bin".into()];
    let mut candidates = usual.into_iter().chain(std::env::split_paths(&search)).flat_map(|dir| in_dir(&dir));
    let Some(other) = candidates.find(|path| path.symlink_metadata().is_ok() && !is_ours(path)) else {
        return in_dir(&prefix.join("bin"));
    };
    println!(
        "{} belongs to another scheduler. To use Brickyard's commands, put {} first on PATH.",
        other.display(),
        prefix.join(OWN_DIR).display()
    );
    Vec::new()
}
