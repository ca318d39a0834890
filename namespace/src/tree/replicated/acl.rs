//! POSIX access control lists (POSIX 1003.1e, draft 17). As on Linux, two extended attributes store the access ACL and
//! the default ACL.
//!
//! 1. The permission bits for the owner, the group class and others always match the access ACL
//!    (`mode_matches_the_access_acl`). An access ACL that the bits express fully is not stored.
//! 2. A new inode has no more rights than its creator requested (`inherited_acl_is_limited_by_the_mode`).

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{ACL_ACCESS, ACL_DEFAULT, FileKind, FsReply, NewInode, What};
use wire::status::FsError;

use crate::store::keys;
use crate::store::records::Inode;
use crate::tree::replicated::files::touch_ctime;
use crate::tree::replicated::{journal, xattrs};
use crate::txn::{Txn, TxnResult};

/// The version of the attributes' format. The kernel has no other.
const VERSION: u32 = 2;
const HEAD_BYTES: usize = 4;
const ENTRY_BYTES: usize = 8;
/// The id of an entry that names no user or group.
const NO_ID: u32 = u32::MAX;

const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP_OWNER: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

/// An ACL. Rights are the three lowest bits: 4 read, 2 write, 1 execute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl {
    owner: u16,
    /// The rights of named users, in the order of their ids.
    users: Vec<(u32, u16)>,
    group: u16,
    /// The rights of named groups, in the order of their ids.
    groups: Vec<(u32, u16)>,
    /// The most rights that named users, the owning group and named groups get. Named entries require it.
    mask: Option<u16>,
    other: u16,
}

impl Acl {
    /// Decodes the value of an attribute. An empty ACL gives `None`.
    ///
    /// # Errors
    /// [`FsError::Invalid`] for a malformed ACL, and [`FsError::NotSupported`] for an unknown version.
    pub fn decode(value: &[u8]) -> Result<Option<Acl>, FsError> {
        if value.is_empty() {
            return Ok(None);
        }
        let (head, rest) = value.split_first_chunk::<HEAD_BYTES>().ok_or(FsError::Invalid)?;
        if u32::from_le_bytes(*head) != VERSION {
            return Err(FsError::NotSupported);
        }
        let (entries, more) = rest.as_chunks::<ENTRY_BYTES>();
        if !more.is_empty() {
            return Err(FsError::Invalid);
        }
        if entries.is_empty() {
            return Ok(None);
        }
        let (mut owner, mut group, mut mask, mut other) = (None, None, None, None);
        let (mut users, mut groups) = (Vec::new(), Vec::new());
        // The tags must ascend. Only those of named users and groups may repeat.
        let mut last = 0;
        for [t0, t1, r0, r1, i0, i1, i2, i3] in entries {
            let tag = u16::from_le_bytes([*t0, *t1]);
            let rights = u16::from_le_bytes([*r0, *r1]);
            let id = u32::from_le_bytes([*i0, *i1, *i2, *i3]);
            if rights & !7 != 0 {
                return Err(FsError::Invalid);
            }
            if tag < last || (tag == last && !matches!(tag, USER | GROUP)) {
                return Err(FsError::Invalid);
            }
            last = tag;
            match tag {
                OWNER => owner = Some(rights),
                USER | GROUP if id == NO_ID => return Err(FsError::Invalid),
                USER => users.push((id, rights)),
                GROUP_OWNER => group = Some(rights),
                GROUP => groups.push((id, rights)),
                MASK => mask = Some(rights),
                OTHER => other = Some(rights),
                _ => return Err(FsError::Invalid),
            }
        }
        let (Some(owner), Some(group), Some(other)) = (owner, group, other) else {
            return Err(FsError::Invalid);
        };
        if mask.is_none() && !(users.is_empty() && groups.is_empty()) {
            return Err(FsError::Invalid);
        }
        users.sort_by_key(|(id, _)| *id);
        groups.sort_by_key(|(id, _)| *id);
        Ok(Some(Acl { owner, users, group, groups, mask, other }))
    }

    /// Encodes the ACL as the value of an attribute.
    pub fn encode(&self) -> Bytes {
        let mut out = VERSION.to_le_bytes().to_vec();
        let mut push = |tag: u16, rights: u16, id: u32| {
            out.extend_from_slice(&tag.to_le_bytes());
            out.extend_from_slice(&rights.to_le_bytes());
            out.extend_from_slice(&id.to_le_bytes());
        };
        push(OWNER, self.owner, NO_ID);
        self.users.iter().for_each(|(id, rights)| push(USER, *rights, *id));
        push(GROUP_OWNER, self.group, NO_ID);
        self.groups.iter().for_each(|(id, rights)| push(GROUP, *rights, *id));
        if let Some(mask) = self.mask {
            push(MASK, mask, NO_ID);
        }
        push(OTHER, self.other, NO_ID);
        out.into()
    }

    /// The matching permission bits. The group's bits are the mask, if there is one.
    pub fn mode(&self) -> u16 {
        self.owner << 6 | self.mask.unwrap_or(self.group) << 3 | self.other
    }

    /// The combined rights of all users and groups except root, on an inode that root owns and whose group is `gid`.
    pub fn rights_without_root(&self, gid: u32) -> u16 {
        let entries = self.users.iter().chain(&self.groups).copied().chain([(gid, self.group)]);
        let named = entries.filter(|(id, _)| *id != 0).fold(0, |all, (_, rights)| all | rights);
        named & self.mask.unwrap_or(7) | self.other
    }

    /// Whether a user has a right on an inode with this owner and group. `None` if that depends on the user's groups,
    /// and those are unknown.
    pub fn permits(
        &self,
        (owner, gid): (u32, u32),
        uid: u32,
        groups: Option<&[u32]>,
        right: u16,
    ) -> Option<bool> {
        let masked = |rights: u16| rights & self.mask.unwrap_or(7) & right != 0;
        if uid == owner {
            return Some(self.owner & right != 0);
        }
        if let Some((_, rights)) = self.users.iter().find(|(id, _)| *id == uid) {
            return Some(masked(*rights));
        }
        let as_other = self.other & right != 0;
        let mut entries = self.groups.iter().copied().chain([(gid, self.group)]);
        let Some(groups) = groups else {
            return entries.all(|(_, rights)| masked(rights) == as_other).then_some(as_other);
        };
        let own = entries.filter(|(id, _)| groups.contains(id)).map(|(_, rights)| masked(rights));
        Some(own.max().unwrap_or(as_other))
    }

    /// Whether the permission bits express the whole ACL.
    pub fn is_minimal(&self) -> bool {
        self.mask.is_none()
    }

    /// Applies a `chmod`.
    pub fn set_mode(&mut self, mode: u16) {
        self.owner = mode >> 6 & 7;
        *self.mask.as_mut().unwrap_or(&mut self.group) = mode >> 3 & 7;
        self.other = mode & 7;
    }

    /// The access ACL of an inode that is created with `mode` in a directory with this default ACL.
    pub fn inherited(&self, mode: u16) -> Acl {
        let mut child = self.clone();
        child.set_mode(self.mode() & mode);
        child
    }
}

fn load(txn: &Txn<'_>, ino: Ino, inode: &Inode, name: &[u8]) -> TxnResult<Option<Acl>> {
    if inode.xattrs == 0 {
        return Ok(None);
    }
    let value: Option<Bytes> = txn.load(&keys::xattr(ino, name))?;
    Ok(value.map(|value| Acl::decode(&value)).transpose()?.flatten())
}

/// The access ACL of an inode, or the one that its permission bits express.
pub fn of_inode(txn: &Txn<'_>, ino: Ino, inode: &Inode) -> TxnResult<Acl> {
    Ok(load(txn, ino, inode, ACL_ACCESS)?.unwrap_or_else(|| {
        let mut acl = Acl { owner: 0, users: Vec::new(), group: 0, groups: Vec::new(), mask: None, other: 0 };
        acl.set_mode(inode.mode);
        acl
    }))
}

fn store(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, name: &[u8], acl: &Acl) -> TxnResult<()> {
    xattrs::put(txn, ino, inode, name, &acl.encode())
}

/// Whether an extended attribute holds an ACL.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACL_ACCESS || name == ACL_DEFAULT
}

/// Sets an ACL. An empty value removes it.
pub fn set(txn: &mut Txn<'_>, ino: Ino, name: &[u8], value: &[u8]) -> TxnResult<FsReply> {
    let mut inode = txn.inode(ino)?;
    if inode.kind == FileKind::Symlink {
        return Err(FsError::NotSupported.into());
    }
    let acl = Acl::decode(value)?;
    match (&acl, name == ACL_DEFAULT) {
        (Some(_), true) if inode.kind != FileKind::Directory => return Err(FsError::NotPermitted.into()),
        (Some(acl), false) => inode.mode = inode.mode & 0o7000 | acl.mode(),
        _ => {}
    }
    touch_ctime(&mut inode, txn.at);
    match acl.filter(|acl| name == ACL_DEFAULT || !acl.is_minimal()) {
        Some(acl) => store(txn, ino, &mut inode, name, &acl)?,
        None => drop(xattrs::delete(txn, ino, &mut inode, name)?),
    }
    txn.put_inode(ino, &inode)?;
    journal::record_inode(txn, ino, inode.kind, What::SetXattr)?;
    Ok(FsReply::Done)
}

/// Updates the access ACL to match the inode's permission bits. The caller writes the inode.
pub fn apply_mode(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    if let Some(mut acl) = load(txn, ino, inode, ACL_ACCESS)? {
        acl.set_mode(inode.mode);
        store(txn, ino, inode, ACL_ACCESS, &acl)?;
    }
    Ok(())
}

/// The permission bits, the access ACL and the default ACL of a new inode in a directory.
pub fn inherit(
    txn: &Txn<'_>,
    (parent, dir): (Ino, &Inode),
    new: &NewInode,
    kind: FileKind,
) -> TxnResult<(u16, [Option<Acl>; 2])> {
    let mode = new.mode & 0o7777;
    if kind == FileKind::Symlink {
        return Ok((mode, [None, None]));
    }
    let Some(default) = load(txn, parent, dir, ACL_DEFAULT)? else {
        return Ok((mode & !(new.umask & 0o777), [None, None]));
    };
    let access = default.inherited(mode);
    let mode = mode & 0o7000 | access.mode();
    let child_default = (kind == FileKind::Directory).then_some(default);
    Ok((mode, [Some(access).filter(|acl| !acl.is_minimal()), child_default]))
}

/// Stores the access ACL and the default ACL of a new inode. The caller writes the inode.
pub fn store_inherited(
    txn: &mut Txn<'_>,
    ino: Ino,
    inode: &mut Inode,
    acls: [Option<Acl>; 2],
) -> TxnResult<()> {
    for (name, acl) in [ACL_ACCESS, ACL_DEFAULT].into_iter().zip(acls) {
        if let Some(acl) = acl {
            store(txn, ino, inode, name, &acl)?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    fn any_acl() -> impl Strategy<Value = Acl> {
        let named =
            || btree_map(0..NO_ID, 0..8u16, 0..4).prop_map(|named| named.into_iter().collect::<Vec<_>>());
        (0..8u16, named(), 0..8u16, named(), proptest::option::of(0..8u16), 0..8u16).prop_map(
            |(owner, users, group, groups, mask, other)| {
                let named = !(users.is_empty() && groups.is_empty());
                Acl { owner, users, group, groups, mask: if named { mask.or(Some(7)) } else { mask }, other }
            },
        )
    }

    proptest! {
        #[test]
        fn acls_round_trip(acl in any_acl()) {
            prop_assert_eq!(Acl::decode(&acl.encode()).unwrap(), Some(acl));
        }

        #[test]
        fn mode_matches_the_access_acl(mut acl in any_acl(), mode in 0..0o1000u16) {
            let (group, named) = (acl.group, (acl.users.clone(), acl.groups.clone()));
            acl.set_mode(mode);
            prop_assert_eq!(acl.mode(), mode);
            prop_assert_eq!((acl.users.clone(), acl.groups.clone()), named);
            prop_assert!(acl.mask.is_none() || acl.group == group);
        }

        #[test]
        fn inherited_acl_is_limited_by_the_mode(acl in any_acl(), mode in 0..0o1000u16) {
            let child = acl.inherited(mode);
            prop_assert_eq!(child.mode() & !mode, 0);
            prop_assert_eq!(child.mode() & !acl.mode(), 0);
            prop_assert_eq!((&child.users, &child.groups), (&acl.users, &acl.groups));
            prop_assert_eq!(acl.inherited(0o777), acl);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..60), version in any::<bool>()) {
            if version && bytes.len() >= 4 {
                bytes[..4].copy_from_slice(&VERSION.to_le_bytes());
            }
            if let Ok(Some(acl)) = Acl::decode(&bytes) {
                // The ids of unnamed entries are ignored, as in the kernel.
                prop_assert_eq!(Acl::decode(&acl.encode()).unwrap(), Some(acl));
            }
        }
    }

    #[test]
    fn malformed_acls_are_rejected() {
        let good =
            Acl { owner: 7, users: vec![(5, 6)], group: 5, groups: vec![(9, 4)], mask: Some(6), other: 0 };
        let value = good.encode();
        let entries: Vec<[u8; ENTRY_BYTES]> = value[HEAD_BYTES..].as_chunks().0.to_vec();
        let with = |entries: &[[u8; ENTRY_BYTES]]| [&value[..HEAD_BYTES], entries.as_flattened()].concat();
        assert_eq!(Acl::decode(&with(&entries)), Ok(Some(good)));
        assert_eq!(Acl::decode(&with(&[])), Ok(None));
        for left_out in [0, 2, 4, 5] {
            let mut fewer = entries.clone();
            fewer.remove(left_out);
            assert_eq!(Acl::decode(&with(&fewer)), Err(FsError::Invalid), "without entry {left_out}");
        }
        for at in 0..entries.len() {
            let mut twice = entries.clone();
            twice.insert(at, entries[at]);
            let named = at == 1 || at == 3;
            assert_eq!(Acl::decode(&with(&twice)).is_err(), !named, "entry {at} twice");
            let mut more = entries.clone();
            more[at][2] = 8;
            assert_eq!(Acl::decode(&with(&more)), Err(FsError::Invalid), "rights of entry {at}");
        }
        let mut swapped = entries.clone();
        swapped.swap(0, 1);
        assert_eq!(Acl::decode(&with(&swapped)), Err(FsError::Invalid));
        assert_eq!(Acl::decode(&value[..value.len() - 1]), Err(FsError::Invalid));
        let mut newer = value.to_vec();
        newer[0] = 3;
        assert_eq!(Acl::decode(&newer), Err(FsError::NotSupported));
    }
}
