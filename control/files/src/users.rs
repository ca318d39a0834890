//! The host's user database, through the name service, so that it includes LDAP and NIS users.

use std::ffi::CString;
use std::os::unix::process::CommandExt;

use nix::unistd::{Gid, Group, Uid, User};

use crate::{Error, Result};

/// The account for the QEMU of root's VMs, and for the programs that parse root's images. It owns no file.
pub const QEMU: &str = "brickyard-qemu";
/// The uid and the gid that `dist/sysusers` gives it. Debian and systemd give this number to nobody else.
pub const QEMU_NUMBER: u32 = 65530;

/// A user as the database knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Person {
    /// The login name.
    pub name: String,
    /// The user ID.
    pub uid: u32,
    /// The ID of the primary group.
    pub gid: u32,
    /// The name of the primary group.
    pub group: String,
    /// The home directory.
    pub home: String,
    /// The login shell.
    pub shell: String,
}

impl Person {
    /// Refuses a user whom another host knows under another name. An empty name and the bare uid say nothing.
    ///
    /// # Errors
    /// [`Error::Config`], which names both.
    pub fn confirm(&self, name: &str, host: &str) -> Result<()> {
        if name.is_empty() || name == self.name || name.parse() == Ok(self.uid) {
            return Ok(());
        }
        Err(Error::Config(format!(
            "uid {} is {} on {host}, and not {name:?}: a user needs the same name and uid on all hosts",
            self.uid, self.name
        )))
    }
}

fn person(user: User) -> Result<Person> {
    let group = Group::from_gid(user.gid)
        .map_err(|e| Error::Config(format!("can't look up group {}: {e}", user.gid)))?
        .map_or_else(|| user.gid.to_string(), |g| g.name);
    let shell = user.shell.to_string_lossy().into_owned();
    Ok(Person {
        name: user.name,
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
        group,
        home: user.dir.to_string_lossy().into_owned(),
        shell: if shell.is_empty() { "/bin/sh".into() } else { shell },
    })
}

/// The user with this uid, if the database has one.
pub fn by_uid(uid: u32) -> Result<Option<Person>> {
    User::from_uid(Uid::from_raw(uid))
        .map_err(|e| Error::Config(format!("can't look up user {uid}: {e}")))?
        .map(person)
        .transpose()
}

/// The user with this name, if the database has one.
pub fn by_name(name: &str) -> Result<Option<Person>> {
    User::from_name(name)
        .map_err(|e| Error::Config(format!("can't look up user {name}: {e}")))?
        .map(person)
        .transpose()
}

/// The names of all Unix groups of a user.
pub fn groups_of(person: &Person) -> Result<Vec<String>> {
    let failed = |error: &dyn std::fmt::Display| {
        Error::Config(format!("can't look up the groups of {}: {error}", person.name))
    };
    let name = CString::new(person.name.as_str()).map_err(|error| failed(&error))?;
    let gids = nix::unistd::getgrouplist(&name, Gid::from_raw(person.gid)).map_err(|error| failed(&error))?;
    let groups = gids.into_iter().filter_map(|gid| Group::from_gid(gid).transpose());
    groups.map(|group| group.map(|group| group.name).map_err(|error| failed(&error))).collect()
}

/// Whether the database lists a user, whose primary group is `primary`, in the group `gid`.
pub fn is_in_group(name: &str, primary: u32, gid: u32) -> bool {
    gids_of(name, primary).is_ok_and(|gids| gids.contains(&gid))
}

/// The number of the group with this name; `None` if the database does not say.
pub fn number_of_group(name: &str) -> Option<u32> {
    Group::from_name(name).ok().flatten().map(|group| group.gid.as_raw())
}

/// The numbers of all groups of a user whose primary group is `primary`.
pub fn gids_of(name: &str, primary: u32) -> Result<Vec<u32>, String> {
    let c_name = CString::new(name).map_err(|_| "the user's name has a NUL in it".to_owned())?;
    let gids = nix::unistd::getgrouplist(&c_name, Gid::from_raw(primary));
    Ok(gids
        .map_err(|e| format!("can't find the groups of {name}: {e}"))?
        .into_iter()
        .map(Gid::as_raw)
        .collect())
}

/// Takes a user's identity for good, with some more groups. Only for a process with one thread.
pub fn become_user(
    name: &str,
    uid: u32,
    gid: u32,
    extra: impl IntoIterator<Item = u32>,
) -> Result<(), String> {
    become_member(name, uid, gid, gids_of(name, gid)?.into_iter().chain(extra))
}

/// The same with exactly these groups.
pub fn become_member(
    name: &str,
    uid: u32,
    gid: u32,
    groups: impl Iterator<Item = u32>,
) -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        let me = rustix::process::geteuid().as_raw();
        return if me == uid { Ok(()) } else { Err(format!("uid {me} can't become {name}")) };
    }
    let uid = Uid::from_raw(uid);
    let gid = Gid::from_raw(gid);
    nix::unistd::setgroups(&Vec::from_iter(groups.map(Gid::from_raw)))
        .map_err(|e| format!("can't take the groups of {name}: {e}"))?;
    nix::unistd::setresgid(gid, gid, gid).map_err(|e| format!("can't become group {gid}: {e}"))?;
    nix::unistd::setresuid(uid, uid, uid).map_err(|e| format!("can't become {name}: {e}"))?;
    // The one mistake that must never pass unnoticed.
    if !uid.is_root() && (nix::unistd::getuid().is_root() || nix::unistd::setuid(Uid::from_raw(0)).is_ok()) {
        return Err(format!("root's privileges remain after the switch to {name}"));
    }
    Ok(())
}

/// The same for a uid. It does nothing if that is this process's own.
pub fn become_uid(uid: u32) -> Result<()> {
    if rustix::process::geteuid().as_raw() == uid {
        return Ok(());
    }
    let person =
        by_uid(uid)?.ok_or_else(|| Error::Config(format!("uid {uid} has no entry in the user database")))?;
    become_user(&person.name, uid, person.gid, None).map_err(Error::Config)
}

/// The user whom a process is to become. [`QEMU`] has its number also on a host where no installation has named it.
pub fn to_become(name: &str) -> Result<Person> {
    match by_name(name)? {
        Some(person) => Ok(person),
        None if name != QEMU => Err(Error::Config(format!("there is no user {name:?}"))),
        None if by_uid(QEMU_NUMBER)?.is_some() => Err(Error::Config(format!(
            "uid {QEMU_NUMBER} is taken: run `useradd --system {QEMU}` on this host"
        ))),
        None => Ok(Person {
            name: QEMU.into(),
            uid: QEMU_NUMBER,
            gid: QEMU_NUMBER,
            group: QEMU.into(),
            home: "/".into(),
            shell: "/usr/sbin/nologin".into(),
        }),
    }
}

/// Makes a command run as `user` if this process is root.
pub fn drop_root(command: &mut std::process::Command, user: &str) -> Result<()> {
    if rustix::process::geteuid().is_root() {
        let person = to_become(user)?;
        command.uid(person.uid).gid(person.gid);
    }
    Ok(())
}

/// A user's name, or else the number.
pub fn label(uid: u32) -> String {
    name_of(uid).unwrap_or_else(|| uid.to_string())
}

/// What the database calls the user with this uid; `None` if it does not say.
pub fn name_of(uid: u32) -> Option<String> {
    by_uid(uid).ok().flatten().map(|person| person.name)
}

/// The number of the user whom the database calls this; `None` if there is none.
pub fn number_of(name: &str) -> Option<u32> {
    User::from_name(name).ok().flatten().map(|user| user.uid.as_raw())
}

/// The user of this process.
pub fn me() -> Result<Person> {
    let uid = rustix::process::getuid().as_raw();
    by_uid(uid)?.ok_or_else(|| Error::Config(format!("uid {uid} has no entry in the user database")))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_account_of_qemu_needs_no_entry() {
        assert_eq!(to_become(QEMU).unwrap().uid, number_of(QEMU).unwrap_or(QEMU_NUMBER));
        assert!(to_become("no such user").is_err());
    }

    #[test]
    fn root_is_found_and_nobody_by_a_nonsensical_number() {
        assert_eq!(by_uid(0).unwrap().unwrap().uid, 0);
        assert_eq!(by_uid(4_000_000_001).unwrap(), None);
    }

    #[test]
    fn only_another_name_is_refused() {
        let root = by_uid(0).unwrap().unwrap();
        assert_eq!(
            ["root", "", "0", "ann", "Root", "1"].map(|name| root.confirm(name, "h").is_ok()),
            [true, true, true, false, false, false]
        );
    }
}
