//! The links `qsub`, `sbatch` and so on. They never replace or hide the commands of another scheduler.
//!
//! Some tools choose Slurm as soon as they find its commands. So those have a directory of their own, and an upgrade does
//! not put them on `PATH` (`an_upgrade_adds_no_slurm_command_to_the_path`).

use std::path::{Path, PathBuf};

/// The commands of one scheduler, which are linked all or not at all.
pub struct Family {
    commands: &'static [(&'static str, commands::Main)],
    /// The directory below the prefix that always has the links.
    pub own_dir: &'static str,
}

pub const GRID_ENGINE: Family = Family { commands: &commands::COMMANDS, own_dir: "lib/brickyard/bin" };
pub const SLURM: Family = Family { commands: commands::SLURM_COMMANDS, own_dir: "lib/brickyard/slurm" };

fn is_ours(path: &Path) -> bool {
    path.read_link().is_ok_and(|target| target.ends_with("brickyard"))
}

impl Family {
    /// The paths of all its commands in a directory.
    pub fn in_dir(&self, dir: &Path) -> Vec<PathBuf> {
        self.commands.iter().map(|(name, _)| dir.join(name)).collect()
    }

    /// The links in the prefix's `bin` that lead to Brickyard.
    pub fn installed(&self, prefix: &Path) -> Vec<PathBuf> {
        self.in_dir(&prefix.join("bin")).into_iter().filter(|path| is_ours(path)).collect()
    }

    /// The links to make in the prefix's `bin`: all of them, or none if another scheduler has one of the names.
    pub fn free(&self, prefix: &Path) -> Vec<PathBuf> {
        let search = std::env::var_os("PATH").unwrap_or_default();
        let usual = [prefix.join("bin"), "/usr/local/bin".into(), "/usr/bin".into()];
        let mut candidates =
            usual.into_iter().chain(std::env::split_paths(&search)).flat_map(|dir| self.in_dir(&dir));
        let Some(other) = candidates.find(|path| path.symlink_metadata().is_ok() && !is_ours(path)) else {
            return self.in_dir(&prefix.join("bin"));
        };
        println!(
            "{} belongs to another scheduler. To use Brickyard's commands, put {} first on PATH.",
            other.display(),
            prefix.join(self.own_dir).display()
        );
        Vec::new()
    }
}
