//! The change journal of a running cluster, read with the administrator's credential.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use backup::{Action, Event, EventKind, Journal};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use tokio::runtime::Runtime;
use wire::id::{ClusterId, Ino, JournalIndex};
use wire::meta::{Change, ClusterReply, ClusterRequest, FileKind, MAX_PATHS, Timestamp, What};
use wire::timing::LEASE_AT_LEADER;
use wire::version::Added;

use super::clock;
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::user::watch;

pub(super) struct ClusterJournal {
    admin: Admin,
    cluster: ClusterId,
    // The connections of `admin` must be dropped before their runtime.
    runtime: Runtime,
}

impl ClusterJournal {
    /// Connects to the cluster that serves `dir`. `None` if no credential is given and no default one is readable.
    pub(super) fn connect(options: &ClusterOptions, dir: &Path) -> Result<Option<ClusterJournal>> {
        // A backup of an unmounted mount point would record that all files were deleted.
        drop(watch::open(dir)?);
        if options.cred.is_none() && options.data.is_none() && !may_read_default_credential() {
            return Ok(None);
        }
        let runtime = connection::runtime()?;
        // `dir` selects the cluster, and not the working directory.
        let cred =
            options.cred.clone().or_else(connection::default_credential).filter(|_| options.data.is_none());
        let admin = runtime.block_on(async { Admin::of(&ClusterOptions { cred, ..options.clone() }) })?;
        let map = runtime.block_on(admin.map())?;
        runtime.block_on(watch::ensure_same_cluster(&admin, dir))?;
        let journal = ClusterJournal { admin, cluster: map.cluster, runtime };
        clock::ensure_close(journal.clock_offset_ms()?)?;
        Ok(Some(journal))
    }

    /// How far the local clock is ahead of the namespace's.
    fn clock_offset_ms(&self) -> Result<i64> {
        let asked = Timestamp::now();
        match self.ask(ClusterRequest::Clock(Added(None)))? {
            ClusterReply::Clock(Added(reading)) => Ok(reading.offset_ms(asked, Timestamp::now())),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    fn ask(&self, request: ClusterRequest) -> Result<ClusterReply> {
        self.runtime.block_on(self.admin.cluster(request))
    }
}

fn may_read_default_credential() -> bool {
    connection::default_credential().is_some_and(|file| access(file, Access::READ_OK) != Err(Errno::ACCESS))
}

impl Journal for ClusterJournal {
    fn cluster(&self) -> String {
        self.cluster.to_string()
    }

    fn newest(&self) -> Result<u64> {
        Ok(self.runtime.block_on(self.admin.newest_change())?.0)
    }

    /// The journal has a change as soon as it is committed. A mount can answer from its cache until its read lease is
    /// recalled or expires.
    fn wait_until_visible(&self) {
        std::thread::sleep(LEASE_AT_LEADER);
    }

    fn read(&self, after: u64) -> Result<Option<Vec<Event>>> {
        match self.ask(ClusterRequest::ReadJournal(JournalIndex(after)))? {
            ClusterReply::JournalPage(page) if page.journal.covers(JournalIndex(after)) => {
                Ok(Some(page.entries.iter().map(|(directory, change)| event(*directory, change)).collect()))
            }
            ClusterReply::JournalPage(_) => Ok(None),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    fn paths(&self, directories: &[u64]) -> Result<Vec<Option<PathBuf>>> {
        let mut paths = Vec::with_capacity(directories.len());
        while paths.len() < directories.len() {
            let asked: Vec<Ino> =
                directories[paths.len()..].iter().take(MAX_PATHS).copied().map(Ino).collect();
            let most = asked.len();
            match self.ask(ClusterRequest::Paths(asked))? {
                ClusterReply::Paths(found) if (1..=most).contains(&found.len()) => {
                    paths.extend(found.iter().map(|path| path.as_deref().map(absolute)));
                }
                other => bail!("unexpected reply from the namespace: {other:?}"),
            }
        }
        Ok(paths)
    }
}

fn event(directory: Ino, change: &Change) -> Event {
    let kind = match (change.kind, &change.what) {
        (FileKind::Directory, What::SetAttr | What::SetXattr) => EventKind::DirectoryAttributes,
        (FileKind::Directory, _) => EventKind::DirectoryEntry,
        _ => EventKind::File,
    };
    let action = match change.what {
        What::Create | What::Mkdir | What::Mknod | What::Symlink => Action::Create,
        What::Link | What::RenameTo { .. } => Action::Arrive,
        What::Unlink | What::Rmdir | What::RenameFrom { .. } => Action::Leave,
        What::SetAttr | What::Truncate | What::SetXattr | What::Write => Action::Modify,
    };
    Event {
        directory: directory.0,
        name: OsStr::from_bytes(change.name.as_bytes()).into(),
        inode: change.ino.0,
        kind,
        action,
        time_ns: i128::from(change.at.secs) * 1_000_000_000 + i128::from(change.at.nanos),
    }
}

/// The namespace gives the root as the empty path.
fn absolute(path: &[u8]) -> PathBuf {
    Path::new("/").join(OsStr::from_bytes(path))
}
