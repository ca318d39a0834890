//! The directories that a job sees as they were at its submission, at their usual paths.
//!
//! The submitter takes one snapshot in each of their volumes, all with the same name. A [kept submission](crate::kept) keeps
//! those snapshots, and the job's shepherds mount them.
//!
//! 1. A user's jobs share a snapshot only if the namespace confirms that their directories have not changed since
//!    (`tests`: `submissions_share_a_snapshot_until_something_changes`).

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use files::clock::now_ms;
use files::names::plain_name;
use files::{At, Result, refuse};
use plan::request::is_default;
use serde::{Deserialize, Serialize};

use crate::job_snapshots::{self, FROZEN_PREFIX, SNAPSHOTS};

/// The most directories of each kind that a job can name.
pub const DIRS_MAX: usize = 64;
/// In this attribute of a directory, a mount names a snapshot that can be shared. The inode numbers of the exceptions follow.
const UNCHANGED: &str = "system.brickyard.unchanged";

/// A directory in a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Dir {
    /// The real path of the volume.
    pub top: PathBuf,
    /// The directory's path in the volume.
    pub below: PathBuf,
}

impl Dir {
    fn find(path: &Path) -> Result<Dir> {
        let (top, below) = job_snapshots::locate(path, "freezing")?;
        let dir = Dir { top, below };
        match dir.live().to_str() {
            _ if !path.is_dir() => refuse(format!("{} is no directory", path.display())),
            None => refuse(format!("the real path of {} isn't UTF-8 text", path.display())),
            Some(_) => Ok(dir),
        }
    }

    /// The directory's usual path.
    pub fn live(&self) -> PathBuf {
        self.top.iter().chain(&self.below).collect()
    }

    /// The path of the directory's volume in a snapshot.
    pub fn volume_in(&self, snapshot: &str) -> PathBuf {
        self.top.join(SNAPSHOTS).join(snapshot)
    }

    /// Whether another directory is this one, or lies below it.
    pub fn contains(&self, other: &Dir) -> bool {
        other.top == self.top && other.below.starts_with(&self.below)
    }
}

/// What a job has frozen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frozen {
    /// The frozen directories.
    pub dirs: BTreeSet<Dir>,
    /// The directories below them that stay live.
    pub except: BTreeSet<Dir>,
    /// The real path of each frozen or live directory that the user has named through a symbolic link or `..`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub aliases: BTreeMap<PathBuf, PathBuf>,
    /// The name of the snapshots. It is empty until they are taken.
    pub snapshot: String,
    /// When they were taken, in seconds since 1970.
    pub taken_s: i64,
    /// For how long after that the submission is kept, even if the job is over.
    pub retain_s: u64,
    /// Set for a job of `srun` or `salloc`, whose submission has neither its command nor its variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub call: Option<Call>,
}

/// A command as its user has called it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The command's name and its arguments.
    pub words: Vec<String>,
    /// Its variables.
    pub environment: BTreeMap<String, String>,
}

impl Frozen {
    /// Prepares the freezing of some directories. An exception that is below none of them is live anyway, and is left out.
    ///
    /// # Errors
    /// A directory is missing, or in no volume.
    pub fn of(dirs: &[PathBuf], except: &[PathBuf]) -> Result<Frozen> {
        let mut frozen = Frozen::default();
        for path in dirs {
            let dir = frozen.find(path)?;
            frozen.dirs.insert(dir);
        }
        for path in except {
            let real = path.canonicalize().at("find", path)?;
            if frozen.dirs.iter().any(|dir| dir.live() == real) {
                return refuse(format!("{} cannot be both frozen and live", path.display()));
            }
            if frozen.dirs.iter().any(|dir| real.starts_with(dir.live())) {
                let dir = frozen.find(path)?;
                if !frozen.dirs.iter().any(|above| above.contains(&dir)) {
                    return refuse(format!("{} is another mount within a frozen directory", path.display()));
                }
                frozen.except.insert(dir);
            }
        }
        Ok(frozen)
    }

    fn find(&mut self, path: &Path) -> Result<Dir> {
        let dir = Dir::find(path)?;
        self.aliases.extend((dir.live() != path).then(|| (path.to_owned(), dir.live())));
        Ok(dir)
    }

    /// Refuses directories that this view would not show as a new job asks for them.
    ///
    /// # Errors
    /// One of `dirs` is live here, or one of `except` is frozen.
    pub fn require_alike(&self, dirs: &[PathBuf], except: &[PathBuf]) -> Result<()> {
        // The live directory may be gone.
        let real = |path: &PathBuf| self.aliases.get(path).cloned().or_else(|| path.canonicalize().ok());
        let is_frozen = |path: &&PathBuf| {
            let real = real(path).unwrap_or_else(|| path.to_path_buf());
            let nearest =
                |all: &BTreeSet<Dir>| all.iter().map(Dir::live).filter(|dir| real.starts_with(dir)).max();
            nearest(&self.dirs) > nearest(&self.except)
        };
        match (dirs.iter().find(|dir| !is_frozen(dir)), except.iter().find(is_frozen)) {
            (Some(dir), _) => refuse(format!("it has not frozen {}", dir.display())),
            (_, Some(dir)) => refuse(format!("it has not left {} live", dir.display())),
            (None, None) => Ok(()),
        }
    }

    /// Until when the submission is kept, in seconds since 1970.
    pub fn until_s(&self) -> i64 {
        self.taken_s.saturating_add_unsigned(self.retain_s)
    }

    /// Takes the snapshots as the user `uid`, or shares recent ones. It keeps those of an earlier job.
    ///
    /// # Errors
    /// A mount refuses a snapshot.
    pub fn take(&mut self, uid: u32) -> Result<()> {
        if !self.snapshot.is_empty() {
            return Ok(());
        }
        self.taken_s = now_ms() / 1000;
        let shared = BTreeSet::from_iter(self.dirs.iter().map(|dir| self.shared(dir)));
        if let [Some(name)] = &Vec::from_iter(shared)[..]
            && is_of(name, uid)
        {
            self.snapshot.clone_from(name);
            return Ok(());
        }
        self.snapshot = format!("{FROZEN_PREFIX}{uid}-{}", job_snapshots::random_digits());
        self.snapshots().iter().try_for_each(|snapshot| job_snapshots::take(snapshot))
    }

    /// The snapshot that shows a directory as it is. Any failure means none, because a new snapshot is always right.
    fn shared(&self, dir: &Dir) -> Option<String> {
        let mut attribute = UNCHANGED.to_owned();
        for live in self.except.iter().filter(|live| dir.contains(live)) {
            attribute += &format!(".{}", live.live().metadata().ok()?.ino());
        }
        let mut name = [0; 64];
        let length = rustix::fs::getxattr(dir.live(), attribute, &mut name[..]).ok()?;
        String::from_utf8(name[..length].to_vec()).ok()
    }

    fn snapshots(&self) -> BTreeSet<PathBuf> {
        self.dirs.iter().map(|dir| dir.volume_in(&self.snapshot)).collect()
    }

    /// Refuses a job whose snapshots are gone.
    ///
    /// # Errors
    /// One is missing, or cannot be reached.
    pub fn require_snapshots(&self) -> Result<()> {
        for snapshot in self.snapshots() {
            if !files::layout::exists(&snapshot)? {
                return refuse(format!(
                    "the snapshot {} was deleted, or isn't on this host",
                    snapshot.display()
                ));
            }
        }
        Ok(())
    }

    /// Describes why it is invalid. It may come from an untrusted writer.
    pub(crate) fn fault(&self) -> Option<String> {
        let is_plain = |path: &Path| path.components().all(|part| matches!(part, Component::Normal(_)));
        let is_valid = |dir: &Dir| dir.top.strip_prefix("/").is_ok_and(is_plain) && is_plain(&dir.below);
        let has_name = self.snapshot.is_empty()
            || (self.snapshot.starts_with(FROZEN_PREFIX) && plain_name(&self.snapshot));
        if !(1..=DIRS_MAX).contains(&self.dirs.len())
            || self.except.len() > DIRS_MAX
            || self.aliases.len() > 2 * DIRS_MAX
        {
            Some(format!("a job may freeze {DIRS_MAX} directories, with as many exceptions"))
        } else if !has_name || !self.dirs.iter().chain(&self.except).all(is_valid) {
            Some("the paths of its frozen directories are invalid".into())
        } else {
            None
        }
    }
}

/// Whether a snapshot has a name that [`Frozen::take`] gives for this user.
pub(crate) fn is_of(snapshot: &str, uid: u32) -> bool {
    snapshot.starts_with(&format!("{FROZEN_PREFIX}{uid}-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_serves_only_jobs_that_ask_for_the_same() {
        let dirs =
            |all: &[&str]| all.iter().map(|below| Dir { top: "/none".into(), below: below.into() }).collect();
        let aliases = [("/none/current".into(), "/none/code".into())].into();
        let frozen = Frozen {
            dirs: dirs(&["code", "code/out/fixed"]),
            except: dirs(&["code/out"]),
            aliases,
            ..Frozen::default()
        };
        let paths = |all: &[&str]| Vec::from_iter(all.iter().map(|below| Path::new("/none").join(below)));
        let is_alike = |dirs, except| frozen.require_alike(&paths(dirs), &paths(except)).is_ok();
        assert!(is_alike(&["code/.", "current", "code/src", "code/out/fixed"], &["code/out/a", "other"]));
        assert!(!is_alike(&["other"], &[]) && !is_alike(&["code/out"], &[]) && !is_alike(&["code2"], &[]));
        assert!(!is_alike(&[], &["code/src"]) && !is_alike(&[], &["current"]));
    }

    #[test]
    fn a_path_that_could_leave_its_volume_is_a_fault() {
        let frozen = |top: &str, below: &str, snapshot: &str| Frozen {
            dirs: [Dir { top: top.into(), below: below.into() }].into(),
            snapshot: snapshot.into(),
            ..Frozen::default()
        };
        assert_eq!(frozen("/mnt/home/ann", "", "job-frozen-7-ab").fault(), None);
        for (top, below, snapshot) in [
            ("mnt", "a", "job-frozen-7-ab"),
            ("/mnt/..", "a", "job-frozen-7-ab"),
            ("/mnt", "/etc", "job-frozen-7-ab"),
            ("/mnt", "a/../..", "job-frozen-7-ab"),
            ("/mnt", "a", "job-frozen-7-ab/../.."),
            ("/mnt", "a", "daily"),
        ] {
            assert!(frozen(top, below, snapshot).fault().is_some(), "{top} {below} {snapshot}");
        }
    }
}
