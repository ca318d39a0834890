//! Changes to the filesystem, each with the events that Brickyard records for it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::Result;
use brickyard_backup::Action;
use rustix::fs::{CWD, FileType, Mode, RenameFlags, XattrFlags};

use crate::fixture::FakeJournal;
use crate::snapshot;

impl FakeJournal {
    /// Writes a file. The modification time is always the same, so it does not reveal the change.
    pub fn write(&mut self, path: &Path, content: &str) -> Result<()> {
        let is_new = !path.exists();
        fs::write(path, content)?;
        File::open(path)?.set_modified(std::time::UNIX_EPOCH + std::time::Duration::new(7, 123_456_789))?;
        if is_new { self.record(path, Action::Create) } else { self.record_inode(path) }
    }

    pub fn mkdir(&mut self, path: &Path) -> Result<()> {
        fs::create_dir(path)?;
        self.record(path, Action::Create)
    }

    pub fn symlink(&mut self, target: &Path, path: &Path) -> Result<()> {
        std::os::unix::fs::symlink(target, path)?;
        self.record(path, Action::Create)
    }

    pub fn fifo(&mut self, path: &Path) -> Result<()> {
        rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
        self.record(path, Action::Create)
    }

    pub fn link(&mut self, existing: &Path, path: &Path) -> Result<()> {
        fs::hard_link(existing, path)?;
        self.record(path, Action::Arrive)
    }

    pub fn remove(&mut self, top: &Path) -> Result<()> {
        for path in snapshot::paths(top)?.iter().rev() {
            self.record(path, Action::Leave)?;
            if path.symlink_metadata()?.is_dir() { fs::remove_dir(path)? } else { fs::remove_file(path)? }
        }
        Ok(())
    }

    /// No event names the inode that a rename replaces.
    pub fn rename(&mut self, from: &Path, to: &Path) -> Result<()> {
        self.record(from, Action::Leave)?;
        fs::rename(from, to)?;
        self.record(to, Action::Arrive)
    }

    pub fn exchange(&mut self, one: &Path, other: &Path) -> Result<()> {
        rustix::fs::renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?;
        self.record(one, Action::Arrive)?;
        self.record(other, Action::Arrive)
    }

    pub fn chmod(&mut self, path: &Path, mode: u32) -> Result<()> {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        self.record_inode(path)
    }

    pub fn chown(&mut self, path: &Path, id: u32) -> Result<()> {
        std::os::unix::fs::lchown(path, Some(id), Some(id + 1))?;
        self.record_inode(path)
    }

    pub fn set_xattr(&mut self, path: &Path, name: &str, value: &[u8]) -> Result<()> {
        rustix::fs::lsetxattr(path, name, value, XattrFlags::empty())?;
        self.record_inode(path)
    }

    /// Sets an ACL that lets one more user read. `kind` is `access` or `default`.
    pub fn set_acl(&mut self, path: &Path, kind: &str, user: u32) -> Result<()> {
        let mut value = 2_u32.to_le_bytes().to_vec();
        let nobody = u32::MAX;
        for (tag, rights, id) in
            [(1_u16, 7_u16, nobody), (2, 4, user), (4, 5, nobody), (16, 5, nobody), (32, 0, nobody)]
        {
            value.extend([&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
        }
        self.set_xattr(path, &format!("system.posix_acl_{kind}"), &value)
    }

    /// Records the change under one link only, and prefers one outside the source.
    fn record_inode(&mut self, path: &Path) -> Result<()> {
        let inode = path.symlink_metadata()?.ino();
        for link in snapshot::paths(&self.top)? {
            if link.symlink_metadata()?.ino() == inode {
                return self.record(&link, Action::Modify);
            }
        }
        anyhow::bail!("{path:?} is not in the filesystem")
    }
}
