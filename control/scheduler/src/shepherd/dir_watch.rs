//! Waits for changes in one directory, without an inotify instance. Linux gives each user 128 of those, and a host can run
//! more jobs than that (`jobs_take_no_inotify_instance`).
//!
//! A directory that is not on a Brickyard mount reports its changes by SIGIO (dnotify), which has no such limit. The signal
//! goes to the process. So a process has at most one such watch, and makes it before its other threads.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;
use std::time::Duration;

use files::Stop;
use files::disk::is_on_fuse;
use files::watch::{Changes, Interest, Watch};
use nix::libc;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

/// Names that appear or vanish, also by a rename.
const DN_CREATE: u32 = 0x4;
const DN_DELETE: u32 = 0x8;
/// The request stays after its first signal.
const DN_MULTISHOT: u32 = 0x8000_0000;

#[derive(Debug)]
pub(super) struct DirWatch {
    /// It watches nothing unless the directory is on a Brickyard mount.
    watch: Watch<()>,
    is_on_mount: bool,
    notices: Option<Notices>,
}

#[derive(Debug)]
struct Notices {
    signals: SignalFd,
    /// Closing it ends the signals.
    _dir: File,
}

impl Notices {
    #[allow(unsafe_code)]
    fn new(dir: &Path) -> io::Result<Notices> {
        let signal = SigSet::from(Signal::SIGIO);
        signal.thread_block()?;
        let signals = SignalFd::with_flags(&signal, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let dir = File::open(dir)?;
        // SAFETY: the descriptor is open, and the command takes a number.
        let asked =
            unsafe { libc::fcntl(dir.as_raw_fd(), libc::F_NOTIFY, DN_CREATE | DN_DELETE | DN_MULTISHOT) };
        nix::Error::result(asked)?;
        Ok(Notices { signals, _dir: dir })
    }
}

impl DirWatch {
    /// Watches a directory that only this machine changes.
    pub fn local(dir: &Path) -> DirWatch {
        let notices = Notices::new(dir)
            .inspect_err(|error| eprintln!("shepherd: polling {} once a second: {error}", dir.display()));
        DirWatch { watch: Watch::new(Stop::new()), is_on_mount: false, notices: notices.ok() }
    }

    /// Watches for new names in a directory of the control directory.
    pub fn shared(dir: &Path) -> DirWatch {
        if File::open(dir).is_ok_and(|dir| is_on_fuse(&dir) == Ok(false)) {
            return DirWatch::local(dir);
        }
        let mut watch = Watch::new(Stop::new());
        watch.add(dir, (), Interest::Arrivals);
        DirWatch { watch, is_on_mount: true, notices: None }
    }

    /// Waits for a change, for one of `also` to be readable, or for `timeout` (at most 1 s). Only a mount reports names.
    pub fn wait(&mut self, timeout: Duration, also: &[BorrowedFd<'_>]) -> Changes<()> {
        let signals = self.notices.as_ref().map(|notices| &notices.signals);
        let fds: Vec<_> = signals.map(AsFd::as_fd).into_iter().chain(also.iter().copied()).collect();
        let changes = self.watch.wait(timeout, &fds);
        while signals.is_some_and(|signals| matches!(signals.read_signal(), Ok(Some(_)))) {}
        if self.is_on_mount { changes } else { Changes::everything() }
    }
}
