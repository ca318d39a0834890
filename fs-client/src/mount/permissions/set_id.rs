//! Which set-ID bits a change clears. These are the rules of Linux since 6.2 (`tests`: `privileges_from_another_machine_go_too`).

use wire::meta::{Attr, FileKind};

use crate::mount::lookups::Caller;
use crate::mount::process;

const SET_USER_ID: u16 = 0o4000;
pub(super) const SET_GROUP_ID: u16 = 0o2000;
const GROUP_MAY_EXECUTE: u16 = 0o010;
pub(super) const CAP_FSETID: u64 = 1 << 4;

/// A mode without the bits that give rights. Where the group may not execute, the set-group-ID bit gives none.
pub(super) fn without_privileges(mode: u16) -> u16 {
    let group = if mode & GROUP_MAY_EXECUTE == 0 { 0 } else { SET_GROUP_ID };
    mode & !(SET_USER_ID | group)
}

fn has_bits(attr: &Attr) -> bool {
    attr.kind != FileKind::Directory && attr.mode & (SET_USER_ID | SET_GROUP_ID) != 0
}

/// Root has `CAP_FSETID`, unless `/proc` shows otherwise. Any other user's capability may be one of a user namespace.
fn may_keep(Caller { thread, uid, .. }: Caller, attr: &Attr) -> bool {
    uid == 0
        && process::capabilities(thread, uid, (attr.uid, attr.gid)).is_none_or(|all| all & CAP_FSETID != 0)
}

/// The mode after a change of the owner or the group.
pub(in crate::mount) fn after_chown(caller: Caller, attr: &Attr) -> u16 {
    if !has_bits(attr) {
        return attr.mode;
    }
    let mode = without_privileges(attr.mode);
    let is_in_group = || {
        caller.gid == attr.gid
            || process::supplementary_groups(caller.thread, caller.uid)
                .is_some_and(|all| all.contains(&attr.gid))
    };
    if mode & SET_GROUP_ID == 0 || is_in_group() || may_keep(caller, attr) {
        mode
    } else {
        mode & !SET_GROUP_ID
    }
}

/// The mode after a change of the content.
pub(in crate::mount) fn after_write(caller: Caller, attr: &Attr) -> u16 {
    if !has_bits(attr) || may_keep(caller, attr) { attr.mode } else { after_chown(caller, attr) }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;
    use crate::client::blank_attr;

    #[test]
    fn bits_go_as_on_linux() {
        let caller = |uid, gid| Caller { thread: 0, uid, gid };
        let root = caller(0, 0);
        let member = caller(5, 7);
        let outsider = caller(5, 8);
        for (caller, mode, written, given) in [
            (root, 0o6755, 0o6755, 0o755),
            (root, 0o6644, 0o6644, 0o2644),
            (member, 0o7777, 0o1777, 0o1777),
            (member, 0o6666, 0o2666, 0o2666),
            (outsider, 0o2666, 0o666, 0o666),
            (outsider, 0o666, 0o666, 0o666),
        ] {
            let file = Attr { mode, gid: 7, ..blank_attr(Ino(9)) };
            assert_eq!(
                (after_write(caller, &file), after_chown(caller, &file)),
                (written, given),
                "{mode:o}"
            );
            assert_eq!(after_chown(caller, &Attr { kind: FileKind::Directory, ..file }), mode);
        }
    }
}
