//! The messages that wait for their destination, in a private directory with one numbered file for each entry.
//!
//! 1. An entry is on stable storage when [`Spool::put`] returns, and only its owner can read it
//!    (`entries_are_private_and_come_back_in_order`).
//! 2. A failure is logged, and stops no message: the sender has its own copy in memory.
//! 3. A directory that another user has made is not used (`a_directory_of_another_user_is_not_used`).

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use files::disk::{self, Disk};
use files::sealed::{self, Kind};
use files::{At, Error, Result, shown};
use serde::Serialize;
use serde::de::DeserializeOwned;

const KIND: Kind = Kind { name: "unsent", version: 1 };

/// The directory. It is made with its first entry.
#[derive(Debug, Clone)]
pub struct Spool(pub PathBuf);

impl Spool {
    fn path(&self, number: u64) -> PathBuf {
        self.0.join(format!("{number:020}"))
    }

    fn check_private(&self) -> Result<()> {
        let found = self.0.symlink_metadata().at("stat", &self.0)?;
        if found.is_dir() && found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0 {
            return Ok(());
        }
        Err(Error::Format {
            path: shown(&self.0),
            reason: "it isn't a private directory of this user".into(),
        })
    }

    /// Adds an entry, or replaces the one with that number.
    pub fn put(&self, number: u64, entry: &impl Serialize) {
        let store = || {
            if Disk::default().make_dir(&self.0, 0o700)? {
                Disk::default().sync_dir(&self.0.join(".."))?;
            }
            self.check_private()?;
            files::publish(&self.path(number), &sealed::seal_json(KIND, entry)?, 0o600)
        };
        if let Err(error) = store() {
            tracing::warn!(%error, "a message is not stored, and is lost if this process ends before it is sent");
        }
    }

    /// Removes an entry, if it exists.
    pub fn remove(&self, number: u64) {
        if let Err(error) =
            disk::optional(self.check_private().and_then(|()| Disk::default().remove(&self.path(number))))
        {
            tracing::warn!(%error, "a message stays stored, and may be sent again");
        }
    }

    /// The entries in the order of their numbers. One that cannot be read stays where it is.
    #[must_use]
    pub fn load<T: DeserializeOwned>(&self) -> Vec<(u64, T)> {
        let warn = |error: &Error| tracing::warn!(%error, "stored messages cannot be read, and are not sent");
        let list = || {
            self.check_private()?;
            disk::sweep_unfinished(&Disk::default(), &self.0)?;
            disk::names(&self.0)
        };
        let read = |number| {
            let path = self.path(number);
            sealed::open_json(KIND, &std::fs::read(&path).at("read", &path)?, &path)
        };
        let names = disk::optional(list()).inspect_err(warn).ok().flatten().unwrap_or_default();
        let numbers = names.iter().filter_map(|name| name.parse().ok());
        numbers.filter_map(|number| Some((number, read(number).inspect_err(warn).ok()?))).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_private_and_come_back_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool(dir.path().join("spool"));
        assert!(spool.load::<String>().is_empty() && !spool.0.exists());
        let long = "x".repeat(2 << 20);
        for (number, text) in [(10, "old"), (9, &long), (10, "new"), (11, "sent"), (3, "damaged")] {
            spool.put(number, &text);
        }
        spool.remove(11);
        std::fs::write(spool.path(3), "brickyard").unwrap();
        assert!(spool.load::<String>() == [(9, long), (10, "new".to_owned())]);
        assert!(spool.path(3).exists());
        let modes = [spool.0.clone(), spool.path(9)].map(|path| path.metadata().unwrap().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o600]);
    }

    #[test]
    fn a_directory_of_another_user_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool(dir.path().join("spool"));
        spool.put(1, &"planted");
        let link = Spool(dir.path().join("link"));
        std::os::unix::fs::symlink(&spool.0, &link.0).unwrap();
        let is_unused = |used: &Spool| {
            used.put(2, &"secret");
            used.load::<String>().is_empty() && !spool.path(2).exists()
        };
        assert!(is_unused(&link));
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&spool.0, Some(65534), None).unwrap();
            assert!(is_unused(&spool));
        }
    }
}
