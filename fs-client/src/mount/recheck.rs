//! Repeats the checks that the kernel makes against its cached owner, group and special bits of an inode.
//!
//! The kernel refreshes those only for a lookup, a `stat` and a check of the permission bits. A call through a
//! descriptor needs none of them.
//!
//! 1. If another machine may have changed them, a request has to pass the rules of Linux with the present ones
//!    (`tests`: `a_descriptor_keeps_no_right_of_a_former_owner`).
//! 2. Two requests that cross give no owner or group a set-ID bit that was meant for another
//!    (`a_racing_chmod_gives_a_new_owner_no_set_id_bit`).
//!
//! User 0 is not checked again.

use std::sync::Arc;

use bytes::Bytes;
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{ACL_ACCESS, ACL_DEFAULT, Attr, AttrChanges, FileKind, SetTime};
use wire::status::FsError;

use super::lent::Lent;
use super::lookups::Caller;
use super::process;
use crate::client::{Client, without_privileges};
use crate::config::Sharing;
use crate::error::Error;

const SET_GROUP_ID: u16 = 0o2000;
const STICKY: u16 = 0o1000;
const READ: u16 = 4;
const WRITE: u16 = 2;

const CAP_CHOWN: u64 = 1 << 0;
const CAP_DAC_OVERRIDE: u64 = 1 << 1;
const CAP_FOWNER: u64 = 1 << 3;
const CAP_FSETID: u64 = 1 << 4;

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

fn require(is_permitted: bool) -> Result<(), Error> {
    if is_permitted { Ok(()) } else { Err(FsError::NotPermitted.into()) }
}

fn are_links_protected() -> bool {
    !std::fs::read("/proc/sys/fs/protected_hardlinks").is_ok_and(|setting| setting.starts_with(b"0"))
}

/// Rule 2. The namespace applies a request whatever has preceded it, so a file's mode and its owners travel together.
fn bind(changes: &mut AttrChanges, present: &Attr, is_root: bool) {
    let (uid, gid) =
        (changes.uid.filter(|uid| *uid != present.uid), changes.gid.filter(|gid| *gid != present.gid));
    if !is_root {
        (changes.uid, changes.gid) = (uid, gid);
    }
    if present.kind != FileKind::File {
        return;
    }
    if uid.or(gid).is_some() {
        changes.mode.get_or_insert(without_privileges(present.mode));
    }
    if !is_root && changes.mode.is_some_and(|mode| mode != without_privileges(mode)) {
        (changes.uid, changes.gid) = (uid.or(Some(present.uid)), gid.or(Some(present.gid)));
    }
}

/// The checks of one request about one inode.
#[derive(Debug)]
pub(super) struct Recheck {
    pub(super) lent: Arc<Lent>,
    pub(super) caller: Caller,
    pub(super) ino: Ino,
}

impl Recheck {
    /// `None` if the kernel's check stands.
    fn doubt(&self, present: &Attr) -> Option<Access> {
        (self.caller.uid != 0 && !self.lent.has_checked(present))
            .then(|| Access::of(self.caller, present.clone()))
    }

    async fn doubted(&self, client: &Client) -> Result<Option<Access>, Error> {
        if client.sharing() != Sharing::Shared || self.caller.uid == 0 {
            return Ok(None);
        }
        Ok(self.doubt(&self.lent.present(self.ino).await?))
    }

    /// Checks a call that only the owner may make.
    pub(super) async fn owner(&self, client: &Client) -> Result<(), Error> {
        require(self.doubted(client).await?.is_none_or(|access| access.owns()))
    }

    /// Checks a `SETATTR`, and corrects its changes.
    pub(super) async fn set_attr(&self, client: &Client, changes: &mut AttrChanges) -> Result<(), Errno> {
        let is_root = self.caller.uid == 0;
        // A truncation needs the right to write, and nothing else.
        let needs_owner = !is_root && changes.size.is_none() && *changes != AttrChanges::default();
        if client.sharing() != Sharing::Shared || !(needs_owner || changes.uid.or(changes.gid).is_some()) {
            return Ok(());
        }
        let present = self.lent.present(self.ino).await.map_err(|error| error.errno())?;
        let (now, nothing) = (Some(SetTime::Now), AttrChanges::default());
        // The kernel clears the set-ID bits on behalf of any user who writes.
        let is_for_write = *changes
            == AttrChanges { mode: Some(without_privileges(present.mode)), ..nothing }
            && !client.is_at_rest(self.ino);
        match self.doubt(&present).filter(|_| !is_for_write) {
            None => {}
            Some(access) if *changes == (AttrChanges { atime: now, mtime: now, ..nothing }) => {
                if !access.owns_or_may(client, WRITE).await.map_err(|error| error.errno())? {
                    return Err(Errno::ACCESS);
                }
            }
            Some(access) if !access.may_set(changes) => return Err(Errno::PERM),
            Some(access) if access.keeps_group_id(changes.gid.unwrap_or(present.gid)) => {}
            Some(_) => changes.mode = changes.mode.map(|mode| mode & !SET_GROUP_ID),
        }
        bind(changes, &present, is_root);
        Ok(())
    }

    /// Checks a change of an extended attribute. Returns whether an ACL clears the set-group-ID bit, unless the kernel's
    /// answer to that stands.
    pub(super) async fn xattr(&self, client: &Client, name: &[u8]) -> Result<Option<bool>, Error> {
        let is_acl = name == ACL_ACCESS || name == ACL_DEFAULT;
        if !is_acl && !name.starts_with(b"user.") {
            return Ok(None);
        }
        let Some(access) = self.doubted(client).await? else { return Ok(None) };
        let present = &access.present;
        let is_sticky = present.kind == FileKind::Directory && present.mode & STICKY != 0;
        require(access.owns() || !(is_acl || is_sticky))?;
        Ok(Some(!access.keeps_group_id(present.gid)))
    }

    /// Checks a new hard link to the inode.
    pub(super) async fn link(&self, client: &Client) -> Result<(), Error> {
        let Some(access) = self.doubted(client).await?.filter(|_| are_links_protected()) else {
            return Ok(());
        };
        let present = &access.present;
        let is_harmless = present.kind == FileKind::File && present.mode == without_privileges(present.mode);
        require(access.owns() || (is_harmless && access.owns_or_may(client, READ | WRITE).await?))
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

    /// Rule 2.
    #[test]
    fn a_mode_and_its_owners_travel_together() {
        for (is_root, mut wanted, sent) in [
            (true, changes(None, Some(0), None), changes(Some(0o755), Some(0), None)),
            (true, changes(Some(0o4755), None, None), changes(Some(0o4755), None, None)),
            (false, changes(Some(0o4755), None, None), changes(Some(0o4755), Some(5), Some(6))),
            (false, changes(Some(0o700), None, None), changes(Some(0o700), None, None)),
            (false, changes(None, Some(5), Some(6)), changes(None, None, None)),
        ] {
            bind(&mut wanted, &file(5, 6, 0o755), is_root);
            assert_eq!(wanted, sent);
        }
    }
}
