//! Volumes, snapshots and layers in the state machine, and the helpers that their tests share.

mod bricks;
mod copy;
mod damage;
mod rules;
mod sharing;
mod simulation;

use namespace::command::Op;
use namespace::snapshots::replicated::queries;
use namespace::txn::{TxnError, TxnResult};
use wire::id::Ino;
use wire::meta::volume::*;
use wire::meta::*;
use wire::net::Endpoint;
use wire::status::Status;
use wire::version::Added;

use crate::harness::{ROOT, World, name, registration};

pub fn manage(request: VolumeRequest) -> FsRequest {
    FsRequest::Volume(Added(Box::new(request)))
}

pub fn in_snapshot(snapshot: SnapshotRef, ino: Ino, query: SnapshotQuery) -> FsRequest {
    FsRequest::InSnapshot(Added(Box::new(SnapshotRead { snapshot, ino, query })))
}

pub fn clone_file(from: Ino, snapshot: Option<SnapshotRef>, to: Ino, len: u64) -> FsRequest {
    FsRequest::Lease(LeaseRequest::CloneFile(Added(CloneFile { from, snapshot, to, len })))
}

pub fn manual(volume: Ino, text: &str) -> NewSnapshot {
    NewSnapshot { volume, name: name(text), uid: 10, hold: None, is_temporary: false }
}

#[track_caller]
pub fn volume_reply(reply: Result<FsReply, Status>) -> VolumeReply {
    match reply {
        Ok(FsReply::Volume(reply)) => *reply.0,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
pub fn taken(volume: Ino, reply: Result<FsReply, Status>) -> SnapshotRef {
    match volume_reply(reply) {
        VolumeReply::Snapshot(info) => SnapshotRef { volume, id: info.id },
        other => panic!("{other:?}"),
    }
}

fn status_of<T>(result: TxnResult<T>) -> Result<T, Status> {
    result.map_err(|fail| match fail {
        TxnError::Status(status) => status,
        TxnError::Store(error) => panic!("{error}"),
    })
}

impl World {
    /// A world with two bricks and the empty volume `/v`.
    pub fn with_volume() -> (Self, Ino) {
        Self::with_volume_at(wire::version::PROTOCOL_VERSION)
    }

    fn with_volume_at(version: u16) -> (Self, Ino) {
        let mut world = World::at_version(version);
        world.op(Op::AddBricks((0..2).map(|id| registration(id, 1, Endpoint::Memory(1))).collect())).unwrap();
        let root = world.make_volume(ROOT, "v");
        (world, root)
    }

    fn make_volume(&mut self, parent: Ino, text: &str) -> Ino {
        let dir = self.mkdir(parent, text);
        let reply = self.manage(VolumeRequest::Create { dir });
        assert!(matches!(reply, VolumeReply::Volume(VolumeInfo { is_ready: true, .. })), "{reply:?}");
        dir
    }

    #[track_caller]
    fn manage(&mut self, request: VolumeRequest) -> VolumeReply {
        if request.is_mutation() {
            return volume_reply(self.fs(manage(request)));
        }
        queries::query(self.store(), &request, Timestamp { secs: self.now, nanos: 0 }).unwrap()
    }

    #[track_caller]
    pub fn snapshot(&mut self, volume: Ino, text: &str) -> SnapshotRef {
        taken(volume, self.fs(manage(VolumeRequest::Take(manual(volume, text)))))
    }

    fn read_in(&self, snapshot: SnapshotRef, ino: Ino, query: SnapshotQuery) -> Result<FsReply, Status> {
        status_of(queries::read(self.store(), &SnapshotRead { snapshot, ino, query }))
    }
}
