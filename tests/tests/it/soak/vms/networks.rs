//! Guests that reach a server of the test's own through NAT, and that get their address from dnsmasq.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, Node, WORK};
use brickyard_tests::guests::{SMALL, Single};

/// Tells each caller its address.
const SERVER: &str = "use IO::Socket::INET;
my $server = IO::Socket::INET->new(LocalPort => 8000, Listen => 5) or die;
$| = 1; print qq(listening\\n);
while (my $caller = $server->accept) { print $caller $caller->peerhost, qq(\\n); close $caller }
";

fn start_server(node: &Node) -> Result<()> {
    let name = node.name();
    node.sh(&format!("setsid perl server.pl >{name}.log 2>&1 </dev/null & echo $! >{name}.pid"))?;
    node.until(&format!("cat {name}.log"), "listening").map(drop)
}

#[test]
fn a_guest_reaches_a_server_through_nat_from_each_host_that_it_runs_on() -> Result<()> {
    let mut fleet = Fleet::start(&["ha"; 3])?;
    fleet.start_masters(&[0], "")?;
    fleet.nodes[0].configure_vms(
        "[[network]]\nname = 'default'\nvxlan = 4200\nsubnet = '10.200.0.0/16'\nnat = true\n",
    )?;
    fleet.start_agents(&[0, 1])?;
    let (here, address) =
        (&fleet.nodes[0], |node: usize| fleet.nodes[node].machine.host().address().to_string());
    here.import(SMALL)?;
    here.write(&format!("{WORK}/server.pl"), SERVER)?;
    fleet.nodes.iter().try_for_each(start_server)?;
    let run = format!("brickyard vm run {SMALL} --name a --memory 128M --host node0 --address 10.200.7.7");
    ensure!(here.patiently(&run)? == "a: running on node0, address 10.200.7.7");

    let call = |node: usize| format!("timeout 5 nc {} 8000 </dev/null", address(node));
    let seen_outside =
        || here.patiently(&format!("brickyard vm exec a 'until {} | grep .; do sleep 1; done'", call(2)));
    ensure!(seen_outside()? == address(0));
    here.patiently("brickyard vm exec a ping -c 1 10.200.0.1")?;
    let of_hosts = here.patiently(&format!("brickyard vm exec a '{} & {}; wait'", call(0), call(1)))?;
    ensure!(of_hosts.is_empty(), "the guest has reached a host: {of_hosts}");

    here.sh("nft flush ruleset")?;
    ensure!(seen_outside()? == address(0));
    here.patiently("brickyard vm migrate a node1")?;
    ensure!(seen_outside()? == address(1));
    here.until("echo tables: $(nft list tables) none", "tables: none")?;

    here.sh("brickyard vm delete a; kill $(cat node*.pid)")?;
    fleet.nodes[..2].iter().try_for_each(Node::until_nothing_is_left)?;
    fleet.storage.allow_log("the rules for NAT were removed");
    fleet.finish()
}

#[test]
fn a_guest_gets_its_address_from_the_sites_dhcp_server() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(SMALL)?;
    node.configure_vms("[[network]]\nname = 'site'\nbridge = 'br1'\ndhcp = true\n")?;
    node.sh("ip link add br1 up type bridge; ip address add 192.0.2.1/24 dev br1
         dnsmasq -C /dev/null --port=0 --interface=br1 --bind-interfaces --no-ping --user=root \
           --dhcp-range=192.0.2.50,192.0.2.50 --dhcp-leasefile=/srv/leases --pid-file=/srv/dnsmasq.pid")?;
    let said = node.patiently(&format!("brickyard vm run {SMALL} --name a --memory 128M --network site"))?;
    ensure!(said == "a: running on single, address dhcp", "{said}");
    node.patiently("brickyard vm exec a 'until ping -c 1 192.0.2.1; do sleep 1; done'")?;
    let (card, leases) = (node.vm("a")?["interfaces"][0].clone(), node.sh("cat /srv/leases")?);
    let lease = format!("{} 192.0.2.50 a ", card["mac"].as_str().unwrap_or("no MAC address"));
    ensure!(card["address"].is_null() && leases.contains(&lease), "{card}: {leases}");
    node.sh("brickyard vm delete a; kill $(cat /srv/dnsmasq.pid)")?;
    node.until_nothing_is_left()?;
    single.finish()
}
