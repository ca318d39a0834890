//! Follows the directories that other machines move or remove. The kernel answers `getcwd` and `..` from its entries, so no
//! request shows that a process depends on one.
//!
//! 1. A moved directory gets its new path, and a removed one loses its entry (`tests`: `slow::coherence::held`).
//! 2. A directory whose new path the mount cannot walk is [parked]. Its old path could name another directory (the same).
//! 3. After a gap in the leader's reports, the mount checks every directory that the kernel has (the same).
//! 4. A failed lookup, or an invalidation that races with a move, can cost a directory its entry. If the kernel does not
//!    forget the directory, a process uses it, and the mount restores its path
//!    (`a_directory_without_an_entry_gets_its_path_back`).
//! 5. The entry of a parked directory does not keep it from being freed (`a_parked_directory_is_freed`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wire::id::Ino;
use wire::meta::{Move, Moves, Name, Place};

use super::Lent;
use super::moves::MOVE_LIMIT;
use crate::error::Error;
use crate::mount::kernel::{PRIVATE_NAME, PRIVATE_NODE, StaleEntry};
use crate::mount::root::node_of;
use crate::timing::LOAN_MARGIN;

/// The pause after a poll with moves, and between two attempts to follow one.
const MOVE_PAUSE: Duration = Duration::from_millis(20);
/// The pause after a poll that has failed.
const RETRY_POLL_AFTER: Duration = Duration::from_secs(1);
/// The kernel has forgotten an unused directory by then (rule 4).
const RESTORE_AFTER: Duration = Duration::from_secs(1);
/// The check after a gap pauses after each directory, because all mounts can have a gap at the same time.
const CHECK_PAUSE: Duration = Duration::from_millis(5);
/// Ends an ascent that concurrent moves have turned into a loop.
const MAX_DEPTH: usize = 4096;
/// Follows the inode number in the name of a parked directory.
const PARKED_SUFFIX: &str = ".moved";

/// The directory that has this name while it is *parked*. It is then in the private directory, where no program finds
/// anything by a path.
pub(in crate::mount) fn parked(name: &[u8]) -> Option<Ino> {
    str::from_utf8(name).ok()?.strip_suffix(PARKED_SUFFIX)?.parse().ok().map(Ino)
}

impl Lent {
    /// Polls for moves and removals. It never returns.
    pub(super) async fn follow_moves(self: &Arc<Self>) {
        let mut position = None;
        loop {
            match self.client.await_moves(position).await {
                Ok(news) => {
                    position = Some(news.until);
                    self.take_news(news).await;
                    sleep(MOVE_PAUSE).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "could not poll for moved directories");
                    sleep(RETRY_POLL_AFTER).await;
                }
            }
        }
    }

    /// Returns when the namespace knows which of the removed inodes the kernel has. The next poll confirms that.
    async fn take_news(self: &Arc<Self>, Moves { moves, removed, .. }: Moves) {
        let moves = moves.unwrap_or_else(|| {
            self.has_missed_moves.notify_one();
            Vec::new()
        });
        let directories = moves.iter().filter(|moved| moved.is_removed).map(|moved| moved.dir);
        let mut removed: Vec<Ino> = removed.iter().flatten().map(Ino).chain(directories).collect();
        let held = self.hold_known(&mut removed);
        let is_any_held = !held.is_empty();
        self.client.runtime().spawn(self.clone().retire(held, removed));
        self.client.runtime().spawn(self.clone().follow_all(moves));
        if is_any_held && let Err(error) = self.client.report_holds().await {
            tracing::debug!(%error, "could not report removed inodes as in use; trying again");
        }
    }

    async fn follow_all(self: Arc<Self>, mut moves: Vec<Move>) {
        moves.retain(|moved| moved.dir != self.root.ino);
        // The reply that gives the kernel a directory under its old name can still be on its way.
        for pause in [Duration::ZERO, LOAN_MARGIN] {
            sleep(pause).await;
            let known: Vec<Move> = moves.extract_if(.., |moved| self.is_in_kernel(moved.dir)).collect();
            for moved in known {
                self.follow(moved).await;
                self.places.lock().doubt_if_moved(moved.dir);
            }
        }
    }

    /// Restores the paths of directories that are in use without an entry (rule 4). It never returns.
    pub(super) async fn restore_paths(&self) {
        loop {
            let dirs = self.places.lock().take_pathless();
            sleep(RESTORE_AFTER).await;
            for dir in dirs {
                self.check_place(dir).await;
            }
        }
    }

    /// Checks the kernel's directories after each gap in the reports (rule 3). It never returns.
    pub(super) async fn check_after_gaps(&self) {
        loop {
            self.has_missed_moves.notified().await;
            let dirs = self.places.lock().directories();
            for dir in dirs {
                self.check_place(dir).await;
                sleep(CHECK_PAUSE).await;
            }
        }
    }

    /// Follows a directory that the kernel still has, unless it is known to be in its place. It waits out an outage.
    async fn check_place(&self, dir: Ino) {
        while dir != self.root.ino && self.places.lock().has(dir) {
            match self.client.place_of(dir).await {
                Ok(place) if self.places.lock().is_at(dir, &place) => return,
                Err(Error::Deadline { .. } | Error::Net(_)) => sleep(RETRY_POLL_AFTER).await,
                Ok(_) | Err(_) => return self.follow(Move { dir, is_removed: false }).await,
            }
        }
    }

    fn is_in_kernel(&self, dir: Ino) -> bool {
        self.rights.has(dir).unwrap_or_else(|| self.invalidate_attributes(dir))
    }

    async fn follow(&self, Move { dir, is_removed }: Move) {
        let followed = if is_removed { self.drop_entry(dir).await } else { self.move_entry(dir).await };
        if let Err(error) = followed {
            tracing::debug!(%dir, %error, "could not follow a directory");
        }
    }

    async fn move_entry(&self, dir: Ino) -> io::Result<()> {
        let until = Instant::now() + MOVE_LIMIT;
        loop {
            match self.path_to_follow(dir).await {
                Ok(None) => return Ok(()),
                Ok(Some(names)) => {
                    // A lent name or another move can lead the walk astray, and a `rename` can make it fail.
                    if self.walk(names).await.is_ok_and(|reached| reached == dir) {
                        return Ok(());
                    }
                    if until <= Instant::now() {
                        return self.park(dir).await;
                    }
                }
                Err(error) if error.is_gone() && !self.has_link(dir).await => {
                    return self.drop_entry(dir).await;
                }
                Err(_) => return self.park(dir).await,
            }
            sleep(MOVE_PAUSE).await;
        }
    }

    async fn has_link(&self, dir: Ino) -> bool {
        !self.client.place_of(dir).await.is_err_and(|error| error.is_gone())
    }

    /// The names from the mount's root down to a directory. `None` if the kernel has the directory in its place.
    async fn path_to_follow(&self, dir: Ino) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let mut place = self.client.place_of(dir).await?;
        if self.places.lock().is_at(dir, &place) {
            return Ok(None);
        }
        let mut names = vec![place.name.as_bytes().to_vec()];
        while place.parent != self.root.ino {
            if names.len() > MAX_DEPTH {
                return Err(Error::Loop);
            }
            place = self.client.place_of(place.parent).await?;
            names.push(place.name.as_bytes().to_vec());
        }
        names.reverse();
        Ok(Some(names))
    }

    async fn walk(&self, names: Vec<Vec<u8>>) -> io::Result<Ino> {
        let calls = self.calls.clone();
        self.client.runtime().spawn_blocking(move || calls.walk(names)).await?
    }

    async fn park(&self, dir: Ino) -> io::Result<()> {
        let name = format!("{}{PARKED_SUFFIX}", dir.0).into_bytes();
        self.walk(vec![PRIVATE_NAME.to_vec(), name.clone()]).await?;
        // No directory is its own parent, so the next lookup counts as a move.
        let name = Name::new(name).map_err(io::Error::other)?;
        self.places.lock().set(dir, Place { parent: dir, name });
        Ok(())
    }

    /// Makes `getcwd` fail in a removed directory. `..` goes on leading to its parent.
    async fn drop_entry(&self, dir: Ino) -> io::Result<()> {
        if self.places.lock().get(dir).is_none() {
            self.park(dir).await?;
        }
        let Some(kernel) = self.calls.notifier.get().cloned() else { return Ok(()) };
        let possible = self.places.lock().possible(dir);
        for place in possible {
            let is_parked = place.parent == dir;
            let node = if is_parked { PRIVATE_NODE } else { node_of(place.parent, self.root) };
            // The leader can report a `rename` of this kernel before its reply has put another directory in the place.
            let waiting = kernel.clone();
            self.client.runtime().spawn_blocking(move || waiting.wait_for_locks(&[node])).await??;
            if !self.places.lock().possible(dir).contains(&place) {
                continue;
            }
            let until = std::time::Instant::now() + MOVE_LIMIT;
            let entry = StaleEntry { name: place.name.as_bytes().to_vec(), is_absent: false, until };
            let kernel = kernel.clone();
            self.client.runtime().spawn_blocking(move || kernel.forget_entries(node, &[entry])).await??;
        }
        Ok(())
    }
}
