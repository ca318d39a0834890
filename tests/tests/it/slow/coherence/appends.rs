//! Several machines append to one file at the same moment, without locks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{IoSlice, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{LOST_WRITES, OUTAGE};
use brickyard_tests::kernel::own_files;
use brickyard_tests::{HostCluster, Shape, figure, still};

const LINES: usize = 400;

/// Numbered lines of several lengths. Who opens the file anew does so for each tenth, as scripts do with `>>`.
fn append(path: &Path, who: char, opens_anew: bool) -> Result<()> {
    let open = || File::options().create(true).append(true).open(path);
    let mut file = open()?;
    for number in 0..LINES {
        let rest = "-".repeat(number * 37 % 300);
        file.write_all(format!("{who} {number} {rest}\n").as_bytes())?;
        if opens_anew && number % 10 == 0 {
            file = open()?;
        }
    }
    file.sync_all()?;
    Ok(())
}

/// Every line is there once, whole, and behind those that the same writer wrote before.
fn check(path: &Path, writers: usize) -> Result<()> {
    let text = std::fs::read_to_string(path).context("it has bytes that nobody wrote")?;
    let mut next: BTreeMap<&str, usize> = BTreeMap::new();
    for (at, line) in text.lines().enumerate() {
        let parts: Vec<&str> = line.split(' ').collect();
        let [who, number, rest] = parts[..] else { anyhow::bail!("line {at} is torn: {line:?}") };
        let expected = next.entry(who).or_default();
        ensure!(number.parse() == Ok(*expected), "line {at} is {line:?}, and {who} {expected} comes next");
        ensure!(rest.len() == *expected * 37 % 300, "line {at} is torn: {line:?}");
        *expected += 1;
    }
    ensure!(
        next.len() == writers && next.values().all(|count| *count == LINES),
        "lines are missing: {next:?}"
    );
    Ok(())
}

#[test]
fn two_machines_append_at_the_same_moment() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    for name in ["journal", "another"] {
        std::thread::scope(|scope| -> Result<()> {
            let writers = [('a', 0, false), ('b', 1, false), ('c', 0, true), ('d', 1, true)];
            let appending: Vec<_> = writers
                .into_iter()
                .map(|(who, mount, opens_anew)| {
                    let path = mounts[mount].join(name);
                    scope.spawn(move || append(&path, who, opens_anew))
                })
                .collect();
            for done in appending {
                done.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
            }
            Ok(())
        })?;
        for mount in &mounts {
            check(&mount.join(name), 4)?;
        }
    }
    cluster.check(true)?;
    cluster.finish()
}

/// Two machines append in `each` writes of `len` bytes in so many buffers. The bytes of each write must lie together.
fn stay_whole(len: usize, buffers: usize, each: usize) -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    std::thread::scope(|scope| -> Result<()> {
        let appending = [(0, b'a'), (1, b'b')].map(|(mount, letter)| {
            let path = mounts[mount].join("file");
            scope.spawn(move || -> Result<()> {
                let mut file = File::options().create(true).append(true).open(path)?;
                let buffer = vec![letter; len / buffers];
                for _ in 0..each {
                    ensure!(
                        file.write_vectored(&vec![IoSlice::new(&buffer); buffers])? == len,
                        "a short write"
                    );
                }
                Ok(())
            })
        });
        for done in appending {
            done.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
        }
        Ok(())
    })?;
    for mount in &mounts {
        let bytes = std::fs::read(mount.join("file"))?;
        ensure!(bytes.len() == 2 * each * len, "{} bytes", bytes.len());
        let runs: Vec<usize> = bytes.chunk_by(|a, b| a == b).map(<[u8]>::len).collect();
        ensure!(runs.iter().all(|run| run % len == 0), "torn: runs of {runs:?}");
    }
    cluster.finish()
}

/// The kernel sends no more than a mebibyte at a time.
#[test]
fn long_writes_stay_whole() -> Result<()> {
    stay_whole(2_500_001, 1, 6)
}

/// It sends by itself what goes to the rest of a page that it does not know whole, and others have written there.
#[test]
fn writes_across_pages_stay_whole() -> Result<()> {
    stay_whole(3_001, 1, 3_000)
}

/// A request has at most 256 of them, however small they are.
#[test]
fn a_writev_of_many_buffers_stays_whole() -> Result<()> {
    stay_whole(7_000, 1_000, 1_000)
}

/// A log is emptied while another machine appends to it, as `logrotate` does with `copytruncate`: what is appended later lies where it ends then, and
/// there are no zeros before it.
#[test]
fn a_file_that_is_emptied_meanwhile_has_no_holes() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let (here, there) = (cluster.mountpoint().join("log"), cluster.add_mount()?.join("log"));
    let is_over = AtomicBool::new(false);
    let lines = std::thread::scope(|scope| -> Result<usize> {
        let appending = scope.spawn(|| -> Result<usize> {
            let mut file = File::options().create(true).append(true).open(&here)?;
            let mut number = 0;
            loop {
                // One more than before the last cut.
                let is_last = is_over.load(Ordering::SeqCst);
                // In one `write`: the file may be emptied between two.
                file.write_all(format!("{number}\n").as_bytes())?;
                number += 1;
                if is_last {
                    return Ok(number);
                }
                if number % 50 == 0 {
                    std::thread::sleep(Duration::from_millis(5));
                }
            }
        });
        for _ in 0..8 {
            std::thread::sleep(Duration::from_millis(150));
            File::options().write(true).create(true).truncate(true).open(&there)?;
        }
        is_over.store(true, Ordering::SeqCst);
        appending.join().map_err(|_| anyhow::anyhow!("it panicked"))?
    })?;
    for path in [&here, &there] {
        let text = std::fs::read_to_string(path)?;
        let found: Vec<&str> = text.lines().collect();
        ensure!(!found.is_empty() && found.len() <= lines, "{} of {lines} lines", found.len());
        let first = lines - found.len();
        for (at, line) in found.iter().enumerate() {
            ensure!(*line == (first + at).to_string(), "line {at} of {} is {line:?}", found.len());
        }
    }
    cluster.finish()
}

/// A machine that dies while it appends holds up the others for as long as its session lives, and leaves nothing that nobody wrote.
#[test]
fn who_dies_while_appending_is_not_waited_for_for_ever() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE]);
    let (here, there) = (cluster.mountpoint().join("log"), cluster.add_mount()?.join("log"));
    let mut file = File::options().create(true).append(true).open(&here)?;
    file.write_all(b"a 1\n")?;
    file.sync_all()?;
    file.write_all(b"a 2\n")?;
    cluster.mount.kill9()?;
    let begun = Instant::now();
    let mut other = File::options().append(true).open(&there)?;
    other.write_all(b"b 1\n")?;
    other.sync_all()?;
    let took = still::waited(begun);
    figure::timed("append after the last appender died", took)?;
    let text = std::fs::read_to_string(&there)?;
    ensure!(["a 1\nb 1\n", "a 1\na 2\nb 1\n"].contains(&text.as_str()), "{text:?}");
    drop((file, other));
    cluster.finish()
}

/// A machine is evicted with an unsynced line, and another one appends the same bytes. The first one reports its loss.
#[test]
fn the_same_line_of_another_machine_hides_no_loss() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_logs(&[OUTAGE, LOST_WRITES]);
    let (here, there) = (cluster.mountpoint().join("log"), cluster.add_mount()?.join("log"));
    let tick = |path: &Path| -> Result<File> {
        let mut file = File::options().create(true).append(true).open(path)?;
        file.write_all(b"tick\n")?;
        Ok(file)
    };
    tick(&here)?.sync_all()?;
    let ((written, is_written), (cut, is_cut), path) = (channel(), channel(), here.clone());
    let waits = std::thread::spawn(move || -> Result<bool> {
        // Or the program that cuts the link would close it, and have the line told by that.
        own_files()?;
        let file = tick(&path)?;
        written.send(())?;
        is_cut.recv()?;
        Ok(file.sync_all().is_ok())
    });
    is_written.recv()?;
    // It reaches the bricks still.
    cluster.client().keep_from(cluster.namespace_address().port())?;
    cut.send(())?;
    tick(&there)?.sync_all()?;
    cluster.client().unmute()?;
    let is_synced = waits.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
    for path in [here, there] {
        let text = std::fs::read_to_string(path)?;
        ensure!(text == "tick\n".repeat(2 + usize::from(is_synced)), "{text:?}, synced: {is_synced}");
    }
    cluster.check(true)?;
    cluster.finish()
}
