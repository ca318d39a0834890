//! The requests that acquire and release delegations.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout, timeout_at};
use wire::id::{DirCookie, Ino, SessionId};
use wire::meta::{
    Attr, FsReply, FsRequest, List, MAX_DIR_ENTRIES, MAX_DIRECTORY_BATCH, Name, Page, PageStart,
};
use wire::version::Added;

use super::super::guards;
use super::super::read::Listing;
use super::Namespace;
use super::hold::Root;
use super::trees::Child;

/// Longest wait for a directory.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause before something is tried again.
const AGAIN: Duration = Duration::from_millis(200);
/// The entries of the directories in one batch. Their pages fit a reply, whatever their names.
const BATCH_ENTRIES: u64 = 1024;
/// The entries that a directory of unknown size counts with.
const USUAL_ENTRIES: u64 = 16;

/// Why the client asks for a delegation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// This user is changing entries of the directory.
    Changes(u32),
    /// A program is expected to remove the directory, and will list its entries first.
    Removal,
}

/// A delegation that the namespace has granted.
struct Granted {
    attr: Attr,
    /// An empty directory needs none.
    listing: Option<Box<Listing>>,
    only_for: Option<u32>,
    covers_files: bool,
}

impl Namespace {
    pub(super) async fn take_delegation(&self, dir: Ino, purpose: Purpose) {
        let session = self.rpc.session.id();
        let taken = timeout(PATIENCE, self.ask_for_delegation(dir, purpose)).await;
        self.end_taking(session, dir, taken.ok().flatten());
        self.after_taking();
    }

    /// Has a delegation cover the files in its directory, if a change of this entry needs that. The caller has entered
    /// the directory, so no newer delegation replaces this one meanwhile.
    pub(crate) async fn before_file_change(&self, dir: Ino, name: &Name) {
        let is_needed = self.delegations.state.lock().is_uncovered(dir, name);
        if !is_needed || !self.leases.are_wanted() || guards::is_guarded() {
            return;
        }
        let request = FsRequest::TakeDelegations(Added(vec![dir]));
        let answer = self.ask_fs(request, Instant::now() + PATIENCE).await;
        let is_granted =
            matches!(answer, Ok(FsReply::Delegations(delegated)) if delegated.0.dirs.contains(&dir));
        let mut state = self.delegations.state.lock();
        if let Some(root) = state.roots.get_mut(&dir) {
            root.covers_files |= is_granted;
        } else {
            // The client has released the delegation meanwhile, and the request may have acquired it again.
            state.give(dir, false);
            self.delegations.task.notify_one();
        }
    }

    /// Splits directories that a program is about to remove into requests.
    pub(super) fn batches(&self, dirs: Vec<Ino>) -> Vec<Vec<Ino>> {
        let (mut batches, mut entries): (Vec<Vec<Ino>>, u64) = (Vec::new(), 0);
        for dir in dirs {
            let size = self.last_size(dir).unwrap_or(USUAL_ENTRIES);
            entries = entries.saturating_add(size);
            match batches.last_mut() {
                Some(batch) if batch.len() < MAX_DIRECTORY_BATCH && entries <= BATCH_ENTRIES => {
                    batch.push(dir)
                }
                _ => {
                    batches.push(vec![dir]);
                    entries = size;
                }
            }
        }
        batches
    }

    /// Acquires the delegations of directories that a program is about to remove, with one request.
    pub(super) async fn take_batch(&self, dirs: Vec<Ino>) {
        let (session, until) = (self.rpc.session.id(), Instant::now() + PATIENCE);
        let (mut pages, only_for) =
            timeout_at(until, self.ask_for_batch(&dirs)).await.ok().flatten().unwrap_or_default();
        let take = |dir: Ino| {
            let page = pages.remove(&dir);
            async move {
                let granted = async {
                    let (page, mut listing) = (page?, None);
                    Listing::extend(&mut listing, &page);
                    let listing = Some(self.complete_listing(&page.dir, listing, Purpose::Removal).await?);
                    Some(Granted { attr: page.dir, listing, only_for, covers_files: true })
                };
                self.end_taking(session, dir, timeout_at(until, granted).await.ok().flatten());
            }
        };
        join_all(dirs.into_iter().map(take)).await;
        self.after_taking();
    }

    /// Returns the first page of each delegation, and the only user who may create entries there.
    async fn ask_for_batch(&self, dirs: &[Ino]) -> Option<(HashMap<Ino, Page>, Option<u32>)> {
        self.until_quiet(dirs).await?;
        let request = FsRequest::TakeDelegations(Added(dirs.to_vec()));
        let Ok(FsReply::Delegations(Added(delegated))) = self.ask_fs(request, self.rpc.deadline()).await
        else {
            return None;
        };
        let only_for = delegated.has_user_quotas.then_some(0);
        Some((
            delegated.pages.into_iter().map(|leased| (leased.page.dir.ino, leased.page)).collect(),
            only_for,
        ))
    }

    /// Starts to use a delegation, or has it released.
    fn end_taking(&self, session: SessionId, dir: Ino, granted: Option<Granted>) {
        let mut state = self.delegations.state.lock();
        state.taking.remove(&dir);
        let is_spoiled = state.spoiled.remove(&dir);
        let is_ours = !is_spoiled && state.session == session && !state.giving.contains_key(&dir);
        match granted {
            Some(Granted { attr, listing, only_for, covers_files }) if is_ours => {
                let entries = listing.iter().flat_map(|listing| &listing.listed.entries);
                state.trees.add_root(
                    attr,
                    entries.map(|e| (e.name.clone(), Child { ino: e.ino, kind: e.kind })).collect(),
                );
                state.roots.insert(dir, Root { covers_files, ..Root::new(only_for, listing) });
                self.delegations.has_any.store(true, Ordering::Relaxed);
                // The delegation replaces the read lease.
                self.drop_lease(&mut state, dir);
                state.note_delegation(dir);
            }
            _ => {
                // Release it, whatever the request's outcome was.
                state.give(dir, !is_spoiled);
                self.delegations.task.notify_one();
            }
        }
        drop(state);
        self.delegations.settled.notify_waiters();
    }

    /// Returns when no operation of this client changes the directories. `None` if the client may take no delegation.
    async fn until_quiet(&self, dirs: &[Ino]) -> Option<()> {
        loop {
            let settled = self.delegations.settled.notified();
            {
                let mut state = self.delegations.state.lock();
                if dirs.iter().all(|dir| state.is_quiet(*dir)) {
                    // The reply includes the earlier changes.
                    dirs.iter().for_each(|dir| _ = state.spoiled.remove(dir));
                    // The awaited operation may have ended without a reply.
                    return state.may_take().then_some(());
                }
            }
            settled.await;
        }
    }

    /// Asks for the delegation of a directory, and for its names.
    async fn ask_for_delegation(&self, dir: Ino, purpose: Purpose) -> Option<Granted> {
        self.until_quiet(&[dir]).await?;
        let reign = self.rpc.map().reign;
        let numbers = self.delegations.state.lock().wanted_numbers(reign);
        let cached = self.last_listing(dir);
        let request = match purpose {
            Purpose::Changes(uid) => FsRequest::TakeDelegation { dir, uid, reserve: numbers },
            Purpose::Removal => FsRequest::TakeDelegation { dir, uid: 0, reserve: 0 },
        };
        let Ok(FsReply::Delegation { attr, reserved: numbers, only_uid: only_for, .. }) =
            self.ask_fs(request, self.rpc.deadline()).await
        else {
            return None;
        };
        self.delegations.state.lock().add_numbers(numbers, reign, self.rpc.map().reign);
        let listing =
            if attr.size == 0 { None } else { Some(self.complete_listing(&attr, cached, purpose).await?) };
        Some(Granted { attr, listing, only_for, covers_files: false })
    }

    /// All entries of a directory that has just been delegated.
    async fn complete_listing(
        &self,
        dir: &Attr,
        cached: Option<Box<Listing>>,
        purpose: Purpose,
    ) -> Option<Box<Listing>> {
        let mut listing = cached.filter(|listing| listing.ctime == dir.ctime);
        while !listing.as_ref().is_some_and(|listing| listing.listed.end) {
            let last = listing.as_ref().and_then(|listing| listing.listed.entries.last());
            let after = last.map_or(DirCookie(0), |entry| entry.cookie);
            let with_attrs = purpose == Purpose::Removal && last.is_none();
            let list =
                List { dir: dir.ino, start: PageStart::After(after), max: MAX_DIR_ENTRIES, with_attrs };
            match self.ask_fs(FsRequest::List(list), self.rpc.deadline()).await {
                Ok(FsReply::Page(page)) if page.dir.ctime == dir.ctime => {
                    Listing::extend(&mut listing, &page)
                }
                _ => return None,
            }
        }
        listing
    }

    /// Flushes a directory's delegated operations, and releases its delegation.
    pub(super) async fn give_delegation(&self, dir: Ino) {
        let session = self.rpc.session.id();
        self.until_taken(dir).await;
        // The leader grants no lease on a directory that it has delegated, even if the client has not used that.
        self.leases.end_cover([dir].into_iter());
        self.until_taken_back().await;
        let taken = self.delegations.state.lock().taken;
        self.until_told(taken).await;
        while self.rpc.session.id() == session && !self.rpc.is_stopping() {
            let until = self.rpc.deadline();
            match self.ask_fs(FsRequest::ReleaseDelegation { dir }, until).await {
                Ok(_) => break,
                Err(error) => tracing::debug!(%dir, %error, "could not release a directory delegation yet"),
            }
            self.rpc.sleep_unless_stopping(AGAIN).await;
        }
        let mut state = self.delegations.state.lock();
        // Earlier replies about the directory assumed that this client held its delegation.
        self.leases.forget_these(&[dir]);
        if let Some(tasks) = state.giving.get_mut(&dir) {
            *tasks -= 1;
            if *tasks == 0 {
                state.giving.remove(&dir);
            }
        }
    }
}
