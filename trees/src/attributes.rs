//! The owner, mode, modification time, extended attributes, ACLs and flags of an inode.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, AtFlags, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use serde::{Deserialize, Serialize};

use crate::Bytes;
use crate::{Flags, Node};

/// Holds the stamp and the checksum of a copy in a backup. Only a clone copies it.
pub const STAMP_XATTR: &str = "user.brickyard-backup.source";
/// A mount presents quotas, locks and the trash setting under this prefix.
const VIRTUAL_PREFIX: &[u8] = b"user.brickyard.";
const SECURITY_PREFIX: &[u8] = b"security.";
const ACL_PREFIX: &[u8] = b"system.posix_acl_";
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const CAPABILITIES: &[u8] = b"security.capability";
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// Linux limits a value, and a list of names, to this size.
pub const MAX_XATTR_BYTES: usize = 64 << 10;

/// The attributes of one inode. Backups store them as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    uid: u32,
    gid: u32,
    mode: u32,
    /// Seconds and nanoseconds.
    mtime: (i64, i64),
    xattrs: BTreeMap<Bytes, Bytes>,
    /// The flags, which [`Attributes::apply`] leaves out.
    #[serde(default, skip_serializing_if = "Flags::is_empty")]
    pub flags: Flags,
}

impl Attributes {
    /// The attributes of an inode of the source, as far as this process may give them to a copy.
    pub fn of_source(node: &Node) -> Result<Attributes> {
        Attributes::read(node, Flags::of_source(node)?)
    }

    /// The same, with a regular file open for reading. Its flags need an open too, which is an RPC in a snapshot.
    pub fn open_source(node: &Node) -> Result<(Attributes, Option<File>)> {
        if !node.meta.is_file() {
            return Ok((Attributes::of_source(node)?, None));
        }
        let file = node.open_for_reading().context("cannot open the file")?;
        Ok((Attributes::read(node, Flags::of_open_source(&file)?)?, Some(file)))
    }

    /// The attributes that [`Attributes::store`] has given to a copy in the backup.
    pub fn of_copy(node: &Node) -> Result<Attributes> {
        Attributes::read(node, Flags::of_copy(node)?)
    }

    /// Stands in for attributes that cannot be read. An unknown ACL may deny access, so only the owner gets any.
    pub fn private(node: &Node) -> Result<Attributes> {
        let attributes = Attributes::of_metadata(node);
        Attributes { mode: attributes.mode & Mode::RWXU.bits(), ..attributes }.permitted()
    }

    fn of_metadata(Node { meta, .. }: &Node) -> Attributes {
        let (mode, mtime) = (meta.mode() & 0o7777, (meta.mtime(), meta.mtime_nsec()));
        Attributes {
            uid: meta.uid(),
            gid: meta.gid(),
            mode,
            mtime,
            xattrs: BTreeMap::new(),
            flags: Flags::default(),
        }
    }

    fn read(node: &Node, flags: Flags) -> Result<Attributes> {
        let mut attributes = Attributes { flags, ..Attributes::with_xattrs(node)? };
        attributes.xattrs.retain(|name, _| name.0 != STAMP_XATTR.as_bytes());
        attributes.permitted()
    }

    fn with_xattrs(node: &Node) -> Result<Attributes> {
        let mut xattrs = BTreeMap::new();
        for name in xattr_names(node)? {
            let mut value = vec![0; MAX_XATTR_BYTES];
            match fs::getxattr(node.handle(), name.0.as_slice(), &mut value[..]) {
                Ok(length) => drop(xattrs.insert(name, Bytes(value[..length].to_vec()))),
                // The attribute was removed after the listing.
                Err(Errno::NODATA) => {}
                Err(error) => return Err(error).context(describe("read", &name)),
            }
        }
        Ok(Attributes { xattrs, ..Attributes::of_metadata(node) })
    }

    /// Without root, a copy belongs to the caller. A set-ID bit must not pass to another owner or group.
    fn permitted(mut self) -> Result<Attributes> {
        let (user, group) = (geteuid(), getegid());
        if user.is_root() {
            return Ok(self);
        }
        if self.uid != user.as_raw() {
            self.uid = user.as_raw();
            self.mode &= !Mode::SUID.bits();
        }
        if self.gid != group.as_raw() && !getgroups()?.contains(&Gid::from_raw(self.gid)) {
            self.gid = group.as_raw();
            self.mode &= !Mode::SGID.bits();
        }
        self.xattrs.retain(|name, _| !name.0.starts_with(SECURITY_PREFIX));
        Ok(self)
    }

    /// Gives a copy in the backup these attributes, like [`Attributes::apply`], and notes the flags on it.
    pub fn store(&self, node: &Node) -> Result<()> {
        self.apply(node).and(self.flags.record(node))
    }

    /// Like [`Attributes::apply`], for an inode that may have security attributes which its source has lost.
    pub fn replace(&self, node: &Node) -> Result<()> {
        self.remove_other_security_xattrs(node)?;
        self.apply(node)
    }

    /// Gives a clone the attributes and the access time of its source, as `cp -a` does. The clone goes without an owner or a
    /// group that this process may not set, and without their set-ID bits.
    pub fn copy(source: &Node, clone: &Node) -> Result<()> {
        let mut attributes = Attributes::with_xattrs(source)?;
        attributes.mode &= !copy_owner(source, clone).context("cannot set the owner")?.bits();
        if geteuid().is_root() {
            attributes.remove_other_security_xattrs(clone)?;
        } else {
            attributes.xattrs.retain(|name, _| !name.0.starts_with(SECURITY_PREFIX));
        }
        attributes.apply_after_owner(clone, Ok(()), access_time(source))
    }

    /// Like [`Attributes::copy`], for a private directory. It stays private if it cannot get the owner and the group, because
    /// the mode would then admit other users.
    pub fn copy_if_same_owner(source: &Node, directory: &Node) -> Result<()> {
        copy_owner(source, directory).context("cannot set the owner")?;
        let directory = directory.reopen()?;
        if owners(source) == owners(&directory) { Attributes::copy(source, &directory) } else { Ok(()) }
    }

    /// Gives an existing directory the `user.*` attributes and the times of `source`.
    pub fn copy_all_but_permissions(source: &Node, directory: &Node) -> Result<()> {
        let wanted = Attributes::with_xattrs(source)?;
        let present = Attributes::with_xattrs(directory)?.xattrs;
        let is_users = |name: &Bytes| name.0.starts_with(b"user.");
        for name in present.keys().filter(|name| is_users(name) && !wanted.xattrs.contains_key(name)) {
            fs::removexattr(directory.handle(), name.0.as_slice())
                .with_context(|| describe("remove", name))?;
        }
        for (name, value) in
            wanted.xattrs.iter().filter(|(name, value)| is_users(name) && present.get(name) != Some(value))
        {
            fs::setxattr(directory.handle(), name.0.as_slice(), &value.0, XattrFlags::empty())
                .with_context(|| describe("set", name))?;
        }
        wanted.set_times(directory, access_time(source)).context("cannot set the times")
    }

    fn set_times(&self, node: &Node, last_access: Timespec) -> Result<(), Errno> {
        let last_modification = Timespec { tv_sec: self.mtime.0, tv_nsec: self.mtime.1 };
        fs::utimensat(
            fs::CWD,
            node.handle(),
            &Timestamps { last_access, last_modification },
            AtFlags::empty(),
        )
    }

    fn remove_other_security_xattrs(&self, node: &Node) -> Result<()> {
        for name in xattr_names(node)? {
            if name.0.starts_with(SECURITY_PREFIX)
                && name.0 != SELINUX_LABEL
                && !self.xattrs.contains_key(&name)
            {
                fs::removexattr(node.handle(), name.0.as_slice())
                    .with_context(|| describe("remove", &name))?;
            }
        }
        Ok(())
    }

    /// Gives an inode these attributes, except the flags. It sets all that it can, and the error names the others. A
    /// missing attribute gives no user more rights.
    pub fn apply(&self, node: &Node) -> Result<()> {
        // The owner comes first, because `chown` clears set-ID bits and capabilities.
        let uid = Uid::from_raw_unchecked(self.uid);
        let owned = fs::chown(node.handle(), Some(uid), Some(Gid::from_raw_unchecked(self.gid)));
        self.apply_after_owner(node, owned, Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT })
    }

    fn apply_after_owner(&self, node: &Node, owned: Result<(), Errno>, last_access: Timespec) -> Result<()> {
        let handle = node.handle();
        let mut mode = Mode::from_raw_mode(self.mode);
        let mut problems = Vec::new();
        let mut attempt = |what: &str, result: Result<(), Errno>| {
            result.map_err(|error| problems.push(format!("{what}: {error}"))).is_ok()
        };
        let has_owner = attempt("cannot set the owner", owned);
        if !has_owner {
            mode -= Mode::SUID | Mode::SGID | Mode::RWXG;
        }
        node.make_writable()?;
        // This also removes inherited ACLs. A security module does not let its label be removed.
        let is_kept = |name: &Bytes| name.0.starts_with(SECURITY_PREFIX) || name.0 == STAMP_XATTR.as_bytes();
        for name in xattr_names(node)?.iter().filter(|name| !is_kept(name)) {
            attempt(&describe("remove", name), fs::removexattr(&handle, name.0.as_slice()));
        }
        // An ACL can take away the write permission that setting the other attributes needs.
        let (acls, others): (Vec<_>, Vec<_>) =
            self.xattrs.iter().partition(|(name, _)| name.0.starts_with(ACL_PREFIX));
        for (name, value) in
            others.into_iter().chain(acls).filter(|(name, _)| has_owner || name.0 != CAPABILITIES)
        {
            let set = fs::setxattr(&handle, name.0.as_slice(), &value.0, XattrFlags::empty());
            if !attempt(&describe("set", name), set) && name.0 == ACCESS_ACL {
                mode -= Mode::RWXG | Mode::RWXO;
            }
        }
        if !node.meta.is_symlink() {
            attempt("cannot set the mode", fs::chmod(&handle, mode));
        }
        attempt("cannot set the modification time", self.set_times(node, last_access));
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        Ok(())
    }
}

impl Node {
    /// Compares the owners, modes, modification times, extended attributes, ACLs and flags of two inodes, as root.
    pub fn has_same_attributes(&self, other: &Node) -> Result<bool> {
        Ok(Attributes::of_source(self)? == Attributes::of_source(other)?)
    }

    /// Compares the owners, groups, modes and ACLs of two inodes.
    pub fn has_same_permissions(&self, other: &Node) -> Result<bool> {
        let permissions = |node: &Node| -> Result<_> {
            let Attributes { uid, gid, mode, mut xattrs, .. } = Attributes::with_xattrs(node)?;
            xattrs.retain(|name, _| name.0.starts_with(ACL_PREFIX));
            Ok((uid, gid, mode, xattrs))
        };
        Ok(permissions(self)? == permissions(other)?)
    }
}

fn access_time(Node { meta, .. }: &Node) -> Timespec {
    Timespec { tv_sec: meta.atime(), tv_nsec: meta.atime_nsec() }
}

fn owners(node: &Node) -> (u32, u32) {
    (node.meta.uid(), node.meta.gid())
}

/// Returns the set-ID bits that the copy must not get, because they would stand for another owner or group.
fn copy_owner(source: &Node, copy: &Node) -> Result<Mode, Errno> {
    let (uid, gid) = owners(source);
    if (uid, gid) == owners(copy) {
        return Ok(Mode::empty());
    }
    change_owner(geteuid().is_root(), uid == copy.meta.uid(), |with_user| {
        fs::chown(copy.handle(), with_user.then(|| Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
    })
}

/// Root keeps owner and group. Another user keeps the group if the user belongs to it, and so does root on a `--no-root`
/// mount. `chown` sets the group, and with `true` also the user.
fn change_owner(
    is_root: bool,
    has_user: bool,
    chown: impl Fn(bool) -> Result<(), Errno>,
) -> Result<Mode, Errno> {
    let is_allowed = |with_user: bool| match chown(with_user) {
        Err(Errno::PERM | Errno::ACCESS) => Ok(false),
        changed => changed.map(|()| true),
    };
    if is_root && is_allowed(true)? {
        return Ok(Mode::empty());
    }
    let dropped = if has_user { Mode::empty() } else { Mode::SUID };
    Ok(if is_allowed(false)? { dropped } else { dropped | Mode::SGID })
}

fn xattr_names(node: &Node) -> Result<Vec<Bytes>> {
    let mut list = vec![0; MAX_XATTR_BYTES];
    let length = match fs::listxattr(node.handle(), &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed.context("cannot list the extended attributes")?,
    };
    let names = list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let own = names.filter(|name| !name.starts_with(VIRTUAL_PREFIX));
    Ok(own.map(|name| Bytes(name.to_vec())).collect())
}

fn describe(action: &str, name: &Bytes) -> String {
    format!("cannot {action} the attribute {}", name.0.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_that_may_not_set_the_owner_drops_the_set_id_bits() {
        let only_group = |with_user: bool| if with_user { Err(Errno::PERM) } else { Ok(()) };
        assert_eq!(change_owner(true, false, |_| Ok(())), Ok(Mode::empty()));
        assert_eq!(change_owner(true, false, only_group), Ok(Mode::SUID));
        assert_eq!(change_owner(true, false, |_| Err(Errno::PERM)), Ok(Mode::SUID | Mode::SGID));
        assert_eq!(change_owner(true, false, |_| Err(Errno::IO)), Err(Errno::IO));
    }
}
