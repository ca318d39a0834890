//! Runs the programs that parse imported files. They never run as root, and get their files as descriptors.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use files::{At, Error, Result, users};
use rustix::fs::MemfdFlags;

/// The names under which a program opens its standard input and output again.
pub(super) const INPUT: &str = "/proc/self/fd/0";
pub(super) const OUTPUT: &str = "/proc/self/fd/1";
/// The most bytes that are read of a program's answer.
const ANSWER_MAX: u64 = 4 << 20;
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A running program. Dropping it kills the program.
#[derive(Debug)]
pub(super) struct Tool {
    name: &'static Path,
    child: Child,
    errors: File,
}

/// How a program has ended.
#[derive(Debug)]
pub(super) struct Outcome {
    pub status: ExitStatus,
    /// Its name and the first line of its standard error, for a message.
    pub said: String,
}

fn memory_file(name: &Path) -> Result<File> {
    Ok(rustix::fs::memfd_create("tool", MemfdFlags::CLOEXEC).at("make a file for", name)?.into())
}

fn content(mut file: &File) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.take(ANSWER_MAX).read_to_end(&mut bytes)).map(|_| bytes)
}

impl Tool {
    /// `input` must be readable by all.
    pub fn start(program: &'static str, args: &[&str], mut input: &File, output: Stdio) -> Result<Tool> {
        let (name, mut command) = (Path::new(program), Command::new(program));
        let errors = memory_file(name)?;
        users::drop_root(&mut command, users::QEMU)?;
        // Variables such as XZ_OPT and UNZIP would change the options.
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("LC_ALL", "C.UTF-8");
        command.stdin(input.rewind().and_then(|()| input.try_clone()).at("pass a file to", name)?);
        command.args(args).stdout(output).stderr(errors.try_clone().at("pass a file to", name)?);
        match command.spawn() {
            // The search is denied if root's `PATH` has a private directory.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                Err(Error::Refused(format!(
                    "this import needs the program {program}, which is not installed for all users here"
                )))
            }
            child => Ok(Tool { name, child: child.at("run", name)?, errors }),
        }
    }

    /// Runs a program to its end, and returns its standard output. `check` can end the wait with an error.
    pub fn ask(
        program: &'static str,
        args: &[&str],
        input: &File,
        check: impl FnMut() -> Result<()>,
    ) -> Result<(Outcome, Vec<u8>)> {
        let name = Path::new(program);
        let answer = memory_file(name)?;
        let output = answer.try_clone().at("pass a file to", name)?;
        let outcome = Tool::start(program, args, input, output.into())?.wait(check)?;
        Ok((outcome, content(&answer).at("read the answer of", name)?))
    }

    /// The reading end of its standard output, which has to be a pipe.
    pub fn pipe(&mut self) -> Result<File> {
        let pipe = self.child.stdout.take().ok_or(ErrorKind::BrokenPipe).at("read from", self.name)?;
        Ok(std::os::fd::OwnedFd::from(pipe).into())
    }

    /// `check` can end the wait with an error. It is also called after the end, because Ctrl-C ends the program too.
    pub fn wait(mut self, mut check: impl FnMut() -> Result<()>) -> Result<Outcome> {
        let mut pause = Duration::from_millis(1);
        let status = loop {
            let status = self.child.try_wait().at("wait for", self.name)?;
            check()?;
            match status {
                Some(status) => break status,
                None => std::thread::sleep(pause),
            }
            pause = PAUSE_MAX.min(pause * 2);
        };
        let errors = content(&self.errors).at("read the errors of", self.name)?;
        let errors = String::from_utf8_lossy(&errors);
        let line =
            errors.lines().map(str::trim).find(|line| !line.is_empty() && *line != format!("[{INPUT}]"));
        // qemu-img repeats its options before the cause.
        let line = line
            .and_then(|line| line.rsplit("}': ").next())
            .map_or_else(|| status.to_string(), str::to_owned);
        let line =
            line.trim_start_matches(&format!("{}: ", self.name.display())).replace(char::is_control, " ");
        Ok(Outcome { status, said: format!("{} says: {line:.300}", self.name.display()) })
    }
}

impl Drop for Tool {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            tracing::debug!(%error, "a program of an import may be left");
        }
    }
}
