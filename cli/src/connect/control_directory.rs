//! The options of commands that work on the files in `MNT/.cluster`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use serde::Serialize;

/// Which control directory a command is for, and how it prints its result.
#[derive(Debug, Clone, Args)]
pub struct ControlOptions {
    /// Control directory, MNT/.cluster [default: the one that qsub would use]
    #[arg(long, value_name = "DIR", global = true)]
    root: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

impl ControlOptions {
    /// # Errors
    /// None was given and none is found.
    pub fn root(&self) -> Result<PathBuf> {
        Ok(self.root.clone().map_or_else(commands::control_directory, Ok)?)
    }

    pub fn is_json(&self) -> bool {
        self.json
    }

    /// Prints a result as JSON, or by `as_text`.
    pub fn print<T: Serialize>(&self, result: &T, as_text: impl FnOnce(&T)) -> Result<()> {
        if self.json {
            println!("{}", serde_json::to_string(result)?);
        } else {
            as_text(result);
        }
        Ok(())
    }
}

/// Adds advice to a permission error.
pub fn advise(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<files::Error>() {
        Some(cause) if cause.is_denied() => anyhow::anyhow!("this command needs root ({cause})"),
        _ => error,
    }
}

/// Prints what has been done to some VMs or nodes.
pub fn print_done(control: &ControlOptions, done: &str, names: &[String]) -> Result<()> {
    control.print(&serde_json::json!({ done: names }), |_| {
        names.iter().for_each(|name| println!("{name}: {done}"))
    })
}
