//! `brickyard metric`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use dashboard::format::quantity;
use files::layout::Layout;
use files::names::HostNames;
use files::units;
use monitor::catalog::units_of;
use monitor::custom;
use queue::sample::{Reading, Sample};

use crate::connect::control_directory::ControlOptions;
use crate::term::show::Table;

/// Options of `brickyard metric`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    /// The host that the metric belongs to [default: the local host name]
    #[arg(long, global = true, value_name = "NAME")]
    host: Option<String>,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Clone, Subcommand)]
enum Command {
    /// Set a metric of your own; the host's agent records it every 10 s
    Set {
        /// Up to 48 bytes; a host has up to 32 such metrics
        name: String,
        /// A number
        #[arg(allow_hyphen_values = true, value_parser = number)]
        value: f64,
        /// Up to 16 bytes; B and B/s are shown with binary prefixes
        #[arg(long, value_name = "U", default_value = "", hide_default_value = true)]
        units: String,
        /// Remove the metric after this time, unless it is set again [default: never]
        #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_seconds)]
        expires: Option<Duration>,
    },
    /// Remove a metric of your own
    Unset {
        /// Its name
        name: String,
    },
    /// Show the latest metrics of a host
    List,
}

fn number(text: &str) -> Result<f64, &'static str> {
    text.trim().parse().map_err(|_| "give a number such as 12.5, with a point and without units")
}

/// # Errors
/// The control directory cannot be used, or the metric is rejected.
pub fn run(Options { command, host, control }: Options) -> Result<ExitCode> {
    let (root, host) = (control.root()?, host.unwrap_or_else(files::names::hostname));
    let host = HostNames::of_agents(&Layout::new(&root))?.find(&host)?.unwrap_or(&host).to_owned();
    match command {
        Command::Set { name, value, units, expires } => {
            custom::set(&root, &host, &name, Reading { value, units }, expires)?
        }
        Command::Unset { name } => custom::unset(&root, &host, &name)?,
        Command::List => {
            let with_units = |(name, reading): (String, Reading)| {
                let units = units_of(&name, &reading).to_owned();
                (name, Reading { units, ..reading })
            };
            control.print(
                &custom::latest(&root, &host)?.into_iter().map(with_units).collect(),
                |sample: &Sample| {
                    let mut table = Table::new(&["metric", "value"]);
                    sample.iter().for_each(|(name, reading)| {
                        table.row([name.clone(), quantity(reading.value, &reading.units)])
                    });
                    print!("{table}");
                },
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
