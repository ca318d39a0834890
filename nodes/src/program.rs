//! Running other programs.

use std::io::{self, ErrorKind, PipeReader, Read};
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use files::Stop;
use serde::{Deserialize, Serialize};

/// The most bytes that are kept of a program's output.
pub const OUTPUT_MAX: usize = 1 << 20;

/// Runs a tool that has to succeed, and returns its standard output.
pub fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {name}"))?;
    ensure!(output.status.success(), "{name} has failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// How a program ended.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Outcome {
    /// Why it counts as failed, such as `exit code 2`.
    pub failure: Option<String>,
    /// Its standard output and standard error together, up to 1 MiB.
    pub output: String,
}

impl Outcome {
    pub(crate) fn failed(why: impl Into<String>) -> Outcome {
        Outcome { failure: Some(why.into()), output: String::new() }
    }

    /// A failure becomes an error with the last line of the output.
    pub(crate) fn check(&self) -> Result<()> {
        let Some(failure) = &self.failure else { return Ok(()) };
        match self.output.lines().rfind(|line| !line.trim().is_empty()) {
            Some(line) => bail!("{failure}: {}", line.trim()),
            None => bail!("{failure}"),
        }
    }
}

/// Runs an administrator's program. At the time limit its process group is killed.
pub fn capture(command: Command, limit: Duration) -> Outcome {
    let name = command.get_program().to_string_lossy().into_owned();
    supervise(command, limit).unwrap_or_else(|error| Outcome::failed(format!("cannot run {name}: {error}")))
}

fn supervise(mut command: Command, limit: Duration) -> io::Result<Outcome> {
    let ((pipe, writer), mut output) = (io::pipe()?, Vec::new());
    rustix::io::ioctl_fionbio(&pipe, true)?;
    // `command` keeps the pipe open, so it is readable only when it holds output.
    command.stdout(writer.try_clone()?).stderr(writer);
    let failure =
        match ha::run(&mut command, limit, &Stop::new(), &[pipe.as_fd()], || drain(&pipe, &mut output))? {
            Some(status) => {
                let code = status.code().filter(|code| *code != 0).map(|code| format!("exit code {code}"));
                code.or(status.signal().map(|signal| format!("killed by signal {signal}")))
            }
            None => Some(format!("killed after {} s", limit.as_secs())),
        };
    if output.len() > OUTPUT_MAX {
        output.truncate(OUTPUT_MAX);
        output.extend(b"\n[the output is cut at 1 MiB]\n");
    }
    Ok(Outcome { failure, output: String::from_utf8_lossy(&output).into_owned() })
}

/// Reads what the pipe holds now. `output` grows to one byte more than [`OUTPUT_MAX`].
fn drain(pipe: &PipeReader, output: &mut Vec<u8>) -> io::Result<()> {
    let read = pipe.take(OUTPUT_MAX as u64).read_to_end(output);
    output.truncate(OUTPUT_MAX + 1);
    read.map(drop).or_else(|error| if error.kind() == ErrorKind::WouldBlock { Ok(()) } else { Err(error) })
}

/// A line for `/bin/sh`.
pub fn shell(line: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn both_outputs_and_the_exit_code_are_kept() {
        let outcome = capture(shell("echo out; echo err >&2; exit 3"), LONG);
        assert_eq!(outcome, Outcome { failure: Some("exit code 3".into()), output: "out\nerr\n".into() });
        assert!(
            capture(Command::new("/nowhere"), LONG).failure.is_some_and(|why| why.contains("cannot run"))
        );
    }

    #[test]
    fn endless_output_is_cut_and_its_program_is_killed() {
        let outcome = capture(shell("head -c 3000000 /dev/zero"), LONG);
        assert!(outcome.failure.is_none() && outcome.output.ends_with("[the output is cut at 1 MiB]\n"));
        let outcome = capture(shell("yes"), Duration::from_secs(1));
        assert_eq!(outcome.failure.as_deref(), Some("killed after 1 s"));
        assert!(outcome.output.len() < OUTPUT_MAX + 100);
    }
}
