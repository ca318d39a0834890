//! Reads the attributes, the paths and the free space of inodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::Ino;
use wire::layer::LayeredFile;
use wire::meta::{BrickReport, ClusterReply, FsReply, FsRequest, MAX_PATHS, StatFs};
use wire::status::Status;
use wire::version::Added;

use crate::bricks::free_space;
use crate::config::PATHS_BYTES;
use crate::error::Error;
use crate::store::records::{Inode, load};
use crate::store::{Read, keys, layers};
use crate::tree::Tree;
use crate::tree::replicated::queries::{self, query};
use crate::tree::replicated::usage;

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

    /// The attributes of an inode.
    pub(crate) fn get_attr(&self, ino: Ino) -> Result<FsReply, Status> {
        self.ctx.to_status(query(&*self.ctx.db, &FsRequest::GetAttr { ino }))
    }

    /// The total and free space of the filesystem, reduced by the tightest directory quota above the inode.
    pub(crate) fn statfs(&self, ino: Ino) -> Result<FsReply, Error> {
        let map = self.ctx.map();
        let replicas = u64::from(map.replicas.max(1));
        let reports = self.bricks.heartbeats().reports();
        let sum = |of: fn(&BrickReport) -> u64| {
            let known = reports.iter().filter(|(b, _)| map.bricks.contains_key(b));
            known.map(|(_, report)| of(report)).fold(0u64, u64::saturating_add) / replicas
        };
        let (total, free) = (sum(|r| r.total_bytes), free_space::free_bytes(&map, &reports));
        let (total_bytes, free_bytes) = match usage::tightest_byte_quota(&*self.ctx.db, ino)? {
            Some((limit, left)) => (total.min(limit), free.min(left)),
            None => (total, free),
        };
        Ok(FsReply::StatFs(StatFs { total_bytes, free_bytes, inodes: self.ctx.counters()?.inodes }))
    }
}

/// The paths of as many of the first `inodes` as fit into a reply.
fn paths(state: &dyn Read, inodes: &[Ino]) -> Result<ClusterReply, Error> {
    let (mut paths, mut bytes) = (Vec::with_capacity(inodes.len()), 0);
    let mut dirs = BTreeMap::new();
    for data in inodes {
        let path = match layers::file_beginning_with(state, *data)? {
            Some(ino) => queries::path(state, ino, &mut dirs)?,
            None => None,
        };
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
    let Some(ino) = layers::file_beginning_with(state, data)? else { return Ok(None) };
    let Some(inode) = load::<Inode>(state, &keys::inode(ino))?.filter(|inode| *inode.layered) else {
        return Ok(None);
    };
    let layers = layers::list(state, layers::stack(state, ino)?, inode.size)?;
    Ok(layers.map(|layers| LayeredFile { ino, layers }))
}
