//! Disks that have lost something and do not say so: the end of a journal, what is noted beside it. Nobody takes them for whole.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{OUTAGE, ROLLBACK, WRONG_DISK};
use brickyard_tests::{HostCluster, Shape, seed, uncached, wait};

use crate::quick::cluster::bad_input::refused;
use crate::slow::setup::misuse::status_tells;

const LIMIT: Duration = Duration::from_secs(60);
const FILES: u64 = 60;
const FILE_BYTES: usize = 20_000;

fn write(dir: &Path) -> Result<()> {
    for number in 0..FILES {
        let path = dir.join(format!("file-{number}"));
        fs::write(&path, seed::bytes(number, 0, FILE_BYTES))?;
        File::open(&path)?.sync_all()?;
    }
    Ok(())
}

fn verify(dir: &Path) -> Result<()> {
    for number in 0..FILES {
        let path = dir.join(format!("file-{number}"));
        let there = uncached::read(&path).with_context(|| path.display().to_string())?;
        ensure!(there == seed::bytes(number, 0, FILE_BYTES), "{} is not what was written", path.display());
    }
    Ok(())
}

/// Makes zeros of the last part of what is written in a file, whose length stays.
fn lose_end(path: &Path, part: f64) -> Result<()> {
    let bytes = fs::read(path)?;
    let end = bytes.iter().rposition(|byte| *byte != 0).context("nothing is written in it")? + 1;
    let from = end - (end as f64 * part) as usize;
    OpenOptions::new().write(true).open(path)?.write_all_at(&vec![0; end - from], from as u64)?;
    Ok(())
}

/// The namespace first: it sees no brick go.
fn kill_all(cluster: &mut HostCluster) -> Result<()> {
    cluster.namespace.kill9()?;
    cluster.bricks.iter_mut().try_for_each(|brick| brick.kill9())
}

fn start_all(cluster: &mut HostCluster) -> Result<()> {
    cluster.namespace.start()?;
    // Whether they are let in is seen elsewhere.
    cluster.bricks.iter_mut().try_for_each(|brick| brick.spawn().map(drop))
}

/// All are killed, the journal of one has lost its end, and all start at once: its copies count for nothing until somebody says
/// that it is to be let in, and then it is brought up to date.
#[test]
fn a_journal_that_lost_its_end_is_not_taken_for_whole() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, WRONG_DISK]);
    write(cluster.mountpoint())?;
    for brick in 0..2 {
        kill_all(&mut cluster)?;
        lose_end(&cluster.brick_dir(brick).join("journal.0"), 0.1)?;
        start_all(&mut cluster)?;
        status_tells(&cluster, brick, &["it was rolled back, or has lost its last writes", "--replace"])?;
        cluster.bricks[brick].log().until_told(30, "the journal has lost its end")?;
        verify(cluster.mountpoint())?;
        wait::until_true("the map lists the brick as down", LIMIT, || {
            Ok(cluster.status()?["bricks"][brick]["state"] == "dead")
        })?;
        cluster.admin(&["brick", "take-back", &brick.to_string()])?.ok()?;
        cluster.wait_whole(LIMIT)?;
        status_tells(&cluster, brick, &[])?;
        verify(cluster.mountpoint())?;
        cluster.check(true)?;
    }
    cluster.finish()
}

/// What says which lives a brick has had is emptied, overwritten or gone: nobody knows whether its disk was set back, so it is not let in;
/// with the file as it was it is.
#[test]
fn a_brick_that_knows_no_life_is_not_let_in() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, WRONG_DISK]);
    write(cluster.mountpoint())?;
    let file = cluster.brick_dir(0).join("lives");
    let damage: [&dyn Fn() -> std::io::Result<()>; 3] =
        [&|| fs::write(&file, b""), &|| fs::write(&file, seed::bytes(7, 0, 3 * 4096)), &|| {
            fs::remove_file(&file)
        }];
    for damage in damage {
        cluster.bricks[0].stop()?;
        let before = fs::read(&file)?;
        damage()?;
        let _ready = cluster.bricks[0].spawn()?;
        status_tells(&cluster, 0, &["the disk", "--replace 0", "take-back 0"])?;
        cluster.bricks[0].log().until_told(30, "list of incarnations is missing or damaged")?;
        cluster.bricks[0].kill9()?;
        fs::write(&file, before)?;
        cluster.bricks[0].start()?;
        cluster.wait_whole(LIMIT)?;
    }
    verify(cluster.mountpoint())?;
    cluster.check(true)?;
    cluster.finish()
}

/// The only file of a namespace's log.
fn log_file(cluster: &HostCluster) -> Result<PathBuf> {
    let dir = cluster.workshop().path().join("namespace/state/log");
    let files: Vec<PathBuf> = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    ensure!(files.len() == 1, "not one file: {files:?}");
    Ok(files[0].clone())
}

/// The log of a namespace is emptied, cut or gone: it does not start without the names in it, and says what to do; with the log as it was
/// it goes on, and who says so goes on with what is left.
#[test]
fn a_namespace_whose_log_lost_something_does_not_start() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    cluster.allow_logs(&[OUTAGE, ROLLBACK]);
    write(cluster.mountpoint())?;
    cluster.namespace.kill9()?;
    let (dir, file) = (cluster.workshop().path().join("namespace"), log_file(&cluster)?);
    let whole = fs::read(&file)?;
    let written = whole.iter().rposition(|byte| *byte != 0).context("nothing is written in it")? + 1;
    let host = cluster.namespace.host().clone();
    let run = |more: &[&str]| {
        host.run(binary()?).arg("namespace").args(more).arg("--dir").arg(&dir).limit(LIMIT).run()
    };
    let damage: [(&str, &dyn Fn() -> Result<()>); 6] = [
        ("emptied", &|| Ok(fs::write(&file, b"")?)),
        ("zeros", &|| Ok(fs::write(&file, vec![0; whole.len()])?)),
        ("cut by half", &|| Ok(fs::write(&file, &whole[..written / 2])?)),
        ("without its end", &|| lose_end(&file, 0.05)),
        ("gone", &|| Ok(fs::remove_file(&file)?)),
        ("gone with its directory", &|| Ok(fs::remove_dir_all(file.parent().context("no directory")?)?)),
    ];
    for (what, damage) in damage {
        damage()?;
        refused(what, &run(&[])?, &["log", "backup"])?;
        fs::create_dir_all(file.parent().context("no directory")?)?;
        fs::write(&file, &whole)?;
    }
    cluster.namespace.start()?;
    verify(cluster.mountpoint())?;
    cluster.check(true)?;
    // What is left is taken by somebody's word.
    cluster.namespace.kill9()?;
    lose_end(&file, 0.05)?;
    refused("without its end", &run(&[])?, &["was durable", "namespace recover"])?;
    let recover = host.run(binary()?).args(["namespace", "recover", "--others-are-lost", "--dir"]).arg(&dir);
    recover.limit(LIMIT).ok()?;
    cluster.namespace.start()?;
    // The end that is gone was of a map that the brick has seen.
    wait::until_true("the namespace goes on with what the brick knows", LIMIT, || {
        Ok(cluster.status()?["health"] == "healthy")
    })?;
    cluster.finish()
}

/// A block of the namespace's state that holds a name is rotten: the file can't be reached, all others can, and `status` says that the namespace is
/// damaged and what to do; with its backup in place all is well.
#[test]
fn a_rotten_state_of_the_namespace_is_told() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.allow_log("the namespace's store");
    // So long and so many that the one in the middle shares no block with what every start reads.
    let name = |number: u64| {
        let letters =
            seed::bytes(number, 0, 200).iter().map(|byte| char::from(b'a' + byte % 26)).collect::<String>();
        format!("{number:03}{letters}")
    };
    let dir = cluster.mountpoint().join("names");
    fs::create_dir(&dir)?;
    for number in 0..100 {
        fs::write(dir.join(name(number)), [number as u8; 100])?;
        File::open(dir.join(name(number)))?.sync_all()?;
    }
    // It might know the names without asking.
    cluster.mount.stop()?;
    cluster.namespace.stop()?;
    let state = cluster.workshop().path().join("namespace/state/db");
    let tables: Vec<PathBuf> = fs::read_dir(&state)?
        .map(|entry| Ok(entry?.path()))
        .filter(|path| {
            path.as_ref().map_or(true, |path: &PathBuf| path.extension().is_some_and(|end| end == "sst"))
        })
        .collect::<Result<_>>()?;
    let wanted = &name(50).into_bytes()[100..108];
    let mut backup = None;
    for table in tables {
        let whole = fs::read(&table)?;
        if let Some(at) = whole.windows(8).position(|window| window == wanted) {
            File::options().write(true).open(&table)?.write_all_at(&[whole[at] ^ 1], at as u64)?;
            backup = Some((table, whole));
        }
    }
    let (table, whole) = backup.context("the name is in no table")?;
    cluster.namespace.start()?;
    cluster.start_mount()?;
    ensure!(uncached::read(dir.join(name(50))).is_err(), "a name that can't be read was found");
    ensure!(uncached::read(dir.join(name(0)))? == [0; 100], "another file can't be read");
    let told = cluster.admin(&["status"])?.ok()?.text();
    ensure!(told.contains("DAMAGED") && told.contains("backup"), "{told}");
    ensure!(cluster.status()?["health"] == "damaged", "{}", cluster.status()?);
    cluster.namespace.stop()?;
    fs::write(&table, whole)?;
    cluster.namespace.start()?;
    ensure!(uncached::read(dir.join(name(50)))? == [50; 100], "it is not what was written");
    cluster.check(true)?;
    cluster.finish()
}
