//! The keys of the database. A key is a tag byte, then big-endian numbers, then a name, so keys sort by their numbers
//! (`keys_sort_as_their_numbers`).

use wire::id::{CallSeq, DirCookie, Ino, JournalIndex, MapEpoch, NodeId, SessionId, SnapshotId};
use wire::join::TokenHash;
use wire::meta::volume::SnapshotRef;
use wire::meta::{LockKind, Name};

use crate::store::jobs::{JobKey, Queue};
use crate::store::layers::{LayerId, Ticket, User};
use crate::store::records::BackLink;

/// The cluster map.
pub const MAP: &[u8] = b"Cmap";
/// The next ids, and the object counts.
pub const COUNTERS: &[u8] = b"Ccounters";
/// The latest time at which join tokens were checked for expiry.
pub const CLOCK: &[u8] = b"Cclock";
/// The administrator's desired state of the bricks.
pub const DESIRED_STATE: &[u8] = b"Cwishes";
/// The disks that have been replaced.
pub const FORMER_STORES: &[u8] = b"Cformer";
/// The disks that may replace a brick's disk even though that loses data, by brick.
pub const LOSSY_REPLACEMENTS: &[u8] = b"Cgivenup";
/// The device of each brick.
pub const DEVICES: &[u8] = b"Cdevices";
/// The evidence of lost file data.
pub const LOSS: &[u8] = b"Closs";
/// The high-water marks of the bricks' journals.
pub const HIGH_WATER_MARKS: &[u8] = b"Crecords";
/// The rolled-back disks that the administrator has admitted with their data, by brick.
pub const FORCE_ADMITTED: &[u8] = b"Ctakenback";
/// The inode numbers that lost states may have issued.
pub const LOST_INODES: &[u8] = b"Clostinodes";
/// Those of the lost inode numbers that mounts had reserved and not used.
pub const LOST_RESERVED: &[u8] = b"Clostahead";
/// The session of the exclusive mount, if there is one.
pub const EXCLUSIVE_SESSION: &[u8] = b"Csole";
/// The generation of the last lock that was granted.
pub const LOCK_GENERATION: &[u8] = b"Cgeneration";
/// The bounds and limits of the change journal.
pub const JOURNAL: &[u8] = b"Cjournal";
/// The index of the last applied command.
pub const APPLIED: &[u8] = b"Capplied";
/// The last applied entry of the Raft log, and the membership at that entry.
pub const RAFT: &[u8] = b"Craft";

/// How many times a repair has corrected the object counts or the usage totals.
pub const TALLIES: &[u8] = b"Ctallies";
/// The position of garbage collection in a large cluster.
pub const GARBAGE_CURSOR: &[u8] = b"Cgarbage";

/// The directories that have a quota.
pub const LIMITED: &[u8] = b"Climited";
/// Exists once the usage of directories and users is recorded.
pub const COUNTS_USAGE: &[u8] = b"Cusage";
/// The trash rules, by directory.
pub const TRASHES: &[u8] = b"Ctrash";
/// The storage classes and their directories.
pub const CLASSES: &[u8] = b"Cclasses";
/// The last time at which delegations were revoked from a session.
pub const DELEGATIONS_REVOKED: &[u8] = b"Cestateslost";

/// The prefix of the batches of inode numbers that mounts have reserved.
pub const RESERVED: &[u8] = b"n";
/// The prefix of the write leases' holders.
pub const WRITERS: &[u8] = b"W";
/// The prefix of the directory delegations.
pub const DELEGATIONS: &[u8] = b"d";
/// The prefix of the map fingerprints.
pub const FINGERPRINTS: &[u8] = b"M";
/// The prefix of the deduplication table for delegated operations.
pub const DEDUP: &[u8] = b"t";
/// Prefixes of the records of protocol 1 that nothing reads. They must not be used again.
pub const RETIRED: [&[u8]; 3] = [b"p", b"q", b"w"];
/// Exists once any inode has had the immutable or append-only flag.
pub const FLAGS_USED: &[u8] = b"Cflags";
/// Exists once new chain tables may be compact.
pub const COMPACT_TABLES: &[u8] = b"Ccompact";
/// The prefix of the credentials.
pub const CREDENTIALS: &[u8] = b"i";
/// The prefix of the sessions' owners.
pub const OWNERS: &[u8] = b"c";
/// The session numbers that are set aside for snapshots.
pub const SNAPSHOT_SESSIONS: &[u8] = b"Csnapshotsessions";
/// The prefix of the snapshots of all volumes.
pub const SNAPSHOTS: &[u8] = b"s";
/// The prefix of the truncations that fence evicted writers.
pub const FENCES: &[u8] = b"f";
/// The prefix of the owners of data numbers.
pub const DATA_OWNERS: &[u8] = b"a";
/// The prefix of the layers that have lost a user.
pub const RELEASED_LAYERS: &[u8] = b"g";
/// The prefix of the jobs.
pub const JOBS: &[u8] = b"j";
/// The prefix of the assignments of jobs to workers.
pub const ASSIGNMENTS: &[u8] = b"r";
/// The prefix of the conversions that the conversion log lacks.
pub const UNLOGGED: &[u8] = b"y";
/// The last segment of the conversion log whose conversions this state has.
pub const LAST_SEGMENT: &[u8] = b"Csegment";
/// The prefix of the files and trees that may be outside their class.
pub const MISPLACED: &[u8] = b"z";
/// The prefix of the volumes.
pub const VOLUMES: &[u8] = b"o";
/// The prefix of the deleted snapshots.
pub const DELETED_SNAPSHOTS: &[u8] = b"x";
/// The prefix of the history.
pub const HISTORY: &[u8] = b"h";

fn numbered(tag: u8, number: u64, rest: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(9 + rest.len());
    key.push(tag);
    key.extend_from_slice(&number.to_be_bytes());
    key.extend_from_slice(rest);
    key
}

/// `I ino`.
pub fn inode(ino: Ino) -> Vec<u8> {
    numbered(b'I', ino.0, &[])
}

/// `D parent name`.
pub fn entry(parent: Ino, name: &Name) -> Vec<u8> {
    numbered(b'D', parent.0, name.as_bytes())
}

/// `D parent`: the prefix of a directory's entries.
pub fn names(parent: Ino) -> Vec<u8> {
    numbered(b'D', parent.0, &[])
}

/// `R parent cookie`.
pub fn listed(parent: Ino, cookie: DirCookie) -> Vec<u8> {
    numbered(b'R', parent.0, &cookie.0.to_be_bytes())
}

/// `R parent`: the prefix of a directory's listing.
pub fn listing(parent: Ino) -> Vec<u8> {
    numbered(b'R', parent.0, &[])
}

/// `P ino`: the back link of an inode's newest name.
pub fn back_link(ino: Ino) -> Vec<u8> {
    numbered(b'P', ino.0, &[])
}

/// `Y ino parent cookie`: the back link of a name other than the newest.
pub fn other_back_link(ino: Ino, place: BackLink) -> Vec<u8> {
    let mut key = numbered(b'Y', ino.0, &place.parent.0.to_be_bytes());
    key.extend_from_slice(&place.cookie.0.to_be_bytes());
    key
}

/// `Y ino`: the prefix of all of an inode's back links but the newest.
pub fn other_back_links(ino: Ino) -> Vec<u8> {
    numbered(b'Y', ino.0, &[])
}

/// `G dir`: the usage and quota of a directory tree.
pub fn tree_usage(dir: Ino) -> Vec<u8> {
    numbered(b'G', dir.0, &[])
}

/// `Z uid`: the usage and quota of a user.
pub fn user_usage(uid: u32) -> Vec<u8> {
    numbered_usage(uid.into())
}

/// `Z number`: the record of an [`Account`](crate::store::usage::Account), or [`default_quota`].
pub fn numbered_usage(number: u64) -> Vec<u8> {
    numbered(b'Z', number, &[])
}

/// `Z` with a number that no account has: the limits for users without their own, in the quota of this number.
pub fn default_quota(quota: u8) -> Vec<u8> {
    numbered_usage(u64::MAX - u64::from(quota))
}

/// `X ino name`. With an empty name, it is the prefix of all extended attributes of the inode.
pub fn xattr(ino: Ino, name: &[u8]) -> Vec<u8> {
    numbered(b'X', ino.0, name)
}

/// `N ino`: the inline data of a small file.
pub fn inline_data(ino: Ino) -> Vec<u8> {
    numbered(b'N', ino.0, &[])
}

/// `@ job ino`: the job has created the file.
pub fn job_file(job: u64, ino: Ino) -> Vec<u8> {
    numbered(b'@', job, &ino.0.to_be_bytes())
}

/// `@ job`: the prefix of a job's files.
pub fn job_files(job: u64) -> Vec<u8> {
    numbered(b'@', job, &[])
}

/// `O ino`.
pub fn orphan(ino: Ino) -> Vec<u8> {
    numbered(b'O', ino.0, &[])
}

/// `S session`.
pub fn session(session: SessionId) -> Vec<u8> {
    numbered(b'S', session.0, &[])
}

/// `V session`: the session's class, unless it is the standard one.
pub fn class(session: SessionId) -> Vec<u8> {
    numbered(b'V', session.0, &[])
}

/// `d dir`: the session that holds the directory's delegation.
pub fn delegation(dir: Ino) -> Vec<u8> {
    numbered(b'd', dir.0, &[])
}

/// `e session`: when the session's delegations were last revoked, if ever.
pub fn revoked_delegations(session: SessionId) -> Vec<u8> {
    numbered(b'e', session.0, &[])
}

/// `A session`: the sequence number below which the session has received all replies.
pub fn answered(session: SessionId) -> Vec<u8> {
    numbered(b'A', session.0, &[])
}

/// `U session seq`: the stored reply to a request.
pub fn answer(session: SessionId, seq: CallSeq) -> Vec<u8> {
    numbered(b'U', session.0, &seq.0.to_be_bytes())
}

/// `U session`: the prefix of a session's stored replies.
pub fn answers(session: SessionId) -> Vec<u8> {
    numbered(b'U', session.0, &[])
}

/// `W ino session`: the session holds the file's write lease.
pub fn writer(ino: Ino, session: SessionId) -> Vec<u8> {
    numbered(b'W', ino.0, &session.0.to_be_bytes())
}

/// `W ino`: the prefix of a file's writers.
pub fn writers(ino: Ino) -> Vec<u8> {
    numbered(b'W', ino.0, &[])
}

/// `L ino kind`: the locks of one kind on an inode.
pub fn locks(ino: Ino, kind: LockKind) -> Vec<u8> {
    let kind = match kind {
        LockKind::Flock => 0,
        LockKind::Range => 1,
        LockKind::Delegation(_) => 2,
    };
    numbered(b'L', ino.0, &[kind])
}

/// `L ino`: the prefix of an inode's locks of all kinds.
pub fn all_locks(ino: Ino) -> Vec<u8> {
    numbered(b'L', ino.0, &[])
}

/// `H session ino`: the session holds locks on the inode.
pub fn holds(session: SessionId, ino: Ino) -> Vec<u8> {
    numbered(b'H', session.0, &ino.0.to_be_bytes())
}

/// `H session`: the prefix of the inodes on which a session holds locks.
pub fn held_by(session: SessionId) -> Vec<u8> {
    numbered(b'H', session.0, &[])
}

/// `B session ino`: the open files that must release their broken locks on the inode.
pub fn recalled(session: SessionId, ino: Ino) -> Vec<u8> {
    numbered(b'B', session.0, &ino.0.to_be_bytes())
}

/// `B session`: the prefix of a session's lock recalls.
pub fn recalled_of(session: SessionId) -> Vec<u8> {
    numbered(b'B', session.0, &[])
}

/// `J index`: the directory of an entry of the change journal.
pub fn journal(index: JournalIndex) -> Vec<u8> {
    numbered(b'J', index.0, &[])
}

/// `E dir index`: a change event.
pub fn change(dir: Ino, index: JournalIndex) -> Vec<u8> {
    numbered(b'E', dir.0, &index.0.to_be_bytes())
}

/// `E dir`: the prefix of a directory's change events.
pub fn changes(dir: Ino) -> Vec<u8> {
    numbered(b'E', dir.0, &[])
}

/// `Q ino`: a truncation under protocol 1.
pub fn legacy_truncation(ino: Ino) -> Vec<u8> {
    numbered(b'Q', ino.0, &[])
}

/// `v ino`: the versions and grants of a file's write lease.
pub fn file_lease(ino: Ino) -> Vec<u8> {
    numbered(b'v', ino.0, &[])
}

/// `F ino`: the space that a pending truncation is expected to free.
pub fn expected_free(ino: Ino) -> Vec<u8> {
    numbered(b'F', ino.0, &[])
}

/// `T ino`: a pending truncation.
pub fn pending_truncation(ino: Ino) -> Vec<u8> {
    numbered(b'T', ino.0, &[])
}

/// `n last`: a batch of reserved inode numbers, by its last number.
pub fn reserved(last: Ino) -> Vec<u8> {
    numbered(b'n', last.0, &[])
}

/// `M epoch`: the fingerprint of a map.
pub fn fingerprint(epoch: MapEpoch) -> Vec<u8> {
    numbered(b'M', epoch.0, &[])
}

/// `K hash`: a join token.
pub fn token(hash: TokenHash) -> Vec<u8> {
    let mut key = Vec::with_capacity(33);
    key.push(b'K');
    key.extend_from_slice(&hash.0);
    key
}

/// `k hash`: the restrictions of a join token that has some.
pub fn token_restrictions(hash: &[u8]) -> Vec<u8> {
    [b"k", hash].concat()
}

/// Whether a key belongs to a join token.
pub fn is_of_token(key: &[u8]) -> bool {
    matches!(key.first(), Some(b'K' | b'k'))
}

/// `i node`: a credential.
pub fn credential(node: NodeId) -> Vec<u8> {
    [CREDENTIALS, &node.0].concat()
}

/// `c session`: the holder of the credential that opened it.
pub fn owner(session: SessionId) -> Vec<u8> {
    numbered(b'c', session.0, &[])
}

/// `t client`: the last delegated operation of a mount that was applied.
pub fn dedup(client: NodeId) -> Vec<u8> {
    [DEDUP, &client.0].concat()
}

/// `f data`: the pending truncation of this data number fences an evicted writer.
pub fn fence(data: Ino) -> Vec<u8> {
    numbered(b'f', data.0, &[])
}

/// `b ino`: the stack of a layered file.
pub fn stack(ino: Ino) -> Vec<u8> {
    numbered(b'b', ino.0, &[])
}

/// `l layer`: a sealed layer.
pub fn layer(layer: LayerId) -> Vec<u8> {
    numbered(b'l', layer.0, &[])
}

/// `a data`: the owner of a data number.
pub fn data_owner(data: Ino) -> Vec<u8> {
    numbered(b'a', data.0, &[])
}

/// `m layer number snapshot`: a user of a layer. The snapshot is 0 for the users that are in none.
pub fn layer_user(layer: LayerId, user: User) -> Vec<u8> {
    let (number, snapshot) = match user {
        User::File(ino) => (ino.0, 0),
        User::Layer(upper) => (upper.0, 0),
        User::Snapshot(ino, snapshot) => (ino.0, snapshot.0),
    };
    numbered(b'm', layer.0, &[number.to_be_bytes(), snapshot.to_be_bytes()].concat())
}

/// `m layer`: the prefix of a layer's users.
pub fn layer_users(layer: LayerId) -> Vec<u8> {
    numbered(b'm', layer.0, &[])
}

/// `g ticket layer`: a layer that has lost a user.
pub fn released_layer(ticket: Ticket, layer: LayerId) -> Vec<u8> {
    numbered(b'g', ticket.0, &layer.0.to_be_bytes())
}

/// `j queue number`: a job.
pub fn job(key: JobKey) -> Vec<u8> {
    numbered(b'j', key.queue as u64, &key.number.to_be_bytes())
}

/// `j queue`: the prefix of a queue's jobs.
pub fn jobs(queue: Queue) -> Vec<u8> {
    numbered(b'j', queue as u64, &[])
}

/// `r id`: the assignment of a job to a worker.
pub fn assignment(id: u64) -> Vec<u8> {
    numbered(b'r', id, &[])
}

/// `y ticket`: a conversion that the conversion log lacks.
pub fn unlogged(ticket: Ticket) -> Vec<u8> {
    numbered(b'y', ticket.0, &[])
}

/// `z ino`: a file or a tree that may be outside its class.
pub fn misplaced(ino: Ino) -> Vec<u8> {
    numbered(b'z', ino.0, &[])
}

/// `o root`: a volume.
pub fn volume(root: Ino) -> Vec<u8> {
    numbered(b'o', root.0, &[])
}

/// `s root snapshot`: a snapshot.
pub fn snapshot(snapshot: SnapshotRef) -> Vec<u8> {
    numbered(b's', snapshot.volume.0, &snapshot.id.0.to_be_bytes())
}

/// `s root`: the prefix of a volume's snapshots.
pub fn snapshots(root: Ino) -> Vec<u8> {
    numbered(b's', root.0, &[])
}

/// `x ticket`: a deleted snapshot.
pub fn deleted_snapshot(ticket: Ticket) -> Vec<u8> {
    numbered(b'x', ticket.0, &[])
}

/// `h key 0 snapshot`: the value of `key` in a snapshot. No name contains a zero byte, so these keys sort as the keys
/// in them do, and then by snapshot.
pub fn history(key: &[u8], snapshot: SnapshotId) -> Vec<u8> {
    [HISTORY, key, &[0], &snapshot.0.to_be_bytes()].concat()
}

/// The parts of a key that [`history`] has made.
pub fn split_history(key: &[u8]) -> Option<(&[u8], SnapshotId)> {
    let (rest, snapshot) = key.strip_prefix(HISTORY)?.split_last_chunk()?;
    Some((rest.strip_suffix(&[0])?, SnapshotId(u64::from_be_bytes(*snapshot))))
}

/// `u snapshot key`: the history has a value of `key` for the snapshot. With an empty key, it is the prefix of all
/// those records.
pub fn history_index(snapshot: SnapshotId, key: &[u8]) -> Vec<u8> {
    numbered(b'u', snapshot.0, key)
}

/// The least key that is greater than `key`.
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The least key that is greater than all that begin with `prefix`, whose first byte is a tag.
pub fn after(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// The first number after a key's tag.
pub fn first(key: &[u8]) -> Option<u64> {
    key.get(1..9)?.try_into().ok().map(u64::from_be_bytes)
}

/// The length of a key's tag and first number.
pub const NUMBERED_BYTES: usize = 9;

/// The inode with which a record is created and deleted, for the kinds that the creation of a file reads.
pub fn inode_of(key: &[u8]) -> Option<Ino> {
    let is_of_inode = matches!(key.first()?, b'I' | b'D' | b'R' | b'P' | b'N' | b'W' | b'v' | b'O' | b'Q');
    first(key).filter(|_| is_of_inode).map(Ino)
}

/// The second number after a key's tag.
pub fn second(key: &[u8]) -> Option<u64> {
    key.get(9..17)?.try_into().ok().map(u64::from_be_bytes)
}

/// The third number after a key's tag.
pub fn third(key: &[u8]) -> Option<u64> {
    key.get(17..25)?.try_into().ok().map(u64::from_be_bytes)
}

/// The name after a key's first number.
pub fn rest(key: &[u8]) -> &[u8] {
    key.get(9..).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// The bytes of the keys are a stored format.
    #[test]
    fn keys_are_golden() {
        let name = Name::new(&b"ab"[..]).unwrap();
        let text = |key: Vec<u8>| key.escape_ascii().to_string();
        assert_eq!(text(inode(Ino(0x41))), r"I\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(entry(Ino(0x41), &name)), r"D\x00\x00\x00\x00\x00\x00\x00Aab");
        assert_eq!(
            text(listed(Ino(0x41), DirCookie(0x42))),
            r"R\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(text(back_link(Ino(0x41))), r"P\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(reserved(Ino(0x41))), r"n\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(xattr(Ino(0x41), b"user.a")), r"X\x00\x00\x00\x00\x00\x00\x00Auser.a");
        assert_eq!(
            text(job_file(0x41, Ino(0x42))),
            r"@\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(text(orphan(Ino(0x41))), r"O\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(session(SessionId(0x41))), r"S\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(class(SessionId(0x41))), r"V\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(delegation(Ino(0x41))), r"d\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(revoked_delegations(SessionId(0x41))), r"e\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(answered(SessionId(0x41))), r"A\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(
            text(answer(SessionId(0x41), CallSeq(0x42))),
            r"U\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(
            text(writer(Ino(0x41), SessionId(0x42))),
            r"W\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(text(token(TokenHash([0x61; 32]))), format!("K{}", "a".repeat(32)));
        assert_eq!(text(token_restrictions(&[0x61; 32])), format!("k{}", "a".repeat(32)));
        assert_eq!(text(credential(NodeId([0x61; 16]))), format!("i{}", "a".repeat(16)));
        assert_eq!(text(owner(SessionId(0x41))), r"c\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(dedup(NodeId([0x61; 16]))), format!("t{}", "a".repeat(16)));
        assert_eq!(text(locks(Ino(0x41), LockKind::Flock)), r"L\x00\x00\x00\x00\x00\x00\x00A\x00");
        assert_eq!(text(locks(Ino(0x41), LockKind::Range)), r"L\x00\x00\x00\x00\x00\x00\x00A\x01");
        assert_eq!(
            text(holds(SessionId(0x41), Ino(0x42))),
            r"H\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(
            text(recalled(SessionId(0x41), Ino(0x42))),
            r"B\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(text(journal(JournalIndex(0x41))), r"J\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(
            text(change(Ino(0x41), JournalIndex(0x42))),
            r"E\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B"
        );
        assert_eq!(text(fingerprint(MapEpoch(0x41))), r"M\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(file_lease(Ino(0x41))), r"v\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(legacy_truncation(Ino(0x41))), r"Q\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(expected_free(Ino(0x41))), r"F\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(pending_truncation(Ino(0x41))), r"T\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(tree_usage(Ino(0x41))), r"G\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(user_usage(0x41)), r"Z\x00\x00\x00\x00\x00\x00\x00A");
        assert_eq!(text(default_quota(0)), format!("Z{}", r"\xff".repeat(8)));
        let place = BackLink { parent: Ino(0x42), cookie: DirCookie(0x43) };
        assert_eq!(
            text(other_back_link(Ino(0x41), place)),
            r"Y\x00\x00\x00\x00\x00\x00\x00A\x00\x00\x00\x00\x00\x00\x00B\x00\x00\x00\x00\x00\x00\x00C"
        );
        assert_eq!(third(&other_back_link(Ino(0x41), place)), Some(0x43));
    }

    #[test]
    fn keys_of_layers_and_snapshots_are_golden() {
        let text = |key: Vec<u8>| key.escape_ascii().to_string().replace(&r"\x00".repeat(7), ".");
        let (ino, id, ticket, number) = (Ino(0x41), LayerId(0x42), Ticket(0x43), SnapshotId(0x44));
        let keys = [
            fence(ino),
            stack(ino),
            layer(id),
            data_owner(ino),
            layer_user(id, User::Snapshot(ino, number)),
            layer_user(id, User::File(ino)),
            released_layer(ticket, id),
            job(JobKey { queue: Queue::Merges, number: id.0 }),
            assignment(0x45),
            unlogged(ticket),
            misplaced(ino),
            volume(ino),
            snapshot(SnapshotRef { volume: ino, id: number }),
            deleted_snapshot(ticket),
            history(&inode(ino), number),
            history_index(number, &inode(ino)),
        ];
        assert_eq!(
            keys.map(text).join(" "),
            r"f.A b.A l.B a.A m.B.A.D m.B.A.\x00 g.C.B j.\x03.B r.E y.C z.A o.A s.A.D x.C hI.A.\x00D u.DI.A"
        );
        assert_eq!(split_history(&history(&inode(ino), number)), Some((&inode(ino)[..], number)));
        assert!(history(&xattr(ino, b"a"), SnapshotId(u64::MAX)) < history(&xattr(ino, b"a\x01"), number));
    }

    /// Byte order is numeric order, and `after` returns the first key beyond a prefix.
    #[test]
    fn keys_sort_as_their_numbers() {
        assert!(inode(Ino(255)) < inode(Ino(256)));
        assert!(listed(Ino(1), DirCookie(u64::MAX)) < after(&listing(Ino(1))));
        assert_eq!(after(&listing(Ino(1))), listing(Ino(2)));
        assert_eq!(after(b"I"), b"J");
        assert_eq!(after(&inode(Ino(u64::MAX))), b"J");
        assert_eq!(first(&writer(Ino(7), SessionId(9))), Some(7));
        assert_eq!(second(&writer(Ino(7), SessionId(9))), Some(9));
        assert_eq!(first(b"Cmap"), None);
    }
}
