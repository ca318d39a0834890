//! Proposes the scheduled snapshots that are due (`leader_follows_the_schedule`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::Instant;
use tracing::warn;
use wire::id::Ino;
use wire::meta::FsReply;
use wire::meta::volume::{MAX_VOLUMES, VolumeReply};
use wire::version::Added;

use crate::command::snapshots::SnapshotOp;
use crate::command::{Op, Outcome};
use crate::context::stop::Stop;
use crate::error::Error;
use crate::snapshots::Snapshots;
use crate::snapshots::replicated::schedules::due;
use crate::store::volumes::volumes;

/// The most volumes that are paused at a time.
const PAUSES_AT_ONCE: usize = 4;
/// The wait after a failed attempt. It keeps a volume with slow writers from being paused all the time.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Runs until the leader term ends.
pub async fn run(snapshots: Arc<Snapshots>, mut stop: Stop) {
    let mut failed = HashMap::new();
    while snapshots.ctx.sweep(&mut stop, pass(&snapshots, &mut failed)).await {}
}

/// `failed` has the time of each volume's last failure.
async fn pass(snapshots: &Arc<Snapshots>, failed: &mut HashMap<Ino, Instant>) -> Result<(), Error> {
    failed.retain(|_, at| at.elapsed() < RETRY_AFTER);
    let (now, mut attempts) = (snapshots.ctx.read_clock().time, Vec::new());
    for (root, volume) in volumes(&*snapshots.ctx.db, Ino(0), MAX_VOLUMES)? {
        if !failed.contains_key(&root) && due(&volume, now).next().is_some() {
            attempts.push(take(snapshots.clone(), root));
        }
    }
    let mut attempts = stream::iter(attempts).buffer_unordered(PAUSES_AT_ONCE);
    while let Some(attempt) = attempts.next().await {
        if let Err((volume, reason)) = attempt {
            warn!(%volume, %reason, "could not take a scheduled snapshot; retrying in a minute");
            failed.insert(volume, Instant::now());
        }
    }
    Ok(())
}

/// Returns the volume and the reason if the attempt fails.
async fn take(snapshots: Arc<Snapshots>, volume: Ino) -> Result<(), (Ino, String)> {
    let op = Op::Snapshots(Added(SnapshotOp::TakeDue(volume)));
    match snapshots.coherence.propose_when_quiet(volume, None, op).await {
        Ok(Outcome::Fs(FsReply::Volume(Added(reply)))) => match *reply {
            VolumeReply::Rejected(rejection) => Err((volume, rejection.to_string())),
            _ => Ok(()),
        },
        Ok(_) => Ok(()),
        Err(status) => Err((volume, status.to_string())),
    }
}
