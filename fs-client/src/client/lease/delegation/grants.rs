//! The requests that acquire and release one delegation.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;
use wire::id::{DirCookie, Ino};
use wire::meta::{Attr, FsReply, FsRequest, List, MAX_DIR_ENTRIES, PageStart};

use super::super::read::Listing;
use super::Namespace;
use super::hold::Root;
use super::trees::Child;
use crate::locked;

/// Longest wait for a directory.
const PATIENCE: Duration = Duration::from_secs(5);
/// Pause before something is tried again.
const AGAIN: Duration = Duration::from_millis(200);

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
}

impl Namespace {
    pub(super) async fn take_delegation(&self, dir: Ino, purpose: Purpose) {
        let session = self.rpc.session.id();
        let taken = timeout(PATIENCE, self.ask_for_delegation(dir, purpose)).await;
        let mut state = locked(&self.delegations.state);
        state.taking.remove(&dir);
        let is_spoiled = state.spoiled.remove(&dir);
        let is_ours = !is_spoiled && state.session == session && !state.giving.contains_key(&dir);
        match taken {
            Ok(Some(Granted { attr, listing, only_for })) if is_ours => {
                let entries = listing.iter().flat_map(|listing| &listing.listed.entries);
                state.trees.add_root(
                    attr,
                    entries.map(|e| (e.name.clone(), Child { ino: e.ino, kind: e.kind })).collect(),
                );
                state.roots.insert(dir, Root::new(only_for, listing));
                self.delegations.has_any.store(true, Ordering::Relaxed);
                // The delegation replaces the read lease.
                self.leases.forget_these(&[dir]);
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

    /// Asks for a directory in which nothing is being changed from here, and for its names.
    async fn ask_for_delegation(&self, dir: Ino, purpose: Purpose) -> Option<Granted> {
        loop {
            let settled = self.delegations.settled.notified();
            if locked(&self.delegations.state).is_quiet(dir) {
                break;
            }
            settled.await;
        }
        let reign = self.rpc.map().reign;
        let numbers = {
            let mut state = locked(&self.delegations.state);
            if !state.may_take() {
                // The awaited operation ended without a reply.
                return None;
            }
            // The reply includes the earlier changes.
            state.spoiled.remove(&dir);
            state.wanted_numbers(reign)
        };
        // The grant recalls this client's own read lease.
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
        locked(&self.delegations.state).add_numbers(numbers, reign, self.rpc.map().reign);
        let listing =
            if attr.size == 0 { None } else { Some(self.complete_listing(&attr, cached, purpose).await?) };
        Some(Granted { attr, listing, only_for })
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
        let taken = locked(&self.delegations.state).taken;
        self.until_told(taken).await;
        while self.rpc.session.id() == session && !self.rpc.is_stopping() {
            let until = self.rpc.deadline();
            match self.ask_fs(FsRequest::ReleaseDelegation { dir }, until).await {
                Ok(_) => break,
                Err(error) => tracing::debug!(%dir, %error, "could not release a directory delegation yet"),
            }
            self.rpc.sleep_unless_stopping(AGAIN).await;
        }
        let mut state = locked(&self.delegations.state);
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
