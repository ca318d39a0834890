//! Logging for long-running commands: to standard error, as text or JSON.

use std::io::IsTerminal;

use anyhow::{Result, anyhow};
use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;

/// Keeps the options apart from a command's own in its manual page.
const HEADING: &str = "Logging";

/// The logging options of long-running commands, which log to standard error.
#[derive(Debug, Clone, Args)]
pub struct LogOptions {
    /// Format of log lines
    #[arg(long, global = true, value_enum, default_value = "text", help_heading = HEADING)]
    pub log_format: LogFormat,
    /// Log level (error, warn, info, debug, trace), or a filter such as "warn,brickyard_namespace=debug"
    #[arg(long, global = true, env = "BRICKYARD_LOG", default_value = "info", hide_env_values = true, help_heading = HEADING)]
    pub log: String,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Plain text
    Text,
    /// One JSON object per line
    Json,
}

/// Starts logging. Call it once per process.
///
/// # Errors
/// The filter is invalid.
pub fn start(options: &LogOptions) -> Result<()> {
    // openraft logs every step, and warns whenever a server is down. The namespace reports that itself.
    // `raft_inner` logs an error for each request that crosses an orderly stop. The caller gets that error too.
    let quiet =
        if options.log.contains("openraft") { "" } else { ",openraft=error,openraft::raft::raft_inner=off" };
    let filter = EnvFilter::builder()
        .parse(format!("{}{quiet}", options.log))
        // The parser's own message is repetitive and unhelpful.
        .map_err(|_| {
            anyhow!(
                "invalid log filter {:?}: give a level (error, warn, info, debug, trace) or a filter such as \
                 warn,brickyard_namespace=debug",
                options.log
            )
        })?;
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    match options.log_format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).init(),
        LogFormat::Json => lines.json().init(),
    }
    Ok(())
}
