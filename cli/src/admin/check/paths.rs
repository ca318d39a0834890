//! Names the files that have the data numbers of a check's findings.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use wire::id::Ino;
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, ClusterRequest, MAX_PATHS};
use wire::version::{Added, LAYERS};

use crate::connect::connection::Admin;

/// For each data number that a live file reads, the path of one such file.
pub(super) async fn of_data(
    admin: &Admin,
    map: &ClusterMap,
    numbers: &[Ino],
) -> Result<BTreeMap<Ino, String>> {
    // A file without layers has its chunks under its inode number.
    let mut inodes: BTreeMap<Ino, Ino> = numbers.iter().map(|data| (*data, *data)).collect();
    let mut left = if map.version() < LAYERS { &[][..] } else { numbers };
    while !left.is_empty() {
        let asked = &left[..left.len().min(MAX_PATHS)];
        let files = match admin.cluster(ClusterRequest::LayeredFiles(Added(asked.to_vec()))).await? {
            ClusterReply::LayeredFiles(Added(files)) if (1..=asked.len()).contains(&files.len()) => files,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        left = &left[files.len()..];
        for (data, file) in asked.iter().zip(files) {
            let Some(file) = file else { continue };
            if file.layers.iter().any(|layer| layer.data == *data) {
                inodes.insert(*data, file.ino);
            } else {
                inodes.remove(data);
            }
        }
    }
    let paths = admin.paths(&Vec::from_iter(inodes.values().copied())).await?;
    Ok(inodes.into_iter().filter_map(|(data, ino)| Some((data, paths.get(&ino)?.clone()))).collect())
}
