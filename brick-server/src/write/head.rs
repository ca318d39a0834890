//! A write at the head of a chain.
//!
//! The head *prepares* the write, which covers every step that can fail. The other replicas apply it. Only then does
//! the head *publish* it. A rejected write therefore leaves no trace on the head.
//!
//! | The replicas | The head | Result |
//! |---|---|---|
//! | all apply it | prepared | published and acknowledged |
//! | some are behind | prepared | published; they get the head's copy; acknowledged |
//! | all reject it | | dropped; the client gets the error |
//! | some reject it | | dropped and undone on the others; the client gets the error |
//! | a result is unknown | | dropped and reconciled in the background; the client retries |
//! | all apply it | fenced, or the session has ended | dropped and undone |
//! | all apply it | failed | the head fetches the chunk from a replica |

use bytes::Bytes;
use store::Header;
use wire::brick::{Below, BrickReply, BrickRequest, ChainRef, WriteOp, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey};
use wire::id::{BootId, BrickId, CallSeq, ChunkVersion, MapEpoch};
use wire::status::Status;
use wire::version::Added;

use super::apply::{Publication, check_range, prepare_with_repair, publish, range_of};
use super::forward::{Ack, forward_all, rejection};
use super::pipeline::Pipelined;
use super::replies::Reply;
use super::{Writes, clone, inherit};
use crate::cluster::ChainView;
use crate::cluster::grants::Admission;
use crate::cluster::rules::Access;
use crate::disk::version_of;
use crate::read::layers::inherited_bytes;
use crate::resync::pull::pull;
use crate::resync::reconcile::reconcile_all;

/// A client's write.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// The session and request number.
    pub writer: WriterId,
    /// The session waits for no request below this number.
    pub answered_below: CallSeq,
    /// The change.
    pub change: WriteOp,
    /// What lies below the chunk.
    pub below: &'a Below,
    /// The least length of the chunk, unless it has lost data.
    pub follows: u32,
    /// The replicas that already have the payload.
    pub fed: Option<&'a Pipelined>,
    /// The result of the check of its grants.
    pub admission: &'a Admission,
}

/// Executes a change on all replicas.
pub async fn write(
    writes: &Writes,
    map: MapEpoch,
    mut request: Request<'_>,
    mut payload: Bytes,
) -> Result<BrickReply, Status> {
    let Request { chain, key, writer, change, .. } = request;
    check_range(key, &change, &payload)?;
    writes.cluster.admit(map, chain, Access::Write).await?;
    if let WriteOp::Overlay(Added(overlay)) = change
        && let Some(whole) =
            Box::pin(inherit::complete(&writes.reads, map, &request, overlay, &payload)).await?
    {
        check_range(key, &change, &whole)?;
        request.admission.confirm(&writes.cluster)?;
        // The replicas may have the client's payload already.
        (payload, request.fed) = (whole, None);
    }
    writes.cluster.throttle().await?;
    let _locks = clone::lock_chunks(&writes.disk, key, change).await?;
    // This comes before the session check, so a write of an ended session is either rejected or known to be in flight.
    let _in_flight = writes.reads.in_flight.begin(chain.id, writer.session);
    let view = writes.cluster.admit_now(chain, Access::Write)?;
    view.check_session(writer.session)?;
    let mut unfinished = Unfinished { writes, request, over: false };
    let done = carry_out(writes, &view, request, payload).await;
    unfinished.over = true;
    done
}

/// Records the chunk as divergent if the request is cancelled before it is finished.
struct Unfinished<'a> {
    writes: &'a Writes,
    request: Request<'a>,
    over: bool,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if !self.over {
            let Request { chain, key, writer, .. } = self.request;
            self.writes.reads.divergent.add(key, chain.id, writer.session);
        }
    }
}

/// Rejects a late duplicate of a request whose reply the client already has.
fn check_wanted(writes: &Writes, request: &Request<'_>) -> Result<(), Status> {
    let wanted = writes.replies.lock().is_wanted(request.writer, request.answered_below);
    if wanted { Ok(()) } else { Err(Status::Malformed) }
}

/// Whether a change would change nothing.
fn changes_nothing(change: &WriteOp, header: Option<&Header>) -> bool {
    matches!(*change, WriteOp::Punch { offset, len } if len == 0 || header.is_none_or(|h| offset >= h.len))
}

/// The result of a write.
struct Done {
    version: ChunkVersion,
    allocated_delta_bytes: i64,
    /// The other replicas that have it.
    members: Vec<(BrickId, BootId)>,
    /// The payload's size, for the metrics.
    bytes: usize,
}

async fn carry_out(
    writes: &Writes,
    view: &ChainView,
    request: Request<'_>,
    payload: Bytes,
) -> Result<BrickReply, Status> {
    let Request { chain, key, writer, change, .. } = request;
    check_wanted(writes, &request)?;
    let known = writes.replies.lock().find(key, writer, chain.epoch);
    if let Some(answer) = known {
        if answer.epoch == chain.epoch && !answer.members.is_empty() {
            return Ok(reply(answer));
        }
        // The write was applied in another epoch or under another head, and perhaps not by all replicas.
        let members = reconcile_all(&writes.resync, view, key).await?;
        let Reply { version, allocated_delta_bytes, .. } = answer;
        return Ok(finish(writes, &request, Done { version, allocated_delta_bytes, members, bytes: 0 }));
    }
    let header = writes.disk.chunk_before(key, change, payload.len()).await?;
    let base = version_of(header.as_ref());
    if let Some(header) = header.filter(|h| h.writer == Some(writer)) {
        // The write was applied before, but perhaps not by all replicas.
        let members = reconcile_all(&writes.resync, view, key).await?;
        return Ok(finish(writes, &request, Done::of(&header, members, 0)));
    }
    if header.map_or(0, |header| header.len) < request.follows {
        return Err(Status::DataLost(Added(())));
    }
    if changes_nothing(&change, header.as_ref()) {
        // The reply is recorded too, because a duplicate could find data to remove.
        return Ok(finish(
            writes,
            &request,
            Done { version: base, allocated_delta_bytes: 0, members: Vec::new(), bytes: 0 },
        ));
    }
    let inherited = match change {
        WriteOp::Overlay(Added(overlay)) => {
            inherited_bytes(&writes.disk, key, overlay.blocks(), request.below).await?
        }
        _ => 0,
    };
    let mut done = carry_out_at(writes, view, request, header, payload).await?;
    done.allocated_delta_bytes -= i64::from(inherited);
    Ok(finish(writes, &request, done))
}

/// Applies a new write on all replicas. `header` is the head's copy.
async fn carry_out_at(
    writes: &Writes,
    view: &ChainView,
    request: Request<'_>,
    header: Option<Header>,
    payload: Bytes,
) -> Result<Done, Status> {
    let Request { chain, key, writer, change, .. } = request;
    let base = version_of(header.as_ref());
    let to = writes.resync.tombstones.lock().next_version(base);
    let forward =
        |fed| BrickRequest::Forward { chain: view.chain, key, writer, base, to, change, pipelined: fed };
    let bytes = payload.len();
    let forwarded = match change.source() {
        Some(from) => clone::source_stamp(&writes.disk, chain.id, from).await?.ok_or(Status::Malformed)?,
        None => payload.clone(),
    };
    let others = view.others(writes.cluster.id)?;
    let (prepared, acks) =
        if bytes >= writes.cut_through_bytes && writes.disk.store.has_space(4 * bytes as u64) {
            tokio::join!(
                prepare_with_repair(writes, view, key, base, change, &payload),
                forward_all(&writes.cluster, view, &others, &forward, request.fed, &forwarded),
            )
        } else {
            let prepared = prepare_with_repair(writes, view, key, base, change, &payload).await?;
            let acks = forward_all(&writes.cluster, view, &others, &forward, request.fed, &forwarded).await;
            (Ok(prepared), acks)
        };
    // A syncing replica may miss the write. Its resync then needs another pass.
    let mut missed = Vec::new();
    let syncing: Vec<BrickId> = view.chain()?.syncing().collect();
    let acks: Vec<_> = acks
        .into_iter()
        .filter(|(replica, ack)| {
            let may = !ack.is_taken() && syncing.contains(replica);
            let missed_here = may.then(|| writes.resync.passes.miss(chain, *replica)).flatten();
            let stays = missed_here.is_none();
            missed.extend(missed_here);
            stays
        })
        .collect();
    if !acks.iter().all(|(_, ack)| ack.is_taken()) {
        let status = rejection(&acks);
        return Err(undo(writes, view, &request, &acks, status).await);
    }
    // The replicas may have been slow. The session may have ended meanwhile, or this brick may be fenced.
    if let Err(status) =
        writes.cluster.admit_now(chain, Access::Write).and_then(|now| now.check_session(writer.session))
    {
        return Err(undo(writes, view, &request, &acks, status).await);
    }
    let prepared = match prepared {
        Ok(prepared) => prepared,
        Err(status) => return take_over(writes, view, &request, to, &acks, status).await,
    };
    let publication =
        Publication { chain, key, writer, before: header, to, change, bytes: range_of(&change, &payload) };
    let header = match publish(writes, prepared, publication).await {
        Ok(header) => header,
        Err(status) => {
            writes.reads.divergent.add(key, chain.id, writer.session);
            return Err(status);
        }
    };
    let (header, members) = complete(writes, view, &request, header, acks).await?;
    drop(missed);
    Ok(Done::of(&header, members, bytes))
}

impl Done {
    fn of(header: &Header, members: Vec<(BrickId, BootId)>, bytes: usize) -> Done {
        let allocated_delta_bytes = i64::from(header.delta_blocks) * i64::from(BLOCK_BYTES);
        Done { version: header.version, allocated_delta_bytes, members, bytes }
    }
}

fn reply(answer: Reply) -> BrickReply {
    BrickReply::Written {
        version: answer.version,
        allocated_delta_bytes: answer.allocated_delta_bytes,
        replicas: answer.members,
    }
}

fn finish(writes: &Writes, request: &Request<'_>, done: Done) -> BrickReply {
    let Done { version, allocated_delta_bytes, members, bytes } = done;
    let members = [(writes.cluster.id, writes.cluster.boot)].into_iter().chain(members).collect();
    let answer = Reply { epoch: request.chain.epoch, version, allocated_delta_bytes, members };
    writes.replies.lock().record(request.key, request.writer, answer.clone());
    writes.metrics.changes.add(1);
    writes.metrics.change_bytes.add(bytes as u64);
    reply(answer)
}

/// Undoes an unpublished write on the replicas, now or in the background. Returns the status for the client. That is
/// final only if no replica can show the write any more, even as the next head.
async fn undo(
    writes: &Writes,
    view: &ChainView,
    request: &Request<'_>,
    acks: &[(BrickId, Ack)],
    status: Status,
) -> Status {
    let untouched = |ack: &Ack| matches!(ack, Ack::Refused(_));
    if acks.iter().all(|(_, ack)| untouched(ack)) {
        return status;
    }
    let in_doubt = acks.iter().any(|(_, ack)| matches!(ack, Ack::Unknown));
    // This comes first, because the request may be cancelled during the reconciliation.
    writes.reads.divergent.add(request.key, view.chain.id, request.writer.session);
    if !in_doubt && reconcile_all(&writes.resync, view, request.key).await.is_ok() {
        return status;
    }
    match status {
        Status::Fs(_) | Status::Malformed => Status::Busy,
        status => status,
    }
}

/// Fetches the chunk from a replica, because the replicas have the write and the head could not prepare it.
async fn take_over(
    writes: &Writes,
    view: &ChainView,
    request: &Request<'_>,
    to: ChunkVersion,
    acks: &[(BrickId, Ack)],
    failure: Status,
) -> Result<Done, Status> {
    let all: Vec<_> = acks
        .iter()
        .filter_map(|(replica, ack)| match ack {
            Ack::Done(boot, _) => Some((*replica, *boot)),
            _ => None,
        })
        .collect();
    let taken = match all.first() {
        Some((from, _)) if all.len() == acks.len() => {
            pull(&writes.resync, view, request.key, *from).await.ok()
        }
        _ => None,
    };
    match taken.flatten().filter(|header| header.version == to) {
        Some(header) => {
            // A replica that applied the write knows its change of the allocated bytes.
            let delta = acks.iter().find_map(|(_, ack)| match ack {
                Ack::Done(_, delta) => Some(*delta),
                _ => None,
            });
            let allocated_delta_bytes = delta.unwrap_or(0);
            Ok(Done { version: header.version, allocated_delta_bytes, members: all, bytes: 0 })
        }
        None => Err(undo(writes, view, request, acks, failure).await),
    }
}

/// Sends the published chunk to the replicas that were behind. Returns its header and the replicas' boot ids.
async fn complete(
    writes: &Writes,
    view: &ChainView,
    request: &Request<'_>,
    header: Header,
    acks: Vec<(BrickId, Ack)>,
) -> Result<(Header, Vec<(BrickId, BootId)>), Status> {
    let ahead = acks.iter().any(|(_, ack)| matches!(ack, Ack::Behind(version) if *version >= header.version));
    let behind = acks.iter().any(|(_, ack)| matches!(ack, Ack::Behind(_)));
    if !behind {
        let done = acks.into_iter().filter_map(|(replica, ack)| match ack {
            Ack::Done(boot, _) => Some((replica, boot)),
            _ => None,
        });
        return Ok((header, done.collect()));
    }
    if ahead {
        tracing::info!(brick = %writes.cluster.id, chunk = %request.key, version = %header.version, "a replica had an unacknowledged write");
    }
    let reconciled = reconcile_all(&writes.resync, view, request.key).await;
    let note = || writes.reads.divergent.add(request.key, view.chain.id, request.writer.session);
    let members = reconciled.inspect_err(|_| note())?;
    // Reconciliation may have raised the version.
    let version = writes.disk.chunk(request.key).await?.map_or(header.version, |now| now.version);
    Ok((Header { version, ..header }, members))
}
