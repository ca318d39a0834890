//! Opens a namespace directory, starts its log and begins to serve.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::info;
use wire::meta::{MetaProtocol, Timestamp};
use wire::net::typed::Typed;
use wire::net::{BoxFuture, Net, Service};

use crate::auth::requests::join::JoinEndpoint;
use crate::config::{Config, TRUNCATION_QUEUE};
use crate::context::Context;
use crate::error::Error;
use crate::log::Log;
use crate::machine::Machine;
use crate::metrics::Metrics;
use crate::raft::disk_health::{DiskHealth, WatchedDisk};
use crate::raft::journal::Owner;
use crate::raft::log_store::Store;
use crate::raft::raft_log::{RaftLog, Storage};
use crate::raft::snapshot::SnapshotRoot;
use crate::raft::state_machine::{ApplierParts, LogApplier};
use crate::raft::{LOG_DIR, SNAPSHOTS_DIR};
use crate::server::dispatch::Dispatcher;
use crate::server::namespace::Namespace;
use crate::server::observer::Observer;
use crate::server::solo::Solo;
use crate::server::{LogKind, Running, term};
use crate::store::db::{Db, Durability, current_dir, peek};
use crate::store::hold::DirGuard;
use crate::store::{Read, identity, keys};
use crate::tree::replicated::mkfs::MkfsOptions;

/// Starts a server on the state of its directory, or on a new filesystem that it creates there. The future is boxed so that
/// openraft is compiled here, and not in each caller.
///
/// # Errors
/// The directory belongs to another cluster, is in use or cannot be read, or the server cannot listen at its address.
#[inline(never)]
pub fn start(config: Config, net: Net) -> BoxFuture<'static, Result<Running, Error>> {
    Box::pin(open_and_serve(config, net))
}

/// Opens the state of the directory, or creates a filesystem there, and serves it.
async fn open_and_serve(config: Config, net: Net) -> Result<Running, Error> {
    let cluster = net.identity().cluster;
    let metrics = Arc::new(Metrics::default());
    let dir_guard = DirGuard::default();
    let opened = {
        let config = config.clone();
        let guard = dir_guard.clone();
        let birth = MkfsOptions { replicas: config.replicas, initial_bricks: config.initial_bricks };
        tokio::task::spawn_blocking(move || {
            let dir = &config.dir;
            identity::claim(dir, cluster)?;
            let has_log = dir.join(LOG_DIR).exists();
            let log_is_missing = || Error::NotNamespace {
                dir: dir.clone(),
                detail: format!(
                    "its log ({LOG_DIR}) is missing, and may have held acknowledged changes; remove this server and add a \
                     new one, or, if it is the only server, restore its backup"
                ),
            };
            if config.server.is_some() && !has_log && has_record(dir, keys::RAFT)? {
                return Err(log_is_missing());
            }
            let durability = match &config.server {
                Some(_) => Durability::Log,
                // The state may lag behind the log, which only Raft can apply.
                None if has_log => return Err(Error::NeedsRaft { dir: dir.clone() }),
                None => Durability::Flush,
            };
            let db = Arc::new(Db::open_with(dir, durability, guard.clone())?.with_cache(config.cache_bytes));
            let machine = Machine::open(db.clone(), cluster, birth, Timestamp::now())?;
            let parts = match &config.server {
                Some(server) => {
                    // The log starts from this state, so the state must be durable first.
                    db.flush()?;
                    let owner = Owner { cluster, server: server.id };
                    let health = Arc::<DiskHealth>::default();
                    let disk = Arc::new(WatchedDisk { disk: server.disk.clone(), health: health.clone() });
                    let store = Store::open(&dir.join(LOG_DIR), owner, disk, guard.clone())?;
                    let store = store.with_format(db.format());
                    if store.is_new() && Read::get(&*db, keys::RAFT)?.is_some() {
                        return Err(log_is_missing());
                    }
                    let path = dir.join(SNAPSHOTS_DIR);
                    let snapshots = SnapshotRoot::open(path.clone(), guard)
                        .map_err(|source| Error::Io { path, source })?;
                    let snapshots = Arc::new(snapshots);
                    Some((server.clone(), Storage { dir: dir.clone(), store, snapshots, health }))
                }
                None => None,
            };
            Ok::<_, Error>((db, machine, parts))
        })
    };
    let (db, machine, parts) =
        opened.await.map_err(|error| Error::Thread(std::io::Error::other(error)))??;
    // From here on, no other process has the directory open or grants leases from it.
    let begun_at = Instant::now();
    let (truncations, truncation_queue) = mpsc::channel(TRUNCATION_QUEUE);
    let observer = Observer::new(&config, net.clone(), machine.map(), truncations);
    db.set_observer(observer.coherence.clone());
    info!(dir = %config.dir.display(), %cluster, applied = machine.applied().0, "the namespace is open");
    let observe = {
        let observer = observer.clone();
        move |effects| observer.observe(&effects)
    };
    let (log_kind, log, raft): (LogKind, Arc<dyn Log>, _) = match parts {
        None => {
            let solo = Arc::new(Solo::start(machine, metrics.clone(), observe)?);
            (LogKind::Solo(solo.clone()), solo, None)
        }
        Some((server, storage)) => {
            let replica = LogApplier::open(ApplierParts {
                machine,
                cluster,
                founder: server.founder,
                snapshots: storage.snapshots.clone(),
                metrics: metrics.clone(),
                observe: Box::new(observe),
            })?;
            let raft = Arc::new(RaftLog::start(&server, net.clone(), storage, replica).await?);
            (LogKind::Raft(raft.clone()), raft.clone(), Some(raft))
        }
    };
    let listen = config.listen;
    let (maps, store_failure) = (observer.maps.clone(), observer.store_failure.clone());
    let ctx = Context::new(config, net.clone(), db, log, metrics, maps, store_failure)
        .with_clock(observer.clock.clone());
    let namespace = Arc::new(Namespace::new(Arc::new(ctx), observer, raft, truncation_queue));
    // A server without Raft leads from the start.
    let leads = *namespace.ctx.log.leadership().borrow();
    let begun = match &log_kind {
        LogKind::Solo(_) => {
            term::announce(&namespace).await.map_err(|status| Error::Log(status.to_string()))?;
            term::await_old_leases(&namespace, begun_at).await?;
            Some((leads, term::begin(&namespace)?))
        }
        LogKind::Raft(_) => None,
    };
    let handler = Typed::<MetaProtocol, _>::handler(Arc::new(Dispatcher(Arc::downgrade(&namespace))));
    let serving = if namespace.ctx.config.authority.is_some() {
        let join_handler = Arc::new(JoinEndpoint(Arc::downgrade(&namespace.auth)));
        net.serve_and_take_in(&listen, Service::Namespace, handler, join_handler).await?
    } else {
        net.serve(&listen, Service::Namespace, handler).await?
    };
    let (stop, stopped) = watch::channel(false);
    let terms = tokio::spawn(term::run(namespace.clone(), begun, stopped));
    Ok(Running { serving, namespace, log_kind, dir_guard, stop, terms })
}

/// Whether the directory has a database that contains `key`.
fn has_record(dir: &std::path::Path, key: &[u8]) -> Result<bool, Error> {
    let path = current_dir(dir)?;
    Ok(path.join("CURRENT").exists() && peek(&path, key)?.is_some())
}
