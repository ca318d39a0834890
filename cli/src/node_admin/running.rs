//! The subcommands of `brickyard node` that act on running nodes.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::{Args, ValueEnum};
use files::units;
use nodes::exec::{self, Action, Outcome};
use nodes::inventory::Node;
use nodes::{agents, power, update};
use serde_json::json;

use super::storage::StorageOptions;
use super::{inventory, own_host, site};
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::process::signals::stop_on_signal_or_hangup;
use crate::term::show::{counted, plain};
use crate::term::{errors, output};

#[derive(Debug, Args)]
pub struct UpdateOptions {
    /// Groups, nodes and ranges such as 'n[01-64]', with commas between them; or all
    nodes: String,
    /// Also reboot the nodes that run their assigned image
    #[arg(long)]
    reboot: bool,
    /// The most compute nodes that reboot at one time
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    parallel: u16,
    /// How long a node may take to come back
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = units::parse_nonzero_seconds)]
    timeout: Duration,
    #[command(flatten)]
    storage: StorageOptions,
}

/// Prints a step of a long command: as a line, or as one JSON object a line. The command outlasts its terminal, so that
/// it can enable the queues again.
pub fn print_step(control: &ControlOptions, step: &str) {
    let line = if control.is_json() { json!({ "step": step }).to_string() } else { plain(step) };
    output::announce(format_args!("{line}\n"));
}

pub fn update(control: &ControlOptions, options: &UpdateOptions) -> Result<()> {
    let site = site(control)?;
    let nodes = agents::select(&site, &inventory::load(&site)?, &options.nodes)?;
    let storage = options.storage.connect()?;
    let how = update::Options {
        all: options.reboot,
        parallel: options.parallel.into(),
        boot_limit: options.timeout,
        own_host: own_host(),
    };
    update::run(&site, &storage, nodes, &how, &stop_on_signal_or_hangup()?, &mut |step| {
        print_step(control, step)
    })
}

#[derive(Debug, Args)]
pub struct ExecOptions {
    /// Groups, nodes and ranges such as 'n[01-64]', with commas between them; or all
    nodes: String,
    /// The command is killed after this time
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = units::parse_nonzero_seconds)]
    timeout: Duration,
    /// A program with its arguments, or one line for /bin/sh
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

fn print_outcome(hosts: &[String], Outcome { failure, output }: &Outcome) {
    let failure = failure.as_ref().map(|failure| format!(": {}", plain(failure))).unwrap_or_default();
    println!("==> {}{failure}", hosts.join(","));
    for line in output.lines() {
        println!("{}", line.replace(|char: char| char.is_control() && char != '\t', "?"));
    }
}

pub fn exec(
    control: &ControlOptions,
    ExecOptions { nodes, timeout, mut command }: ExecOptions,
) -> Result<()> {
    let site = site(control)?;
    let nodes = agents::select(&site, &inventory::load(&site)?, &nodes)?;
    if command.len() == 1 {
        command.splice(..0, ["/bin/sh".to_owned(), "-c".to_owned()]);
    }
    let hosts: Vec<_> = nodes.iter().map(|node| &*node.name).collect();
    let outcomes = exec::send(&site, &hosts, Action::Run { command, limit: timeout })?;
    let failed = outcomes.values().filter(|outcome| outcome.failure.is_some()).count();
    let groups = exec::group(outcomes);
    let objects = groups.iter().map(
        |(hosts, outcome)| json!({ "hosts": hosts, "failure": outcome.failure, "output": outcome.output }),
    );
    control.print(&objects.collect::<Vec<_>>(), |_| {
        groups.iter().for_each(|(hosts, outcome)| print_outcome(hosts, outcome))
    })?;
    ensure!(failed == 0, "{failed} of {} failed or did not answer", counted(hosts.len(), "node", "nodes"));
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum State {
    /// By Wake-on-LAN, or by the group's power-on command
    On,
    /// By a clean shutdown if the node is running, or else by the group's power-off command
    Off,
}

#[derive(Debug, Args)]
pub struct PowerOptions {
    state: State,
    /// Groups, nodes and ranges such as 'n[01-64]', with commas between them; or all
    nodes: String,
    /// Wait this long for the nodes to come up or to stop
    #[arg(long, value_name = "TIME", value_parser = units::parse_nonzero_seconds)]
    wait: Option<Duration>,
    /// Also switch off servers and nodes with jobs; with a power-off command, cut their power at once
    #[arg(long)]
    force: bool,
}

pub fn power(control: &ControlOptions, options: &PowerOptions) -> Result<()> {
    let site = site(control)?;
    let nodes = agents::select(&site, &inventory::load(&site)?, &options.nodes)?;
    let switch = |node: &Node| match options.state {
        State::On => power::on(&site, node, options.wait),
        State::Off => power::off(&site, node, options.force, options.wait),
    };
    let outcomes: Vec<Result<()>> = std::thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(|| switch(node))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("its thread has panicked"))))
            .collect()
    });
    let (mut done, mut failures) = (Vec::new(), Vec::new());
    for (node, outcome) in nodes.iter().zip(outcomes) {
        match outcome {
            Ok(()) => done.push(node.name.to_string()),
            Err(error) => failures.push(error.context(node.name.to_string())),
        }
    }
    print_done(control, if options.state == State::On { "on" } else { "off" }, &done)?;
    let last = failures.pop();
    failures.iter().for_each(errors::report);
    last.map_or(Ok(()), Err)
}
