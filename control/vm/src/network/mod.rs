//! The networks of VMs.
//!
//! | module | job |
//! |---|---|
//! | here | the master's plan of the VXLAN overlays: `machines/overlays` |
//! | `bridge` | makes a host's bridges and VXLAN devices follow that plan |
//! | `nat` | a host's gateway for a VXLAN |
//! | `tap` | a card's device |
//! | `filter` | the packet filters of taps and bridges |

pub(crate) mod bridge;
#[cfg(test)]
mod device_tests;
mod filter;
pub(crate) mod nat;
pub(crate) mod tap;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

use files::disk::Disk;
use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{At, Result, refuse};
use plan::admission::selects_host;
use plan::config::networks::Network;
use plan::config::settings::Settings;
use plan::planner::Host;
use queue::paths::QueuePaths;

use crate::state::{Machines, Member, Overlay, Overlays};

pub(crate) const FILE: &str = "overlays";
/// Version 2 adds NAT and DHCP.
const KIND: Kind = Kind { name: "overlays", version: 2 };

/// The overlays that running VMs use. A host keeps its address for as long as it is a member.
pub fn plan(machines: &Machines, settings: &Settings, hosts: &BTreeMap<String, Host>) -> Overlays {
    let mut needed: BTreeMap<u32, (&Network, BTreeSet<&String>)> = BTreeMap::new();
    for vm in machines.vms.values().filter(|vm| vm.run.is_some()) {
        for (network, id) in vm.cards.iter().filter_map(|card| Some((&card.network, card.network.vxlan?))) {
            let current = settings
                .machines
                .networks
                .iter()
                .find(|now| (now.vxlan, now.subnet) == (Some(id), network.subnet));
            let (_, names) = needed.entry(id).or_insert((current.unwrap_or(network), BTreeSet::new()));
            names.extend(vm.runs().map(|run| &run.host));
        }
    }
    let guests: BTreeSet<Ipv4Addr> =
        machines.vms.values().flat_map(|vm| &vm.cards).map(|card| card.address).collect();
    let overlay = |(id, (network, with_guests)): (u32, (&Network, BTreeSet<&String>))| {
        let old = machines.overlays.get(&id).filter(|old| old.network.subnet == network.subnet);
        let old = |name: &String| old?.members.get(name).copied();
        let is_invited =
            |name: &&String| network.hosts.iter().any(|wanted| selects_host(settings, wanted, name));
        let invited =
            hosts.keys().filter(is_invited).filter(|name| settings.machines.elastic_of(name).is_none());
        // A new master has received no heartbeats yet.
        let known = machines.overlays.get(&id).into_iter().flat_map(|old| old.members.keys());
        let names: BTreeSet<&String> =
            with_guests.iter().copied().chain(invited).chain(known.filter(is_invited)).collect();
        let taken: BTreeSet<Ipv4Addr> =
            names.iter().filter_map(|name| old(name)?.address).chain(network.gateway).collect();
        let outside_pool = network.subnet.hosts().rev().take_while(|address| address > network.pool().end());
        let below_pool = network.subnet.hosts().take_while(|address| address < network.pool().start());
        let mut free = outside_pool
            .chain(below_pool)
            .filter(|address| !taken.contains(address) && !guests.contains(address));
        let member = |name: &String| {
            let endpoint =
                hosts.get(name).map_or(old(name).and_then(|old| old.endpoint), |host| host.address);
            let address = old(name).and_then(|old| old.address).or_else(|| free.next());
            (
                name.clone(),
                Member { endpoint, address, is_gateway: network.nat && with_guests.contains(name) },
            )
        };
        let members: BTreeMap<String, Member> = names.into_iter().map(member).collect();
        let has_ipv6 =
            members.values().any(|member| member.endpoint.is_some_and(|address| address.is_ipv6()));
        (id, Overlay { network: if has_ipv6 { network.over_ipv6() } else { network.clone() }, members })
    };
    needed.into_iter().map(overlay).collect()
}

/// Replaces the plan that the hosts follow.
pub fn publish(disk: &Disk, layout: &Layout, overlays: &Overlays) -> Result<()> {
    disk.publish(&layout.machines(), FILE, &seal(overlays)?, 0o644)
}

fn seal(overlays: &Overlays) -> Result<Vec<u8>> {
    sealed::seal_json(KIND, overlays)
}

fn read(dir: &Path) -> Result<Overlays> {
    Ok(sealed::read_json(KIND, &dir.join(FILE))?.unwrap_or_default())
}

/// Locks a local directory until the result is dropped.
fn lock(dir: &Path) -> Result<File> {
    let turn = File::open(dir).at("open", dir)?;
    turn.lock().at("lock", dir)?;
    Ok(turn)
}

fn index_of(device: &str) -> Option<u32> {
    nix::net::if_::if_nametoindex(device).ok()
}

/// Gives a script to `ip`, `bridge`, `tc` or `nft`, and returns the output as JSON. Scripts hold only numbers and
/// names that the settings have checked.
fn run_script(program: &str, script: &str) -> Result<String> {
    let name = Path::new(program);
    let mut command = Command::new(program);
    command
        .args(if program == "nft" { &["-f", "-"][..] } else { &["-json", "-batch", "-"] })
        .env("PATH", crate::qemu::search_path());
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .at("run", name)?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(script.as_bytes()));
    let output = child.wait_with_output().at("wait for", name)?;
    if output.status.success() {
        written.at("write to", name)?;
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    refuse(format!("{program} could not set up the network: {}", said.lines().next().unwrap_or_default()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::card::Card;
    use crate::state::{Run, Vm};

    #[test]
    fn hosts_get_addresses_outside_the_pool_and_keep_them() {
        let settings = plan::config::testing::parse(&[]).unwrap();
        let card = Card {
            network: settings.machines.network("default").unwrap().clone(),
            address: [10, 200, 0, 2].into(),
        };
        assert_eq!((card.mac(), card.cidr()), ("02:b7:0a:c8:00:02".into(), "10.200.0.2/16".into()));
        let vm =
            Vm { cards: vec![card], run: Some(Run { host: "b".into(), ..Run::default() }), ..Vm::default() };
        let mut machines = Machines { vms: [("v".to_owned(), vm)].into(), ..Machines::default() };
        for names in [&["b"][..], &["a", "b"], &[]] {
            let hosts = names.iter().map(|name| ((*name).to_owned(), Host::default())).collect();
            machines.overlays = plan(&machines, &settings, &hosts);
        }
        let addresses =
            machines.overlays[&4200].members.values().map(|member| member.address.unwrap().to_string());
        assert_eq!(addresses.collect::<Vec<_>>(), ["10.200.255.253", "10.200.255.254"]);
        machines.vms.clear();
        assert!(plan(&machines, &settings, &BTreeMap::new()).is_empty());
    }
}
