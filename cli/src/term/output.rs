//! Standard output. These versions of `println!` and `print!` replace the standard ones, and never panic.
//!
//! 1. If the reader has closed the pipe (`| head`), the command exits silently with the shell's code for SIGPIPE.
//! 2. Any other write error is printed on standard error, and the command fails (`what_cannot_be_said_is_told`).
//!
//! A server prints its ready line with [`announce`], which ignores write errors.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};

/// 128 plus the number of SIGPIPE.
const EXIT_SIGPIPE: i32 = 141;

/// Prints a line.
#[macro_export]
macro_rules! println {
    () => { $crate::term::output::print(format_args!("\n")) };
    ($($args:tt)*) => { $crate::term::output::print(format_args!("{}\n", format_args!($($args)*))) };
}

/// Prints without a final newline.
macro_rules! print {
    ($($args:tt)*) => { $crate::term::output::print(format_args!($($args)*)) };
}

/// Writes to standard output. Exits the process if that fails.
pub fn print(args: Arguments<'_>) {
    exit_on_error(write(args));
}

/// Standard output for bytes that need not be text, under the same two rules.
pub struct Raw;

impl Write for Raw {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        exit_on_error(io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn exit_on_error(written: io::Result<()>) {
    let error = match written {
        Ok(()) => return,
        Err(error) => error,
    };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(EXIT_SIGPIPE);
    }
    eprintln!("brickyard: cannot write to standard output: {error}");
    std::process::exit(1);
}

/// Prints a line of a long-running command, which continues if the write fails.
pub fn announce(args: Arguments<'_>) {
    if let Err(error) = write(args) {
        tracing::debug!(%error, "cannot write to standard output");
    }
}

fn write(args: Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_fmt(args)?;
    out.flush()
}
