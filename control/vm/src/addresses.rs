//! Gives the cards of VMs their addresses. It does no I/O.
//!
//! 1. No address is given out twice (`addresses_are_unique_and_come_back` in `rules`).
//! 2. No card gets the address of a node, a host, a service or a gateway (`the_sites_addresses_are_skipped`).
//! 3. A chosen address is given exactly, or the VM is refused (`a_chosen_address_must_be_free_and_in_a_pool`).
//! 4. The MAC address of a DHCP card follows from the cluster, the owner and the VM's name, so a reservation at the
//!    site's server outlasts the VM (`a_dhcp_card_gets_its_mac_address_again`).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use plan::config::networks::Network;
use plan::config::settings::Settings;

use crate::card::Card;
use crate::rules::Definition;
use crate::state::Machines;

impl Machines {
    /// The VM that has this IP address.
    pub fn user_of(&self, address: Ipv4Addr) -> Option<&str> {
        let mut vms = self.vms.iter();
        vms.find(|(_, vm)| vm.cards.iter().any(|card| card.ip() == Some(address)))
            .map(|(name, _)| name.as_str())
    }

    /// Gives each card an address. A card without a chosen one keeps its address while that is in the pool and free.
    pub(crate) fn allocate(
        &self,
        name: &str,
        new: &Definition<'_>,
        settings: &Settings,
    ) -> Result<Vec<Card>, String> {
        let network = |wanted: &String| match settings.machines.network(wanted) {
            None => Err(format!("there is no network {wanted}")),
            Some(network) if settings.admits(&network.user_lists, &[], new.owner) => Ok(network),
            Some(_) => Err(format!("{} has no access to the network {wanted}", new.owner.name)),
        };
        let networks = new.spec.networks.iter().map(network).collect::<Result<Vec<&Network>, _>>()?;
        let others = self.vms.iter().filter(|(other, _)| *other != name).flat_map(|(_, vm)| &vm.cards);
        let members = self.overlays.values().flat_map(|overlay| overlay.members.values());
        let gateways = networks.iter().filter_map(|network| network.gateway);
        let mut used: BTreeSet<Ipv4Addr> = others.map(|card| card.address).chain(gateways).collect();
        used.extend(members.filter_map(|member| member.address));
        let own = self.vms.get(name).map_or(&[][..], |vm| &vm.cards);
        let mut take = |address: &Ipv4Addr| !new.site.has(*address, own) && used.insert(*address);

        let mut chosen = vec![None; networks.len()];
        for address in &new.spec.addresses {
            let fits = |(network, slot): &(&&Network, &mut Option<Ipv4Addr>)| {
                slot.is_none() && !network.dhcp && network.subnet.contains(address)
            };
            let Some((network, slot)) = networks.iter().zip(&mut chosen).find(fits) else {
                return Err(format!(
                    "it has no card for the address {address}; give that network with --network"
                ));
            };
            let pool = network.pool();
            if !pool.contains(address) {
                let (name, first, last) = (&network.name, pool.start(), pool.end());
                return Err(format!(
                    "{address} is outside the pool of the network {name}, {first} to {last}"
                ));
            }
            if !take(address) {
                return Err(format!("the address {address} is in use"));
            }
            *slot = Some(*address);
        }

        let card = |(index, (network, chosen)): (usize, (&Network, Option<Ipv4Addr>))| {
            let address = if network.dhcp {
                let kept = own.iter().filter(|card| card.network.dhcp && card.network.name == network.name);
                kept.map(|card| card.address)
                    .chain(new.site.dhcp_numbers(new.uid, name, index))
                    .find(&mut take)
            } else {
                let kept = own.iter().filter_map(Card::ip).filter(|address| network.pool().contains(address));
                chosen.or_else(|| kept.chain(network.pool()).find(&mut take))
            };
            let address = address
                .ok_or_else(|| format!("the address pool of the network {} is empty", network.name))?;
            let network = if new.site.has_ipv6() { network.over_ipv6() } else { network.clone() };
            Ok(Card { network, address })
        };
        networks.into_iter().zip(chosen).enumerate().map(card).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::config::machines::Limits;
    use plan::config::settings::Member;

    use super::*;
    use crate::site::Site;
    use crate::spec::Spec;
    use crate::spec::tests::spec;
    use crate::testing::cluster;

    const NETWORKS: &str = "[[network]]\nname = 'n'\nbridge = 'br0'\nsubnet = '10.9.0.0/24'\n\
                            pool = ['10.9.0.2', '10.9.0.7']\ngateway = '10.9.0.2'\n\
                            [[network]]\nname = 'site'\nbridge = 'br0'\ndhcp = true\n";

    fn define(
        machines: &mut Machines,
        site: &Site,
        name: &str,
        cards: &[&str],
        chosen: &[u8],
    ) -> Result<Vec<Card>, String> {
        let settings = plan::config::testing::parse(&[("machines.toml", NETWORKS)]).unwrap();
        let networks = cards.iter().map(|name| (*name).to_owned()).collect();
        let spec = Spec {
            networks,
            addresses: chosen.iter().map(|last| [10, 9, 0, *last].into()).collect(),
            ..spec()
        };
        let (owner, limits) = (Member { name: "ann", groups: Some(&[]) }, Limits::default());
        let new = Definition { uid: 1000, owner, directory: 7, spec, limits, site };
        machines.define(name, new, false, &settings, 0).map(|()| machines.vms[name].cards.clone())
    }

    fn last_bytes(cards: &[Card]) -> Vec<u8> {
        cards.iter().map(|card| card.ip().unwrap().octets()[3]).collect()
    }

    #[test]
    fn the_sites_addresses_are_skipped() {
        let ((dir, layout), mut site, mut machines) = (cluster(), Site::default(), Machines::default());
        site.refresh(&layout, std::iter::empty()).unwrap();
        assert_eq!(last_bytes(&define(&mut machines, &site, "a", &["n"], &[]).unwrap()), [3]);
        std::fs::create_dir(dir.path().join("nodes")).unwrap();
        for (file, text) in
            [("n1.toml", "address = '10.9.0.3'\nbmc = '10.9.0.4'\nrole = 'disk'"), ("bad.toml", "[")]
        {
            std::fs::write(dir.path().join("nodes").join(file), text).unwrap();
        }
        site.refresh(&layout, [Ipv4Addr::new(10, 9, 0, 5).into()].into_iter()).unwrap();
        assert_eq!(last_bytes(&define(&mut machines, &site, "a", &["n"], &[]).unwrap()), [6]);
        assert!(define(&mut machines, &site, "b", &["n"], &[3]).unwrap_err().contains("in use"));
        site.refresh(&layout, [Ipv4Addr::new(10, 9, 0, 6).into()].into_iter()).unwrap();
        assert_eq!(last_bytes(&define(&mut machines, &site, "a", &["n"], &[]).unwrap()), [6]);
        site.floating.insert(Ipv4Addr::new(10, 9, 0, 5));
        assert_eq!(last_bytes(&define(&mut machines, &site, "b", &["n"], &[]).unwrap()), [7]);
    }

    #[test]
    fn a_chosen_address_must_be_free_and_in_a_pool() {
        let (site, mut machines) = (Site::default(), Machines::default());
        for _ in 0..2 {
            let cards = define(&mut machines, &site, "a", &["site", "n", "n"], &[6]).unwrap();
            assert_eq!(last_bytes(&cards[1..]), [6, 3]);
        }
        assert_eq!(machines.user_of([10, 9, 0, 6].into()), Some("a"));
        for (cards, chosen, said) in [
            (&["n"][..], &[6][..], "in use"),
            (&["n"], &[2], "in use"),
            (&["n", "n"], &[4, 4], "in use"),
            (&["n"], &[8], "outside the pool"),
            (&["n"], &[4, 5], "no card"),
            (&["site"], &[4], "no card"),
        ] {
            let error = define(&mut machines, &site, "b", cards, chosen).unwrap_err();
            assert!(error.contains(said), "{chosen:?}: {error}");
        }
    }

    #[test]
    fn a_dhcp_card_gets_its_mac_address_again() {
        let macs = |cluster: &str, name| {
            let mut site = Site::default();
            cluster.clone_into(&mut site.cluster);
            let cards = define(&mut Machines::default(), &site, name, &["site", "site"], &[]).unwrap();
            assert!(cards.iter().all(|card| card.ip().is_none()));
            cards.iter().map(Card::mac).collect::<Vec<_>>()
        };
        assert_eq!(macs("one", "a"), macs("one", "a"));
        let all = [macs("one", "a"), macs("one", "b"), macs("two", "a")].concat();
        assert_eq!(BTreeSet::from_iter(all).len(), 6);
    }
}
