//! Decodes the fragments of one position of a placement group that a chain lacks, and writes them to that chain. It finds
//! the stripes in the listings of the other chains.
//!
//! 1. The worker uses only sources that match their hashes, and writes only a piece that matches its hash
//!    (`wrong_decode_is_never_committed`).
//! 2. It skips the fragments that an earlier attempt has completed. They count only if their brick has not restarted
//!    between the listing and the last commit (`rebuild_continues_an_earlier_attempt`).
//! 3. A chain that serves reads gets each part of a fragment only after the one before it is durable. An unfinished
//!    fragment is then short, and has no hole.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use erasure::Header;
use futures_util::future::{join_all, try_join_all};
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::brick::ChunkSummary;
use wire::chunk::ChunkKey;
use wire::coded::{Code, FRAGMENT_CHUNK_BYTES};
use wire::durability::{Holders, Verdict};
use wire::id::{ChainId, Ino};
use wire::job::{JobOutcome, MAX_UNDECODABLE, RebuildTask};
use wire::layout::FileLayout;

use super::{Copier, fragment_writes};
use crate::error::Error;

/// The chunks of each chain that are listed at a time.
const PAGE: u32 = 1024;
/// The stripes in progress. Each holds k pieces.
const MAX_STRIPES: usize = 4;

/// A layer's data number, and the number of one of its stripes.
type StripeKey = (Ino, u64);
/// The fragments of a stripe that have no hole, each with its chain.
type Fragments = Vec<(ChainId, ChunkSummary)>;

/// A rebuild in progress.
#[derive(Clone)]
struct Rebuild {
    copier: Arc<Copier>,
    task: RebuildTask,
    code: Code,
}

impl Copier {
    pub(super) async fn rebuild(self: &Arc<Self>, task: RebuildTask) -> Result<JobOutcome, Error> {
        let rpc = &self.files.rpc;
        let code = rpc.map().pool(task.group.pool()).and_then(|pool| pool.redundancy.code());
        let code = code.filter(|code| code.is_valid() && usize::from(task.position) < code.width());
        let code = code.ok_or_else(|| Error::unexpected("the namespace", "a position in a coded pool"))?;
        let (rebuild, mut retry) = (Rebuild { copier: self.clone(), task, code }, rpc.retry());
        loop {
            let (seen, begun) = (rpc.map().epoch, Instant::now());
            let holders = rebuild.holders()?;
            let undecodable = rebuild.pass().await?;
            let bricks = holders.replicas.iter().map(|holder| holder.brick).collect();
            let commits = rpc.commit(bricks, rpc.deadline()).await;
            if let Some((_, error)) = commits.failure() {
                return Err(error.clone());
            }
            if commits.judge(&holders) == Verdict::Durable {
                let more = undecodable.len() > MAX_UNDECODABLE;
                let data: Vec<Ino> = undecodable.into_iter().take(MAX_UNDECODABLE).collect();
                return Ok(if data.is_empty() {
                    JobOutcome::Done { allocated_bytes: 0 }
                } else {
                    JobOutcome::Undecodable { data, more }
                });
            }
            retry.excuse(begun.elapsed());
            rpc.pause_for_map(&mut retry, seen, "the new chain to commit", "its brick has restarted").await?;
        }
    }
}

impl Rebuild {
    /// The bricks of the new chain, in their present incarnations (rule 2).
    fn holders(&self) -> Result<Holders, Error> {
        let map = self.copier.files.rpc.map();
        let chain = map.chains.get(&self.task.chain).filter(|chain| chain.head().is_some());
        let chain =
            chain.ok_or_else(|| unavailable(format!("chain {} has no serving replica", self.task.chain)))?;
        let boots: Vec<_> =
            chain.serving().filter_map(|brick| Some((brick, map.bricks.get(&brick)?.boot))).collect();
        Ok(Holders::of(chain, &boots))
    }

    /// The chains of the other positions that serve. There are at least k.
    fn sources(&self) -> Result<Vec<ChainId>, Error> {
        let (map, RebuildTask { group, position, .. }) = (self.copier.files.rpc.map(), self.task);
        let mut chains = map.group(group).map(|group| group.chains.clone()).unwrap_or_default();
        let own = chains.get(usize::from(position)).copied();
        chains.retain(|chain| Some(*chain) != own && map.is_served(*chain));
        if chains.len() < self.code.data.into() {
            return Err(unavailable(format!("only {} other chains of group {group} serve", chains.len())));
        }
        Ok(chains)
    }

    /// Visits every stripe once. Returns the layers that have one which cannot be decoded.
    async fn pass(&self) -> Result<BTreeSet<Ino>, Error> {
        let (mut after, mut running, mut undecodable) = (None, JoinSet::new(), BTreeSet::new());
        loop {
            let (stripes, last) = self.page(after).await?;
            for (stripe, fragments) in stripes {
                while running.len() >= MAX_STRIPES
                    && let Some(done) = running.join_next().await
                {
                    undecodable.extend(finished(done)?);
                }
                running.spawn(self.clone().stripe(stripe, fragments));
            }
            after = last;
            if after.is_none() {
                break;
            }
        }
        while let Some(done) = running.join_next().await {
            undecodable.extend(finished(done)?);
        }
        Ok(undecodable)
    }

    /// The next stripes whose fragment the new chain lacks, and the last stripe of the page unless the listings end.
    async fn page(
        &self,
        after: Option<StripeKey>,
    ) -> Result<(BTreeMap<StripeKey, Fragments>, Option<StripeKey>), Error> {
        let (rpc, code, mut chains) = (&self.copier.files.rpc, self.code, self.sources()?);
        chains.push(self.task.chain);
        let after =
            after.map(|(ino, stripe)| ChunkKey { ino, index: code.chunk_of(stripe, code.width() - 1) });
        let listings: Vec<_> = chains.iter().map(|chain| rpc.chain_chunks(*chain, after, PAGE)).collect();
        let pages = try_join_all(listings).await?;
        let stripe_of = |chunk: &ChunkSummary| (chunk.key.ino, code.fragment_of(chunk.key.index).0);
        let last =
            pages.iter().filter(|(_, end)| !end).filter_map(|(chunks, _)| chunks.last()).map(stripe_of).min();
        let mut stripes: BTreeMap<StripeKey, Fragments> = BTreeMap::new();
        for (chain, (chunks, _)) in chains.into_iter().zip(pages) {
            for chunk in chunks.into_iter().filter(|chunk| last.is_none_or(|last| stripe_of(chunk) <= last)) {
                let is_whole = chunk.allocated_bytes == chunk.len && chunk.len <= FRAGMENT_CHUNK_BYTES;
                stripes.entry(stripe_of(&chunk)).or_default().extend(is_whole.then_some((chain, chunk)));
            }
        }
        stripes.retain(|_, fragments| {
            let own = fragments.pop_if(|(chain, _)| *chain == self.task.chain);
            own.is_none_or(|(_, own)| fragments.iter().any(|(_, other)| other.len > own.len))
        });
        Ok((stripes, last))
    }

    /// Rebuilds one fragment. Returns its layer if that is impossible.
    async fn stripe(self, (data, stripe): StripeKey, fragments: Fragments) -> Result<Option<Ino>, Error> {
        let key = ChunkKey { ino: data, index: self.code.chunk_of(stripe, self.task.position.into()) };
        let bytes = fragments
            .first()
            .filter(|_| fragments.len() >= self.code.data.into())
            .map_or(0, |(_, chunk)| chunk.len);
        let work = async {
            let Some(fragment) = self.decode(key, fragments).await? else { return Ok(Some(data)) };
            let (layer, writes) =
                ((data, FileLayout::default()), fragment_writes(self.task.chain, key, fragment));
            let map = self.copier.files.rpc.map();
            let is_read =
                map.group(self.task.group).is_some_and(|group| group.chains.contains(&self.task.chain));
            // Rule 3.
            for batch in writes.chunks(if is_read { 1 } else { writes.len() }) {
                self.copier.write(layer, batch.to_vec()).await?;
            }
            Ok(None)
        };
        self.copier.paced(bytes.into(), work).await
    }

    /// The parts of the fragment with this key, unless too few intact ones are left (rule 1).
    async fn decode(&self, key: ChunkKey, mut candidates: Fragments) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let (rpc, k) = (&self.copier.files.rpc, usize::from(self.code.data));
        let (mut sources, mut failure): (Vec<Source>, _) = (Vec::new(), None);
        while sources.len() < k {
            if sources.len() + candidates.len() < k {
                return failure.map_or(Ok(None), Err);
            }
            let reads: Vec<_> =
                candidates.drain(..k - sources.len()).map(|(chain, chunk)| self.read(chain, chunk)).collect();
            for read in join_all(reads).await {
                match read {
                    Ok(source) => sources.extend(source),
                    Err(error) => failure = Some(error),
                }
            }
        }
        let (code, position) = (self.code, self.task.position.into());
        let decode = move || {
            let fragments: Vec<_> =
                sources.iter().map(|source| (code.fragment_of(source.index).1, &source.parts[..])).collect();
            sources[0].header.rebuild(&fragments, position)
        };
        let fragment = rpc.compute(decode).await?;
        Ok(fragment
            .inspect_err(|error| tracing::error!(chunk = %key, %error, "cannot rebuild a fragment"))
            .ok())
    }

    /// A fragment, unless it is damaged.
    async fn read(
        &self,
        chain: ChainId,
        ChunkSummary { key, len, .. }: ChunkSummary,
    ) -> Result<Option<Source>, Error> {
        let rpc = &self.copier.files.rpc;
        if !rpc.map().is_served(chain) {
            return Err(unavailable(format!("chain {chain} has no serving replica")));
        }
        let parts = match rpc.read_fragment(chain, key, len).await {
            Err(Error::Corrupt { .. } | Error::Lost { .. }) => return Ok(None),
            parts => parts?,
        };
        let check =
            move || Header::of_fragment(key, &parts).map(|header| Source { header, index: key.index, parts });
        let source = rpc.compute(check).await?;
        Ok(source
            .inspect_err(
                |error| tracing::warn!(chunk = %key, %chain, %error, "a rebuild skips a bad fragment"),
            )
            .ok())
    }
}

/// An intact fragment.
struct Source {
    header: Header,
    /// The index of its chunk.
    index: u64,
    parts: Vec<Bytes>,
}

fn finished(done: Result<Result<Option<Ino>, Error>, tokio::task::JoinError>) -> Result<Option<Ino>, Error> {
    done.map_err(|_| Error::Stopping)?
}

/// The error of a rebuild that does not wait for a brick. The leader repeats the job.
fn unavailable(last: String) -> Error {
    Error::Deadline { what: "the chains of a placement group".to_owned(), waited_ms: 0, last }
}
