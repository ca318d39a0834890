//! A command whose input and output are frames.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use files::{At, Result};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::Mode;
use rustix::process::{Pid, PidfdFlags, Resource, Rlimit, Signal};
use rustix::thread::CpuSet;

use ha::inherited;
use ha::stream::terminal::{self, Size};
use ha::stream::{CHUNK_BYTES, Frame};

/// What a terminal takes for the end of input.
pub(super) const END_OF_INPUT: u8 = 4;
/// How long output is passed on after the command's end. Only processes that it has left behind write so long.
const LINGER: Duration = Duration::from_secs(2);

/// The limit of open files before [`raise_file_limit`].
static FILE_LIMIT: OnceLock<Rlimit> = OnceLock::new();

pub(super) type Output = (File, fn(Vec<u8>) -> Frame);

/// A command that has been started. It leads a process group.
pub(super) struct Process {
    pub child: Child,
    pub input: Option<File>,
    pub outputs: Vec<Output>,
}

/// How a command is connected.
#[derive(Default)]
pub(super) struct Setup {
    pub terminal: Option<Size>,
    /// Its standard input, output and error, unless it has a terminal. `None` gives a pipe.
    pub files: [Option<File>; 3],
    pub umask: Option<u32>,
    /// It is killed when the thread that starts it ends.
    pub is_tied: bool,
    /// The files by which it joins cgroups.
    pub cgroups: Arc<[File]>,
    pub cpus: Option<CpuSet>,
    /// A further one that it inherits.
    pub descriptor: Option<OwnedFd>,
}

/// Lets this process open as many files as it may, because each task and each stream takes several. The commands that it
/// starts keep the earlier limit.
pub fn raise_file_limit() {
    let before = *FILE_LIMIT.get_or_init(|| rustix::process::getrlimit(Resource::Nofile));
    if let Err(error) =
        rustix::process::setrlimit(Resource::Nofile, Rlimit { current: before.maximum, ..before })
    {
        tracing::debug!(%error, "the limit of open files stays");
    }
}

/// Writes to standard error without its lock, which another thread may have held at the fork.
#[allow(unsafe_code)]
fn warn_in_child(line: &[u8]) {
    // SAFETY: the descriptor is the command's standard error, which is open until the command is executed.
    let _closed_is_fine = rustix::io::write(unsafe { BorrowedFd::borrow_raw(2) }, line);
}

#[allow(unsafe_code)]
pub(super) fn spawn(mut command: Command, setup: Setup) -> io::Result<Process> {
    let Setup { terminal, files, umask, is_tied, cgroups, cpus, descriptor } = setup;
    let file_limit = FILE_LIMIT.get().copied();
    // SAFETY: the closure makes only system calls and allocates nothing, so it may run between fork and exec.
    unsafe {
        command.pre_exec(move || {
            inherited::reset_signals()?;
            // The job's own limits hold in both cases, so the task can run.
            if cgroups.iter().any(|members| rustix::io::write(members, b"0").is_err()) {
                warn_in_child(b"warning: a task can't join the cgroup of its step\n");
            }
            if cpus.as_ref().is_some_and(|cpus| rustix::thread::sched_setaffinity(None, cpus).is_err()) {
                warn_in_child(b"warning: a task can't be bound to its CPUs\n");
            }
            if let Some(descriptor) = &descriptor {
                rustix::io::fcntl_setfd(descriptor, rustix::io::FdFlags::empty())?;
            }
            if let Some(mask) = umask {
                rustix::process::umask(Mode::from_raw_mode(mask));
            }
            if let Some(limit) = file_limit {
                rustix::process::setrlimit(Resource::Nofile, limit)?;
            }
            Ok(rustix::process::set_parent_process_death_signal(is_tied.then_some(Signal::KILL))?)
        });
    }
    if let Some(size) = terminal {
        let master = terminal::attach(&mut command, size)?;
        return Ok(Process {
            input: Some(master.try_clone()?),
            outputs: vec![(master, Frame::Output)],
            child: command.spawn()?,
        });
    }
    let [stdin, stdout, stderr] = files.map(|file| file.map_or_else(Stdio::piped, Stdio::from));
    let mut child = command.process_group(0).stdin(stdin).stdout(stdout).stderr(stderr).spawn()?;
    let mut outputs: Vec<Output> = Vec::new();
    if let Some(pipe) = child.stdout.take() {
        outputs.push((OwnedFd::from(pipe).into(), Frame::Output));
    }
    if let Some(pipe) = child.stderr.take() {
        outputs.push((OwnedFd::from(pipe).into(), Frame::Errors));
    }
    Ok(Process { input: child.stdin.take().map(|pipe| OwnedFd::from(pipe).into()), outputs, child })
}

/// Signals a command's process group.
pub(super) fn signal(group: Pid, signal: Signal) {
    // It fails only if the command is over.
    let _ = rustix::process::kill_process_group(group, signal);
}

/// Returns when the command has ended and its output is sent. It does not collect the command. `send` gets `None` at least
/// once a second.
pub(super) fn pass_output(
    command: Pid,
    mut outputs: Vec<Output>,
    mut send: impl FnMut(Option<Frame>) -> Result<()>,
) -> Result<()> {
    let what = Path::new("the command");
    let exit = rustix::process::pidfd_open(command, PidfdFlags::empty()).at("watch", what)?;
    let (mut buffer, mut ended) = (vec![0; CHUNK_BYTES], None::<Instant>);
    loop {
        let was_over = ended.is_some();
        let fds = outputs.iter().map(|(file, _)| file.as_fd()).chain((!was_over).then(|| exit.as_fd()));
        let mut fds: Vec<_> = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let timeout = if was_over {
            Timespec { tv_sec: 0, tv_nsec: 50_000_000 }
        } else {
            Timespec { tv_sec: 1, tv_nsec: 0 }
        };
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, Some(&timeout))).at("wait for", what)?;
        let mut ready: Vec<usize> =
            (0..fds.len()).filter(|index| !fds[*index].revents().is_empty()).collect();
        if ready.pop_if(|index| *index == outputs.len()).is_some() {
            ended = Some(Instant::now());
        }
        for index in ready.iter().rev() {
            let (file, frame) = &mut outputs[*index];
            match read_burst(file, &mut buffer) {
                0 => drop(outputs.remove(*index)),
                length => send(Some(frame(buffer[..length].to_vec())))?,
            }
        }
        if let Some(ended) = ended
            && (outputs.is_empty() || (was_over && (ready.is_empty() || ended.elapsed() > LINGER)))
        {
            return Ok(());
        }
        send(None)?;
    }
}

/// Reads what is there now, because each frame costs round trips. 0 is the end; a terminal reports that as an error.
pub fn read_burst(file: &mut File, buffer: &mut [u8]) -> usize {
    let mut length = 0;
    loop {
        match file.read(&mut buffer[length..]) {
            Ok(more @ 1..) => length += more,
            // Another process may have made a shared terminal or pipe non-blocking.
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                if length == 0 {
                    let _read_again = rustix::event::poll(&mut [PollFd::new(&*file, PollFlags::IN)], None);
                    continue;
                }
            }
            _ => break,
        }
        if length == buffer.len() || !rustix::io::ioctl_fionread(&*file).is_ok_and(|waiting| waiting > 0) {
            break;
        }
    }
    length
}
