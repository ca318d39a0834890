//! Fetches the paths of the files that have chunks here, so that `salvage` can name them. The hint of a file with
//! [layers](wire::layer) also lists those.
//!
//! Period: new files every `names_pause`, and all files every `names_period`, which picks up renames. The first full
//! round starts after at most [`FIRST_ROUND`], for files that the last incarnation missed. Budget: one page at a time.
//!
//! 1. A failure ends the round and affects nothing else.
//! 2. The next round asks again for the paths that the namespace did not return
//!    (`what_was_not_answered_is_asked_again`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use store::{PathRewrite, hint_with_layers};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{ClusterReply, ClusterRequest, MAX_PATHS};
use wire::status::Status;
use wire::version::{Added, LAYERS};

use super::Repair;

/// Longest wait for the first round.
const FIRST_ROUND: Duration = Duration::from_secs(600);
/// Files asked for at a time.
const PAGE: usize = 256;
/// Pause after a page of a round.
const PAUSE: Duration = Duration::from_millis(50);

/// Runs until `stop`.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let mut next_round = Instant::now() + repair.names_period.min(FIRST_ROUND);
    let mut came = Vec::new();
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(repair.names_pause) => {}
        }
        let is_round = Instant::now() >= next_round;
        let done = async {
            newcomers(&repair, &mut came).await?;
            if is_round { round(&repair).await } else { Ok(()) }
        };
        let done = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            done = done => done,
        };
        if let Err(status) = done {
            tracing::debug!(brick = %repair.cluster.id, %status, "could not record file paths for salvage");
            next_round = next_round.max(Instant::now() + repair.names_period.min(FIRST_ROUND));
        } else if is_round {
            next_round = Instant::now() + repair.names_period;
        }
    }
}

/// Stores the paths of new files. `came` holds the files whose paths are not stored yet.
async fn newcomers(repair: &Repair, came: &mut Vec<Ino>) -> Result<(), Status> {
    loop {
        if came.is_empty() {
            *came = repair.disk.store.new_inodes(PAGE);
        }
        if came.is_empty() {
            return Ok(());
        }
        let names = ask(repair, came.clone()).await?;
        repair.disk.run(move |store| store.record_paths(&names)).await?;
        came.clear();
    }
}

/// Replaces all stored paths.
async fn round(repair: &Repair) -> Result<(), Status> {
    let begun = Instant::now();
    repair.disk.run(|store| store.rewrite_paths(PathRewrite::Begin)).await?;
    let (mut after, mut last, mut noted) = (None, None, 0);
    loop {
        let (page, end) = repair.disk.run(move |store| store.list(None, after, PAGE)).await?;
        after = page.last().map(|(key, _)| *key).or(after);
        let mut inodes: Vec<Ino> = page.iter().map(|(key, _)| key.ino).collect();
        inodes.dedup();
        inodes.retain(|ino| last != Some(*ino));
        last = after.map(|key| key.ino);
        let names = ask(repair, inodes).await?;
        noted += names.len();
        repair.disk.run(move |store| store.rewrite_paths(PathRewrite::Add(&names))).await?;
        if end {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    repair.disk.run(|store| store.rewrite_paths(PathRewrite::End)).await?;
    let took_s = begun.elapsed().as_secs();
    tracing::debug!(brick = %repair.cluster.id, names = noted, took_s, "recorded the paths of all files");
    Ok(())
}

/// The hints of those files that have a path.
async fn ask(repair: &Repair, inodes: Vec<Ino>) -> Result<Vec<(Ino, Bytes)>, Status> {
    let mut hints = ask_paths(repair, inodes).await?;
    let mut done = if repair.cluster.map().version() < LAYERS { hints.len() } else { 0 };
    while done < hints.len() {
        let asked = hints[done..].iter().take(PAGE).map(|(ino, _)| *ino).collect();
        let files = match repair.cluster.namespace.ask(ClusterRequest::LayeredFiles(Added(asked))).await {
            Ok(ClusterReply::LayeredFiles(Added(files))) if !files.is_empty() => files,
            Ok(_) => return Err(Status::Malformed),
            Err(error) => return Err(error.status().unwrap_or(Status::Busy)),
        };
        for ((_, hint), file) in hints[done..].iter_mut().zip(&files) {
            if let Some(file) = file {
                *hint = hint_with_layers(hint, file);
            }
        }
        done += files.len();
    }
    Ok(hints)
}

/// The paths of those files that have one.
async fn ask_paths(repair: &Repair, mut inodes: Vec<Ino>) -> Result<Vec<(Ino, Bytes)>, Status> {
    let mut names = Vec::with_capacity(inodes.len());
    while !inodes.is_empty() {
        let asked = inodes[..inodes.len().min(MAX_PATHS)].to_vec();
        let reply = repair.cluster.namespace.ask(ClusterRequest::Paths(asked)).await;
        let paths = match reply {
            Ok(ClusterReply::Paths(paths)) if (1..=inodes.len()).contains(&paths.len()) => paths,
            Ok(_) => return Err(Status::Malformed),
            Err(error) => return Err(error.status().unwrap_or(Status::Busy)),
        };
        let told = inodes.drain(..paths.len());
        names.extend(told.zip(paths).filter_map(|(ino, path)| Some((ino, path?))));
    }
    Ok(names)
}
