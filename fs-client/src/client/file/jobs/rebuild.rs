//! Decodes the fragments of one position of a placement group that a chain lacks, and writes them to that chain. It finds
//! the stripes in the listings of the other chains.
//!
//! 1. The worker writes every block that [`Sources`] can decode, and leaves holes for the others
//!    (`rebuild_leaves_out_only_the_undecodable_blocks`, `wrong_decode_is_never_committed`).
//! 2. It skips the fragments that an earlier attempt has completed. They count only if their brick has not restarted
//!    between the listing and the last commit (`rebuild_continues_an_earlier_attempt`).
//! 3. The worker asks for a rebuild of each other chain that lacks blocks of a stripe that it has completed. That stripe
//!    is not visited again, so two chains never keep asking for each other (`rebuild_reports_other_incomplete_chains`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use erasure::{Fragment, Restored, Sources};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::brick::{ChunkSummary, WriteOp};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::coded::{Code, FRAGMENT_CHUNK_BYTES};
use wire::durability::{Holders, Verdict};
use wire::id::{ChainId, Ino};
use wire::job::{JobOutcome, MAX_UNDECODABLE, RebuildTask};
use wire::layout::FileLayout;
use wire::meta::ClusterRequest;
use wire::version::Added;

use super::Copier;
use crate::client::rpc::{Change, Urgency};
use crate::error::Error;

/// The chunks of each chain that are listed at a time.
const PAGE: u32 = 1024;
/// The stripes in progress. Each holds k pieces.
const MAX_STRIPES: usize = 4;

/// A layer's data number, and the number of one of its stripes.
type StripeKey = (Ino, u64);

/// The listed fragments of a stripe.
struct Fragments {
    /// The one on the chain that is being filled.
    own: Option<ChunkSummary>,
    /// The others, each with its chain.
    others: Vec<(ChainId, ChunkSummary)>,
    /// The other chains that were listed.
    listed: Arc<[ChainId]>,
}

impl Fragments {
    fn longest(&self) -> u32 {
        self.others.iter().map(|(_, chunk)| chunk.len).max().unwrap_or(0)
    }

    /// The other chains whose fragment is absent, is short or has a hole.
    fn incomplete(&self) -> Vec<ChainId> {
        let whole = self.others.iter().filter(|(_, chunk)| chunk.allocated_bytes == self.longest());
        let whole = Vec::from_iter(whole.map(|(chain, _)| *chain));
        self.listed.iter().copied().filter(|chain| !whole.contains(chain)).collect()
    }
}

/// A rebuild in progress.
#[derive(Clone)]
struct Rebuild {
    copier: Arc<Copier>,
    task: RebuildTask,
    code: Code,
    /// The other chains for which it has asked for a rebuild.
    reported: Arc<Mutex<BTreeSet<ChainId>>>,
}

impl Copier {
    pub(super) async fn rebuild(self: &Arc<Self>, task: RebuildTask) -> Result<JobOutcome, Error> {
        let rpc = &self.files.rpc;
        let code = rpc.map().pool(task.group.pool()).and_then(|pool| pool.redundancy.code());
        let code = code.filter(|code| code.is_valid() && usize::from(task.position) < code.width());
        let code = code.ok_or_else(|| Error::unexpected("the namespace", "a position in a coded pool"))?;
        let rebuild = Rebuild { copier: self.clone(), task, code, reported: Arc::default() };
        let mut retry = rpc.retry();
        loop {
            let (seen, begun) = (rpc.map().epoch, Instant::now());
            let holders = rebuild.holders()?;
            let undecodable = rebuild.pass().await?;
            let commits = rpc.commit(std::slice::from_ref(&holders), Urgency::Now, &mut rpc.retry()).await;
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
            // A listing moves no data, but waits during a pause.
            self.copier.files.jobs.limit.passed(0).await;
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

    /// The next stripes in which the new chain lacks blocks, and the last stripe of the page unless the listings end.
    async fn page(
        &self,
        after: Option<StripeKey>,
    ) -> Result<(BTreeMap<StripeKey, Fragments>, Option<StripeKey>), Error> {
        let (rpc, code, mut chains) = (&self.copier.files.rpc, self.code, self.sources()?);
        let listed: Arc<[ChainId]> = chains.as_slice().into();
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
                let fragments = (stripes.entry(stripe_of(&chunk))).or_insert_with(|| Fragments {
                    own: None,
                    others: Vec::new(),
                    listed: listed.clone(),
                });
                match chunk.len {
                    ..=FRAGMENT_CHUNK_BYTES if chain == self.task.chain => fragments.own = Some(chunk),
                    ..=FRAGMENT_CHUNK_BYTES => fragments.others.push((chain, chunk)),
                    _ => {}
                }
            }
        }
        stripes.retain(|_, fragments| {
            fragments.own.is_none_or(|own| own.allocated_bytes < own.len.max(fragments.longest()))
        });
        Ok((stripes, last))
    }

    /// Rebuilds one fragment. Returns its layer if it stays incomplete.
    async fn stripe(self, (data, stripe): StripeKey, fragments: Fragments) -> Result<Option<Ino>, Error> {
        if fragments.others.len() < self.code.data.into() {
            return Ok(Some(data));
        }
        let key = ChunkKey { ino: data, index: self.code.chunk_of(stripe, self.task.position.into()) };
        let bytes = fragments.longest();
        let others = fragments.incomplete();
        let work = async {
            let Some(restored) = self.decode(key, fragments).await? else { return Ok(Some(data)) };
            let incomplete = (!restored.is_complete).then_some(data);
            if restored.is_complete && !restored.new.is_empty() {
                self.report_incomplete(others).await;
            }
            self.write(key, restored).await?;
            Ok(incomplete)
        };
        self.copier.paced(bytes.into(), work).await
    }

    /// Asks the leader for a rebuild of other chains (rule 4).
    async fn report_incomplete(&self, mut chains: Vec<ChainId>) {
        let rpc = &self.copier.files.rpc;
        chains.retain(|chain| self.reported.lock().insert(*chain));
        for chain in chains {
            if let Err(error) =
                rpc.cluster_once(ClusterRequest::RefillChain(Added(chain)), rpc.deadline()).await
            {
                tracing::warn!(%chain, %error, "could not ask for a rebuild; `brickyard check --repair` starts one");
                self.reported.lock().remove(&chain);
            }
        }
    }

    /// Writes the new blocks of a fragment.
    async fn write(&self, key: ChunkKey, restored: Restored) -> Result<(), Error> {
        if restored.new.is_empty() {
            return Ok(());
        }
        let bytes = Bytes::from(restored.bytes);
        let mut writes = Vec::new();
        for range in restored.new {
            for start in range.clone().step_by(MAX_IO_BYTES as usize) {
                let part = bytes.slice(start..range.end.min(start + MAX_IO_BYTES as usize));
                let write = Change::new(key.index, WriteOp::Write { offset: start as u32 }, part);
                writes.push(Change { chain: Some(self.task.chain), ..write });
            }
        }
        self.copier.write((key.ino, FileLayout::default()), writes).await
    }

    /// What the other fragments add to the one with this key, unless the result differs from its hash.
    async fn decode(&self, key: ChunkKey, fragments: Fragments) -> Result<Option<Restored>, Error> {
        let sources = self.read_sources(fragments.others).await?;
        let own = match fragments.own {
            Some(chunk) => self.read(self.task.chain, chunk).await?,
            None => Fragment::new(key, Vec::new(), |_| false),
        };
        let restored = self.copier.files.rpc.compute(move || sources.restore(&own)).await?;
        Ok(restored
            .inspect_err(|error| tracing::error!(chunk = %key, %error, "cannot rebuild a fragment"))
            .ok())
    }

    /// Reads fragments until each block has k sources, or none is left.
    async fn read_sources(&self, mut candidates: Vec<(ChainId, ChunkSummary)>) -> Result<Sources, Error> {
        // A hash confirms only a whole fragment, so those come first.
        candidates.sort_by_key(|(_, chunk)| std::cmp::Reverse(chunk.allocated_bytes));
        let mut sources = Sources::new(self.code);
        let mut failure = None;
        while let count @ 1.. = sources.lacking().min(candidates.len()) {
            let batch: Vec<_> = candidates.drain(..count).collect();
            let reads: Vec<_> = batch.iter().map(|(chain, chunk)| self.read(*chain, *chunk)).collect();
            for (read, (chain, chunk)) in join_all(reads).await.into_iter().zip(batch) {
                match read {
                    Ok(fragment) => {
                        let add = move || {
                            if let Err(error) = sources.add(fragment) {
                                tracing::warn!(chunk = %chunk.key, %chain, %error, "a rebuild skips a bad fragment");
                            }
                            sources
                        };
                        sources = self.copier.files.rpc.compute(add).await?;
                    }
                    Err(Error::Corrupt { .. } | Error::Lost { .. }) => {}
                    Err(error) => failure = Some(error),
                }
            }
        }
        failure.filter(|_| sources.lacking() > 0).map_or(Ok(sources), Err)
    }

    async fn read(&self, chain: ChainId, chunk: ChunkSummary) -> Result<Fragment, Error> {
        let rpc = &self.copier.files.rpc;
        if !rpc.map().is_served(chain) {
            return Err(unavailable(format!("chain {chain} has no serving replica")));
        }
        rpc.read_intact(chain, chunk).await
    }
}

fn finished(done: Result<Result<Option<Ino>, Error>, tokio::task::JoinError>) -> Result<Option<Ino>, Error> {
    done.map_err(|_| Error::Stopping)?
}

/// The error of a rebuild that does not wait for a brick. The leader repeats the job.
fn unavailable(last: String) -> Error {
    Error::Deadline { what: "the chains of a placement group".to_owned(), waited_ms: 0, last }
}
