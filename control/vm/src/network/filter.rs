//! The packet filters of taps and bridges, as classic BPF programs for `tc`.
//!
//! A filter is a part of its device. It needs no process, it ends only with the device, and no change of the host's
//! firewall affects it (`the_filters_outlast_a_flush_of_nftables`).

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use nix::libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_LEN, BPF_RET, BPF_W,
    SKF_AD_MARK, SKF_AD_OFF,
};
use plan::config::networks::Network;

use crate::card::{Card, MAC_PREFIX};

const IPV4: u32 = 0x0800;
const ARP: u32 = 0x0806;
/// QEMU announces a guest by RARP after a migration.
const RARP: u32 = 0x8035;
const ICMP: u32 = 1;
const TCP: u32 = 6;
const UDP: u32 = 17;
const DHCP_SERVER: u32 = 67;
const DHCP_CLIENT: u32 = 68;
/// The bit of a packet's mark by which nftables lets an answer through to a guest behind NAT.
pub(super) const ANSWER_MARK: u32 = 1 << 23;
/// Offsets from here on name facts about a packet, and not its bytes.
const ANCILLARY: u32 = SKF_AD_OFF.cast_unsigned();

const MARKED_AS_ANSWER: Field = Field::new(ANCILLARY + SKF_AD_MARK.cast_unsigned(), 4).masked(ANSWER_MARK);
const DESTINATION_MAC_HEAD: Field = Field::new(0, 4);
const DESTINATION_MAC_TAIL: Field = Field::new(4, 2);
const SOURCE_MAC_PREFIX: Field = Field::new(6, 2);
const SOURCE_MAC_REST: Field = Field::new(8, 4);
const ETHER_TYPE: Field = Field::new(12, 2);
const ARP_ADDRESS_LENGTHS: Field = Field::new(18, 2);
const ARP_SENDER_MAC_PREFIX: Field = Field::new(22, 2);
const ARP_SENDER_MAC_REST: Field = Field::new(24, 4);
const ARP_SENDER_IP: Field = Field::new(28, 4);
const IP_HEADER_WORDS: Field = Field::new(14, 1).masked(0x0f);
const IP_FRAGMENT_OFFSET: Field = Field::new(20, 2).masked(0x1fff);
/// The offset and the flag "more fragments". A whole packet has neither.
const IP_FRAGMENTATION: Field = Field::new(20, 2).masked(0x3fff);
const IP_PROTOCOL: Field = Field::new(23, 1);
const IP_SOURCE: Field = Field::new(26, 4);
const IP_DESTINATION: Field = Field::new(30, 4);
// These offsets hold for an IP header without options.
const ICMP_TYPE: Field = Field::new(34, 1);
const SOURCE_PORT: Field = Field::new(34, 2);
const DESTINATION_PORT: Field = Field::new(36, 2);
const TCP_SYN: Field = Field::new(47, 1).masked(0x02);
const TCP_ACK: Field = Field::new(47, 1).masked(0x10);

/// Bits at a fixed offset of an Ethernet frame.
#[derive(Clone, Copy)]
struct Field {
    offset: u32,
    bytes: u32,
    mask: u32,
}

impl Field {
    const fn new(offset: u32, bytes: u32) -> Field {
        Field { offset, bytes, mask: u32::MAX }
    }

    const fn masked(self, mask: u32) -> Field {
        Field { mask, ..self }
    }

    fn within(self, range: RangeInclusive<u32>) -> Match {
        Match { field: self, first: *range.start(), last: *range.end() }
    }

    fn is(self, value: u32) -> Match {
        self.within(value..=value)
    }

    fn is_not_zero(self) -> Match {
        self.within(1..=self.mask)
    }
}

#[derive(Clone, Copy)]
struct Match {
    field: Field,
    first: u32,
    last: u32,
}

#[derive(Clone, Copy)]
#[repr(u32)]
enum Verdict {
    /// `TC_ACT_UNSPEC`, so that an administrator's filters on the same device still see the frame.
    Accept = u32::MAX,
    /// `TC_ACT_SHOT`.
    Drop = 2,
}

use Verdict::{Accept, Drop};

/// The first rule whose matches all hold decides. A frame that none decides is dropped.
type Rules = Vec<(Vec<Match>, Verdict)>;

fn accept_all() -> Rules {
    vec![(Vec::new(), Accept)]
}

/// Drops UDP packets with one of these ports, and those whose IP options could hide a port.
fn drop_udp(ports: &[Match]) -> Rules {
    let udp = |matches: &[Match]| ([&[ETHER_TYPE.is(IPV4), IP_PROTOCOL.is(UDP)], matches].concat(), Drop);
    let with_port = ports.iter().map(|port| udp(&[IP_FRAGMENT_OFFSET.is(0), *port]));
    with_port.chain([udp(&[IP_HEADER_WORDS.within(6..=15)])]).collect()
}

/// The script for `tc` that keeps a guest to its own addresses, and on an isolated network from all other guests.
pub(super) fn of_tap(device: &str, card: &Card) -> String {
    let (prefix, address) = (u32::from(MAC_PREFIX), card.address.to_bits());
    let accept = |matches: &[Match]| {
        ([&[SOURCE_MAC_PREFIX.is(prefix), SOURCE_MAC_REST.is(address)], matches].concat(), Accept)
    };
    // A bridge hands frames for 01:80:c2:00:00:0x to the host on the port itself, past the bridge's filter.
    let mut from_guest =
        vec![(vec![DESTINATION_MAC_HEAD.is(0x0180_c200), DESTINATION_MAC_TAIL.within(0..=0xf)], Drop)];
    if card.network.check_addresses {
        // With DHCP the guest's address is unknown. It must not answer the other machines' requests for one.
        let own = card.ip().map_or(0..=u32::MAX, |_| address..=address);
        if card.network.dhcp {
            from_guest.extend(drop_udp(&[SOURCE_PORT.is(DHCP_SERVER), DESTINATION_PORT.is(DHCP_CLIENT)]));
        }
        from_guest.extend([
            accept(&[ETHER_TYPE.is(IPV4), IP_SOURCE.within(own.clone())]),
            accept(&[
                ETHER_TYPE.is(ARP),
                ARP_ADDRESS_LENGTHS.is(0x0604),
                ARP_SENDER_MAC_PREFIX.is(prefix),
                ARP_SENDER_MAC_REST.is(address),
                ARP_SENDER_IP.within(own),
            ]),
            accept(&[ETHER_TYPE.is(RARP)]),
        ]);
    } else {
        from_guest.push(accept(&[]));
    }
    if !card.network.isolated {
        return script(device, &from_guest, &accept_all());
    }
    let pool = card.network.pool();
    let isolation = vec![
        (vec![SOURCE_MAC_PREFIX.is(prefix)], Drop),
        // A router may send a guest's packet back into the network.
        (vec![ETHER_TYPE.is(IPV4), IP_SOURCE.within(pool.start().to_bits()..=pool.end().to_bits())], Drop),
        (Vec::new(), Accept),
    ];
    script(device, &from_guest, &isolation)
}

/// The script for `tc` that lets the host reach the guests from its address `own`. Without `host_access` it keeps the
/// guests from the host and from its other networks.
///
/// The rules need no connection tracking, which would slow the host's storage traffic.
pub(super) fn of_bridge(device: &str, own: Option<Ipv4Addr>, network: &Network) -> String {
    if network.host_access {
        return script(device, &accept_all(), &accept_all());
    }
    let Some(own) = own.map(Ipv4Addr::to_bits) else { return script(device, &Rules::new(), &Rules::new()) };
    let arp = (vec![ETHER_TYPE.is(ARP)], Accept);
    let answer = |protocol: u32, matches: &[Match]| {
        let header =
            [ETHER_TYPE.is(IPV4), IP_DESTINATION.is(own), IP_HEADER_WORDS.is(5), IP_PROTOCOL.is(protocol)];
        ([&header, matches].concat(), Accept)
    };
    let to_host = vec![
        arp.clone(),
        // Fragments could hide the flags.
        answer(TCP, &[IP_FRAGMENTATION.is(0), TCP_ACK.is_not_zero()]),
        answer(TCP, &[IP_FRAGMENTATION.is(0), TCP_SYN.is(0)]),
        // An echo reply, "destination unreachable", and the later fragments of either.
        answer(ICMP, &[ICMP_TYPE.is(0)]),
        answer(ICMP, &[ICMP_TYPE.is(3)]),
        answer(ICMP, &[IP_FRAGMENT_OFFSET.is_not_zero()]),
    ];
    let mut to_guest = vec![arp, (vec![ETHER_TYPE.is(IPV4), IP_SOURCE.is(own)], Accept)];
    to_guest.extend(network.nat.then(|| (vec![ETHER_TYPE.is(IPV4), MARKED_AS_ANSWER.is_not_zero()], Accept)));
    script(device, &to_host, &to_guest)
}

/// The script for `tc` that lets a gateway take the guests' packets for other networks, and a ping. It sends only ARP.
pub(super) fn of_gateway(device: &str, address: Ipv4Addr, network: &Network) -> String {
    let subnet = network.subnet.network().to_bits()..=network.subnet.broadcast().to_bits();
    let (ip, arp) = (ETHER_TYPE.is(IPV4), (vec![ETHER_TYPE.is(ARP)], Accept));
    // A VXLAN packet would carry a frame past the filter of the guest's tap.
    let mut from_guests = drop_udp(&[DESTINATION_PORT.is(super::bridge::PORT.into())]);
    from_guests.extend([
        arp.clone(),
        (vec![ip, IP_DESTINATION.is(address.to_bits()), IP_PROTOCOL.is(ICMP)], Accept),
        (vec![ip, IP_DESTINATION.within(subnet.clone())], Drop),
        // Multicast and broadcast.
        (vec![ip, IP_DESTINATION.within(0xe000_0000..=u32::MAX)], Drop),
        (vec![ip, IP_HEADER_WORDS.is(5), IP_SOURCE.within(subnet)], Accept),
    ]);
    script(device, &from_guests, &vec![arp])
}

/// The kernel replaces each direction's filter in one step.
fn script(device: &str, ingress: &Rules, egress: &Rules) -> String {
    let filters = [("ingress", ingress), ("egress", egress)].map(|(direction, rules)| {
        let code = compile(rules);
        format!(
            "filter replace dev {device} {direction} pref 1 handle 1 bpf direct-action bytecode \"{code}\"\n"
        )
    });
    format!("qdisc replace dev {device} clsact\n{}", filters.concat())
}

/// The number of instructions, and then each as its operation, its jumps if true and if false, and its operand.
fn compile(rules: &Rules) -> String {
    /// The instructions for one match.
    const STEP: usize = 4;
    let mut code = Vec::new();
    for (matches, verdict) in rules {
        // A load past the end of the frame would end the program with 0, which accepts the frame.
        let in_frame = matches.iter().map(|each| each.field).filter(|field| field.offset < ANCILLARY);
        let length = in_frame.map(|field| field.offset + field.bytes).max().unwrap_or(0);
        let mut to_next_rule = STEP * matches.len() + 1;
        code.extend([(BPF_LD | BPF_W | BPF_LEN, 0, 0, 0), (BPF_JMP | BPF_JGE, 0, to_next_rule, length)]);
        for Match { field, first, last } in matches {
            to_next_rule -= STEP;
            let size = match field.bytes {
                1 => BPF_B,
                2 => BPF_H,
                _ => BPF_W,
            };
            code.extend::<[_; STEP]>([
                (BPF_LD | size | BPF_ABS, 0, 0, field.offset),
                (BPF_ALU | BPF_AND, 0, 0, field.mask),
                (BPF_JMP | BPF_JGE, 0, to_next_rule + 1, *first),
                (BPF_JMP | BPF_JGT, to_next_rule, 0, *last),
            ]);
        }
        code.push((BPF_RET, 0, 0, *verdict as u32));
    }
    code.push((BPF_RET, 0, 0, Drop as u32));
    let text = code.iter().map(|(operation, yes, no, operand)| format!(",{operation} {yes} {no} {operand}"));
    format!("{}{}", code.len(), text.collect::<String>())
}
