//! The owner, mode, modification time, extended attributes, ACLs and flags of an inode.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, AtFlags, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use serde::{Deserialize, Serialize};

use super::{Flags, Node};
use crate::encoding::Bytes;

/// Holds the [`Label`](super::Label) of a copy in the backup. It is not one of the file's own attributes.
pub(crate) const STAMP_XATTR: &str = "user.brickyard-backup.source";
/// A mount presents quotas, locks and the trash setting under this prefix.
const VIRTUAL_PREFIX: &[u8] = b"user.brickyard.";
const SECURITY_PREFIX: &[u8] = b"security.";
const ACL_PREFIX: &[u8] = b"system.posix_acl_";
const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const CAPABILITIES: &[u8] = b"security.capability";
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// Linux limits a value, and a list of names, to this size.
pub(crate) const MAX_XATTR_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    uid: u32,
    gid: u32,
    mode: u32,
    /// Seconds and nanoseconds.
    mtime: (i64, i64),
    xattrs: BTreeMap<Bytes, Bytes>,
    #[serde(default, skip_serializing_if = "Flags::is_empty")]
    pub flags: Flags,
}

impl Attributes {
    /// The attributes of an inode of the source, as far as this process may give them to a copy.
    pub fn of_source(node: &Node) -> Result<Attributes> {
        Attributes::read(node, Flags::of_source(node)?)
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
        Attributes { xattrs, flags, ..Attributes::of_metadata(node) }.permitted()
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
        for name in xattr_names(node)? {
            if name.0.starts_with(SECURITY_PREFIX)
                && name.0 != SELINUX_LABEL
                && !self.xattrs.contains_key(&name)
            {
                fs::removexattr(node.handle(), name.0.as_slice())
                    .with_context(|| describe("remove", &name))?;
            }
        }
        self.apply(node)
    }

    /// Gives an inode these attributes, except the flags. It sets all that it can, and the error names the others. A
    /// missing attribute gives no user more rights.
    pub fn apply(&self, node: &Node) -> Result<()> {
        let (handle, mut mode) = (node.handle(), Mode::from_raw_mode(self.mode));
        let mut problems = Vec::new();
        let mut attempt = |what: &str, result: Result<(), Errno>| {
            result.map_err(|error| problems.push(format!("{what}: {error}"))).is_ok()
        };
        // The owner comes first, because `chown` clears set-ID bits and capabilities.
        let (uid, gid) = (Uid::from_raw_unchecked(self.uid), Gid::from_raw_unchecked(self.gid));
        let has_owner = attempt("cannot set the owner", fs::chown(&handle, Some(uid), Some(gid)));
        if !has_owner {
            mode -= Mode::SUID | Mode::SGID | Mode::RWXG;
        }
        node.make_writable()?;
        // This also removes inherited ACLs. A security module does not let its label be removed.
        for name in xattr_names(node)?.iter().filter(|name| !name.0.starts_with(SECURITY_PREFIX)) {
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
        let times = Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT },
            last_modification: Timespec { tv_sec: self.mtime.0, tv_nsec: self.mtime.1 },
        };
        attempt(
            "cannot set the modification time",
            fs::utimensat(fs::CWD, &handle, &times, AtFlags::empty()),
        );
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        Ok(())
    }
}

impl Node {
    /// Compares the owners, modes, modification times, extended attributes, ACLs and flags of two inodes, as root.
    pub fn has_same_attributes(&self, other: &Node) -> Result<bool> {
        Ok(Attributes::of_source(self)? == Attributes::of_source(other)?)
    }
}

fn xattr_names(node: &Node) -> Result<Vec<Bytes>> {
    let mut list = vec![0; MAX_XATTR_BYTES];
    let length = match fs::listxattr(node.handle(), &mut list[..]) {
        Err(Errno::NOTSUP) => 0,
        listed => listed.context("cannot list the extended attributes")?,
    };
    let names = list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let own = names.filter(|name| !name.starts_with(VIRTUAL_PREFIX) && *name != STAMP_XATTR.as_bytes());
    Ok(own.map(|name| Bytes(name.to_vec())).collect())
}

fn describe(action: &str, name: &Bytes) -> String {
    format!("cannot {action} the attribute {}", name.0.escape_ascii())
}
