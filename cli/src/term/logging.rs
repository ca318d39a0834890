//! Logging for long-running commands: to standard error, as text or JSON.

use std::io::IsTerminal;

use anyhow::{Result, anyhow};
use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;

/// Keeps the options apart from a command's own in its manual page.
const HEADING: &str = "Logging";
/// openraft logs every step, and warns whenever a server is down. Its tasks log errors when they cross an orderly stop.
/// A real failure reaches the caller or stops the core, so only the core's errors are logged.
const QUIET_RAFT: &str = ",openraft=off,openraft::core::raft_core=error";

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
    let lines = tracing_subscriber::fmt().with_env_filter(filter(&options.log)?).with_writer(std::io::stderr);
    match options.log_format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).init(),
        LogFormat::Json => lines.json().init(),
    }
    Ok(())
}

fn filter(log: &str) -> Result<EnvFilter> {
    let quiet = if log.contains("openraft") { "" } else { QUIET_RAFT };
    // The parser's own message is repetitive and unhelpful.
    EnvFilter::builder().parse(format!("{log}{quiet}")).map_err(|_| {
        anyhow!(
            "invalid log filter {log:?}: give a level (error, warn, info, debug, trace) or a filter such as \
             warn,brickyard_namespace=debug"
        )
    })
}

#[cfg(test)]
mod tests {
    use tracing::subscriber::with_default;
    use tracing::{Level, enabled};

    use super::*;

    #[test]
    fn raft_logs_failures_and_no_orderly_stop() -> Result<()> {
        with_default(tracing_subscriber::fmt().with_env_filter(filter("info")?).finish(), || {
            assert!(enabled!(target: "openraft::core::raft_core", Level::ERROR));
            assert!(!enabled!(target: "openraft::core::raft_core", Level::WARN));
            assert!(!enabled!(target: "openraft::core::heartbeat::worker", Level::ERROR));
            assert!(!enabled!(target: "openraft::raft::raft_inner", Level::ERROR));
            assert!(!enabled!(target: "openraft::raft::stream_append", Level::ERROR));
            assert!(!enabled!(target: "openraft::storage::callback", Level::ERROR));
        });
        with_default(tracing_subscriber::fmt().with_env_filter(filter("openraft=info")?).finish(), || {
            assert!(enabled!(target: "openraft::core::heartbeat::worker", Level::INFO));
        });
        Ok(())
    }
}
