//! Leases: a mount answers from what it was told of an inode or a name, until it is told that something has changed there.
//!
//! ```text
//! mount A                      namespace                      mount B
//!    | Lookup, with a [`Keeper`]  |                               |
//!    |--------------------------->|                               |
//!    |<-- attributes, [`Leased`] -|                               |
//!    |                            |<------- Mkdir in there -------|
//!    |<-- Recalled (AwaitRecall) -|  done, but nobody is told yet |
//!    |--- AwaitRecall again ----->|                               |
//!    |                            |----------- answer ----------->|
//! ```
//!
//! They travel beside the calls about files, as payload: whoever asks without one keeps nothing, and is told as if there were no leases.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::meta::{Attr, FileVersions};
use crate::status::Status;

/// How long a mount may use what it was told, from when it asked the last question that was answered under the lease.
pub const LEASE: Duration = Duration::from_millis(300);
/// How long the namespace counts on that, from its answer: clocks may differ in speed by a tenth.
pub const LEASE_COUNTED: Duration = Duration::from_millis(330);
/// For so long after its leases have lapsed, a client can resume them: the leader goes on recalling, without waiting for it.
pub const LEASE_RESUMABLE: Duration = Duration::from_secs(60);

/// Beside a request: the caller keeps what it is told.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Keeper {
    /// How often the caller had forgotten something when it asked. What it gives back are leases on answers to questions that it had asked by
    /// then: the request may come late, or twice, when it has newer ones.
    pub asked: u64,
    /// Inodes that the request may change. The caller uses nothing that it knows of them, nor keeps what it is told, until it has the
    /// answer.
    pub given_back: Vec<Ino>,
}

/// Beside an answer: the caller has a lease on what it speaks of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Leased {
    /// Who leads, and how often leases began there anew after some were over: what was told under others is over, whatever the caller's
    /// clock says, which stands still where a machine is suspended.
    pub row: (u64, u64),
    /// Inodes that were given back, as they are after the change, and the one that it made.
    pub inodes: Vec<Attr>,
    /// Directories in which nothing else has changed since they were given back: the names that the caller knew there are those of now, but for
    /// what it has changed itself.
    pub undisturbed: Vec<Ino>,
    /// The versions of the regular files that are leased. No other session holds their write leases.
    pub versions: Vec<(Ino, FileVersions)>,
}

impl Leased {
    /// The versions of a regular file that is leased.
    pub fn versions_of(&self, ino: Ino) -> Option<FileVersions> {
        self.versions.iter().find(|(leased, _)| *leased == ino).map(|(_, versions)| *versions)
    }
}

/// What goes beside a request or an answer.
pub trait Beside: Serialize + DeserializeOwned {
    /// As it travels.
    fn to_payload(&self) -> Bytes {
        // Nothing beside it is always right, if slower.
        postcard::to_stdvec(self).map(Bytes::from).unwrap_or_default()
    }

    /// As it came; nothing if there was nothing.
    ///
    /// # Errors
    /// [`Status::Malformed`].
    fn of_payload(payload: &[u8]) -> Result<Option<Self>, Status> {
        match payload {
            [] => Ok(None),
            payload => postcard::from_bytes(payload).map(Some).map_err(|_| Status::Malformed),
        }
    }
}

impl Beside for Keeper {}
impl Beside for Leased {}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn what_goes_beside_comes_back() {
        assert!(!Leased::default().to_payload().is_empty(), "it says more than nothing");
        let keeper = Keeper { asked: 3, given_back: vec![Ino(1), Ino(1 << 40)] };
        assert_eq!(Keeper::of_payload(&keeper.to_payload()).unwrap(), Some(keeper));
        assert_eq!(Keeper::of_payload(&[]).unwrap(), None);
        assert_eq!(Keeper::of_payload(&[9, 9]), Err(Status::Malformed));
    }
}
