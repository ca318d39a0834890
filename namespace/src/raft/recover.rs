//! Turns the last surviving server into a cluster of one, after the quorum is permanently lost.
//!
//! 1. The server applies every entry that it has, even one that it does not know to be committed. No other server can
//!    say any more whether that entry was acknowledged (`surviving_server_is_recovered_as_a_cluster`).
//! 2. After a crash, running the recovery again completes it.
//!
//! Entries that only the lost servers had are lost. The administrator must ensure that those servers never start again,
//! or there would be two clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use wire::id::ClusterId;
use wire::meta::Timestamp;
use wire::net::BoxFuture;

use crate::config::Config;
use crate::error::Error;
use crate::machine::{Machine, adoption};
use crate::metrics::Metrics;
use crate::raft::journal::{Owner, high_water_path};
use crate::raft::log_store::Store;
use crate::raft::snapshot::SnapshotRoot;
use crate::raft::state_machine::{ApplierParts, LogApplier};
use crate::raft::{LOG_DIR, SNAPSHOTS_DIR};
use crate::store::db::{Db, Durability};
use crate::store::hold::DirGuard;
use crate::store::{Write, identity, keys};
use crate::tree::replicated::mkfs::MkfsOptions;

/// Turns a stopped server's directory into the initial state for a new founder with a new id. The old log is renamed
/// and stays in the directory. Returns the number of entries that were applied.
///
/// # Errors
/// The directory does not belong to a server of this cluster, is in use or is damaged, or the disk fails.
#[inline(never)]
pub fn recover(config: &Config, cluster: ClusterId) -> BoxFuture<'_, Result<u64, Error>> {
    // Boxed so that openraft is compiled here, and not in each caller.
    Box::pin(apply_and_retire_log(config, cluster))
}

async fn apply_and_retire_log(config: &Config, cluster: ClusterId) -> Result<u64, Error> {
    let io = |path: &std::path::Path| {
        let path = path.to_owned();
        move |source| Error::Io { path, source }
    };
    let dir = &config.dir;
    let server = config.server.as_ref().ok_or_else(|| Error::NeedsRaft { dir: dir.clone() })?;
    identity::claim(dir, cluster)?;
    let db = Arc::new(Db::open_with(dir, Durability::Log, DirGuard::default())?);
    let log = dir.join(LOG_DIR);
    let mut applied = 0;
    if log.exists() {
        let snapshots = dir.join(SNAPSHOTS_DIR);
        let store = Store::open_accepting_loss(
            &log,
            Owner { cluster, server: server.id },
            server.disk.clone(),
            DirGuard::default(),
        )?;
        let mut replica = LogApplier::open(ApplierParts {
            machine: Machine::open(db.clone(), cluster, MkfsOptions::from(1), Timestamp::now())?,
            cluster,
            founder: server.founder,
            snapshots: Arc::new(
                SnapshotRoot::open(snapshots.clone(), DirGuard::default()).map_err(io(&snapshots))?,
            ),
            metrics: Arc::new(Metrics::default()),
            observe: Box::new(|_| {}),
        })?;
        applied = replica.catch_up(store).await.map_err(io(&log))?;
        adoption::skip_lost_numbers(&*db)?;
        db.flush()?;
        // The high-water mark belongs to the old log. The new log starts from nothing.
        let mark_path = high_water_path(&log);
        std::fs::remove_file(&mark_path).map_err(io(&mark_path))?;
        let old = dir.join(format!("{LOG_DIR}-of-{:016x}", server.id));
        std::fs::rename(&log, &old).map_err(io(&log))?;
        std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(io(dir))?;
    }
    db.write(&BTreeMap::from([(keys::RAFT.to_vec(), None)]))?;
    db.flush()?;
    Ok(applied)
}
