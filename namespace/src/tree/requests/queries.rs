//! Reads the attributes, the paths and the free space of inodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::{Ino, PoolId};
use wire::layer::LayeredFile;
use wire::meta::{ClusterReply, FsReply, FsRequest, MAX_PATHS, StatFs};
use wire::status::Status;
use wire::version::Added;

use crate::bricks::free_space;
use crate::config::PATHS_BYTES;
use crate::error::Error;
use crate::store::records::{Classes, Inode, load};
use crate::store::{Read, keys, layers};
use crate::tree::Tree;
use crate::tree::replicated::queries::{self, query};
use crate::tree::replicated::{classes, usage};
use crate::txn::TxnError;

impl Tree {
    /// The paths of the files whose lists of layers begin with these data numbers.
    pub(crate) async fn paths(&self, mut inodes: Vec<Ino>) -> Result<ClusterReply, Status> {
        inodes.truncate(MAX_PATHS);
        self.ctx.read_blocking(move |ctx| ctx.db.with_snapshot(|moment| paths(moment, &inodes))).await
    }

    /// The layered files whose lists begin with these data numbers.
    pub(crate) async fn layered_files(&self, mut numbers: Vec<Ino>) -> Result<ClusterReply, Status> {
        numbers.truncate(MAX_PATHS);
        self.ctx
            .read_blocking(move |ctx| ctx.db.with_snapshot(|moment| layered_files(moment, &numbers)))
            .await
    }

    /// A page of the files that a job has created.
    pub(crate) async fn job_files(&self, request: FsRequest) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        self.ctx
            .read_blocking(move |ctx| {
                Ok(ctx.to_status(ctx.db.with_snapshot(|moment| query(moment, &request))))
            })
            .await?
    }

    /// The attributes of an inode.
    pub(crate) fn get_attr(&self, ino: Ino) -> Result<FsReply, Status> {
        self.ctx.to_status(query(&*self.ctx.db, &FsRequest::GetAttr { ino }))
    }

    /// The total and free space of the pool for an inode's new data, reduced by the tightest directory quota above it.
    pub(crate) fn statfs(&self, ino: Ino) -> Result<FsReply, Error> {
        let classes =
            if self.ctx.map().has_pools() { classes::read(&*self.ctx.db)? } else { Classes::default() };
        let mut space = self.pool_space(match classes::of_inode(&*self.ctx.db, &classes, ino) {
            Ok(class) => class.pool,
            // The root does not reach a directory in a cycle.
            Err(TxnError::Status(_)) => PoolId::DEFAULT,
            Err(TxnError::Store(error)) => return Err(error),
        })?;
        if let Some((limit, left)) = usage::tightest_byte_quota(&*self.ctx.db, ino)? {
            (space.total_bytes, space.free_bytes) =
                (space.total_bytes.min(limit), space.free_bytes.min(left));
        }
        Ok(FsReply::StatFs(space))
    }

    /// The total and free space of a pool, or of the pool `default` if that one does not exist.
    pub(crate) fn pool_space(&self, pool: PoolId) -> Result<StatFs, Error> {
        let (map, reports) = (self.ctx.map(), self.bricks.heartbeats().reports());
        let pool = map.pool(pool).unwrap_or_else(|| map.default_pool());
        let (total_bytes, free_bytes) = free_space::total_and_free(&map, &pool, &reports);
        Ok(StatFs { total_bytes, free_bytes, inodes: self.ctx.counters()?.inodes })
    }
}

/// The paths of as many of the first `inodes` as fit into a reply.
fn paths(state: &dyn Read, inodes: &[Ino]) -> Result<ClusterReply, Error> {
    let (mut paths, mut bytes) = (Vec::with_capacity(inodes.len()), 0);
    let mut dirs = BTreeMap::new();
    for ino in inodes {
        let path = queries::path(state, *ino, &mut dirs)?;
        bytes += path.as_ref().map_or(0, Vec::len);
        if bytes > PATHS_BYTES && !paths.is_empty() {
            break;
        }
        paths.push(path.map(Bytes::from));
    }
    Ok(ClusterReply::Paths(paths))
}

/// The answers for as many of the first `numbers` as fit into a reply.
fn layered_files(state: &dyn Read, numbers: &[Ino]) -> Result<ClusterReply, Error> {
    let (mut files, mut bytes) = (Vec::new(), 0);
    for data in numbers {
        let file = layered_file(state, *data)?;
        bytes += file.as_ref().map_or(0, |file| size_of_val(file.layers.as_slice()));
        if bytes > PATHS_BYTES {
            break;
        }
        files.push(file);
    }
    Ok(ClusterReply::LayeredFiles(Added(files)))
}

fn layered_file(state: &dyn Read, data: Ino) -> Result<Option<LayeredFile>, Error> {
    let ino = layers::file_with(state, data)?.unwrap_or(data);
    let Some(inode) = load::<Inode>(state, &keys::inode(ino))?.filter(|inode| *inode.layered) else {
        return Ok(None);
    };
    let layers = layers::list(state, layers::stack(state, ino)?, inode.layout, inode.size)?;
    Ok(layers.map(|layers| LayeredFile { ino, layers }))
}
