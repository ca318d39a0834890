//! Finds the files of the control directory that a rollback has brought back without their data.
//!
//! A daemon's own file is moved aside, because every daemon copes with a missing one. A file that the administrator has
//! written stays: without it the cluster would silently follow other rules.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::{At, Result, rollback, shown};

/// The directories of the daemons and of the administrator. The others belong to users.
const SEARCHED: [&str; 9] =
    ["config", "hosts", "jobs", "machines", "master", "metrics", "nodes", "services", "status"];
/// The directories in `nodes` that only daemons write.
const NODE_RECORDS: [&str; 6] = ["commands", "held", "reports", "running", "subnets", "unknown"];

/// Whether the administrator has written the file with this path below the control directory.
fn is_configuration(relative: &Path) -> bool {
    let is_node_record = NODE_RECORDS.iter().any(|dir| relative.starts_with(Path::new("nodes").join(dir)));
    relative.starts_with("config")
        || relative.parent() == Some(Path::new("services"))
        || (relative.starts_with("nodes") && !is_node_record)
}

/// Moves an entry of the control directory into `aside`, under a name that shows where it was.
pub(super) fn set_aside(layout: &Layout, relative: &Path, aside: &Path) -> Result<()> {
    let name = relative.to_string_lossy().replace('/', ",");
    match Disk::default().rename(&layout.root().join(relative), &aside.join(name)) {
        Err(error) if error.may_be_users_fault() => {
            tracing::warn!(%error, "a file from before the rollback stays");
            Ok(())
        }
        other => other,
    }
}

/// Moves the daemons' lost files into `aside`, and returns the paths of the administrator's.
pub(super) fn sweep(layout: &Layout, aside: &Path, note_progress: &dyn Fn()) -> Result<Vec<PathBuf>> {
    let administrator = layout.administrator()?;
    let mut names = disk::names(layout.root())?;
    names.retain(|name| SEARCHED.contains(&name.as_str()) || name.starts_with("accounting"));
    let mut open: Vec<PathBuf> = names.into_iter().map(PathBuf::from).collect();
    let mut configuration = Vec::new();
    while let Some(relative) = open.pop() {
        note_progress();
        let path = layout.root().join(&relative);
        let mut examine = || {
            let entry = path.symlink_metadata().at("stat", &path)?;
            // A user could replace a directory of their own by a link.
            if entry.is_dir() && [0, administrator].contains(&entry.uid()) {
                open.extend(disk::names(&path)?.into_iter().map(|name| relative.join(name)));
            }
            rollback::has_lost_data(&path)
        };
        match examine() {
            Ok(true) if is_configuration(&relative) => configuration.push(shown(&path)),
            Ok(true) => {
                tracing::warn!(path = %shown(&path).display(), "the rollback has lost the data of a file");
                set_aside(layout, &relative, aside)?;
            }
            Ok(false) => {}
            Err(error) if error.may_be_users_fault() => tracing::debug!(%error, "an entry is not examined"),
            Err(error) => return Err(error),
        }
    }
    Ok(configuration)
}
