//! Follows the directories that other machines move or remove. The kernel answers `getcwd` and `..` from its entries, so no
//! request shows that a process depends on one.
//!
//! 1. A moved directory gets its new path, and a removed one loses its entry (`tests`: `hosts_held`).
//! 2. A directory whose new path the mount cannot walk is [parked]. Its old path could name another directory (the same).
//! 3. After a gap in the leader's reports, the mount checks every directory that a process holds (the same).
//! 4. Any lookup or invalidation that races with a move can cost a directory its entry. A scan follows each move, and the
//!    mount restores what the scan finds without a path (`a_directory_without_an_entry_gets_its_path_back`).

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wire::id::Ino;
use wire::meta::{Move, Name, Place};

use super::Lent;
use super::moves::MOVE_LIMIT;
use crate::error::Error;
use crate::locked;
use crate::mount::kernel::{PRIVATE_NAME, StaleEntry};
use crate::mount::root::node_of;
use crate::timing::LOAN_MARGIN;

/// The pause after a poll with moves, and between two attempts to follow one.
const MOVE_PAUSE: Duration = Duration::from_millis(20);
/// The pause after a poll that has failed.
const RETRY_POLL_AFTER: Duration = Duration::from_secs(1);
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
    /// Polls for moves. It never returns.
    pub(super) async fn follow_moves(self: &Arc<Self>) {
        let mut position = None;
        loop {
            if !self.client.can_hold_inodes() {
                sleep(RETRY_POLL_AFTER).await;
                continue;
            }
            match self.client.await_moves(position).await {
                Ok(news) => {
                    position = Some(news.until);
                    self.client.runtime().spawn(self.clone().follow_all(news.moves));
                    sleep(MOVE_PAUSE).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "could not poll for moved directories");
                    sleep(RETRY_POLL_AFTER).await;
                }
            }
        }
    }

    async fn follow_all(self: Arc<Self>, moves: Option<Vec<Move>>) {
        let mut moves = match moves {
            Some(moves) => moves,
            None => self.held_directories().await,
        };
        moves.retain(|moved| moved.dir != self.root.ino);
        // The reply that gives the kernel a directory under its old name can still be on its way.
        for pause in [Duration::ZERO, LOAN_MARGIN] {
            sleep(pause).await;
            let known: Vec<Move> = moves.extract_if(.., |moved| self.is_in_kernel(moved.dir)).collect();
            for moved in known {
                self.follow(moved).await;
                self.held.request_scan();
            }
        }
    }

    /// Gives their paths back to held directories that still have a link.
    pub(super) async fn restore_paths(self: Arc<Self>, dirs: Vec<Ino>) {
        for dir in dirs {
            if dir != self.root.ino && self.client.place_of(dir).await.is_ok() {
                locked(&self.places).mark_uncertain(dir);
                self.follow(Move { dir, is_removed: false }).await;
            }
        }
    }

    fn is_in_kernel(&self, dir: Ino) -> bool {
        self.rights.has(dir).unwrap_or_else(|| self.invalidate_attributes(dir))
    }

    /// The directories that processes hold, and those above them.
    async fn held_directories(&self) -> Vec<Move> {
        let held = self.calls.scan().await;
        let held =
            held.inspect_err(|error| tracing::debug!(%error, "could not find the working directories"));
        let places = locked(&self.places);
        let mut dirs = HashSet::new();
        for held in held.iter().flatten().filter(|held| held.is_dir) {
            let mut next = Some(held.ino);
            while let Some(dir) = next.filter(|dir| dirs.insert(*dir)) {
                next = places.get(dir).map(|place| place.parent);
            }
        }
        dirs.into_iter().map(|dir| Move { dir, is_removed: false }).collect()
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
        if locked(&self.places).is_at(dir, &place) {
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
        locked(&self.places).set(dir, Place { parent: dir, name });
        Ok(())
    }

    /// Makes `getcwd` fail in a removed directory. `..` goes on leading to its parent.
    async fn drop_entry(&self, dir: Ino) -> io::Result<()> {
        if locked(&self.places).get(dir).is_none() {
            return self.park(dir).await;
        }
        let Some(kernel) = self.calls.notifier.get().cloned() else { return Ok(()) };
        let possible = locked(&self.places).possible(dir);
        for place in possible {
            let node = node_of(place.parent, self.root);
            // The leader can report a `rename` of this kernel before its reply has put another directory in the place.
            let waiting = kernel.clone();
            self.client.runtime().spawn_blocking(move || waiting.wait_for_locks(&[node])).await??;
            if !locked(&self.places).possible(dir).contains(&place) {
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
