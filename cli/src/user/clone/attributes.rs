//! Gives a copy the owner, extended attributes, ACLs, mode and times of its source.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result};
use backup::Node;
use rustix::fs::{self, AtFlags, CWD, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use rustix::process::geteuid;
use wire::meta::{ACL_ACCESS, ACL_DEFAULT};

/// Linux limits a value, and a list of names, to this size.
const MAX_XATTR_BYTES: usize = 64 << 10;
/// These attributes are settings of the filesystem, such as quotas. A copy does not inherit them.
const SETTINGS: &[u8] = b"user.brickyard.";

/// The order matters: `chown` clears set-ID bits and capabilities, and an ACL changes the mode.
pub fn copy(source: &Node, copy: &Node) -> Result<()> {
    let dropped = copy_owner(source, copy).context("cannot set the owner")?;
    copy_xattrs(source, copy)?;
    if !source.meta.is_symlink() {
        let mode = Mode::from_raw_mode(source.meta.mode()) - dropped;
        fs::chmod(copy.handle(), mode).context("cannot set the mode")?;
    }
    copy_times(source, copy)
}

/// Like [`copy`], for a private directory. It stays private if it cannot get the owner and the group, because the
/// mode would then admit other users.
pub fn copy_if_same_owner(source: &Node, directory: &Node) -> Result<()> {
    copy_owner(source, directory).context("cannot set the owner")?;
    let directory = Node::open(directory, ".")?;
    if owners(source) == owners(&directory) { copy(source, &directory) } else { Ok(()) }
}

/// Gives an existing directory the `user.*` attributes and the times of `source`.
pub fn copy_all_but_permissions(source: &Node, directory: &Node) -> Result<()> {
    let is_users = |name: &[u8]| name.starts_with(b"user.");
    let wanted = xattrs(source, is_users)?;
    let present = xattrs(directory, is_users)?;
    for name in present.keys().filter(|name| !wanted.contains_key(*name)) {
        fs::removexattr(directory.handle(), name.as_slice()).context("cannot remove an attribute")?;
    }
    for (name, value) in wanted.iter().filter(|(name, value)| present.get(*name) != Some(*value)) {
        fs::setxattr(directory.handle(), name.as_slice(), value, XattrFlags::empty())
            .context("cannot set an attribute")?;
    }
    copy_times(source, directory)
}

/// Compares owners, groups, modes and ACLs.
pub fn have_same_permissions(one: &Node, other: &Node) -> Result<bool> {
    Ok(owners(one) == owners(other)
        && one.meta.mode() == other.meta.mode()
        && xattrs(one, is_acl)? == xattrs(other, is_acl)?)
}

fn owners(node: &Node) -> (u32, u32) {
    (node.meta.uid(), node.meta.gid())
}

fn xattrs(node: &Node, is_wanted: impl Fn(&[u8]) -> bool) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut all = BTreeMap::new();
    let mut value = vec![0; MAX_XATTR_BYTES];
    for name in xattr_names(node)?.into_iter().filter(|name| is_wanted(name.as_slice())) {
        let length = fs::getxattr(node.handle(), name.as_slice(), &mut value[..])
            .with_context(|| format!("cannot read the attribute {}", name.escape_ascii()))?;
        all.insert(name, value[..length].to_vec());
    }
    Ok(all)
}

fn copy_times(source: &Node, copy: &Node) -> Result<()> {
    let meta = &source.meta;
    let times = Timestamps {
        last_access: Timespec { tv_sec: meta.atime(), tv_nsec: meta.atime_nsec() },
        last_modification: Timespec { tv_sec: meta.mtime(), tv_nsec: meta.mtime_nsec() },
    };
    fs::utimensat(CWD, copy.handle(), &times, AtFlags::empty()).context("cannot set the times")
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

/// The names of the extended attributes, without the settings.
pub fn xattr_names(node: &Node) -> Result<Vec<Vec<u8>>> {
    let mut list = vec![0; MAX_XATTR_BYTES];
    let length =
        fs::listxattr(node.handle(), &mut list[..]).context("cannot list the extended attributes")?;
    let names = list[..length].split(|byte| *byte == 0);
    Ok(names.filter(|name| !name.is_empty() && !name.starts_with(SETTINGS)).map(<[u8]>::to_vec).collect())
}

fn is_acl(name: &[u8]) -> bool {
    name == ACL_ACCESS || name == ACL_DEFAULT
}

fn copy_xattrs(source: &Node, copy: &Node) -> Result<()> {
    let mut names = xattr_names(source)?;
    // The copy may have inherited ACLs from its new directory.
    for name in xattr_names(copy)?.iter().filter(|name| is_acl(name) && !names.contains(name)) {
        fs::removexattr(copy.handle(), name.as_slice()).context("cannot remove an inherited ACL")?;
    }
    // An ACL can take away the write permission that the other attributes need.
    names.sort_by_key(|name| is_acl(name));
    let mut value = vec![0; MAX_XATTR_BYTES];
    for name in names {
        let copied = fs::getxattr(source.handle(), name.as_slice(), &mut value[..]).and_then(|length| {
            fs::setxattr(copy.handle(), name.as_slice(), &value[..length], XattrFlags::empty())
        });
        match copied {
            // The attribute was removed after the listing.
            Err(Errno::NODATA) => {}
            // Only root can set capabilities and security labels.
            Err(Errno::PERM | Errno::ACCESS) if name.starts_with(b"security.") && !geteuid().is_root() => {}
            copied => copied.with_context(|| format!("cannot copy the attribute {}", name.escape_ascii()))?,
        }
    }
    Ok(())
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
