//! Commands that an administrator has configured: health checks, `on_change` and notifications.
//!
//! Facts reach a command in environment variables and never on its command line, so no name can become shell code.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use files::Stop;
use rustix::fs::MemfdFlags;

/// The time limit of `on_change` and of the notification command.
pub const TIME_LIMIT: Duration = Duration::from_secs(60);
/// How much of the end of a command's output is searched for its last line.
const TAIL_BYTES: u64 = 512;

/// The last line after the offset `from` that is not empty, for an error message.
pub fn last_line(output: &File, from: u64) -> Option<String> {
    let end = output.metadata().ok()?.len();
    let len = end.checked_sub(from).unwrap_or(end).min(TAIL_BYTES);
    let mut tail = vec![0; len as usize];
    output.read_exact_at(&mut tail, end - len).ok()?;
    let text = String::from_utf8_lossy(&tail);
    let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(line.replace(char::is_control, " "))
}

/// Runs a line with `/bin/sh`. At the time limit, or when `cancel` is set, its process group is killed.
///
/// # Errors
/// How it failed, with the last line of its output.
pub fn run(line: &str, variables: &[(String, String)], limit: Duration, cancel: &Stop) -> Result<(), String> {
    feed(line, variables, b"", limit, cancel).map_err(|failure| failure.text)
}

/// How a command has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// `None` unless it has exited by itself.
    pub code: Option<i32>,
    /// In words, with the last line of its output.
    pub text: String,
}

/// As [`run`], with `input` on the command's standard input.
///
/// # Errors
/// How it failed.
pub fn feed(
    line: &str,
    variables: &[(String, String)],
    input: &[u8],
    limit: Duration,
    cancel: &Stop,
) -> Result<(), Failure> {
    let attempt = || -> std::io::Result<Result<(), Failure>> {
        let file = |name: &str| rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC).map(File::from);
        let (stdin, output) = (file("input")?, file("output")?);
        stdin.write_all_at(input, 0)?;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", line]).envs(variables.iter().cloned()).stdin(stdin);
        // A file and not a pipe: a background process of the command may write after this process has ended.
        command.stdout(output.try_clone()?).stderr(output.try_clone()?);
        let Some(status) = crate::run::run_with_input(&mut command, limit, cancel, &[], || Ok(()))? else {
            let text = format!("no result within {}", humantime::format_duration(limit));
            return Ok(Err(Failure { code: None, text }));
        };
        let said = last_line(&output, 0).map(|line| format!(": {line}")).unwrap_or_default();
        Ok(if status.success() {
            Ok(())
        } else {
            Err(Failure { code: status.code(), text: format!("{status}{said}") })
        })
    };
    attempt().unwrap_or_else(|error| Err(Failure { code: None, text: format!("cannot run it: {error}") }))
}

/// The event that is passed to the notification command.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a> {
    /// `BRICKYARD_EVENT`.
    pub name: &'static str,
    /// `BRICKYARD_HOST`: the host that the event is about.
    pub host: &'a str,
    /// `BRICKYARD_FROM`: the host that had the role before, or nothing.
    pub from: &'a str,
    /// `BRICKYARD_SERVICE`, or nothing.
    pub service: &'a str,
    /// `BRICKYARD_MESSAGE`: one sentence.
    pub message: &'a str,
}

/// Runs the notification command in the background, if there is one.
pub fn notify(command: Option<&str>, event: Event<'_>) {
    let Some(command) = command.map(str::to_owned) else { return };
    let variables = [
        ("BRICKYARD_EVENT", event.name),
        ("BRICKYARD_HOST", event.host),
        ("BRICKYARD_FROM", event.from),
        ("BRICKYARD_SERVICE", event.service),
        ("BRICKYARD_MESSAGE", event.message),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let name = event.name;
    let thread = std::thread::Builder::new().name("notify".into()).spawn(move || {
        if let Err(error) = run(&command, &variables, TIME_LIMIT, &Stop::new()) {
            tracing::warn!(event = name, error, "the notification command failed");
        }
    });
    if let Err(error) = thread {
        tracing::warn!(event = name, %error, "the notification command could not be started");
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::{CapabilitySet, capabilities};

    use super::*;
    use crate::oom;

    #[test]
    fn a_failure_has_the_status_and_the_last_line_and_variables_stay_text() {
        let variables = [("NAME".to_owned(), "$(exit 0); `x`".to_owned())];
        let result = run("echo first; echo \"$NAME\" >&2; exit 3", &variables, TIME_LIMIT, &Stop::new());
        assert_eq!(result, Err("exit status: 3: $(exit 0); `x`".to_owned()));
        assert_eq!(run("true", &[], TIME_LIMIT, &Stop::new()), Ok(()));
    }

    #[test]
    fn a_hook_is_not_protected() -> std::io::Result<()> {
        let before = oom::current()?;
        oom::protect();
        let has_right = capabilities(None)?.effective.contains(CapabilitySet::SYS_RESOURCE);
        assert!(!has_right || oom::is_protected());
        let line = format!("test $(cat /proc/self/oom_score_adj) = {}", before.max(0));
        assert_eq!(run(&line, &[], TIME_LIMIT, &Stop::new()), Ok(()));
        Ok(())
    }

    #[test]
    fn a_command_that_hangs_is_killed() {
        let result = run("sleep 1000", &[], Duration::from_millis(20), &Stop::new());
        assert_eq!(result, Err("no result within 20ms".to_owned()));
    }
}
