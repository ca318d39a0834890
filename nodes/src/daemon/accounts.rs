//! Gives a machine the cluster's accounts, with its own `useradd` and the like.
//!
//! 1. An account belongs to the cluster if its name, uid and home are the cluster's. No other is removed or changed, but for its subordinate ids,
//!    its further groups and its lock.
//! 2. No tool reads or changes a home. `files_keep_their_group_when_their_owner_changes_it`
//! 3. A user without subordinate ids gets those that follow from the uid, and one who has some keeps them.
//!    `subordinate_ids_follow_from_the_uid_and_existing_ones_stay`

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::records::{self, UNFINISHED};
use crate::users::local::{self, Table};
use crate::users::{self, Account};
use crate::{Site, program};

/// The expiry date of a locked account, in days since 1970. A lock by hand has day 0 or 1.
const LOCKED: &str = "2";

struct Local<'a> {
    sysroot: &'a Path,
    passwd: Table,
    group: Table,
    shadow: Table,
    /// The subordinate uids and gids. `None` for a file that the host does not have.
    subordinate: [Option<Table>; 2],
}

impl Local<'_> {
    fn read(sysroot: &Path) -> Result<Local<'_>> {
        let [passwd, group, subuid, subgid] = local::FILES.map(|file| sysroot.join(file));
        let optional = |path: &Path| path.exists().then(|| Table::read(path)).transpose();
        let subordinate = [optional(&subuid)?, optional(&subgid)?];
        Ok(Local {
            sysroot,
            passwd: Table::read(&passwd)?,
            group: Table::read(&group)?,
            shadow: Table::read(&sysroot.join("etc/shadow"))?,
            subordinate,
        })
    }

    fn run_in(&mut self, root: &Path, tool: &str, args: &[&str]) -> Result<()> {
        let mut command = Command::new(tool);
        if root != Path::new("/") {
            command.arg("--prefix").arg(root);
        }
        program::run(command.args(args))?;
        *self = Local::read(self.sysroot)?;
        Ok(())
    }

    fn add(&mut self, tool: &str, args: &[&str]) -> Result<()> {
        self.run_in(self.sysroot, tool, args)
    }

    /// Changes or removes an account, in a root that has nothing but the machine's `etc`. `usermod` would otherwise
    /// give the files in the home to a new group, and `userdel` would refuse a user who keeps a process running.
    fn change(&mut self, tool: &str, args: &[&str]) -> Result<()> {
        let etc = self.sysroot.join("etc");
        let root = tempfile::Builder::new()
            .prefix(UNFINISHED)
            .tempdir_in(&etc)
            .and_then(|root| symlink(&etc, root.path().join("etc")).map(|()| root))
            .with_context(|| format!("cannot write in {}", etc.display()))?;
        self.run_in(root.path(), tool, args)
    }

    fn add_group(&mut self, name: &str, gid: &str) -> Result<()> {
        match self.group.entry(name) {
            Some([own, ..]) if own == gid => Ok(()),
            Some(_) => bail!("the local group {name} has another gid than {gid}"),
            None => self.add("groupadd", &["--gid", gid, name]),
        }
    }

    fn add_subordinate_ids(&mut self, account: &Account) -> Result<()> {
        let Some(ids) = local::subordinate_ids(account.uid) else { return Ok(()) };
        let range = format!("{}-{}", ids.start, ids.end - 1);
        let lacks =
            |table: &Table| table.entry(&account.name).or(table.entry(&account.uid.to_string())).is_none();
        for (index, option) in ["--add-subuids", "--add-subgids"].into_iter().enumerate() {
            if self.subordinate[index].as_ref().is_some_and(lacks) {
                self.change("usermod", &[option, &range, &account.name])?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, account: &Account, home: &Path) -> Result<()> {
        self.apply_user(account, home)?;
        if account.removed {
            return Ok(());
        }
        self.apply_lock(account)?;
        self.apply_groups(account)?;
        self.add_subordinate_ids(account)
    }

    /// An expired account admits no login, also none with a key. Any other date than [`LOCKED`] is the administrator's.
    fn apply_lock(&mut self, account: &Account) -> Result<()> {
        let expires = self.shadow.entry(&account.name).and_then(|fields| fields.get(5));
        match (account.locked, expires.is_some_and(|day| day == LOCKED)) {
            (true, false) => self.change("usermod", &["--expiredate", LOCKED, &account.name]),
            (false, true) => self.change("usermod", &["--expiredate", "", &account.name]),
            _ => Ok(()),
        }
    }

    /// The user stays in the local groups that the cluster has never given it.
    fn apply_groups(&mut self, account: &Account) -> Result<()> {
        let present = self.group.groups_of(&account.name);
        let mut wanted = present.clone();
        for group in account.groups().keys().filter(|group| **group != account.group) {
            wanted.remove(&**group);
        }
        for (group, gid) in &account.further_groups {
            self.add_group(group, &gid.to_string())?;
            wanted.insert(group.to_string());
        }
        if wanted == present {
            return Ok(());
        }
        self.change("usermod", &["--groups", &Vec::from_iter(wanted).join(","), &account.name])
    }

    fn apply_user(&mut self, account: &Account, home: &Path) -> Result<()> {
        let (name, home) = (&*account.name, home.to_string_lossy());
        let (uid, gid) = (account.uid.to_string(), account.gid.to_string());
        let wanted = [&*uid, &gid, account.full_name.as_deref().unwrap_or_default(), &home, &account.shell];
        let settings = ["--gid", &gid, "--comment", wanted[2], "--shell", &account.shell, name];
        let local = self.passwd.entry(name).map(<[String]>::to_vec);
        let is_ours = matches!(local.as_deref(), Some([own_uid, _, _, own_home, _]) if *own_uid == uid && *own_home == home);
        match local {
            Some(_) if account.removed && is_ours => self.change("userdel", &[name]),
            _ if account.removed => Ok(()),
            Some(local) if !is_ours => {
                ensure!(local.first() == Some(&uid), "a local user of this name has another uid than {uid}");
                Ok(())
            }
            Some(local) if local == wanted => Ok(()),
            Some(_) => self.add_group(&account.group, &gid).and_then(|()| self.change("usermod", &settings)),
            None => {
                self.add_group(&account.group, &gid)?;
                // The password `*` matches nothing, and unlike `!` it lets sshd accept keys.
                // `--system` keeps the tool from choosing subordinate ids.
                let new = [
                    "--system",
                    "--uid",
                    &uid,
                    "--home-dir",
                    &home,
                    "--no-create-home",
                    "--no-log-init",
                    "--password",
                    "*",
                ];
                self.add("useradd", &[&new[..], &settings].concat())
            }
        }
    }
}

/// Applies every account that it can, and returns the first failure. Where a directory service has the accounts, it
/// applies none, and returns a note if the cluster has accounts of its own.
pub fn sync(site: &Site, sysroot: &Path) -> Result<Option<String>> {
    if let Some(source) = users::directory::service(sysroot)? {
        let own = users::list(site)?.into_iter().find(|account| !account.external && !account.removed);
        return Ok(own.map(|Account { name, .. }| {
            format!("gets its users from {source}, and not the cluster's accounts, such as {name}")
        }));
    }
    let (mut local, mut outcome) = (Local::read(sysroot)?, Ok(()));
    for name in records::toml_names(&site.users())? {
        let applied = Account::load(site, &name).and_then(|account| match account {
            Some(account) if !account.external => local.apply(&account, &site.homes().join(&name)),
            _ => Ok(()),
        });
        outcome = outcome.and(applied.with_context(|| format!("the user {name}")));
    }
    outcome.map(|()| None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::{MetadataExt, chown};

    use super::*;
    use crate::site::tests::site;
    use crate::users::tests::{account, store};

    fn sysroot() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("etc")).unwrap();
        std::fs::write(root.path().join("etc/passwd"), "root:x:0:0::/root:/bin/sh\n").unwrap();
        std::fs::write(root.path().join("etc/group"), "root:x:0:\nusers:x:100:\n").unwrap();
        root
    }

    #[test]
    fn files_keep_their_group_when_their_owner_changes_it() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let (root, home) = (sysroot(), Path::new("/home/by-ann"));
        let (mut local, mut ann) = (Local::read(root.path()).unwrap(), account("by-ann", 52001));
        (ann.group, ann.gid) = ("by-first".parse().unwrap(), 52001);
        local.apply(&ann, home).unwrap();
        let dir = root.path().join("home/by-ann");
        std::fs::create_dir_all(dir.join("results")).unwrap();
        [&dir, &dir.join("results")].iter().for_each(|path| chown(path, Some(52001), Some(52001)).unwrap());

        // `usermod` of shadow 4.13 looks for the new group on this machine, whatever the prefix is.
        ann = account("by-ann", 52001);
        local.apply(&ann, home).unwrap();
        assert_eq!(local.passwd.entry("by-ann").unwrap()[1], "100");
        ann.removed = true;
        local.apply(&ann, home).unwrap();
        assert_eq!(local.passwd.entry("by-ann"), None);
        assert_eq!(dir.join("results").metadata().unwrap().gid(), 52001);
    }

    #[test]
    fn accounts_that_are_left_to_a_directory_are_reported() {
        let ((_dir, site), root) = (site(), sysroot());
        std::fs::write(root.path().join("etc/nsswitch.conf"), "passwd: files nis\n").unwrap();
        assert_eq!(sync(&site, root.path()).unwrap(), None);
        store(&site, &account("by-ann", 52001));
        let note = sync(&site, root.path()).unwrap().unwrap();
        assert!(note.contains("from nis") && note.ends_with("by-ann"), "{note}");
        assert_eq!(Local::read(root.path()).unwrap().passwd.entry("by-ann"), None);
    }

    #[test]
    fn subordinate_ids_follow_from_the_uid_and_existing_ones_stay() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let ((_dir, site), root) = (site(), sysroot());
        let files = ["etc/subuid", "etc/subgid"].map(|file| root.path().join(file));
        files.iter().for_each(|file| std::fs::write(file, "by-old:100000:65536\n").unwrap());
        let mut accounts =
            [("by-old", 52000), ("by-zoe", 2000), ("by-large", 58_000)].map(|(name, uid)| account(name, uid));
        let after_sync = |accounts: &[Account]| {
            accounts.iter().for_each(|account| store(&site, account));
            sync(&site, root.path()).unwrap();
            let [uids, gids] = files.clone().map(|file| std::fs::read_to_string(file).unwrap());
            assert_eq!(uids, gids);
            uids
        };
        assert_eq!(after_sync(&accounts), "by-old:100000:65536\nby-zoe:665714688:65536\n");
        files.iter().for_each(|file| std::fs::write(file, "by-zoe:665714688:65536\n").unwrap());
        accounts[1].removed = true;
        assert_eq!(after_sync(&accounts), "by-old:3942514688:65536\n");
    }
}
