//! Replacing a small file atomically and durably, for the storage crates and the credential files.
//!
//! 1. A reader sees the old or the new content, and a failure leaves the old (`failure_keeps_the_old_file`).
//! 2. The new file does not inherit the mode of a leftover draft (`leftover_draft_is_replaced`).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Writes and syncs `draft`, renames it to `path`, and syncs the directory. The umask applies to `mode`.
///
/// # Errors
/// A system call fails.
pub fn publish(path: &Path, draft: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    match fs::remove_file(draft) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(mode).open(draft)?;
    if let Err(error) =
        file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| fs::rename(draft, path))
    {
        // Report the first error. A leftover draft is harmless.
        let _ = fs::remove_file(draft);
        return Err(error);
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn leftover_draft_is_replaced() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (path, draft) = (dir.path().join("a"), dir.path().join("a.new"));
        fs::write(&draft, "leftover")?;
        publish(&path, &draft, b"new", 0o600)?;
        assert_eq!(fs::read(&path)?, b"new");
        assert_eq!(fs::metadata(&path)?.permissions().mode() & 0o777, 0o600);
        assert!(!draft.exists());
        Ok(())
    }

    #[test]
    fn failure_keeps_the_old_file() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("a");
        fs::write(&path, "old")?;
        assert!(publish(&path, &dir.path().join("missing/a.new"), b"new", 0o600).is_err());
        assert_eq!(fs::read(&path)?, b"old");
        Ok(())
    }
}
