//! Lists the files that read a layer, in the live tree and in snapshots.
//!
//! 1. The pages together list every such file once for each layer (`readers_are_listed_with_their_snapshots`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use wire::id::{Ino, SnapshotId};
use wire::layer::Layer;
use wire::meta::volume::{MAX_VOLUMES, SNAPSHOTS_NAME, SnapshotInfo, SnapshotRef};
use wire::meta::{FileVersion, Readers, ReadersQuery};
use wire::status::{FsError, Status};

use crate::coherence::replicated::write_leases;
use crate::config::PATHS_BYTES;
use crate::error::Error;
use crate::store::layers::{Owner, User, owner, users};
use crate::store::records::{Inode, load};
use crate::store::volumes::{all_visible, volumes};
use crate::store::{Read, keys};
use crate::tree::replicated::view::View;
use crate::tree::replicated::{layers, queries, volumes as tree_volumes};
use crate::txn::{TxnError, TxnResult};

/// An upper bound of the encoded size of a layer, and of a file without its path and its layers.
const LAYER_BYTES: usize = 100;
const FILE_BYTES: usize = 620;
/// A longer path is left out, so that the reply fits into a message.
const MAX_PATH_BYTES: usize = 128 << 10;
/// The [`FileVersion::snapshot`] of a live file.
const LIVE: SnapshotId = SnapshotId(0);

/// Answers a query. `state` must not change meanwhile.
///
/// # Errors
/// The state cannot be read.
pub fn page(state: &dyn Read, query: &ReadersQuery) -> Result<Readers, Error> {
    let mut finder = Finder { state, dirs: BTreeMap::new(), volumes: None };
    let mut page = Readers { after: query.after, ..Readers::default() };
    let mut bytes = 0;
    for data in &query.data {
        let first = page.after.map_or(Ino(0), |(ino, _)| ino);
        for (ino, snapshot) in files_on(state, *data)?.range(first..) {
            for version in finder.versions(*ino, *snapshot)? {
                let position = Some((version.ino, version.snapshot));
                if position <= page.after || version.layers.iter().all(|layer| layer.data != *data) {
                    continue;
                }
                if bytes > PATHS_BYTES {
                    return Ok(page);
                }
                bytes += FILE_BYTES + version.layers.len() * LAYER_BYTES;
                bytes += version.path.as_ref().map_or(0, Bytes::len);
                page.after = position;
                page.files.push(version);
            }
        }
        page.finished += 1;
        page.after = None;
    }
    Ok(page)
}

/// The inodes that may read a data number. One that a snapshot has saved comes with such a snapshot.
fn files_on(state: &dyn Read, data: Ino) -> Result<BTreeMap<Ino, Option<SnapshotId>>, Error> {
    let mut files = BTreeMap::new();
    let mut unvisited = match owner(state, data)? {
        None => return Ok(files),
        Some(Owner::File(ino, _)) => vec![User::File(ino)],
        Some(Owner::Layer(id, _)) => vec![User::Layer(id)],
    };
    let mut visited = BTreeSet::new();
    while let Some(user) = unvisited.pop() {
        match user {
            User::File(ino) => drop(files.entry(ino).or_default()),
            User::Snapshot(ino, snapshot) => drop(files.insert(ino, Some(snapshot))),
            User::Layer(id) if visited.insert(id) => unvisited.extend(users(state, id, usize::MAX)?),
            User::Layer(_) => {}
        }
    }
    Ok(files)
}

/// Damage of a file's records is a finding of the scan, and a snapshot need not have the file.
fn unless_stale<T>(result: TxnResult<T>) -> Result<Option<T>, Error> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(TxnError::Status(Status::Fs(FsError::Stale))) => Ok(None),
        Err(TxnError::Status(status)) => Err(Error::Log(format!("cannot list a file's layers: {status}"))),
        Err(TxnError::Store(error)) => Err(error),
    }
}

struct Finder<'a> {
    state: &'a dyn Read,
    /// The paths of live directories.
    dirs: BTreeMap<Ino, Option<Vec<u8>>>,
    /// The volume of each snapshot, once a deleted file has needed that.
    volumes: Option<BTreeMap<SnapshotId, Ino>>,
}

impl Finder<'_> {
    /// A file as it is now, and as the snapshots of its volume show it, oldest first.
    fn versions(&mut self, ino: Ino, saved_in: Option<SnapshotId>) -> Result<Vec<FileVersion>, Error> {
        let mut versions = Vec::new();
        let mut volume = None;
        if let Some(inode) = load::<Inode>(self.state, &keys::inode(ino))?.filter(|inode| inode.nlink > 0) {
            volume = tree_volumes::of(self.state, ino)?;
            let layers = match unless_stale(layers::of_file(self.state, ino, &inode))? {
                Some(_) if !*inode.layered => vec![inode.attr(ino).plain_layer()],
                listed => listed.unwrap_or_default(),
            };
            let path = queries::path(self.state, ino, &mut self.dirs)?;
            let truncations = write_leases::get(self.state, ino)?.versions.truncations;
            versions.extend(
                version(ino, LIVE, &inode, path, layers).map(|live| FileVersion { truncations, ..live }),
            );
        }
        if let (None, Some(snapshot)) = (volume, saved_in) {
            volume = self.volume_of(snapshot)?;
        }
        let Some(volume) = volume else { return Ok(versions) };
        for snapshot in all_visible(self.state, volume)? {
            versions.extend(self.in_snapshot(ino, volume, &snapshot)?);
        }
        Ok(versions)
    }

    fn in_snapshot(
        &mut self,
        ino: Ino,
        volume: Ino,
        info: &SnapshotInfo,
    ) -> Result<Option<FileVersion>, Error> {
        let snapshot = SnapshotRef { volume, id: info.id };
        let Some(view) = unless_stale(View::with_inode(self.state, snapshot, ino))? else { return Ok(None) };
        let Some(inode) = load::<Inode>(&view, &keys::inode(ino))? else { return Ok(None) };
        let layers = unless_stale(view.layers(ino, &inode))?.unwrap_or_default();
        let root = queries::path(self.state, volume, &mut self.dirs)?
            .map(|root| [&root[..], b"/", SNAPSHOTS_NAME, b"/", info.name.as_bytes()].concat());
        let path = queries::path(&view, ino, &mut BTreeMap::from([(volume, Some(Vec::new()))]))?;
        let path = root.zip(path).map(|(root, path)| [root, path].concat());
        Ok(version(ino, info.id, &inode, path, layers))
    }

    fn volume_of(&mut self, snapshot: SnapshotId) -> Result<Option<Ino>, Error> {
        if self.volumes.is_none() {
            let mut all = BTreeMap::new();
            for (root, _) in volumes(self.state, Ino(0), MAX_VOLUMES)? {
                let snapshots = crate::store::volumes::records(self.state, root)?;
                all.extend(snapshots.iter().map(|stored| (stored.info.id, root)));
            }
            self.volumes = Some(all);
        }
        Ok(self.volumes.as_ref().and_then(|all| all.get(&snapshot)).copied())
    }
}

/// A file that has its bytes on the bricks.
fn version(
    ino: Ino,
    snapshot: SnapshotId,
    inode: &Inode,
    path: Option<Vec<u8>>,
    layers: Vec<Layer>,
) -> Option<FileVersion> {
    let path = path.filter(|path| path.len() <= MAX_PATH_BYTES).map(Bytes::from);
    let data = inode.data.0.clone();
    inode.has_chunks().then_some(FileVersion {
        ino,
        snapshot,
        path,
        size: inode.size,
        truncations: 0,
        data,
        known_holes: inode.known_holes.0.clone(),
        layers,
    })
}
