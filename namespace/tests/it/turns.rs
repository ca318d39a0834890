//! The order in which the commands of several users enter a log that is full.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use namespace::Config;
use namespace::command::{Caller, Command, LogIndex, Op, Outcome};
use namespace::config::SESSION_COMMANDS;
use namespace::context::Context;
use namespace::context::map_cache::MapCache;
use namespace::log::{Committed, Leadership, Log};
use namespace::store::db::Db;
use namespace::store::identity;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use wire::fair::Requester;
use wire::id::{CallSeq, SessionId};
use wire::map::ClusterMap;
use wire::net::{Authority, BoxFuture, Endpoint, MemoryHub, Role};
use wire::status::Status;

use crate::cluster::net;
use crate::harness::CLUSTER;

/// A log that commits one command for each permit.
struct HeldLog {
    /// The sequence number of each command that has entered. The leader's own commands have none.
    entered: Mutex<Vec<Option<u64>>>,
    commits: Semaphore,
}

impl Log for HeldLog {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Committed, Status>> {
        self.entered.lock().unwrap().push(command.caller.map(|caller| caller.seq.0));
        Box::pin(async move {
            self.commits.acquire().await.unwrap().forget();
            Ok(Committed { index: LogIndex(1), answer: Ok(Outcome::Done) })
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async { Ok(()) })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        watch::channel(Leadership::Leading { term: 1 }).1
    }
}

/// Time is paused, so the sleep ends when no task can run.
async fn until_idle() {
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn users_take_turns_at_a_held_log() {
    let dir = tempfile::tempdir().unwrap();
    identity::claim(dir.path(), CLUSTER).unwrap();
    let log = Arc::new(HeldLog { entered: Mutex::default(), commits: Semaphore::new(0) });
    let context = Arc::new(Context::new(
        Config::new(dir.path(), Endpoint::Memory(1000)),
        net(&Authority::create(CLUSTER).unwrap(), &MemoryHub::new(), Role::Namespace, 1),
        Arc::new(Db::open(dir.path()).unwrap()),
        log.clone(),
        Arc::default(),
        Arc::new(MapCache::new(Arc::new(ClusterMap::new(CLUSTER, 1)))),
        Arc::default(),
    ));
    let mut proposals = JoinSet::new();
    let mut propose = |uid: u32, seq: Option<u64>| {
        let context = context.clone();
        let caller =
            seq.map(|seq| Caller { session: SessionId(1), seq: CallSeq(seq), answered_below: CallSeq(0) });
        let proposal = async move { context.propose_as(caller, Op::Reclaim(Vec::new())).await };
        proposals.spawn(Requester::User(uid).scope(proposal));
    };
    (0..SESSION_COMMANDS).for_each(|_| propose(1, Some(0)));
    until_idle().await;
    let waiting = (100..150).map(|seq| (1, Some(seq))).chain([(2, Some(200)), (2, Some(201)), (0, None)]);
    for (uid, seq) in waiting {
        propose(uid, seq);
        until_idle().await;
    }
    for _ in 0..5 {
        log.commits.add_permits(1);
        until_idle().await;
    }
    let entered = log.entered.lock().unwrap().split_off(SESSION_COMMANDS);
    assert_eq!(entered, [None, Some(100), Some(200), Some(101), Some(201), Some(102)]);
    log.commits.add_permits(2 * SESSION_COMMANDS);
    assert!(proposals.join_all().await.iter().all(Result::is_ok));
}
