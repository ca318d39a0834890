//! Data directories. Each has an identity file, and one process at a time locks it.
//!
//! 1. An identity file of another kind or a newer format is rejected and left unchanged
//!    (`other_identities_are_rejected`).
//! 2. A second process is rejected with the PID of the first (`second_lock_names_the_holder`).
//! 3. A file is published atomically and durably.
//! 4. A directory is closed to other users whenever it is locked, whoever has made it (`a_locked_directory_is_private`).

pub mod brick_dir;
pub mod namespace_dir;
pub mod reserve;
pub mod up_dir;

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use wire::net::CredentialError;

/// The mount point that the units name.
pub(crate) const DEFAULT_MOUNT: &str = "/mnt/brickyard";
pub(crate) const ALERTS_VARIABLE: &str = "BRICKYARD_ALERTS";
pub(crate) const DEFAULT_ALERTS: &str = "/var/lib/brickyard/alerts";

/// The alerts directory of this host's dashboard.
pub(crate) fn alerts() -> PathBuf {
    std::env::var_os(ALERTS_VARIABLE).map_or(DEFAULT_ALERTS.into(), PathBuf::from)
}

/// The kind of an identity file, which is a JSON object with `magic` and `format`.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// Value of `magic`.
    pub magic: &'static str,
    /// Value of `format`; newer ones are rejected.
    pub format: u32,
    /// The advice for a damaged file.
    pub advice: &'static str,
}

/// The ID that this machine's system has got at its installation. A container may have none.
pub fn machine_id() -> Option<String> {
    fs::read_to_string("/etc/machine-id").ok().map(|id| id.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Creates a directory with mode 0700, unless it exists.
///
/// # Errors
/// It cannot be created, or the path is not a directory.
pub fn create(dir: &Path) -> Result<()> {
    match fs::metadata(dir) {
        Ok(meta) if !meta.is_dir() => Err(no_directory(dir, &meta)),
        Ok(_) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .with_context(|| format!("cannot create the directory {}", dir.display())),
        Err(error) => Err(error).with_context(|| format!("cannot use the directory {}", dir.display())),
    }
}

/// Like [`create`], and the new directories survive a crash.
///
/// # Errors
/// As [`create`].
pub fn create_durably(dir: &Path) -> Result<()> {
    let dir =
        std::path::absolute(dir).with_context(|| format!("cannot use the directory {}", dir.display()))?;
    let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
    create(&dir)?;
    for parent in dir.ancestors().skip(1).take(missing) {
        let synced = File::open(parent).and_then(|parent| parent.sync_all());
        synced.with_context(|| format!("cannot write {}", parent.display()))?;
    }
    Ok(())
}

/// The missing ancestors of a path, innermost first. [`create`] would create these.
pub fn missing_ancestors(path: &Path) -> Vec<PathBuf> {
    path.ancestors().skip(1).take_while(|dir| !dir.exists()).map(Path::to_owned).collect()
}

/// Removes the files and empty directories of a failed attempt, in order. It stops at the first that cannot be removed.
pub fn remove_created(created: &[PathBuf]) {
    for path in created {
        let removed = if path.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) };
        if removed.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
            break;
        }
    }
}

/// The error for a path that is not a directory.
fn no_directory(dir: &Path, meta: &Metadata) -> anyhow::Error {
    let (what, instead) = match () {
        () if meta.is_file() => ("a file and not a directory", "give a directory, or the name of a new one"),
        () if meta.file_type().is_block_device() => {
            ("a disk and not a directory", "create a filesystem on it, mount that, and give its mount point")
        }
        () => ("not a directory", "give a directory, or the name of a new one"),
    };
    anyhow::anyhow!("{} is {what}: {instead}", dir.display())
}

/// Rejects a path that exists and is not a directory.
///
/// # Errors
/// The path is a file or a device.
pub fn ensure_directory(dir: &Path) -> Result<()> {
    match fs::metadata(dir) {
        Ok(meta) if !meta.is_dir() => Err(no_directory(dir, &meta)),
        // The first use of the directory reports any other problem.
        _ => Ok(()),
    }
}

/// Rejects a path that cannot be a data directory.
///
/// # Errors
/// The path is not a directory, or lies on a Brickyard mount.
pub fn ensure_usable(dir: &Path) -> Result<()> {
    ensure_directory(dir)?;
    if let Some(mount) = fs_client::mount_that_has(dir) {
        bail!(
            "{} is on the Brickyard filesystem that is mounted on {}: a server cannot store its data there; give a \
             directory on a disk of this machine",
            dir.display(),
            mount.display()
        );
    }
    Ok(())
}

/// The first entry of a directory that is not in `ours`, or the temporary file of one. A missing directory counts as empty.
///
/// # Errors
/// The directory cannot be read.
pub fn foreign_entry(dir: &Path, ours: &[&str]) -> Result<Option<String>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", dir.display())),
    };
    for entry in entries {
        let name = entry.with_context(|| format!("cannot read {}", dir.display()))?.file_name();
        let text = name.to_string_lossy();
        // A temporary file ends in `.new`, or in that and a process ID.
        let published = text.trim_end_matches(|char: char| char.is_ascii_digit()).strip_suffix(".new.");
        let published = published.or(text.strip_suffix(".new")).unwrap_or(&text);
        if name != "lost+found"
            && !text.starts_with(namespace_dir::REMOVED_PREFIX)
            && !ours.contains(&published)
            && !ours.contains(&&*text)
        {
            return Ok(Some(name.display().to_string()));
        }
    }
    Ok(None)
}

/// Locks a file until the result is dropped, writes this process's PID to it, and closes its directory to other users.
///
/// # Errors
/// Another process holds the lock, or the file cannot be written.
pub fn lock(path: &Path) -> Result<File> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let failed = || format!("cannot write {}", path.display());
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .with_context(failed)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => return Err(in_use(dir, path, &mut file)?),
        Err(error) => return Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
    files::access::restrict(dir, 0o700)?;
    // The length is fixed and the file is never truncated, so this works on a full disk.
    writeln!(file, "{:<10}", std::process::id()).with_context(failed)?;
    Ok(file)
}

/// Rejects a directory whose lock file another process holds. It changes nothing.
///
/// # Errors
/// The lock is held. The message has the holder's PID.
pub fn ensure_unlocked(path: &Path) -> Result<()> {
    let dir = path.parent().unwrap_or(Path::new("."));
    match File::open(path) {
        Ok(mut file) => match flock(&file, FlockOperation::NonBlockingLockShared) {
            Err(rustix::io::Errno::WOULDBLOCK) => Err(in_use(dir, path, &mut file)?),
            // Taking the lock reports any other problem.
            _ => Ok(()),
        },
        Err(_) => Ok(()),
    }
}

/// The error for a directory that another process has locked.
fn in_use(dir: &Path, path: &Path, lock: &mut File) -> Result<anyhow::Error> {
    let mut holder = String::new();
    lock.read_to_string(&mut holder).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(anyhow::anyhow!("{} is in use by process {}: stop that one first", dir.display(), holder.trim()))
}

/// Reads an identity file; `None` if there is none.
///
/// # Errors
/// The file is of another kind, of a newer format, or damaged.
pub fn read<T: DeserializeOwned>(path: &Path, kind: Kind) -> Result<Option<T>> {
    let damaged = || format!("{} is damaged: {}", path.display(), kind.advice);
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::IsADirectory) => {
            bail!(damaged())
        }
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    // Check magic and format first, so that another format is not reported as a syntax error.
    let loose: serde_json::Value = serde_json::from_str(&text).with_context(damaged)?;
    if loose.get("magic").and_then(serde_json::Value::as_str) != Some(kind.magic) {
        bail!("{} does not describe a {}: {}", path.display(), kind.magic, kind.advice);
    }
    match loose.get("format").and_then(serde_json::Value::as_u64) {
        Some(format) if format == u64::from(kind.format) => {}
        Some(format) => bail!(
            "{} has format {format}, this program knows {}: run the version that wrote it, or a newer one",
            path.display(),
            kind.format
        ),
        None => bail!("{} (it has no format number)", damaged()),
    }
    serde_json::from_value(loose).with_context(damaged).map(Some)
}

/// Adds advice to the error of loading a credential or a certificate authority. A permission error gets none, because
/// the file is intact.
///
/// # Errors
/// `loaded` is an error.
pub fn with_advice<T>(loaded: Result<T, CredentialError>, advice: &str) -> Result<T> {
    loaded.map_err(|error| match &error {
        CredentialError::Io { why, .. } if why.kind() == ErrorKind::PermissionDenied => error.into(),
        _ => anyhow::anyhow!("{error}; {advice}"),
    })
}

/// Writes `value` as an identity file, with magic and format added.
///
/// # Errors
/// The file cannot be written.
pub fn write<T: Serialize>(path: &Path, kind: Kind, value: &T) -> Result<()> {
    let mut object = serde_json::to_value(value)?;
    if let Some(fields) = object.as_object_mut() {
        fields.insert("magic".to_owned(), kind.magic.into());
        fields.insert("format".to_owned(), kind.format.into());
    }
    publish(path, format!("{object:#}\n").as_bytes())
}

/// Publishes a file by rename, durably, readable by its owner only.
///
/// # Errors
/// The file cannot be written.
pub fn publish(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    wire::publish::publish(path, new.as_ref(), bytes, 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces a credential file, which keeps its owner, its mode and the symbolic links to it.
///
/// # Errors
/// The file is missing, or cannot be written.
pub fn replace_credential(file: &Path, credential: &wire::net::Credential) -> Result<()> {
    let file = file.canonicalize()?;
    let before = file.metadata()?;
    credential.save(&file)?;
    std::os::unix::fs::chown(&file, Some(before.uid()), Some(before.gid()))?;
    Ok(fs::set_permissions(&file, before.permissions())?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const KIND: Kind = Kind { magic: "brickyard test", format: 1, advice: "mend it" };

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Content {
        name: String,
    }

    #[test]
    fn other_identities_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("identity.json");
        assert_eq!(read::<Content>(&file, KIND).unwrap(), None);
        let content = Content { name: "x".into() };
        write(&file, KIND, &content).unwrap();
        assert_eq!(read::<Content>(&file, KIND).unwrap(), Some(content));
        let text = fs::read_to_string(&file).unwrap();
        for (from, to, word) in [
            ("\"format\": 1", "\"format\": 4711", "4711"),
            ("brickyard test", "something else", "brickyard test"),
            ("brickyard test", "something else", "mend it"),
            ("{", "", "is damaged: mend it"),
            ("name", "surname", "is damaged: mend it"),
            ("\"format\": 1,", "", "is damaged: mend it"),
        ] {
            let changed = text.replacen(from, to, 1);
            assert_ne!(changed, text);
            fs::write(&file, &changed).unwrap();
            let error = format!("{:#}", read::<Content>(&file, KIND).unwrap_err());
            assert!(error.contains(word), "{error}");
            assert_eq!(fs::read_to_string(&file).unwrap(), changed);
        }
    }

    #[test]
    fn second_lock_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("lock");
        let first = lock(&file).unwrap();
        let error = lock(&file).unwrap_err().to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(first);
        assert!(lock(&file).is_ok());
    }

    #[test]
    fn a_locked_directory_is_private() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("ssd");
        let link = top.path().join("link");
        fs::create_dir(&dir).unwrap();
        std::os::unix::fs::symlink(&dir, &link).unwrap();
        for (given, mode) in [(&dir, 0o755), (&dir, 0o770), (&link, 0o1777)] {
            fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
            lock(&given.join("lock")).unwrap();
            assert_eq!(dir.metadata().unwrap().mode() & 0o777, 0o700);
        }
    }

    /// The cleanup keeps a directory that existed before, or that has other entries.
    #[test]
    fn failed_attempt_leaves_no_directories() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a/b/file");
        let created = missing_ancestors(&file);
        assert_eq!(created, [dir.path().join("a/b"), dir.path().join("a")]);
        create(&dir.path().join("a/b")).unwrap();
        assert!(missing_ancestors(&file).is_empty());
        fs::write(dir.path().join("a/other"), "x").unwrap();
        fs::write(&file, "y").unwrap();
        remove_created(&[vec![file.clone(), dir.path().join("a/b/never")], created].concat());
        assert_eq!(foreign_entry(dir.path(), &[]).unwrap().unwrap(), "a");
        assert_eq!(foreign_entry(&dir.path().join("a"), &[]).unwrap().unwrap(), "other");
    }

    /// Our own entries and `lost+found` are not foreign.
    #[test]
    fn foreign_entries_are_named() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(foreign_entry(&dir.path().join("absent"), &[]).unwrap(), None);
        for name in ["lost+found", "lock"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        assert_eq!(foreign_entry(dir.path(), &["lock"]).unwrap(), None);
        assert_eq!(foreign_entry(dir.path(), &[]).unwrap(), Some("lock".to_owned()));
        for name in ["ca.pem.new", "ca.pem.new.4711"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(foreign_entry(dir.path(), &["lock", "ca.pem"]).unwrap(), None);
        assert!(foreign_entry(dir.path(), &["lock"]).unwrap().is_some());
    }
}
