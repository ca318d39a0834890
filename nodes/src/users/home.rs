//! A user's home directory and SSH keys.
//!
//! 1. No user can replace another's home. `a_directory_of_homes_that_a_user_controls_is_refused`
//! 2. Root writes in a home only with its user's rights. `keys_are_written_with_the_users_rights`

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::Account;
use crate::program;
use crate::records::{self, UNFINISHED};

const SKELETON: &str = "/etc/skel";

/// The public keys in a file.
///
/// # Errors
/// The file has none, or a line is something else.
pub fn read_keys(path: &Path) -> Result<Vec<String>> {
    let (text, mut keys) = (files::text_file::read(path)?, Vec::new());
    for (number, line) in
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
    {
        // The first bytes of each key are the length of its type's name.
        let is_key = line.split_whitespace().skip(1).any(|word| word.starts_with("AAAA"));
        ensure!(
            is_key,
            "{}, line {number}: it is not a public key in OpenSSH's format, as in id_ed25519.pub",
            path.display()
        );
        keys.push(line.to_owned());
    }
    ensure!(!keys.is_empty(), "{} has no key", path.display());
    Ok(keys)
}

/// Makes the directory of the homes if it is missing, and refuses one in which a user could replace a home.
pub(super) fn prepare_parent(homes: &Path) -> Result<()> {
    let attempt = || {
        if records::optional(homes.symlink_metadata())?.is_none() {
            DirBuilder::new().mode(0o755).create(homes)?;
            std::fs::set_permissions(homes, Permissions::from_mode(0o755))?;
        }
        let (entry, dir) = (homes.symlink_metadata()?, homes.metadata()?);
        for owner in [entry.uid(), dir.uid()] {
            ensure!(
                [0, Uid::effective().as_raw()].contains(&owner),
                "it belongs to uid {owner}; give it to root"
            );
        }
        let is_sticky = dir.mode() & 0o1000 != 0;
        ensure!(is_sticky || dir.mode() & 0o022 == 0, "others may write in it; give it the mode 755");
        anyhow::Ok(())
    };
    attempt().with_context(|| format!("cannot keep homes in {}", homes.display()))
}

/// The numbers that homes belong to. A new user or group that got one would get those files.
#[derive(Debug, Default)]
pub(super) struct Owners {
    pub uids: BTreeSet<u32>,
    pub gids: BTreeSet<u32>,
}

impl Owners {
    /// Those of all homes but that of `user`.
    pub fn of_others(homes: &Path, user: &str) -> Result<Owners> {
        let mut owners = Owners::default();
        for home in records::names(homes)?.iter().filter(|name| *name != user).map(|name| homes.join(name)) {
            let found = records::optional(home.symlink_metadata());
            if let Some(found) = found.with_context(|| format!("cannot read {}", home.display()))? {
                owners.uids.insert(found.uid());
                owners.gids.insert(found.gid());
            }
        }
        Ok(owners)
    }
}

pub(super) fn check_owner(home: &Path, account: &Account) -> Result<()> {
    let Some(found) = records::optional(home.symlink_metadata())? else { return Ok(()) };
    let owner = found.uid();
    ensure!(found.is_dir(), "{} exists and is not a directory", home.display());
    ensure!(
        owner == account.uid,
        "{} exists and belongs to uid {owner}; move it away, or give --uid {owner}",
        home.display()
    );
    Ok(())
}

/// Makes the home from the skeleton, unless it exists. It appears in one step.
pub(super) fn make(home: &Path, account: &Account) -> Result<()> {
    let attempt = || {
        let homes = home.parent().context("it has no parent")?;
        let private = Permissions::from_mode(0o700);
        let staging = tempfile::Builder::new().prefix(UNFINISHED).permissions(private).tempdir_in(homes)?;
        if Path::new(SKELETON).is_dir() {
            program::run(Command::new("cp").args(["-RT", SKELETON]).arg(staging.path()))?;
        }
        let owner = format!("+{}:+{}", account.uid, account.gid);
        program::run(Command::new("chown").args(["-hR", &owner]).arg(staging.path()))?;
        anyhow::Ok(std::fs::rename(staging.keep(), home)?)
    };
    if home.exists() {
        check_owner(home, account)
    } else {
        attempt().with_context(|| format!("cannot make {}", home.display()))
    }
}

/// Runs `work` on a thread that has the account's rights to files. The thread ends with it, so nothing is restored.
fn with_rights_of(account: &Account, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            setfsgid(Gid::from_raw(account.gid));
            setfsuid(Uid::from_raw(account.uid));
            // The call reports no failure, but it returns the uid that was in force.
            let uid = setfsuid(Uid::from_raw(account.uid));
            ensure!(uid.as_raw() == account.uid, "only root can write them for another user");
            work()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Opens what the user may have replaced. It follows no link, waits for nothing, and accepts only the user's own file.
fn open_own(dir: impl AsFd, path: &Path, flags: OFlags, account: &Account) -> Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(dir, path, flags, Mode::from_raw_mode(0o600))?);
    let found = file.metadata()?;
    ensure!(found.uid() == account.uid, "{} belongs to another user", path.display());
    ensure!(found.is_dir() || found.is_file(), "{} is a special file", path.display());
    Ok(file)
}

fn append_keys(home: &File, account: &Account, keys: &[String]) -> Result<()> {
    match rustix::fs::mkdirat(home, ".ssh", Mode::from_raw_mode(0o700)) {
        Err(Errno::EXIST) => {}
        made => made?,
    }
    let dir = open_own(home, Path::new(".ssh"), OFlags::DIRECTORY, account)?;
    let flags = OFlags::RDWR | OFlags::APPEND | OFlags::CREATE;
    let (mut file, mut old) = (open_own(&dir, Path::new("authorized_keys"), flags, account)?, String::new());
    (&file).take(1 << 20).read_to_string(&mut old)?;
    let new: String = keys
        .iter()
        .filter(|key| !old.lines().any(|line| line == *key))
        .map(|key| format!("{key}\n"))
        .collect();
    let separator = if old.is_empty() || old.ends_with('\n') { "" } else { "\n" };
    file.write_all(format!("{separator}{new}").as_bytes())?;
    Ok(file.sync_all()?)
}

/// Appends the keys that `~/.ssh/authorized_keys` lacks.
pub(super) fn add_keys(home: &Path, account: &Account, keys: &[String]) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    open_own(rustix::fs::CWD, home, OFlags::DIRECTORY, account)
        .and_then(|home| with_rights_of(account, || append_keys(&home, account, keys)))
        .with_context(|| format!("cannot add the keys in {}/.ssh", home.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;
    use crate::users::tests::account;

    #[test]
    fn a_directory_of_homes_that_a_user_controls_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let homes = dir.path().join("home");
        prepare_parent(&homes).unwrap();
        for (mode, is_safe) in [(0o777, false), (0o775, false), (0o1777, true), (0o755, true)] {
            std::fs::set_permissions(&homes, Permissions::from_mode(mode)).unwrap();
            assert_eq!(prepare_parent(&homes).is_ok(), is_safe, "{mode:o}");
        }
        if Uid::effective().is_root() {
            let link = dir.path().join("link");
            symlink(&homes, &link).unwrap();
            prepare_parent(&link).unwrap();
            for path in [link, homes] {
                lchown(&path, Some(52001), None).unwrap();
                assert!(prepare_parent(&path).is_err(), "{}", path.display());
            }
        }
    }

    #[test]
    fn keys_are_written_with_the_users_rights() {
        if !Uid::effective().is_root() {
            return;
        }
        let (dir, account, keys) =
            (tempfile::tempdir().unwrap(), account("by-ann", 52001), ["key".to_owned()]);
        let (home, secret) = (dir.path().join("by-ann"), dir.path().join("secret"));
        let file = home.join(".ssh/authorized_keys");
        make(&home, &account).unwrap();
        (0..2).for_each(|_| add_keys(&home, &account, &keys).unwrap());
        assert_eq!(
            (std::fs::read_to_string(&file).unwrap().trim(), file.metadata().unwrap().uid()),
            ("key", 52001)
        );

        std::fs::write(&secret, "").unwrap();
        let traps: [&dyn Fn(); 4] = [
            &|| symlink(&secret, &file).unwrap(),
            &|| std::fs::hard_link(&secret, &file).unwrap(),
            &|| {
                rustix::fs::mkfifoat(rustix::fs::CWD, &file, Mode::RWXU).unwrap();
                lchown(&file, Some(52001), None).unwrap();
            },
            // Root could write here, and the user cannot.
            &|| std::fs::set_permissions(home.join(".ssh"), Permissions::from_mode(0o500)).unwrap(),
        ];
        for trap in traps {
            std::fs::remove_file(&file).unwrap();
            trap();
            assert!(add_keys(&home, &account, &keys).is_err());
        }
        assert_eq!(secret.metadata().unwrap().len(), 0);
    }
}
