//! `brickyard lab`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use vm::lab::{self, Seat};

use super::options::VmOptions;
use crate::connect::control_directory::{ControlOptions, print_done};

const DEFAULT_NAME: &str = "lab";

/// Options of `brickyard lab`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create one isolated VM for each student, and print their addresses and keys as CSV
    Create {
        /// The image of all VMs
        #[arg(long, required_unless_present = "template")]
        image: Option<String>,
        /// The lab's name; its VMs are NAME-01, NAME-02 and so on
        #[arg(long, default_value = DEFAULT_NAME)]
        name: String,
        #[command(flatten)]
        vm: Box<VmOptions>,
    },
    /// Print a lab's CSV again
    #[command(alias = "list")]
    Show {
        #[arg(default_value = DEFAULT_NAME)]
        name: String,
    },
    /// Give VMs a fresh disk and restart them; they keep their addresses and keys
    Reset {
        #[arg(default_value = DEFAULT_NAME)]
        name: String,
        /// Only these VMs
        #[arg(value_name = "VM")]
        vms: Vec<String>,
    },
    /// Delete a lab's VMs and their disks
    Delete {
        #[arg(default_value = DEFAULT_NAME)]
        name: String,
    },
}

fn print_seats(control: &ControlOptions, seats: &[Seat]) -> Result<()> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    seats.iter().try_for_each(|seat| writer.serialize(seat))?;
    let text = String::from_utf8(writer.into_inner()?)?;
    control.print(&seats, |_| print!("{text}"))
}

/// # Errors
/// The control directory cannot be used, or the command is rejected.
pub fn run(Options { command, control }: Options) -> Result<ExitCode> {
    let client = super::client(&control)?;
    match command {
        Command::Create { image, name, vm } => {
            let (wait, template) = (vm.wait, vm.template(image)?);
            ensure!(template.count.is_some(), "give --count with the number of students");
            print_seats(&control, &lab::create(&client, &name, template, wait)?)
        }
        Command::Show { name } => print_seats(&control, &lab::seats(&client, &name)?),
        Command::Reset { name, vms } => print_done(&control, "reset", &lab::reset(&client, &name, &vms)?),
        Command::Delete { name } => print_done(&control, "deleted", &lab::delete(&client, &name)?),
    }
    .map(|()| ExitCode::SUCCESS)
}
