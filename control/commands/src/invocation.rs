//! The arguments and the output of a command.

use std::ffi::OsString;
use std::io::{BufWriter, StdoutLock, Write};
use std::process::ExitCode;

use crate::failure::{Failure, finish};

/// A command's entry point. It takes the arguments behind the command's name.
pub type Main = fn(Vec<OsString>) -> ExitCode;

/// Where a command's answer goes.
pub(crate) type Output = BufWriter<StdoutLock<'static>>;

/// Runs a command that shows or changes jobs: converts the arguments to text, handles `--help`, and writes the
/// output even if `body` fails.
pub(crate) fn run(
    name: &str,
    args: Vec<OsString>,
    help: &str,
    body: impl FnOnce(Vec<String>, &mut Output) -> Result<(), Failure>,
) -> ExitCode {
    let answer = || {
        let args = text_args(args)?;
        let mut out = BufWriter::with_capacity(64 << 10, std::io::stdout().lock());
        let done = if wants_help(&args) {
            out.write_all(help.as_bytes()).map_err(Failure::from)
        } else {
            body(args, &mut out)
        };
        out.flush()?;
        done
    };
    finish(name, answer())
}

/// The value behind an option.
pub(crate) fn value_of(option: &str, args: &mut impl Iterator<Item = String>) -> Result<String, Failure> {
    args.next().ok_or_else(|| Failure::new(format!("option {option} needs a value")))
}

/// The arguments as text; Grid Engine's formats have no place for other bytes.
pub(crate) fn text_args(args: Vec<OsString>) -> Result<Vec<String>, Failure> {
    args.into_iter()
        .map(|a| a.into_string().map_err(|a| Failure::new(format!("argument {a:?} isn't UTF-8 text"))))
        .collect()
}

/// Does the user ask for help?
pub(crate) fn wants_help(args: &[String]) -> bool {
    args.iter().any(|a| a == "--help" || a == "-help")
}

/// The failure for an option that a command does not have.
pub(crate) fn unknown_option(command: &str, option: &str) -> Failure {
    Failure::new(files::typography::explain(
        format!("unknown option {option:?} ({command} --help lists them)"),
        option,
    ))
}
