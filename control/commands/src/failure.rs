//! Why a command fails, and how that is printed.

use std::io::Write;
use std::process::ExitCode;

use files::Error;

use crate::warnings;

/// Begins Grid Engine's own message when a job isn't accepted; it is followed by a line "Exiting.".
pub(crate) const UNABLE: &str = "Unable to run job: ";

/// Why a command ends with an exit code that isn't 0.
#[derive(Debug)]
pub struct Failure {
    /// The message: one line, or two for Grid Engine's own. Empty if everything has been printed already.
    pub text: String,
    /// The exit code.
    pub code: u8,
}

impl Failure {
    pub(crate) fn new(text: impl Into<String>) -> Failure {
        Failure { text: text.into(), code: 1 }
    }

    pub(crate) fn silent(code: u8) -> Failure {
        Failure { text: String::new(), code }
    }

    /// Prints a message as it is, without the command's name.
    pub(crate) fn verbatim(text: &str, code: u8) -> Failure {
        warnings::release();
        // If standard error is closed, the exit code still reports the failure.
        let _told = writeln!(std::io::stderr(), "{text}");
        Failure::silent(code)
    }
}

impl From<Error> for Failure {
    fn from(e: Error) -> Self {
        Failure::new(e.to_string())
    }
}

impl From<std::io::Error> for Failure {
    fn from(e: std::io::Error) -> Self {
        // The reader has closed the pipe, as `head` does. That needs no message.
        if e.kind() == std::io::ErrorKind::BrokenPipe {
            return Failure::silent(0);
        }
        Failure::new(format!("can't write the output: {e}"))
    }
}

/// Runs a command's body and turns its result into text and exit code.
pub(crate) fn finish(name: &str, result: Result<(), Failure>) -> ExitCode {
    warnings::release();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.text.is_empty() {
                // If standard error is closed, the exit code still reports the failure.
                let _told = if failure.text.starts_with(UNABLE) {
                    writeln!(std::io::stderr(), "{}.\nExiting.", failure.text)
                } else {
                    writeln!(std::io::stderr(), "{name}: {}", failure.text)
                };
            }
            ExitCode::from(failure.code)
        }
    }
}
