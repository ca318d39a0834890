//! Faults of single machines in a cluster of several, and how long programs have to wait.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::disks::{self, Filler, Frozen};
use brickyard_tests::expected::{EVICTION, FAILED_DISK, LOST_CHAIN, OUTAGE};
use brickyard_tests::hosts::BRICK_PORT;
use brickyard_tests::netns::Host;
use brickyard_tests::stall::Steady;
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, Shape, figure, seed, still, thrash, uncached, wait};
use rustix::process::Signal;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(120);

/// Ends a steady writer and reader, and records their longest stall.
fn record_stalls(steady: Steady) -> Result<()> {
    let stalls = steady.finish()?;
    figure::timed("longest stall of a writer or reader", stalls.write.max(stalls.read))
}

/// A cluster with so many copies under a steady writer and reader, while `fault` happens to a brick that both use.
fn under_load(replicas: u32, fault: impl FnOnce(&mut HostCluster) -> Result<()>) -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas })?;
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(100, LIMIT)?;
    fault(&mut cluster)?;
    steady.advance(300, LIMIT)?;
    record_stalls(steady)?;
    cluster.check(false)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// A cable is pulled: silence.
#[test]
fn io_goes_on_when_a_brick_is_partitioned() -> Result<()> {
    [2, 3].into_iter().try_for_each(|replicas| under_load(replicas, |cluster| cluster.bricks[1].host().cut()))
}

/// Writes go from member to member, so the head is not the only one that may wait. Any two of these bricks follow each other in some chain.
#[test]
fn io_goes_on_when_two_replicas_cannot_reach_each_other() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 3, replicas: 3 })?;
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(100, LIMIT)?;
    for pair in [[0, 1], [1, 2], [2, 0]] {
        let [one, two] = pair.map(|at: usize| cluster.bricks[at].host().clone());
        one.part_from(&two)?;
        steady.advance(300, LIMIT)?;
        one.meet(&two)?;
        cluster.wait_whole(LIMIT)?;
    }
    record_stalls(steady)?;
    cluster.check(true)?;
    cluster.allow_log("reach");
    cluster.finish()
}

/// Two bricks can't reach each other, though everybody else reaches both: in the chains they share one of them goes on, nobody
/// waits longer than for a brick that is cut off, `status` says what is wrong, and all is whole again when they can.
#[test]
fn bricks_that_cannot_reach_each_other_stop_nobody() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(100, LIMIT)?;
    let [one, two] = [1, 2].map(|at: usize| cluster.bricks[at].host().clone());
    one.part_from(&two)?;
    let said = |status: &Value| status["apart"].as_array().is_some_and(|pairs| !pairs.is_empty());
    wait::until_true("status says who can't reach whom", LIMIT, || Ok(said(&cluster.status()?)))?;
    // It is heard of a moment before anything follows from it.
    wait::until_true("one of the two has stopped serving", LIMIT, || {
        let text = cluster.admin(&["status"])?.ok()?.text();
        ensure!(text.contains("cannot reach each other"), "{text}");
        Ok(!text.contains("healthy"))
    })?;
    steady.advance(600, LIMIT)?;
    one.meet(&two)?;
    cluster.wait_whole(LIMIT)?;
    steady.advance(100, LIMIT)?;
    record_stalls(steady)?;
    wait::until_true("status says no more of it", LIMIT, || Ok(!said(&cluster.status()?)))?;
    cluster.check(true)?;
    cluster.allow_log("reach");
    cluster.finish()
}

/// A machine with a mount can't reach one brick, though everybody else does: what it reads and writes there goes through others, nothing is
/// lost, and it is told.
#[test]
fn a_brick_out_of_reach_is_written_through_another() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(100, LIMIT)?;
    let (client, one) = (cluster.client().clone(), cluster.bricks[1].host().clone());
    client.part_from(&one)?;
    steady.advance(600, LIMIT)?;
    ensure!(cluster.status()?["health"] == "healthy", "the others reach it");
    // Somebody has to wait for it for three seconds: until then both may have gone on elsewhere.
    wait::until_true("it is told", LIMIT, || {
        steady.advance(10, LIMIT)?;
        Ok(cluster.mount.log().warned("is unreachable from this client"))
    })?;
    client.meet(&one)?;
    wait::until_true("it is reached again", LIMIT, || {
        steady.advance(10, LIMIT)?;
        Ok(cluster.mount.log().tail(50).contains("is reachable again"))
    })?;
    steady.advance(100, LIMIT)?;
    // A second until it is looked at, three until others are asked, and what calls under way take.
    record_stalls(steady)?;
    cluster.check(true)?;
    cluster.allow_log("reach");
    cluster.finish()
}

/// A brick's firewall lets nobody in any more, while its heartbeats go out.
#[test]
fn a_brick_that_nobody_can_reach_is_left_and_taken_back() -> Result<()> {
    is_left_and_taken_back(|host| host.close(BRICK_PORT), |host| host.open(BRICK_PORT))
}

/// Its heartbeats are small.
#[test]
fn a_brick_whose_link_loses_large_packets_is_left_and_taken_back() -> Result<()> {
    is_left_and_taken_back(Host::mute_large, Host::unmute)
}

/// Others go on with the chains of a brick that is heard and of no use, `status` says what is wrong, and it is back when that is mended.
fn is_left_and_taken_back(harm: fn(&Host) -> Result<()>, mend: fn(&Host) -> Result<()>) -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(100, LIMIT)?;
    let one = cluster.bricks[1].host().clone();
    harm(&one)?;
    let note = |status: &Value| status["bricks"][1]["note"].as_str().unwrap_or_default().to_owned();
    wait::until_true("status says why it is kept out", LIMIT, || {
        Ok(note(&cluster.status()?).contains("the namespace cannot reach it"))
    })?;
    steady.advance(300, LIMIT)?;
    let status = cluster.status()?;
    ensure!(status["health"] == "degraded", "{status}");
    mend(&one)?;
    cluster.wait_whole(LIMIT)?;
    steady.advance(100, LIMIT)?;
    // Two seconds until somebody says that it does not answer, two until it is believed, and what it takes the brick to know it.
    record_stalls(steady)?;
    cluster.check(true)?;
    cluster.allow_log("reach");
    cluster.finish()
}

/// The same of one that has the only copy of something: it stays, `status` says that data can't be had, and who waits goes on when it can be
/// reached.
#[test]
fn a_brick_that_nobody_can_reach_stays_where_it_is_needed() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 1 })?;
    let one = cluster.bricks[1].host().clone();
    // So long that both bricks have a part of it.
    let (path, data) = (cluster.mountpoint().join("file"), seed::bytes(1, 0, 40 << 20));
    std::fs::write(&path, &data)?;
    one.close(BRICK_PORT)?;
    // By another process: whatever this one starts closes the files that it has open, and waits for them.
    let waiting = std::thread::spawn({
        let write = Run::sh("cat > \"$FILE\" && sync \"$FILE\"").env("FILE", &path).limit(LIMIT);
        let write = write.stdin(seed::bytes(2, 0, 40 << 20));
        move || write.ok()
    });
    wait::until_true("status says that data can't be had", LIMIT, || {
        let status = cluster.status()?;
        let note = status["bricks"][1]["note"].as_str().unwrap_or_default();
        ensure!(status["bricks"][1]["state"] == "alive", "{status}");
        Ok(status["health"] == "unavailable"
            && note.contains("though it sends heartbeats: check its firewall"))
    })?;
    one.open(BRICK_PORT)?;
    waiting.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
    cluster.wait_whole(LIMIT)?;
    ensure!(uncached::read(&path)? == seed::bytes(2, 0, 40 << 20), "what was written reads wrong");
    cluster.check(true)?;
    cluster.allow_log("reach");
    cluster.finish()
}

/// A brick hears nothing of the namespace alone, to which its heartbeats go: a file is cut all the same, and what is written behind the cut
/// stays.
#[test]
fn a_brick_that_the_namespace_cannot_reach_holds_up_no_cut() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let there = cluster.add_mount()?;
    let (brick, namespace) = (cluster.bricks[1].host().clone(), cluster.namespace.host().clone());
    let file =
        File::options().read(true).write(true).create_new(true).open(cluster.mountpoint().join("file"))?;
    file.write_all_at(&seed::bytes(1, 0, 24 << 20), 0)?;
    file.sync_all()?;
    brick.close_to(BRICK_PORT, &namespace)?;
    let begun = Instant::now();
    file.set_len(4096)?;
    let took = still::waited(begun);
    figure::timed("truncation with a brick that the namespace cannot reach", took)?;
    let mut model = vec![0; 24 << 20];
    model[..4096].copy_from_slice(&seed::bytes(1, 0, 4096));
    for at in (1..24).map(|mib: usize| mib << 20) {
        let piece = seed::bytes(2, at as u64, 65536);
        file.write_all_at(&piece, at as u64)?;
        model[at..at + 65536].copy_from_slice(&piece);
    }
    model.truncate((23 << 20) + 65536);
    file.sync_all()?;
    let right = || -> Result<()> {
        for path in [cluster.mountpoint().join("file"), there.join("file")] {
            let read = uncached::read(&path)?;
            let wrong = read.iter().zip(&model).position(|(read, written)| read != written);
            let is_right = wrong.is_none() && read.len() == model.len();
            ensure!(is_right, "{} reads wrong from byte {wrong:?}, and has {}", path.display(), read.len());
        }
        Ok(())
    };
    right()?;
    brick.open(BRICK_PORT)?;
    cluster.wait_whole(LIMIT)?;
    right()?;
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    cluster.finish()
}

/// All bricks go at the same moment, their processes or the power, and one does not come back: every chain has another copy with everything,
/// which serves.
#[test]
fn whoever_is_back_first_serves() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let dir = cluster.mountpoint().to_owned();
    for (late, by_power) in [(1, false), (2, true)] {
        let files: Vec<_> = (0..12)
            .map(|number| (dir.join(format!("{late}-{number}")), seed::bytes(number, 0, 300_000)))
            .collect();
        for (path, bytes) in &files {
            let file = File::create(path)?;
            file.write_all_at(bytes, 0)?;
            file.sync_all()?;
        }
        if by_power {
            cluster.bricks.iter().try_for_each(|brick| brick.host().cut())?;
        }
        cluster.bricks.iter().try_for_each(|brick| brick.signal(Signal::KILL))?;
        for brick in &mut cluster.bricks {
            brick.wait_end()?;
        }
        wait::until_true("all are missed", LIMIT, || {
            let status = cluster.status()?;
            let bricks = status["bricks"].as_array().context("no bricks")?;
            Ok(bricks.iter().all(|brick| brick["state"] == "dead"))
        })?;
        for (number, brick) in cluster.bricks.iter_mut().enumerate() {
            brick.host().heal()?;
            if number != late {
                brick.start()?;
            }
        }
        wait::until_true("everything is served", LIMIT, || Ok(cluster.status()?["health"] == "degraded"))?;
        for (path, bytes) in &files {
            ensure!(uncached::read(path)? == *bytes, "{} reads wrong", path.display());
            std::fs::write(path, &bytes[..1000])?;
        }
        cluster.bricks[late].start()?;
        cluster.wait_whole(LIMIT)?;
    }
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// A brick is cut off from the namespace alone, while files are cut and grow again: it serves on for a while and has what the others have
/// cut, and could give it back to them. What was cut reads as zeros, on every machine, for good.
#[test]
fn what_was_cut_does_not_come_back() -> Result<()> {
    const WHOLE: usize = 12 << 20;
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    let (stop, rounds_done) = (AtomicBool::new(false), [0; 4].map(AtomicU64::new));
    let work = |number: u64| -> Result<()> {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(cluster.mountpoint().join(format!("cut{number}")))?;
        let mut model = vec![0; WHOLE];
        file.set_len(WHOLE as u64)?;
        let (mut rounds, mut random) = (0, seed::Rng::new(number));
        while !stop.load(Ordering::Relaxed) {
            for _ in 0..10 {
                let at = random.below((WHOLE - 65536) as u64) as usize;
                let bytes = seed::bytes(rounds, at as u64, 65536);
                file.write_all_at(&bytes, at as u64)?;
                model[at..at + 65536].copy_from_slice(&bytes);
            }
            file.sync_all()?;
            let cut = random.below(WHOLE as u64);
            file.set_len(cut)?;
            file.set_len(WHOLE as u64)?;
            model[cut as usize..].fill(0);
            file.sync_all()?;
            let mut read = vec![1; WHOLE];
            file.read_exact_at(&mut read, 0)?;
            let wrong = read.iter().zip(&model).position(|(read, written)| read != written);
            ensure!(wrong.is_none(), "file {number}, round {rounds}, cut at {cut}: byte {wrong:?} is wrong");
            rounds += 1;
            rounds_done[number as usize].store(rounds, Ordering::Relaxed);
        }
        Ok(())
    };
    let namespace = cluster.namespace.host().clone();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..4).map(|number| scope.spawn(move || work(number))).collect();
        let faults = || -> Result<()> {
            // The faults go on until every worker has cut its file a few times, or has failed.
            let is_enough = || {
                rounds_done.iter().all(|rounds| rounds.load(Ordering::Relaxed) > 5)
                    || workers.iter().any(|worker| worker.is_finished())
            };
            for brick in (0..).take_while(|fault| *fault < 4 || !is_enough()).map(|fault| fault % 4) {
                let host = cluster.bricks[brick].host();
                host.part_from(&namespace)?;
                wait::until_true("the brick is given up", LIMIT, || {
                    Ok(cluster.status()?["bricks"][brick]["state"] == "dead")
                })?;
                host.meet(&namespace)?;
                cluster.wait_whole(LIMIT)?;
            }
            Ok(())
        };
        let done = faults();
        stop.store(true, Ordering::Relaxed);
        workers
            .into_iter()
            .try_for_each(|w| w.join().map_err(|_| anyhow::anyhow!("a worker panicked"))?)?;
        done
    })?;
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// A process is killed. Nobody waits longer than a second.
#[test]
fn io_goes_on_when_a_brick_is_killed() -> Result<()> {
    [2, 3].into_iter().try_for_each(|replicas| under_load(replicas, |cluster| cluster.bricks[1].kill9()))
}

/// A file that is written over in pieces that go through the journals of its bricks, and what was synced to it.
struct Churned {
    file: File,
    synced: Vec<u8>,
    pieces: usize,
}

impl Churned {
    const NAME: &str = "churned";
    const PIECE: usize = 32 << 10;

    fn make(cluster: &HostCluster) -> Result<Churned> {
        let (file, synced) =
            (File::create(cluster.mountpoint().join(Self::NAME))?, seed::bytes(0, 0, 4 << 20));
        file.write_all_at(&synced, 0)?;
        file.sync_all()?;
        Ok(Churned { file, synced, pieces: 0 })
    }

    /// Writes 256 KiB that it never had, and syncs.
    fn churn(&mut self) -> Result<()> {
        for _ in 0..8 {
            self.pieces += 1;
            let at = self.pieces * 2 * Self::PIECE % self.synced.len();
            let piece = &mut self.synced[at..][..Self::PIECE];
            seed::fill(self.pieces as u64, 0, piece);
            self.file.write_all_at(piece, at as u64)?;
        }
        Ok(self.file.sync_data()?)
    }

    /// Both copies are equal, and a mount that remembers nothing reads what was synced.
    fn verify(self, cluster: &mut HostCluster) -> Result<()> {
        drop(self.file);
        cluster.check(true)?;
        cluster.mount.stop()?;
        cluster.mount.start()?;
        ensure!(
            uncached::read(cluster.mountpoint().join(Self::NAME))? == self.synced,
            "what was synced reads wrong"
        );
        Ok(())
    }
}

/// Two bricks, each on a disk of its own, and a file to be churned.
fn two_on_disks() -> Result<(HostCluster, Churned)> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 2, replicas: 2 })?;
    for number in 0..2 {
        disks::give(&cluster, number, 1024)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let file = Churned::make(&cluster)?;
    Ok((cluster, file))
}

/// Somebody takes every byte of one brick's disk, on and on: the brick stays in its chains through several laps of its journal, starts on that
/// disk and catches up, and `salvage` finds the last write there. Nothing is warned of but the disk.
#[test]
fn a_full_disk_stops_nothing_but_new_space_there() -> Result<()> {
    const FULL: &str = "index updates go to the spill files";
    let (mut cluster, mut file) = two_on_disks()?;
    let out = cluster.workshop().path().join("salvaged");
    Filler::fill(&cluster.brick_dir(1))?.relentlessly(|| {
        for life in 1..=3 {
            (0..140).try_for_each(|_| file.churn())?;
            let log = cluster.bricks[1].log();
            let told = log.lines().iter().filter(|line| line.contains(FULL)).count();
            ensure!(told == life, "{}", log.tail(20));
            ensure!(
                !log.warned("writes cannot be committed") && !log.warned("stops serving"),
                "{}",
                log.tail(20)
            );
            if life == 2 {
                cluster.bricks[1].stop()?;
            } else {
                cluster.bricks[1].kill9()?;
            }
            if life == 3 {
                let salvage = Run::new(binary()?).arg("salvage").arg(cluster.brick_dir(1));
                salvage.arg("--out").arg(&out).ok()?;
                let is_it = |path: PathBuf| uncached::read(path).is_ok_and(|found| found == file.synced);
                let mut found = std::fs::read_dir(&out)?.flatten();
                ensure!(found.any(|entry| is_it(entry.path())), "salvage does not give what was synced");
            }
            file.churn()?;
            cluster.bricks[1].start()?;
            cluster.wait_whole(LIMIT)?;
        }
        Ok(())
    })?;
    file.verify(&mut cluster)?;
    for words in [FULL, "process has ended"] {
        cluster.allow_log(words);
    }
    cluster.finish()
}

/// The same disk when what the brick had set aside is of no use, as on a filesystem that writes nothing in place: the other one takes over, and the
/// brick is back when there is room.
#[test]
fn a_brick_that_cannot_commit_leaves_its_chains() -> Result<()> {
    let (mut cluster, mut file) = two_on_disks()?;
    let steady = Steady::start(cluster.mountpoint())?;
    // From its second time through the file on, the writer needs no new space.
    steady.advance(Steady::STEPS + 10, LIMIT)?;
    for name in ["summary.0", "summary.1"] {
        File::create(cluster.brick_dir(1).join(name))?;
    }
    let mut filler = Filler::fill(&cluster.brick_dir(1))?;
    wait::until_true("the full brick leaves its chains to the other", LIMIT, || {
        filler.take_the_rest()?;
        file.churn()?;
        Ok(cluster.bricks[1].log().warned("the disk is full: writes cannot be committed"))
    })?;
    steady.advance(300, LIMIT)?;
    filler.remove()?;
    cluster.wait_whole(LIMIT)?;
    steady.advance(100, LIMIT)?;
    record_stalls(steady)?;
    file.verify(&mut cluster)?;
    cluster.allow_log("full");
    cluster.finish()
}

/// The kernel turns a brick's disk read-only: others take over, and `status` says why. The
/// brick lets go of the disk, so that it can be unmounted and checked, and is back when it is mounted again, without a restart.
#[test]
fn a_disk_that_turned_read_only_is_left_and_taken_back() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 4, replicas: 2 })?;
    for number in 0..4 {
        disks::give(&cluster, number, 1024)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(100, LIMIT)?;
    disks::turn_read_only(&cluster, 1)?;
    let says = |words: &str| -> Result<bool> {
        let status = cluster.status()?;
        let failed = |brick: &Value| brick["state"] == "failed" && brick["note"].to_string().contains(words);
        Ok(status["bricks"].as_array().context("no bricks")?.iter().any(failed))
    };
    wait::until_true("status says why", LIMIT, || says("Read-only file system"))?;
    // Whatever is still open on it is about to be closed.
    wait::until_true("the brick tried to open it again", LIMIT, || says("reopening failed"))?;
    steady.advance(300, LIMIT)?;
    disks::mend(&cluster, 1)?;
    cluster.wait_whole(LIMIT)?;
    steady.advance(100, LIMIT)?;
    record_stalls(steady)?;
    cluster.check(true)?;
    // Whoever calls the brick meanwhile has something to say, too.
    cluster.allow_logs(&[OUTAGE, FAILED_DISK]);
    cluster.finish()
}

/// What the bricks have sent each other to make copies equal, in bytes.
/// The disk of one of two hangs and says nothing: after some seconds the other one goes on alone, `status` says why, and when the
/// disk answers again it is taken back by itself. Where nobody else is left, it is waited for, and nothing is lost either.
#[test]
fn a_disk_that_hangs_is_left_and_taken_back() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 2, replicas: 2 })?;
    for number in 0..2 {
        disks::give(&cluster, number, 512)?;
        cluster.add_brick(number)?;
    }
    cluster.start_mount()?;
    let note = |cluster: &HostCluster| -> Result<String> {
        Ok(cluster.status()?["bricks"][0]["note"].as_str().unwrap_or_default().to_owned())
    };
    let steady = Steady::start(cluster.mountpoint())?;
    steady.advance(20, LIMIT)?;
    let frozen = Frozen::freeze(&cluster, 0)?;
    // Well below the minute after which programs are told of an error.
    steady.advance(1, Duration::from_secs(20))?;
    wait::until_true("the status says why", LIMIT, || {
        Ok(note(&cluster)?.contains("its disk has not answered for"))
    })?;
    steady.advance(100, LIMIT)?;
    drop(frozen);
    cluster.wait_whole(LIMIT)?;
    steady.advance(20, LIMIT)?;
    record_stalls(steady)?;
    cluster.check(true)?;

    cluster.bricks[1].stop()?;
    let path = cluster.mountpoint().join("alone");
    std::fs::write(&path, vec![1; 300_000])?;
    File::open(&path)?.sync_all()?;
    let frozen = Frozen::freeze(&cluster, 0)?;
    let waiting = std::thread::spawn({
        let path = path.clone();
        move || std::fs::write(&path, vec![2; 300_000]).and_then(|()| File::open(&path)?.sync_all())
    });
    wait::until_true("the status says what is waited for", LIMIT, || {
        let note = note(&cluster)?;
        Ok(note.contains("its disk has not answered for") || note.contains("no other brick has all data"))
    })?;
    drop(frozen);
    waiting.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    ensure!(uncached::read(&path)? == vec![2; 300_000], "what was written while the disk hung reads wrong");
    cluster.check(true)?;
    cluster.allow_logs(&[OUTAGE, FAILED_DISK]);
    cluster.finish()
}

/// A short thrashing; `./dev thrash` does it for longer.
#[test]
fn a_short_thrashing_loses_nothing() -> Result<()> {
    let seconds = setting("BRICKYARD_THRASH_SECONDS", 20)?;
    let report = thrash::run(Duration::from_secs(seconds), seed::of_this_run()?, 2, &[])?;
    eprintln!("{report:?}");
    ensure!(report.faults.values().sum::<u64>() >= 3, "hardly anything went wrong: {report:?}");
    ensure!(report.rounds.values().all(|rounds| *rounds > 0), "a program did nothing: {report:?}");
    ensure!(report.promises_kept > 0 && report.promises_coded > 0, "{report:?}");
    ensure!(report.chains_rebuilt > 0 && report.snapshots_taken > 0, "{report:?}");
    Ok(())
}

/// A disk is lost, and replaced only when others have long taken its brick's chains over: the procedure is the
/// same, the brick comes back empty and gets its share when that is asked for; files are whole all the time.
#[test]
fn a_disk_replaced_late_gets_its_share_when_asked() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let file = cluster.mountpoint().join("file");
    let bytes = seed::bytes(23, 0, 60_000_000);
    std::fs::write(&file, &bytes)?;
    File::open(&file)?.sync_all()?;
    cluster.admin(&["brick", "settings"])?.args(["--repair-after", "3s"]).ok()?;
    let number = cluster.status()?["bricks"][1]["id"].as_u64().context("a brick without a number")?;
    let brick = |cluster: &HostCluster| -> Result<Value> {
        let status = cluster.status()?;
        let bricks = status["bricks"].as_array().context("no bricks")?;
        bricks.iter().find(|brick| brick["id"].as_u64() == Some(number)).cloned().context("the brick is gone")
    };
    let dir = cluster.brick_dir(1);
    cluster.bricks[1].kill9()?;
    std::fs::rename(&dir, cluster.workshop().path().join("lost"))?;
    std::fs::create_dir(&dir)?;
    wait::until_true("others have its chains", LIMIT, || Ok(brick(&cluster)?["chains"] == 0))?;
    cluster.wait_whole(LIMIT)?;
    ensure!(uncached::read(&file)? == bytes, "reads wrong from the others");

    let host = cluster.bricks[1].host().clone();
    let token = cluster.token("brick", &[])?;
    let mut args: Vec<std::ffi::OsString> = vec!["brick".into(), "--dir".into(), dir.into()];
    args.extend(cluster.join_args(&host, &token));
    args.extend(["--replace".into(), number.to_string().into()]);
    cluster.bricks[1].set_args(args);
    cluster.bricks[1].start()?;
    wait::until_true("it is back", LIMIT, || Ok(brick(&cluster)?["state"] == "alive"))?;
    cluster.admin(&["brick", "rebalance"])?.arg("--wait").limit(LIMIT).ok()?;
    ensure!(brick(&cluster)?["chains"].as_u64() > Some(0), "it has got nothing: {}", brick(&cluster)?);
    cluster.wait_whole(LIMIT)?;
    ensure!(uncached::read(&file)? == bytes, "reads wrong after its share came back");
    cluster.check(true)?;
    cluster.finish()
}

/// The only brick that had everything is lost for good and given up: what another one has is served again, and everything that is
/// written from then on is kept. Until then the check says that nobody serves it.
#[test]
fn what_was_given_up_is_served_from_what_is_left() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, LOST_CHAIN]);
    let root = cluster.mountpoint().to_owned();
    let store = |name: &str, n: u64| -> Result<Vec<u8>> {
        let bytes = seed::bytes(n, 0, 5_000_000);
        std::fs::write(root.join(name), &bytes)?;
        File::open(root.join(name))?.sync_all()?;
        Ok(bytes)
    };
    let old = store("old", 1)?;
    cluster.bricks[0].kill9()?;
    store("new", 2)?;
    cluster.bricks[1].kill9()?;
    wait::until_true("it is missed", LIMIT, || Ok(cluster.status()?["bricks"][1]["state"] == "dead"))?;
    let number = cluster.status()?["bricks"][1]["id"].to_string();
    let dir = cluster.brick_dir(1);
    std::fs::rename(&dir, cluster.workshop().path().join("lost"))?;
    std::fs::create_dir(&dir)?;
    cluster.bricks[0].start()?;
    let checked = cluster.admin(&["check"])?.run()?;
    ensure!(
        checked.status.code() == Some(1) && checked.text().contains("no brick serves chain"),
        "{}",
        checked.text()
    );

    let host = cluster.bricks[1].host().clone();
    let token = cluster.token("brick", &[])?;
    let mut args: Vec<std::ffi::OsString> = vec!["brick".into(), "--dir".into(), dir.into()];
    args.extend(cluster.join_args(&host, &token));
    args.extend(["--replace".into(), number.into()]);
    let refused = host.run(brickyard_tests::cluster::binary()?).args(&args).limit(LIMIT).run()?;
    ensure!(refused.error_text().contains("--lose-data"), "{}", refused.error_text());
    args.push("--lose-data".into());
    cluster.bricks[1].set_args(args);
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    ensure!(uncached::read(root.join("old"))? == old, "what the other one had reads wrong");
    // What only the lost one had is gone.
    let failed = uncached::read(root.join("new")).err().and_then(|error| error.raw_os_error());
    ensure!(failed == Some(rustix::io::Errno::IO.raw_os_error()), "reading the lost file: {failed:?}");
    let again = store("again", 3)?;
    ensure!(uncached::read(root.join("again"))? == again);
    cluster.check_of_loss()?;
    cluster.finish()
}
