//! The scheduler's user commands, such as `qsub`, by their names.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

/// A user's command of the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// Submit.
    Qsub,
    /// Look.
    Qstat,
    /// Delete.
    Qdel,
    /// Account.
    Qacct,
    /// Hold.
    Qhold,
    /// Release.
    Qrls,
    /// Clear errors.
    Qmod,
}

/// The tools by their names.
pub const TOOLS: [(&str, Tool); 7] = [
    ("qsub", Tool::Qsub),
    ("qstat", Tool::Qstat),
    ("qdel", Tool::Qdel),
    ("qhold", Tool::Qhold),
    ("qrls", Tool::Qrls),
    ("qmod", Tool::Qmod),
    ("qacct", Tool::Qacct),
];

/// The tool a program name or subcommand means, if it means one.
pub fn tool_called(name: &OsString) -> Option<Tool> {
    let name = Path::new(name).file_name().and_then(OsStr::to_str)?;
    TOOLS.iter().find(|(known, _)| *known == name).map(|(_, tool)| *tool)
}

/// Runs a tool with the arguments behind its name.
pub fn run_tool(tool: Tool, args: Vec<OsString>) -> ExitCode {
    match tool {
        Tool::Qsub => control::cli::qsub::main(args),
        Tool::Qstat => control::cli::qstat::main(args),
        Tool::Qdel => control::cli::qdel::main(args),
        Tool::Qacct => control::cli::qacct::main(args),
        Tool::Qhold => control::cli::qhold::main(args),
        Tool::Qrls => control::cli::qrls::main(args),
        Tool::Qmod => control::cli::qmod::main(args),
    }
}
