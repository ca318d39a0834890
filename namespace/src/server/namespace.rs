//! Connects the concepts of one server, and resets their leader state.

use std::sync::Arc;

use tokio::sync::mpsc;
use wire::id::Ino;

use crate::auth::Auth;
use crate::backup::Exports;
use crate::bricks::Bricks;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::error::Error;
use crate::fsck::Fsck;
use crate::jobs::Jobs;
use crate::load::Load;
use crate::raft::Servers;
use crate::raft::raft_log::RaftLog;
use crate::reclaim::Reclaim;
use crate::server::observer::Observer;
use crate::skew::Skew;
use crate::snapshots::Snapshots;
use crate::store::maps::decode_map;
use crate::store::{Read, keys};
use crate::tree::Tree;
use crate::upgrade::Upgrade;

/// The concepts of one server.
pub struct Namespace {
    pub ctx: Arc<Context>,
    pub bricks: Arc<Bricks>,
    pub tree: Arc<Tree>,
    pub coherence: Arc<Coherence>,
    pub jobs: Arc<Jobs>,
    pub reclaim: Arc<Reclaim>,
    pub snapshots: Arc<Snapshots>,
    pub auth: Arc<Auth>,
    pub fsck: Arc<Fsck>,
    pub upgrade: Upgrade,
    pub exports: Exports,
    pub skew: Arc<Skew>,
    pub load: Load,
    pub servers: Servers,
}

impl Namespace {
    /// Builds the concepts on the leader state that `observer` updates.
    pub fn new(
        ctx: Arc<Context>,
        observer: Observer,
        raft: Option<Arc<RaftLog>>,
        truncation_queue: mpsc::Receiver<Ino>,
    ) -> Self {
        let bricks = Arc::new(Bricks::new(ctx.clone(), observer.bricks));
        let tree = Arc::new(Tree::new(ctx.clone(), observer.tree, bricks.clone()));
        let coherence =
            Arc::new(Coherence::new(ctx.clone(), observer.coherence, bricks.clone(), tree.clone()));
        let jobs = Arc::new(Jobs::new(ctx.clone(), bricks.clone(), coherence.clone()));
        let reclaim = Arc::new(Reclaim::new(
            ctx.clone(),
            bricks.clone(),
            tree.clone(),
            coherence.clone(),
            truncation_queue,
        ));
        let snapshots = Arc::new(Snapshots::new(ctx.clone(), bricks.clone(), coherence.clone()));
        let auth = Arc::new(Auth::new(ctx.clone(), bricks.clone(), coherence.clone()));
        let fsck = Arc::new(Fsck::new(ctx.clone()));
        let upgrade = Upgrade::new(ctx.clone(), coherence.clone());
        let exports = Exports::new(ctx.clone());
        let skew = Arc::new(Skew::new(ctx.clone(), coherence.clone()));
        let load = Load::new(ctx.clone(), bricks.clone(), coherence.clone());
        let servers = Servers::new(ctx.clone(), coherence.clone(), raft);
        Self {
            ctx,
            bricks,
            tree,
            coherence,
            jobs,
            reclaim,
            snapshots,
            auth,
            fsck,
            upgrade,
            exports,
            skew,
            load,
            servers,
        }
    }

    /// Resets the leader state, at the start of a term and after an adoption. Every session and brick gets its full time
    /// to report.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn reset_leader_state(&self) -> Result<(), Error> {
        let map = self.ctx.db.get(keys::MAP)?.ok_or_else(|| Error::Corrupt {
            key: keys::MAP.escape_ascii().to_string(),
            detail: "missing".to_owned(),
        })?;
        let map = Arc::new(decode_map(keys::MAP, &map)?);
        // Replies to the requests of earlier leaders may still arrive. Each term begins with a later map, so its request
        // numbers differ from theirs.
        let first_number = map.epoch.0 << 32;
        self.coherence.reset(&map, first_number)?;
        self.bricks.reset(first_number);
        self.auth.reset()?;
        self.upgrade.reset();
        self.skew.reset();
        self.ctx.maps.set_if_newer(&map);
        // This comes last, because a detected rollback keeps the leader from acting on the old state.
        self.bricks.reset_seen_maps();
        Ok(())
    }
}
