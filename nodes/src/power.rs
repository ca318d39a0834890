//! Switching nodes on and off.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::exec::{self, Action};
use crate::inventory::{Group, Node, Role};
use crate::maintenance::Busy;
use crate::{Site, agents, hold, network, presence, program};

/// The time limit of a power command.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// A machine that is still shutting down misses the signal to start, so it is repeated at this interval.
const REPEAT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(250);
/// The discard port, to which Wake-on-LAN packets are sent by custom.
const WAKE_PORT: u16 = 9;

fn run_command(line: &str, node: &Node) -> Result<()> {
    let mut command = program::shell(line);
    command.env("BRICKYARD_NODE", &*node.name).env("BRICKYARD_MAC", &*node.mac);
    command.env("BRICKYARD_BMC", node.bmc.as_deref().unwrap_or_default());
    program::capture(command, COMMAND_LIMIT).check().context("the power command has failed")
}

/// Broadcasts the magic packet in the node's subnet.
fn wake(node: &Node) -> Result<()> {
    let own = network::addresses()?
        .into_iter()
        .map(|(_, own)| own)
        .find(|own| crate::subnets::has_host(*own, node.address));
    let own =
        own.context("Wake-on-LAN needs a host in the node's subnet; or give its group a power-on command")?;
    let packet = [vec![0xff; 6], node.mac.bytes().repeat(16)].concat();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_broadcast(true)?;
    socket
        .send_to(&packet, (own.broadcast(), WAKE_PORT))
        .map(drop)
        .context("cannot send the Wake-on-LAN packet")
}

/// Switches a node on. With `wait`, it returns when the node's daemon runs.
///
/// # Errors
/// The signal cannot be sent, or the node does not come up in time.
pub fn on(site: &Site, node: &Node, wait: Option<Duration>) -> Result<()> {
    let (command, begun) = (Group::load(site, &node.group)?.power_on, Instant::now());
    loop {
        command.as_ref().map_or_else(|| wake(node), |line| run_command(line, node))?;
        let Some(wait) = wait else { return Ok(()) };
        if reaches(site, node, true, REPEAT.min(wait.saturating_sub(begun.elapsed())))? {
            return Ok(());
        }
        ensure!(begun.elapsed() < wait, "it has not come up in {} s", wait.as_secs());
    }
}

/// Switches a node off. With `wait`, it returns when the node's daemon has stopped.
///
/// A node that runs shuts down in order. The group's power-off command is used for one that does not, and with
/// `force`.
///
/// # Errors
/// The node is in use and `force` is not given, or it does not stop.
pub fn off(site: &Site, node: &Node, force: bool, wait: Option<Duration>) -> Result<()> {
    let is_running = presence::is_running(site, &node.name)?;
    if !force {
        let advice = "--force switches it off anyway";
        ensure!(node.role == Role::Compute, "it is a {} server; {advice}", node.role);
        agents::check_unambiguous(site, &[&node.name])?;
        ensure!(!is_running || !Busy::load(site.root())?.has(&node.name), "it runs jobs or VMs; {advice}");
        ensure!(!hold::exists(site, &node.name)?, "it is being updated; {advice}");
    }
    match Group::load(site, &node.group)?.power_off {
        Some(line) if force || !is_running => run_command(&line, node)?,
        _ if is_running => exec::demand(site, &[&node.name], Action::PowerOff { after: Vec::new() })?,
        _ => {}
    }
    let Some(wait) = wait else { return Ok(()) };
    ensure!(reaches(site, node, false, wait)?, "it has not stopped in {} s", wait.as_secs());
    Ok(())
}

/// Waits until a node's daemon runs, or until it does not. False at the limit.
pub(crate) fn reaches(site: &Site, node: &Node, running: bool, limit: Duration) -> Result<bool> {
    let begun = Instant::now();
    while presence::is_running(site, &node.name)? != running {
        if begun.elapsed() >= limit {
            return Ok(false);
        }
        std::thread::sleep(PAUSE);
    }
    Ok(true)
}
