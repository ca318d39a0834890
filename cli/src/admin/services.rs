//! `brickyard service`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use services::admin;
use services::status::{self, Status};

use crate::connect::control_directory::ControlOptions;
use crate::term::show::{Table, plain};

/// The subcommands of `brickyard service`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Check a service file, install it, and wait until the service is up
    Add {
        /// A TOML file. It needs at least a line such as: command = "nginx -g 'daemon off;'"
        file: PathBuf,
        /// The service's name [default: the file's name without .toml]
        #[arg(long)]
        name: Option<String>,
        /// Change a service that exists
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        control: ControlOptions,
    },
    /// Show all services
    List(ControlOptions),
    /// Show a service's instances, failures and definition
    Show(Named),
    /// Stop an instance and start it on another host
    Move {
        #[command(flatten)]
        service: Named,
        /// The new host [default: any that is standing by]
        #[arg(value_name = "HOST")]
        to: Option<String>,
        /// The old host, if the service has several instances
        #[arg(long, value_name = "HOST")]
        from: Option<String>,
    },
    /// Stop all instances until the next `service start`
    Stop(Named),
    /// Start a stopped service, and let hosts on which it has failed try again
    Start(Named),
    /// Stop a service and remove its files
    Remove(Named),
}

/// One service.
#[derive(Debug, Args)]
pub struct Named {
    /// The service's name
    name: String,
    #[command(flatten)]
    control: ControlOptions,
}

/// # Errors
/// The control directory cannot be used, or the command fails.
pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Add { file, name, replace, control } => {
            let stem = file.file_stem().map(|stem| stem.to_string_lossy().into_owned());
            let name = name.or(stem).context("give the service a name with --name")?;
            control.print(&admin::add(&control.root()?, &name, &file, replace)?, summary)
        }
        Command::List(control) => control.print(&status::list(&control.root()?)?, |all| table(all)),
        Command::Show(Named { name, control }) => {
            control.print(&status::show(&control.root()?, &name)?, details)
        }
        Command::Move { service: Named { name, control }, to, from } => {
            control.print(&admin::relocate(&control.root()?, &name, from.as_deref(), to.as_deref())?, summary)
        }
        Command::Stop(Named { name, control }) => {
            control.print(&admin::stop(&control.root()?, &name)?, summary)
        }
        Command::Start(Named { name, control }) => {
            control.print(&admin::start(&control.root()?, &name)?, summary)
        }
        Command::Remove(Named { name, control }) => {
            admin::remove(&control.root()?, &name)?;
            control.print(&serde_json::json!({ "removed": name }), |_| println!("{name}: removed"))
        }
    }
    .map(|()| ExitCode::SUCCESS)
}

fn hosts(service: &Status) -> String {
    service.instances.iter().map(|instance| instance.host.as_str()).collect::<Vec<_>>().join(",")
}

fn summary(service: &Status) {
    let on = if service.instances.is_empty() { "" } else { " on " };
    println!("{}: {}{on}{}", service.name, service.state, hosts(service));
}

fn table(services: &[Status]) {
    let mut table = Table::new(&["service", "state", ">up", "hosts", "address"]);
    for service in services {
        let (up, address) = (format!("{}/{}", service.up(), service.wanted), service.address.clone());
        table.row([
            plain(&service.name),
            service.state.to_string(),
            up,
            hosts(service),
            address.unwrap_or_default(),
        ]);
    }
    print!("{table}");
    services.iter().for_each(|service| problems(service, &format!("{}: ", plain(&service.name))));
}

fn problems(service: &Status, prefix: &str) {
    if let Some(error) = &service.error {
        let effect =
            if service.definition.is_some() { "; the last valid definition stays in force" } else { "" };
        println!("{prefix}{}{effect}", plain(error));
    }
    for (host, reason) in &service.failed {
        println!("{prefix}failed on {host}: {}", plain(reason));
    }
}

fn details(service: &Status) {
    println!("{}: {}, {} of {} instances up", service.name, service.state, service.up(), service.wanted);
    for instance in &service.instances {
        println!("instance {}: {} on {}", instance.number, instance.state, instance.host);
    }
    println!(
        "standby: {}",
        if service.standby.is_empty() { "none".to_owned() } else { service.standby.join(",") }
    );
    problems(service, "");
    if let Some(definition) = &service.definition {
        println!("\n{}", definition.trim_end());
    }
}
