//! Detects whether the cluster's mount was interrupted while a job started.
//!
//! A directory that cannot be entered is the job's error only if the mount was up. The mount's process may have died, or
//! the filesystem may have been unmounted or remounted. The control directory is on the same mount, so it distinguishes
//! these cases.

use std::fs::File;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use files::layout::Layout;

/// The control directory's `id` as it was at one moment.
#[derive(Debug)]
pub(super) struct MountProbe {
    path: PathBuf,
    /// Held open, so that it can be asked later although another mount may lie at its path by then.
    id: std::io::Result<File>,
}

impl MountProbe {
    /// Opens the file on the current mount.
    pub fn now(root: &Path) -> MountProbe {
        let path = Layout::new(root).id();
        // Such a descriptor takes no request to the mount.
        let id = File::options().read(true).custom_flags(nix::libc::O_PATH).open(&path);
        MountProbe { path, id }
    }

    /// Whether the mount was down at [`Self::now`], or has since ended or been replaced. A permission error counts as a mount
    /// that is up.
    pub fn was_interrupted(&self) -> bool {
        let file = match &self.id {
            Ok(file) => file,
            Err(error) => return means_away(error),
        };
        // The question the kernel never answers from what it remembers.
        if rustix::fs::fstatfs(file).is_err() {
            return true;
        }
        let place = |meta: std::fs::Metadata| (meta.dev(), meta.ino());
        let held = match file.metadata() {
            Ok(meta) => place(meta),
            Err(_) => return true,
        };
        match std::fs::metadata(&self.path) {
            Ok(meta) => place(meta) != held,
            Err(error) => means_away(&error),
        }
    }
}

fn means_away(error: &std::io::Error) -> bool {
    error.kind() != std::io::ErrorKind::PermissionDenied
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_control_directory_that_goes_or_is_replaced_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let (root, other) = (dir.path().join("root"), dir.path().join("other"));
        crate::init(&root).unwrap();
        crate::init(&other).unwrap();
        let seen = MountProbe::now(&root);
        assert!(!seen.was_interrupted());
        std::fs::rename(&root, dir.path().join("away")).unwrap();
        assert!(seen.was_interrupted());
        assert!(MountProbe::now(&root).was_interrupted(), "it was away from the beginning");
        std::fs::rename(&other, &root).unwrap();
        assert!(seen.was_interrupted(), "another one is in its place");
        assert!(!MountProbe::now(&root).was_interrupted());
    }
}
