//! Reads the chunks of all bricks and the files of the namespace side by side, one page at a time.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, bail};
use wire::brick::{BrickReply, BrickRequest, ChunkSummary};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::map::ClusterMap;
use wire::meta::{CheckReply, CheckRequest, InodeSummary};

use crate::connect::connection::Admin;

/// The files or chunks in one request.
const PAGE: u32 = 4096;

/// The copies of some chunks.
pub(super) type Copies = BTreeMap<ChunkKey, Vec<(BrickId, ChunkSummary)>>;

/// The chunks of one brick that are listed and not yet taken.
#[derive(Default)]
struct Listing {
    chunks: VecDeque<ChunkSummary>,
    last: Option<ChunkKey>,
    has_ended: bool,
}

/// The chunks of all living bricks, in the order of their keys.
pub(super) struct Listings(BTreeMap<BrickId, Listing>);

impl Listings {
    pub(super) fn new(map: &ClusterMap) -> Listings {
        Listings(
            map.bricks
                .values()
                .filter(|brick| brick.alive)
                .map(|brick| (brick.id, Listing::default()))
                .collect(),
        )
    }

    /// All copies of the next chunks, and the file of the last of them. That file may have more. `None`: no chunks follow.
    pub(super) async fn next(&mut self, admin: &Admin, map: &ClusterMap) -> Result<(Copies, Option<Ino>)> {
        for (brick, listing) in &mut self.0 {
            if listing.has_ended || listing.chunks.len() >= PAGE as usize / 2 {
                continue;
            }
            let request = BrickRequest::List { chain: None, after: listing.last, max: PAGE };
            let BrickReply::Chunks { chunks, end } = admin.brick(map, *brick, request).await? else {
                bail!("unexpected reply from brick {brick}")
            };
            if chunks.is_empty() && !end {
                bail!("brick {brick} sent an empty page before the end of the list");
            }
            (listing.last, listing.has_ended) = (chunks.last().map(|chunk| chunk.key), end);
            listing.chunks.extend(chunks);
        }
        Ok(self.take())
    }

    /// Takes the chunks up to the key that every brick has reached.
    fn take(&mut self) -> (Copies, Option<Ino>) {
        let bound =
            self.0.values().filter(|listing| !listing.has_ended).filter_map(|listing| listing.last).min();
        let mut copies = Copies::new();
        for (brick, listing) in &mut self.0 {
            let count = listing.chunks.partition_point(|chunk| bound.is_none_or(|bound| chunk.key <= bound));
            for chunk in listing.chunks.drain(..count) {
                copies.entry(chunk.key).or_default().push((*brick, chunk));
            }
        }
        (copies, bound.map(|key| key.ino))
    }
}

/// The page of files after an inode, and the highest inode that the page covers.
pub(super) async fn files(admin: &Admin, after: Ino) -> Result<(BTreeMap<Ino, InodeSummary>, Ino)> {
    let reply = admin.check(CheckRequest::Files { after, max: PAGE }).await?;
    let CheckReply::Inodes { inodes, end } = reply else {
        bail!("unexpected reply from the namespace: {reply:?}")
    };
    let covered = match inodes.last() {
        _ if end => Ino(u64::MAX),
        Some(last) => last.ino,
        None => bail!("the namespace sent an empty page before the end of the list"),
    };
    Ok((inodes.into_iter().map(|file| (file.ino, file)).collect(), covered))
}

#[cfg(test)]
mod tests {
    use super::super::tests::chunk;
    use super::*;

    #[test]
    fn a_chunk_is_taken_with_all_its_copies() {
        let listing = |inodes: &[u64], has_ended| {
            let chunks: VecDeque<_> = inodes.iter().map(|ino| chunk(*ino, 1, 1)).collect();
            Listing { last: chunks.back().map(|chunk| chunk.key), chunks, has_ended }
        };
        let all = [listing(&[2, 3, 9], false), listing(&[3, 5], false), listing(&[2], true)];
        let mut listings = Listings((0..).map(BrickId).zip(all).collect());
        let counts =
            |copies: Copies| copies.iter().map(|(key, all)| (key.ino.0, all.len())).collect::<Vec<_>>();
        let (copies, last) = listings.take();
        assert_eq!((counts(copies), last), (vec![(2, 2), (3, 2), (5, 1)], Some(Ino(5))));
        listings.0.values_mut().for_each(|listing| listing.has_ended = true);
        let (copies, last) = listings.take();
        assert_eq!((counts(copies), last), (vec![(9, 1)], None));
    }
}
