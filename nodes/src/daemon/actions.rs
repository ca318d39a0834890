//! Carrying out requests, each on a thread of its own.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Machine;
use crate::exec::{Action, Exchange, Outcome, STOP_LIMIT};
use crate::program;

const PAUSE: Duration = Duration::from_millis(200);
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// A machine that has waited this long for others to stop stays on.
const OTHERS_LIMIT: Duration = Duration::from_secs(600);

/// Begins a request if it is for this machine and has not been begun.
pub fn begin(exchange: Exchange, machine: &Machine) -> Result<()> {
    let Some(action) = exchange.take(&machine.host)? else { return Ok(()) };
    tracing::info!(?action, "request");
    let machine = machine.clone();
    std::thread::Builder::new().name("request".into()).spawn(move || {
        if let Err(error) = carry_out(&exchange, &machine, action) {
            tracing::warn!(error = format!("{error:#}"), "cannot complete a request");
        }
    })?;
    Ok(())
}

fn carry_out(exchange: &Exchange, machine: &Machine, action: Action) -> Result<()> {
    let systemctl = |args: &[&str]| {
        let mut command = Command::new(&machine.systemctl);
        command.args(args);
        program::capture(command, STOP_LIMIT)
    };
    let (verb, after) = match action {
        Action::Run { command, limit } => {
            return exchange.answer(&machine.host, &run(&command, limit, machine));
        }
        Action::StopScheduler => {
            // The jobs and VMs end here, because the disk servers are gone when a master powers off.
            let units = ["brickyard-agent.service", "jobs-brickyard.service", "brickyard-master.service"];
            let outcome = systemctl(&[&["stop"][..], &units].concat());
            return exchange.answer(&machine.host, &outcome);
        }
        Action::Reboot => ("reboot", Vec::new()),
        Action::PowerOff { after } => ("poweroff", after),
    };
    exchange.answer(&machine.host, &Outcome { failure: None, output: String::new() })?;
    // The sender may need this machine's servers to read the other answers. An error means that they are gone anyway.
    while exchange.has_sender().unwrap_or(false) {
        std::thread::sleep(PAUSE);
    }
    wait_until_closed(&after)?;
    systemctl(&[verb]).check()
}

fn run(words: &[String], limit: Duration, machine: &Machine) -> Outcome {
    let Some((name, args)) = words.split_first() else { return Outcome::failed("the command is empty") };
    let mut command = Command::new(name);
    command.args(args).env("BRICKYARD_NODE", &machine.host).env_remove("NOTIFY_SOCKET");
    program::capture(command, limit)
}

fn wait_until_closed(addresses: &[SocketAddr]) -> Result<()> {
    let begun = Instant::now();
    for address in addresses {
        while TcpStream::connect_timeout(address, CONNECT_LIMIT).is_ok() {
            ensure!(
                begun.elapsed() < OTHERS_LIMIT,
                "the server at {address} has not stopped, so this host stays on"
            );
            std::thread::sleep(5 * PAUSE);
        }
    }
    Ok(())
}
