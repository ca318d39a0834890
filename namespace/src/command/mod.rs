//! The commands of the log and their results, as plain data.
//!
//! The encoding of these types is a stored format, which `pinned/raft-log.txt` records. New variants go at the end.

pub mod bricks;
pub mod effects;
pub mod inconsistency;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use wire::chunk::ChunkKey;
use wire::handshake::Role;
use wire::id::{BootId, BrickId, CallSeq, ChainEpoch, ChainId, Ino, NodeId, SessionId, StoreId};
use wire::join::{JoinRefusal, TokenHash};
use wire::map::ClusterMap;
use wire::meta::{
    BrickRefusal, BrickRegistration, CredentialInfo, FsReply, FsRequest, Journal, JournalChange, Name,
    NewBrick, SessionClass, SettingsChange, Sharing, Timestamp,
};
use wire::net::Restrictions;
use wire::status::Status;

use crate::command::bricks::{CutAck, Life, Records, Step, TrimAck, Verdict};
use crate::command::effects::Effects;
use crate::command::inconsistency::{Flaw, Mended};
use crate::store::maps::MapV4;

/// Place of a command in the log; the first is 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogIndex(pub u64);

/// Names a call of a session for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The session.
    pub session: SessionId,
    /// The call's number in it.
    pub seq: CallSeq,
    /// The session has the answers of all calls below.
    pub answered_below: CallSeq,
}

/// One change of the state. All it depends on beside the state is in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The proposer's present.
    pub at: Timestamp,
    /// The call it is for, where a retry is to return the first result.
    pub who: Option<Caller>,
    /// What to do.
    pub op: Op,
}

/// What a command does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// A verb that changes something, in the session of [`Command::who`].
    Fs(FsRequest),
    /// Starts a session, and ends the earlier one of the same client.
    OpenSession {
        /// Who.
        client: NodeId,
        /// The machine.
        host: String,
        /// Where it is mounted there.
        mount: String,
        /// Whether others may be beside it.
        sharing: Sharing,
    },
    /// Ends a session. One that is unknown has ended already.
    EndSession {
        /// Which.
        session: SessionId,
        /// It said goodbye: nothing is unreported.
        clean: bool,
    },
    /// Frees inodes that have no name and that nobody has open.
    Reclaim(Vec<Ino>),
    /// Bricks have cut chunks.
    TrimsDone(Vec<TrimAck>),
    /// New bricks.
    AddBricks(Vec<BrickRegistration>),
    /// A brick has come up.
    RegisterBrick {
        /// What it says.
        brick: BrickRegistration,
        /// Bricks that are known to live on since before this one's earlier life ended.
        stayed: BTreeSet<BrickId>,
    },
    /// A brick was not heard of any more.
    BrickDead {
        /// Which.
        brick: BrickId,
        /// Which life of it.
        boot: BootId,
    },
    /// A member of a chain has been brought up to date.
    SyncDone {
        /// The chain.
        chain: ChainId,
        /// As its head knows it.
        epoch: ChainEpoch,
        /// The member.
        brick: BrickId,
    },
    /// Chunks were seen that seem to be of no use. Those that are none get their files cut.
    Collect(Vec<ChunkKey>),
    /// Makes a join token.
    MakeToken {
        /// Which.
        token: NewToken,
        /// The present that tokens expire by.
        now: Timestamp,
    },
    /// Uses a join token.
    RedeemToken {
        /// Which.
        hash: TokenHash,
        /// What its holder wants to be.
        role: Role,
        /// Who.
        node: NodeId,
        /// The present that tokens expire by.
        now: Timestamp,
    },
    /// Time has passed: tokens that ended long ago are forgotten.
    ForgetTokens {
        /// The present that tokens expire by.
        now: Timestamp,
    },
    /// A brick that is to come up gets its number.
    AddBrick(NewBrick),
    /// A brick is to be emptied, or not any more.
    DrainBrick {
        /// Which.
        brick: BrickId,
        /// Whether to.
        drain: bool,
    },
    /// A brick is to be forgotten.
    RemoveBrick {
        /// Which.
        brick: BrickId,
        /// Though it is a member of chains.
        force: bool,
    },
    /// Members are to be moved until all bricks have their share, or not any more.
    Rebalance {
        /// Whether to.
        on: bool,
    },
    /// Settings change.
    Configure(SettingsChange),
    /// Members join and leave chains. Steps that do not fit the chains any more are left out.
    Move(Vec<Step>),
    /// A head can't reach a living member: one of them stops serving in its chains.
    CutOff(Verdict),
    /// A new disk is to take the place of a brick's.
    ReplaceBrick {
        /// Whose.
        brick: BrickId,
        /// What the new one holds.
        store: StoreId,
        /// Also where nobody else has all of that brick's data.
        lose_data: bool,
    },
    /// New files are laid out by these chains, as far as they exist.
    LayOut(BTreeSet<ChainId>),
    /// Limits of the change journal change.
    Journal(JournalChange),
    /// [`Op::Adopt`] as 0.1.0 logged it.
    AdoptV4(Box<MapV4>),
    /// What bricks have of inodes that only lost states knew may go.
    FreeLost,
    /// How far the journals of bricks' disks have come.
    NoteRecords(Records),
    /// Files that stay were cut: a round of the living bricks that owed it found nothing any more.
    CutsDone(Vec<CutAck>),
    /// As [`Op::OpenSession`], which is what earlier versions said and stands for the standard class.
    BeginSession(NewSession),
    /// A brick whose disk was set back is to be let in with what that has.
    TakeBack(BrickId),
    /// A living brick can't be reached: others go on with the chains that they serve.
    StepBack(BrickId),
    /// Somebody begins to lead, and has drawn this number: the map is another one from now on, and numbers of inodes go on behind all that
    /// lost states of the one before may have given.
    BeginReign(u64),
    /// Something seems to be wrong in the state. If it is, it is mended.
    Repair(Flaw),
    /// Names in the trash of a directory go for good, those in a directory before its own. Those that are not there any more are left out.
    Discard {
        /// The directory that has the trash.
        of: Ino,
        /// Names, each with the directory it is in.
        names: Vec<(Ino, Name)>,
    },
    /// Bricks were not heard of any more, in these lives. Those that are declared dead by one command count as gone together.
    BricksDead(Vec<Life>),
    /// As [`Op::CutsDone`], which is what earlier versions said, and what became free by cuts.
    CutsCounted {
        /// Files of which all is cut.
        acks: Vec<CutAck>,
        /// Bytes that became free of a file, of one copy; also where some bricks are still to cut it.
        freed: Vec<(Ino, u64)>,
    },
    /// A session is not heard, and others need directories that belong to it: they are everybody's. It keeps all else.
    LoseEstates(SessionId),
    /// Goes on with a map that bricks have seen and this state does not know.
    Adopt(Box<ClusterMap>),
    /// From here on in the log, a new chain table may be compact.
    AllowCompactTables,
    /// [`Op::BeginSession`] for the holder of a credential.
    BeginOwnedSession {
        /// The session.
        new: NewSession,
        /// The holder.
        owner: NodeId,
    },
    /// [`Op::MakeToken`] for clients with restrictions.
    MakeRestrictedToken {
        /// Which.
        token: NewToken,
        /// The restrictions of its credentials.
        restrictions: Restrictions,
        /// The present that tokens expire by.
        now: Timestamp,
    },
    /// A credential was issued, renewed or seen.
    NoteCredential(CredentialInfo),
    /// Revokes the credential of a node, and ends its sessions.
    Revoke(NodeId),
}

/// A session that is to begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSession {
    /// Who.
    pub client: NodeId,
    /// The machine.
    pub host: String,
    /// Where it is mounted there.
    pub mount: String,
    /// Whether others may be beside it.
    pub sharing: Sharing,
    /// How soon it may lose what it has.
    pub class: SessionClass,
}

/// What a command that was carried out gives back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Nothing to tell.
    Done,
    /// Answer of a verb.
    Fs(FsReply),
    /// A session was started.
    Session(SessionId),
    /// Files whose chunks are to be cut.
    Collected(u64),
    /// Whether somebody with a join token is taken in: `None`, or why not.
    Joined(Option<JoinRefusal>),
    /// The number of a new brick.
    Added(BrickId),
    /// An order about bricks that can't be carried out.
    Refused(BrickRefusal),
    /// How many members have joined or left chains.
    Moved(u64),
    /// What the change journal holds.
    Journal(Journal),
    /// What was mended, in order.
    Mended(Vec<Mended>),
    /// Names that are gone from a trash.
    Discarded {
        /// How many.
        names: u64,
        /// Bytes that are freed with them, of one copy.
        bytes: u64,
    },
}

/// Result of one command.
pub type Answer = Result<Outcome, Status>;

/// What applying a batch gives.
#[derive(Debug, Default)]
pub struct Applied {
    /// One for each command, in order.
    pub answers: Vec<Answer>,
    /// What others should look at.
    pub effects: Effects,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.who {
            Some(who) => write!(f, "call {} of session {}", who.seq.0, who.session),
            None => f.write_str("a command of the service"),
        }
    }
}

/// What a new token is to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NewToken {
    /// What it is known by.
    pub hash: TokenHash,
    /// What its users become.
    pub role: Role,
    /// When it ends, seen from the present of the command, in seconds.
    pub ttl_s: u32,
    /// How often it may be used.
    pub uses: u32,
}
