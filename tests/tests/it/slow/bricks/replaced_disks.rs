//! Disks that another one has taken the place of, or that are to take one's place.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::disks::{self, Frozen};
use brickyard_tests::expected::{CORRUPTION, LOST_CHAIN, OUTAGE, WRONG_DISK};
use brickyard_tests::hosts::{BRICK_PORT, Process};
use brickyard_tests::rot::{find_all, flip_in};
use brickyard_tests::{HostCluster, Run, Shape, seed, status, uncached, wait};

use crate::quick::cluster::bad_input::refused;
use crate::slow::monitoring::status::until_noted;
use crate::slow::setup::misuse::{brick, not_let_in, status_tells};

const LIMIT: Duration = Duration::from_secs(60);

/// One server of two bricks: when one of them is removed or replaced, that is said, and the other one is served on; when both
/// are, the server ends.
#[test]
fn a_brick_that_is_over_leaves_the_others_of_its_server() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 2 })?;
    for words in ["other bricks continue", "registration rejected"] {
        cluster.allow_log(words);
    }
    let host = cluster.new_host()?;
    let at = |name: &str| cluster.workshop().path().join(name);
    let (first, second, third) = (at("first"), at("second"), at("third"));
    let two = |more: Vec<OsString>| -> Vec<OsString> {
        let dirs =
            ["brick".into(), "--dir".into(), first.clone().into(), "--dir".into(), second.clone().into()];
        dirs.into_iter().chain(more).collect()
    };
    let join = cluster.join_args(&host, &cluster.token("brick", &[])?);
    let mut server = Process::new("server", &host, &binary()?, two(join));
    ensure!(server.start()?.contains("bricks 2, 3 at"), "other numbers");
    server.set_args(two(Vec::new()));
    cluster.admin(&["brick", "drain", "2", "--wait"])?.ok()?;
    cluster.admin(&["brick", "remove", "2"])?.ok()?;
    let said = "removed from the cluster: brick 2. The other bricks have its data";
    wait::until_true("it says that brick 2 is over", LIMIT, || {
        Ok(server.log().tail(20).contains(said) && server.log().tail(20).contains("other bricks continue"))
    })?;
    let is_alive = |cluster: &HostCluster| -> Result<bool> {
        let status = cluster.status()?;
        let bricks = status["bricks"].as_array().context("no bricks")?;
        Ok(bricks.iter().any(|b| b["id"] == 3 && b["state"] == "alive"))
    };
    ensure!(is_alive(&cluster)?, "the other one is not served any more");
    server.stop()?;
    // The same after a restart: it is ready with what is left.
    ensure!(server.start()?.contains("brick 3 at"), "it does not say what it serves");
    ensure!(is_alive(&cluster)?, "the other one is not served any more");
    server.stop()?;

    let host3 = cluster.new_host()?;
    let mut args: Vec<OsString> = vec!["brick".into(), "--dir".into(), third.into()];
    args.extend(cluster.join_args(&host3, &cluster.token("brick", &[])?));
    args.extend(["--replace".into(), "3".into()]);
    let mut other = Process::new("other", &host3, &binary()?, args);
    other.start()?;
    let done = brick(&host, &first, vec!["--dir".into(), second.into()])?.run()?;
    // The credential is revoked with its last brick, so the server cannot ask what has become of each.
    let words =
        ["brick 2, or another disk has replaced it", "brick 3, or another disk has replaced it", "rejoin"];
    refused("a server without bricks", &done, &words)?;
    ensure!(done.status.code() == Some(78), "{}", done.status);
    cluster.wait_whole(LIMIT)?;
    other.stop()?;
    cluster.finish()
}

/// The old disk comes back after the new one was prepared, and is then the only one with everything: the new one does not take
/// its place, the old one goes on, and with the data given up the new one does.
#[test]
fn a_replacement_is_judged_again_when_it_comes_up() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, LOST_CHAIN, WRONG_DISK]);
    let file = cluster.mountpoint().join("file");
    let write = |version: u8| -> Result<()> {
        std::fs::write(&file, vec![version; 3_000_000])?;
        Ok(std::fs::File::open(&file)?.sync_all()?)
    };
    write(1)?;
    cluster.bricks[0].stop()?;
    let host = cluster.new_host()?;
    let dir = cluster.workshop().path().join("new");
    let mut args = cluster.join_args(&host, &cluster.token("brick", &["--uses", "2"])?);
    args.extend(["--prepare".into(), "--replace".into(), "0".into()]);
    brick(&host, &dir, args.clone())?.ok()?;

    // The old disk is not lost after all, and what is written then is on it alone.
    cluster.bricks[0].start()?;
    cluster.wait_whole(LIMIT)?;
    cluster.bricks[1].stop()?;
    write(2)?;
    cluster.bricks[0].stop()?;
    let mut new = not_let_in(
        &mut cluster,
        "new",
        &dir,
        "the disk that this one replaces is the only complete replica",
    )?;
    status_tells(&cluster, 0, &["the new disk at ", "bring that one back", "--replace 0 --lose-data"])?;
    new.kill9()?;
    cluster.bricks[0].start()?;
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    ensure!(uncached::read(&file)? == vec![2; 3_000_000], "what the old disk had is lost");

    cluster.bricks[1].stop()?;
    write(3)?;
    cluster.bricks[0].stop()?;
    std::fs::remove_dir_all(&dir)?;
    refused(
        "the last disk's place",
        &brick(&host, &dir, args.clone())?.run()?,
        &["no other brick has", "--lose-data"],
    )?;
    args.push("--lose-data".into());
    brick(&host, &dir, args)?.ok()?;
    let mut new = Process::new("new", &host, &binary()?, vec!["brick".into(), "--dir".into(), dir.into()]);
    cluster.bricks[1].start()?;
    new.start()?;
    cluster.wait_whole(LIMIT)?;
    // The other brick has only the older content, so the read fails. What is written from now on stays.
    let failed = uncached::read(&file).err().and_then(|error| error.raw_os_error());
    ensure!(failed == Some(rustix::io::Errno::IO.raw_os_error()), "reading the outdated file: {failed:?}");
    write(4)?;
    ensure!(uncached::read(&file)? == vec![4; 3_000_000], "what was written since reads wrong");
    new.stop()?;
    cluster.finish()
}

/// A part of a block is written whose only copy that is there is damaged: the program waits for the brick with the good one.
#[test]
fn a_write_into_a_damaged_block_waits_for_the_good_copy() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, CORRUPTION]);
    let path = cluster.mountpoint().join("file");
    let mut model = seed::bytes(1, 0, 8 << 20);
    std::fs::write(&path, &model)?;
    File::open(&path)?.sync_all()?;
    cluster.bricks.iter_mut().try_for_each(Process::stop)?;
    let places: Vec<usize> = (0..8).map(|mib| (mib << 20) + 500_000).collect();
    for at in &places {
        ensure!(flip_in(&cluster.brick_dir(0), &model[*at..at + 64])? > 0, "byte {at} is not on the disk");
    }
    // Who was the last to stop is waited for.
    cluster.bricks.iter_mut().rev().try_for_each(|brick| brick.start().map(drop))?;
    cluster.wait_whole(LIMIT)?;
    cluster.bricks[1].kill9()?;
    wait::until_true("the good copy is missed", LIMIT, || {
        Ok(cluster.status()?["bricks"][1]["state"] == "dead")
    })?;
    let write = "for at in $PLACES; do printf 0123456789 | dd of=\"$FILE\" bs=10 seek=$at oflag=seek_bytes conv=notrunc,fsync status=none || exit 1; done";
    let all = places.iter().map(|at| (at + 20).to_string()).collect::<Vec<_>>().join(" ");
    let writing = Run::sh(write).env("FILE", &path).env("PLACES", &all).limit(LIMIT);
    let writing = std::thread::spawn(move || writing.ok());
    wait::until_true("the damage is met", LIMIT, || {
        Ok(status::brick_sum(&cluster.status()?, "corrupt_blocks")? > 0)
    })?;
    cluster.bricks[1].start()?;
    writing.join().map_err(|_| anyhow::anyhow!("the writer panicked"))??;
    for at in places {
        model[at + 20..at + 30].copy_from_slice(b"0123456789");
    }
    ensure!(uncached::read(&path)? == model, "the file reads wrong");
    cluster.wait_whole(LIMIT)?;
    cluster.check_and_repair()?;
    cluster.finish()
}

/// Two bricks can't reach each other, and blocks rot on the one that goes on serving: programs that read them, or write into them, wait for
/// the other one.
#[test]
fn a_damaged_block_waits_for_a_copy_out_of_reach() -> Result<()> {
    /// Longer than a mount asks for a block that is said to be lost.
    const PARTED: Duration = Duration::from_secs(7);
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, CORRUPTION]);
    let path = cluster.mountpoint().join("file");
    let mut model = seed::bytes(1, 0, 1 << 20);
    std::fs::write(&path, &model)?;
    File::open(&path)?.sync_all()?;
    let [one, other] = [0, 1].map(|at: usize| cluster.bricks[at].host().clone());
    one.part_from(&other)?;
    let file = File::options().write(true).open(&path)?;
    // It is done once one of them serves alone, and only that one has it.
    seed::fill(2, 0, &mut model[..1 << 17]);
    file.write_all_at(&model[..1 << 17], 0)?;
    file.sync_all()?;
    // Each program that is started would close it, and wait for what is written to it.
    drop(file);
    let alone = usize::from(find_all(&cluster.brick_dir(0).join("data.0"), &model[..64])?.is_empty());
    let places = [300_000, 600_000];
    for at in places {
        ensure!(flip_in(&cluster.brick_dir(alone), &model[at..at + 64])? > 0, "byte {at} is not on the disk");
    }
    let scripts = [
        "dd if=\"$FILE\" of=/dev/null bs=4096 skip=73 count=1 iflag=direct",
        "printf 0123456789 | dd of=\"$FILE\" bs=10 seek=600020 oflag=seek_bytes conv=notrunc,fsync",
    ];
    let programs = scripts.map(|script| {
        let run = Run::sh(script).env("FILE", &path).limit(LIMIT);
        std::thread::spawn(move || run.ok())
    });
    let begun = Instant::now();
    wait::until_true("the damage has been met for long", LIMIT, || {
        Ok(status::brick_sum(&cluster.status()?, "corrupt_blocks")? == 2 && begun.elapsed() > PARTED)
    })?;
    one.meet(&other)?;
    for program in programs {
        program.join().map_err(|_| anyhow::anyhow!("a program's thread panicked"))??;
    }
    model[600_020..600_030].copy_from_slice(b"0123456789");
    ensure!(uncached::read(&path)? == model, "the file reads wrong");
    cluster.wait_whole(LIMIT)?;
    // The reader may have used the other copy before the repair.
    wait::until_true("both blocks are repaired", LIMIT, || {
        Ok(status::brick_sum(&cluster.status()?, "repaired_blocks")? >= 2)
    })?;
    cluster.check(true)?;
    cluster.finish()
}

/// A disk is replaced when the namespace has just started, and has not heard yet which bricks live.
#[test]
fn a_disk_is_replaced_while_nobody_was_heard_yet() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let path = cluster.mountpoint().join("file");
    std::fs::write(&path, vec![1; 3_000_000])?;
    File::open(&path)?.sync_all()?;
    cluster.bricks[0].kill9()?;
    let host = cluster.new_host()?;
    let mut args: Vec<OsString> =
        vec!["brick".into(), "--dir".into(), cluster.workshop().path().join("new").into()];
    args.extend(cluster.join_args(&host, &cluster.token("brick", &[])?));
    args.extend(["--replace".into(), "0".into()]);
    cluster.namespace.kill9()?;
    cluster.namespace.start()?;
    let mut new = Process::new("new", &host, &binary()?, args);
    new.start()?;
    cluster.wait_whole(LIMIT)?;
    cluster.bricks[1].stop()?;
    ensure!(uncached::read(&path)? == vec![1; 3_000_000], "the new disk lacks something");
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    new.stop()?;
    cluster.finish()
}

/// One server of six bricks. Directories that can't be read, are not there or are in use are told of and served as soon as they
/// can be; of a newer format one is told once. The others are served meanwhile, and where nothing can be, the server ends.
#[test]
fn a_directory_that_cannot_be_served_keeps_no_other_from_it() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 1, replicas: 1 })?;
    let host = cluster.new_host()?;
    let dirs: Vec<PathBuf> = (0..6).map(|number| cluster.brick_dir(number)).collect();
    let args = |more: Vec<OsString>| -> Vec<OsString> {
        let each = dirs.iter().flat_map(|dir| ["--dir".into(), dir.clone().into()]);
        [OsString::from("brick")].into_iter().chain(each).chain(more).collect()
    };
    let join = cluster.join_args(&host, &cluster.token("brick", &[])?);
    let mut server = Process::new("server", &host, &binary()?, args(join));
    ensure!(server.start()?.contains("bricks 0, 1, 2, 3, 4, 5 at"), "other numbers");
    server.set_args(args(Vec::new()));
    server.stop()?;

    let identity = |number: usize, name: &str| dirs[number].join(name);
    let good = std::fs::read(identity(1, "brick.json"))?;
    for name in ["brick.json", "brick.json.copy"] {
        std::fs::write(identity(1, name), "{")?;
    }
    let away = cluster.workshop().path().join("away");
    std::fs::rename(&dirs[2], &away)?;
    std::fs::create_dir(&dirs[2])?;
    let newer = String::from_utf8(std::fs::read(identity(3, "brick.json"))?)?;
    let newer = newer.replace("\"format\": 3", "\"format\": 4711");
    std::fs::write(identity(3, "brick.json"), newer)?;
    let part = cluster.workshop().path().join("part");
    std::fs::rename(identity(5, "data.0"), &part)?;
    let own = ["brick".into(), "--dir".into(), dirs[4].clone().into(), "--listen".into()];
    let other = cluster.new_host()?;
    let listen = std::net::SocketAddr::new(other.address(), BRICK_PORT).to_string();
    let mut holder =
        Process::new("holder", &other, &binary()?, own.into_iter().chain([listen.into()]).collect());
    holder.start()?;

    let ready = server.start()?;
    ensure!(ready.contains("brick 0 at") && ready.contains("not served, the log says why: "), "{ready}");
    for words in [
        "brick.json is damaged",
        "holds no brick: its disk may not be mounted",
        "has format 4711",
        &format!("is in use by process {}", holder.pid()?),
        "this server's other bricks continue, and this one is not retried",
        "this server's other bricks continue, and this one is retried",
    ] {
        server.log().until_told(20, words)?;
    }
    ensure!(std::fs::read_dir(&dirs[2])?.count() == 0, "something was made where no disk is mounted");
    wait::until_true("status says why", LIMIT, || {
        let status = cluster.status()?;
        let bricks = status["bricks"].as_array().context("no bricks")?;
        let note = |id: u32| bricks.iter().find(|b| b["id"] == id).and_then(|b| b["note"].as_str());
        ensure!(!note(4).is_some_and(|note| note.contains("in use")), "it is served elsewhere: {status}");
        Ok(note(5).is_some_and(|note| note.contains("data.0 is missing")))
    })?;

    std::fs::write(identity(1, "brick.json"), good)?;
    std::fs::remove_dir(&dirs[2])?;
    std::fs::rename(&away, &dirs[2])?;
    std::fs::rename(&part, identity(5, "data.0"))?;
    holder.stop()?;
    wait::until_true("the server has its bricks again", LIMIT, || {
        let status = cluster.status()?;
        let bricks = status["bricks"].as_array().context("no bricks")?;
        Ok([0, 1, 2, 4, 5]
            .iter()
            .all(|brick| bricks.iter().any(|b| b["id"] == *brick && b["state"] == "alive")))
    })?;
    let said = server.log().tail(40);
    ensure!(said.matches("holds no brick").count() == 1, "it is told again and again:\n{said}");
    server.stop()?;

    // Nothing is left to serve.
    std::fs::write(identity(0, "brick.json"), std::fs::read(identity(3, "brick.json"))?)?;
    let done = brick(&host, &dirs[0], vec!["--dir".into(), dirs[3].clone().into()])?.run()?;
    let words =
        [&format!("{} has format 4711", dirs[0].display()), "; and ", &format!("{} has", dirs[3].display())];
    refused("directories none of which is any good", &done, &words)?;
    cluster.finish()
}

/// A server of two bricks starts while the disk of one of them hangs: the other one is served, it is told why this one is not, and it is
/// served when its disk answers. Alone, it is waited for.
#[test]
fn a_disk_that_hangs_at_the_start_keeps_no_other_from_it() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 1, replicas: 1 })?;
    let host = cluster.new_host()?;
    let dirs: Vec<PathBuf> = (0..2).map(|number| cluster.brick_dir(number)).collect();
    for number in 0..2 {
        disks::give(&cluster, number, 512)?;
    }
    let args = |dirs: &[PathBuf], more: Vec<OsString>| -> Vec<OsString> {
        let each = dirs.iter().flat_map(|dir| ["--dir".into(), dir.clone().into()]);
        [OsString::from("brick")].into_iter().chain(each).chain(more).collect()
    };
    let join = cluster.join_args(&host, &cluster.token("brick", &[])?);
    let mut server = Process::new("server", &host, &binary()?, args(&dirs, join));
    server.start()?;
    server.stop()?;
    let brick = |cluster: &HostCluster, id: u32| -> Result<serde_json::Value> {
        let status = cluster.status()?;
        let bricks = status["bricks"].as_array().context("no bricks")?;
        bricks.iter().find(|brick| brick["id"] == id).cloned().context("no such brick")
    };
    for dirs in [&dirs[..], &dirs[..1]] {
        server.set_args(args(dirs, Vec::new()));
        let frozen = Frozen::freeze(&cluster, 0)?;
        let ready = server.spawn()?;
        wait::until_true("it is told what is waited for", LIMIT, || {
            Ok(server.log().tail(20).contains("its disk is slow or hung"))
        })?;
        if dirs.len() == 2 {
            wait::until_true("the other one is served", LIMIT, || {
                Ok(brick(&cluster, 1)?["state"] == "alive")
            })?;
            wait::until_true("status says why", LIMIT, || {
                let note = brick(&cluster, 0)?["note"].as_str().unwrap_or_default().to_owned();
                Ok(note.contains("its disk is slow or hung"))
            })?;
        }
        drop(frozen);
        wait::until_true("it is served", LIMIT, || Ok(brick(&cluster, 0)?["state"] == "alive"))?;
        ready.recv_timeout(LIMIT).context("it does not say that it is ready")?;
        server.stop()?;
    }
    cluster.finish()
}

/// A brick that was away gets what it lacks no faster than the other one is told to send.
#[test]
fn copies_are_made_at_the_rate_that_is_set() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.bricks[0].stop()?;
    cluster.bricks[0].set_env("BRICKYARD_COPY_RATE", "4M");
    cluster.bricks[0].start()?;
    cluster.wait_whole(LIMIT)?;
    cluster.bricks[1].stop()?;
    std::fs::write(cluster.mountpoint().join("file"), seed::bytes(1, 0, 32 << 20))?;
    let begun = std::time::Instant::now();
    cluster.bricks[1].start()?;
    cluster.wait_whole(LIMIT)?;
    // Eight seconds, but for what is sent before anybody pauses; at the usual rate half of one.
    ensure!(begun.elapsed() > Duration::from_secs(5), "32 MiB were copied in {:?}", begun.elapsed());
    cluster.check(true)?;
    cluster.finish()
}

/// Blocks have rotted on one brick, and another one is drained while it is down: where the two share a chain its substitute gets them as they
/// are. That is said, and when it is back it gives them what it has before it frees it.
#[test]
fn who_was_drained_while_away_brings_back_what_has_rotted_elsewhere() -> Result<()> {
    const FILES: u64 = 32;
    let mut cluster = HostCluster::start(Shape { bricks: 3, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, CORRUPTION]);
    let content = |number: u64| seed::bytes(number, 0, 256 << 10);
    for number in 0..FILES {
        let path = cluster.mountpoint().join(number.to_string());
        std::fs::write(&path, content(number))?;
        File::open(&path)?.sync_all()?;
    }
    // Stopped once, it does not write them again from its journal.
    cluster.bricks[0].stop()?;
    cluster.bricks[0].start()?;
    cluster.wait_whole(LIMIT)?;
    for number in 0..FILES {
        flip_in(&cluster.brick_dir(0), &content(number)[100_000..100_064])?;
    }
    cluster.bricks[1].kill9()?;
    let drain = |cluster: &HostCluster| -> Result<String> {
        Ok(cluster.admin(&["brick", "drain", "1", "--wait"])?.limit(LIMIT).ok()?.text())
    };
    let said = drain(&cluster)?;
    ensure!(said.contains("start it once more"), "{said}");
    wait::until_true("rot was copied", LIMIT, || {
        Ok(status::brick_sum(&cluster.status()?, "lost_blocks")? > 0)
    })?;
    // As long as nobody takes it, it keeps all, and can't be removed.
    [0, 2].into_iter().try_for_each(|number| cluster.bricks[number].stop())?;
    cluster.bricks[1].start()?;
    until_noted(&cluster, 1, &["left to free"])?;
    let done = cluster.admin(&["brick", "remove", "1"])?.run()?;
    refused("removing it too early", &done, &["has not freed", "drain 1 --wait"])?;
    [2, 0].into_iter().try_for_each(|number| cluster.bricks[number].start().map(drop))?;
    wait::until_true("it is empty", LIMIT, || {
        Ok(drain(&cluster)?.contains("brick 1 is empty") && cluster.status()?["bricks"][1]["chunks"] == 0)
    })?;
    cluster.bricks[1].stop()?;
    cluster.admin(&["brick", "remove", "1"])?.ok()?;
    // Where its fellow was not drained, brick 0 has rot that nobody has met yet.
    cluster.check_and_repair()?;
    cluster.finish()
}
