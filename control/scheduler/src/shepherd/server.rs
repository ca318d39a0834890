//! The process that forks an agent's shepherds: `brickyard shepherd --serve`.
//!
//! It has one thread and holds no data of any run. It reads the directories of runs from its standard input, each ended by
//! a NUL, and answers each with one byte.
//!
//! 1. A run's lock is held from before the answer until its shepherd exits. So the agent never takes a shepherd that is
//!    still starting for a dead one.
//! 2. The server ends with its agent, and starts nothing after that. Its shepherds go on
//!    (`a_running_job_outlives_master_and_agent`).

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::process::WaitOptions;

/// Begins the server's argument.
pub(super) const SERVE: &str = "--serve";
/// The length of that argument. A shepherd writes its directory there.
const TITLE_MAX: usize = 256;

/// The argument that makes the server.
pub(crate) fn argument() -> String {
    format!("{SERVE:TITLE_MAX$}")
}

pub(super) fn serve() -> io::Result<()> {
    ha::inherited::close();
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let signals = SigSet::from_iter([Signal::SIGCHLD]);
    signals.thread_block()?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let (input, title, mut unread) = (io::stdin(), title_address(), Vec::new());
    loop {
        let mut fds = [PollFd::new(&input, PollFlags::IN), PollFd::new(&signals, PollFlags::IN)];
        match rustix::event::poll(&mut fds, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        while signals.read_signal()?.is_some() {
            while let Ok(Some(_)) = rustix::process::wait(WaitOptions::NOHANG) {}
        }
        if fds[0].revents().is_empty() {
            continue;
        }
        if fds[0].revents() != PollFlags::IN {
            return Ok(());
        }
        let mut bytes = [0; 4096];
        let length = rustix::io::read(&input, &mut bytes)?;
        if length == 0 {
            return Ok(());
        }
        unread.extend_from_slice(&bytes[..length]);
        while let Some(end) = unread.iter().position(|byte| *byte == 0) {
            let dir = Path::new(OsStr::from_bytes(&unread[..end]));
            if let Err(error) = start(dir, title) {
                eprintln!("shepherd: cannot start the run in {}: {error}", dir.display());
            }
            rustix::io::write(io::stdout(), b".")?;
            unread.drain(..=end);
        }
    }
}

fn start(dir: &Path, title: Option<u64>) -> io::Result<()> {
    let Some(lock) = super::lock(dir).map_err(io::Error::other)? else { return Ok(()) };
    let shepherd = || {
        let supervise = || {
            redirect(dir)?;
            if let Some(Err(error)) = title.map(|address| set_title(address, dir)) {
                eprintln!("shepherd: ps does not show this run's directory: {error}");
            }
            super::supervise(dir, lock).map_err(io::Error::other)
        };
        // This goes to the run's log.
        i32::from(supervise().inspect_err(|error| eprintln!("shepherd: {error}")).is_err())
    };
    ha::fork::fork(shepherd)?.map(drop).ok_or_else(|| io::Error::other("the server has more than one thread"))
}

/// Replaces the server's pipes, which must end with the server.
fn redirect(dir: &Path) -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null).and_then(|()| nix::unistd::dup2_stdout(&null))?;
    let log = File::options().create(true).append(true).mode(0o600).open(dir.join("log"))?;
    Ok(nix::unistd::dup2_stderr(log)?)
}

/// Where the server's argument is in its memory, if it has its full length.
fn title_address() -> Option<u64> {
    /// The place of `arg_end` among the fields after the name.
    const ARG_END: usize = 46;
    std::env::args_os().next_back().filter(|last| last.len() == TITLE_MAX)?;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let end: u64 = stat.rsplit_once(") ")?.1.split(' ').nth(ARG_END)?.parse().ok()?;
    end.checked_sub(TITLE_MAX as u64 + 1)
}

/// Makes `ps` show `shepherd DIR`.
fn set_title(address: u64, dir: &Path) -> io::Result<()> {
    let mut title = dir.as_os_str().as_bytes().to_vec();
    title.resize(TITLE_MAX, 0);
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&title, address)
}
