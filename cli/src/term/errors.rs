//! Error output: one line on standard error, with a pointer to the help.
//!
//! 1. Clap's multi-line usage errors are condensed to one line (`usage_error_is_one_line`).
//! 2. `--help` and `--version` are printed unchanged on standard output (`help_is_not_an_error`).

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Command;
use clap::error::ErrorKind;
use files::advice::NO_CLUSTER;

/// Clap's rendering of the two options that select a cluster.
const CLUSTER_USAGE: &str = "<--data <DIR>|--cred <FILE>>";
/// Replaces [`CLUSTER_USAGE`] in usage errors.
const CLUSTER_HELP: &str = "--data DIR (on the cluster's host: the directory of `brickyard up --data` or `brickyard namespace --dir`) or \
     --cred FILE (on any host: the administrator's credential, with --join ADDR:PORT if it has no namespace \
     address)";

/// The exit code for an invalid command line.
pub const EXIT_USAGE: u8 = 2;

/// Prints an error on standard error.
pub fn report(error: &anyhow::Error) {
    eprintln!("brickyard: {}", one_line(error));
}

/// Formats an error and its causes as one line. Omits a cause that the previous message already contains.
pub fn one_line(error: &anyhow::Error) -> String {
    let mut text = String::new();
    let mut previous = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !previous.contains(&cause) {
            text.push_str(if text.is_empty() { "" } else { ": " });
            text.push_str(&cause);
            previous = cause;
        }
    }
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Prints the usage error or the requested help, and returns the exit code.
pub fn report_usage(error: &clap::Error, command: &Command, args: &[OsString]) -> ExitCode {
    match usage_error(error, command, args) {
        Some(line) => eprintln!("brickyard: {line}"),
        None => super::output::exit_on_error(error.print()),
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(EXIT_USAGE))
}

/// The usage error as one line. `None` for a request for help.
pub fn usage_error(error: &clap::Error, command: &Command, args: &[OsString]) -> Option<String> {
    let help = [
        ErrorKind::DisplayHelp,
        ErrorKind::DisplayVersion,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
    ];
    if help.contains(&error.kind()) {
        return None;
    }
    let text = condensed(&error.render().to_string());
    let mut what = text.replace(CLUSTER_USAGE, CLUSTER_HELP);
    if error.kind() == ErrorKind::MissingRequiredArgument && text.contains("--cred <FILE>") {
        let advice = match has_joined() {
            true => "run this as root on a host with a namespace server",
            false => NO_CLUSTER,
        };
        what.push_str(&format!("; you have no default admin.cred on this host; {advice}"));
    }
    Some(format!("{what}; see \"{} --help\"", subcommand_path(command, args)))
}

/// Whether this host mounts a cluster at boot. Any user can find that out.
fn has_joined() -> bool {
    let is_ours = |line: &str| !line.starts_with('#') && line.split_whitespace().nth(2) == Some("brickyard");
    std::fs::read_to_string("/etc/fstab").is_ok_and(|table| table.lines().any(is_ours))
}

/// Clap's message without the usage text. Of the tips it keeps only those that suggest a similar name.
fn condensed(text: &str) -> String {
    let mut line = String::new();
    for part in text.lines().map(str::trim).filter(|part| !part.is_empty()) {
        if part.starts_with("Usage:") || part.starts_with("For more information") {
            break;
        }
        match part.strip_prefix("tip: ") {
            Some(tip) if tip.contains("similar") => {
                line.push_str("; ");
                line.push_str(tip);
            }
            Some(_) => {}
            None if line.is_empty() => line.push_str(part.strip_prefix("error: ").unwrap_or(part)),
            None => {
                line.push_str(if line.ends_with(':') || part.starts_with('[') { " " } else { ", " });
                line.push_str(part);
            }
        }
    }
    line
}

/// The full name of the subcommand, such as `brickyard brick drain`.
fn subcommand_path(command: &Command, args: &[OsString]) -> String {
    let (mut at, mut names) = (command, command.get_name().to_owned());
    for arg in args.iter().skip(1).filter_map(|arg| arg.to_str()) {
        if arg == "--" {
            break;
        }
        if let Some(sub) = at.find_subcommand(arg) {
            names.push(' ');
            names.push_str(sub.get_name());
            at = sub;
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_line_cause_is_joined() {
        let error = anyhow::anyhow!("first\n  second\n").context("above");
        assert_eq!(one_line(&error), "above: first second");
    }

    /// Some libraries include the cause in the error's own message.
    #[test]
    fn cause_is_not_repeated() {
        #[derive(Debug, thiserror::Error)]
        #[error("x: {0}; do that")]
        struct Wrapper(#[from] std::fmt::Error);
        let cause = std::fmt::Error.to_string();
        let error = anyhow::Error::from(Wrapper(std::fmt::Error)).context("above");
        assert_eq!(one_line(&error), format!("above: x: {cause}; do that"));
        let error = anyhow::anyhow!("inner").context("outer").context("inner");
        assert_eq!(one_line(&error), "inner: outer: inner");
    }

    /// Our own error types do not repeat the server's status or the system's error.
    #[test]
    fn rpc_and_credential_errors_do_not_repeat_causes() {
        use wire::net::{CallError, Credential};
        let status = wire::status::Status::Forbidden;
        let missing = Credential::load(std::path::Path::new("/none/x.cred")).err().map(anyhow::Error::from);
        for (error, words) in [
            (anyhow::Error::from(CallError::Status(status)), status.to_string()),
            (missing.unwrap_or_else(|| anyhow::anyhow!("it was read")), "No such file".to_owned()),
        ] {
            let previous = format!("{error:#}");
            assert_eq!(previous.matches(&words).count(), 1, "{previous}");
        }
    }
}
