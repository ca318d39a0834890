//! Gives the directories that a restore has created their times and `user.*` attributes.

use std::fs::{File, Metadata};

use anyhow::Result;
use trees::{Attributes, Node};

/// Copies them from the counterpart `like`. `before` has its times from before the restore took entries out of it.
pub(super) fn copy(dir: File, like: File, before: &Metadata) -> Result<()> {
    Attributes::copy_all_but_permissions(&Node { fd: like, meta: before.clone() }, &Node::new(dir)?)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

    use super::*;
    use crate::user::trash::{RestoreOptions, restore};

    #[test]
    fn restored_directory_has_its_times_and_attributes() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let top = dir.path().canonicalize()?;
        let day = top.join(".trash/2026-12-19");
        std::fs::create_dir_all(day.join("d/sub"))?;
        std::fs::write(day.join("d/sub/f"), "")?;
        let mtime = UNIX_EPOCH + Duration::from_secs(1000);
        for path in ["d", "d/sub"] {
            let stored = File::open(day.join(path))?;
            fsetxattr(&stored, "user.path", path.as_bytes(), XattrFlags::empty())?;
            stored.set_modified(mtime)?;
        }
        let options = RestoreOptions { from: None, to: None, replace: false, paths: Vec::new() };
        restore::restore_one(&options, &top.join("d"), None)?;
        for path in ["d", "d/sub"] {
            let restored = File::open(top.join(path))?;
            let mut value = vec![0_u8; 16];
            let value_bytes = fgetxattr(&restored, "user.path", value.as_mut_slice())?;
            assert_eq!(&value[..value_bytes], path.as_bytes());
            assert_eq!(restored.metadata()?.modified()?, mtime, "{path}");
        }
        Ok(())
    }
}
