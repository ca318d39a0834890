//! The format of submissions, commands, the journal and the snapshot.

use std::path::Path;

use files::{Error, Result, shown};

/// The format that this program writes.
pub(crate) const NEWEST: u32 = 5;
/// The format that a program has to know to follow the journal and the snapshot. Their headers state it, and their own
/// format beside it.
pub(crate) const READERS_NEED: u32 = 4;

/// Refuses a file that has a format which this program does not know.
pub(crate) fn check_known(format: u32, path: &Path) -> Result<()> {
    if format > NEWEST {
        return Err(Error::Newer { path: shown(path), found: format, known: NEWEST });
    }
    Ok(())
}
