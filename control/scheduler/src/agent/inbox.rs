//! What the master wants of this host: its mailbox, and the request for a heartbeat.

use std::path::PathBuf;

use files::layout::exists;
use files::watch::Changes;
use files::{Error, Result, WarnOnce};
use plan::slurm::Amendments;
use plan::{Order, RunKey};
use queue::mailbox::{self, Mailbox, Offer, Stamp, State};
use queue::message::PING;

use super::Dir;

/// The host's directory of assignments as last seen.
#[derive(Debug)]
pub(super) struct Inbox {
    pub dir: PathBuf,
    /// `None` until it has been read, and while it is damaged or rolled back.
    mailbox: Option<Mailbox>,
    /// The highest stamp of any mailbox so far.
    pub newest: Option<Stamp>,
    warn_once: WarnOnce,
}

impl Inbox {
    pub fn new(dir: PathBuf) -> Inbox {
        Inbox { dir, mailbox: None, newest: None, warn_once: WarnOnce::default() }
    }

    /// Reads what has changed. Returns whether the master asks for a heartbeat.
    pub fn update(&mut self, changes: &Changes<Dir>) -> Result<bool> {
        if !self.is_known() || changes.touches_name(&Dir::Assignments, |name| name == mailbox::NAME) {
            self.read_mailbox()?;
        }
        Ok(changes.touches_name(&Dir::Assignments, |name| name == PING) && exists(&self.dir.join(PING))?)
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

    /// `None` for a run that is not in the mailbox.
    pub fn state(&self, key: RunKey) -> Option<&State<Box<Offer>>> {
        Some(&self.mailbox.as_ref()?.runs.get(&key)?.state)
    }

    pub fn has(&self, key: RunKey) -> bool {
        self.state(key).is_some()
    }

    /// Whether a run is in the mailbox, without a recall, an order or an amendment.
    pub fn is_unchanged(&self, key: RunKey) -> bool {
        let entry = self.mailbox.as_ref().and_then(|mailbox| mailbox.runs.get(&key));
        entry.is_some_and(|entry| {
            entry.state != State::Recalled
                && entry.orders.is_empty()
                && entry.amendments == Amendments::default()
        })
    }

    pub fn has_order(&self, key: RunKey, order: Order) -> bool {
        let entry = self.mailbox.as_ref().and_then(|mailbox| mailbox.runs.get(&key));
        entry.is_some_and(|entry| entry.orders.contains(&order))
    }

    pub fn amendments(&self, key: RunKey) -> Option<&Amendments> {
        Some(&self.mailbox.as_ref()?.runs.get(&key)?.amendments)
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
