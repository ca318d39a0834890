//! The files and directories that each task of a job has changed, until those changes are durable. A shepherd has them
//! written back before it reports a success.
//!
//! 1. An inode is forgotten only after its loss would have been seen (`a_loss_reaches_the_tasks_that_changed_the_inode`).
//! 2. A task that has changed nothing costs no request to a server.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use parking_lot::MutexGuard;
use wire::id::Ino;

use super::{Load, Sums, Task};
use crate::client::Client;
use crate::error::Error;

/// Begins the name of the attribute that writes back a task's changes. `JOB.TASK` follows.
const SYNC_PREFIX: &str = "system.brickyard.sync.";

/// The task whose changes an attribute writes back.
pub(in crate::mount) fn task_to_sync(attribute: &[u8]) -> Option<Task> {
    Task::parse(std::str::from_utf8(attribute).ok()?.strip_prefix(SYNC_PREFIX)?)
}

#[derive(Debug, Default)]
struct OfTask {
    inodes: HashSet<Ino>,
    /// The first loss.
    loss: Option<String>,
}

/// The tasks that have changes which are not durable, or a loss.
#[derive(Debug, Default)]
pub(super) struct Changes(BTreeMap<Task, OfTask>);

impl Changes {
    pub(super) fn add(&mut self, task: Task, inodes: Vec<Ino>) {
        if !inodes.is_empty() {
            self.0.entry(task).or_default().inodes.extend(inodes);
        }
    }

    /// Charges the recent losses to their tasks, and forgets the inodes that are synced. Rule 1 sets the order of the
    /// two calls.
    fn settle(&mut self, is_synced: impl Fn(Ino) -> bool, take_losses: impl FnOnce() -> HashMap<Ino, Error>) {
        let inodes = self.0.values().flat_map(|task| &task.inodes).copied();
        let synced: HashSet<Ino> = inodes.filter(|ino| is_synced(*ino)).collect();
        let losses = take_losses();
        self.0.retain(|_, task| {
            if let Some((ino, error)) = task.inodes.iter().find_map(|ino| losses.get_key_value(ino)) {
                task.loss.get_or_insert_with(|| format!("inode {ino}: {error}"));
            }
            task.inodes.retain(|ino| !synced.contains(ino));
            task.loss.is_some() || !task.inodes.is_empty()
        });
    }

    fn inodes_of(&self, task: Task) -> Option<Vec<Ino>> {
        self.0.get(&task).map(|task| task.inodes.iter().copied().collect())
    }

    fn loss_of(&self, task: Task) -> Option<String> {
        self.0.get(&task)?.loss.clone()
    }

    /// Forgets a task that has ended.
    pub(super) fn forget(&mut self, task: Task) {
        self.0.remove(&task);
    }
}

impl Load {
    pub(in crate::mount) fn follow_losses(&self, client: &Client) {
        let losses = self.losses.clone();
        client.follow_losses(move |ino, error| drop(losses.lock().insert(ino, error.clone())));
    }

    /// Brings the sums and the changes of all tasks up to date.
    pub(super) fn settle(&self, client: &Client) -> MutexGuard<'_, Sums> {
        let mut sums = self.collect();
        sums.changes.settle(|ino| client.is_synced(ino), || std::mem::take(&mut self.losses.lock()));
        sums
    }

    /// Writes back the changes of a task. The result is empty if all are durable, and otherwise says why not.
    ///
    /// # Errors
    /// [`Error::Deadline`] means that the changes are neither durable nor lost yet.
    pub(in crate::mount) async fn sync(&self, client: &Client, task: Task) -> Result<Bytes, Error> {
        let Some(inodes) = self.collect().changes.inodes_of(task) else { return Ok(Bytes::new()) };
        let failure = match client.sync_inodes(&inodes).await {
            Err(error @ Error::Deadline { .. }) => return Err(error),
            synced => synced.err().filter(|error| !error.is_gone()).map(|error| error.to_string()),
        };
        Ok(self.settle(client).changes.loss_of(task).or(failure).unwrap_or_default().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_reaches_the_tasks_that_changed_the_inode() {
        let [early, late, other] = [1, 2, 3].map(|job| Task { job, task: 1 });
        let lost = |ino| move || HashMap::from([(Ino(ino), Error::Overtaken)]);
        let mut changes = Changes::default();
        changes.add(early, vec![Ino(5)]);
        changes.add(late, vec![Ino(6), Ino(7)]);
        changes.add(other, vec![Ino(8)]);
        // An inode that has lost its data has nothing left to write back.
        changes.settle(|ino| ino != Ino(7), lost(5));
        assert_eq!(Vec::from_iter(changes.0.keys().copied()), [early, late]);
        changes.settle(|_| false, lost(6));
        assert_eq!(changes.loss_of(late), None, "its own change of that inode was durable");
        changes.settle(|_| true, lost(7));
        let losses = [early, late, other].map(|task| changes.loss_of(task).map(|loss| loss[..8].to_owned()));
        assert_eq!(losses, [Some("inode 5:".to_owned()), Some("inode 7:".to_owned()), None]);
        changes.forget(early);
        assert_eq!(changes.inodes_of(early), None);
    }
}
