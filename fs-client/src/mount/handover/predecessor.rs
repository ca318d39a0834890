//! The old process's side of a handover.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use wire::id::Ino;

use super::channel::{Channel, Deadline};
use super::messages::{
    Answer, FORMAT, FORMAT_WITH_QUEUES, Go, Offer, Origin, PAUSE_LIMIT, START_LIMIT, State,
};
use crate::config::Sharing;
use crate::mount::kernel::{Operation, SavedReply};
use crate::mount::{Mount, changes};
use crate::saved::{Attachments, HandoverError, boot_time};
use crate::timing::NEXT_PART_WITHIN;

/// The time limit of the flush before the pause.
const FLUSH_LIMIT: Duration = Duration::from_secs(30);
/// The pause between two checks for running requests.
const DRAIN_PERIOD: Duration = Duration::from_millis(1);

fn receive(channel: &Channel, deadline: Deadline) -> Result<Answer, HandoverError> {
    match channel.receive(Some(deadline))?.0 {
        Answer::Failed(why) => Err(HandoverError::Successor(why)),
        answer => Ok(answer),
    }
}

fn is_own_thread(thread: u32) -> bool {
    std::path::Path::new(&format!("/proc/self/task/{thread}")).exists()
}

impl Mount {
    /// Declares that the caller answers each [`Mount::until_handover_requested`]. An exclusive mount ignores this.
    pub fn accept_handovers(&self) {
        if self.client.sharing() == Sharing::Shared {
            self.adapter.handovers.accept();
        }
    }

    /// Returns when root or the mount's owner has asked for a handover. The caller then starts a successor and calls
    /// [`Mount::hand_over`]. If either fails, it calls [`Mount::refuse_handover`].
    pub async fn until_handover_requested(&self) {
        self.adapter.handovers.next().await;
    }

    /// Answers the request for a handover with the reason for its failure.
    pub fn refuse_handover(&self, why: &str) {
        self.adapter.handovers.answer(Err(why));
    }

    /// Passes the mount, its client and some named descriptors to the process at the other end of `successor`. Blocks.
    ///
    /// After a success the caller must exit or `exec` at once. It must neither stop the mount nor shut the client down.
    ///
    /// # Errors
    /// This process serves the mount as before. The caller kills the successor, which holds copies of its descriptors.
    pub fn hand_over(
        &self,
        successor: UnixStream,
        origin: &Origin,
        descriptors: &BTreeMap<String, OwnedFd>,
    ) -> Result<(), HandoverError> {
        let (channel, runtime) = (Channel(successor), self.client.runtime());
        let request =
            self.adapter.handovers.current().ok_or_else(|| HandoverError::invalid("none was requested"))?;
        self.client.may_hand_over()?;
        self.introduce(&channel, origin)?;
        // A successor would not know what to invalidate.
        let loans_end = self.adapter.lent.suspend().map_or_else(Instant::now, Instant::from);
        let resume = |_: &HandoverError| {
            self.adapter.lent.resume();
            self.client.resume_lock_delegations();
        };
        let until = (Instant::now() + FLUSH_LIMIT).into();
        runtime.block_on(self.client.suspend_lock_delegations(until)).inspect_err(resume)?;
        runtime.block_on(self.client.flush_until(until)).inspect_err(resume)?;
        std::thread::sleep(loans_end.saturating_duration_since(Instant::now()));
        self.pause_and_commit(&channel, request, descriptors)
            .inspect_err(resume)
            .inspect_err(|_| self.server.resume(runtime))?;
        self.is_handed_over.store(true, Ordering::Relaxed);
        self.adapter.handovers.pass_on();
        // The end of this process closes the socket, and the successor waits for that.
        std::mem::forget(channel);
        Ok(())
    }

    fn format(&self) -> u32 {
        if self.server.has_queues() { FORMAT_WITH_QUEUES } else { FORMAT }
    }

    fn introduce(&self, channel: &Channel, origin: &Origin) -> Result<(), HandoverError> {
        let deadline =
            Deadline(Instant::now() + START_LIMIT, "the new program to start and reach the cluster");
        let config = self.client.config();
        let offer = Offer {
            origin: origin.clone(),
            client: config.client,
            host: config.host.clone(),
            mount: config.mount.clone(),
            servers: self.client.servers(),
        };
        channel.send(&offer, Some(deadline))?;
        match receive(channel, deadline)? {
            Answer::Connected { formats } if formats.contains(&self.format()) => Ok(()),
            Answer::Connected { .. } => {
                Err(HandoverError::Incompatible("the new program cannot read this one's state"))
            }
            answer => Err(HandoverError::invalid(format!("{answer:?}"))),
        }
    }

    fn pause_and_commit(
        &self,
        channel: &Channel,
        request: SavedReply,
        descriptors: &BTreeMap<String, OwnedFd>,
    ) -> Result<(), HandoverError> {
        let (paused_at, until) = (boot_time(), Instant::now() + PAUSE_LIMIT);
        self.server.hold();
        self.drain(request, until)?;
        let client = self.client.runtime().block_on(self.client.freeze(until.into()))?;
        self.server.park(until)?;

        let mut attachments = Attachments::default();
        let mut slots = BTreeMap::new();
        for (name, descriptor) in descriptors {
            slots.insert(name.clone(), attachments.add_descriptor(descriptor)?);
        }
        let state = State {
            format: self.format(),
            point: (self.path().into(), self.point.device().to_owned()),
            connection: self.server.save(&mut attachments)?,
            adapter: self.adapter.save(&client, &mut attachments)?,
            descriptors: slots,
            request,
            paused_at,
        };
        let deadline = Deadline(until, "the new program to take the state");
        channel.send_with(&state, &attachments, Some(deadline))?;
        match receive(channel, deadline)? {
            Answer::Ready => channel.send(&Go {}, Some(deadline))?,
            answer => return Err(HandoverError::invalid(format!("{answer:?}"))),
        }
        client.leave_session();
        Ok(())
    }

    /// Waits until no handler runs. It starts those of the queued requests that a running one may depend on.
    fn drain(&self, request: SavedReply, until: Instant) -> Result<(), HandoverError> {
        let begun = Instant::now();
        loop {
            // Read first, because a write announces its next part before it ends.
            let is_idle = self.server.handles_only(request);
            let appending =
                if begun.elapsed() < NEXT_PART_WITHIN { self.client.appending() } else { Vec::new() };
            if is_idle && appending.is_empty() && self.server.seal() {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(HandoverError::Timeout("the running operations of programs"));
            }
            let is_invalidating = self.server.is_invalidating();
            self.server.admit(|queued| match queued.operation {
                // A handler, an invalidation or an append may wait for a call that this process makes on its own mount.
                _ if (!is_idle || is_invalidating || !appending.is_empty()) && is_own_thread(queued.pid) => {
                    true
                }
                // A request for a lock waits for the release of a closed file.
                Operation::Release { .. } => true,
                // An invalidation waits for locked pages.
                Operation::Read { .. } => is_invalidating && changes::watched(queued.node).is_none(),
                // The kernel takes no size while one of these is in progress.
                Operation::SetAttr(_) | Operation::FAllocate { .. } | Operation::CopyRange { .. } => {
                    is_invalidating
                }
                // Another machine could append between the parts of a write once the lease is released.
                Operation::Write { .. } => is_invalidating || appending.contains(&Ino(queued.node)),
                _ => false,
            });
            std::thread::sleep(DRAIN_PERIOD);
        }
    }
}
