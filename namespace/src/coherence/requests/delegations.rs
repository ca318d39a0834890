//! Directories that one session has for itself: see [`crate::coherence::replicated::delegations`].
//!
//! 1. Nobody else looks at one, or changes it, before its session has told all that it has done there and given it up
//!    (`who_looks_into_an_estate_sees_all_that_was_done`).

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::FsRequest;
use wire::status::Status;

use super::write_leases::{ASK_AGAIN, PATIENCE};
use crate::coherence::Coherence;
use crate::sync::lock;

/// What a call is about that may belong to somebody.
pub(crate) fn concerned(request: &FsRequest) -> Vec<Ino> {
    match request {
        // Those are told what they wait for when it is told here.
        FsRequest::Watch { .. } => Vec::new(),
        _ => request.changed_dirs().chain(request.inode()).collect(),
    }
}

impl Coherence {
    /// Returns when none of these belongs to another session; whether one did.
    ///
    /// # Errors
    /// "Busy" if it is not given up for long: the same call may be made again.
    pub(crate) async fn until_everybodys(
        &self,
        session: Option<SessionId>,
        inodes: &[Ino],
    ) -> Result<bool, Status> {
        let ask = || lock(&self.leader.delegations).ask(session, inodes);
        if ask().is_empty() {
            return Ok(false);
        }
        let until = Instant::now() + PATIENCE;
        let mut ended = self.leader.releases.subscribe();
        loop {
            ended.borrow_and_update();
            let holders = ask();
            if holders.is_empty() {
                return Ok(true);
            }
            // Those that are not heard any more lose what they have for themselves.
            let needed = Instant::now() + ASK_AGAIN * 2;
            for holder in holders {
                lock(&self.leader.sessions).need_estates(holder, needed);
                self.leader.recall_notifiers.ring(holder);
            }
            self.until_something_is_released(&mut ended, until).await?;
        }
    }
}
