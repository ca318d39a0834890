//! Compares the state machine with the model on random operations, in batches, with restarts and retries in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use namespace::command::{Answer, Command, Op, Outcome};
use namespace::store::db::Db;
use namespace::store::records::Inode;
use namespace::store::{Write, keys};
use namespace::txn::load;
use proptest::prelude::*;
use wire::id::{CallSeq, DataVersion, Ino, SessionId};
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::harness::{World, acquire, empty_flush, flush, name, new, release};
use crate::model::{Lease, Model};

/// The random inputs of one step. Their meaning depends on the state when the step runs.
#[derive(Debug, Clone, Copy)]
struct Step {
    operation: u8,
    a: u16,
    b: u16,
    x: u8,
    y: u8,
    n: u32,
}

fn steps(max: usize) -> impl Strategy<Value = Vec<Step>> {
    let step = (0u8..38, any::<u16>(), any::<u16>(), 0u8..5, 0u8..5, any::<u32>())
        .prop_map(|(operation, a, b, x, y, n)| Step { operation, a, b, x, y, n });
    prop::collection::vec(step, 1..max)
}

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The part of an answer that the model predicts.
#[derive(Debug, PartialEq)]
enum Expected {
    Done,
    /// The state of a file, with this data version.
    File(DataVersion),
    Superseded,
    Failed(Status),
}

struct Run<S: Write> {
    world: World<S>,
    model: Model,
    leases: BTreeMap<u64, Lease>,
    sessions: [SessionId; 2],
    batch: Vec<(Command, Expected)>,
    /// The commands that were answered, with their replies, for retries.
    past: Vec<(Command, Answer)>,
    freed: BTreeSet<u64>,
}

impl<S: Write> Run<S> {
    fn new(mut world: World<S>) -> Self {
        let second = world.open_session(2);
        let sessions = [world.session, second];
        Self {
            world,
            model: Model::new(),
            leases: BTreeMap::new(),
            sessions,
            batch: Vec::new(),
            past: Vec::new(),
            freed: BTreeSet::new(),
        }
    }

    fn any_dir(&self, pick: u16) -> u64 {
        // Sometimes pick an inode that is not a directory, or that was freed.
        if pick.is_multiple_of(13) {
            return 1 + u64::from(pick) % self.model.next;
        }
        let dirs: Vec<_> =
            self.model.nodes.iter().filter(|(_, n)| n.kind == FileKind::Directory).map(|(i, _)| *i).collect();
        dirs[usize::from(pick) % dirs.len()]
    }

    fn any_inode(&self, pick: u16) -> u64 {
        1 + u64::from(pick) % self.model.next
    }

    /// Queues a request with the result that the model predicts.
    fn push(&mut self, client: usize, request: FsRequest, expected: Result<(), FsError>) {
        self.expect(
            client,
            request,
            expected.map_or_else(|error| Expected::Failed(error.into()), |()| Expected::Done),
        );
    }

    fn expect(&mut self, client: usize, request: FsRequest, expected: Expected) {
        self.world.session = self.sessions[client];
        let command = self.world.command(request);
        self.batch.push((command, expected));
    }

    fn step(&mut self, step: Step) {
        let (x, y) = (NAMES[usize::from(step.x)], NAMES[usize::from(step.y)]);
        let (parent, other) = (self.any_dir(step.a), self.any_dir(step.b));
        let ino = self.any_inode(step.b);
        let client = (step.n & 1) as usize;
        let mode = (step.n & 0o7777) as u16;
        match step.operation {
            0..=4 => {
                let expected = self.model.make(parent, x, FileKind::Directory, mode).map(|_| ());
                self.push(
                    client,
                    FsRequest::Mkdir { parent: Ino(parent), name: name(x), new: new(mode) },
                    expected,
                );
            }
            5..=7 => {
                let kind = [FileKind::File, FileKind::Fifo, FileKind::BlockDevice][step.n as usize % 3];
                let expected = self.model.make(parent, x, kind, mode).map(|_| ());
                let request =
                    FsRequest::Mknod { parent: Ino(parent), name: name(x), new: new(mode), kind, rdev: 7 };
                self.push(client, request, expected);
            }
            8..=10 => self.create(client, parent, x, step),
            11 => {
                let target = format!("to/{y}");
                let made = self.model.make(parent, x, FileKind::Symlink, 0o777);
                if let Ok(made) = made {
                    let node = self.model.nodes.get_mut(&made).unwrap();
                    node.target = target.clone();
                    node.size = target.len() as u64;
                }
                let request = FsRequest::Symlink {
                    parent: Ino(parent),
                    name: name(x),
                    target: target.into(),
                    new: new(0),
                };
                self.push(client, request, made.map(|_| ()));
            }
            12 | 13 => {
                let expected = self.model.link(ino, parent, x);
                self.push(
                    client,
                    FsRequest::Link {
                        ino: Ino(ino),
                        parent: Ino(parent),
                        name: name(x),
                        checked: None.into(),
                    },
                    expected,
                );
            }
            14..=16 => {
                let expected = self.model.remove(parent, x, false);
                self.push(
                    client,
                    FsRequest::Unlink { parent: Ino(parent), name: name(x), checked: Default::default() },
                    expected,
                );
            }
            17 => {
                let expected = self.model.remove(parent, x, true);
                self.push(
                    client,
                    FsRequest::Rmdir { parent: Ino(parent), name: name(x), checked: Default::default() },
                    expected,
                );
            }
            18..=22 => {
                let mode =
                    [RenameMode::Replace, RenameMode::Exchange, RenameMode::NoReplace, RenameMode::Replace]
                        [step.n as usize % 4];
                let expected = self.model.rename((parent, x), (other, y), mode);
                let request = FsRequest::Rename {
                    parent: Ino(parent),
                    name: name(x),
                    new_parent: Ino(other),
                    new_name: name(y),
                    mode,
                    checked: Default::default(),
                };
                self.push(client, request, expected);
            }
            23 | 24 => self.xattr(client, ino, x, step),
            25 | 26 => self.set_attr(client, ino, step),
            27..=30 => self.acquire(client, step),
            31..=34 => self.flush_or_release(step),
            35 => self.finish_session(step),
            36 => self.reclaim(),
            _ => self.retry(step),
        }
    }

    fn create(&mut self, client: usize, parent: u64, x: &str, step: Step) {
        let access = if step.n & 4 != 0 { Access::Write } else { Access::Read };
        let exclusive = step.n & 2 != 0 || access == Access::Write;
        let found = self.model.entry(parent, x);
        let expected = match found {
            Ok(Some(ino)) => match self.model.nodes[&ino].kind {
                _ if exclusive => Err(FsError::Exists),
                FileKind::File => Ok(ino),
                FileKind::Directory => Err(FsError::IsDirectory),
                _ => Err(FsError::Exists),
            },
            _ => self.model.make(parent, x, FileKind::File, 0o600),
        };
        if let (Ok(ino), Access::Write) = (expected, access) {
            self.leases.entry(ino).or_default().holders.insert(self.sessions[client], DataVersion(0));
        }
        let request =
            FsRequest::Create { parent: Ino(parent), name: name(x), new: new(0o600), exclusive, access };
        self.push(client, request, expected.map(|_| ()));
    }

    fn xattr(&mut self, client: usize, ino: u64, x: &str, step: Step) {
        let key = format!("user.{x}");
        let key_bytes = Bytes::from(key.clone().into_bytes());
        let node = self.model.nodes.get_mut(&ino);
        if step.n & 8 == 0 {
            let mode = [XattrMode::Any, XattrMode::Create, XattrMode::Replace][step.n as usize % 3];
            let value = format!("{}", step.n);
            let expected = match node {
                None => Err(FsError::Stale),
                Some(node) => match (node.xattrs.contains_key(&key), mode) {
                    (true, XattrMode::Create) => Err(FsError::Exists),
                    (false, XattrMode::Replace) => Err(FsError::NoAttribute),
                    _ => {
                        node.xattrs.insert(key, value.clone());
                        Ok(())
                    }
                },
            };
            let request = FsRequest::SetXattr {
                ino: Ino(ino),
                name: key_bytes,
                value: value.into(),
                mode,
                checked: None.into(),
            };
            self.push(client, request, expected);
        } else {
            let expected = match node {
                None => Err(FsError::Stale),
                Some(node) => node.xattrs.remove(&key).map(|_| ()).ok_or(FsError::NoAttribute),
            };
            self.push(
                client,
                FsRequest::RemoveXattr { ino: Ino(ino), name: key_bytes, checked: None.into() },
                expected,
            );
        }
    }

    fn set_attr(&mut self, client: usize, ino: u64, step: Step) {
        let mode = (step.n & 2 != 0).then_some((step.n >> 4) as u16 & 0o7777);
        let node = self.model.nodes.get_mut(&ino).ok_or(FsError::Stale);
        let expected = node.map(|node| node.mode = mode.unwrap_or(node.mode));
        let changes = AttrChanges { mode, ..AttrChanges::default() };
        self.push(client, FsRequest::SetAttr { ino: Ino(ino), changes, checked: None.into() }, expected);
    }

    fn acquire(&mut self, client: usize, step: Step) {
        // Half of the requests go to files that have had a holder, so that they conflict.
        let leased = self.leases.keys().nth(usize::from(step.a) % (2 * self.leases.len() + 1));
        let ino = leased.copied().unwrap_or_else(|| self.any_inode(step.b));
        let mode = if step.x < 2 { WriteMode::Shared } else { WriteMode::Exclusive };
        let resume = (step.y == 0).then_some(DataVersion(u64::from(step.n >> 8) % 3));
        let expected = match self.model.nodes.get(&ino).map(|n| n.kind) {
            None => Expected::Failed(FsError::Stale.into()),
            Some(FileKind::File) => {
                let lease = self.leases.entry(ino).or_default();
                if resume.is_some_and(|grant| lease.superseded.contains(&grant) || grant > lease.version) {
                    Expected::Superseded
                } else {
                    let granted = lease.grant(self.sessions[client], mode, resume.is_some());
                    granted.map_or(Expected::Failed(Status::Busy), Expected::File)
                }
            }
            Some(FileKind::Directory) => Expected::Failed(FsError::IsDirectory.into()),
            Some(_) => Expected::Failed(FsError::Invalid.into()),
        };
        self.expect(client, acquire(Ino(ino), mode, resume), expected);
    }

    fn flush_or_release(&mut self, step: Step) {
        let client = (step.n & 1) as usize;
        let (session, pick) = (self.sessions[client], usize::from(step.a) % self.leases.len().max(1));
        let Some((&ino, lease)) = self.leases.iter_mut().nth(pick) else { return };
        let held = lease.holders.get(&session).copied();
        let grant = held.filter(|_| step.n & 14 != 0).unwrap_or(DataVersion(u64::from(step.y)));
        if step.operation == 31 {
            lease.holders.retain(|holder, held| (*holder, *held) != (session, grant));
            return self.push(client, release(Ino(ino), grant), Ok(()));
        }
        let (end, mtime) = (u64::from(step.n % 100_000), Timestamp { secs: self.world.now, nanos: 9 });
        let written = Some(Written { end, mtime, allocated_delta_bytes: i64::from(step.n % 9000) - 1000 });
        let mode = (step.x == 0).then_some(step.b & 0o7777);
        let size = (step.y < 2).then_some(u64::from(step.n % 50_000));
        let changes = AttrChanges { mode, size, ..AttrChanges::default() };
        let then = (changes != AttrChanges::default()).then_some(DeferredSetAttr { changes, at: mtime });
        let release = step.n & 16 != 0;
        let expected = if held != Some(grant) {
            Expected::Superseded
        } else if size.is_some() && lease.mode == WriteMode::Shared {
            Expected::Failed(Status::Malformed)
        } else {
            let node = self.model.nodes.get_mut(&ino).unwrap();
            (node.size, node.mode) = (size.unwrap_or(node.size.max(end)), mode.unwrap_or(node.mode));
            lease.holders.retain(|holder, _| !release || *holder != session);
            Expected::File(lease.version)
        };
        self.expect(
            client,
            flush(Flush { written, then, release, ..empty_flush(Ino(ino), grant) }),
            expected,
        );
    }

    fn finish_session(&mut self, step: Step) {
        self.flush();
        let client = usize::from(step.a % 2);
        let session = self.sessions[client];
        self.world.op(Op::EndSession { session, clean: step.n & 1 == 0 }).unwrap();
        self.leases.values_mut().for_each(|lease| lease.holders.retain(|holder, _| *holder != session));
        self.past.retain(|(c, _)| c.caller.unwrap().session != session);
        self.sessions[client] = self.world.open_session(client as u8 + 1);
        assert!(self.sessions[client] > session);
    }

    fn reclaim(&mut self) {
        self.flush();
        let removed: Vec<u64> =
            self.model.nodes.keys().filter(|i| self.model.is_removed(**i)).copied().collect();
        self.world.op(Op::Reclaim(removed.iter().copied().map(Ino).collect())).unwrap();
        for ino in removed {
            if self.leases.get(&ino).is_none_or(|lease| lease.holders.is_empty()) {
                self.leases.remove(&ino);
                self.model.nodes.remove(&ino);
                self.freed.insert(ino);
            }
        }
    }

    /// A later retry of an earlier request must get its first reply.
    fn retry(&mut self, step: Step) {
        self.flush();
        if self.past.is_empty() {
            return;
        }
        let at = usize::from(step.a) % self.past.len();
        let (mut command, answer) = self.past[at].clone();
        command.at = self.world.at();
        let twice = self.world.batch(vec![command.clone(), command]);
        assert_eq!(twice.answers, [answer.clone(), answer]);
    }

    /// Applies the queued commands as one batch.
    fn flush(&mut self) {
        let (commands, expected): (Vec<_>, Vec<_>) = std::mem::take(&mut self.batch).into_iter().unzip();
        if commands.is_empty() {
            return;
        }
        let applied = self.world.batch(commands.clone());
        for ((command, expected), answer) in commands.into_iter().zip(expected).zip(applied.answers) {
            let got = match &answer {
                Ok(Outcome::Fs(FsReply::File(file))) => Expected::File(file.versions.data),
                Ok(Outcome::Fs(FsReply::Superseded)) => Expected::Superseded,
                Ok(_) => Expected::Done,
                Err(status) => Expected::Failed(*status),
            };
            assert_eq!(got, expected, "{:?}", command.op);
            // The namespace does not store `Busy`, so a retry may succeed.
            if got != Expected::Failed(Status::Busy) {
                self.past.push((command, answer));
            }
        }
    }

    /// Compares every inode with the model.
    fn compare(&self) {
        let store = &**self.world.machine.store();
        let mut found = BTreeMap::new();
        for (ino, node) in &self.model.nodes {
            let inode: Inode = load(store, &keys::inode(Ino(*ino))).unwrap().unwrap();
            let size = match node.kind {
                FileKind::Directory => node.names.len() as u64,
                _ => node.size,
            };
            let actual = (inode.kind, inode.mode, inode.gid, inode.nlink, inode.size, inode.xattrs);
            let expected =
                (node.kind, node.mode, node.gid, self.model.nlink(*ino), size, node.xattrs.len() as u32);
            assert_eq!(actual, expected, "inode {ino}");
            assert_eq!(inode.target, node.target.as_bytes());
            if node.kind == FileKind::Directory && !self.model.is_removed(*ino) {
                assert_eq!(inode.parent.0, self.model.parent(*ino));
            }
            found.insert(*ino, inode);
        }
        for (ino, lease) in &self.leases {
            assert_eq!(self.world.lease(Ino(*ino)).grants, lease.holders, "inode {ino}");
        }
        for ino in &self.freed {
            assert!(load::<Inode>(store, &keys::inode(Ino(*ino))).unwrap().is_none());
        }
        self.world.assert_consistent();
    }
}

fn history<S: Write>(
    world: World<S>,
    steps: Vec<Step>,
    batch: usize,
    mut reopen: impl FnMut(World<S>) -> World<S>,
) {
    let mut run = Run::new(world);
    for (at, step) in steps.into_iter().enumerate() {
        run.step(step);
        if run.batch.len() >= batch {
            run.flush();
        }
        if at % 37 == 36 {
            run.flush();
            run.world = reopen(run.world);
        }
    }
    run.flush();
    run.compare();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    /// Invariants 1 to 4 of `machine`, on the in-memory store.
    #[test]
    fn random_operations_match_the_model(steps in steps(250), batch in 1usize..9) {
        history(World::new(), steps, batch, |mut world| {
            world.reopen();
            world
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    /// The same on the real database, which is reopened between batches.
    #[test]
    fn random_operations_match_the_model_on_disk(steps in steps(200), batch in 1usize..30) {
        let dir = tempfile::tempdir().unwrap();
        namespace::store::identity::claim(dir.path(), crate::harness::CLUSTER).unwrap();
        let world = World::over(Arc::new(Db::open(dir.path()).unwrap()));
        history(world, steps, batch, |world| {
            let (now, seq, session) = (world.now, world.seq, world.session);
            drop(world);
            let store = Arc::new(Db::open(dir.path()).unwrap());
            let at = Timestamp { secs: now, nanos: 0 };
            let machine = namespace::machine::Machine::open(store, crate::harness::CLUSTER, 2, at).unwrap();
            World { machine, now, seq, session }
        });
    }
}

/// Invariant 3 of `machine`: once a session has acknowledged a reply, its request is never executed again.
#[test]
fn acknowledged_request_is_not_executed_again() {
    let mut world = World::new();
    let parent = Ino::ROOT;
    let first = world.command(FsRequest::Mkdir { parent, name: name("a"), new: new(0o755) });
    let answer = world.batch(vec![first.clone()]).answers.remove(0);
    assert!(matches!(answer, Ok(Outcome::Fs(FsReply::Attr(_)))));
    world.fs(FsRequest::Rmdir { parent, name: name("a"), checked: Default::default() }).unwrap();
    let mut later = world.command(FsRequest::Mkdir { parent, name: name("b"), new: new(0o755) });
    later.caller.as_mut().unwrap().answered_below = CallSeq(later.caller.unwrap().seq.0);
    world.batch(vec![later]).answers.remove(0).unwrap();
    world.reopen();
    assert_eq!(world.batch(vec![first]).answers, [Err(Status::Malformed)]);
    assert_eq!(world.lookup(parent, "a").unwrap_err(), FsError::NotFound.into());
    world.assert_consistent();
}

/// An ended session cannot change the state, and its stored replies are deleted.
#[test]
fn ended_session_changes_nothing() {
    let mut world = World::new();
    let parent = Ino::ROOT;
    world.mkdir(parent, "a");
    let session = world.session;
    world.op(Op::EndSession { session, clean: false }).unwrap();
    let command = world.command(FsRequest::Mkdir { parent, name: name("b"), new: new(0o755) });
    assert_eq!(world.batch(vec![command]).answers, [Err(Status::SessionGone)]);
    assert!(world.machine.map().blocked.contains_key(&session));
    assert!(!world.machine.store().dump().keys().any(|k| k[0] == b'U' || k[0] == b'A'));
    world.assert_consistent();
}
