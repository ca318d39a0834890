//! Glimpses: a `stat` of a file that another client writes gets the size and mtime from that client.
//!
//! The writer keeps its lease and flushes nothing. The idea is Lustre's.
//!
//! 1. The attributes include every write that returned before the request, unless its client is unresponsive
//!    (`stat_shows_unflushed_writes_and_recalls_nothing`).
//! 2. The ctime is the one that the flush will store (`stat_shows_the_ctime_of_the_flush`). If a holder is
//!    unresponsive, it is the one that the eviction will store (`stat_shows_a_new_ctime_if_the_writer_is_unresponsive`).

use std::collections::{BTreeSet, HashMap};

use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{Attr, FileKind, FsReply, FsRequest, WriteMode, Written};
use wire::status::{FsError, Status};

use super::write_leases::{RECALL_TIMEOUT, RESEND_AFTER};
use crate::coherence::Coherence;

/// The attributes of regular files in a reply.
fn files_in(reply: &mut FsReply) -> Vec<&mut Attr> {
    let mut attrs: Vec<&mut Attr> = match reply {
        FsReply::Attr(attr) => vec![attr],
        FsReply::Entries { entries, .. } => {
            entries.iter_mut().filter_map(|entry| entry.attr.as_mut()).collect()
        }
        _ => Vec::new(),
    };
    attrs.retain(|attr| attr.kind == FileKind::File);
    attrs
}

impl Coherence {
    /// Answers a request that changes nothing. Attributes include the unflushed writes of other sessions.
    pub(super) async fn query_with_glimpses(
        &self,
        session: Option<SessionId>,
        request: &FsRequest,
    ) -> Result<FsReply, Status> {
        if let FsRequest::ReadInline { ino } = request {
            self.recall_writers(session, *ino).await?;
            return self.query(request).await;
        }
        let read = self.leader.read_leases.lock().change_number();
        let mut reply = self.query(request).await?;
        self.glimpse(session, files_in(&mut reply), read).await?;
        Ok(reply)
    }

    /// `read` is the number of the last change before the attributes were read.
    async fn glimpse(
        &self,
        session: Option<SessionId>,
        mut files: Vec<&mut Attr>,
        read: u64,
    ) -> Result<(), Status> {
        // A listing can name a file twice.
        let (mut glimpses, mut leases) = (BTreeSet::new(), HashMap::new());
        for attr in &files {
            let lease = self.file_lease(attr.ino)?;
            glimpses.extend(lease.others(session).into_iter().map(|(holder, _)| (holder, attr.ino)));
            leases.insert(attr.ino, lease);
        }
        let mut answers = self.ask_holders(glimpses).await?;
        answers.values_mut().for_each(|of_file| of_file.sort_unstable_by_key(|written| written.mtime));
        for attr in &mut files {
            // A holder may have flushed, and even released its lease, since the attributes were read.
            if self.leader.read_leases.lock().may_have_changed(attr.ino, read) {
                match self.tree.get_attr(attr.ino) {
                    Ok(FsReply::Attr(now)) => **attr = now,
                    // The file has been freed since.
                    Ok(_) | Err(Status::Fs(FsError::Stale)) => {}
                    Err(status) => return Err(status),
                }
            }
            let Some(lease) = leases.get(&attr.ino) else { continue };
            if lease.others(session).iter().any(|(holder, _)| self.is_unresponsive(*holder)) {
                attr.ctime = lease.ctime_without_holder(attr);
            }
            for written in answers.get(&attr.ino).into_iter().flatten() {
                // The flush will limit the writer's time in the same way.
                let mut mtime = written.mtime.min(self.ctx.read_clock().time);
                if lease.mode == WriteMode::Shared {
                    // Another holder may have flushed a later write.
                    mtime = mtime.max(attr.mtime.min(attr.ctime));
                }
                Written { mtime, ..*written }.apply_to(attr);
            }
        }
        Ok(())
    }

    /// Returns the unflushed writes of the holders that are responsive, by file.
    async fn ask_holders(
        &self,
        mut glimpses: BTreeSet<(SessionId, Ino)>,
    ) -> Result<HashMap<Ino, Vec<Written>>, Status> {
        let until = Instant::now() + RECALL_TIMEOUT;
        let can_answer = |holder| self.session(Some(holder)).is_ok() && !self.is_unresponsive(holder);
        glimpses.retain(|(holder, _)| can_answer(*holder));
        let ask = |(holder, ino)| (holder, ino, self.leader.write_leases.lock().new_glimpse(holder));
        let mut unanswered: Vec<_> = glimpses.into_iter().map(ask).collect();
        let mut answers: HashMap<Ino, Vec<Written>> = HashMap::new();
        while !unanswered.is_empty() {
            if Instant::now() >= until || *self.ctx.stopping.borrow() {
                return Err(Status::Busy);
            }
            for (holder, ino, (number, _)) in &unanswered {
                self.leader.write_leases.lock().send_glimpse(*number, *ino);
                self.leader.recall_notifiers.notify(*holder);
            }
            let ask_again = Instant::now() + RESEND_AFTER;
            for (holder, ino, (number, mut answer)) in std::mem::take(&mut unanswered) {
                match timeout_at(ask_again, &mut answer).await {
                    Ok(Ok(written)) => answers.entry(ino).or_default().extend(written),
                    _ if !can_answer(holder) => {}
                    // A new leader term has dropped the glimpse.
                    Ok(Err(_)) => return Err(Status::Busy),
                    Err(_) => unanswered.push((holder, ino, (number, answer))),
                }
            }
        }
        Ok(answers)
    }
}
