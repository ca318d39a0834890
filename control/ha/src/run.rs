//! Runs a command with a time limit.
//!
//! 1. At the limit, the command's whole process group is killed (`process_group_is_killed_at_the_limit`).
//! 2. A background process does not prolong the wait (`run_ends_with_the_first_process`).

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use files::Stop;
use rustix::process::{Pid, PidfdFlags, Signal};

use crate::oom;

/// Runs `command` in `/`, without input. Returns `None` if it was killed, at `limit` or because `cancel` was set.
///
/// The caller directs the output. `drain` is called whenever one of `pipes` is readable, and once after the exit.
///
/// # Errors
/// The command cannot be started, watched or killed, or `drain` fails.
pub fn run(
    command: &mut Command,
    limit: Duration,
    cancel: &Stop,
    pipes: &[BorrowedFd<'_>],
    drain: impl FnMut() -> io::Result<()>,
) -> io::Result<Option<ExitStatus>> {
    run_with_input(command.stdin(Stdio::null()), limit, cancel, pipes, drain)
}

/// The same for a command whose input the caller has set.
#[allow(unsafe_code)]
pub(crate) fn run_with_input(
    command: &mut Command,
    limit: Duration,
    cancel: &Stop,
    pipes: &[BorrowedFd<'_>],
    mut drain: impl FnMut() -> io::Result<()>,
) -> io::Result<Option<ExitStatus>> {
    if oom::is_protected() {
        // SAFETY: the closure only makes system calls.
        unsafe { command.pre_exec(|| oom::set(oom::ORDINARY)) };
    }
    let mut child = command.current_dir("/").process_group(0).spawn()?;
    let (pid, begun) = (Pid::from_child(&child), Instant::now());
    let exit = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
    let events: Vec<_> = pipes.iter().map(AsFd::as_fd).chain([exit.as_fd()]).collect();
    loop {
        let status = child.try_wait()?;
        drain()?;
        if status.is_some() {
            return Ok(status);
        }
        if begun.elapsed() >= limit || cancel.is_set() {
            rustix::process::kill_process_group(pid, Signal::KILL)?;
            return child.wait().map(|_| None);
        }
        cancel.wait_with(&events, limit.saturating_sub(begun.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the exit code and the output. The output ends only when every process of the command has ended.
    fn shell(line: &str, limit: Duration) -> io::Result<(Option<i32>, io::PipeReader)> {
        let (reader, writer) = io::pipe()?;
        let mut command = Command::new("sh");
        let status = run(command.args(["-c", line]).stdout(writer), limit, &Stop::new(), &[], || Ok(()))?;
        Ok((status.and_then(|status| status.code()), reader))
    }

    #[test]
    fn process_group_is_killed_at_the_limit() -> io::Result<()> {
        let (code, output) = shell("(sleep 30; echo survived) & wait", Duration::from_millis(100))?;
        assert_eq!((code, io::read_to_string(output)?.as_str()), (None, ""));
        Ok(())
    }

    #[test]
    fn run_ends_with_the_first_process() -> io::Result<()> {
        assert_eq!(shell("sleep 6 2>&- & exit 3", Duration::from_secs(5))?.0, Some(3));
        Ok(())
    }
}
