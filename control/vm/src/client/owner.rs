//! Lets root work in a VM's directory with the rights of its owner, who controls the links in it.
//!
//! Only the calling thread changes its identity, and only for one call. The same command can therefore use root's own
//! files, and the VMs of several users (`root_has_only_the_owners_rights_and_gets_its_own_back`).

use std::path::Path;

use files::user_dir::UserDir;
use files::{At, Error, Result, users};
use rustix::process::{Gid, Uid, getegid, geteuid, getgroups};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// The owner of a VM. It holds the owner's IDs if the caller is another user.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner(Option<(Uid, Gid)>);

impl Owner {
    pub fn of(dir: &UserDir) -> Result<Owner> {
        if dir.uid == super::me() {
            return Ok(Owner(None));
        }
        let unknown = || Error::Config(format!("uid {} has no entry in the user database", dir.uid));
        let person = users::by_uid(dir.uid)?.ok_or_else(unknown)?;
        Ok(Owner(Some((Uid::from_raw(person.uid), Gid::from_raw(person.gid)))))
    }

    /// Calls `work` as the owner. A thread that `work` starts keeps that identity.
    pub fn act<T>(self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some((uid, gid)) = self.0.filter(|(uid, _)| *uid != geteuid()) else { return work() };
        let what = Path::new("the VM's owner");
        let (own_uid, own_gid, own_groups) = (geteuid(), getegid(), getgroups().at("become", what)?);
        let result = set_thread_groups(&[gid])
            .and_then(|()| set_thread_res_gid(None, gid, None))
            .and_then(|()| set_thread_res_uid(None, uid, None))
            .at("become", what)
            .and_then(|()| work());
        set_thread_res_uid(None, own_uid, None)
            .and_then(|()| set_thread_res_gid(None, own_gid, None))
            .and_then(|()| set_thread_groups(&own_groups))
            .at("stop being", what)?;
        result
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::{MetadataExt, chown};

    use super::*;

    #[test]
    fn root_has_only_the_owners_rights_and_gets_its_own_back() {
        if !geteuid().is_root() {
            return;
        }
        let (home, closed) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let nobody = users::number_of("nobody").unwrap();
        chown(home.path(), Some(nobody), None).unwrap();
        let dir = UserDir::open(home.path()).unwrap();
        let (owner, link, new) = (Owner::of(&dir).unwrap(), dir.path().join("link"), dir.path().join("new"));
        std::os::unix::fs::symlink(closed.path(), &link).unwrap();
        let write = |path: &Path| std::fs::write(path, "x").at("write", path);
        assert!(owner.act(|| write(&link)).unwrap_err().is_denied());
        owner.act(|| owner.act(|| write(&new))).unwrap();
        assert_eq!(new.metadata().unwrap().uid(), nobody);
        write(closed.path()).unwrap();
    }
}
