//! Checks that take longer than one request.
//!
//! A check reads a whole snapshot, so its duration grows with the namespace. It therefore runs as a task. A request
//! waits for the task for a while and then returns the task's number, with which the client polls.
//!
//! 1. A check ends when its client stops polling, or when the server stops (`abandoned_check_ends`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use wire::meta::CheckReply;
use wire::status::Status;

use crate::error::Error;
use crate::fsck::Fsck;
use crate::store::{Read, Visit};

/// A check is abandoned when its client has not polled for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The time at which a check's client last polled.
#[derive(Debug, Clone)]
pub(super) struct LastPoll(Arc<Mutex<Instant>>);

impl LastPoll {
    pub(super) fn is_recent(&self) -> bool {
        self.0.lock().elapsed() < ABANDONED_AFTER
    }
}

#[derive(Debug)]
struct Check {
    task: JoinHandle<Result<CheckReply, Status>>,
    last_poll: LastPoll,
}

/// The checks for which no request is waiting, by their numbers.
#[derive(Debug, Default)]
pub struct LongChecks(Mutex<HashMap<u64, Check>>);

impl Fsck {
    /// Starts a check, and waits for it for a while.
    pub(super) async fn start_check<F>(&self, check: impl FnOnce(LastPoll) -> F) -> Result<CheckReply, Status>
    where
        F: Future<Output = Result<CheckReply, Status>> + Send + 'static,
    {
        self.long_checks.0.lock().retain(|_, check| check.last_poll.is_recent());
        let last_poll = LastPoll(Arc::new(Mutex::new(Instant::now())));
        let check = Check { task: tokio::spawn(check(last_poll.clone())), last_poll };
        let [a, b, c, d, e, f, g, h, ..] = wire::net::pki::random_id().map_err(|_| Status::Busy)?;
        self.wait_for_check(u64::from_le_bytes([a, b, c, d, e, f, g, h]), check).await
    }

    /// Waits for a running check again.
    pub(super) async fn await_check(&self, number: u64) -> Result<CheckReply, Status> {
        let check = self.long_checks.0.lock().remove(&number).ok_or(Status::Malformed)?;
        *check.last_poll.0.lock() = Instant::now();
        self.wait_for_check(number, check).await
    }

    async fn wait_for_check(&self, number: u64, mut check: Check) -> Result<CheckReply, Status> {
        match timeout(self.ctx.config.check_wait, &mut check.task).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => {
                tracing::error!(%error, "a check's task failed");
                Err(Status::Busy)
            }
            Err(_) => {
                self.long_checks.0.lock().insert(number, check);
                Ok(CheckReply::Running(number))
            }
        }
    }
}

/// A state whose scans fail with [`Error::Abandoned`] once `is_wanted` returns false.
pub(super) struct WhileWanted<'a> {
    pub(super) state: &'a dyn Read,
    pub(super) is_wanted: &'a dyn Fn() -> bool,
}

impl Read for WhileWanted<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.state.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        self.state.scan(from, to, &mut |key, value| {
            if (self.is_wanted)() { visit(key, value) } else { Err(Error::Abandoned) }
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::ClusterId;
    use wire::meta::Timestamp;

    use super::*;

    use crate::fsck::scan::verify;
    use crate::store::db::Db;

    #[test]
    fn abandoned_check_ends() {
        let dir = tempfile::tempdir().unwrap();
        let db = Arc::new(Db::open(dir.path()).unwrap());
        crate::tree::replicated::mkfs::create(&*db, ClusterId([1; 16]), 2.into(), Timestamp::now()).unwrap();
        assert_eq!(verify(&WhileWanted { state: &*db, is_wanted: &|| true }).unwrap().inodes, 1);
        assert!(matches!(verify(&WhileWanted { state: &*db, is_wanted: &|| false }), Err(Error::Abandoned)));
    }
}
