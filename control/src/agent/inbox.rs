//! What the master wants of this host: its mailbox, and the files of the runs that were assigned below cluster version 4.

use std::collections::BTreeSet;
use std::path::PathBuf;

use files::layout::exists;
use files::watch::Changes;
use files::{Error, Result, WarnOnce, sealed, shown};
use plan::slurm::Amendments;
use plan::{Order, RunKey};
use queue::mailbox::{self, Mailbox, Offer, Stamp, State};
use queue::message::{ASSIGNMENT, Assignment, LOCK_SUFFIX, PING, parse_assigned};

use super::Dir;

/// The host's directory of assignments as last seen.
#[derive(Debug)]
pub(super) struct Inbox {
    pub dir: PathBuf,
    /// `None` until it has been read, and while it is damaged or rolled back.
    mailbox: Option<Mailbox>,
    /// The highest stamp of any mailbox so far.
    pub newest: Option<Stamp>,
    files: BTreeSet<RunKey>,
    order_files: BTreeSet<(RunKey, Order)>,
    warn_once: WarnOnce,
}

impl Inbox {
    pub fn new(dir: PathBuf) -> Inbox {
        let (mailbox, files, order_files, warn_once) = Default::default();
        Inbox { dir, mailbox, newest: None, files, order_files, warn_once }
    }

    /// Reads what has changed. Returns whether the master asks for a heartbeat.
    pub fn update(&mut self, changes: &Changes<Dir>) -> Result<bool> {
        let (names, mut is_pinged) = (changes.names_in(&Dir::Assignments, &self.dir)?, false);
        if changes.scan {
            (self.files, self.order_files) = Default::default();
        }
        if !self.is_known() || changes.touches_name(&Dir::Assignments, |name| name == mailbox::NAME) {
            self.read_mailbox()?;
        }
        for name in names.iter().filter(|name| *name != mailbox::NAME && !name.ends_with(LOCK_SUFFIX)) {
            let is_there = changes.scan || exists(&self.dir.join(name))?;
            match parse_assigned(name) {
                Some((key, None)) if is_there => _ = self.files.insert(key),
                Some((key, None)) => _ = self.files.remove(&key),
                Some((key, Some(order))) if is_there => _ = self.order_files.insert((key, order)),
                Some((key, Some(order))) => _ = self.order_files.remove(&(key, order)),
                None => is_pinged |= is_there && name == PING,
            }
        }
        Ok(is_pinged)
    }

    pub fn read_mailbox(&mut self) -> Result<()> {
        self.mailbox = match Mailbox::read(&self.dir) {
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                self.warn_once.warn("the agent waits until the master replaces its mailbox", &error);
                None
            }
            // A mount learns of a rollback a moment after it shows the old files, whose offers this host has run.
            Ok(Mailbox { stamp: stamp @ Some(_), .. }) if stamp < self.newest => {
                self.warn_once
                    .warn("the agent waits until the master replaces its mailbox", &"it is rolled back");
                None
            }
            other => Some(other?),
        };
        self.newest = self.newest.max(self.mailbox.as_ref().and_then(|mailbox| mailbox.stamp));
        Ok(())
    }

    /// Whether the agent can tell which runs are withdrawn.
    pub fn is_known(&self) -> bool {
        self.mailbox.is_some()
    }

    /// The runs in the mailbox.
    pub fn offered(&self) -> impl Iterator<Item = (RunKey, &State<Box<Offer>>)> {
        self.mailbox.iter().flat_map(|mailbox| &mailbox.runs).map(|(key, entry)| (*key, &entry.state))
    }

    /// The runs that have a file.
    pub fn assigned(&self) -> impl Iterator<Item = RunKey> {
        self.files.iter().copied()
    }

    /// `None` for a run that is not in the mailbox.
    pub fn state(&self, key: RunKey) -> Option<&State<Box<Offer>>> {
        Some(&self.mailbox.as_ref()?.runs.get(&key)?.state)
    }

    pub fn has(&self, key: RunKey) -> bool {
        self.state(key).is_some() || self.files.contains(&key)
    }

    pub fn has_order(&self, key: RunKey, order: Order) -> bool {
        let entry = self.mailbox.as_ref().and_then(|mailbox| mailbox.runs.get(&key));
        entry.is_some_and(|entry| entry.orders.contains(&order)) || self.order_files.contains(&(key, order))
    }

    pub fn amendments(&self, key: RunKey) -> Option<&Amendments> {
        Some(&self.mailbox.as_ref()?.runs.get(&key)?.amendments)
    }

    /// Reads a run's file. `None` if it has been withdrawn since it was listed, or is invalid.
    pub fn read_assignment(&mut self, key: RunKey) -> Result<Option<Assignment>> {
        let path = self.dir.join(key.to_string());
        match sealed::read_json::<Assignment>(ASSIGNMENT, &path) {
            Ok(found) if found.as_ref().is_none_or(|assignment| assignment.key == key) => Ok(found),
            Ok(_) | Err(Error::Format { .. } | Error::Newer { .. }) => {
                // The next master replaces one that a crash has damaged. One of a newer release is not for this agent.
                tracing::error!(path = %shown(&path).display(), "an invalid assignment is ignored");
                self.files.remove(&key);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;

    use super::*;

    #[test]
    fn rolled_back_mailbox_is_not_obeyed() {
        let dir = tempfile::tempdir().unwrap();
        let mut inbox = Inbox::new(dir.path().to_owned());
        let mut obeys = |stamp| {
            Mailbox { stamp, ..Mailbox::default() }.publish(&Disk::default(), dir.path()).unwrap();
            inbox.read_mailbox().unwrap();
            inbox.is_known()
        };
        assert!(obeys(Some(Stamp { rollbacks: 0, term: 2, seq: 50 })));
        assert!(!obeys(Some(Stamp { rollbacks: 0, term: 2, seq: 49 })));
        assert!(obeys(None), "a master of an earlier release has taken over");
        assert!(obeys(Some(Stamp { rollbacks: 1, term: 1, seq: 7 })));
    }
}
