//! Shares the ranges of fragments between the reads of a degraded stripe.
//!
//! A sequential reader needs each range twice: for its own bytes, and to decode a missing one. A fragment never changes,
//! so no range here can be out of date. Without a degraded read this takes no memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};

/// A cell is this much of a piece, from a multiple of this on.
pub(super) const CELL_BYTES: u32 = MAX_IO_BYTES;
/// The most cells: enough for the read-ahead of one stream and two stripes of 8+3.
const MAX_CELLS: usize = 96;
/// A cell is dropped between one and two such times after its first use.
const LIFETIME: Duration = Duration::from_secs(3);

/// A fragment, and the offset of a cell in its piece.
type Key = (ChunkKey, u32);
type Cell = Arc<OnceCell<Bytes>>;

/// The cells, oldest first.
#[derive(Debug, Default)]
pub(super) struct Cells(Arc<Mutex<VecDeque<(Key, Instant, Cell)>>>);

impl Cells {
    /// The cell with this key. The first user that can fills it.
    pub(super) fn get(&self, runtime: &Handle, key: Key) -> Cell {
        let mut cells = self.0.lock();
        if let Some((.., cell)) = cells.iter().find(|(other, ..)| *other == key) {
            return cell.clone();
        }
        if cells.is_empty() {
            runtime.spawn(Cells(self.0.clone()).expire());
        } else if cells.len() >= MAX_CELLS {
            cells.pop_front();
        }
        let cell = Cell::default();
        cells.push_back((key, Instant::now(), cell.clone()));
        cell
    }

    /// Returns when no cell is left.
    async fn expire(self) {
        loop {
            sleep(LIFETIME).await;
            let mut cells = self.0.lock();
            cells.retain(|(_, since, _)| since.elapsed() < LIFETIME);
            if cells.is_empty() {
                return;
            }
        }
    }
}
