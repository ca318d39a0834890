//! Finds the control directory.

use std::path::{Path, PathBuf};

use files::At;
use files::advice::{NO_CLUSTER, START_MASTER};
use files::layout::Layout;
use files::mounts::{self, Mount};
use queue::variables;
use rustix::io::Errno;

use crate::Failure;

/// Name of the control directory on the mount.
const NAME: &str = ".cluster";
/// The variable that says where it is.
const VARIABLE: &str = "BRICKYARD_ROOT";
/// The virtual extended attribute in which a mount shows its cluster's ID, also while no server answers.
const CLUSTER_ATTRIBUTE: &str = "system.brickyard.cluster";

/// Finds the control directory. Inside a mount, it is never that of another cluster.
pub(crate) fn layout() -> Result<Layout, Failure> {
    if let Some(given) = std::env::var_os(VARIABLE).filter(|v| !v.is_empty()) {
        let given = PathBuf::from(given);
        return [given.join(NAME), given.clone()]
            .iter()
            .find(|p| p.join("jobs").is_dir())
            .map(|p| Layout::new(p))
            .ok_or_else(|| {
                let is_named = |mount: &Mount| mount.path == given || mount.path.join(NAME) == given;
                if let Some(mount) = newest_first().into_iter().find(is_named)
                    && mount.path.join(NAME).try_exists().is_ok()
                {
                    return Failure::new(why_missing(Some(&mount)));
                }
                Failure::new(format!(
                    "{VARIABLE}={} is neither a Brickyard mount nor its {NAME} directory: mount it or correct the variable",
                    given.display()
                ))
            });
    }
    // Inside a job. `SGE_ROOT` alone may be left from an installation of Grid Engine.
    if let Some(root) = std::env::var_os("SGE_ROOT").filter(|_| std::env::var_os(variables::RUN).is_some()) {
        return Ok(Layout::new(Path::new(&root)));
    }
    let mounts = newest_first();
    let own = working_mount(&mounts);
    let cluster = own.map(cluster_of).transpose()?;
    // The working directory may be on a mount of a subdirectory, beside a mount of the same cluster's root.
    let may_serve = |mount: &&Mount| own.is_none() || cluster_of(mount).ok() == cluster;
    let mut unusable = None;
    for mount in own.into_iter().chain(mounts.iter().filter(may_serve)) {
        let root = mount.path.join(NAME);
        match root.join("jobs").metadata().at("use", &root) {
            Ok(_) => return Ok(Layout::new(&root)),
            Err(error) if error.is_not_found() => {}
            Err(error) => unusable = unusable.or(Some(Failure::from(error))),
        }
    }
    Err(unusable.unwrap_or_else(|| Failure::new(why_missing(own.or(mounts.first())))))
}

/// Says what to add on a host without a control directory. `mount` is the mount that should have it.
fn why_missing(mount: Option<&Mount>) -> String {
    let Some(mount) = mount else {
        return format!(
            "no Brickyard filesystem is mounted here: mount one, or set {VARIABLE} to its mount point; {NO_CLUSTER}"
        );
    };
    let path = mount.path.display();
    match mount.source.to_string_lossy().rsplit_once(":/") {
        Some((servers, dir)) if !dir.is_empty() => format!(
            "{path} shows only the directory /{dir} of its cluster, and no mount here has its {NAME}: mount {servers}:/ \
             too, and start a master if none has run"
        ),
        _ => format!("the cluster at {path} has never had a master, and so has no {NAME}: {START_MASTER}"),
    }
}

fn newest_first() -> Vec<Mount> {
    mounts::read().unwrap_or_default().into_iter().rev().filter(Mount::is_brickyard).collect()
}

/// The kernel knows the working directory by itself: a mount that does not answer is not asked.
fn working_mount(newest_first: &[Mount]) -> Option<&Mount> {
    containing(newest_first, &std::env::current_dir().ok()?)
}

/// The innermost mount that contains `path`. Of several on one mount point it is the newest.
fn containing<'a>(newest_first: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    let around = newest_first.iter().filter(|mount| path.starts_with(&mount.path));
    around.min_by_key(|mount| std::cmp::Reverse(mount.path.components().count()))
}

/// The ID of a mount's cluster.
fn cluster_of(mount: &Mount) -> files::Result<Option<String>> {
    let mut id = [0; 64];
    match rustix::fs::getxattr(&mount.path, CLUSTER_ATTRIBUTE, &mut id[..]) {
        Ok(length) => Ok(Some(String::from_utf8_lossy(&id[..length]).into_owned())),
        Err(Errno::NOTSUP) => Ok(None),
        Err(error) => Err(error).at("use the mount", &mount.path),
    }
}

/// The mount that selects a cluster for a command that runs inside a mount, if it belongs to another cluster than
/// `cluster`. `BRICKYARD_ROOT` wins over the working directory.
///
/// # Errors
/// That mount's process has died.
pub fn mount_of_other_cluster(cluster: &str) -> files::Result<Option<PathBuf>> {
    let mounts = newest_first();
    let Some(own) = working_mount(&mounts) else { return Ok(None) };
    let given = std::env::var_os(VARIABLE).and_then(|given| std::path::absolute(given).ok());
    let meant = given.and_then(|given| containing(&mounts, &given)).unwrap_or(own);
    Ok(cluster_of(meant)?.filter(|id| id != cluster).map(|_| meant.path.clone()))
}

/// An absolute path of the working directory, as the user sees it.
pub(crate) fn working_directory() -> Result<String, Failure> {
    let real = std::env::current_dir()
        .map_err(|e| Failure::new(format!("cannot get the working directory: {e}")))?;
    // `PWD` keeps the links the user came by, if it is the same place.
    let seen = std::env::var("PWD").ok().map(PathBuf::from).filter(|p| p.is_absolute() && same(p, &real));
    let path = seen.unwrap_or(real);
    path.into_os_string()
        .into_string()
        .map_err(|p| Failure::new(format!("the working directory {p:?} isn't UTF-8 text")))
}

fn same(a: &Path, b: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    match (a.metadata(), b.metadata()) {
        (Ok(a), Ok(b)) => (a.dev(), a.ino()) == (b.dev(), b.ino()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(path: &str, source: &str) -> Mount {
        let fs_type = "fuse.brickyard".into();
        Mount { path: path.into(), device: 0, fs_type, source: source.into(), is_writable: true }
    }

    #[test]
    fn innermost_and_newest_mount_contains_a_path() {
        let mounts = [mount("/a", "new"), mount("/a", "covered"), mount("/a/inner", "inner")];
        let source = |path| containing(&mounts, Path::new(path)).and_then(|mount| mount.source.to_str());
        assert_eq!(source("/a"), Some("new"));
        assert_eq!(source("/a/project"), Some("new"));
        assert_eq!(source("/a/inner/x"), Some("inner"));
        // A name that only begins alike is another directory.
        assert_eq!(source("/a/innermost"), Some("new"));
        assert_eq!(source("/ab"), None);
    }

    #[test]
    fn missing_part_is_named_with_its_command() {
        assert!(why_missing(None).contains("`brickyard setup`"));
        for source in ["brickyard", "h1,h2:/", "[::1]:7000:/"] {
            assert!(why_missing(Some(&mount("/mnt", source))).contains("brickyard-master"), "{source}");
        }
        assert!(why_missing(Some(&mount("/home", "h1,h2:/home"))).contains("mount h1,h2:/ too"));
    }
}
