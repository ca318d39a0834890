//! `brickyard lab`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use control::vm::lab::{self, Seat};

use super::options::MachineOptions;
use crate::connect::control_directory::{ControlOptions, print_done};

const DEFAULT_NAME: &str = "lab";

/// Options of `brickyard lab`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create one isolated VM for each student, and print their addresses and keys as CSV
    Create {
        /// The image of all VMs
        #[arg(long, required_unless_present = "template")]
        image: Option<String>,
        /// The lab's name; its VMs are NAME-01, NAME-02 and so on
        #[arg(long, default_value = DEFAULT_NAME)]
        name: String,
        #[command(flatten)]
        machine: Box<MachineOptions>,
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
pub fn run(Options { verb, control }: Options) -> Result<ExitCode> {
    let client = super::client(&control)?;
    match verb {
        Verb::Create { image, name, machine } => {
            let (is_patient, template) = (machine.wait, machine.template(image)?);
            ensure!(template.count.is_some(), "give --count with the number of students");
            print_seats(&control, &lab::create(&client, &name, template, is_patient)?)
        }
        Verb::Show { name } => print_seats(&control, &lab::seats(&client, &name)?),
        Verb::Reset { name, vms } => print_done(&control, "reset", &lab::reset(&client, &name, &vms)?),
        Verb::Delete { name } => print_done(&control, "deleted", &lab::delete(&client, &name)?),
    }
    .map(|()| ExitCode::SUCCESS)
}
