//! The quotas, trash rules and storage classes of the directories in a tree.
//!
//! Snapshots do not have these settings, and a change of a quota or a class is in no diff and no journal. Each run
//! therefore lists all of them, and stores them in a file of their own.
//!
//! 1. Only root sets and lists them, and only root can write that file
//!    (`backups_and_mirrors_carry_the_settings_of_directories`).
//! 2. A directory gets its quota after its content, so no quota fails a copy (the same test).

use std::collections::{BTreeMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use trees::workspace::TRASH_RULE_XATTR;
use trees::{Bytes, MAX_XATTR_BYTES, Node};

use crate::Monitor;

const FORMAT: u32 = 1;
const TEMPORARY: &str = "settings-new";
/// With an inode number appended, it lists the settings of the whole cluster from that directory on.
const LIST_XATTR: &str = "user.brickyard.settings.";
const QUOTA_XATTR: &str = "user.brickyard.quota";
/// The errors of a path that leads into a user's or a dead mount, or through a directory that was just removed.
const OUTSIDE_TREE: [ErrorKind; 3] =
    [ErrorKind::PermissionDenied, ErrorKind::NotConnected, ErrorKind::StaleNetworkFileHandle];
/// Why a version or a copy can lack its settings.
pub(crate) const NOT_RECORDED: &str = "it has no record of the settings; only root's runs on an unrestricted mount of \
    release 0.4.0 or later make one";

/// The settings of one directory, as the mount lists them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setting {
    quota: Option<String>,
    trash: Option<String>,
    class: Option<String>,
}

impl Setting {
    pub fn apply_class(&self, directory: &Node, monitor: &mut dyn Monitor) -> Result<()> {
        let Some(class) = &self.class else { return Ok(()) };
        monitor.set_class(directory, class).with_context(|| format!("cannot set the class {class}"))
    }

    pub fn apply_trash(&self, directory: &Node) -> Result<()> {
        let Some(rule) = &self.trash else { return Ok(()) };
        set(directory, TRASH_RULE_XATTR, rule).with_context(|| format!("cannot set the trash rule {rule}"))
    }

    /// It comes last, because the trash is a new directory that the quota could reject.
    pub fn apply_quota(&self, directory: &Node) -> Result<()> {
        let Some(limits) = &self.quota else { return Ok(()) };
        set(directory, QUOTA_XATTR, limits).with_context(|| format!("cannot set the quota {limits}"))
    }
}

fn set(directory: &Node, attribute: &str, value: &str) -> Result<(), Errno> {
    fs::setxattr(directory.handle(), attribute, value.as_bytes(), XattrFlags::empty())
}

/// The settings of a tree, by the paths below its top.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    format: u32,
    directories: BTreeMap<Bytes, Setting>,
}

/// The one field that every format has.
#[derive(Deserialize)]
struct Header {
    format: u32,
}

impl Settings {
    /// The present settings of the directories of a live tree, or of one in the raw view of a snapshot. `None` if its
    /// mount does not list them.
    pub fn of(top: &Node) -> Result<Option<Settings>> {
        let Some(listed) = list(top)? else { return Ok(None) };
        let mut directories = BTreeMap::new();
        let names = if listed.is_empty() { HashSet::new() } else { HashSet::from_iter(top.names()?) };
        for directory in listed {
            if let Some(path) = directory.locate(top, &names)? {
                directories.insert(path.as_path().into(), directory.setting);
            }
        }
        Ok(Some(Settings { format: FORMAT, directories }))
    }

    /// Whether a directory is on a mount that has settings. Another filesystem would store their attributes without effect.
    pub fn are_supported(directory: &Node) -> Result<bool> {
        Ok(list(directory)?.is_some())
    }

    pub fn get(&self, path: &Path) -> Option<&Setting> {
        self.directories.get(&Bytes::from(path))
    }

    /// The settings of the subtree at `top`.
    pub fn below(self, top: &Path) -> Settings {
        let inside = |(path, setting): (Bytes, Setting)| {
            Some((Bytes::from(path.as_path().strip_prefix(top).ok()?), setting))
        };
        Settings { format: FORMAT, directories: self.directories.into_iter().filter_map(inside).collect() }
    }

    /// Gives a complete tree these settings. Returns the number of those that the monitor has got as failures.
    pub fn apply(&self, top: &Node, monitor: &mut dyn Monitor) -> u64 {
        let mut failed = 0;
        // A directory comes after those below it, whose trashes its quota could reject.
        for (path, setting) in self.directories.iter().rev() {
            let results = match directory_at(top, path.as_path()) {
                Ok(directory) => vec![
                    setting.apply_class(&directory, monitor),
                    setting.apply_trash(&directory),
                    setting.apply_quota(&directory),
                ],
                Err(error) => vec![Err(error.context("cannot apply its settings"))],
            };
            for error in results.into_iter().filter_map(Result::err) {
                monitor.failed(path.as_path(), &error);
                failed += 1;
            }
        }
        failed
    }

    /// Removes those quotas in a live tree that [`Settings::apply`] will replace.
    pub fn remove_quotas(&self, top: &Node) -> Result<()> {
        let present = Settings::of(top)?.context("its mount does not list them")?;
        let has_quota =
            |all: &Settings, path: &Bytes| all.directories.get(path).is_some_and(|own| own.quota.is_some());
        for path in
            present.directories.keys().filter(|path| has_quota(&present, path) && has_quota(self, path))
        {
            set(&directory_at(top, path.as_path())?, QUOTA_XATTR, "none")?;
        }
        Ok(())
    }

    /// Reads the file with this name, if there is one.
    pub fn load(directory: &Node, name: &str) -> Result<Option<Settings>> {
        let cannot = || format!("cannot read the settings in {name}");
        let Some(text) = directory.read(name).with_context(cannot)? else { return Ok(None) };
        let Header { format } = serde_json::from_slice(&text).with_context(cannot)?;
        ensure!(format == FORMAT, "{name} has format {format}, and this program reads format {FORMAT}");
        serde_json::from_slice(&text).with_context(cannot).map(Some)
    }

    /// Replaces the file with this name atomically. `None` removes it.
    pub fn store(settings: Option<&Settings>, directory: &Node, name: &str) -> Result<()> {
        let store = || -> Result<()> {
            let Some(settings) = settings else { return Ok(directory.remove(name)?) };
            directory.remove(TEMPORARY)?;
            let mut file = directory.create(TEMPORARY)?;
            file.write_all(&serde_json::to_vec(settings)?)?;
            file.sync_all()?;
            Ok(directory.rename(TEMPORARY, directory, name)?)
        };
        store().context("cannot store the settings of the directories")
    }
}

fn directory_at(top: &Node, path: &Path) -> Result<Node> {
    let node = top.get(path)?;
    ensure!(
        node.meta.is_dir() && node.meta.dev() == top.meta.dev(),
        "{path:?} is not a directory of this mount"
    );
    Ok(node)
}

/// A line of the mount's list.
#[derive(Deserialize)]
struct Listed {
    inode: u64,
    /// The path from the root of the filesystem. A long one lacks its beginning.
    path: String,
    /// Its exact bytes, if it is not UTF-8.
    path_hex: Option<String>,
    #[serde(flatten)]
    setting: Setting,
}

impl Listed {
    /// The directory's path below `top`, whose entries are `names`. A mount does not show where `top` lies in the
    /// filesystem, so this looks for the end of the listed path that leads to the same inode.
    fn locate(&self, top: &Node, names: &HashSet<OsString>) -> Result<Option<PathBuf>> {
        if self.inode == top.meta.ino() {
            return Ok(Some(PathBuf::new()));
        }
        let bytes = match &self.path_hex {
            Some(digits) => from_hex(digits).context("the mount has listed an invalid path")?,
            None => self.path.clone().into_bytes(),
        };
        let parts: Vec<&OsStr> = bytes.split(|byte| *byte == b'/').map(OsStr::from_bytes).collect();
        for start in (0..parts.len()).filter(|start| names.contains(parts[*start])) {
            let path = PathBuf::from_iter(&parts[start..]);
            let found = match top.find(&path) {
                Err(error) if OUTSIDE_TREE.contains(&error.kind()) => None,
                found => found.with_context(|| format!("cannot look up {path:?} for its settings"))?,
            };
            if found.is_some_and(|found| found.id() == (top.meta.dev(), self.inode)) {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }
}

fn from_hex(digits: &str) -> Option<Vec<u8>> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

/// All directories with settings in the cluster of `node`. `None` if its mount does not list them for this process.
fn list(node: &Node) -> Result<Option<Vec<Listed>>> {
    let mut listed = Vec::<Listed>::new();
    let mut page = vec![0; MAX_XATTR_BYTES];
    loop {
        let first = listed.last().map_or(0, |last| last.inode + 1);
        let length = match fs::getxattr(node.handle(), format!("{LIST_XATTR}{first}"), &mut page[..]) {
            Err(Errno::NODATA | Errno::NOTSUP | Errno::PERM | Errno::ACCESS | Errno::NOSPC) => {
                return Ok(None);
            }
            length => length.context("cannot list the settings of the directories")?,
        };
        let text = std::str::from_utf8(&page[..length])?;
        let is_count_of_rest = |line: &str| line.starts_with("{\"more\":");
        for line in text.lines().filter(|line| !is_count_of_rest(line)) {
            listed.push(serde_json::from_str(line).context("the mount has listed an invalid setting")?);
        }
        if !text.lines().any(is_count_of_rest) {
            return Ok(Some(listed));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_found_by_its_inode() -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let odd = Path::new(OsStr::from_bytes(b"a/\xff"));
        for path in [Path::new("a/a"), odd] {
            std::fs::create_dir_all(temporary.path().join(path))?;
        }
        let top = Node::directory(temporary.path())?;
        let names = HashSet::from_iter(top.names()?);
        let locate = |of: &Path, fields: &str| -> Result<Option<PathBuf>> {
            let line = format!(r#"{{"inode":{},{fields},"trash":"off"}}"#, top.get(of)?.meta.ino());
            serde_json::from_str::<Listed>(&line)?.locate(&top, &names)
        };
        for (path, listed) in [("", "/a"), ("a", "/a/a"), ("a/a", "/a/a/a"), ("a/a", "...ng/a/a")] {
            assert_eq!(locate(Path::new(path), &format!(r#""path":"{listed}""#))?, Some(path.into()));
        }
        assert_eq!(locate(odd, r#""path":"/a/?","path_hex":"2f612fff""#)?.as_deref(), Some(odd));
        assert_eq!(locate(odd, r#""path":"/elsewhere/a""#)?, None);
        Ok(())
    }

    #[test]
    fn the_stored_format_is_stable() -> Result<()> {
        let text =
            r#"{"format":1,"directories":{"a/b":{"quota":"bytes=5 files=none","trash":"30d","class":null}}}"#;
        let settings: Settings = serde_json::from_str(text)?;
        assert_eq!(serde_json::to_string(&settings)?, text);
        assert!(settings.clone().below(Path::new("a/b")).get(Path::new("")).is_some());
        assert!(settings.below(Path::new("a/bc")).directories.is_empty());
        Ok(())
    }
}
