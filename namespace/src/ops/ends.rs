//! The ends of files that several machines append to: see [`crate::soft::ends`].
//!
//! 1. Who is given one knows the size that the one before had told, and the map that blocks it if it is over
//!    (`the_end_of_a_file_goes_from_one_to_the_other`).
//! 2. A file is not cut before who appends to it has told what it has appended (`who_appends_is_asked_before_a_cut`).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, MapEpoch, SessionId};
use wire::meta::{FsReply, FsRequest};
use wire::status::{FsError, Status};

use crate::error::Error;
use crate::machine::left_open;
use crate::namespace::{Namespace, lock};
use crate::store::maps::decode_epoch;
use crate::store::{Read, keys};

/// How long somebody waits for the end of a file, before the mount has to ask again: less than that waits for an answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// So long a cut is put off for who does not answer. What that one has appended may be cut behind its back then, and it hears of it.
const CUT_PATIENCE: Duration = Duration::from_secs(2);
/// Who has not answered is asked once more: the question may be lost.
pub(super) const AGAIN: Duration = Duration::from_secs(1);

/// A file that is being cut, until this is dropped.
pub(super) struct Cutting<'a>(&'a Namespace, Ino);

impl Drop for Cutting<'_> {
    fn drop(&mut self) {
        let Cutting(namespace, ino) = self;
        lock(&namespace.watchers.ends).end_cut(*ino);
        namespace.watchers.ended.send_modify(|n| *n += 1);
    }
}

impl Namespace {
    /// Who has a file open for writing.
    fn writers(&self, ino: Ino) -> Result<BTreeSet<SessionId>, Status> {
        let writers = Read::all(&*self.db, &keys::writers(ino)).map_err(|error| self.failed(&error))?;
        Ok(writers.iter().filter_map(|(key, _)| keys::second(key).map(SessionId)).collect())
    }

    /// The newest map that is durable.
    fn map_epoch(&self) -> Result<MapEpoch, Error> {
        Read::get(&*self.db, keys::MAP)?.map_or(Ok(MapEpoch(0)), |map| decode_epoch(keys::MAP, &map))
    }

    /// Gives a session the end of a file that it has open for writing, once nobody else has it.
    pub(crate) async fn take_end(
        &self,
        session: SessionId,
        ino: Ino,
        appended_in: Option<SessionId>,
    ) -> Result<FsReply, Status> {
        let until = Instant::now() + PATIENCE;
        let line = lock(&self.watchers.ends).line(ino);
        // Who has it and asks again has not heard of that, or needs it to tell what it has appended: those in line wait for that.
        let has_it = lock(&self.watchers.ends).has(session, ino);
        let _next = match has_it {
            true => None,
            false => Some(timeout_at(until, line.lock()).await.map_err(|_| Status::Busy)?),
        };
        let mut ended = self.watchers.ended.subscribe();
        loop {
            ended.borrow_and_update();
            self.log.read_lease().await?;
            let writers = self.writers(ino)?;
            if !writers.contains(&session) {
                return Err(FsError::Invalid.into());
            }
            let taken = lock(&self.watchers.ends).take(session, ino, &writers);
            let Err(others) = taken else { break };
            // Those that are not heard any more are over.
            let needed = Instant::now() + AGAIN * 2;
            for other in others {
                lock(&self.watchers.sessions).need(other, needed);
                self.watchers.bells.ring(other);
            }
            self.until_one_is_given_up(&mut ended, until).await?;
        }
        self.forget_ends();
        // After it was looked who writes: whoever is over is blocked by this one.
        let map = self.map_epoch().map_err(|error| self.failed(&error))?;
        let left_at = appended_in.map_or(Ok(None), |ended| left_open::size(&*self.db, ended, ino));
        let left_at = left_at.map_err(|error| self.failed(&error))?;
        match self.look(&FsRequest::GetAttr { ino }).await? {
            FsReply::Attr(attr) => Ok(FsReply::End { attr, map, left_at }),
            _ => Err(Status::Malformed),
        }
    }

    /// A session does not have the end of a file, or not any more.
    pub(crate) fn give_end(&self, session: SessionId, ino: Ino, turn: u64) -> FsReply {
        lock(&self.watchers.ends).given_up(session, ino, turn);
        self.watchers.ended.send_modify(|n| *n += 1);
        FsReply::Done
    }

    /// Returns when somebody may have given up what was asked for, or it is time to ask again.
    ///
    /// # Errors
    /// "Busy" after `until`.
    pub(super) async fn until_one_is_given_up(
        &self,
        ended: &mut watch::Receiver<u64>,
        until: Instant,
    ) -> Result<(), Status> {
        tokio::select! {
            _ = timeout_at(until.min(Instant::now() + AGAIN), ended.changed()) => {}
            () = self.watchers.stopped() => return Err(Status::Busy),
        }
        if Instant::now() < until { Ok(()) } else { Err(Status::Busy) }
    }

    /// Has what others have appended to a file told before a session cuts it; as long as the cut is under way nobody is given the end.
    pub(super) async fn begin_cut(&self, session: SessionId, ino: Ino) -> Cutting<'_> {
        lock(&self.watchers.ends).begin_cut(ino);
        let cutting = Cutting(self, ino);
        let until = Instant::now() + CUT_PATIENCE;
        let mut ended = self.watchers.ended.subscribe();
        loop {
            ended.borrow_and_update();
            // Without a disk to read from nothing is cut either.
            let Ok(writers) = self.writers(ino) else { break };
            let others = lock(&self.watchers.ends).ask_others(session, ino, &writers);
            others.iter().for_each(|other| self.watchers.bells.ring(*other));
            let is_heard =
                |other: &SessionId| !lock(&self.watchers.sessions).is_silent(*other, Instant::now());
            if !others.iter().any(is_heard) {
                break;
            }
            if self.until_one_is_given_up(&mut ended, until).await.is_err() {
                tracing::info!(%ino, ?others, "a file is cut though who appends to it does not answer");
                break;
            }
        }
        cutting
    }

    /// Forgets who had the ends of files that it has closed, now and then.
    fn forget_ends(&self) {
        let Some(turns) = lock(&self.watchers.ends).crowd() else { return };
        let is_over = |ino: Ino, session: SessionId| {
            matches!(Read::get(&*self.db, &keys::writer(ino, session)), Ok(None))
        };
        let over: Vec<_> = turns.into_iter().filter(|(ino, (session, _))| is_over(*ino, *session)).collect();
        lock(&self.watchers.ends).forget(&over);
    }
}
