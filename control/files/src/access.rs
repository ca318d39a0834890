//! Who may use a file: its owner, group, mode and ACL. A file that replaces or copies another one takes them from it.
//!
//! 1. A replacement admits the same users as the file that it replaces (`a_replacement_keeps_owner_group_mode_and_acl`).
//! 2. A copy has no reader that its original lacks, and only its maker can change it
//!    (`a_copy_follows_its_original_and_is_read_only_for_others`).
//! 3. A new file is private until it has its access, so no other user can open it too early.

use std::fs::{File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};

use crate::disk::{self, Disk};
use crate::{At, Error, Result, text_file};

/// The attribute with a file's ACL: a version of 4 bytes, and then entries of 8 bytes with a tag, permissions and an id.
const ACL: &str = "system.posix_acl_access";
const ACL_HEADER: usize = 4;
const ACL_ENTRY: usize = 8;
/// The offset of the permissions in an entry.
const ACL_PERMISSIONS: usize = 2;
/// The kernel's limit for an attribute.
const ACL_MAX: usize = 64 << 10;
const READ: u8 = 4;
const WRITE: u8 = 2;
const PRIVATE: u32 = 0o600;

/// The owner, group, mode and ACL of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
    /// Empty if the mode says everything.
    acl: Vec<u8>,
}

impl Access {
    /// For the caller alone.
    pub fn private() -> Access {
        Access { uid: geteuid().as_raw(), gid: getegid().as_raw(), mode: PRIVATE, acl: Vec::new() }
    }

    /// The access to a file or directory. A symbolic link is followed.
    pub fn of(path: &Path) -> Result<Access> {
        Access::new(path.metadata(), |acl| rustix::fs::getxattr(path, ACL, acl)).at("stat", path)
    }

    /// Reads a text file as [`text_file::read`] does, and the access to the very file that the text is from.
    pub fn with_text(path: &Path) -> Result<(Access, String)> {
        let file = File::open(path).at("read", path)?;
        let meta = file.metadata().at("stat", path)?;
        if meta.is_dir() {
            return Err(text_file::refuse(path, None, "it is a directory"));
        }
        Ok((Access::of_open(&file, path)?, text_file::read_from(file, path)?))
    }

    /// The access to an open file. `path` is for the error.
    pub(crate) fn of_open(file: &File, path: &Path) -> Result<Access> {
        Access::new(file.metadata(), |acl| rustix::fs::fgetxattr(file, ACL, acl)).at("stat", path)
    }

    fn new(
        meta: io::Result<Metadata>,
        get_acl: impl FnOnce(&mut [u8]) -> rustix::io::Result<usize>,
    ) -> io::Result<Access> {
        let (meta, mut acl) = (meta?, vec![0; ACL_MAX]);
        let length = match get_acl(&mut acl) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => 0,
            other => other?,
        };
        Ok(Access {
            uid: meta.uid(),
            gid: meta.gid(),
            mode: meta.mode() & 0o777,
            acl: acl[..length].to_vec(),
        })
    }

    /// Whether every user may read the file.
    pub fn is_public(&self) -> bool {
        let mut entries = self.acl.iter().skip(ACL_HEADER + ACL_PERMISSIONS).step_by(ACL_ENTRY);
        self.mode & 0o044 == 0o044 && entries.all(|permissions| permissions & READ != 0)
    }

    /// Whether only the owner, the group and the users in the ACL may read the file.
    pub fn is_closed_to_others(&self) -> bool {
        self.mode & u32::from(READ) == 0
    }

    /// The same with other permissions. Those of the group limit the ACL, as after `chmod`.
    pub fn with_mode(self, mode: u32) -> Access {
        Access { mode: mode & 0o777, ..self }
    }

    /// The access for a file that repeats content of this one. The caller owns it, and other users can at most read it.
    pub fn for_copy(&self) -> Access {
        Access { uid: geteuid().as_raw(), ..self.limited_to(READ) }
    }

    /// The access for a lock file in this directory. Only the users who may change the directory can open it.
    pub fn for_lock(&self) -> Access {
        self.limited_to(WRITE)
    }

    /// The owner may read and write. All other users keep at most one permission.
    fn limited_to(&self, permission: u8) -> Access {
        let mut acl = self.acl.clone();
        for (entry, bits) in acl.iter_mut().skip(ACL_HEADER + ACL_PERMISSIONS).step_by(ACL_ENTRY).enumerate()
        {
            // The owner's entry is the first.
            *bits = if entry == 0 { READ | WRITE } else { *bits & permission };
        }
        Access { mode: PRIVATE | (self.mode & (0o011 * u32::from(permission))), acl, ..*self }
    }

    /// What the caller can give to a new file. Only root can choose any owner and group, and the group's permissions must
    /// not pass to another group.
    fn attainable(&self) -> Access {
        let own = Access::private();
        let is_member = || getgroups().is_ok_and(|groups| groups.iter().any(|gid| gid.as_raw() == self.gid));
        if geteuid().is_root() {
            self.clone()
        } else if self.gid == own.gid || is_member() {
            Access { uid: own.uid, ..self.clone() }
        } else {
            let mode =
                if self.is_public() { 0o644 | (self.mode & 0o111) } else { PRIVATE | (self.mode & 0o100) };
            Access { mode, ..own }
        }
    }

    /// Applies it to a private file that the caller has just created.
    pub fn give_to(&self, file: &File) -> io::Result<()> {
        let (Access { uid, gid, mode, acl }, now) = (self.attainable(), file.metadata()?);
        if (now.uid(), now.gid()) != (uid, gid) {
            std::os::unix::fs::fchown(file, Some(uid), Some(gid))?;
        }
        if acl.is_empty() {
            // The directory's default ACL may have given it one.
            match rustix::fs::fremovexattr(file, ACL) {
                Err(Errno::NODATA | Errno::OPNOTSUPP) => {}
                other => other?,
            }
        } else {
            rustix::fs::fsetxattr(file, ACL, &acl, XattrFlags::empty())?;
        }
        file.set_permissions(Permissions::from_mode(mode))
    }

    /// Replaces a file atomically and durably by one with this access. An error names `path`, and not the temporary file.
    pub fn publish(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Err(io::ErrorKind::InvalidFilename).at("write", path);
        };
        let (disk, dir) = (Disk::default(), if dir.as_os_str().is_empty() { Path::new(".") } else { dir });
        let finish = |file: &File| self.give_to(file).and_then(|()| file.sync_all());
        match disk.publish_with(dir, name, bytes, PRIVATE, finish).and_then(|()| disk.sync_dir(dir)) {
            Err(Error::Io { why, .. }) => Err(why).at("write", path),
            other => other,
        }
    }

    /// Publishes a text, unless the file has this text and these permissions already.
    pub fn update(&self, path: &Path, text: &str) -> Result<()> {
        let is_current = Access::with_text(path)
            .is_ok_and(|(now, old)| old == text && now == Access { uid: now.uid, ..self.attainable() });
        if is_current { Ok(()) } else { self.publish(path, text.as_bytes()) }
    }

    /// Opens a file for writing, and empties it. A missing one is created with this access, which needs no free space.
    pub fn create(&self, path: &Path) -> Result<File> {
        let opened = match File::options().write(true).create_new(true).mode(PRIVATE).open(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                File::options().write(true).truncate(true).open(path)
            }
            new => new.and_then(|file| self.give_to(&file).map(|()| file)),
        };
        opened.at("create", path)
    }
}

/// Replaces a file atomically and durably, and keeps its access. A missing one is created with `mode`.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    match disk::optional(Access::of(path))? {
        Some(access) => access.publish(path, bytes),
        None => disk::publish(path, bytes, mode),
    }
}

/// Takes from a file or directory the permissions that `most` lacks. A device, such as `/dev/null`, stays as it is.
pub fn restrict(path: &Path, most: u32) -> Result<()> {
    let meta = path.metadata().at("stat", path)?;
    let excess = meta.mode() & 0o777 & !most;
    if excess != 0 && (meta.is_file() || meta.is_dir()) {
        let mode = Permissions::from_mode(meta.mode() & !excess);
        std::fs::set_permissions(path, mode).at("keep other users out of", path)?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_restriction_only_takes_permissions_away() {
        let dir = tempfile::tempdir().unwrap();
        let restricted = |path: &Path, mode, most| {
            set_mode(path, mode);
            restrict(path, most).unwrap();
            path.metadata().unwrap().mode() & 0o7777
        };
        assert_eq!(restricted(dir.path(), 0o2775, 0o700), 0o2700);
        assert_eq!(restricted(dir.path(), 0o750, 0o711), 0o710);
        let socket = dir.path().join("socket");
        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(restricted(&socket, 0o666, 0o600), 0o666);

        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        set_acl(&file, ACL, [6, 4, 4, 4, 4]);
        restrict(&file, 0o600).unwrap();
        assert_eq!(Access::of(&file).unwrap().acl, acl([6, 4, 4, 0, 0]), "the mask shuts out the named user");
    }

    /// An ACL with the permissions of the owner, the user 4001, the group, the mask and all others.
    fn acl(permissions: [u16; 5]) -> Vec<u8> {
        let tags = [(0x01u16, u32::MAX), (0x02, 4001), (0x04, u32::MAX), (0x10, u32::MAX), (0x20, u32::MAX)];
        let entries = tags.into_iter().zip(permissions).flat_map(|((tag, id), permissions)| {
            [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
        });
        2u32.to_le_bytes().into_iter().chain(entries).collect()
    }

    fn set_acl(path: &Path, name: &str, permissions: [u16; 5]) {
        rustix::fs::setxattr(path, name, &acl(permissions), XattrFlags::empty()).unwrap();
    }

    fn set_mode(path: &Path, mode: u32) {
        std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// A file of another user and group, if the caller can make one.
    fn foreign_file(path: &Path) -> (u32, u32) {
        std::fs::write(path, "old").unwrap();
        if geteuid().is_root() {
            std::os::unix::fs::chown(path, Some(4002), Some(4003)).unwrap();
        }
        path.metadata().map(|meta| (meta.uid(), meta.gid())).unwrap()
    }

    #[test]
    fn a_replacement_keeps_owner_group_mode_and_acl() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let (uid, gid) = foreign_file(&path);
        set_mode(&path, 0o640);
        // A new file would inherit this reader.
        set_acl(dir.path(), "system.posix_acl_default", [7, 7, 7, 7, 7]);
        replace(&path, b"second", 0o644).unwrap();
        let expected = Access { uid, gid, mode: 0o640, acl: Vec::new() };
        assert_eq!(Access::with_text(&path).unwrap(), (expected.clone(), "second".into()));

        set_acl(&path, ACL, [6, 4, 0, 4, 0]);
        replace(&path, b"third", 0o644).unwrap();
        assert_eq!(Access::of(&path).unwrap(), Access { acl: acl([6, 4, 0, 4, 0]), ..expected });
    }

    #[test]
    fn a_copy_follows_its_original_and_is_read_only_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
        let (uid, (_, gid)) = (geteuid().as_raw(), foreign_file(&original));
        let update = || {
            Access::of(&original).unwrap().for_copy().update(&copy, "text").unwrap();
            (Access::of(&copy).unwrap(), copy.metadata().unwrap().ino())
        };
        set_mode(&original, 0o666);
        assert_eq!(update().0, Access { uid, gid, mode: 0o644, acl: Vec::new() });
        set_acl(&original, ACL, [4, 6, 0, 6, 0]);
        let restricted = update();
        assert_eq!(restricted.0, Access { uid, gid, mode: 0o640, acl: acl([6, 4, 0, 4, 0]) });
        assert_eq!(update(), restricted, "a current copy is not written again");
    }

    #[test]
    fn a_file_that_excludes_anyone_is_not_public() {
        let access = |mode, acl| Access { mode, acl, ..Access::private() };
        assert!(access(0o644, Vec::new()).is_public() && access(0o664, acl([6, 6, 4, 6, 4])).is_public());
        for (mode, acl) in [(0o640, Vec::new()), (0o604, Vec::new()), (0o644, acl([6, 0, 4, 4, 4]))] {
            assert!(!access(mode, acl).is_public(), "{mode:o}");
        }
    }
}
