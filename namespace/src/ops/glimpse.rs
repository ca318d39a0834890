//! Glimpses: a `stat` of a file that another client writes gets the size and mtime from that client.
//!
//! The writer keeps its lease and flushes nothing. The idea is Lustre's.
//!
//! 1. The attributes include every write that returned before the request, unless its client is unresponsive
//!    (`stat_shows_unflushed_writes_and_recalls_nothing`).

use std::collections::HashMap;

use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{Attr, FileKind, FsReply, FsRequest, Timestamp, Written};
use wire::status::Status;

use super::file_leases::{ASK_AGAIN, PATIENCE};
use crate::namespace::{Namespace, lock};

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

impl Namespace {
    /// Answers a request that changes nothing. Attributes include the unflushed writes of other sessions.
    pub(crate) async fn look_at(
        &self,
        session: Option<SessionId>,
        request: &FsRequest,
    ) -> Result<FsReply, Status> {
        let read = lock(&self.watchers.leases).now();
        let mut reply = self.look(request).await?;
        if !matches!(request, FsRequest::GetContent { .. }) {
            self.glimpse(session, files_in(&mut reply), read).await?;
        }
        Ok(reply)
    }

    /// `read` is the number of the last change before the attributes were read.
    async fn glimpse(
        &self,
        session: Option<SessionId>,
        mut files: Vec<&mut Attr>,
        read: u64,
    ) -> Result<(), Status> {
        let mut questions = Vec::new();
        for attr in &files {
            let holders = self.file_lease(attr.ino)?.others(session);
            questions.extend(holders.into_iter().map(|(holder, _)| (holder, attr.ino)));
        }
        let answers = self.ask_holders(questions).await?;
        for attr in &mut files {
            // A holder may have flushed, and even released its lease, since the attributes were read.
            if lock(&self.watchers.leases).shown(&[attr.ino]) > read
                && let Ok(FsReply::Attr(now)) = self.get_attr(attr.ino)
            {
                **attr = now;
            }
            let mut answers: Vec<&Written> = answers.get(&attr.ino).into_iter().flatten().flatten().collect();
            answers.sort_unstable_by_key(|written| written.mtime);
            for written in answers {
                // The flush will limit the writer's time in the same way.
                Written { mtime: written.mtime.min(Timestamp::now()), ..*written }.apply_to(attr);
            }
        }
        Ok(())
    }

    /// Returns the answers of the holders that are responsive, by file.
    async fn ask_holders(
        &self,
        mut questions: Vec<(SessionId, Ino)>,
    ) -> Result<HashMap<Ino, Vec<Option<Written>>>, Status> {
        let until = Instant::now() + PATIENCE;
        let mut answers: HashMap<Ino, Vec<Option<Written>>> = HashMap::new();
        loop {
            questions
                .retain(|(holder, _)| self.session(Some(*holder)).is_ok() && !self.is_unresponsive(*holder));
            if questions.is_empty() {
                return Ok(answers);
            }
            if Instant::now() >= until || *self.watchers.stopping.borrow() {
                return Err(Status::Busy);
            }
            let asked: Vec<_> = {
                let mut leases = lock(&self.watchers.file_leases);
                questions.drain(..).map(|(holder, ino)| (holder, ino, leases.glimpse(holder, ino))).collect()
            };
            asked.iter().for_each(|(holder, ..)| self.watchers.bells.ring(*holder));
            let ask_again = Instant::now() + ASK_AGAIN;
            for (holder, ino, answer) in asked {
                let of_file = answers.entry(ino).or_default();
                match timeout_at(ask_again, answer).await {
                    Ok(Ok(written)) => of_file.push(written),
                    Ok(Err(_)) | Err(_) => questions.push((holder, ino)),
                }
            }
        }
    }
}
