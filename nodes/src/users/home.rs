//! A user's home directory and SSH keys.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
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
        if !homes.exists() {
            DirBuilder::new().mode(0o755).create(homes)?;
            std::fs::set_permissions(homes, Permissions::from_mode(0o755))?;
        }
        let staging = tempfile::Builder::new().prefix(UNFINISHED).tempdir_in(homes)?;
        if Path::new(SKELETON).is_dir() {
            program::run(Command::new("cp").args(["-RT", SKELETON]).arg(staging.path()))?;
        }
        std::fs::set_permissions(staging.path(), Permissions::from_mode(0o700))?;
        let owner = format!("+{}:+{}", account.uid, account.gid);
        program::run(Command::new("chown").args(["-hR", &owner]).arg(staging.path()))?;
        anyhow::Ok(std::fs::rename(staging.keep(), home)?)
    };
    if home.exists() { Ok(()) } else { attempt().with_context(|| format!("cannot make {}", home.display())) }
}

/// Opens what the user may have replaced: it follows no link, and accepts only the user's own file.
fn open_own(dir: &File, name: &str, flags: OFlags, account: &Account, is_new: bool) -> Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(dir, name, flags, Mode::from_raw_mode(0o600))?);
    if is_new {
        fchown(&file, Some(account.uid), Some(account.gid))?;
    }
    ensure!(file.metadata()?.uid() == account.uid, "{name} belongs to another user");
    Ok(file)
}

/// Appends the keys that `~/.ssh/authorized_keys` lacks.
pub(super) fn add_keys(home: &Path, account: &Account, keys: &[String]) -> Result<()> {
    let attempt = || {
        let home = File::open(home)?;
        let is_new = match rustix::fs::mkdirat(&home, ".ssh", Mode::from_raw_mode(0o700)) {
            Err(Errno::EXIST) => false,
            made => made.map(|()| true)?,
        };
        let dir = open_own(&home, ".ssh", OFlags::DIRECTORY, account, is_new)?;
        let (name, flags) = ("authorized_keys", OFlags::RDWR | OFlags::APPEND);
        let mut file = match open_own(&dir, name, flags | OFlags::CREATE | OFlags::EXCL, account, true) {
            Err(error) if error.downcast_ref() == Some(&Errno::EXIST) => {
                open_own(&dir, name, flags, account, false)?
            }
            made => made?,
        };
        let mut old = String::new();
        (&file).take(1 << 20).read_to_string(&mut old)?;
        let new: String = keys
            .iter()
            .filter(|key| !old.lines().any(|line| line == *key))
            .map(|key| format!("{key}\n"))
            .collect();
        let separator = if old.is_empty() || old.ends_with('\n') { "" } else { "\n" };
        file.write_all(format!("{separator}{new}").as_bytes())?;
        anyhow::Ok(file.sync_all()?)
    };
    if keys.is_empty() {
        Ok(())
    } else {
        attempt().with_context(|| format!("cannot add the keys in {}/.ssh", home.display()))
    }
}
