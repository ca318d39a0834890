//! A namespace of three members, each on a host of its own.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{EVICTION, OUTAGE};
use brickyard_tests::hosts::Process;
use brickyard_tests::stall::Steady;
use brickyard_tests::{HostCluster, Shape, figure, kernel, seed, still, uncached, wait};
use rustix::io::Errno;

use crate::quick::cluster::bad_input::refused;

const LIMIT: Duration = Duration::from_secs(120);

/// Makes and renames directories; knows what was acknowledged and the longest wait.
struct Names {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    thread: JoinHandle<Result<Duration>>,
}

impl Names {
    fn start(dir: &Path) -> Names {
        let (stop, count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (dir, stop_too, count_too) = (dir.to_owned(), stop.clone(), count.clone());
        let thread = std::thread::spawn(move || {
            kernel::own_files()?;
            let mut longest = Duration::ZERO;
            while !stop_too.load(Ordering::SeqCst) {
                let number = count_too.load(Ordering::SeqCst);
                let begun = Instant::now();
                fs::create_dir(dir.join(format!("new-{number}")))
                    .with_context(|| format!("directory {number}"))?;
                fs::rename(dir.join(format!("new-{number}")), dir.join(format!("d-{number}")))
                    .with_context(|| format!("renaming {number}"))?;
                fs::write(dir.join("file"), number.to_string()).context("the file")?;
                ensure!(fs::read_to_string(dir.join("file"))? == number.to_string());
                longest = longest.max(still::waited(begun));
                count_too.fetch_add(1, Ordering::SeqCst);
            }
            Ok(longest)
        });
        Names { stop, count, thread }
    }

    fn advance(&self, steps: u64) -> Result<()> {
        let goal = self.count.load(Ordering::SeqCst) + steps;
        wait::until_true("names are made", LIMIT, || {
            ensure!(!self.thread.is_finished(), "the load has ended");
            Ok(self.count.load(Ordering::SeqCst) >= goal)
        })
    }

    /// How many were made, and the longest time for one.
    fn finish(self) -> Result<(u64, Duration)> {
        self.stop.store(true, Ordering::SeqCst);
        let longest = self.thread.join().map_err(|_| anyhow::anyhow!("the load panicked"))??;
        Ok((self.count.load(Ordering::SeqCst), longest))
    }
}

/// One member grows to three while it serves. Each that leads is killed under a load from a mount: nothing
/// that was acknowledged is lost.
#[test]
fn a_killed_leader_loses_no_acknowledged_name() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    // Each name waits for who leads.
    cluster.start_mount_with(",dirsync")?;
    let dir = cluster.mountpoint().join("names");
    fs::create_dir(&dir)?;
    let names = Names::start(&dir);
    names.advance(20)?;
    for _ in 0..3 {
        let killed = cluster.leader()?.name().to_owned();
        cluster.leader()?.kill9()?;
        names.advance(20)?;
        let mut all = cluster.all();
        all.iter_mut().find(|process| process.name() == killed).context("it is gone")?.start()?;
        names.advance(20)?;
    }
    let (made, longest) = names.finish()?;
    figure::timed("longest stall after the leader is killed", longest)?;
    for number in 0..made {
        ensure!(dir.join(format!("d-{number}")).is_dir(), "directory {number} is lost");
    }
    ensure!(fs::read_dir(&dir)?.count() as u64 == made + 1, "there is more than was made");
    ensure!(cluster.member_list()?.len() == 3);
    cluster.check(false)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// The administrator's page on members, step by step under a load: another one leads, one is lost and replaced by
/// a new one, and of two of three lost, the one that is left becomes a cluster of one with everything in it.
#[test]
fn members_are_replaced_and_the_last_one_goes_on() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    let dir = cluster.mountpoint().join("names");
    fs::create_dir(&dir)?;
    let names = Names::start(&dir);
    names.advance(20)?;
    let first = address(&cluster.namespace);
    let lost = address(&cluster.members[1]);
    wait::until_true("the one that was named leads", LIMIT, || {
        // Members that stood still with their machine may choose another one afterwards.
        cluster.admin(&["namespace", "lead", &first])?.ok()?;
        Ok(address(cluster.leader()?) == first)
    })?;
    let refused = cluster.admin(&["namespace", "remove", &first])?.run()?;
    ensure!(!refused.status.success() && refused.error_text().contains("it leads"), "{refused:?}");
    names.advance(20)?;
    cluster.members[1].kill9()?;
    names.advance(20)?;
    cluster.admin(&["namespace", "remove", &lost])?.ok()?;
    cluster.members.pop();
    cluster.add_member(2)?;
    names.advance(20)?;
    let now = cluster.member_list()?;
    ensure!(now.len() == 3 && now.iter().all(|member| member["votes"] == true), "{now:?}");
    let (made, _) = names.finish()?;
    fs::File::open(&dir)?.sync_all()?;

    cluster.members.iter_mut().try_for_each(Process::kill9)?;
    let told = wait::until("the last one knows that it is alone", LIMIT, || {
        let told = cluster.admin(&["namespace", "list"])?.ok()?.text();
        Ok(told.contains("the namespace has no quorum").then_some(told))
    })?;
    ensure!(told.contains("nothing can be changed, and mounts only read"), "{told}");
    let refused = cluster.admin(&["status"])?.run()?;
    ensure!(!refused.status.success(), "{refused:?}");
    ensure!(refused.error_text().contains("the namespace has no quorum"), "{refused:?}");
    ensure!(refused.error_text().contains("1 of 3 answers, and 2 are needed"), "{refused:?}");
    cluster.namespace.stop()?;
    let place = cluster.workshop().path().join("namespace");
    let recover =
        || cluster.client().run(binary()?).args(["namespace", "recover", "--dir"]).arg(&place).run();
    ensure!(!recover()?.status.success(), "it does not ask whether the others are lost");
    let run = cluster.client().run(binary()?).args(["namespace", "recover", "--dir"]).arg(&place);
    run.arg("--others-are-lost").ok()?;
    cluster.namespace.start()?;
    cluster.members.clear();
    wait::until_true("the mount goes on", LIMIT, || Ok(fs::create_dir(dir.join("after")).is_ok()))?;
    for number in 0..made {
        ensure!(dir.join(format!("d-{number}")).is_dir(), "directory {number} is lost");
    }
    ensure!(cluster.member_list()?.len() == 1);
    cluster.wait_whole(LIMIT)?;
    cluster.check(false)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.finish()
}

/// What [`small_files_outlive_who_took_them`] does with file `number`: it is made small, and every fourth one outgrows what the namespace keeps.
fn small_file(number: u64) -> (Vec<u8>, Option<Vec<u8>>) {
    let grown = seed::bytes(number, 0, 6000);
    let small = grown[..(number as usize * 37) % 4096 + 1].to_vec();
    (small, number.is_multiple_of(4).then_some(grown))
}

/// Makes small files until that fails. `done` counts what is durable, two steps a file.
fn make_small_files(dir: &Path, done: &AtomicU64) -> std::io::Result<()> {
    kernel::own_files()?;
    for number in 0.. {
        let (small, grown) = small_file(number);
        let mut file = fs::File::create_new(dir.join(number.to_string()))?;
        file.write_all(&small)?;
        file.sync_all()?;
        drop(file);
        done.fetch_add(1, Ordering::SeqCst);
        if let Some(grown) = grown {
            let mut file = fs::File::options().append(true).open(dir.join(number.to_string()))?;
            file.write_all(&grown[small.len()..])?;
            file.sync_all()?;
        }
        done.fetch_add(1, Ordering::SeqCst);
    }
    Ok(())
}

/// Small files are kept by the namespace. The member that leads is killed, and then the mount that writes: another machine reads all that was
/// made durable, whoever has it by then.
#[test]
fn small_files_outlive_who_took_them() -> Result<()> {
    let mut cluster = three()?;
    cluster.start_mount()?;
    let there = cluster.add_mount()?;
    for round in 0..3 {
        let name = format!("small{round}");
        let dir = cluster.mountpoint().join(&name);
        fs::create_dir(&dir)?;
        let done = Arc::new(AtomicU64::new(0));
        let writer = std::thread::spawn({
            let done = done.clone();
            move || make_small_files(&dir, &done)
        });
        let advance = |steps: u64| {
            let goal = done.load(Ordering::SeqCst) + steps;
            wait::until_true("more small files are made", LIMIT, || Ok(done.load(Ordering::SeqCst) >= goal))
        };
        advance(40)?;
        let killed = cluster.leader()?.name().to_owned();
        cluster.leader()?.kill9()?;
        advance(40)?;
        cluster.mount.kill9()?;
        let ended = writer.join().map_err(|_| anyhow::anyhow!("the writer panicked"))?;
        ensure!(ended.is_err(), "it writes through a mount that is gone");
        let done = done.load(Ordering::SeqCst);
        for number in 0..done.div_ceil(2) {
            let (small, grown) = small_file(number);
            let path = there.join(&name).join(number.to_string());
            let read = uncached::read(&path)?;
            let is_right = match &grown {
                Some(grown) if 2 * number + 1 < done => read == *grown,
                // It was about to grow.
                Some(grown) => read.len() >= small.len() && grown.starts_with(&read),
                None => read == small,
            };
            ensure!(is_right, "{} reads wrong: {} bytes, {done} steps", path.display(), read.len());
        }
        let mut all = cluster.all();
        all.iter_mut().find(|process| process.name() == killed).context("it is gone")?.start()?;
        cluster.start_mount()?;
    }
    cluster.check(true)?;
    cluster.finish()
}

/// A mount that was given the address of one member goes on without that one, from its first moment.
#[test]
fn a_new_mount_knows_all_members() -> Result<()> {
    let mut cluster = three()?;
    // It is given those that the cluster has here.
    let others = std::mem::take(&mut cluster.members);
    cluster.start_mount_with(",dirsync")?;
    cluster.members = others;
    cluster.namespace.kill9()?;
    fs::create_dir(cluster.mountpoint().join("after"))?;
    cluster.namespace.start()?;
    cluster.finish()
}

/// Three members, the first of which leads, and two bricks.
fn three() -> Result<HostCluster> {
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.wait_whole(LIMIT)?;
    cluster.admin(&["namespace", "lead", &address(&cluster.namespace)])?.ok()?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    Ok(cluster)
}

/// One member is killed: `status` and the list say that it is away, and what to do; no order of the administrator takes the
/// majority away or has the dead one lead. When a second one is gone, it is told who answers and who does not.
#[test]
fn a_member_that_is_away_is_told_and_reckoned_with() -> Result<()> {
    let mut cluster = three()?;
    let begun = Instant::now();
    // Who has just begun to lead has not heard the bricks yet.
    wait::until_true("all is well", LIMIT, || Ok(cluster.status()?["health"] == "healthy"))?;
    let [first, healthy, dead] = [&cluster.namespace, &cluster.members[0], &cluster.members[1]].map(address);
    cluster.members[1].kill9()?;
    // Refused from the first moment on, before it counts as away.
    let order = |order: [&str; 3]| cluster.admin(&order)?.run();
    let words = ["nothing is changed: ", &dead, "does not answer", "start it again"];
    refused("a dead member is to lead", &order(["namespace", "lead", &dead])?, &words)?;
    let words =
        ["2 servers that would be left", &dead, "does not answer", "start it again", "namespace remove "];
    refused("a healthy member is to go", &order(["namespace", "remove", &healthy])?, &words)?;
    let text = wait::until("status tells that it is away", LIMIT, || {
        let text = cluster.admin(&["status"])?.ok()?.text();
        Ok(text.contains("is down for ").then_some(text))
    })?;
    for words in [&dead, "systemctl restart brickyard-namespace", "the loss of 1 brick, but no disk"] {
        ensure!(text.contains(words) && !text.contains("healthy"), "{words:?} is not in {text}");
    }
    let status = cluster.status()?;
    ensure!(status["health"] == "degraded", "{status}");
    let list = cluster.admin(&["namespace", "list"])?.ok()?.text();
    let line = list.lines().find(|line| line.contains(&dead)).context("it is not listed")?;
    ensure!(line.contains("  down for ") && !line.contains("follows"), "{list}");
    let leads = cluster.member_list()?.into_iter().find(|member| member["leads"] == true);
    let leads = leads.context("nobody leads")?;
    let is_first = leads["endpoint"].as_str().is_some_and(|at| at.contains(&first));
    // Members that stood still with their machine may have chosen another one.
    let stood_still = !still::between(begun, Instant::now()).is_zero();
    ensure!(is_first || stood_still, "another one leads: {leads}");

    cluster.members[0].kill9()?;
    let words = ["the namespace has no quorum: 1 of 3 answers, and 2 are needed", &healthy, &dead];
    let mut told = String::new();
    wait::until_true("it is told who is missing", LIMIT, || {
        let done = cluster.admin(&["status"])?.run()?;
        told = done.error_text();
        Ok(words.iter().all(|word| told.contains(word)) && refused("nobody leads", &done, &words).is_ok())
    })
    .with_context(|| told.clone())?;
    ensure!(told.contains("start them again, with their directories"), "{told}");
    let list = cluster.admin(&["namespace", "list"])?.ok()?.text();
    ensure!(list.matches("  does not answer  ").count() == 2 && !list.contains("  leads  "), "{list}");

    cluster.members.iter_mut().try_for_each(|member| member.start().map(drop))?;
    wait::until_true("all are back", LIMIT, || Ok(cluster.status()?["health"] == "healthy"))?;
    cluster.admin(&["namespace", "lead", &dead])?.ok()?;
    cluster.check(false)?;
    cluster.finish()
}

/// Two of three members are gone, whoever led: after some seconds mounts read what the third one has, and are told at once that nothing can be
/// changed. When the others are back all is as always; when they are lost for good, what the administrators' page says makes a cluster of the one
/// that is left, and files can be changed again.
#[test]
fn what_is_left_of_three_is_read_until_it_is_recovered() -> Result<()> {
    let mut cluster = three()?;
    cluster.start_mount_with(",stalereads")?;
    let dir = cluster.mountpoint().join("dir");
    fs::create_dir(&dir)?;
    let data = seed::bytes(1, 0, 300_000);
    for (name, content) in [("large", data.as_slice()), ("small", &b"small"[..])] {
        fs::write(dir.join(name), content)?;
        fs::File::open(dir.join(name))?.sync_all()?;
    }
    std::os::unix::fs::symlink("large", dir.join("link"))?;
    let mut open = fs::File::options().write(true).open(dir.join("large"))?;
    // Where a program is at work, and the namespace was not told of all that it did.
    let busy = cluster.add_mount_with(",nodirsync,stalereads")?.join("busy");
    fs::create_dir(&busy)?;
    let is_over = Arc::new(AtomicBool::new(false));
    let program = std::thread::spawn({
        let (busy, is_over) = (busy.clone(), is_over.clone());
        move || {
            let dir = busy.join("dir");
            while !is_over.load(Ordering::SeqCst) {
                if fs::create_dir(&dir).and_then(|()| fs::remove_dir(&dir)).is_err() {
                    // Nothing can be changed any more.
                    break;
                }
            }
        }
    });
    let [first, second] = [&cluster.namespace, &cluster.members[0]].map(address);
    // The one that is left followed, and then it led.
    for (round, leads) in [second, first].iter().enumerate() {
        cluster.admin(&["namespace", "lead", leads])?.ok()?;
        let count = |cluster: &HostCluster, text| {
            cluster.mount.log().lines().iter().filter(|line| line.contains(text)).count()
        };
        let said = |cluster: &HostCluster| count(cluster, "READ-ONLY: most namespace servers");
        let left = |cluster: &HostCluster| count(cluster, "files are writable again");
        let (before, left_before) = (said(&cluster), left(&cluster));
        cluster.members.iter_mut().try_for_each(Process::kill9)?;
        // For a moment it is made without asking: only its mount knows of it.
        let made = if round == 0 { fs::File::create_new(busy.join("made")).ok() } else { None };
        wait::until_true("the mount says that it only reads", LIMIT, || Ok(said(&cluster) > before))?;
        let begun = Instant::now();
        ensure!(fs::read(dir.join("large"))? == data, "a refused write can be read");
        ensure!(uncached::read(dir.join("large"))? == data && uncached::read(dir.join("small"))? == b"small");
        ensure!(fs::read_link(dir.join("link"))? == Path::new("large"));
        ensure!(fs::read_dir(&dir)?.count() == 3, "it lists wrong");
        ensure!(fs::metadata(dir.join("none")).is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound));
        let changes = [
            ("a new file", fs::write(dir.join("new"), "new")),
            ("a file that was there", fs::write(dir.join("large"), "")),
            ("an open file", open.write_all(b"new")),
            ("a removal", fs::remove_file(dir.join("large"))),
            ("a rename", fs::rename(dir.join("large"), dir.join("new"))),
        ];
        for (what, done) in changes {
            let error = done.err().with_context(|| format!("{what} was done"))?;
            ensure!(error.raw_os_error() == Some(Errno::ROFS.raw_os_error()), "{what}: {error}");
        }
        let file = fs::File::open(dir.join("small"))?;
        let locked = rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared);
        ensure!(locked == Err(Errno::NOLCK), "{locked:?}");
        drop(file);
        let took = still::waited(begun);
        figure::timed("read without quorum", took)?;
        if round == 0 {
            wait::until_true("the other mount only reads", LIMIT, || {
                let lines = cluster.mounts[0].log().lines();
                Ok(lines.iter().any(|line| line.contains("READ-ONLY: most namespace servers")))
            })?;
            let begun = Instant::now();
            if let Some(made) = made {
                made.metadata().context("an open file that was just made")?;
            }
            ensure!(fs::read_dir(&busy)?.count() <= 1, "it lists wrong");
            ensure!(fs::metadata(busy.join("none")).is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound));
            let took = still::waited(begun);
            figure::timed("read without quorum in a busy directory", took)?;
        }
        let list = cluster.admin(&["namespace", "list"])?.ok()?.text();
        ensure!(list.contains("nothing can be changed, and mounts only read") && !list.contains("  leads  "));
        // No reply of the former leader may count as a sign of a quorum.
        ensure!(left(&cluster) == left_before, "the mount has left the read-only mode without a quorum");
        if round == 0 {
            cluster.members.iter_mut().try_for_each(|member| member.start().map(drop))?;
            wait::until_true("files can be changed again", LIMIT, || {
                Ok(fs::write(dir.join("new"), "new").is_ok())
            })?;
            fs::remove_file(dir.join("new"))?;
            is_over.store(true, Ordering::SeqCst);
            wait::until_true("the program ends", LIMIT, || Ok(program.is_finished()))?;
            wait::until_true("all are back", LIMIT, || Ok(cluster.status()?["health"] == "healthy"))?;
        }
    }
    drop(open);
    cluster.namespace.stop()?;
    let place = cluster.workshop().path().join("namespace");
    let run = cluster.client().run(binary()?).args(["namespace", "recover", "--dir"]).arg(&place);
    run.arg("--others-are-lost").ok()?;
    cluster.namespace.start()?;
    cluster.members.clear();
    wait::until_true("files can be changed again", LIMIT, || Ok(fs::write(dir.join("new"), "new").is_ok()))?;
    ensure!(uncached::read(dir.join("large"))? == data && uncached::read(dir.join("small"))? == b"small");
    cluster.wait_whole(LIMIT)?;
    cluster.check(false)?;
    cluster.allow_log("READ-ONLY: most namespace servers are unreachable");
    cluster.finish()
}

/// A mount that is idle has not heard yet that the leader is gone. It ends well all the same, and its session with it.
#[test]
fn a_mount_ends_with_whoever_leads_by_then() -> Result<()> {
    let mut cluster = three()?;
    cluster.start_mount()?;
    cluster.namespace.kill9()?;
    cluster.mount.stop()?;
    ensure!(cluster.status()?["sessions"].as_array().is_some_and(Vec::is_empty), "its session is left");
    cluster.finish()
}

/// Nobody is there to end its session. That is told, and is no loss: it ends well, and it can be mounted again.
#[test]
fn a_mount_ends_without_a_namespace() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let (path, data) = (cluster.mountpoint().join("file"), seed::bytes(1, 0, 300_000));
    fs::write(&path, &data)?;
    fs::File::open(&path)?.sync_all()?;
    // So that no close is left to be told.
    cluster.mount.stop()?;
    cluster.start_mount()?;
    cluster.namespace.kill9()?;
    cluster.mount.stop()?;
    ensure!(cluster.mount.log().warned("could not end the session"), "{}", cluster.mount.log().tail(10));
    cluster.namespace.start()?;
    cluster.start_mount()?;
    ensure!(uncached::read(&path)? == data);
    cluster.finish()
}

/// The order in which the administrators' page has a cluster upgraded, with programs of one version: members of the namespace with the one
/// that leads last, bricks one by one, mounts. Who writes meanwhile on a mount that is not at its turn hardly waits.
#[test]
fn an_upgrade_in_order_stops_nobody() -> Result<()> {
    let mut cluster = three()?;
    let there = cluster.add_mount()?;
    cluster.start_mount()?;
    let steady = Steady::start(&there)?;
    steady.advance(50, LIMIT)?;
    let leads = address(cluster.leader()?);
    let others: Vec<String> =
        cluster.namespace_processes().into_iter().map(|member| address(member)).collect();
    let others: Vec<String> = others.into_iter().filter(|member| *member != leads).collect();
    let restart = |cluster: &mut HostCluster, at: &str| -> Result<()> {
        let member = cluster.namespace_processes().into_iter().find(|member| address(member) == at);
        let member = member.context("no such member")?;
        member.stop()?;
        member.start()?;
        wait::until_true("all members answer", LIMIT, || {
            Ok(cluster
                .member_list()?
                .iter()
                .all(|member| member["answers"] == true && member["away_ms"].is_null()))
        })
    };
    for member in &others {
        restart(&mut cluster, member)?;
        steady.advance(50, LIMIT)?;
    }
    cluster.admin(&["namespace", "lead", &others[0]])?.ok()?;
    restart(&mut cluster, &leads)?;
    for brick in 0..cluster.bricks.len() {
        cluster.bricks[brick].stop()?;
        cluster.bricks[brick].start()?;
        cluster.wait_whole(LIMIT)?;
        steady.advance(50, LIMIT)?;
    }
    cluster.mount.stop()?;
    cluster.start_mount()?;
    steady.advance(50, LIMIT)?;
    let stalls = steady.finish()?;
    figure::timed("longest stall during a rolling upgrade", stalls.write.max(stalls.read))?;
    cluster.mounts[0].stop()?;
    cluster.mounts[0].start()?;
    cluster.check(true)?;
    cluster.finish()
}

/// A member is removed while it is away: started again it says so and ends, with the exit code after which it is not started
/// any more, also where nobody can be asked; and the same of one that is removed while it runs.
#[test]
fn a_removed_member_says_so_and_stops() -> Result<()> {
    let mut cluster = three()?;
    let gone = address(&cluster.members[1]);
    cluster.members[1].kill9()?;
    cluster.admin(&["namespace", "remove", &gone])?.ok()?;
    let mut removed = cluster.members.pop().context("no member")?;
    removed.spawn()?;
    ensure!(removed.ended_with()? == 78, "{}", removed.log().tail(20));
    // One of two is no majority: nobody could confirm it now.
    cluster.namespace.stop()?;
    removed.spawn()?;
    ensure!(removed.ended_with()? == 78, "{}", removed.log().tail(20));
    let told = removed.log().tail(20);
    for words in
        ["brickyard: removed from the namespace: server ", "member1", "rejoin with --listen", "--token"]
    {
        ensure!(told.contains(words), "{words:?} is not in {told}");
    }
    cluster.namespace.start()?;
    cluster.admin(&["namespace", "lead", &address(&cluster.namespace)])?.ok()?;
    let runs = address(&cluster.members[0]);
    cluster.admin(&["namespace", "remove", &runs])?.ok()?;
    let mut removed = cluster.members.pop().context("no member")?;
    ensure!(removed.ended_with()? == 78, "{}", removed.log().tail(20));
    ensure!(cluster.member_list()?.len() == 1, "{:?}", cluster.member_list()?);
    cluster.finish()
}

/// Where a member answers.
pub(crate) fn address(process: &Process) -> String {
    format!("{}:7000", process.host().address())
}

/// A member is made by one that is gone when it is started; not at the address of another one, and not twice.
#[test]
fn a_member_is_added_and_started_later() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.add_member(0)?;
    cluster.add_member(1)?;
    let (dir, token) = (cluster.workshop().path().join("late"), cluster.token("namespace", &[])?);
    let (host, founder) = (cluster.members[0].host().clone(), cluster.namespace_address());
    let add = |port: u16| {
        let line = format!(
            "namespace add --listen {}:{port} --join {founder} --token {token} --dir",
            host.address()
        );
        host.run(binary()?).args(line.split(' ')).arg(&dir).run()
    };
    refused("the address of a member", &add(7000)?, &[":7000"])?;
    add(7001)?.success()?;
    refused("once more", &add(7001)?, &["holds a namespace server already"])?;
    cluster.namespace.kill9()?;
    let mut late =
        Process::new("late", &host, &binary()?, vec!["namespace".into(), "--dir".into(), dir.into()]);
    late.start()?;
    cluster.namespace.start()?;
    wait::until_true("it is listed", LIMIT, || Ok(cluster.member_list()?.len() == 4))?;
    late.stop()?;
    cluster.finish()
}

/// One append of the backlog takes about a second on this link.
#[test]
fn a_member_behind_a_slow_link_catches_up() -> Result<()> {
    let mut cluster = three()?;
    cluster.start_mount()?;
    let slow = address(&cluster.members[1]);
    cluster.members[1].stop()?;
    let file = fs::File::create(cluster.mountpoint().join("file"))?;
    for number in 0..100 {
        rustix::fs::fsetxattr(
            &file,
            "user.big",
            &seed::bytes(number, 0, 50_000),
            rustix::fs::XattrFlags::empty(),
        )?;
    }
    drop(file);
    let logs = |cluster: &HostCluster, is_slow: bool| -> Result<Option<u64>> {
        let members =
            cluster.member_list()?.into_iter().filter(|member| member.to_string().contains(&slow) == is_slow);
        Ok(members.filter_map(|member| member["has"].as_u64()).max())
    };
    let end = logs(&cluster, false)?.context("no member says how long its log is")?;
    cluster.members[1].host().limit(8)?;
    cluster.members[1].spawn()?;
    wait::until_true("it has the whole log", LIMIT, || Ok(logs(&cluster, true)? >= Some(end)))?;
    cluster.finish()
}
