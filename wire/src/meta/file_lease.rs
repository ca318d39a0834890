//! File leases: the messages, and the rules by which the namespace grants them (`docs/internals/leases.md`).
//!
//! A client buffers or replays writes to a file only while it holds the file's write lease. It releases the lease only
//! after the bricks have committed those writes and the namespace has stored the size and mtime.
//!
//! 1. An exclusive lease has one holder (`exclusive_lease_excludes_all_others`).
//! 2. Every grant raises the data version (`every_grant_raises_the_data_version`).
//! 3. A client that lost an exclusive lease resumes it only if no other client has had a grant since
//!    (`lease_is_not_resumed_after_another_grant`).

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{DataVersion, Ino, MapEpoch, SessionId};
use crate::job::{Job, JobReport};
use crate::layer::{Holes, Layer};
use crate::layout::FileLayout;
use crate::meta::volume::SnapshotRef;
use crate::meta::{
    Access, Attr, DeferredSetAttr, FileFlags, LockRecall, Reservation, ReservationChange, Timestamp,
};
use crate::ranges::{HoleChanges, Ranges};
use crate::version::{Added, Since};

/// Most files in one [`LeaseRequest::Opens`], [`LeaseRequest::Release`] or [`LeaseRequest::Glimpsed`].
pub const MAX_LEASE_BATCH: usize = 1024;
/// Most ranges in [`Flush::data`].
pub const MAX_FLUSHED_RANGES: usize = 64;

/// The kind of a write lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum WriteMode {
    /// The only holder may buffer, append and truncate.
    #[default]
    Exclusive,
    /// Several holders write at fixed offsets. Each commits a write before the write returns.
    Shared,
}

/// The counters by which a client knows whether a file's data has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileVersions {
    /// Rises with each grant of a write lease. It also identifies that grant.
    pub data: DataVersion,
    /// Rises with each change of the size by `truncate`, and with each [`Storage::Forget`].
    pub truncations: u64,
    /// The session of the last grant, unless the file was empty then.
    pub writer: Since<6, Option<SessionId>>,
}

/// Why a write lease is not granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Denial {
    /// These grants have to be released first.
    Conflict(Vec<(SessionId, DataVersion)>),
    /// Another client has had the lease since the grant that is to be resumed.
    Superseded,
}

/// The write lease of one file. The namespace stores it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FileLease {
    /// The file's counters.
    pub versions: FileVersions,
    /// The last grant that resumed no earlier one. All later grants went to the same client.
    pub first: DataVersion,
    /// The mode of the last grant.
    pub mode: WriteMode,
    /// The holders and their grants.
    pub grants: BTreeMap<SessionId, DataVersion>,
    /// The time of the last grant.
    pub granted_at: Since<4, Timestamp>,
}

impl FileLease {
    /// The ctime of a file whose holder cannot say what it has written. It may have overwritten stored data at any time
    /// since its grant. It cannot have changed an empty file or inline data without a flush.
    pub fn ctime_without_holder(&self, attr: &Attr) -> Timestamp {
        if attr.size == 0 || attr.kept { attr.ctime } else { attr.ctime.next().max(*self.granted_at) }
    }

    /// The grants of all sessions but one.
    pub fn others(&self, session: Option<SessionId>) -> Vec<(SessionId, DataVersion)> {
        let grants = self.grants.iter().map(|(holder, grant)| (*holder, *grant));
        grants.filter(|(holder, _)| Some(*holder) != session).collect()
    }

    /// Whether a session holds the lease under this grant.
    pub fn holds(&self, session: SessionId, grant: DataVersion) -> bool {
        self.grants.get(&session) == Some(&grant)
    }

    /// Grants the lease. `resume` is an exclusive grant under which the client has writes left.
    ///
    /// # Errors
    /// The lease is unchanged after a [`Denial`].
    pub fn grant(
        &mut self,
        session: SessionId,
        mode: WriteMode,
        resume: Option<DataVersion>,
    ) -> Result<DataVersion, Denial> {
        let is_unbroken = |grant| (self.first..=self.versions.data).contains(&grant);
        if resume.is_some_and(|grant| self.mode == WriteMode::Shared || !is_unbroken(grant)) {
            return Err(Denial::Superseded);
        }
        let others = self.others(Some(session));
        if !others.is_empty() && (self.mode, mode) != (WriteMode::Shared, WriteMode::Shared) {
            return Err(Denial::Conflict(others));
        }
        self.versions.data.0 += 1;
        if resume.is_none() {
            self.first = self.versions.data;
        }
        self.mode = mode;
        self.grants.insert(session, self.versions.data);
        Ok(self.versions.data)
    }
}

/// The state of a regular file, as the replies to a [`LeaseRequest`] give it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    /// The stored attributes.
    pub attr: Attr,
    /// The file's counters. After `Acquire`, the data version is the grant.
    pub versions: FileVersions,
    /// The mode of the last grant.
    pub mode: WriteMode,
    /// Another session holds a write lease, so the data may change under this version.
    pub others_write: bool,
    /// The data of a file that the namespace stores inline. Zeros follow up to the size.
    pub inline: Option<Bytes>,
    /// The flags of `chattr`.
    pub flags: FileFlags,
    /// A quota of the file is exhausted. Only replies to writers set it.
    pub is_full: bool,
    /// The epoch of a cluster map that fences every evicted earlier holder of the lease.
    pub map: MapEpoch,
    /// The ranges that `fallocate` has reserved.
    pub reserved: Since<4, Reservation>,
    /// A quota limits the file's bytes. Only the reply to a writer's `Open` sets it.
    pub has_quota: Since<4, bool>,
    /// The layers of a file that is [`Attr::layered`]. The first one is writable only while a session holds the write
    /// lease. Otherwise it can be shared, and can have data past the size.
    pub layers: Since<4, Vec<Layer>>,
    /// The holes of the last of those layers, if it is coded.
    pub holes: Since<5, Holes>,
    /// Another session has the file open, and may have mapped it. Only the reply to `Acquire` sets it.
    pub is_open_elsewhere: Since<6, bool>,
}

impl FileState {
    /// A file with these attributes that has never been leased, and has no inline data and no flags.
    pub fn of(attr: Attr) -> Self {
        let (versions, mode, flags, map, reserved, has_quota, layers) = Default::default();
        Self {
            attr,
            versions,
            mode,
            others_write: false,
            inline: None,
            flags,
            is_full: false,
            reserved,
            has_quota,
            layers,
            holes: Since::default(),
            is_open_elsewhere: Since::default(),
            map,
        }
    }
}

/// The effect of a holder's writes on the attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The size becomes at least this.
    pub end: u64,
    /// The time of the last write.
    pub mtime: Timestamp,
    /// The change in the bytes allocated for one replica.
    pub allocated_delta_bytes: i64,
}

impl Written {
    /// Applies the writes to attributes that do not include them yet.
    pub fn apply_to(&self, attr: &mut Attr) {
        attr.size = attr.size.max(self.end);
        attr.mtime = self.mtime;
        attr.ctime = attr.ctime.max(self.mtime);
        attr.allocated_bytes = attr.allocated_bytes.saturating_add_signed(self.allocated_delta_bytes);
    }
}

/// A change of where a file's data is stored. It needs the exclusive lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    /// The namespace stores all data of an empty or inline file: 1 to [`MAX_INLINE_BYTES`](super::MAX_INLINE_BYTES)
    /// bytes. It may decline with `NotInline`.
    Inline(Bytes),
    /// The holder is about to copy the inline data to the bricks.
    Moving,
    /// The bricks have committed that copy, and the namespace drops its own.
    Moved,
    /// A file that has only zeros drops its chunks and takes another layout, so that it can share blocks with a file
    /// that has that layout. It keeps its size.
    Layout(FileLayout),
    /// Reserves or releases a range. A quota may reject the reservation, and with it the whole flush.
    Reserve(Added<4, ReservationChange>),
    /// Removes the bytes from one offset to another from [`Attr::data`], because they are about to become a hole.
    Forget(Added<5, (u64, u64)>),
}

/// An attribute flush. The namespace applies its parts in the order of the fields, all or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flush {
    /// The file.
    pub ino: Ino,
    /// The grant under which the client wrote.
    pub grant: DataVersion,
    /// The new location of the data, if it changes.
    pub storage: Option<Storage>,
    /// Writes since the last flush. The bricks have committed them.
    pub written: Option<Written>,
    /// Bytes to add to [`Attr::data`], in at most [`MAX_FLUSHED_RANGES`].
    pub data: Since<5, Ranges>,
    /// What the writes do to [`Attr::known_holes`]. Each set has at most [`MAX_FLUSHED_RANGES`].
    pub holes: Since<5, HoleChanges>,
    /// Attribute changes after those writes. A new size needs the exclusive lease.
    pub then: Option<DeferredSetAttr>,
    /// The client releases the lease. The bricks have committed all its writes.
    pub release: bool,
}

/// Makes the start of one file the whole content of another, in constant time.
///
/// The destination must be empty, or be an unwritten clone of the same content that is at most `len` bytes long. It
/// takes the source's layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneFile {
    /// The source.
    pub from: Ino,
    /// The snapshot that has the source, unless that is a live file.
    pub snapshot: Option<SnapshotRef>,
    /// The destination.
    pub to: Ino,
    /// The length, from 1 to the size of the source.
    pub len: u64,
}

/// Requests about the data of regular files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum LeaseRequest {
    /// Opens a file, which then outlives its last link. Only the leader's memory records it. -> `File`
    ///
    /// [`Access::Write`] fails with `TextBusy` while another session executes the file. [`Access::Execute`] waits as
    /// [`LeaseRequest::Read`] does.
    Open {
        /// The file.
        ino: Ino,
        /// The access mode.
        access: Access,
    },
    /// Reports files that the client has opened without a request, and files that it has closed. -> `Done`
    Opens {
        /// The newly opened files.
        opened: Vec<(Ino, Access)>,
        /// The closed files.
        closed: Vec<(Ino, Access)>,
    },
    /// Recalls the write leases of other sessions, so that the bricks have every write that has returned. -> `File`
    Read {
        /// The file.
        ino: Ino,
    },
    /// Takes the write lease, after recalling conflicting ones. Inline files are leased exclusively.
    /// -> `File`, or `Superseded`
    Acquire {
        /// The file.
        ino: Ino,
        /// The mode that the client wants.
        mode: WriteMode,
        /// See [`FileLease::grant`].
        resume: Option<DataVersion>,
    },
    /// Flushes attributes. -> `File`, `NotInline`, or `Superseded` if the session does not hold that grant
    Flush(Box<Flush>),
    /// Releases grants that have nothing to flush. A grant that the session does not hold is ignored. -> `Done`
    Release(Vec<(Ino, DataVersion)>),
    /// Answers [`LeaseRecalls::glimpses`]. -> `Done`
    Glimpsed(Vec<(u64, Option<Written>)>),
    /// Recalls the write leases of a file, or of all files below a directory, including the caller's. It also recalls
    /// the delegations of other sessions below that directory. A client asks this before a rename or a link. -> `Done`
    RecallTree(Added<4, Ino>),
    /// Reads the stored state of a file, to renew its list of layers. It recalls nothing and never waits. -> `File`
    Layers(Added<4, Ino>),
    /// Recalls all write leases of both files, and clones. -> `File` of the destination, or `Superseded` if the files
    /// do not allow it
    CloneFile(Added<4, CloneFile>),
    /// Reports the state of a job. -> `Done`, or `Superseded` if the session does not have that job any more
    ReportJob(Added<4, JobReport>),
    /// Has the other sessions that have a file open drop their kernels' pages of it. It waits a limited time. -> `Done`
    DropPages(Added<6, Ino>),
}

impl LeaseRequest {
    /// The one file that the request is about.
    pub fn inode(&self) -> Option<Ino> {
        match self {
            Self::Open { ino, .. } | Self::Read { ino } | Self::Acquire { ino, .. } => Some(*ino),
            Self::Flush(flush) => Some(flush.ino),
            Self::RecallTree(ino) | Self::Layers(ino) => Some(ino.0),
            Self::CloneFile(clone) => Some(clone.0.to),
            Self::DropPages(ino) => Some(ino.0),
            Self::Opens { .. } | Self::Release(_) | Self::Glimpsed(_) | Self::ReportJob(_) => None,
        }
    }

    /// Whether it goes through the log.
    pub fn is_mutation(&self) -> bool {
        match self {
            Self::ReportJob(report) => report.0.outcome.is_final(),
            _ => {
                matches!(self, Self::Acquire { .. } | Self::Flush(_) | Self::Release(_) | Self::CloneFile(_))
            }
        }
    }
}

/// The reason for the recall of a write lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecalledFor {
    /// A reader, or a change of attributes.
    Reader,
    /// Another writer.
    Writer,
}

/// The leader's requests to a holder of write leases. The leader repeats them every second until the holder answers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LeaseRecalls {
    /// Grants to release.
    pub leases: Vec<(Ino, DataVersion, RecalledFor)>,
    /// Files whose unflushed size and mtime another client's `stat` waits for, each with the id of the glimpse.
    pub glimpses: Vec<(u64, Ino)>,
    /// Jobs to run. A repetition can arrive after the final report of a job, and must not run it again.
    pub jobs: Since<4, Vec<Job>>,
    /// Lock delegations to return.
    pub locks: Since<6, Vec<LockRecall>>,
    /// Files whose pages the kernel is to drop. The client then answers each id as it does a glimpse.
    pub pages: Since<6, Vec<(u64, Ino)>>,
    /// A snapshot is about to pause writers, so the client is to keep its buffers small for a while. If they are small
    /// already, it answers each id as it does a glimpse.
    pub drains: Since<6, Vec<u64>>,
}

impl LeaseRecalls {
    /// Whether it has no request.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
            && self.glimpses.is_empty()
            && self.jobs.is_empty()
            && self.locks.is_empty()
            && self.pages.is_empty()
            && self.drains.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::WriteMode::{Exclusive, Shared};
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const C: SessionId = SessionId(3);

    #[test]
    fn exclusive_lease_excludes_all_others() {
        for (held, wanted, is_granted) in [
            (Exclusive, Exclusive, false),
            (Exclusive, Shared, false),
            (Shared, Exclusive, false),
            (Shared, Shared, true),
        ] {
            let mut lease = FileLease::default();
            assert_eq!(lease.grant(A, held, None), Ok(DataVersion(1)));
            let conflict = Err(Denial::Conflict(vec![(A, DataVersion(1))]));
            assert_eq!(lease.grant(B, wanted, None), if is_granted { Ok(DataVersion(2)) } else { conflict });
        }
    }

    #[test]
    fn every_grant_raises_the_data_version() {
        let mut lease = FileLease::default();
        let grants = [None, None, Some(DataVersion(2))].map(|resume| lease.grant(A, Exclusive, resume));
        assert_eq!(grants, [1, 2, 3].map(|grant| Ok(DataVersion(grant))));
        assert!(lease.holds(A, DataVersion(3)) && !lease.holds(A, DataVersion(2)));
    }

    #[test]
    fn lease_is_not_resumed_after_another_grant() {
        let mut lease = FileLease::default();
        let lost = lease.grant(A, Exclusive, None).ok();
        for session in [B, C] {
            // The reply with the grant to B is lost, so the client resumes the first grant again.
            lease.grants.clear();
            assert!(lease.grant(session, Exclusive, lost).is_ok());
        }
        lease.grants.clear();
        let shared = lease.grant(A, Shared, None).ok();
        lease.grants.clear();
        for grant in [lost, shared] {
            assert_eq!(lease.grant(B, Exclusive, grant), Err(Denial::Superseded));
        }
        let rolled_back = FileLease::default().grant(A, Exclusive, lost);
        assert_eq!(rolled_back, Err(Denial::Superseded));
    }
}
