//! The background load: sequential readers and writers on several mounts.
//!
//! Each stream is a thread with its own file and its own descriptor table. With a shared table, each program that the
//! benchmark starts would close a copy of every open file, and each close would wait for the filesystem.

use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use brickyard_tests::{kernel, uncached, wait};

use super::bench::Bench;
use super::content::Stream;
use crate::data::MIB;

/// Half of the streams read, and half write.
pub const STREAMS: usize = 36;
/// The streams run for so long before a measurement, so that caches and queues are full.
const WARM_UP: Duration = Duration::from_secs(3);

/// The files of the load, and its progress.
#[derive(Debug)]
pub struct Load {
    /// The readers' files come first.
    files: Vec<PathBuf>,
    file_mib: u64,
    moved_mib: AtomicU64,
    stop: AtomicBool,
}

impl Load {
    /// Creates the files that the readers need. The streams use the first `clients` mounts, and directories whose
    /// names begin with `name`.
    pub fn prepare(bench: &Bench, name: &str, clients: usize) -> Result<Load> {
        let dir = |client| bench.create_dir(client, &format!("{name}-{client}"));
        let dirs = (0..clients).map(dir).collect::<Result<Vec<_>>>()?;
        let files: Vec<_> =
            (0..STREAMS).map(|number| dirs[number % clients].join(format!("file{number}"))).collect();
        let file_mib = bench.scale.load_file_mib;
        let writes = (0..)
            .zip(&files[..STREAMS / 2])
            .map(|(id, file)| move || Stream::new(id).write_file(file, file_mib));
        wait::together(writes.collect())?;
        Ok(Load { files, file_mib, moved_mib: AtomicU64::new(0), stop: AtomicBool::new(false) })
    }

    /// Runs `work` while the streams run. An error of a stream is an error of the whole.
    pub fn during<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..STREAMS).map(|number| scope.spawn(move || self.stream(number))).collect();
            std::thread::sleep(WARM_UP);
            let output = work();
            self.stop.store(true, Ordering::Relaxed);
            for (thread, file) in threads.into_iter().zip(&self.files) {
                let result = thread.join().map_err(|_| anyhow!("a stream of the load panicked"))?;
                result.with_context(|| file.display().to_string())?;
            }
            output
        })
    }

    /// The bytes that all streams have read and written so far.
    pub fn moved_bytes(&self) -> u64 {
        self.moved_mib.load(Ordering::Relaxed) * MIB
    }

    /// Reads or overwrites one file repeatedly. A reader drops the cached pages before each pass, and a writer syncs after each.
    fn stream(&self, number: usize) -> Result<()> {
        kernel::own_files()?;
        let (path, mut stream) = (&self.files[number], Stream::new(number as u64));
        while !self.stop.load(Ordering::Relaxed) {
            if number < STREAMS / 2 {
                let file = uncached::open(path)?;
                self.pass(|index| stream.read(&file, index))?;
            } else {
                let file = File::options().write(true).create(true).truncate(false).open(path)?;
                self.pass(|index| stream.write(&file, index))?;
                file.sync_all()?;
            }
        }
        Ok(())
    }

    fn pass(&self, mut transfer: impl FnMut(u64) -> Result<()>) -> Result<()> {
        for index in (0..self.file_mib).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            transfer(index)?;
            self.moved_mib.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
