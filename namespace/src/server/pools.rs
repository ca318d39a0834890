//! Serves the requests about pools and storage classes.
//!
//! 1. A pool is removed only if one moment's state has no class, file, layer or job in it, and no class has changed
//!    since. Nothing else puts data into a pool (`pool_with_files_is_not_removed`).

use std::ops::ControlFlow;

use serde::de::DeserializeOwned;
use wire::id::{Ino, PoolId};
use wire::layer::Placement;
use wire::map::ClusterMap;
use wire::meta::{BrickRejection, FileKind, PoolChange, PoolRejection, PoolReply, PoolRequest};
use wire::net::{Peer, Role};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::bricks::replicated::pools;
use crate::command::bricks::PoolOp;
use crate::command::{Op, Outcome};
use crate::error::Error;
use crate::server::namespace::Namespace;
use crate::store::layers::SealedLayer;
use crate::store::records::{Inode, decode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::misplaced::ClassFinder;
use crate::tree::replicated::{classes, trash};
use crate::txn::TxnResult;

impl Namespace {
    pub(super) async fn pools(&self, peer: &Peer, request: PoolRequest) -> Result<PoolReply, Status> {
        self.ctx.log.read_barrier().await?;
        let map = self.ctx.map();
        let op = match request {
            PoolRequest::Classes => {
                return self
                    .ctx
                    .read_blocking(|ctx| ctx.db.with_snapshot(|moment| classes::list(moment)))
                    .await;
            }
            PoolRequest::ClassOf(ino) => return self.ctx.to_status(class_of(&*self.ctx.db, &map, ino)),
            PoolRequest::Change(PoolChange::RemovePool(name)) => {
                self.ctx
                    .read_blocking(move |ctx| {
                        ctx.db.with_snapshot(|moment| plan_removal(moment, &map, &name))
                    })
                    .await?
            }
            PoolRequest::Change(change) => {
                if let PoolChange::SetDiskClass { bricks, .. } = &change
                    && peer.identity.role != Role::Admin
                    && bricks.iter().filter_map(|id| map.bricks.get(id)).any(|b| b.node != peer.identity.node)
                {
                    return Err(Status::Forbidden);
                }
                Ok(PoolOp::Change(change))
            }
        };
        let op = match op {
            Ok(op) => op,
            Err(rejection) => return Ok(PoolReply::Rejected(rejection)),
        };
        match self.ctx.propose(Op::Pools(Added(op.clone()))).await? {
            Outcome::Rejected(BrickRejection::Pool(rejection)) => Ok(PoolReply::Rejected(rejection.0)),
            _ => {
                tracing::info!(command = ?op, "applied an administrator's command");
                Ok(PoolReply::Done)
            }
        }
    }
}

fn class_of(state: &dyn Read, map: &ClusterMap, ino: Ino) -> TxnResult<PoolReply> {
    let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
    let (classes, trashes) = (classes::read(state)?, trash::read(state)?);
    let link = match inode.kind {
        FileKind::File => ClassFinder::new(state, map, &classes, &trashes).deciding_link(ino, &inode)?,
        _ => None,
    };
    let from = classes::setting_of(state, &classes, link.map_or(ino, |(dir, _)| dir))?;
    Ok(PoolReply::Class { class: classes.set_on(from), from })
}

/// The command that removes a pool, unless the pool is in use (invariant 1).
fn plan_removal(
    state: &dyn Read,
    map: &ClusterMap,
    name: &str,
) -> Result<Result<PoolOp, PoolRejection>, Error> {
    let classes = classes::read(state)?;
    let unused =
        pools::named(map, name).and_then(|pool| classes::check_unused(&classes, &pool).map(|()| pool.id));
    Ok(match unused {
        Ok(pool) if holds_data(state, pool)? => Err(PoolRejection::HoldsData(name.to_owned())),
        unused => unused.map(|pool| PoolOp::Remove { pool, generation: classes.generation }),
    })
}

/// Whether a sealed layer or a live file is in a pool. The data of snapshots and jobs is in those.
fn holds_data(state: &dyn Read, pool: PoolId) -> Result<bool, Error> {
    let has_layer = |layer: SealedLayer| match layer.placement {
        Placement::Replicated(layout) => layout.pool() == pool,
        Placement::Coded(layout) => layout.groups().iter().any(|group| group.pool() == pool),
    };
    let has_file = |inode: Inode| inode.kind == FileKind::File && inode.layout.pool() == pool;
    Ok(any_record(state, b"l", has_layer)? || any_record(state, b"I", has_file)?)
}

fn any_record<T: DeserializeOwned>(
    state: &dyn Read,
    prefix: &[u8],
    test: impl Fn(T) -> bool,
) -> Result<bool, Error> {
    let mut found = false;
    state.scan(prefix, &keys::after(prefix), &mut |key, value| {
        found = test(decode(key, value)?);
        Ok(if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}
