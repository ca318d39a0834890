//! One machine has written, and bricks lose that; another one cuts it off, or makes a long hole over it. These bricks keep no trace of either.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use brickyard_fs_client::{Client, FallocateMode, File};
use rustix::io::Errno;
use tokio::sync::RwLockWriteGuard;
use wire::brick::BrickRequest;
use wire::chunk::ChunkKey;
use wire::id::SessionId;
use wire::meta::{AttrChanges, FsRequest, PastCuts};
use wire::status::Status;

use crate::cluster::{CHUNK_BYTES, Cluster, Fault, read_write, until};

/// Of the file, in bytes.
const LENGTH: u64 = 70 * CHUNK_BYTES as u64;
/// Where its second chunk begins, which is written to.
const AT: u64 = CHUNK_BYTES as u64;
const WRITER: SessionId = SessionId(1);
const OTHER: SessionId = SessionId(2);

/// Two machines that have a long file open.
struct Scene {
    cluster: Cluster,
    writer: Client,
    written: Arc<File>,
    other: Client,
    theirs: Arc<File>,
}

impl Scene {
    async fn new() -> Scene {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
        let written = writer.create_path(b"f", 0o600, read_write()).await.unwrap();
        writer.fallocate(&written, FallocateMode::Allocate { keep_size: false }, 0, LENGTH).await.unwrap();
        let theirs = other.open(written.ino(), read_write()).await.unwrap();
        Scene { cluster, writer, written, other, theirs }
    }

    /// It is reported, and not durable.
    async fn write(&self, bytes: &[u8; 4]) {
        self.writer.write_at(&self.written, AT, bytes).await.unwrap();
        self.writer.flush(&self.written).await.unwrap();
    }

    /// The namespace does not take the report for as long as `meanwhile` keeps what it is given.
    async fn write_and_before_its_report(&self, meanwhile: impl AsyncFnOnce(RwLockWriteGuard<'_, ()>)) {
        let namespace = &self.cluster.namespace;
        let reports = || namespace.reports_under_way.load(Ordering::SeqCst);
        let (held, before) = (namespace.held_cuts.write().await, reports());
        tokio::join!(self.write(b"new!"), async {
            until("the report", || reports() > before).await;
            meanwhile(held).await;
        });
    }

    async fn fsync(&self) -> Result<(), Errno> {
        self.writer.fsync(&self.written).await.map_err(|error| error.errno())
    }

    /// From the third byte of what is written on.
    async fn punch(&self) {
        self.other.fallocate(&self.theirs, FallocateMode::PunchHole, AT + 2, LENGTH).await.unwrap();
    }

    async fn resize(&self, size: u64) {
        let changes = AttrChanges { size: Some(size), ..AttrChanges::default() };
        self.other.setattr(self.written.ino(), changes).await.unwrap();
    }

    /// Bricks take no changes from one machine.
    fn hold_up(&self, session: SessionId) {
        self.cluster.world.fault(move |_, request| {
            matches!(request, BrickRequest::Change { writer, .. } if writer.session == session)
                .then_some(Fault::Refuse(Status::Busy))
        });
    }

    /// Bricks lose what was written, and do not take it when it comes again.
    async fn lose_and_hold_up(&self) {
        self.hold_up(WRITER);
        self.cluster.world.restart_all();
        until("it to be sent again", || self.writer.metrics().resends > 0).await;
    }

    fn durable(&self) -> Vec<u8> {
        let ino = self.written.ino();
        let layout = self.cluster.namespace.attr_of(ino).layout;
        self.cluster.world.durable_file(ino, &layout, AT + 4).split_off(AT as usize)
    }
}

/// Who made the hole is not there to send it again.
#[tokio::test(flavor = "multi_thread")]
async fn a_hole_that_is_lost_too_shows_nothing_older() {
    let scene = Scene::new().await;
    scene.write(b"old.").await;
    scene.fsync().await.unwrap();
    scene.write(b"new!").await;
    scene.punch().await;
    scene.hold_up(OTHER);
    scene.cluster.world.restart_all();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"ne\0\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_takes_nothing_that_was_written_after_it() {
    let scene = Scene::new().await;
    scene.punch().await;
    scene.other.fsync(&scene.theirs).await.unwrap();
    scene.write(b"new!").await;
    scene.cluster.world.restart_all();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_is_made_anew_if_bricks_restart_before_it_is_noted() {
    let scene = Scene::new().await;
    let Cluster { namespace, world, .. } = &scene.cluster;
    let far = 5 * AT;
    scene.write(b"old.").await;
    scene.fsync().await.unwrap();
    scene.writer.write_at(&scene.written, far, b"new!").await.unwrap();
    scene.writer.flush(&scene.written).await.unwrap();
    scene.lose_and_hold_up().await;
    let is_there = || {
        let key = ChunkKey { ino: scene.written.ino(), index: far / AT };
        world.bricks.lock().unwrap().values().any(|brick| brick.memory.contains_key(&key))
    };
    let held = namespace.held_cuts.write().await;
    tokio::join!(scene.punch(), async {
        until("the hole to be noted", || namespace.cuts_under_way.load(Ordering::SeqCst) > 0).await;
        world.restart_all();
        world.heal();
        until("the hole to be filled", is_there).await;
        scene.writer.write_at(&scene.written, AT, b"seen").await.unwrap();
        // That has the bricks take it, and tells the namespace nothing.
        scene.writer.seek_data(&scene.written, 0).await.unwrap();
        drop(held);
    });
    assert_eq!(scene.other.read_at(&scene.theirs, far, 4).await.unwrap(), [0; 4][..]);
    assert_eq!(scene.other.read_at(&scene.theirs, AT, 4).await.unwrap(), "seen", "it was made twice here");
}

/// The namespace knew of no cut when it was asked.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_held_up_is_asked_about_anew() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    scene.lose_and_hold_up().await;
    scene.resize(AT + 2).await;
    scene.resize(LENGTH).await;
    scene.cluster.world.restart_all();
    scene.cluster.world.heal();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"ne\0\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_found_cut_while_it_is_sent_again_is_written_anew() {
    let scene = Scene::new().await;
    let Cluster { namespace, world, .. } = &scene.cluster;
    scene.resize(0).await;
    let reports = || {
        namespace.log.lock().unwrap().iter().filter(|r| matches!(r, FsRequest::ReportWrite { .. })).count()
    };
    let before = reports();
    scene
        .write_and_before_its_report(async |held| {
            scene.lose_and_hold_up().await;
            drop(held);
            until("the report to be refused", || reports() > before).await;
            world.heal();
        })
        .await;
    scene.fsync().await.unwrap();
    assert_eq!((namespace.size_of(scene.written.ino()), scene.durable()), (AT + 4, b"new!".to_vec()));
}

/// Its report is answered while it is on its way again, or when it is back.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_again_beside_its_report_is_cut_like_the_rest() {
    for is_back in [false, true] {
        let scene = Scene::new().await;
        let world = &scene.cluster.world;
        scene
            .write_and_before_its_report(async |_held| {
                scene.lose_and_hold_up().await;
                if is_back {
                    let changes = world.changes.load(Ordering::SeqCst);
                    world.refuse_commits();
                    let is_held = || scene.writer.metrics().uncommitted_bytes_now > 0;
                    until("it to be back", || world.changes.load(Ordering::SeqCst) > changes && is_held())
                        .await;
                }
            })
            .await;
        scene.resize(AT + 2).await;
        scene.resize(LENGTH).await;
        world.restart_all();
        world.heal();
        scene.fsync().await.unwrap();
        assert_eq!(scene.durable(), b"ne\0\0", "back before the answer: {is_back}");
    }
}

/// Nor is it given up.
#[tokio::test(start_paused = true)]
async fn nothing_is_sent_again_unless_the_cuts_are_known() {
    let scene = Scene::new().await;
    let no_cuts = &scene.cluster.namespace.no_cuts;
    scene.write(b"new!").await;
    no_cuts.store(true, Ordering::SeqCst);
    scene.cluster.world.restart_all();
    assert_eq!(scene.fsync().await, Err(Errno::IO));
    let read = scene.writer.read_at(&scene.written, AT, 4).await;
    assert_eq!(read.map_err(|error| error.errno()), Err(Errno::IO));
    assert_eq!(scene.writer.metrics().resends, 0);
    no_cuts.store(false, Ordering::SeqCst);
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_older_than_the_known_cuts_is_given_up() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    scene.resize(0).await;
    for more in 0..PastCuts::MOST as u64 {
        scene.resize(LENGTH + more).await;
    }
    scene.cluster.world.restart_all();
    assert_eq!(scene.fsync().await, Err(Errno::IO));
    assert_eq!((scene.writer.metrics().resends, scene.writer.metrics().lost_bytes), (0, 4));
    // It is told once.
    scene.write(b"next").await;
    scene.fsync().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_knows_its_own_cuts_however_many() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    for more in 0..2 * PastCuts::MOST as u64 {
        let changes = AttrChanges { size: Some(LENGTH + more), ..AttrChanges::default() };
        scene.writer.setattr(scene.written.ino(), changes).await.unwrap();
    }
    scene.cluster.world.restart_all();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
}
