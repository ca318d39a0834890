//! Reads the chunks of all bricks and the files of the namespace side by side, one page at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use anyhow::{Result, bail};
use futures_util::future::try_join_all;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::map::ClusterMap;
use wire::meta::{CheckReply, CheckRequest, InodeSummary};

use super::bricks;
use crate::connect::connection::Admin;

/// The files or chunks in one request.
const PAGE: u32 = 4096;
/// The chunks in one request if only some data numbers are wanted.
const SHORT_PAGE: u32 = 256;

/// The copies of some chunks.
pub(super) type Copies = BTreeMap<ChunkKey, Vec<(BrickId, ChunkSummary)>>;

/// The chunks of one brick that are listed and not yet taken.
#[derive(Default)]
struct Listing {
    chunks: VecDeque<ChunkSummary>,
    /// The listing has all wanted chunks up to this key.
    last: Option<ChunkKey>,
    has_ended: bool,
}

impl Listing {
    /// Moves the position over the data numbers that are not wanted.
    fn skip(&mut self, only: Option<&BTreeSet<Ino>>) {
        let Some(wanted) = only else { return };
        let at = self.last.map_or(Ino(0), |key| key.ino);
        match wanted.range(at..).next() {
            None => self.has_ended = true,
            Some(next) if *next > at => self.last = Some(ChunkKey { ino: Ino(next.0 - 1), index: u64::MAX }),
            Some(_) => {}
        }
    }

    /// Lists the next page, unless half a page is left.
    async fn refill(
        &mut self,
        admin: &Admin,
        map: &ClusterMap,
        brick: BrickId,
        only: Option<&BTreeSet<Ino>>,
    ) -> Result<()> {
        let max = if only.is_some() { SHORT_PAGE } else { PAGE };
        if self.has_ended || self.chunks.len() >= max as usize / 2 {
            return Ok(());
        }
        let request = BrickRequest::List { chain: None, after: self.last, max };
        let BrickReply::Chunks { chunks, end } = bricks::ask(admin, map, brick, request).await? else {
            bail!("unexpected reply from brick {brick}")
        };
        if chunks.is_empty() && !end {
            bail!("brick {brick} sent an empty page before the end of the list");
        }
        self.last = chunks.last().map(|chunk| chunk.key);
        self.has_ended = end;
        self.chunks.extend(chunks.into_iter().filter(|chunk| is_wanted(only, chunk.key.ino)));
        self.skip(only);
        Ok(())
    }
}

fn is_wanted(only: Option<&BTreeSet<Ino>>, data: Ino) -> bool {
    only.is_none_or(|wanted| wanted.contains(&data))
}

/// The chunks of all living bricks, in the order of their keys.
pub(super) struct Listings<'a> {
    bricks: BTreeMap<BrickId, Listing>,
    /// The wanted data numbers, unless all are wanted.
    only: Option<&'a BTreeSet<Ino>>,
}

impl<'a> Listings<'a> {
    pub(super) fn new(map: &ClusterMap, only: Option<&'a BTreeSet<Ino>>) -> Self {
        let mut bricks = BTreeMap::new();
        for brick in map.bricks.values().filter(|brick| brick.alive) {
            let mut listing = Listing::default();
            listing.skip(only);
            bricks.insert(brick.id, listing);
        }
        Listings { bricks, only }
    }

    /// All copies of the next chunks, and the data number that the listings have reached. It may have more chunks. `None`:
    /// no chunks follow.
    pub(super) async fn next(&mut self, admin: &Admin, map: &ClusterMap) -> Result<(Copies, Option<Ino>)> {
        let only = self.only;
        try_join_all(self.bricks.iter_mut().map(|(brick, listing)| listing.refill(admin, map, *brick, only)))
            .await?;
        Ok(self.take())
    }

    /// Takes the chunks up to the key that every brick has reached.
    fn take(&mut self) -> (Copies, Option<Ino>) {
        let bound = self
            .bricks
            .values()
            .filter(|listing| !listing.has_ended)
            .filter_map(|listing| listing.last)
            .min();
        let mut copies = Copies::new();
        for (brick, listing) in &mut self.bricks {
            let count = listing.chunks.partition_point(|chunk| bound.is_none_or(|bound| chunk.key <= bound));
            for chunk in listing.chunks.drain(..count) {
                copies.entry(chunk.key).or_default().push((*brick, chunk));
            }
        }
        (copies, bound.map(|key| key.ino))
    }
}

/// The request for the next wanted data number, and for the wanted ones that fit into its page.
fn request_for(wanted: &BTreeSet<Ino>, after: Ino) -> Option<CheckRequest> {
    let mut later = wanted.range((Excluded(after), Unbounded)).map(|data| data.0);
    let first = later.next()?;
    let last = later.take_while(|data| data - first < u64::from(PAGE)).last().unwrap_or(first);
    Some(CheckRequest::Files { after: Ino(first - 1), max: (last - first + 1) as u32 })
}

/// The page of wanted files after an inode, and the highest inode that the page covers.
pub(super) async fn files(
    admin: &Admin,
    after: Ino,
    only: Option<&BTreeSet<Ino>>,
) -> Result<(BTreeMap<Ino, InodeSummary>, Ino)> {
    let request = match only {
        Some(wanted) => request_for(wanted, after),
        None => Some(CheckRequest::Files { after, max: PAGE }),
    };
    let Some(request) = request else { return Ok((BTreeMap::new(), Ino(u64::MAX))) };
    let reply = admin.check(request).await?;
    let CheckReply::Inodes { inodes, end } = reply else {
        bail!("unexpected reply from the namespace: {reply:?}")
    };
    let covered = match inodes.last() {
        _ if end => Ino(u64::MAX),
        Some(last) => last.ino,
        None => bail!("the namespace sent an empty page before the end of the list"),
    };
    let wanted = inodes.into_iter().filter(|file| is_wanted(only, file.ino));
    Ok((wanted.map(|file| (file.ino, file)).collect(), covered))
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
        let mut listings = Listings { bricks: (0..).map(BrickId).zip(all).collect(), only: None };
        let counts =
            |copies: Copies| copies.iter().map(|(key, all)| (key.ino.0, all.len())).collect::<Vec<_>>();
        let (copies, last) = listings.take();
        assert_eq!((counts(copies), last), (vec![(2, 2), (3, 2), (5, 1)], Some(Ino(5))));
        listings.bricks.values_mut().for_each(|listing| listing.has_ended = true);
        let (copies, last) = listings.take();
        assert_eq!((counts(copies), last), (vec![(9, 1)], None));
    }
}
