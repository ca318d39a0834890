//! `brickyard warm`: reads trees into this host's page cache. It works on any filesystem.
//!
//! One thread looks the files up in directory order, so that a mount fetches their attributes in pages. Other threads
//! read them.

mod walk;

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;
use files::units;
use futures_util::{StreamExt, stream};
use procfs::{Current, Meminfo};
use rustix::fs::OFlags;
use serde_json::json;
use trees::copy::next_data;

use super::volume::shown;
use crate::term::progress::ProgressLine;
use crate::term::{errors, show};
use walk::{Found, Walk};

/// The files that are read at the same time.
const PARALLEL_FILES: usize = 64;
/// The most bytes of one `read`.
const READ_BYTES: usize = 1 << 20;

/// Options of `brickyard warm`.
#[derive(Debug, Clone, Args)]
pub struct WarmOptions {
    /// The directories to read
    #[arg(value_name = "DIR", required = true)]
    pub dirs: Vec<PathBuf>,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
    /// Read at most so many bytes, past the page cache. The master does that for a job's `--warm`
    #[arg(long, value_name = "BYTES", hide = true)]
    pub bricks: Option<u64>,
}

#[derive(Debug, Default)]
struct Totals {
    files: u64,
    bytes: u64,
    /// The files and directories that could not be read.
    failed: u64,
}

/// Reads the trees. An entry that fails is reported, and the others are still read.
///
/// # Errors
/// The command cannot start its threads.
pub fn run(options: &WarmOptions) -> Result<ExitCode> {
    // The walk holds a descriptor for each level of a tree.
    steps::raise_file_limit();
    let began = Instant::now();
    // Without this figure, only the warning is missing.
    let free_bytes = Meminfo::current().ok().and_then(|memory| memory.mem_available);
    let runtime = tokio::runtime::Builder::new_current_thread().build().context("cannot start threads")?;
    let Totals { files, bytes, failed } =
        runtime.block_on(read_all(Walk::new(&options.dirs), options.bricks))?;
    let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    let too_little = free_bytes.filter(|free| bytes > *free);
    if options.json {
        let report = json!({
            "files": files,
            "bytes": bytes,
            "failed": failed,
            "elapsed_ms": elapsed_ms,
            "exceeds_memory": too_little.is_some(),
        });
        println!("{report}");
    } else {
        let files = show::counted(files, "file", "files");
        println!("read {files}, {}, in {}", units::size(bytes), units::duration_ms(elapsed_ms));
    }
    if let Some(free) = too_little {
        eprintln!(
            "brickyard: the files have {}, and this host had {} of free memory, so only a part of them stays cached",
            units::size(bytes),
            units::size(free)
        );
    }
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn read_all(walk: Walk, direct_bytes: Option<u64>) -> Result<Totals> {
    let with_size = |left: &mut u64, found: Result<Found>| {
        let size = found.as_ref().map_or(0, |found| found.node.meta.len()).min(*left);
        (std::mem::replace(left, *left - size) > 0).then_some((found, size))
    };
    let start = |(found, size): (Result<Found>, u64)| {
        tokio::task::spawn_blocking(move || {
            let found = found?;
            read(&found, size, direct_bytes.is_some())
                .with_context(|| format!("cannot read {}", shown(&found.path)))
        })
    };
    let files = walk.scan(direct_bytes.unwrap_or(u64::MAX), with_size);
    let mut reads = stream::iter(files).map(start).buffer_unordered(PARALLEL_FILES);
    let mut totals = Totals::default();
    let mut progress = ProgressLine::new("read");
    while let Some(outcome) = reads.next().await {
        match outcome.context("a thread has failed")? {
            Ok(bytes) => {
                totals.files += 1;
                totals.bytes += bytes;
                progress.show(totals.bytes);
            }
            Err(error) => {
                // Dropping the old line erases it.
                progress = ProgressLine::new("read");
                errors::report(&error);
                totals.failed += 1;
            }
        }
    }
    Ok(totals)
}

/// Reads a file up to `size`, so that a growing file ends. It skips the holes of a large file. Returns the bytes.
fn read(found: &Found, size: u64, is_direct: bool) -> io::Result<u64> {
    let is_large = size > READ_BYTES as u64;
    // A mount with `-o streams=N` bypasses the page cache for the first handle of a large file.
    let _first = is_large.then(|| found.node.open_for_reading()).transpose()?;
    let mut file = found.node.open_for_reading()?;
    if is_direct {
        // A mount reads ahead for a handle that gets this flag later, and such reads warm only one replica.
        file = File::options()
            .read(true)
            .custom_flags(OFlags::DIRECT.bits().cast_signed())
            .open(found.node.handle())?;
    }
    let read_range = |range: Range<u64>| {
        (&file).seek(SeekFrom::Start(range.start))?;
        let mut data = BufReader::with_capacity(READ_BYTES, (&file).take(range.end - range.start));
        io::copy(&mut data, &mut io::sink())
    };
    if !is_large {
        return read_range(0..size);
    }
    let mut bytes = 0;
    let mut offset = 0;
    while let Some(data) = next_data(&file, offset..size)? {
        offset = data.end;
        bytes += read_range(data)?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn holes_are_not_read() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = std::fs::File::create(dir.path().join("sparse"))?;
        file.set_len(1 << 40)?;
        for offset in [0, 1 << 39] {
            file.write_all_at(&vec![1; READ_BYTES], offset)?;
        }
        let found = Walk::new(&[dir.path().into()]).next().context("no file")??;
        assert_eq!(read(&found, 1 << 40, false)?, 2 * READ_BYTES as u64);
        Ok(())
    }
}
