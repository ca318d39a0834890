//! What commands say on standard output. In this program `println!` and `print!` are these, which never panic.
//!
//! 1. Whoever reads has gone (`| head`): the command ends at once and quietly, by the exit code that the shell gives to one that was
//!    ended by SIGPIPE.
//! 2. What can't be written for another reason (a full disk) is told on standard error, and the command fails
//!    (`what_cannot_be_said_is_told`).
//!
//! A server that tells once that it is ready goes on whether anybody hears it or not: [`announce`].

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};

/// 128 and the number of SIGPIPE.
const GONE: i32 = 141;

/// Says a line.
#[macro_export]
macro_rules! println {
    ($($what:tt)*) => { $crate::term::output::say(format_args!("{}\n", format_args!($($what)*))) };
}

/// Says something that is no line, or more than one.
macro_rules! print {
    ($($what:tt)*) => { $crate::term::output::say(format_args!($($what)*)) };
}

/// Writes to standard output, or ends the program.
pub fn say(what: Arguments<'_>) {
    end_on_error(write(what));
}

/// Standard output for bytes that need not be text, under the same two rules.
pub struct Raw;

impl Write for Raw {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        end_on_error(io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn end_on_error(written: io::Result<()>) {
    let error = match written {
        Ok(()) => return,
        Err(error) => error,
    };
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(GONE);
    }
    eprintln!("brickyard: cannot write to standard output: {error}");
    std::process::exit(1);
}

/// Tells those who wait for it that a server is ready.
pub fn announce(what: Arguments<'_>) {
    if let Err(error) = write(what) {
        tracing::debug!(%error, "nobody reads standard output");
    }
}

fn write(what: Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_fmt(what)?;
    out.flush()
}
