//! Repeats the checks that the kernel makes against its cached owner, group and special bits of an inode.
//!
//! The kernel refreshes those only for a lookup, a `stat` and a check of the permission bits. A call through a
//! descriptor needs none of them.
//!
//! 1. If another machine may have changed them, a request has to pass the rules of Linux with the present ones
//!    (`tests`: `a_descriptor_keeps_no_right_of_a_former_owner`).
//! 2. The request names what was checked. If that changes before the namespace applies it, the check is repeated
//!    (`a_racing_call_of_the_former_owner_has_no_effect`).
//!
//! User 0 is not checked again. Its change of an owner follows rule 2, because it has to clear the present set-ID bits.

use std::sync::Arc;

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{ACL_ACCESS, ACL_DEFAULT, Attr, AttrChanges, FileKind, Name, Ownership, SetTime, XattrMode};
use wire::status::{FsError, Status};

use super::set_id::{CAP_FSETID, SET_GROUP_ID, after_chown, without_privileges};
use crate::client::Client;
use crate::error::Error;
use crate::mount::lent::Lent;
use crate::mount::lookups::Caller;
use crate::mount::process;

/// A call fails with `ESTALE` if the ownership changes under so many of its requests in a row.
const MAX_ATTEMPTS: u32 = 1000;

const STICKY: u16 = 0o1000;
const READ: u16 = 4;
const WRITE: u16 = 2;
const SEARCH: u16 = 1;

const CAP_CHOWN: u64 = 1 << 0;
const CAP_DAC_OVERRIDE: u64 = 1 << 1;
const CAP_DAC_READ_SEARCH: u64 = 1 << 2;
const CAP_FOWNER: u64 = 1 << 3;

/// The tags of an ACL's entries.
const NAMED_USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;

/// A caller, and the present attributes of the inode that it uses.
#[derive(Debug)]
struct Access {
    uid: u32,
    groups: Vec<u32>,
    /// The capabilities that count for the inode.
    capabilities: u64,
    present: Attr,
}

impl Access {
    /// A caller that `/proc` does not show has only its primary group, and no capability.
    fn of(Caller { thread, uid, gid }: Caller, present: Attr) -> Access {
        let groups = [vec![gid], process::supplementary_groups(thread, uid).unwrap_or_default()].concat();
        let capabilities = process::capabilities(thread, uid, (present.uid, present.gid)).unwrap_or(0);
        Access { uid, groups, capabilities, present }
    }

    fn has(&self, capability: u64) -> bool {
        self.capabilities & capability != 0
    }

    fn owns(&self) -> bool {
        self.uid == self.present.uid || self.has(CAP_FOWNER)
    }

    fn keeps_group_id(&self, gid: u32) -> bool {
        self.groups.contains(&gid) || self.has(CAP_FSETID)
    }

    fn may_set(&self, changes: &AttrChanges) -> bool {
        let (present, is_owner) = (&self.present, self.uid == self.present.uid);
        let may_give = changes.uid.is_none_or(|uid| is_owner && uid == present.uid)
            && changes.gid.is_none_or(|gid| is_owner && (gid == present.gid || self.groups.contains(&gid)));
        let needs_owner = changes.mode.is_some() || changes.atime.is_some() || changes.mtime.is_some();
        (may_give || self.has(CAP_CHOWN)) && (!needs_owner || self.owns())
    }

    /// Whether a caller other than the owner has all of `rights`. `acl` is the value of the access ACL, or empty.
    fn has_rights(&self, acl: &[u8], rights: u16) -> bool {
        let (mask, grants) = (self.present.mode >> 3, |bits: u16| bits & rights == rights);
        let mut of_groups = Vec::new();
        if acl.is_empty() && self.groups.contains(&self.present.gid) {
            of_groups.push(mask);
        }
        for [t0, t1, r0, r1, id @ ..] in acl.get(4..).unwrap_or_default().as_chunks::<8>().0 {
            let (bits, id) = (u16::from_le_bytes([*r0, *r1]) & mask, u32::from_le_bytes(*id));
            match u16::from_le_bytes([*t0, *t1]) {
                NAMED_USER if id == self.uid => return grants(bits),
                OWNING_GROUP if self.groups.contains(&self.present.gid) => of_groups.push(bits),
                NAMED_GROUP if self.groups.contains(&id) => of_groups.push(bits),
                _ => {}
            }
        }
        if of_groups.is_empty() { grants(self.present.mode) } else { of_groups.into_iter().any(grants) }
    }

    /// Whether the caller owns the inode or has all of `rights`.
    async fn owns_or_may(&self, client: &Client, rights: u16) -> Result<bool, Error> {
        if self.owns() || self.has(CAP_DAC_OVERRIDE) {
            return Ok(true);
        }
        match Box::pin(client.getxattr(self.present.ino, Bytes::from_static(ACL_ACCESS))).await {
            Ok(acl) => Ok(self.has_rights(&acl, rights)),
            Err(Error::Fs(FsError::NoAttribute)) => Ok(self.has_rights(&[], rights)),
            Err(error) => Err(error),
        }
    }
}

/// Whether the rules of Linux let a caller search a directory. `acl` is the value of its access ACL, or empty.
pub(in crate::mount) fn may_search(caller: Caller, dir: &Attr, acl: &[u8]) -> bool {
    may_use(caller, dir, acl, SEARCH)
}

/// Whether they let the caller both search and list it.
pub(in crate::mount) fn may_list(caller: Caller, dir: &Attr, acl: &[u8]) -> bool {
    may_use(caller, dir, acl, READ | SEARCH)
}

fn may_use(caller: Caller, dir: &Attr, acl: &[u8], rights: u16) -> bool {
    let is_owner = caller.uid == dir.uid;
    let has_bits = |bits: u16| dir.mode & bits == bits;
    if (is_owner && has_bits(rights * 0o100)) || (acl.is_empty() && has_bits(rights * 0o111)) {
        return true;
    }
    // A group that `/proc` does not show could have fewer rights than other users.
    if process::supplementary_groups(caller.thread, caller.uid).is_none() {
        return caller.uid == 0;
    }
    let access = Access::of(caller, dir.clone());
    access.has(CAP_DAC_OVERRIDE | CAP_DAC_READ_SEARCH) || (!is_owner && access.has_rights(acl, rights))
}

fn require(is_permitted: bool) -> Result<(), Error> {
    if is_permitted { Ok(()) } else { Err(FsError::NotPermitted.into()) }
}

fn are_links_protected() -> bool {
    !std::fs::read("/proc/sys/fs/protected_hardlinks").is_ok_and(|setting| setting.starts_with(b"0"))
}

/// Makes the changes of one request to one inode.
#[derive(Debug)]
pub(in crate::mount) struct Recheck {
    pub(in crate::mount) lent: Arc<Lent>,
    pub(in crate::mount) caller: Caller,
    pub(in crate::mount) ino: Ino,
}

impl Recheck {
    fn is_root(&self) -> bool {
        self.caller.uid == 0
    }

    /// `None` if the kernel's check stands.
    fn doubt(&self, present: Option<&Attr>) -> Option<Access> {
        let doubted = present.filter(|present| !self.is_root() && !self.lent.has_checked(present));
        doubted.map(|present| Access::of(self.caller, present.clone()))
    }

    /// Rule 2. An attempt gets the present attributes if the request depends on them.
    async fn repeat<T, F: Future<Output = Result<T, Error>>>(
        &self,
        depends: bool,
        attempt: impl Fn(Option<Attr>) -> F,
    ) -> Result<T, Error> {
        let mut attempts = 1;
        loop {
            let present = if depends { Some(self.lent.present(self.ino).await?) } else { None };
            match attempt(present).await {
                Err(Error::Fs(FsError::OwnershipChanged(_))) if attempts < MAX_ATTEMPTS => attempts += 1,
                outcome => return outcome,
            }
        }
    }

    /// Checks a call that only the owner may make, and that changes nothing unless root makes it.
    pub(in crate::mount) async fn owner(&self) -> Result<(), Error> {
        let attempt = move |present: Option<Attr>| {
            std::future::ready(require(self.doubt(present.as_ref()).is_none_or(|access| access.owns())))
        };
        self.repeat(!self.is_root(), attempt).await
    }

    pub(in crate::mount) async fn set_attr(
        &self,
        client: &Client,
        changes: AttrChanges,
    ) -> Result<Attr, Error> {
        // A truncation needs the right to write, and nothing else.
        let needs_owner = !self.is_root() && changes.size.is_none() && changes != AttrChanges::default();
        let attempt = move |present: Option<Attr>| async move {
            let Some(present) = present else { return client.setattr_checked(self.ino, changes, None).await };
            let corrected = self.corrected(client, self.clearing(changes, &present), &present).await?;
            let clears = changes.mode.is_none() && corrected.mode.is_some();
            let checked =
                if clears { Ownership::with_permissions(&present) } else { Ownership::of(&present) };
            client.setattr_checked(self.ino, corrected, Some(checked)).await
        };
        self.repeat(needs_owner || changes.uid.or(changes.gid).is_some(), attempt).await
    }

    /// Sets attributes on an exclusive mount, whose kernel has checked the present attributes.
    pub(in crate::mount) async fn set_attr_alone(
        &self,
        client: &Client,
        mut changes: AttrChanges,
    ) -> Result<Attr, Error> {
        if changes.uid.or(changes.gid).is_some() {
            changes = self.clearing(changes, &self.lent.present(self.ino).await?);
        }
        client.setattr_behind(self.ino, changes).await
    }

    /// Adds the mode that a change of the owner leaves.
    fn clearing(&self, changes: AttrChanges, present: &Attr) -> AttrChanges {
        let kept = changes.uid.or(changes.gid).map(|_| after_chown(self.caller, present));
        AttrChanges { mode: changes.mode.or(kept.filter(|kept| *kept != present.mode)), ..changes }
    }

    /// The changes that the kernel would have requested with the present attributes.
    async fn corrected(
        &self,
        client: &Client,
        mut changes: AttrChanges,
        present: &Attr,
    ) -> Result<AttrChanges, Error> {
        let Some(access) = self.doubt(Some(present)) else { return Ok(changes) };
        let touch =
            AttrChanges { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..AttrChanges::default() };
        if changes == touch {
            let denied = || Error::Refused { who: "the mount".to_owned(), status: Status::Denied };
            return access.owns_or_may(client, WRITE).await?.then_some(changes).ok_or_else(denied);
        }
        require(access.may_set(&changes))?;
        if !access.keeps_group_id(changes.gid.unwrap_or(present.gid)) {
            changes.mode = changes.mode.map(|mode| mode & !SET_GROUP_ID);
        }
        Ok(changes)
    }

    /// Sets an extended attribute, or removes it if there is no value. `drops_group_id` is the kernel's answer to whether
    /// an ACL clears the set-group-ID bit.
    pub(in crate::mount) async fn change_xattr(
        &self,
        client: &Client,
        name: &Bytes,
        value: Option<(&Bytes, XattrMode)>,
        drops_group_id: bool,
    ) -> Result<(), Error> {
        let is_acl = *name == ACL_ACCESS || *name == ACL_DEFAULT;
        let attempt = move |present: Option<Attr>| async move {
            let (access, checked) = (self.doubt(present.as_ref()), present.as_ref().map(Ownership::of));
            let is_sticky =
                present.is_some_and(|attr| attr.kind == FileKind::Directory && attr.mode & STICKY != 0);
            require(access.as_ref().is_none_or(Access::owns) || !(is_acl || is_sticky))?;
            let Some((value, mode)) = value else {
                return client.removexattr_checked(self.ino, name.clone(), checked).await;
            };
            // The kernel also asks for it with a default ACL, which leaves the mode alone.
            let drops_group_id = *name == ACL_ACCESS
                && access.map_or(drops_group_id, |access| !access.keeps_group_id(access.present.gid));
            let set = client.setxattr_checked(self.ino, (name.clone(), value.clone()), mode, checked).await;
            // Also clear the bit if the outcome is unknown.
            if drops_group_id && matches!(set, Ok(()) | Err(Error::InDoubt)) {
                return set.and(client.drop_bits(None, self.ino, &|attr| attr.mode & !SET_GROUP_ID).await);
            }
            set
        };
        self.repeat(!self.is_root() && (is_acl || name.starts_with(b"user.")), attempt).await
    }

    /// Makes a hard link to the inode.
    pub(in crate::mount) async fn link(
        &self,
        client: &Client,
        parent: Ino,
        name: &Name,
    ) -> Result<Attr, Error> {
        let attempt = move |present: Option<Attr>| async move {
            if let Some(access) =
                self.doubt(present.as_ref()).filter(|access| !access.owns() && are_links_protected())
            {
                let (kind, mode) = (access.present.kind, access.present.mode);
                let is_harmless = kind == FileKind::File && mode == without_privileges(mode);
                require(is_harmless && access.owns_or_may(client, READ | WRITE).await?)?;
            }
            client.link_checked(self.ino, (parent, name.clone()), present.as_ref().map(Ownership::of)).await
        };
        self.repeat(!self.is_root(), attempt).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::blank_attr;

    fn file(uid: u32, gid: u32, mode: u16) -> Attr {
        Attr { uid, gid, mode, ..blank_attr(Ino(7)) }
    }

    /// User 5 in the groups 5 and 6.
    fn access(capabilities: u64, present: Attr) -> Access {
        Access { uid: 5, groups: vec![5, 6], capabilities, present }
    }

    fn changes(mode: Option<u16>, uid: Option<u32>, gid: Option<u32>) -> AttrChanges {
        AttrChanges { mode, uid, gid, ..AttrChanges::default() }
    }

    #[test]
    fn a_capability_stands_in_for_the_owner() {
        let wanted =
            [changes(Some(7), None, None), changes(None, Some(9), None), changes(None, None, Some(6))];
        for (owner, capabilities, permitted) in [
            (5, 0, [true, false, true]),
            (0, 0, [false; 3]),
            (0, CAP_FOWNER, [true, false, false]),
            (0, CAP_CHOWN, [false, true, true]),
        ] {
            let access = access(capabilities, file(owner, 0, 0o777));
            assert_eq!(wanted.map(|changes| access.may_set(&changes)), permitted, "{access:?}");
        }
    }

    #[test]
    fn the_first_matching_class_of_an_acl_decides() {
        for (gid, mode, entries, may_write) in [
            (0, 0o002, vec![], true),
            (6, 0o002, vec![], false),
            (6, 0o020, vec![], true),
            (0, 0o060, vec![(NAMED_USER, 6_u16, 5_u32), (OWNING_GROUP, 0, 0)], true),
            (0, 0o042, vec![(NAMED_USER, 6, 5), (OWNING_GROUP, 0, 0)], false),
            (6, 0o062, vec![(NAMED_USER, 6, 9), (OWNING_GROUP, 4, 0)], false),
            (6, 0o060, vec![(OWNING_GROUP, 4, 0), (NAMED_GROUP, 6, 5)], true),
        ] {
            let encode = |(tag, bits, id): &(u16, u16, u32)| {
                [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat()
            };
            let head = if entries.is_empty() { vec![] } else { vec![2, 0, 0, 0] };
            let acl: Vec<u8> = head.into_iter().chain(entries.iter().flat_map(encode)).collect();
            assert_eq!(
                access(0, file(0, gid, mode)).has_rights(&acl, WRITE),
                may_write,
                "{mode:o} {entries:?}"
            );
        }
    }
}
