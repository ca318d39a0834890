//! One step of `setup`, `join` or `leave`, and the running of a list of them.
//!
//! 1. A dry run prints the very list that a run executes.
//! 2. No file records the progress. Each step can be repeated, or tests whether it is done.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, bail};

const REPORT_WAIT_AFTER: Duration = Duration::from_secs(30);

/// A command, with a test of whether it is needed.
pub struct Step {
    /// The line of a shell that does the same. It holds no secret.
    shown: String,
    action: Box<dyn Fn() -> Result<()>>,
    is_done: Box<dyn Fn() -> Result<bool>>,
    summary: Option<String>,
}

impl Step {
    /// Runs a program. The name `brickyard` means this very program.
    pub fn command<S: AsRef<OsStr>>(words: impl IntoIterator<Item = S>) -> Step {
        let words: Vec<_> = words.into_iter().map(|word| word.as_ref().to_owned()).collect();
        Step::call(shell_line(&words), move || output(&words).map(drop))
    }

    /// Calls a function that does what the shell line `shown` does.
    pub fn call(shown: String, action: impl Fn() -> Result<()> + 'static) -> Step {
        Step { shown, action: Box::new(action), is_done: Box::new(|| Ok(false)), summary: None }
    }

    /// Does the same by another function.
    pub fn by(self, action: impl Fn() -> Result<()> + 'static) -> Step {
        Step { action: Box::new(action), ..self }
    }

    /// Skips the step if `is_done` holds at its turn. A dry run asks too, without the earlier steps' effects.
    pub fn unless(self, is_done: impl Fn() -> Result<bool> + 'static) -> Step {
        Step { is_done: Box::new(is_done), ..self }
    }

    /// Prints a line after the step, also if it was done before.
    pub fn says(self, summary: impl Into<String>) -> Step {
        Step { summary: Some(summary.into()), ..self }
    }

    /// Runs the action, and names it if it is slow. A server's unit waits for the other hosts without a limit.
    fn execute(&self) -> Result<()> {
        let (_running, ended) = mpsc::channel::<()>();
        let shown = self.shown.clone();
        std::thread::spawn(move || {
            if ended.recv_timeout(REPORT_WAIT_AFTER) == Err(RecvTimeoutError::Timeout) {
                eprintln!(
                    "brickyard: still waiting for `{shown}`; `journalctl -u 'brickyard-*'` has the servers' logs"
                );
            }
        });
        (self.action)().with_context(|| format!("`{}` failed", self.shown))
    }
}

/// Executes the steps that are not done, or only prints them.
pub fn run(steps: &[Step], is_dry_run: bool) -> Result<()> {
    for step in steps {
        let is_done = (step.is_done)()?;
        if is_dry_run {
            if !is_done {
                println!("{}", step.shown);
            }
            continue;
        }
        if !is_done {
            step.execute()?;
        }
        if let Some(summary) = &step.summary {
            println!("{summary}");
        }
    }
    Ok(())
}

pub fn make_dir(dir: &Path) -> Step {
    let owned = dir.to_owned();
    Step::command([Path::new("mkdir"), Path::new("-p"), dir]).unless(move || Ok(owned.is_dir()))
}

/// Prints what a command has found. In a dry run it is a comment.
pub fn announce(finding: &str, is_dry_run: bool) {
    let finding = crate::term::show::plain(finding);
    println!("{}found:            {finding}", if is_dry_run { "# " } else { "" });
}

/// The words as a line for a shell.
pub fn shell_line<S: AsRef<OsStr>>(words: impl IntoIterator<Item = S>) -> String {
    // Lists and settings are easier to read without the quotes that `quote` gives them.
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/._+-:,=@".contains(char);
    let quote = |word: S| match word.as_ref().to_string_lossy() {
        word if !word.is_empty() && word.chars().all(is_plain) => word.into_owned(),
        word => files::shell::quote(&word),
    };
    words.into_iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Runs a program and returns its standard output. If it fails, the error is its standard error.
pub fn output<S: AsRef<OsStr>>(words: impl IntoIterator<Item = S>) -> Result<String> {
    let mut words = words.into_iter();
    let name = words.next().context("an empty command")?;
    let name = name.as_ref();
    let program = if name == "brickyard" { std::env::current_exe()? } else { name.into() };
    let done = Command::new(program)
        .arg0(name)
        .args(words)
        .env("BRICKYARD_LOG", "error")
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {}", name.display()))?;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr);
        match said.trim().trim_start_matches("brickyard: ") {
            "" => bail!("{}", done.status),
            said => bail!("{}", said.lines().collect::<Vec<_>>().join("; ")),
        }
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shown_line_means_the_same_words_to_a_shell() -> Result<()> {
        let words = ["--dir=/a/b", "", "a b", "it's", "$HOME;*", "~", "a\nb"];
        let line = format!("printf '<%s>' {}", shell_line(words));
        assert_eq!(output(["sh", "-c", &line])?, words.map(|word| format!("<{word}>")).concat());
        Ok(())
    }

    #[test]
    fn a_failure_ends_the_run_and_names_the_command() {
        let steps = [
            Step::command(["false"]).unless(|| Ok(true)),
            Step::command(["sh", "-c", "echo no space >&2; exit 1"]),
            Step::command(["no-such-program"]),
        ];
        assert!(run(&steps, true).is_ok());
        let error = run(&steps, false).err().map(|error| format!("{error:#}"));
        assert_eq!(error.as_deref(), Some("`sh -c 'echo no space >&2; exit 1'` failed: no space"));
    }
}
