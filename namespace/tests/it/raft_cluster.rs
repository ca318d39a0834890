//! Several members: what callers see while members die, are cut off, fill their disks and come back.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use namespace::config::Timing;
use namespace::{Config, recover, start};
use tokio::time::{Instant, sleep};
use wire::brick::BrickProtocol;
use wire::id::{BootId, BrickId, Ino, MapEpoch};
use wire::meta::*;
use wire::net::typed::Typed;
use wire::net::{Endpoint, Net, NetConfig, Role, Service};
use wire::status::{FsError, Status};

use crate::cluster::{FakeBrick, net, until};
use crate::harness::{CLUSTER, name, new, registration};

use crate::raft_harness::{Caller, Load, Members, node, number};

/// The leader is killed again and again: what was answered stays, each call is done once, reads see
/// all answers, and in the end all members are equal to the byte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_command_is_lost() {
    let mut members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    for _ in 0..3 {
        load.more(50).await;
        let leader = members.leader().await;
        members.kill(leader).await;
        load.more(50).await;
        members.start(leader).await;
    }
    load.more(50).await;
    let made = load.end().await;
    members.agree(&made).await;
}

/// The leader is killed, and back before anybody else leads: it may have sent what it had not written yet, so it must not go on as if it knew
/// all that it had said.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_back_at_once_has_to_be_elected() {
    let mut members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    for _ in 0..6 {
        load.more(20).await;
        let leader = members.leader().await;
        let term = members.running[leader].as_ref().unwrap().raft().unwrap().term();
        members.kill(leader).await;
        members.start(leader).await;
        let next = members.leader().await;
        let now = members.running[next].as_ref().unwrap().raft().unwrap().term();
        assert!(now > term, "member {next} leads in term {now}, and member {leader} did in term {term}");
    }
    load.more(20).await;
    let made = load.end().await;
    members.agree(&made).await;
}

/// All restart at once. Each may have answered a leader a moment before that counts on it, and gives nobody a vote before that is over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_just_started_votes_for_nobody() {
    let mut members = Members::new(3, |_| {}).await;
    for member in 0..3 {
        members.kill(member).await;
    }
    let begun = Instant::now();
    for member in 0..3 {
        members.start(member).await;
    }
    members.leader().await;
    let took = begun.elapsed();
    assert!(took >= Timing::default().election_most, "somebody was elected after {took:?}");
}

/// The leader cannot talk to the others, and does not know that it leads no more: it answers nothing
/// that is not so, neither at once nor later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_answers_nothing_old() {
    let members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    for _ in 0..2 {
        load.more(30).await;
        let leader = members.leader().await;
        let asked = members.caller(98).await;
        members.isolate(leader, true);
        let elsewhere = load.more(100);
        let here = async {
            loop {
                let newest = load.made.lock().unwrap().last().cloned().unwrap();
                let look = MetaRequest::Fs(FsRequest::Lookup { parent: Ino::ROOT, name: name(&newest) });
                let told = asked.once(Endpoint::Memory(number(leader)), 0, look).await;
                let status = told.err().and_then(|error| error.status());
                assert!(!matches!(status, Some(Status::Fs(_))), "{newest} was answered, and then {status:?}");
            }
        };
        tokio::select! {
            () = elsewhere => {}
            () = here => {}
        }
        let newest = load.made.lock().unwrap().last().cloned().unwrap();
        let caller = members.caller(99).await;
        let look = MetaRequest::Fs(FsRequest::Lookup { parent: Ino::ROOT, name: name(&newest) });
        let told = caller.once(Endpoint::Memory(number(leader)), 0, look).await;
        assert!(told.is_err(), "a leader without a majority answered {told:?}");
        members.isolate(leader, false);
    }
    let made = load.end().await;
    members.agree(&made).await;
}

/// One call in ten is lost or its reply is, the rest come late and out of order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_messages_lose_nothing() {
    let members = Members::new(3, |_| {}).await;
    members.links.lost.store(50, Ordering::SeqCst);
    let load = Load::begin(&members, 4).await;
    load.more(300).await;
    members.links.lost.store(0, Ordering::SeqCst);
    let made = load.end().await;
    members.agree(&made).await;
}

/// A member comes back when its part of the log is gone, and another one joins, while commands go on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_join_while_commands_go_on() {
    let few = |timing: &mut Timing| {
        timing.snapshot_every = 100;
        timing.keep_entries = 20;
    };
    let mut members = Members::new(3, few).await;
    let load = Load::begin(&members, 4).await;
    load.more(50).await;
    let away = (members.leader().await + 1) % 3;
    let had = members.running[away].as_ref().unwrap().raft().unwrap().progress().1;
    members.kill(away).await;
    load.more(400).await;
    let leader = members.leader().await;
    let raft = members.running[leader].as_ref().unwrap().raft().unwrap().clone();
    until("the log is cut", async || (raft.progress().0 > had).then_some(())).await;
    drop(raft);
    members.start(away).await;
    load.more(100).await;
    members.settle_one(away).await;
    // A member that lost its disk comes back as another one.
    let leader = members.leader().await;
    let lost = (leader + 1) % 3;
    members.kill(lost).await;
    std::fs::remove_dir_all(&members.configs[lost].dir).unwrap();
    let remove = ClusterRequest::RemoveMember { id: 1 + lost as u64 };
    assert_eq!(members.admin.cluster(remove).await, Ok(ClusterReply::Done));
    let own = members.configs[lost].member.as_mut().unwrap();
    (own.id, own.founder) = (77, false);
    members.start(lost).await;
    let add = ClusterRequest::AddMember { id: 77, endpoint: Endpoint::Memory(number(lost)) };
    assert_eq!(members.admin.cluster(add).await, Ok(ClusterReply::Done));
    load.more(50).await;
    let made = load.end().await;
    members.agree(&made).await;
}

/// The disk of a follower is full, then that of the leader: the others go on, and when there is
/// room again, both come back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_stops_one_member_only() {
    let mut members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    for leads in [false, true] {
        load.more(30).await;
        let leader = members.leader().await;
        let full = if leads { leader } else { (leader + 1) % 3 };
        members.disks[full].is_full.store(true, Ordering::SeqCst);
        load.more(100).await;
        members.disks[full].is_full.store(false, Ordering::SeqCst);
        members.kill(full).await;
        members.start(full).await;
        members.settle_one(full).await;
    }
    let made = load.end().await;
    members.agree(&made).await;
}

/// Two of five may go.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_go_on_without_two() {
    let mut members = Members::new(5, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    load.more(50).await;
    for _ in 0..2 {
        let leader = members.leader().await;
        members.kill(leader).await;
        load.more(50).await;
    }
    let made = load.end().await;
    members.agree(&made).await;
}

/// Without a majority nothing is answered, and callers are told why; then all goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_nothing_is_answered() {
    let mut members = Members::new(3, |_| {}).await;
    let caller = members.caller(1).await;
    caller.mkdir("before").await.unwrap();
    let leader = members.leader().await;
    for other in (0..3).filter(|other| *other != leader) {
        members.kill(other).await;
    }
    let to = Endpoint::Memory(number(leader));
    until("the last member knows that it is the last", async || {
        let look = MetaRequest::Fs(FsRequest::Lookup { parent: Ino::ROOT, name: name("before") });
        let told = caller.once(to, 0, look).await.err().and_then(|error| error.status());
        (told == Some(Status::NoMajority)).then_some(())
    })
    .await;
    let known = caller.once(to, 0, MetaRequest::Cluster(ClusterRequest::Members)).await.unwrap();
    let MetaReply::Cluster(ClusterReply::Members(known)) = known else { panic!("{known:?}") };
    assert_eq!(known.len(), 3);
    for other in (0..3).filter(|other| *other != leader) {
        members.start(other).await;
    }
    caller.mkdir("after").await.unwrap();
    members.agree(&["before", "after"].map(str::to_owned).into()).await;
}

/// A leader that is left alone takes no renewals, for longer than sessions live. It ends none for that, neither then nor when the others are back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_outlive_a_leader_without_a_majority() {
    const TTL: Duration = Duration::from_secs(6);
    let mut members = Members::new(3, |_| {}).await;
    for member in 0..3 {
        members.kill(member).await;
        // Ended as soon as they are silent, whether or not somebody needs what they have.
        (members.configs[member].session_ttl, members.configs[member].session_keep) = (TTL, TTL);
        members.start(member).await;
    }
    let caller = members.caller(1).await;
    let leader = members.leader().await;
    let renewal = ClusterRequest::Renew { map: MapEpoch(0), open: None };
    for other in (0..3).filter(|other| *other != leader) {
        members.kill(other).await;
    }
    let (to, over) = (Endpoint::Memory(number(leader)), Instant::now() + TTL * 2);
    until("renewals are refused for twice the time to live", async || {
        assert!(caller.once(to, 0, MetaRequest::Cluster(renewal.clone())).await.is_err());
        (Instant::now() > over).then_some(())
    })
    .await;
    assert_eq!(members.running[leader].as_ref().unwrap().metrics().sessions_expired, 0);
    members.start((leader + 1) % 3).await;
    assert!(matches!(caller.cluster(renewal).await, Ok(ClusterReply::Renewed { .. })));
}

/// Two of three are gone, whoever led: the third one answers nobody as if it led, and tells what it has only to who asks for that. Once it hears
/// others again it does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_cut_off_tells_what_it_has_to_who_asks_for_that() {
    for led in [true, false] {
        let mut members = Members::new(3, |_| {}).await;
        let caller = members.caller(1).await;
        caller.mkdir("before").await.unwrap();
        members.settle().await;
        let leader = members.leader().await;
        let left = if led { leader } else { (leader + 1) % 3 };
        let to = Endpoint::Memory(number(left));
        let look = FsRequest::Lookup { parent: Ino::ROOT, name: name("before") };
        let refusal = async |request: MetaRequest| {
            let told = caller.once(to, 0, request).await;
            told.err().and_then(|error| error.status())
        };
        let look_back = || MetaRequest::LookBack(look.clone());
        assert_eq!(refusal(look_back()).await, Some(Status::NotLeader(None)), "it hears others");
        for other in (0..3).filter(|other| *other != left) {
            members.kill(other).await;
        }
        until("it says what it has", async || {
            let told = caller.once(to, 0, look_back()).await;
            matches!(told, Ok(MetaReply::Fs(FsReply::Attr(_)))).then_some(())
        })
        .await;
        let hears = MetaRequest::Cluster(ClusterRequest::Hears { map: MapEpoch(0) });
        let told = caller.once(to, 0, hears).await;
        let Ok(MetaReply::Cluster(ClusterReply::Hears { cut_off: Some(_), .. })) = told else {
            panic!("{told:?}")
        };
        assert!(caller.once(to, 0, MetaRequest::Fs(look.clone())).await.is_err(), "it answers as if it led");
        let change = FsRequest::Mkdir { parent: Ino::ROOT, name: name("d"), new: new(0o755) };
        assert_eq!(refusal(MetaRequest::LookBack(change)).await, Some(Status::Malformed));
        for other in (0..3).filter(|other| *other != left) {
            members.start(other).await;
        }
        caller.mkdir("after").await.unwrap();
        until("it hears others", async || {
            (refusal(look_back()).await == Some(Status::NotLeader(None))).then_some(())
        })
        .await;
        members.agree(&["before", "after"].map(str::to_owned).into()).await;
    }
}

/// Two of three are lost for good: of the third a cluster of one is made, which has everything that was
/// answered, goes on, and grows again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_becomes_a_cluster() {
    let mut members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    load.more(100).await;
    let mut made = load.end().await;
    members.settle().await;
    for member in 0..3 {
        members.kill(member).await;
    }
    // One that joined: its state came as a snapshot.
    let config = &mut members.configs[1];
    recover(config, CLUSTER).await.unwrap();
    assert_eq!(recover(config, CLUSTER).await.unwrap(), 0, "doing it again changes nothing");
    let own = config.member.as_mut().unwrap();
    (own.id, own.founder) = (50, true);
    members.start(1).await;
    let caller = members.caller(1).await;
    for name in &made {
        assert!(caller.lookup(name).await.is_ok(), "{name} is lost");
    }
    caller.mkdir("after").await.unwrap();
    made.insert("after".to_owned());
    std::fs::remove_dir_all(&members.configs[2].dir).unwrap();
    members.configs[2].member.as_mut().unwrap().id = 51;
    members.start(2).await;
    let add = ClusterRequest::AddMember { id: 51, endpoint: Endpoint::Memory(number(2)) };
    assert_eq!(members.admin.cluster(add).await, Ok(ClusterReply::Done));
    members.agree(&made).await;
}

/// A member alone, killed: what it answered is there again, and a retried call has its first answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_member_takes_up_its_state() {
    let mut members = Members::new(1, |_| {}).await;
    let caller = members.caller(1).await;
    let mkdir = |text: &str| {
        MetaRequest::Fs(FsRequest::Mkdir { parent: Ino::ROOT, name: name(text), new: new(0o755) })
    };
    let mut made = BTreeSet::new();
    for round in 0..3 {
        let first = caller.call(1000 + round, mkdir(&format!("d{round}"))).await.unwrap();
        made.insert(format!("d{round}"));
        members.kill(0).await;
        members.start(0).await;
        assert_eq!(caller.call(1000 + round, mkdir(&format!("d{round}"))).await.unwrap(), first);
    }
    assert_eq!(caller.mkdir("d0").await, Err(Status::Fs(FsError::Exists)));
    members.agree(&made).await;
}

/// A call that is repeated after the leader that answered it has died has its first answer from whoever leads then, though it would be carried out
/// once more if it were a new one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_call_has_its_first_answer_from_every_leader() {
    let mut members = Members::new(3, |_| {}).await;
    let (caller, other) = (members.caller(1).await, members.caller(2).await);
    let mkdir = MetaRequest::Fs(FsRequest::Mkdir { parent: Ino::ROOT, name: name("new"), new: new(0o755) });
    let first = caller.call(1000, mkdir.clone()).await.unwrap();
    let rename = FsRequest::Rename {
        parent: Ino::ROOT,
        name: name("new"),
        new_parent: Ino::ROOT,
        new_name: name("renamed"),
        mode: RenameMode::Replace,
    };
    other.fs(rename).await.unwrap();
    for _ in 0..3 {
        let leader = members.leader().await;
        members.kill(leader).await;
        assert_eq!(caller.call(1000, mkdir.clone()).await.unwrap(), first);
        members.start(leader).await;
        members.settle_one(leader).await;
    }
    assert_eq!(caller.lookup("new").await, Err(Status::Fs(FsError::NotFound)));
    members.agree(&["renamed".to_owned()].into()).await;
}

/// Another member's log, and a log where there must be none, are refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_another_member_is_refused() {
    let mut members = Members::new(1, |_| {}).await;
    members.caller(1).await.mkdir("d").await.unwrap();
    members.running[0].take().unwrap().stop().await;
    let net = || {
        let credential = members.authority.issue(Role::Namespace, node(0)).unwrap();
        Net::new(&credential, members.hub.clone(), NetConfig::default()).unwrap()
    };
    let mut config = members.configs[0].clone();
    config.member.as_mut().unwrap().id = 5;
    let refused = start(config, net()).await.err().unwrap().to_string();
    assert!(refused.contains("the log of member 0000000000000001"), "{refused}");
    let alone = Config { member: None, ..members.configs[0].clone() };
    let refused = start(alone, net()).await.err().unwrap().to_string();
    assert!(refused.contains("a member of several"), "{refused}");
    assert!(members.dir.path().join("0/log").exists());
}

/// Leading is handed over without an error to anybody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leading_is_handed_over() {
    let members = Members::new(3, |_| {}).await;
    let load = Load::begin(&members, 4).await;
    for _ in 0..3 {
        load.more(30).await;
        let next = (members.leader().await + 1) % 3;
        let lead = ClusterRequest::Lead { id: 1 + next as u64 };
        assert_eq!(members.admin.cluster(lead).await, Ok(ClusterReply::Done));
        until("it leads", async || members.running[next].as_ref()?.leads().then_some(())).await;
    }
    let made = load.end().await;
    members.agree(&made).await;
}

/// A new leader has heard nobody yet: bricks and sessions have their time to be heard in.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_declares_nobody_dead() {
    let mut members = Members::new(3, |_| {}).await;
    let endpoints: Vec<_> = members.configs.iter().map(|config| config.listen).collect();
    let brick = Arc::new(Caller::new(&members.authority, &members.hub, Role::Brick, 9, endpoints));
    let registrations =
        (0..2).map(|id| registration(id, 1, Endpoint::Memory(9000 + u64::from(id)))).collect();
    members.admin.cluster(ClusterRequest::AddBricks(registrations)).await.unwrap();
    let beating = tokio::spawn(async move {
        loop {
            for id in 0..2 {
                let beat = ClusterRequest::Heartbeat {
                    brick: BrickId(id),
                    boot: BootId(1),
                    map: MapEpoch(0),
                    mark: None,
                    report: BrickReport::default(),
                };
                assert_eq!(
                    brick
                        .cluster(beat)
                        .await
                        .map(|reply| matches!(reply, ClusterReply::Heartbeat { register: false, .. })),
                    Ok(true)
                );
            }
            sleep(Duration::from_millis(200)).await;
        }
    });
    let caller = members.caller(1).await;
    let map = async |members: &Members| match members
        .admin
        .cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 })
        .await
    {
        Ok(ClusterReply::Map(map)) => map,
        other => panic!("{other:?}"),
    };
    let before = map(&members).await;
    for _ in 0..2 {
        let leader = members.leader().await;
        members.kill(leader).await;
        caller.mkdir(&format!("after {leader}")).await.unwrap();
        let until = Instant::now() + Duration::from_secs(4);
        // Longer than a brick may be silent.
        while Instant::now() < until {
            let now = map(&members).await;
            assert!(now.bricks.values().all(|brick| brick.alive), "a brick was declared dead");
            sleep(Duration::from_millis(100)).await;
        }
        members.start(leader).await;
        members.settle_one(leader).await;
    }
    let after = map(&members).await;
    assert_eq!((after.bricks, after.chains), (before.bricks, before.chains));
    assert!(
        after.inodes_below > before.inodes_below,
        "a state that is set back is never led again as it was"
    );
    assert!(!beating.is_finished());
    beating.abort();
    assert!(caller.lookup("after 9").await.is_err());
}

/// A brick is found dead, and speaks up while that is being flushed. An answer would let it serve readers while its chains go on without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_brick_whose_death_is_being_written_gets_no_right_to_serve() {
    let members = Members::new(1, |_| {}).await;
    let handler = Typed::<BrickProtocol, _>::handler(Arc::new(FakeBrick::new(0)));
    let brick = net(&members.authority, &members.hub, Role::Brick, 9);
    let serving = brick.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
    let brick = registration(0, 1, serving.endpoint());
    let (map, report) = (MapEpoch(0), BrickReport::default());
    let beat = ClusterRequest::Heartbeat { brick: brick.brick, boot: brick.boot, map, mark: None, report };
    members.admin.cluster(ClusterRequest::AddBricks(vec![brick.clone()])).await.unwrap();
    members.admin.cluster(beat.clone()).await.unwrap();

    let flushes = members.disks[0].flushing.lock().await;
    until("it is found dead", async || {
        (members.running[0].as_ref()?.metrics().bricks_died > 0).then_some(())
    })
    .await;
    for request in [beat.clone(), ClusterRequest::ComeUp { brick, lives: Vec::new(), saw: None, records: 0 }]
    {
        let answer = members.admin.once(Endpoint::Memory(number(0)), 0, MetaRequest::Cluster(request)).await;
        assert_eq!(answer.unwrap_err().status(), Some(Status::Busy));
    }
    drop(flushes);
    assert!(matches!(members.admin.cluster(beat).await, Ok(ClusterReply::Heartbeat { register: true, .. })));
}

/// A disk was set back and let in all the same while another member led: the one that led before, and does again, does not hold against it what it
/// had told then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_back_has_forgotten_how_far_disks_were() {
    let members = Members::new(3, |_| {}).await;
    let handler = Typed::<BrickProtocol, _>::handler(Arc::new(FakeBrick::new(0)));
    let brick = net(&members.authority, &members.hub, Role::Brick, 9);
    let serving = brick.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
    let tell = async |request| members.admin.cluster(request).await.unwrap();
    let come_up = async |boot, records| {
        let brick = registration(0, boot, serving.endpoint());
        tell(ClusterRequest::ComeUp { brick, lives: Vec::new(), saw: None, records }).await
    };
    let farewell = |boot| ClusterRequest::Farewell { brick: BrickId(0), boot: BootId(boot) };
    let lead = async |member: usize| {
        tell(ClusterRequest::Lead { id: Members::number_of(member) }).await;
        until("it leads", async || members.running[member].as_ref()?.leads().then_some(())).await;
    };
    let first = members.leader().await;
    tell(ClusterRequest::AddBricks(vec![registration(0, 1, serving.endpoint())])).await;
    let report = BrickReport { records: 100, ..BrickReport::default() };
    let (brick, boot, map) = (BrickId(0), BootId(1), MapEpoch(0));
    tell(ClusterRequest::Heartbeat { brick, boot, map, mark: None, report }).await;
    tell(farewell(1)).await;

    lead((first + 1) % 3).await;
    tell(ClusterRequest::TakeBack(BrickId(0))).await;
    come_up(2, 60).await;
    tell(farewell(2)).await;
    lead(first).await;
    come_up(3, 70).await;
}

/// A block of the state that holds a name is rotten on the disk of the member that leads: it notices when it reads it, and leaves everything
/// to the others. Who asked has the right answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_cannot_read_its_state_leaves_it_to_the_others() {
    let mut members = Members::new(3, |_| {}).await;
    let caller = members.caller(1).await;
    // So many and so long that the one in the middle shares no block with what every start reads.
    let names: Vec<String> = (0..100).map(|n| format!("{n:03}{}", letters(n))).collect();
    for name in &names {
        caller.mkdir(name).await.unwrap();
    }
    let ill = members.leader().await;
    members.running[ill].take().unwrap().stop().await;
    rot(&members.configs[ill].dir, &names[50].as_bytes()[100..]);
    members.start(ill).await;
    members.settle_one(ill).await;
    let lead = ClusterRequest::Lead { id: Members::number_of(ill) };
    assert_eq!(members.admin.cluster(lead).await, Ok(ClusterReply::Done));
    until("it leads", async || members.running[ill].as_ref()?.leads().then_some(())).await;
    assert!(matches!(caller.lookup(&names[50]).await, Ok(FsReply::Attr(_))));
    assert_ne!(members.leader().await, ill);
    caller.mkdir("after").await.unwrap();
    until("it is missed", async || members.away(ill).await).await;
}

/// Letters that no compression makes shorter than their beginning.
fn letters(seed: u64) -> String {
    let mut at = seed;
    let mut next = || {
        at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b'a' + (at >> 40) as u8 % 26)
    };
    (0..200).map(|_| next()).collect()
}

/// Changes a byte of a text in a database.
fn rot(dir: &Path, text: &[u8]) {
    let db = namespace::store::db::current_dir(dir).unwrap();
    let tables = std::fs::read_dir(db).unwrap().map(|entry| entry.unwrap().path());
    for table in tables.filter(|path| path.extension().is_some_and(|end| end == "sst")) {
        let mut bytes = std::fs::read(&table).unwrap();
        if let Some(at) = bytes.windows(8).position(|window| *window == text[..8]) {
            bytes[at] ^= 1;
            std::fs::write(&table, bytes).unwrap();
            return;
        }
    }
    panic!("it is in no table");
}

/// Few entries that are large are cut away as many small ones are, on all members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_cut_by_its_bytes() {
    let members = Members::new(3, |timing| timing.most_log_bytes = 1 << 20).await;
    let caller = members.caller(1).await;
    for round in 0..100 {
        let (name, value) = ("user.large".into(), vec![round; 60_000].into());
        caller.fs(FsRequest::SetXattr { ino: Ino::ROOT, name, value, mode: XattrMode::Any }).await.unwrap();
    }
    members.settle().await;
    for running in members.running.iter().flatten() {
        until("no more than a mebibyte is left", async || {
            let (cut, last, _) = running.raft()?.progress();
            (last? - cut? < 20).then_some(())
        })
        .await;
    }
    members.agree(&BTreeSet::new()).await;
}
