//! `brickyard node shutdown`, and its hidden alias `brickyard cluster shutdown`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use nodes::Storage;
use nodes::inventory::Node;
use nodes::shutdown::Plan;

use super::running::print_step;
use super::storage::StorageOptions;
use super::{own_host, site};
use crate::connect::control_directory::ControlOptions;
use crate::process::signals::stop_on_signal_or_hangup;

/// Options of `brickyard node shutdown`.
#[derive(Debug, Args)]
pub struct Options {
    /// Power the nodes off; without this, the command only shows the order
    #[arg(long)]
    yes: bool,
    /// Do not wait for running jobs and VMs
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    storage: StorageOptions,
}

fn print_plan(plan: &Plan) {
    let steps: [(&str, &[Node]); 3] =
        [("first", &plan.clients), ("then", &plan.disk_servers), ("last", &plan.last)];
    for (when, nodes) in steps.into_iter().filter(|(_, nodes)| !nodes.is_empty()) {
        println!("{when}: {}", nodes.iter().map(|node| &*node.name).collect::<Vec<_>>().join(","));
    }
    if !plan.unmanaged.is_empty() {
        println!("stop by hand first: the agents of {}, where no daemon runs", plan.unmanaged.join(","));
    }
    for address in &plan.others {
        println!("stop by hand afterwards: the server at {address}, which is on no running node");
    }
}

/// # Errors
/// `--yes` is missing, or a node has not shut down.
pub fn run(control: &ControlOptions, options: &Options) -> Result<ExitCode> {
    let site = site(control)?;
    let plan = Plan::new(&site, &options.storage.connect()?.servers()?, &own_host())?;
    control.print(&plan, print_plan)?;
    ensure!(options.yes, "nothing is switched off without --yes");
    plan.run(&site, options.now, &stop_on_signal_or_hangup()?, &mut |step| print_step(control, step))?;
    Ok(ExitCode::SUCCESS)
}
