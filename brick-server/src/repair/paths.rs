//! Fetches the paths of the files that have chunks here, so that `salvage` can name them. The hint of a file with
//! [layers](wire::layer) also lists those.
//!
//! Period: new files every `names_pause`. A round over all files picks up renames, and is followed by a pause of
//! `names_period`. The first starts after at most [`FIRST_ROUND`], for files that the last incarnation missed. Budget: a
//! round covers [`ROUND_PAGE`] chunks every `names_pause`, which is a week for a full disk of 18 TB.
//!
//! 1. A round resumes at its position after a failure or a restart (`round_of_paths_resumes_after_a_restart`).
//! 2. The next round asks again for the paths that the namespace did not return
//!    (`what_was_not_answered_is_asked_again`).
//! 3. The layer of a conversion gets its path only after its last write. In a cluster with pools, the brick therefore asks
//!    twice for a new data number without a path.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use store::state::positions::{self, HintsPosition};
use store::{PathRewrite, hint_with_layers};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::chunk::ChunkKey;
use wire::id::Ino;
use wire::layer::LayeredFile;
use wire::meta::{ClusterReply, ClusterRequest, MAX_PATHS};
use wire::rate_limit::BackgroundRate;
use wire::status::Status;
use wire::version::Added;

use super::Repair;

/// Longest wait for the first round.
const FIRST_ROUND: Duration = Duration::from_secs(600);
/// Files asked for at a time.
const PAGE: usize = 256;
/// The chunks of one step of a round.
const ROUND_PAGE: usize = 100;

/// Runs until `stop`.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let mut next_round = Instant::now() + repair.names_period.min(FIRST_ROUND);
    let (mut came, mut nameless) = (Vec::new(), Vec::new());
    let mut after = resume(&repair).await;
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(repair.names_pause) => {}
        }
        let is_paused = *repair.cluster.map().background == BackgroundRate::Paused;
        let is_round = (after.is_some() || Instant::now() >= next_round) && !is_paused;
        let done = async {
            newcomers(&repair, &mut came, &mut nameless).await?;
            if is_round {
                after = round_step(&repair, after).await?;
            }
            Ok::<(), Status>(())
        };
        let done = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            done = done => done,
        };
        if let Err(status) = done {
            tracing::debug!(brick = %repair.cluster.id, %status, "could not record file paths for salvage");
            next_round = next_round.max(Instant::now() + repair.names_period.min(FIRST_ROUND));
        } else if is_round && after.is_none() {
            next_round = Instant::now() + repair.names_period;
        }
    }
}

/// Stores the paths of new files. `came` holds the files whose paths are not stored yet, and `nameless` those of rule 3.
async fn newcomers(repair: &Repair, came: &mut Vec<Ino>, nameless: &mut Vec<Ino>) -> Result<(), Status> {
    if !nameless.is_empty() {
        let names = ask(repair, nameless.clone()).await?;
        repair.disk.run(move |store| store.record_paths(&names)).await?;
        nameless.clear();
    }
    loop {
        if came.is_empty() {
            *came = repair.disk.store.new_inodes(PAGE);
        }
        if came.is_empty() {
            return Ok(());
        }
        let names = ask(repair, came.clone()).await?;
        if repair.cluster.map().has_pools() {
            nameless.extend(came.iter().filter(|ino| names.iter().all(|(named, _)| named != *ino)));
        }
        repair.disk.run(move |store| store.record_paths(&names)).await?;
        came.clear();
    }
}

/// Continues the round of an earlier incarnation, and returns its position.
async fn resume(repair: &Repair) -> Option<ChunkKey> {
    let after = repair.disk.in_directory(|dir| Ok(HintsPosition::of_rewrite(dir))).await.ok()??;
    repair.disk.run(|store| store.rewrite_paths(PathRewrite::Resume)).await.ok().map(|()| after)
}

/// Fetches the paths of the chunks that follow `after`. Returns the next position, or `None` when the round has replaced all
/// stored paths.
async fn round_step(repair: &Repair, after: Option<ChunkKey>) -> Result<Option<ChunkKey>, Status> {
    if after.is_none() {
        repair.disk.run(|store| store.rewrite_paths(PathRewrite::Begin)).await?;
    }
    let (page, end) = repair.disk.run(move |store| store.list(None, after, ROUND_PAGE)).await?;
    let mut inodes: Vec<Ino> = page.iter().map(|(key, _)| key.ino).collect();
    inodes.dedup();
    let names = ask(repair, inodes).await?;
    repair.disk.run(move |store| store.rewrite_paths(PathRewrite::Add(&names))).await?;
    // The other chunks of the last file have the same path.
    let next = page.last().filter(|_| !end).map(|(key, _)| ChunkKey { index: u64::MAX, ..*key });
    if let Err(error) = repair.disk.in_directory(move |dir| positions::write(dir, &HintsPosition(next))).await
    {
        tracing::debug!(brick = %repair.cluster.id, %error, "could not save the position of the round of paths");
    }
    if next.is_none() {
        repair.disk.run(|store| store.rewrite_paths(PathRewrite::End)).await?;
        tracing::debug!(brick = %repair.cluster.id, "recorded the paths of all files");
    }
    Ok(next)
}

/// The hints of those data numbers that are the first layer of a file with a path.
async fn ask(repair: &Repair, numbers: Vec<Ino>) -> Result<Vec<(Ino, Bytes)>, Status> {
    let files = ask_files(repair, &numbers).await?;
    let mut firsts: Vec<(Ino, Option<LayeredFile>)> = numbers.into_iter().zip(files).collect();
    firsts.retain(|(data, file)| {
        file.as_ref().is_none_or(|file| file.layers.first().is_some_and(|first| first.data == *data))
    });
    let inodes: Vec<Ino> =
        firsts.iter().map(|(data, file)| file.as_ref().map_or(*data, |file| file.ino)).collect();
    let paths = ask_paths(repair, &inodes).await?;
    let hints = firsts.into_iter().zip(paths).filter_map(|((data, file), path)| match file {
        Some(file) => Some((data, hint_with_layers(&path?, &file))),
        None => Some((data, path?)),
    });
    Ok(hints.collect())
}

/// For each data number, the layered file that it belongs to.
async fn ask_files(repair: &Repair, numbers: &[Ino]) -> Result<Vec<Option<LayeredFile>>, Status> {
    let mut all = Vec::with_capacity(numbers.len());
    while all.len() < numbers.len() {
        let asked = numbers[all.len()..].iter().take(PAGE).copied().collect();
        match repair.cluster.namespace.ask(ClusterRequest::LayeredFiles(Added(asked))).await {
            Ok(ClusterReply::LayeredFiles(Added(files))) if !files.is_empty() => all.extend(files),
            Ok(_) => return Err(Status::Malformed),
            Err(error) => return Err(error.status().unwrap_or(Status::Busy)),
        }
    }
    Ok(all)
}

/// The path of each inode, if it has one.
async fn ask_paths(repair: &Repair, inodes: &[Ino]) -> Result<Vec<Option<Bytes>>, Status> {
    let mut all = Vec::with_capacity(inodes.len());
    while all.len() < inodes.len() {
        let asked: Vec<Ino> = inodes[all.len()..].iter().take(MAX_PATHS).copied().collect();
        let count = asked.len();
        match repair.cluster.namespace.ask(ClusterRequest::Paths(asked)).await {
            Ok(ClusterReply::Paths(paths)) if (1..=count).contains(&paths.len()) => all.extend(paths),
            Ok(_) => return Err(Status::Malformed),
            Err(error) => return Err(error.status().unwrap_or(Status::Busy)),
        }
    }
    Ok(all)
}
