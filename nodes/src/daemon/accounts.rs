//! Gives a machine the cluster's accounts, with its own `useradd` and the like.
//!
//! An account belongs to the cluster if its name, uid and home are the cluster's. No other is ever changed or removed.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::users::{self, Account};
use crate::{Site, program, records};

/// The lines of `/etc/passwd` or `/etc/group`, split into fields.
struct Table(Vec<Vec<String>>);

impl Table {
    fn read(path: &Path) -> Result<Table> {
        Ok(Table(
            records::text(path)?.lines().map(|line| line.split(':').map(str::to_owned).collect()).collect(),
        ))
    }

    /// The fields of an entry, after its name and password.
    fn entry(&self, name: &str) -> Option<&[String]> {
        self.0.iter().find(|fields| fields[0] == name)?.get(2..)
    }
}

struct Local<'a> {
    sysroot: &'a Path,
    passwd: Table,
    group: Table,
}

impl Local<'_> {
    fn read(sysroot: &Path) -> Result<Local<'_>> {
        let (passwd, group) =
            (Table::read(&sysroot.join("etc/passwd"))?, Table::read(&sysroot.join("etc/group"))?);
        Ok(Local { sysroot, passwd, group })
    }

    fn change(&mut self, tool: &str, args: &[&str]) -> Result<()> {
        let mut command = Command::new(tool);
        if self.sysroot != Path::new("/") {
            command.arg("--prefix").arg(self.sysroot);
        }
        program::run(command.args(args))?;
        *self = Local::read(self.sysroot)?;
        Ok(())
    }

    fn add_group(&mut self, name: &str, gid: &str) -> Result<()> {
        match self.group.entry(name) {
            Some([own, ..]) if own == gid => Ok(()),
            Some(_) => bail!("the local group {name} has another gid than {gid}"),
            None => self.change("groupadd", &["--gid", gid, name]),
        }
    }

    fn apply(&mut self, account: &Account, home: &Path) -> Result<()> {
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
                let new = [
                    "--uid",
                    &uid,
                    "--home-dir",
                    &home,
                    "--no-create-home",
                    "--no-log-init",
                    "--password",
                    "*",
                ];
                self.change("useradd", &[&new[..], &settings].concat())
            }
        }
    }
}

/// Applies every account that it can, and returns the first failure. It does nothing where a directory service has
/// the accounts.
pub fn sync(site: &Site, sysroot: &Path) -> Result<()> {
    if users::directory_service(sysroot)?.is_some() {
        return Ok(());
    }
    let (mut local, mut outcome) = (Local::read(sysroot)?, Ok(()));
    for name in records::toml_names(&site.users())? {
        let applied = Account::load(site, &name).and_then(|account| match account {
            Some(account) if !account.external => local.apply(&account, &site.homes().join(&name)),
            _ => Ok(()),
        });
        outcome = outcome.and(applied.with_context(|| format!("the user {name}")));
    }
    outcome
}
