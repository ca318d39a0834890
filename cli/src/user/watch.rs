//! `brickyard watch`: copies the lines of a directory's `.brickyard.watch` file to standard output.
//!
//! 1. It exits with 0 at SIGINT and SIGTERM, and when the reader closes the pipe (`a_watch_ends_well`).
//! 2. If changes are missing, it reports that and exits, because the reader must rescan
//!    (`changes_that_are_not_kept_are_told`).

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use serde::Deserialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use wire::id::JournalIndex;

use crate::connect::connection::{self, Admin};
use crate::term::errors;

/// The special file in every directory that reports its changes.
const FILE: &str = ".brickyard.watch";
/// The size of the read buffer, which is far longer than a line.
const BUFFER_BYTES: usize = 256 << 10;
/// Exit code: changes are missing.
pub const LOST: u8 = 3;

/// Options of `brickyard watch`.
#[derive(Debug, Clone, Args)]
pub struct WatchOptions {
    /// Start after this index of the change journal; 0 starts with the first change [default: start now]
    #[arg(long, value_name = "INDEX", allow_negative_numbers = true, conflicts_with = "index")]
    pub since: Option<u64>,
    /// Only print the index of the newest entry
    #[arg(long)]
    pub index: bool,
    /// The directory, on a mount
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
}

/// How watching ended.
enum Ended {
    /// The directory was removed.
    Removed,
    /// The reader has closed the pipe.
    ReaderClosed,
    /// The changes up to this index are no longer in the journal.
    Lost { index: u64 },
}

/// The line that says that changes are missing.
#[derive(Deserialize)]
struct LostLine {
    lost: bool,
    index: u64,
}

/// Runs until a signal arrives or the watch ends.
///
/// # Errors
/// The directory cannot be watched.
pub fn run(options: &WatchOptions) -> Result<ExitCode> {
    let dir = &options.dir;
    let file = open(dir)?;
    if options.index {
        println!("{}", fs_client::watch_position(&file)?);
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(since) = options.since {
        fs_client::watch_from(&file, JournalIndex(since))?;
    }
    match connection::runtime()?.block_on(until_signal(file))? {
        None | Some(Ended::ReaderClosed) => Ok(ExitCode::SUCCESS),
        Some(Ended::Removed) => {
            errors::report(&anyhow!("{} was removed", dir.display()));
            Ok(ExitCode::SUCCESS)
        }
        Some(Ended::Lost { index }) => {
            errors::report(&anyhow!(
                "changes are missing: the journal no longer has them. Rescan {0}, then resume with `brickyard watch \
                 --since {index} {0}`",
                dir.display()
            ));
            Ok(ExitCode::from(LOST))
        }
    }
}

/// Opens a directory's watch file.
///
/// # Errors
/// The path is not a directory on a Brickyard mount.
pub fn open(dir: &Path) -> Result<File> {
    let shown = dir.display();
    if !dir.metadata().with_context(|| format!("{shown}"))?.is_dir() {
        bail!("{shown} is not a directory: give its parent");
    }
    let file = match File::open(dir.join(FILE)) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!(
                "{shown} is not on a Brickyard mount, or on one of an older version: there is no {FILE} in it"
            )
        }
        Err(error) => return Err(error).with_context(|| format!("{shown}/{FILE}")),
    };
    // An ordinary file with this name rejects the request.
    if fs_client::watch_position(&file).is_err() {
        bail!(
            "{shown}/{FILE} is an ordinary file: give a directory of a Brickyard mount, or rename that file"
        );
    }
    Ok(file)
}

/// Checks that a directory is on a mount of the administrator's cluster. A mount does not show its cluster's ID, but it
/// shows the end of its journal.
///
/// # Errors
/// It is not, or the namespace does not answer.
pub async fn ensure_same_cluster(admin: &Admin, dir: &Path) -> Result<()> {
    let before = admin.newest_change().await?;
    let of_mount = fs_client::watch_position(open(dir)?)?;
    if !(before..=admin.newest_change().await?).contains(&of_mount) {
        bail!(
            "{} is not on the cluster of this credential; give --cred FILE with that cluster's admin.cred",
            dir.display()
        );
    }
    Ok(())
}

/// Copies lines until a signal arrives (`None`) or the watch ends. The reading thread may block, and ends with the
/// process.
async fn until_signal(file: File) -> Result<Option<Ended>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (sender, ended) = oneshot::channel();
    std::thread::Builder::new().name("watch".to_owned()).spawn(move || sender.send(copy(file)).is_ok())?;
    tokio::select! {
        ended = ended => Ok(Some(ended.context("the reader ended")??)),
        _ = interrupt.recv() => Ok(None),
        _ = terminate.recv() => Ok(None),
    }
}

fn copy(mut file: File) -> Result<Ended> {
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut out = std::io::stdout().lock();
    loop {
        let lines = match file.read(&mut buffer) {
            Ok(0) => return Ok(Ended::Removed),
            Ok(length) => &buffer[..length],
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(error).context("reading changes"),
        };
        match out.write_all(lines).and_then(|()| out.flush()) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(Ended::ReaderClosed),
            Err(error) => return Err(error).context("writing changes"),
        }
        // A read gives whole lines.
        let mut lines = lines.split(|byte| *byte == b'\n');
        let lost = lines.find_map(|line| serde_json::from_slice::<LostLine>(line).ok().filter(|l| l.lost));
        if let Some(LostLine { index, .. }) = lost {
            return Ok(Ended::Lost { index });
        }
    }
}
