//! The control directory, `.cluster` on the mount. Each crate names its own paths below it.
//!
//! ```text
//! id        which cluster this is: 32 hex digits, made once
//! clashes/  an empty file for each host whose own users clash with the cluster's accounts
//! config/   the files that the administrator edits
//! daemons/  an empty file for each host that has had a node daemon
//! status/   one file for each host that has had an agent
//! master/   the master's lock, and the last valid versions of those files. Its owner is the administrator.
//! master/require-proofs   if it exists, a request needs a proof of its sender: see `drop_box`
//! ```

use std::fs::Permissions;
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};

use crate::disk::{self, Disk};
use crate::{At, Error, Result};

/// The mode of a directory in which all users may create files, and remove only their own.
pub const DROP_BOX: u32 = 0o1777;
/// The mode of the directories that only master and agents write.
pub const OURS: u32 = 0o755;

/// Paths below one control directory.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
    /// The descriptor that `root` leads through, if this is [`Layout::pinned`].
    _pin: Option<Arc<OwnedFd>>,
}

impl Layout {
    /// The layout below `root`. It does no I/O.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Layout { root: root.to_path_buf(), _pin: None }
    }

    /// The layout below `root` on the mount that is there now. A new mount at the same place has forgotten this
    /// process's guard, so these paths never reach it: they fail once their own mount has ended.
    pub fn pinned(root: &Path) -> Result<Self> {
        Layout::new(root).cluster_id()?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let pin = rustix::fs::open(root, flags, Mode::empty()).at("open", root)?;
        Ok(Layout { root: format!("/proc/self/fd/{}", pin.as_raw_fd()).into(), _pin: Some(Arc::new(pin)) })
    }

    /// The control directory itself.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The file with the cluster's id.
    #[must_use]
    pub fn id(&self) -> PathBuf {
        self.root.join("id")
    }

    /// The directory of the master's lock and of the last valid settings.
    #[must_use]
    pub fn master(&self) -> PathBuf {
        self.root.join("master")
    }

    /// The directory with the last heartbeat of each host.
    #[must_use]
    pub fn status(&self) -> PathBuf {
        self.root.join("status")
    }

    /// The directory with an entry for each host's node daemon. It may be missing.
    #[must_use]
    pub fn node_daemons(&self) -> PathBuf {
        self.root.join("daemons")
    }

    /// The directory that names the hosts whose own users clash with the cluster's accounts. It may be missing.
    #[must_use]
    pub fn clashes(&self) -> PathBuf {
        self.root.join("clashes")
    }

    /// The directory of the configuration files.
    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.root.join("config")
    }

    /// The uid that has made the control directory: root, or the user who runs `brickyard up`.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn administrator(&self) -> Result<u32> {
        Ok(std::fs::metadata(self.master()).at("stat", &self.master())?.uid())
    }

    /// The file whose existence says that the directory needs no migration of requests.
    #[must_use]
    pub fn proofs_marker(&self) -> PathBuf {
        self.master().join("require-proofs")
    }

    /// Creates the [`Layout::proofs_marker`], durably.
    pub fn require_proofs(&self, disk: &Disk) -> Result<()> {
        let path = self.proofs_marker();
        std::fs::File::options().append(true).create(true).mode(0o644).open(&path).at("create", &path)?;
        disk.sync_dir(&self.master())
    }

    /// The cluster's id.
    ///
    /// # Errors
    /// When the directory isn't a control directory or can't be read; the text says how to make one.
    pub fn cluster_id(&self) -> Result<String> {
        let path = self.id();
        let found = disk::read_bounded(&path, 64).map_err(|e| {
            if e.is_not_found() {
                Error::Config(format!(
                    "{} isn't a control directory (it has no file \"id\"): is the filesystem mounted? If it has never had a master, {}",
                    self.root.display(),
                    crate::advice::START_MASTER
                ))
            } else {
                e
            }
        })?;
        let text = String::from_utf8_lossy(&found.bytes).trim().to_owned();
        if text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Ok(text);
        }
        Err(Error::Format { path, reason: "it isn't a cluster id of 32 hex digits".into() })
    }
}

/// Creates one crate's directories and files in a control directory, unless they exist.
pub type Part = fn(&Disk, &Layout) -> Result<()>;

/// Creates the control directory `root` with the given parts, and keeps whatever exists. The cluster's id comes last,
/// so a directory with an id is complete.
///
/// # Errors
/// A directory or file cannot be created.
pub fn create(root: &Path, parts: &[Part]) -> Result<()> {
    let (layout, disk) = (Layout::new(root), Disk::default());
    std::fs::create_dir_all(root).at("make directory", root)?;
    for dir in [layout.master(), layout.config()] {
        make(&disk, &dir, OURS, false)?;
    }
    // An existing directory may need the migration.
    if !exists(&layout.id())? {
        layout.require_proofs(&disk)?;
    }
    parts.iter().try_for_each(|part| part(&disk, &layout))?;
    let mut random = [0u8; 16];
    let source = Path::new("/dev/urandom");
    std::fs::File::open(source).and_then(|mut f| f.read_exact(&mut random)).at("read", source)?;
    let id: String = random.iter().map(|b| format!("{b:02x}")).chain(["\n".to_owned()]).collect();
    create_once(&disk, root, "id", &id, 0o644)?;
    disk.sync_dir(root)
}

/// Creates a file unless it exists. Of several masters that start at once, all end up with the same file.
pub fn create_once(disk: &Disk, dir: &Path, name: &str, content: &str, mode: u32) -> Result<()> {
    let path = dir.join(name);
    if exists(&path)? {
        return Ok(());
    }
    let own = format!("{}{}", disk::UNFINISHED, disk::unique());
    disk.publish(dir, &own, content.as_bytes(), mode)?;
    if name.ends_with(".toml") {
        crate::saved::mark(&dir.join(&own), content.as_bytes());
    }
    let linked = std::fs::hard_link(dir.join(&own), &path);
    disk.remove(&dir.join(own))?;
    match linked {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => Err(error).at("create", &path),
        _ => disk.sync_dir(dir),
    }
}

/// Creates a directory with exactly `mode`, regardless of the umask. With `reset_mode`, an existing one gets it too.
pub fn make(disk: &Disk, dir: &Path, mode: u32, reset_mode: bool) -> Result<()> {
    if disk.make_dir(dir, mode)? || reset_mode {
        // The umask may have taken bits away; a directory of another owner that is right already needs no change.
        let now = std::fs::symlink_metadata(dir).at("stat", dir)?;
        if !now.is_dir() {
            return Err(Error::Format { path: dir.to_path_buf(), reason: "it isn't a directory".into() });
        }
        if now.permissions().mode() & 0o7777 != mode {
            std::fs::set_permissions(dir, Permissions::from_mode(mode)).at("set the mode of", dir)?;
        }
    }
    Ok(())
}

/// Whether the name exists. A symbolic link is not followed.
pub fn exists(path: &Path) -> Result<bool> {
    match std::fs::symlink_metadata(path) {
        Ok(_) => Ok(true),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e).at("stat", path),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_without_an_id_is_named_with_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        let error = Layout::new(dir.path()).cluster_id().unwrap_err().to_string();
        assert!(error.contains("is the filesystem mounted?"), "{error}");
    }

    #[test]
    fn a_new_directory_requires_proofs() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), &[]).unwrap();
        assert!(Layout::new(dir.path()).proofs_marker().exists());
    }
}
