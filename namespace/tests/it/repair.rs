//! Repairs of deliberately damaged states, while they are in use.

use namespace::command::inconsistency::{Inconsistency, InodeCounts, LostDir};
use namespace::command::{Op, Outcome};
use namespace::fsck::scan::verify;
use namespace::store::db::Db;
use namespace::store::records::{Entry, Inode, encode};
use namespace::store::{Read, Write, keys};
use namespace::tree::replicated::lost_found::lost_found;
use namespace::txn::load;
use wire::id::*;
use wire::meta::*;
use wire::net::Role;
use wire::status::Status;

use crate::cluster::{Cluster, call};
use crate::harness::{ROOT, World, name};
use crate::repair_cases::{HELD, INODES, NAMES, NUMBERS};

/// The maximum number of scans that a repair may need.
const MAX_SCANS: usize = 400;

impl World {
    pub fn store(&self) -> &crate::store::MemStore {
        self.machine.store()
    }

    pub fn repair_one(&mut self, inconsistency: Inconsistency) -> Vec<String> {
        match self.op(Op::Repair(inconsistency)) {
            Ok(Outcome::Repaired(repaired)) => {
                repaired.into_iter().map(|repaired| repaired.description).collect()
            }
            Ok(other) => panic!("{other:?}"),
            Err(_) => Vec::new(),
        }
    }

    /// Scans and repairs until nothing is left, as the service does. Returns the descriptions of the repairs.
    pub fn repair(&mut self) -> Vec<String> {
        let mut all = Vec::new();
        for _ in 0..MAX_SCANS {
            let report = verify(self.store()).unwrap();
            let mut done = Vec::new();
            for phase in report.inconsistencies.into_values() {
                if phase.iter().any(Inconsistency::needs_lost_found)
                    && lost_found(self.store()).unwrap().is_none()
                {
                    done.extend(self.repair_one(Inconsistency::LostFound));
                }
                for inconsistency in phase {
                    done.extend(self.repair_one(inconsistency));
                }
                if !done.is_empty() {
                    break;
                }
            }
            if done.is_empty() {
                return all;
            }
            all.extend(done);
        }
        panic!("the repair does not terminate: {:?}", &all[all.len() - 20..]);
    }

    pub fn put_record<T: serde::Serialize>(&self, key: Vec<u8>, record: &T) {
        self.store().put_raw(&key, Some(encode(record).unwrap()));
    }

    pub fn remove(&self, key: Vec<u8>) {
        assert!(self.store().get(&key).unwrap().is_some(), "{}", key.escape_ascii());
        self.store().put_raw(&key, None);
    }

    pub fn entry(&self, parent: Ino, text: &str) -> Entry {
        load(self.store(), &keys::entry(parent, &name(text))).unwrap().unwrap()
    }

    pub fn inode(&self, ino: Ino) -> Inode {
        load(self.store(), &keys::inode(ino)).unwrap().unwrap()
    }

    pub fn corrupt_inode(&self, ino: Ino, change: impl FnOnce(&mut Inode)) {
        let mut inode = self.inode(ino);
        change(&mut inode);
        self.put_record(keys::inode(ino), &inode);
    }

    /// Removes a directory entry, its listing record and its inode's back link.
    pub fn forget(&self, parent: Ino, text: &str) {
        let entry = self.entry(parent, text);
        self.remove(keys::entry(parent, &name(text)));
        self.remove(keys::listed(parent, entry.cookie));
        self.store().put_raw(&keys::back_link(entry.ino), None);
    }

    pub fn lock_whole_file(&mut self, ino: Ino) {
        let (kind, mode, range) = (LockKind::Flock, LockMode::Exclusive, LockRange::ALL);
        let request =
            LockRequest { ino, handle: LockHandle(1), owner: LockOwner(2), kind, mode, range, pid: 3 };
        assert!(matches!(self.fs(FsRequest::Lock(request)), Ok(FsReply::Locked { .. })));
    }
}

/// The inodes that [`tree`] creates.
pub struct Tree {
    pub dir: Ino,
    pub sub: Ino,
    pub file: Ino,
    pub deep: Ino,
    pub written: Ino,
}

/// `/dir/file` with the hard link `/hard`, `/dir/sub/deep`, and `/written`, which is leased for writing and locked.
pub fn tree() -> (World, Tree) {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let sub = world.mkdir(dir, "sub");
    let file = world.written_file(dir, "file", 5000);
    world.fs(FsRequest::Link { ino: file, parent: ROOT, name: name("hard"), checked: None.into() }).unwrap();
    let deep = world.written_file(sub, "deep", 300);
    world.set_xattr(deep, "user.a", b"1").unwrap();
    let written = world.written_file(ROOT, "written", 9000);
    world.acquire(written);
    world.lock_whole_file(written);
    (world, Tree { dir, sub, file, deep, written })
}

/// Invariants 1 and 2 of `fsck::replicated`: each kind of damage is found and repaired, and a consistent state needs
/// no repair.
#[test]
fn each_inconsistency_is_repaired() {
    for (title, damage, problem, repair, then) in [NAMES, INODES, HELD, NUMBERS].into_iter().flatten() {
        let (mut world, tree) = tree();
        world.assert_consistent();
        assert_eq!(world.repair(), Vec::<String>::new(), "{title}");
        damage(&mut world, &tree);
        world.reopen();
        let report = verify(world.store()).unwrap();
        let problems = &report.problems;
        assert!(problems.iter().any(|line| line.contains(problem)), "{title}: {problems:?}");
        assert!(report.repairable() > 0, "{title}");
        let done = world.repair();
        assert!(done.iter().any(|line| line.contains(repair)), "{title}: {done:?}");
        let left = verify(world.store()).unwrap().problems;
        assert_eq!(left, Vec::<String>::new(), "{title}: {done:?}");
        then(&mut world, &tree);
        world.reopen();
        world.assert_consistent();
        // The repaired state accepts new mutations.
        world.session = world.open_session(9);
        world.mkdir(ROOT, "later");
        world.assert_consistent();
    }
}

/// Invariants 1 and 5 of `fsck::replicated`: a count from an outdated scan is not written.
#[test]
fn outdated_inconsistency_changes_nothing() {
    let (mut world, tree) = tree();
    let seen = world.inode(tree.file);
    let count =
        InodeCounts { ino: tree.file, ctime: seen.ctime, links: 2, entries: 0, subdirs: 0, parent: ROOT };
    world.unlink(ROOT, "hard").unwrap();
    assert_eq!(world.repair_one(Inconsistency::LinkCounts(count)), Vec::<String>::new());
    assert_eq!(world.attr(tree.file).nlink, 1);
    // The state machine checks every other kind against the current records.
    let dir = Inconsistency::Dir(LostDir { ino: tree.dir, ..Default::default() });
    for inconsistency in [
        dir,
        Inconsistency::NextIno(tree.file),
        Inconsistency::Entry { parent: tree.dir, name: name("file") },
        Inconsistency::Entry { parent: tree.dir, name: name("none") },
        Inconsistency::Listed { parent: tree.dir, cookie: DirCookie(16), missing_link_at: None },
        Inconsistency::Orphan(tree.file),
        Inconsistency::Xattrs(tree.deep),
        Inconsistency::Inode(tree.deep),
        Inconsistency::ExtraLink { ino: tree.dir, name: (ROOT, name("dir")), keep: None },
        Inconsistency::ExtraLink {
            ino: tree.dir,
            name: (ROOT, name("dir")),
            keep: Some((ROOT, name("dir"))),
        },
        Inconsistency::Loop { ino: tree.sub, name: (tree.dir, name("sub")) },
        Inconsistency::BackLink { ino: tree.deep, named: None },
        Inconsistency::LockIndex { session: world.session, ino: tree.written },
        Inconsistency::Locks(tree.written),
        Inconsistency::LockGeneration(tree.written),
        Inconsistency::Recalled { session: world.session, ino: tree.written },
        Inconsistency::Session(world.session),
        Inconsistency::Session(SessionId(1 << 40)),
        Inconsistency::Writer { ino: tree.written, session: world.session },
        Inconsistency::LegacyTruncation(tree.written),
        Inconsistency::PendingTruncation(tree.written),
        Inconsistency::Journal { first: JournalIndex(1), next: JournalIndex(2) },
        Inconsistency::OldChanges(0),
        Inconsistency::Change { dir: ROOT, index: JournalIndex(1) },
        Inconsistency::Counters(Default::default()),
    ] {
        let before = world.store().dump();
        assert_eq!(world.repair_one(inconsistency.clone()), Vec::<String>::new(), "{inconsistency:?}");
        let mut after = world.store().dump();
        after.insert(keys::APPLIED.to_vec(), before[keys::APPLIED].clone());
        assert_eq!(after, before, "{inconsistency:?}");
    }
}

/// Invariant 4 of `fsck::replicated`: a repair neither overwrites an unreadable record nor deletes records that it
/// may refer to.
#[test]
fn unreadable_record_is_left_alone() {
    for key in [
        |tree: &Tree| keys::inode(tree.dir),
        |tree: &Tree| keys::inode(tree.deep),
        |tree: &Tree| keys::entry(tree.sub, &name("deep")),
        |_: &Tree| keys::entry(ROOT, &name("dir")),
    ] {
        let (mut world, tree) = tree();
        let key = key(&tree);
        let mut record = world.store().get(&key).unwrap().unwrap();
        record[0] = 9;
        world.store().put_raw(&key, Some(record));
        let inodes = |world: &World| world.store().all(b"I").unwrap();
        let (names, before) = (world.store().all(b"D").unwrap(), inodes(&world));
        world.repair();
        assert_eq!((world.store().all(b"D").unwrap(), inodes(&world)), (names, before));
        assert!(verify(world.store()).unwrap().problems.iter().any(|line| line.contains("format 9")));
    }
}

/// Only the administrator may scan and repair. The reply describes each repair and gives its path.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrator_repairs_through_the_service() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let (kept, lost) = (client.file("kept", 5).await, client.file("lost", 7).await);
    cluster.stop().await;
    {
        let db = Db::open(&cluster.config.dir).unwrap();
        let entry: Entry = load(&db, &keys::entry(ROOT, &name("lost"))).unwrap().unwrap();
        let mut inode: Inode = load(&db, &keys::inode(kept)).unwrap().unwrap();
        inode.nlink = 3;
        let deleted =
            [keys::entry(ROOT, &name("lost")), keys::listed(ROOT, entry.cookie), keys::back_link(lost)];
        let mut changes: std::collections::BTreeMap<_, _> =
            deleted.into_iter().map(|key| (key, None)).collect();
        changes.insert(keys::inode(kept), Some(encode(&inode).unwrap()));
        db.write(&changes).unwrap();
    }
    cluster.restart_stopped().await;
    let to = cluster.endpoint();
    let ask = |request| MetaRequest::Check(request);
    for role in [Role::Client, Role::Brick, Role::Namespace] {
        for request in [CheckRequest::Repair, CheckRequest::Scan, CheckRequest::ScanLocal] {
            let net = cluster.net(role, 7);
            assert_eq!(call(&net, to, None, 0, ask(request)).await, Err(Status::Forbidden));
        }
    }
    for request in [CheckRequest::Scan, CheckRequest::ScanLocal] {
        let scan = call(&cluster.admin, to, None, 0, ask(request)).await;
        let Ok(MetaReply::Check(CheckReply::Scanned { problems, repairable: mendable, .. })) = scan else {
            panic!("{scan:?}")
        };
        assert!(problems.len() >= 2 && mendable >= 2, "{problems:?}");
    }
    let mut reported = Vec::new();
    loop {
        let repaired = call(&cluster.admin, to, None, 0, ask(CheckRequest::Repair)).await;
        let Ok(MetaReply::Check(CheckReply::Repaired {
            repairs,
            omitted: untold,
            more,
            has_exclusive_mount: sole,
        })) = repaired
        else {
            panic!("{repaired:?}")
        };
        assert_eq!((untold, sole, more), (0, false, !repairs.is_empty()));
        if !more {
            break;
        }
        let path = |path: bytes::Bytes| String::from_utf8(path.to_vec()).unwrap();
        reported
            .extend(repairs.into_iter().filter_map(|repair| Some((repair.description, path(repair.path?)))));
    }
    let is_reported = |what: &str, path: &str| reported.iter().any(|(w, p)| w.contains(what) && p == path);
    assert!(is_reported("is 1, and was 3", "/kept"), "{reported:?}");
    assert!(is_reported("had no name, and was linked", &format!("/lost+found/#{lost}")), "{reported:?}");
    cluster.assert_consistent().await;
    // A client can still use the file under its inode number.
    let again = client.attr(FsRequest::GetAttr { ino: lost }).await.unwrap();
    assert_eq!((again.size, again.nlink), (7, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_check_spans_several_requests() {
    let cluster = Cluster::new(0, |config| config.check_wait = std::time::Duration::ZERO).await;
    let client = cluster.client(1).await;
    let names: Vec<String> = (0..2000).map(|number| number.to_string()).collect();
    futures_util::future::join_all(names.iter().map(|name| client.create(name, Access::Read))).await;
    let ask =
        async |request| call(&cluster.admin, cluster.endpoint(), None, 0, MetaRequest::Check(request)).await;
    let Ok(MetaReply::Check(CheckReply::Running(number))) = ask(CheckRequest::Scan).await else {
        panic!("the check finished within one tick of the timer")
    };
    let reply = loop {
        match ask(CheckRequest::Await(number)).await.unwrap() {
            MetaReply::Check(CheckReply::Running(same)) => assert_eq!(same, number),
            reply => break reply,
        }
    };
    let consistent = CheckReply::Scanned { inodes: 2001, entries: 2000, problems: Vec::new(), repairable: 0 };
    assert_eq!(reply, MetaReply::Check(consistent));
    assert_eq!(ask(CheckRequest::Await(number)).await, Err(Status::Malformed));
}
