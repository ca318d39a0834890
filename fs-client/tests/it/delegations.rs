//! Directories that belong to a mount for a while, as programs find them while the namespace can't be told what was done there.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, Error, FallocateMode, MountConfig, SessionClass, Sharing, Stuck};
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{AttrChanges, FsRequest, MAX_INLINE_BYTES, MAX_UNFLUSHED_STEPS, Name, NewInode};
use wire::status::{FsError, Status};

use crate::cluster::{Cluster, pattern, read_write, until};
use crate::fuse::{Mounted, config, mounted_with};
use crate::holds::is_inline_flush;

/// A mount, and a namespace that gives directories to who asks.
async fn mounted(class: SessionClass) -> Option<Mounted> {
    mounted_as(class, MountConfig { dir_sync: false, ..config() }).await
}

async fn mounted_as(class: SessionClass, mount: MountConfig) -> Option<Mounted> {
    mounted_by(|config| ClientConfig { class, ..config }, mount).await
}

async fn mounted_by(
    change: impl FnOnce(ClientConfig) -> ClientConfig,
    mount: MountConfig,
) -> Option<Mounted> {
    let cluster = Cluster::start().await;
    cluster.namespace.inner.lock().unwrap().gives_delegations = true;
    let client = change(cluster.config());
    mounted_with(cluster, client, mount).await
}

/// Makes files in a directory until it belongs to the mount; how many.
async fn until_owned(m: &Mounted, dir: &'static str) -> u64 {
    let ino = m.client.resolve(dir.as_bytes(), true).await.unwrap().ino;
    let namespace = m.cluster.namespace.clone();
    m.run(move |root| {
        let mut made = 0;
        while !namespace.is_delegated(ino) {
            File::create_new(root.join(dir).join(format!("first-{made}"))).unwrap();
            made += 1;
        }
        made
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn full_namespace_rejects_delegated_creates_and_takes_removals() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    let namespace = &m.cluster.namespace;
    // The namespace must have stored these names before it is full.
    namespace.inner.lock().unwrap().gives_delegations = false;
    m.run(|root| {
        fs::create_dir(root.join("dir")).unwrap();
        for name in ["tree/a", "tree/b", "tree/c", "tree/d"] {
            fs::create_dir_all(root.join(name)).unwrap();
            File::create_new(root.join(name).join("file")).unwrap();
        }
    })
    .await;
    namespace.inner.lock().unwrap().gives_delegations = true;
    until_owned(&m, "dir").await;
    *namespace.refused.lock().unwrap() = Some((FsRequest::adds_to_state, Status::Fs(FsError::NoSpace)));
    namespace.report_free_percent(2).await;
    m.run(|root| {
        let dir = root.join("dir");
        let creates = [
            File::create_new(dir.join("new")).map(drop),
            fs::create_dir(dir.join("new")),
            std::os::unix::fs::symlink("target", dir.join("new")),
            fs::hard_link(dir.join("first-0"), dir.join("new")),
        ];
        for created in creates {
            assert_eq!(Errno::from_io_error(&created.unwrap_err()), Some(Errno::NOSPC));
        }
    })
    .await;
    let existing = m.client.create_path(b"dir/first-0", 0o600, read_write()).await.unwrap();
    m.client.release(existing).await.unwrap();
    m.run(|root| fs::remove_dir_all(root.join("tree")).unwrap()).await;
    m.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_file_is_written_and_closed_without_a_round_trip() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    // Without these the namespace does not know the file, and no brick gets its data.
    m.cluster.namespace.no_steps.store(true, Ordering::SeqCst);
    let mtime = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(77);
    m.run(move |root| {
        let mut file = File::create_new(root.join("dir/large")).unwrap();
        file.write_all(&pattern(1, 3 << 20)).unwrap();
        file.set_modified(mtime).unwrap();
        std::os::unix::fs::fchown(&file, Some(7), Some(8)).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o600)).unwrap();
    })
    .await;
    assert_eq!(m.client.metrics().flights, 0);
    m.cluster.namespace.no_steps.store(false, Ordering::SeqCst);
    let ino = m.client.resolve(b"dir/large", true).await.unwrap().ino;
    m.client.sync_all().await.unwrap();
    let attr = m.cluster.namespace.attr_of(ino);
    assert_eq!((attr.size, attr.mtime, attr.uid, attr.mode), (3 << 20, mtime.into(), 7, 0o600));
    m.end().await;
}

/// What was done while the mount was not heard, and can't be done any more since others were there, comes out of the next `fsync` of whatever
/// file, or out of all that wait for it, and out of that of its directory; what others have made stays theirs.
#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_is_lost_is_told_once() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    let (other, namespace) = (m.cluster.client().await, &m.cluster.namespace);
    let mkdir = async |parent: Ino, text: &str| {
        let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
        other.mkdir(parent, Name::new(text.as_bytes().to_vec()).unwrap(), new).await.unwrap().ino
    };
    let parent = mkdir(Ino::ROOT, "parent").await;
    mkdir(parent, "before").await;
    let elsewhere = other.create_path(b"elsewhere", 0o644, read_write()).await.unwrap();
    other.release(elsewhere).await.unwrap();
    for dir in ["first", "second"] {
        mkdir(Ino::ROOT, dir).await;
        until_owned(&m, dir).await;
        namespace.no_steps.store(true, Ordering::SeqCst);
        m.run(move |root| drop(File::create_new(root.join(dir).join("name")).unwrap())).await;
        // Another machine takes the name, and the session is over.
        let path = format!("{dir}/name");
        let theirs = other.create_path(path.as_bytes(), 0o644, read_write()).await.unwrap();
        let ino = theirs.ino();
        other.write_at(&theirs, 0, b"theirs").await.unwrap();
        other.release(theirs).await.unwrap();
        namespace.expire_sessions();
        let go_on = || namespace.no_steps.store(false, Ordering::SeqCst);
        let told = if dir == "first" {
            go_on();
            m.run(|root| {
                let mut file = File::options().write(true).open(root.join("elsewhere")).unwrap();
                file.write_all(b"data").unwrap();
                // That has all data made durable before.
                fs::rename(root.join("parent/before"), root.join("parent/after")).unwrap();
                [(); 3].map(|()| file.sync_all().err().and_then(|e| e.raw_os_error()))
            })
            .await
        } else {
            let (one, two, ()) = tokio::join!(m.client.sync_all(), m.client.sync_all(), async { go_on() });
            [one, two, m.client.sync_all().await].map(|done| done.err().map(|e| e.errno().raw_os_error()))
        };
        let lost = Some(Errno::IO.raw_os_error());
        assert_eq!(told, [lost, lost.filter(|_| dir == "second"), None], "{dir}");
        let syncs =
            m.run(move |root| [(); 2].map(|()| File::open(root.join(dir)).unwrap().sync_all().is_ok()));
        assert_eq!(syncs.await, [false, true], "{dir} says so itself, whoever has heard of it before");
        let there = other.resolve(path.as_bytes(), true).await.unwrap();
        assert_eq!((there.ino, there.size), (ino, 6), "{dir}");
    }
    assert_eq!(m.client.metrics().lost_pieces, 2);
    other.shutdown().await.unwrap();
    m.end().await;
}

/// Returns when a program waits since it is far ahead of a namespace that takes in nothing, which it does then: how much was `done` by then.
async fn until_far_ahead(m: &Mounted, done: &AtomicU64) -> u64 {
    let waits = || m.client.stuck().iter().any(|call| call.waiting_for.contains("to apply"));
    until("the program waits", waits).await;
    let done = done.load(Ordering::SeqCst);
    m.cluster.namespace.no_steps.store(false, Ordering::SeqCst);
    done
}

/// Programs that are so many steps ahead of a namespace without a leader wait, and go on when there is one: nothing is lost.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_far_ahead_of_the_namespace_waits() {
    const FILES: u64 = 6000;
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    let before = until_owned(&m, "dir").await;
    m.cluster.namespace.no_steps.store(true, Ordering::SeqCst);
    let made = Arc::new(AtomicU64::new(0));
    let program = m.run({
        let made = made.clone();
        move |root| {
            for number in 0..FILES {
                File::create_new(root.join(format!("dir/{number}"))).unwrap();
                made.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    let ((), ahead) = tokio::join!(program, until_far_ahead(&m, &made));
    assert!(
        (MAX_UNFLUSHED_STEPS as u64 / 2..=MAX_UNFLUSHED_STEPS as u64).contains(&ahead),
        "it waited after {ahead} files"
    );
    m.run(|root| File::open(root.join("dir")).unwrap().sync_all().unwrap()).await;
    let dir = m.client.resolve(b"dir", true).await.unwrap().ino;
    assert_eq!(m.cluster.namespace.attr_of(dir).size, before + FILES);
    m.end().await;
}

/// Small files are written and closed while the namespace can't be told, and look as before; then it has all of them.
#[tokio::test(flavor = "multi_thread")]
async fn small_files_are_closed_at_once() {
    const FILES: usize = 200;
    let cluster = Cluster::start().await;
    cluster.namespace.inner.lock().unwrap().gives_delegations = true;
    // As many as the namespace has members.
    cluster.world.map.send_modify(|map| map.replicas = 1);
    let client = ClientConfig { kept_bytes: MAX_INLINE_BYTES, sharing: Sharing::Shared, ..cluster.config() };
    let mount = MountConfig { dir_sync: false, ..config() };
    let Some(m) = mounted_with(cluster, client, mount).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    let no_steps = &m.cluster.namespace.no_steps;
    no_steps.store(true, Ordering::SeqCst);
    m.run(|root| {
        for number in 0..FILES {
            let path = root.join(format!("dir/{number}"));
            let mut file = File::create_new(&path).unwrap();
            file.write_all(&vec![b'x'; number + 1]).unwrap();
            let written = file.metadata().unwrap().modified().unwrap();
            drop(file);
            let closed = fs::metadata(&path).unwrap();
            assert_eq!((closed.len(), closed.modified().unwrap()), (number as u64 + 1, written));
        }
    })
    .await;
    no_steps.store(false, Ordering::SeqCst);
    m.run(|root| File::open(root.join("dir")).unwrap().sync_all().unwrap()).await;
    for number in [0, FILES - 1] {
        let ino = m.client.resolve(format!("dir/{number}").as_bytes(), true).await.unwrap().ino;
        let attr = m.cluster.namespace.attr_of(ino);
        assert_eq!((attr.size, attr.kept), (number as u64 + 1, true));
    }
    m.run(|root| assert!(fs::read(root.join("dir/9")).unwrap() == [b'x'; 10])).await;
    let log = m.cluster.namespace.log.lock().unwrap().clone();
    assert!(!log.iter().any(is_inline_flush));
    m.end().await;
}

/// The mode that a directory gets while it is being taken is the one that is known here from then on.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_changed_while_a_directory_is_taken_is_known() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    let dir = m
        .run(|root| {
            fs::create_dir(root.join("dir")).unwrap();
            File::open(root.join("dir")).unwrap()
        })
        .await;
    let ino = m.client.resolve(b"dir", true).await.unwrap().ino;
    let namespace = &m.cluster.namespace;
    let held = namespace.hold_replies(|request| matches!(request, FsRequest::ReadDir { .. }));
    m.run(|root| {
        for name in ["dir/1", "dir/2", "dir/3"] {
            drop(File::create_new(root.join(name)).unwrap());
        }
    })
    .await;
    until("it is given", || namespace.is_delegated(ino)).await;
    let dir = m
        .run(move |_| {
            dir.set_permissions(fs::Permissions::from_mode(0o700)).unwrap();
            dir
        })
        .await;
    drop(held);
    let mode = m
        .run(move |_| {
            // That waits until it is settled whose the directory is.
            drop(openat(&dir, "4", OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY, Mode::RWXU).unwrap());
            dir.metadata().unwrap().mode() & 0o777
        })
        .await;
    assert_eq!(mode, 0o700);
    m.end().await;
}

/// So do programs that only change attributes of what was made there.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_far_ahead_with_attributes_waits() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    // Not through the kernel: that tells of a close when it likes, and a change that meets one is asked for.
    let file = m.client.create_path(b"dir/new", 0o644, read_write()).await.unwrap();
    let ino = file.ino();
    m.cluster.namespace.no_steps.store(true, Ordering::SeqCst);
    let done = AtomicU64::new(0);
    let program = async {
        for mode in 0..6000 {
            // A change to the present time is not merged with its neighbours.
            let atime = Some(wire::meta::SetTime::Now);
            let changes = AttrChanges { mode: Some(mode % 512), atime, ..AttrChanges::default() };
            m.client.setattr(ino, changes).await.unwrap();
            done.fetch_add(1, Ordering::SeqCst);
        }
    };
    let ((), ahead) = tokio::join!(program, until_far_ahead(&m, &done));
    assert!(
        (MAX_UNFLUSHED_STEPS as u64 / 2..=MAX_UNFLUSHED_STEPS as u64).contains(&ahead),
        "it waited after {ahead} changes"
    );
    m.client.sync_all().await.unwrap();
    assert_eq!(m.cluster.namespace.attr_of(ino).mode, 5999 % 512);
    m.client.release(file).await.unwrap();
    m.end().await;
}

/// Where the namespace does not say where the data of a new file goes, `fsync` says so in time; the data is there when it does.
#[tokio::test(start_paused = true)]
async fn a_file_without_a_place_is_not_waited_for_without_end() {
    let deadline = Duration::from_secs(2);
    let Some(m) =
        mounted_by(|config| ClientConfig { deadline, ..config }, MountConfig { dir_sync: false, ..config() })
            .await
    else {
        return;
    };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    let no_steps = &m.cluster.namespace.no_steps;
    no_steps.store(true, Ordering::SeqCst);
    let file = m.client.create_path(b"dir/new", 0o644, read_write()).await.unwrap();
    m.client.write_at(&file, 0, &[7; 100_000]).await.unwrap();
    let syncs = async { [m.client.sync_all().await, m.client.fsync(&file).await] };
    let said = tokio::time::timeout(deadline * 20, syncs).await.expect("fsync hangs");
    assert!(said.iter().all(|said| matches!(said, Err(Error::Deadline { .. }))), "{said:?}");
    no_steps.store(false, Ordering::SeqCst);
    m.client.fsync(&file).await.unwrap();
    assert_eq!(m.cluster.namespace.size_of(file.ino()), 100_000);
    m.client.release(file).await.unwrap();
    m.end().await;
}

/// However long a namespace takes in no delegated operation, answers to other calls are not kept for all that time: it has room for some
/// thousands, and would answer nothing any more.
#[tokio::test(flavor = "multi_thread")]
async fn steps_that_wait_keep_no_answers() {
    let deadline = Duration::from_secs(2);
    let mount = MountConfig { dir_sync: false, ..config() };
    let Some(m) = mounted_by(|config| ClientConfig { deadline, ..config }, mount).await else { return };
    let namespace = &m.cluster.namespace;
    let elsewhere = m.client.create_path(b"elsewhere", 0o644, read_write()).await.unwrap();
    let ino = elsewhere.ino();
    m.client.release(elsewhere).await.unwrap();
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    namespace.no_steps.store(true, Ordering::SeqCst);
    m.run(|root| drop(File::create_new(root.join("dir/new")).unwrap())).await;
    let are_forgotten = async {
        let mut most = 0;
        loop {
            let file = m.client.open(ino, read_write()).await.unwrap();
            // This takes the write lease and changes nothing.
            m.client.fallocate(&file, FallocateMode::PunchHole, 0, 1).await.unwrap();
            m.client.release(file).await.unwrap();
            let kept = namespace.answers();
            if most >= 10 && kept < most / 2 {
                return;
            }
            most = most.max(kept);
        }
    };
    tokio::time::timeout(Duration::from_secs(60), are_forgotten).await.expect("all answers are kept");
    namespace.no_steps.store(false, Ordering::SeqCst);
    m.end().await;
}

/// What is written to a file is not seen by others before the names that were made before it: a list names nothing that may be lost.
#[tokio::test(flavor = "multi_thread")]
async fn content_comes_after_the_names_before_it() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    let (other, namespace) = (m.cluster.client().await, &m.cluster.namespace);
    let list = other.create_path(b"list", 0o644, read_write()).await.unwrap();
    let ino = list.ino();
    other.release(list).await.unwrap();
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    namespace.no_steps.store(true, Ordering::SeqCst);
    m.run(|root| drop(File::create_new(root.join("dir/new")).unwrap())).await;
    let list = m.client.open(ino, read_write()).await.unwrap();
    m.client.write_at(&list, 0, b"new").await.unwrap();
    let outage = async {
        let waits = |call: &Stuck| call.ino == ino && call.waiting_for.contains("to apply");
        until("it waits", || namespace.size_of(ino) > 0 || m.client.stuck().iter().any(waits)).await;
        assert_eq!(namespace.size_of(ino), 0, "others see the list, and not the file in it");
        namespace.no_steps.store(false, Ordering::SeqCst);
    };
    let (closed, ()) = tokio::join!(m.client.release(list), outage);
    closed.unwrap();
    assert_eq!(namespace.size_of(ino), 3);
    other.shutdown().await.unwrap();
    m.end().await;
}

/// Files that were there before the directory was taken are found without asking what their names stand for.
#[tokio::test(flavor = "multi_thread")]
async fn names_in_a_delegated_directory_are_known() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    let (other, no_names) = (m.cluster.client().await, &m.cluster.namespace.no_names);
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    // That waits until it is settled whose the directory is.
    m.run(|root| drop(File::create_new(root.join("dir/new")).unwrap())).await;
    let dir = m.client.resolve(b"dir", true).await.unwrap().ino;
    no_names.store(true, Ordering::SeqCst);
    let found = m.client.lookup(dir, Name::new(&b"first-0"[..]).unwrap()).await.unwrap();
    no_names.store(false, Ordering::SeqCst);
    assert_eq!(found.ino, other.resolve(b"dir/first-0", true).await.unwrap().ino);
    other.shutdown().await.unwrap();
    m.end().await;
}

/// A directory in which a change may come yet, since it was given up without an answer, is not taken, though that was to be done after it.
#[tokio::test(flavor = "multi_thread")]
async fn a_directory_with_a_change_in_doubt_is_not_taken() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    let dir = m.client.resolve(b"dir", true).await.unwrap().ino;
    let namespace = &m.cluster.namespace;
    namespace.no_dirs.store(true, Ordering::SeqCst);
    let client = m.client.clone();
    let mkdir = tokio::spawn(async move {
        let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
        client.mkdir(dir, Name::new(&b"late"[..]).unwrap(), new).await
    });
    until("it is under way", || m.client.stuck().iter().any(|call| call.what == "mkdir")).await;
    m.run(|root| {
        for name in ["dir/1", "dir/2", "dir/3"] {
            drop(File::create_new(root.join(name)).unwrap());
        }
    })
    .await;
    mkdir.abort();
    assert!(mkdir.await.unwrap_err().is_cancelled());
    let has_done = |what: fn(&FsRequest) -> bool| namespace.log.lock().unwrap().iter().any(what);
    let is_taken = || has_done(|request| matches!(request, FsRequest::TakeDelegation { .. }));
    let is_given_up = || has_done(|request| matches!(request, FsRequest::ReleaseDelegation { .. }));
    until("it is settled", || is_taken() || is_given_up()).await;
    assert!(!is_taken(), "the directory may come yet");
    m.end().await;
}

/// A file that is replaced is no reason to take its directory: the third change is one. The clock is paused, because
/// only changes in quick succession count, and the log has a request twice if it times out.
#[tokio::test(start_paused = true)]
async fn a_directory_is_taken_after_three_changes() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| {
        fs::create_dir(root.join("dir")).unwrap();
        drop(File::create_new(root.join("dir/new")).unwrap());
        fs::rename(root.join("dir/new"), root.join("dir/old")).unwrap();
        // Where the directory is being taken this waits for that.
        drop(File::create_new(root.join("dir/third")).unwrap());
    })
    .await;
    let log = || m.cluster.namespace.log.lock().unwrap().clone();
    let is_taking = |request: &FsRequest| matches!(request, FsRequest::TakeDelegation { .. });
    until("it is taken", || log().iter().any(is_taking)).await;
    let changes =
        |request: &FsRequest| matches!(request, FsRequest::Create { .. } | FsRequest::Rename { .. });
    let before = log().iter().take_while(|request| !is_taking(request)).filter(|r| changes(r)).count();
    assert_eq!(before, 3);
    m.end().await;
}

/// Who ends while the namespace takes in nothing is told that names are lost, though no file has any data.
#[tokio::test(start_paused = true)]
async fn an_end_without_the_namespace_tells_of_names() {
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    // That waits until it is settled whose the directory is.
    m.run(|root| drop(File::create_new(root.join("dir/told")).unwrap())).await;
    m.cluster.namespace.no_steps.store(true, Ordering::SeqCst);
    m.run(|root| fs::create_dir(root.join("dir/new")).unwrap()).await;
    let error = m.client.shutdown_within(Duration::from_secs(1)).await.unwrap_err();
    assert!(matches!(error, Error::Unwritten { bytes: 0, changes: 1.., .. }), "{error}");
}

/// Who is not heard does not go on making names: others may get the directory, and make the same.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_cut_off_makes_no_names() {
    const FILES: u64 = 200_000;
    let Some(m) = mounted(SessionClass::Standard).await else { return };
    m.run(|root| fs::create_dir(root.join("dir")).unwrap()).await;
    until_owned(&m, "dir").await;
    let (namespace, is_over) = (&m.cluster.namespace, Arc::new(AtomicBool::new(false)));
    // It is heard neither by renewals nor by what it tells.
    namespace.deaf.store(u64::MAX, Ordering::SeqCst);
    namespace.no_steps.store(true, Ordering::SeqCst);
    let program = m.run({
        let is_over = is_over.clone();
        move |root| {
            for number in (0..FILES).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                File::create_new(root.join(format!("dir/{number}"))).unwrap();
                // So slowly that it is not far ahead when it is to wait.
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    });
    let outage = async {
        let waits =
            || m.client.stuck().iter().any(|call| call.waiting_for.contains("to answer a session renewal"));
        until("the program waits", waits).await;
        is_over.store(true, Ordering::SeqCst);
        namespace.deaf.store(0, Ordering::SeqCst);
        namespace.no_steps.store(false, Ordering::SeqCst);
    };
    tokio::join!(program, outage);
    m.end().await;
}

/// Who is to take over quickly from others, and they from him, has nothing for himself; nor has who wants names to be durable at once.
#[tokio::test(flavor = "multi_thread")]
async fn mounts_with_dirsync_or_sync_or_of_class_ha_ask_for_each_file() {
    for (class, dir_sync, sync, takes) in [
        (SessionClass::Standard, false, false, true),
        (SessionClass::Ha, false, false, false),
        (SessionClass::Standard, true, false, false),
        (SessionClass::Standard, false, true, false),
    ] {
        let Some(m) = mounted_as(class, MountConfig { dir_sync, sync, ..config() }).await else { return };
        m.run(|root| {
            fs::create_dir(root.join("dir")).unwrap();
            for number in 0..20 {
                File::create_new(root.join(format!("dir/{number}"))).unwrap();
            }
        })
        .await;
        let log = m.cluster.namespace.log.lock().unwrap().clone();
        let has_taken = log.iter().any(|request| matches!(request, FsRequest::TakeDelegation { .. }));
        let asked = log.iter().filter(|request| matches!(request, FsRequest::Create { .. })).count();
        assert_eq!(
            (has_taken, asked == 20),
            (takes, !takes),
            "{class:?}, {dir_sync}, {sync}: asked for {asked} files"
        );
        m.end().await;
    }
}
