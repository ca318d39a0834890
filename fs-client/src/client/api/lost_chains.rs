//! Writes to a file whose layout has a [lost](wire::map::Chain::is_lost) chain, or one with [old bytes](wire::map::MissedWrites)
//! of the file.
//!
//! 1. A write to such a chain fails at once, because many programs ignore the result of `close`
//!    (`lost_chain_fails_at_once_and_never_reads_as_zeros`).
//! 2. An empty file first takes its pool's table for new files, so a program can overwrite a damaged file. Such a file
//!    has no lower layers (`emptied_file_leaves_a_lost_chain`).

use std::ops::Range;

use wire::chunk::{ChunkKey, MAX_FILE_BYTES};
use wire::layout::FileLayout;

use super::Client;
use crate::client::file::{File, State};
use crate::error::Error;

impl Client {
    /// Rule 1.
    pub(super) fn check_chains(&self, state: &State, bytes: Range<u64>) -> Result<(), Error> {
        let (ino, layout) = (state.stored.attr.ino, state.stored.attr.layout);
        // A delegated create has no layout yet.
        if state.stored.inline.is_some() || !layout.is_valid() {
            return Ok(());
        }
        let (map, chunk_bytes) = (self.rpc().map(), u64::from(layout.chunk_bytes));
        let attr = &state.stored.attr;
        let is_outdated = |chain| {
            map.is_outdated(chain, *attr.written)
                && layout.chains_of(&map, 0..attr.size).any(|used| used == chain)
        };
        let is_lost = |index: &u64| {
            layout.chain(&map, *index).is_some_and(|chain| map.is_lost(chain) || is_outdated(chain))
        };
        let lost = (bytes.start / chunk_bytes..bytes.end.div_ceil(chunk_bytes)).find(is_lost);
        lost.map_or(Ok(()), |index| Err(Error::Lost { key: ChunkKey { ino, index } }))
    }

    /// The layout that a file has to take by rule 2, if any.
    pub(super) fn fresh_layout(&self, state: &State) -> Option<FileLayout> {
        let layout = state.stored.attr.layout;
        if state.size() > 0 || !layout.is_valid() {
            return None;
        }
        let map = self.rpc().map();
        let table = map.pool(layout.pool())?.current.filter(|table| *table != layout.table)?;
        let has_lost = layout.chains_of(&map, 0..MAX_FILE_BYTES).any(|chain| map.is_lost(chain));
        has_lost.then_some(FileLayout { table, ..layout })
    }

    /// Rule 2.
    pub(super) async fn leave_lost_chains(&self, file: &File) -> Result<(), Error> {
        let turn = self.begin_change(file).await?;
        loop {
            self.use_chunks((file, &turn)).await?;
            let fresh = self.fresh_layout(&file.inode.state());
            let Some(layout) = fresh else { return Ok(()) };
            self.files.change_layout(file, layout).await?;
        }
    }
}
