//! Verbs that only look, answered at once from what is durable.

use std::collections::BTreeSet;

use tokio::time::{Instant, timeout_at};
use wire::id::{BrickId, Ino};
use wire::meta::{BrickReport, FsReply, FsRequest, StatFs};
use wire::status::Status;

use crate::error::Error;
use crate::machine::looks::look;
use crate::machine::trims;
use crate::machine::txn::{Do, Fail};
use crate::machine::usage;
use crate::namespace::{Namespace, lock};
use crate::ops::room;

impl Namespace {
    /// A verb that only looks.
    pub async fn look(&self, request: &FsRequest) -> Result<FsReply, Status> {
        self.log.read_lease().await?;
        self.metrics.read();
        if matches!(request, FsRequest::StatFs | FsRequest::Room { .. }) {
            self.until_room_is_known().await;
        }
        self.by_state(request)
    }

    /// Returns when all living bricks have said how much room they have: who begins to lead has heard none yet, and programs would be told that the
    /// disks are full.
    async fn until_room_is_known(&self) {
        let until = Instant::now() + self.config.brick_dead_after;
        let mut heard = self.watchers.heard.subscribe();
        loop {
            heard.borrow_and_update();
            let told: BTreeSet<BrickId> =
                lock(&self.watchers.bricks).reports().into_iter().map(|(brick, _)| brick).collect();
            let is_known = self.map().bricks.values().all(|info| !info.alive || told.contains(&info.id));
            // One that says nothing for so long is about to be declared dead.
            if is_known || !matches!(timeout_at(until, heard.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    /// What the state of this member says, whoever leads.
    pub(super) fn by_state(&self, request: &FsRequest) -> Result<FsReply, Status> {
        match request {
            FsRequest::StatFs => self.told(self.statfs(Ino::ROOT).map_err(Fail::Store)),
            FsRequest::Room { ino } => self.told(self.statfs(*ino).map_err(Fail::Store)),
            FsRequest::ReadDir { .. }
            | FsRequest::List(_)
            | FsRequest::GetInline(_)
            | FsRequest::ListXattr { .. }
            | FsRequest::ListQuotas
            | FsRequest::ListTrashes { .. } => self.told(self.db.at_moment(|moment| look(moment, request))),
            _ => self.told(look(&*self.db, request)),
        }
    }

    /// Whether living bricks owe cuts of a file.
    pub(crate) fn is_being_cut(&self, ino: Ino) -> Result<bool, Status> {
        trims::is_under_way(&*self.db, &self.map(), ino).map_err(|error| self.failed(&error))
    }

    /// Attributes of an inode.
    pub fn get_attr(&self, ino: Ino) -> Result<FsReply, Status> {
        self.told(look(&*self.db, &FsRequest::GetAttr { ino }))
    }

    /// An answer of the state, or why there is none.
    pub(super) fn told<T>(&self, reply: Do<T>) -> Result<T, Status> {
        reply.map_err(|fail| match fail {
            Fail::Status(status) => status,
            Fail::Store(error) => self.failed(&error),
        })
    }

    /// Space of an inode: of the whole filesystem, or what a limit above it leaves of that.
    fn statfs(&self, ino: Ino) -> Result<FsReply, Error> {
        let map = self.map();
        let replicas = u64::from(map.replicas.max(1));
        let reports = lock(&self.watchers.bricks).reports();
        let sum = |of: fn(&BrickReport) -> u64| {
            let known = reports.iter().filter(|(b, _)| map.bricks.contains_key(b));
            known.map(|(_, report)| of(report)).fold(0u64, u64::saturating_add) / replicas
        };
        let (total, free) = (sum(|r| r.total_bytes), room::free_bytes(&map, &reports));
        let (total_bytes, free_bytes) = match usage::room(&*self.db, ino)? {
            Some((most, left)) => (total.min(most), free.min(left)),
            None => (total, free),
        };
        Ok(FsReply::StatFs(StatFs { total_bytes, free_bytes, inodes: self.counters()?.inodes }))
    }
}
