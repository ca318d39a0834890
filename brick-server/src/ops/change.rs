//! A change at the head of a chain.
//!
//! All that can fail here is done first or meanwhile (*prepared*), the members take the change
//! over, and only then does this copy show it. So whatever fails, the head is never ahead of
//! what it was told of, and a change that was refused by a full member leaves no trace:
//!
//! | the members | this copy | what follows |
//! |---|---|---|
//! | all have it | prepared | published, acknowledged |
//! | some are behind | prepared | published, they get the chunk whole, acknowledged |
//! | refused, none has it | - | dropped, the caller learns why |
//! | some have it | - | dropped and taken back from those, the caller learns why |
//! | unknown | - | dropped, the chunk is levelled in the background, the caller retries |
//! | all have it | may not show it: the session was blocked, the brick is fenced | dropped and taken back |
//! | all have it | failed | taken over whole from a member |

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;
use wire::brick::{BrickReply, BrickRequest, ChainRef, Change, Feed, WriterId};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MAX_IO_BYTES};
use wire::id::{BootId, BrickId, CallSeq, ChainId, ChunkVersion, MapEpoch};
use wire::map::MemberState;
use wire::net::{CallError, Delivery};
use wire::status::{FsError, Status};

use crate::brick::{Brick, Place, lock, version_of};
use crate::chain::rules::{self, Wish};
use crate::chain::trails::{Stamp, Step};
use crate::chain::writers::Answer;
use crate::error::status_of;
use crate::ops::feed::Fed;
use crate::ops::pull::pull;
use crate::ops::repair::Unanswered;
use crate::ops::{clone, copy, repair};
use crate::store::{ChunkStore, Header, Prepared, StoreError, is_clone_range};

/// Further commits that an overwrite on a full brick waits for before its caller is told to come again. Not for ever: the room may be
/// held by changes that wait for another full brick, whose room is held by some that wait for this one.
const CROWDED_ROUNDS: usize = 4;

/// What became of a change at one member.
enum Ack {
    /// It has it, in this life; what that did to the bytes allocated there.
    Done(BootId, i64),
    /// It needs the chunk whole; it is at this version.
    Behind(ChunkVersion),
    /// It certainly did nothing.
    Refused(Status),
    /// Nobody knows.
    Unknown,
}

impl Ack {
    fn is_taken(&self) -> bool {
        matches!(self, Ack::Done(..) | Ack::Behind(_))
    }
}

/// Whether a change is one that a chunk can have.
///
/// # Errors
/// [`Status::Malformed`].
pub fn check_range(key: ChunkKey, change: &Change, payload: &Bytes) -> Result<(), Status> {
    let fits = match change {
        Change::Write { offset } => {
            !payload.is_empty()
                && payload.len() <= MAX_IO_BYTES as usize
                && u64::from(*offset) + payload.len() as u64 <= u64::from(MAX_CHUNK_BYTES)
        }
        Change::Punch { offset, len } => {
            payload.is_empty() && u64::from(*offset) + u64::from(*len) <= u64::from(MAX_CHUNK_BYTES)
        }
        Change::Clone { from, offset, len } => {
            payload.is_empty() && *from != key && is_clone_range(*offset, *len)
        }
    };
    if fits { Ok(()) } else { Err(Status::Malformed) }
}

/// Prepares a change; repairs blocks it has to complete, and frees what waits for a commit if
/// there is no room.
///
/// # Errors
/// As a status.
pub async fn prepare_with_repair(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
    base: ChunkVersion,
    change: Change,
    payload: &Bytes,
) -> Result<Prepared, Status> {
    let attempt = || {
        let payload = payload.clone();
        brick.on_disk(move |store| store.prepare(key, base, change, &payload))
    };
    match attempt().await? {
        Err(StoreError::Corrupt { version, blocks, .. }) => {
            repair::blocks(brick, place, (key, version), &blocks, Unanswered::Busy).await?;
        }
        Err(StoreError::NoSpace | StoreError::Crowded) => {
            brick.staging.drop_abandoned();
            brick.commit().await?;
        }
        other => return other.map_err(|e| status_of(&e)),
    }
    for _ in 0..CROWDED_ROUNDS {
        match attempt().await? {
            Err(StoreError::Crowded) => brick.commit().await?,
            other => return other.map_err(|e| status_of(&e)),
        }
    }
    attempt().await?.map_err(|e| status_of(&e))
}

/// A change that is about to be shown, by the head or by a member.
#[derive(Debug)]
pub struct Shown {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// Who.
    pub writer: WriterId,
    /// What the copy is so far.
    pub before: Option<Header>,
    /// The version that it makes.
    pub to: ChunkVersion,
    /// The bytes that it changes.
    pub bytes: Range<u32>,
}

/// Shows a prepared change, and notes it in the chunk's [trail](crate::chain::trails).
///
/// # Errors
/// As [`Brick::disk_in`].
pub async fn publish(brick: &Brick, prepared: Prepared, shown: Shown) -> Result<Header, Status> {
    let Shown { chain, key, writer, before, to, bytes } = shown;
    let publish = move |store: &dyn ChunkStore| store.publish(prepared, chain.id, Some(writer), to);
    let after = brick.disk_in(chain, Some(writer.session), publish).await?;
    leave_trail(brick, chain.id, key, [before, Some(after)], bytes);
    Ok(after)
}

/// Notes that these bytes of a chunk have made one copy into the other. The caller holds its gate.
pub fn leave_trail(
    brick: &Brick,
    chain: ChainId,
    key: ChunkKey,
    copies: [Option<Header>; 2],
    bytes: Range<u32>,
) {
    let [before, made] = copies.map(|copy| Stamp::of(copy.as_ref()));
    let was_missed = !brick.map().chains.get(&chain).is_some_and(rules::is_whole);
    lock(&brick.trails).note(Step { key, before, made, bytes, was_missed }, Instant::now());
}

/// What a client asks for.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    /// The chain.
    pub chain: ChainRef,
    /// The chunk.
    pub key: ChunkKey,
    /// Who.
    pub writer: WriterId,
    /// Its session waits for nothing below.
    pub answered_below: CallSeq,
    /// What.
    pub change: Change,
    /// Members that have its payload already.
    pub fed: Option<&'a Fed>,
}

/// See the module's head.
///
/// # Errors
/// As a status.
pub async fn change(
    brick: &Brick,
    map: MapEpoch,
    call: Call<'_>,
    payload: Bytes,
) -> Result<BrickReply, Status> {
    let Call { chain, key, writer, change, .. } = call;
    check_range(key, &change, &payload)?;
    brick.admit(map, chain, Wish::Change).await?;
    brick.make_room().await?;
    let _locks = clone::lock_chunks(brick, key, change).await?;
    // Before the session is looked at, so that it is either refused or known to be on its way.
    let _flight = brick.flights.begin(chain.id, writer.session);
    let place = brick.admit_now(chain, Wish::Change)?;
    brick.check_session(&place, writer.session)?;
    let mut under_way = UnderWay { brick, call, over: false };
    let done = carry_out(brick, &place, call, payload).await;
    under_way.over = true;
    done
}

/// A change under way. Should its caller be gone before it is through, its chunk is noted.
struct UnderWay<'a> {
    brick: &'a Brick,
    call: Call<'a>,
    over: bool,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        if !self.over {
            let Call { chain, key, writer, .. } = self.call;
            self.brick.pending.add(self.brick, key, chain.id, writer.session);
        }
    }
}

/// Refuses what comes so late that its caller has long had the answer of a repetition.
fn check_wanted(brick: &Brick, call: &Call<'_>) -> Result<(), Status> {
    let wanted = lock(&brick.writers).is_wanted(call.writer, call.answered_below);
    if wanted { Ok(()) } else { Err(Status::Malformed) }
}

/// Whether a change would change nothing.
fn is_void(change: &Change, header: Option<&Header>) -> bool {
    matches!(*change, Change::Punch { offset, len } if len == 0 || header.is_none_or(|h| offset >= h.len))
}

/// The bytes that a change changes.
pub fn range_of(change: &Change, payload: &Bytes) -> Range<u32> {
    match *change {
        Change::Write { offset } => offset..offset + payload.len() as u32,
        Change::Punch { offset, len } | Change::Clone { offset, len, .. } => offset..offset + len,
    }
}

/// What was done.
struct Done {
    version: ChunkVersion,
    allocated_delta_bytes: i64,
    /// The other members that have it.
    members: Vec<(BrickId, BootId)>,
    /// For the count.
    bytes: usize,
}

async fn carry_out(
    brick: &Brick,
    place: &Place,
    call: Call<'_>,
    payload: Bytes,
) -> Result<BrickReply, Status> {
    let Call { chain, key, writer, change, .. } = call;
    check_wanted(brick, &call)?;
    let known = lock(&brick.writers).find(key, writer, chain.epoch);
    if let Some(answer) = known {
        if answer.epoch == chain.epoch && !answer.members.is_empty() {
            return Ok(reply(answer));
        }
        // It was done in another epoch, or under another head, and perhaps not by all.
        let members = level_all(brick, place, key).await?;
        let Answer { version, allocated_delta_bytes, .. } = answer;
        return Ok(finish(brick, &call, Done { version, allocated_delta_bytes, members, bytes: 0 }));
    }
    let header = brick.chunk(key).await?;
    let base = version_of(header.as_ref());
    if let Some(header) = header.filter(|h| h.writer == Some(writer)) {
        // It was done before, but perhaps not by all.
        let members = level_all(brick, place, key).await?;
        return Ok(finish(brick, &call, Done::of(&header, members, 0)));
    }
    if is_void(&change, header.as_ref()) {
        // Remembered like any other: should it come once more, there may be something to take by then.
        return Ok(finish(
            brick,
            &call,
            Done { version: base, allocated_delta_bytes: 0, members: Vec::new(), bytes: 0 },
        ));
    }
    let done = carry_out_at(brick, place, call, header, payload).await?;
    Ok(finish(brick, &call, done))
}

/// Has a change made by all members on what this copy is.
async fn carry_out_at(
    brick: &Brick,
    place: &Place,
    call: Call<'_>,
    header: Option<Header>,
    payload: Bytes,
) -> Result<Done, Status> {
    let Call { chain, key, writer, change, .. } = call;
    let base = version_of(header.as_ref());
    let to = lock(&brick.tombstones).next_version(base);
    let forward = |fed| BrickRequest::Forward { chain: place.chain, key, writer, base, to, change, fed };
    let bytes = payload.len();
    let forwarded = match change {
        Change::Clone { from, .. } => {
            clone::source_stamp(brick, chain.id, from).await?.ok_or(Status::Malformed)?
        }
        Change::Write { .. } | Change::Punch { .. } => payload.clone(),
    };
    let others = place.others(brick.id)?;
    let (prepared, acks) =
        if bytes >= brick.config.cut_through_bytes && brick.store.has_room(4 * bytes as u64) {
            tokio::join!(
                prepare_with_repair(brick, place, key, base, change, &payload),
                forward_all(brick, place, &others, &forward, call.fed, &forwarded),
            )
        } else {
            let prepared = prepare_with_repair(brick, place, key, base, change, &payload).await?;
            let acks = forward_all(brick, place, &others, &forward, call.fed, &forwarded).await;
            (Ok(prepared), acks)
        };
    // A member that does not serve yet is not waited for: it will be brought up to date.
    let mut missed = Vec::new();
    let syncing: Vec<BrickId> = place.chain()?.syncing().collect();
    let acks: Vec<_> = acks
        .into_iter()
        .filter(|(member, ack)| {
            let may = !ack.is_taken() && syncing.contains(member);
            let missed_here = may.then(|| brick.syncs.miss(chain, *member)).flatten();
            let stays = missed_here.is_none();
            missed.extend(missed_here);
            stays
        })
        .collect();
    if !acks.iter().all(|(_, ack)| ack.is_taken()) {
        let status = refusal(&acks);
        return Err(undo(brick, place, &call, &acks, status).await);
    }
    // The members may have taken long: the map may have blocked the session meanwhile, or this
    // process may have stood still until others took over.
    if let Err(status) =
        brick.admit_now(chain, Wish::Change).and_then(|now| brick.check_session(&now, writer.session))
    {
        return Err(undo(brick, place, &call, &acks, status).await);
    }
    let prepared = match prepared {
        Ok(prepared) => prepared,
        Err(status) => return take_over(brick, place, &call, to, &acks, status).await,
    };
    let shown = Shown { chain, key, writer, before: header, to, bytes: range_of(&change, &payload) };
    let header = match publish(brick, prepared, shown).await {
        Ok(header) => header,
        Err(status) => {
            brick.pending.add(brick, key, chain.id, writer.session);
            return Err(status);
        }
    };
    let (header, members) = complete(brick, place, &call, header, acks).await?;
    drop(missed);
    Ok(Done::of(&header, members, bytes))
}

impl Done {
    fn of(header: &Header, members: Vec<(BrickId, BootId)>, bytes: usize) -> Done {
        let allocated_delta_bytes = i64::from(header.delta_blocks) * i64::from(BLOCK_BYTES);
        Done { version: header.version, allocated_delta_bytes, members, bytes }
    }
}

fn reply(answer: Answer) -> BrickReply {
    BrickReply::Changed {
        version: answer.version,
        allocated_delta_bytes: answer.allocated_delta_bytes,
        members: answer.members,
    }
}

fn finish(brick: &Brick, call: &Call<'_>, done: Done) -> BrickReply {
    let Done { version, allocated_delta_bytes, members, bytes } = done;
    let members = [(brick.id, brick.boot)].into_iter().chain(members).collect();
    let answer = Answer { epoch: call.chain.epoch, version, allocated_delta_bytes, members };
    lock(&brick.writers).record(call.key, call.writer, answer.clone());
    brick.metrics.changes.add(1);
    brick.metrics.change_bytes.add(bytes as u64);
    reply(answer)
}

/// Sends the change to all other members at once, with its payload to those that do not have it.
async fn forward_all(
    brick: &Brick,
    place: &Place,
    others: &[BrickId],
    forward: &(impl Fn(Option<Feed>) -> BrickRequest + Sync),
    fed: Option<&Fed>,
    payload: &Bytes,
) -> Vec<(BrickId, Ack)> {
    let one = |to: BrickId| async move {
        if let Some(feed) = fed.and_then(|fed| fed.at(to)) {
            match brick.ask(place, to, forward(Some(feed)), Bytes::new()).await {
                Ok((BrickReply::NotFed, _)) => {}
                answer => return (to, judge(brick, place, to, answer)),
            }
        }
        (to, judge(brick, place, to, brick.ask(place, to, forward(None), payload.clone()).await))
    };
    join_all(others.iter().copied().map(one)).await
}

fn judge(brick: &Brick, place: &Place, from: BrickId, answer: Result<(BrickReply, Bytes), CallError>) -> Ack {
    match answer {
        Ok((BrickReply::Changed { members, allocated_delta_bytes, .. }, _)) => match members.first() {
            Some((_, boot)) => Ack::Done(*boot, allocated_delta_bytes),
            None => Ack::Unknown,
        },
        Ok(_) => Ack::Unknown,
        Err(CallError::Status(Status::Behind(version))) => Ack::Behind(version),
        // A bad block there which it could not repair: it gets the chunk whole.
        Err(CallError::Status(Status::Corrupt)) => Ack::Behind(ChunkVersion(0)),
        Err(CallError::Status(status)) => {
            tracing::debug!(brick = %brick.id, %from, chain = %place.chain.id, %status, "a member refused");
            // Busy also stands for a chain that changed while we waited.
            if status == Status::Busy { Ack::Unknown } else { Ack::Refused(status) }
        }
        Err(error) => {
            tracing::debug!(brick = %brick.id, %from, chain = %place.chain.id, %error, "a member is away");
            match error.delivery() {
                Delivery::NotSent => Ack::Refused(Status::Busy),
                Delivery::Sent => Ack::Unknown,
            }
        }
    }
}

/// What the caller is told when not all members took a change.
fn refusal(acks: &[(BrickId, Ack)]) -> Status {
    let refusals = acks.iter().filter_map(|(_, ack)| match ack {
        Ack::Refused(status) => Some(*status),
        _ => None,
    });
    for status in refusals {
        match status {
            // The member's word is the chain's word.
            Status::Fs(FsError::NoSpace) | Status::SessionGone | Status::Malformed => return status,
            _ => {}
        }
    }
    // A member that knows more than this brick, or can't be reached: the next heartbeat brings
    // the map that settles it.
    Status::Busy
}

/// Takes a change back that this copy does not show: from the members that have it, now or in
/// the background. Returns what the caller is told: a refusal for good only if no member can
/// show the change any more, now or as the next head.
async fn undo(
    brick: &Brick,
    place: &Place,
    call: &Call<'_>,
    acks: &[(BrickId, Ack)],
    status: Status,
) -> Status {
    let untouched = |ack: &Ack| matches!(ack, Ack::Refused(_));
    if acks.iter().all(|(_, ack)| untouched(ack)) {
        return status;
    }
    let in_doubt = acks.iter().any(|(_, ack)| matches!(ack, Ack::Unknown));
    // Noted first: the caller of this may be gone before it is through.
    brick.pending.add(brick, call.key, place.chain.id, call.writer.session);
    if !in_doubt && level_all(brick, place, call.key).await.is_ok() {
        return status;
    }
    match status {
        Status::Fs(_) | Status::Malformed => Status::Busy,
        status => status,
    }
}

/// The members have the change and this copy could not take it: it takes theirs.
async fn take_over(
    brick: &Brick,
    place: &Place,
    call: &Call<'_>,
    to: ChunkVersion,
    acks: &[(BrickId, Ack)],
    failure: Status,
) -> Result<Done, Status> {
    let all: Vec<_> = acks
        .iter()
        .filter_map(|(member, ack)| match ack {
            Ack::Done(boot, _) => Some((*member, *boot)),
            _ => None,
        })
        .collect();
    let taken = match all.first() {
        Some((from, _)) if all.len() == acks.len() => pull(brick, place, call.key, *from).await.ok(),
        _ => None,
    };
    match taken.flatten().filter(|header| header.version == to) {
        Some(header) => {
            // What it did to a copy that took it as it came.
            let delta = acks.iter().find_map(|(_, ack)| match ack {
                Ack::Done(_, delta) => Some(*delta),
                _ => None,
            });
            let allocated_delta_bytes = delta.unwrap_or(0);
            Ok(Done { version: header.version, allocated_delta_bytes, members: all, bytes: 0 })
        }
        None => Err(undo(brick, place, call, acks, failure).await),
    }
}

/// Gives the published chunk whole to members that were behind. Returns what it is then, and
/// the members' lives.
async fn complete(
    brick: &Brick,
    place: &Place,
    call: &Call<'_>,
    header: Header,
    acks: Vec<(BrickId, Ack)>,
) -> Result<(Header, Vec<(BrickId, BootId)>), Status> {
    let ahead = acks.iter().any(|(_, ack)| matches!(ack, Ack::Behind(version) if *version >= header.version));
    let behind = acks.iter().any(|(_, ack)| matches!(ack, Ack::Behind(_)));
    if !behind {
        let done = acks.into_iter().filter_map(|(member, ack)| match ack {
            Ack::Done(boot, _) => Some((member, boot)),
            _ => None,
        });
        return Ok((header, done.collect()));
    }
    if ahead {
        tracing::info!(brick = %brick.id, chunk = %call.key, version = %header.version, "a member held a change nobody acknowledged");
    }
    let levelled = level_all(brick, place, call.key).await;
    let note = || brick.pending.add(brick, call.key, place.chain.id, call.writer.session);
    let members = levelled.inspect_err(|_| note())?;
    // Levelling may have raised the version.
    let version = brick.chunk(call.key).await?.map_or(header.version, |now| now.version);
    Ok((Header { version, ..header }, members))
}

/// Makes all other members hold what this copy holds. Returns their lives. Those that do not
/// serve yet may miss it.
///
/// # Errors
/// As a status, none of which is a refusal for good: the chunk may be as its caller wants it.
pub async fn level_all(
    brick: &Brick,
    place: &Place,
    key: ChunkKey,
) -> Result<Vec<(BrickId, BootId)>, Status> {
    let mut members = Vec::new();
    for to in place.others(brick.id)? {
        match copy::level(brick, place, key, to).await {
            Ok(boot) => members.push((to, boot)),
            Err(status) => {
                let syncing = place.chain()?.state_of(to) == Some(MemberState::Syncing);
                // What it misses is published already.
                if !syncing || brick.syncs.miss(place.chain, to).is_none() {
                    return Err(if let Status::Fs(_) = status { Status::Busy } else { status });
                }
            }
        }
    }
    Ok(members)
}
