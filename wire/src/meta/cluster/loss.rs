//! What the namespace knows of lost file data.

use serde::{Deserialize, Serialize};

use crate::id::Ino;

/// The evidence of lost data. Only a check that finds no such data clears it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Loss {
    /// Counts the losses of chains and the reports of clients. A check names the count at its start, so that it clears
    /// no later evidence.
    pub events: u64,
    /// The count at the start of the last check.
    pub checked: u64,
    /// The files in which that check has found lost data.
    pub files: u64,
}

impl Loss {
    /// Whether there is evidence that no check has examined.
    pub fn is_unchecked(&self) -> bool {
        self.checked < self.events
    }

    /// Whether a file has lost data, or may have.
    pub fn is_any(&self) -> bool {
        self.is_unchecked() || self.files > 0
    }
}

/// New evidence about lost data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossReport {
    /// A client has found that data of this file is gone.
    Read(Ino),
    /// A check has examined all files.
    Checked {
        /// [`Loss::events`] at its start.
        events: u64,
        /// The files that have lost data.
        files: u64,
    },
}
