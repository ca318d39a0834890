//! Real taps, bridges and filters. Each test has its own network namespace, and writes a guest's frames itself.
#![allow(clippy::unwrap_used)]

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::thread::UnshareFlags;
use tempfile::TempDir;

use super::tap::{self, Link, Tap};
use super::{bridge, index_of, nat};
use crate::card::Card;
use crate::state::{Member, Overlay};

type Mac = [u8; 6];
type Ip = [u8; 4];

/// The header that precedes each frame on a tap.
const VIRTIO_HEADER: [u8; 10] = [0; 10];
const BROADCAST: Mac = [0xff; 6];
const ROUTER: Mac = [2, 0, 0, 0, 0, 1];
const BRIDGE: &str = "by-br4201";
const ANN: Ip = [10, 201, 0, 2];
const ANNS_TAP: &str = "by-t0ac90002";
const BOB: Ip = [10, 201, 0, 3];
const HOST: Ip = [10, 201, 255, 254];
const OUTSIDE: Ip = [192, 0, 2, 7];

fn sh(script: &str) -> String {
    let output =
        Command::new("sh").args(["-ec", script]).env("PATH", crate::qemu::search_path()).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Moves this thread and the programs that it starts to an empty host. Returns that host's local directory.
#[allow(unsafe_code)]
fn new_host() -> TempDir {
    // SAFETY: the thread goes on sharing its descriptors.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }.unwrap();
    sh("mount --make-rprivate /; mount -t sysfs none /sys");
    // With these settings a bridge drops malformed packets itself, and would hide a fault of the filters.
    sh("for file in /proc/sys/net/bridge/bridge-nf-call-*; do [ ! -e $file ] || echo 0 >$file; done");
    tempfile::tempdir().unwrap()
}

/// A card on the isolated network `lab`.
fn card(address: Ip) -> Card {
    let settings = plan::config::testing::parse(&[]).unwrap();
    Card { network: settings.machines.network("lab").unwrap().clone(), address: address.into() }
}

fn join_lab(local: &TempDir, host_access: bool) {
    let members =
        [("h".to_owned(), Member { endpoint: None, address: Some(HOST.into()), is_gateway: false })].into();
    let mut overlay = Overlay { network: card(ANN).network, members };
    overlay.network.host_access = host_access;
    bridge::apply(local.path(), "h", &[(4201, overlay)].into()).unwrap();
}

/// A port of the bridge without a filter.
fn uplink() -> File {
    let file = tap::open_device("uplink").unwrap();
    sh(&format!("ip link set uplink master {BRIDGE} up"));
    file
}

fn mac([a, b, c, d]: Ip) -> Mac {
    [0x02, 0xb7, a, b, c, d]
}

fn mac_of(device: &str) -> Mac {
    let text = std::fs::read_to_string(format!("/sys/class/net/{device}/address")).unwrap();
    std::array::from_fn(|at| u8::from_str_radix(&text[3 * at..][..2], 16).unwrap())
}

fn frame(to: Mac, from: Mac, kind: u16, payload: &[u8]) -> Vec<u8> {
    [&to[..], &from, &kind.to_be_bytes(), payload].concat()
}

fn arp(from: Mac, sender: Mac, address: Ip) -> Vec<u8> {
    frame(
        BROADCAST,
        from,
        0x0806,
        &[&[0, 1, 8, 0, 6, 4, 0, 1][..], &sender, &address, &[0; 6], &HOST].concat(),
    )
}

fn packet(from: Ip, to: Ip, protocol: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
    let length = 20 + u8::try_from(payload.len()).unwrap();
    let mut header =
        [&[0x45, 0, 0, length, 0, 0][..], &fragment.to_be_bytes(), &[64, protocol, 0, 0], &from, &to]
            .concat();
    let sum: u32 = header.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum();
    header[10..12].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    [&header, payload].concat()
}

fn udp(to_mac: Mac, from_mac: Mac, from: Ip, to: Ip) -> Vec<u8> {
    frame(to_mac, from_mac, 0x0800, &packet(from, to, 17, 0, &[0, 9, 0, 9, 0, 8, 0, 0]))
}

fn send(mut tap: &File, frame: &[u8]) {
    tap.write_all(&[&VIRTIO_HEADER, frame].concat()).unwrap();
}

/// The frames that wait on a tap. The kernel forwards a frame before the write to a tap returns.
fn received(mut tap: &File) -> Vec<Vec<u8>> {
    let (mut frames, mut buffer) = (Vec::new(), [0; 2048]);
    while rustix::event::poll(&mut [PollFd::new(&tap, PollFlags::IN)], Some(&Timespec::default())).unwrap()
        > 0
    {
        let length = tap.read(&mut buffer).unwrap();
        frames.push(buffer[VIRTIO_HEADER.len()..length].to_vec());
    }
    frames
}

fn passes(from: &File, to: &File, frame: &[u8]) -> bool {
    send(from, frame);
    received(to).iter().any(|arrived| arrived == frame)
}

/// The kernel enables a new port in the background.
fn eventually(holds: impl Fn() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn until_connected(tap: &File, address: Ip, uplink: &File) {
    eventually(|| passes(tap, uplink, &arp(mac(address), mac(address), address)));
    eventually(|| passes(uplink, tap, &udp(BROADCAST, ROUTER, OUTSIDE, address)));
}

/// Whether a frame gets into the host's IP layer.
fn reaches_host(from: &File, frame: &[u8]) -> bool {
    let count = || {
        let table = std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap();
        let mut lines = table.lines().map(str::split_whitespace);
        let mut columns = lines.next().unwrap().zip(lines.next().unwrap());
        columns.find(|(name, _)| *name == "InReceives").unwrap().1.to_owned()
    };
    let before = count();
    send(from, frame);
    count() != before
}

#[test]
fn the_filters_outlast_a_flush_of_nftables() {
    let local = new_host();
    join_lab(&local, false);
    let ([ann, bob], uplink) = ([ANN, BOB].map(|ip| Tap::new(&card(ip), local.path()).unwrap()), uplink());
    sh("nft flush ruleset");
    until_connected(&ann.file, ANN, &uplink);
    until_connected(&bob.file, BOB, &uplink);

    let own = udp(BROADCAST, mac(ANN), ANN, BOB);
    for (what, frame, is_allowed) in [
        ("its own addresses", own.clone(), true),
        ("RARP", frame(BROADCAST, mac(ANN), 0x8035, &[0; 46]), true),
        ("another IP address", udp(BROADCAST, mac(ANN), BOB, HOST), false),
        ("another guest's MAC address", udp(BROADCAST, mac(BOB), ANN, HOST), false),
        ("another prefix", udp(BROADCAST, [2, 0xb6, 10, 201, 0, 2], ANN, HOST), false),
        ("ARP for another IP address", arp(mac(ANN), mac(ANN), BOB), false),
        ("ARP for another MAC address", arp(mac(ANN), mac(BOB), ANN), false),
        ("IPv6", frame(BROADCAST, mac(ANN), 0x86dd, &[0; 46]), false),
        ("a frame that ends within the address", own[..29].to_vec(), false),
    ] {
        assert_eq!(passes(&ann.file, &uplink, &frame), is_allowed, "{what}");
    }
    assert!(!passes(&ann.file, &bob.file, &own));
    assert!(!passes(&ann.file, &bob.file, &arp(mac(ANN), mac(ANN), ANN)));
    for (from, is_allowed) in
        [([10, 201, 0, 1], true), (ANN, false), ([10, 201, 191, 255], false), ([10, 201, 192, 0], true)]
    {
        assert_eq!(passes(&uplink, &bob.file, &udp(mac(BOB), ROUTER, from, BOB)), is_allowed, "{from:?}");
    }
    assert!(!reaches_host(&ann.file, &udp(mac_of(BRIDGE), mac(ANN), ANN, HOST)));
}

#[test]
fn an_open_network_checks_only_the_mac_address() {
    let local = new_host();
    join_lab(&local, false);
    let open = |address| {
        let mut card = card(address);
        (card.network.isolated, card.network.check_addresses) = (false, false);
        Tap::new(&card, local.path()).unwrap()
    };
    let (ann, bob) = (open(ANN), open(BOB));
    eventually(|| passes(&ann.file, &bob.file, &udp(BROADCAST, mac(ANN), OUTSIDE, BOB)));
    assert!(!passes(&ann.file, &bob.file, &udp(BROADCAST, ROUTER, ANN, BOB)));
}

#[test]
fn only_answers_reach_a_host_without_host_access() {
    let local = new_host();
    join_lab(&local, false);
    let ann = Tap::new(&card(ANN), local.path()).unwrap();
    let ip = |to, protocol, fragment, payload: &[u8]| {
        frame(mac_of(BRIDGE), mac(ANN), 0x0800, &packet(ANN, to, protocol, fragment, payload))
    };
    let tcp = |to, fragment, flags| ip(to, 6, fragment, &[&[0; 12][..], &[0x50, flags], &[0; 6]].concat());
    let (syn, rst, ack, more_fragments) = (0x02, 0x04, 0x10, 0x2000);
    eventually(|| reaches_host(&ann.file, &tcp(HOST, 0, syn | ack)));
    let mut with_options = tcp(HOST, 0, ack);
    with_options[14] += 1;
    for (what, frame, is_allowed) in [
        ("data", tcp(HOST, 0x4000, ack), true),
        ("a reset", tcp(HOST, 0, rst), true),
        ("an echo reply", ip(HOST, 1, 0, &[0; 8]), true),
        ("its second fragment", ip(HOST, 1, 1, &[8; 8]), true),
        ("unreachable", ip(HOST, 1, 0, &[3; 8]), true),
        ("a new connection", tcp(HOST, 0, syn), false),
        ("a fragment of TCP", tcp(HOST, more_fragments, ack), false),
        ("IP options", with_options, false),
        ("an echo request", ip(HOST, 1, more_fragments, &[8; 8]), false),
        ("UDP", udp(mac_of(BRIDGE), mac(ANN), ANN, HOST), false),
        ("UDP to a link-local group", udp([1, 0x80, 0xc2, 0, 0, 0xe], mac(ANN), ANN, HOST), false),
        ("another network", tcp(OUTSIDE, 0, ack), false),
    ] {
        assert_eq!(reaches_host(&ann.file, &frame), is_allowed, "{what}");
    }
    join_lab(&local, true);
    assert!(reaches_host(&ann.file, &tcp(HOST, 0, syn)));
}

#[test]
fn a_host_reaches_its_guests_and_routes_to_them_only_with_host_access() {
    let local = new_host();
    join_lab(&local, false);
    let (ann, outside) = (Tap::new(&card(ANN), local.path()).unwrap(), tap::open_device("outside").unwrap());
    sh(
        "ip address add 192.0.2.1/24 dev outside; ip link set outside up; echo 1 >/proc/sys/net/ipv4/ip_forward",
    );
    let has_arrived_from = |source: Ip| {
        received(&ann.file)
            .iter()
            .any(|frame| frame[12..14] == [8, 0] && frame[23] == 17 && frame[26..30] == source)
    };
    let socket = UdpSocket::bind((Ipv4Addr::from(HOST), 0)).unwrap();
    eventually(|| {
        send(&ann.file, &arp(mac(ANN), mac(ANN), ANN));
        socket.send_to(b"", (Ipv4Addr::from(ANN), 9)).unwrap();
        has_arrived_from(HOST)
    });
    let is_routed = || {
        send(&outside, &udp(mac_of("outside"), ROUTER, OUTSIDE, ANN));
        has_arrived_from(OUTSIDE)
    };
    assert!(!is_routed());
    join_lab(&local, true);
    assert!(is_routed());
}

#[test]
fn a_kept_descriptor_ends_with_the_run() {
    let local = new_host();
    join_lab(&local, false);
    let tap = Tap::new(&card(ANN), local.path()).unwrap();
    let mut kept = tap.file.try_clone().unwrap();
    drop(tap);
    assert_eq!(index_of(ANNS_TAP), None);
    let _next = Tap::new(&card(ANN), local.path()).unwrap();
    assert!(kept.write(&[0; 70]).is_err());
}

#[test]
fn the_tap_of_a_killed_supervisor_is_filtered_until_it_is_deleted() {
    let local = new_host();
    join_lab(&local, false);
    let uplink = uplink();
    // As after SIGKILL: the record is unlocked, no destructor runs, and a descriptor stays open.
    let abandon = |tap: Tap| {
        let (record, kept) = (local.path().join("taps").join(ANNS_TAP), tap.file.try_clone().unwrap());
        files::disk::publish(&record, &std::fs::read(&record).unwrap(), 0o600).unwrap();
        std::mem::forget(tap);
        kept
    };
    let mut kept = abandon(Tap::new(&card(ANN), local.path()).unwrap());
    until_connected(&kept, ANN, &uplink);
    assert!(!passes(&kept, &uplink, &udp(BROADCAST, mac(ANN), BOB, HOST)));

    let next = Tap::new(&card(ANN), local.path()).unwrap();
    assert!(kept.write(&[0; 70]).is_err());
    assert!(Tap::new(&card(ANN), local.path()).is_err(), "the tap of a live supervisor was taken");
    tap::sweep(local.path()).unwrap();
    until_connected(&next.file, ANN, &uplink);

    abandon(next);
    tap::sweep(local.path()).unwrap();
    assert_eq!(index_of(ANNS_TAP), None);
}

#[test]
fn a_tap_leaves_the_bridge_as_it_is() {
    let (local, _port) = (new_host(), tap::open_device("port").unwrap());
    sh("ip link add empty up type bridge; ip link add jumbo up type bridge
        ip link set port address fe:ff:ff:ff:ff:ff mtu 9000 master jumbo up");
    for bridge in ["empty", "jumbo"] {
        let (mut card, before) = (card(ANN), Link::read(bridge).unwrap());
        (card.network.vxlan, card.network.bridge) = (None, Some(bridge.into()));
        let tap = Tap::new(&card, local.path()).unwrap();
        assert_eq!(Link::read(bridge).unwrap(), before);
        drop(tap);
        assert_eq!(Link::read(bridge).unwrap(), before);

        sh(&format!("ip neighbour add 192.0.2.7 lladdr 02:00:00:00:00:07 dev {bridge}"));
        let _next = Tap::new(&card, local.path()).unwrap();
        assert!(sh(&format!("ip neighbour show dev {bridge}")).contains("192.0.2.7"));
    }
}

const GATEWAY: Ip = [10, 201, 0, 1];
const GATEWAY_MAC: Mac = [2, 0xb9, 10, 201, 0, 1];
const UPLINK: Ip = [192, 0, 2, 1];
const OTHER_HOST: Ip = [192, 0, 2, 2];

/// A guest on `lab` with NAT, and the host's card to a router.
struct Behind {
    ann: Tap,
    local: TempDir,
    outside: File,
}

impl Behind {
    fn new() -> Behind {
        let (local, mut card) = (new_host(), card(ANN));
        // These settings are the hardest for a gateway.
        sh("for file in /proc/sys/net/bridge/bridge-nf-call-iptables /proc/sys/net/ipv4/conf/all/rp_filter; do
              [ ! -e $file ] || echo 1 >$file
            done; echo 0 >/proc/sys/net/ipv4/ip_forward");
        let outside = tap::open_device("outside").unwrap();
        sh("ip address add 192.0.2.1/24 dev outside; ip link set outside up; ip route add default via 192.0.2.7
            for last in 2 7; do ip neighbour add 192.0.2.$last lladdr 02:00:00:00:00:01 dev outside; done");
        (card.network.nat, card.network.gateway) = (true, Some(GATEWAY.into()));
        let member = |endpoint: Ip, address: Option<Ip>| Member {
            endpoint: Some(endpoint.into()),
            address: address.map(Into::into),
            is_gateway: true,
        };
        let members =
            [("h".to_owned(), member(UPLINK, Some(HOST))), ("i".to_owned(), member(OTHER_HOST, None))];
        let overlay = Overlay { network: card.network.clone(), members: members.into() };
        bridge::apply(local.path(), "h", &[(4201, overlay)].into()).unwrap();
        let behind = Behind { ann: Tap::new(&card, local.path()).unwrap(), local, outside };
        eventually(|| behind.gets_out(OUTSIDE, 9) && behind.gets_in(OUTSIDE, UPLINK));
        behind
    }

    fn send(&self, to: Ip, port: u16) {
        let ports = [&[0, 9][..], &port.to_be_bytes(), &[0, 8, 0, 0]].concat();
        send(&self.ann.file, &arp(mac(ANN), mac(ANN), ANN));
        send(&self.ann.file, &frame(GATEWAY_MAC, mac(ANN), 0x0800, &packet(ANN, to, 17, 0, &ports)));
    }

    /// Whether a datagram leaves the host with the host's address.
    fn gets_out(&self, to: Ip, port: u16) -> bool {
        self.send(to, port);
        // The tunnel's packets leave on the same card, and are longer.
        received(&self.outside)
            .iter()
            .any(|frame| frame.len() == 42 && frame[26..34] == [UPLINK, to].concat())
    }

    fn gets_in(&self, from: Ip, to: Ip) -> bool {
        send(&self.outside, &udp(mac_of("outside"), ROUTER, from, to));
        received(&self.ann.file)
            .iter()
            .any(|frame| frame[12..14] == [8, 0] && frame[26..34] == [from, ANN].concat())
    }
}

#[test]
fn a_guest_gets_out_and_not_to_the_hosts() {
    let behind = Behind::new();
    for (what, to, port, is_allowed) in [
        ("beyond the router", [198, 51, 100, 1], 80, true),
        ("another host", OTHER_HOST, 22, false),
        ("its name server", OTHER_HOST, 53, true),
        ("VXLAN", OUTSIDE, 4789, false),
        ("a link-local address", [169, 254, 7, 7], 80, false),
    ] {
        assert_eq!(behind.gets_out(to, port), is_allowed, "{what}");
    }
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 4000)).unwrap();
    socket.set_nonblocking(true).unwrap();
    [UPLINK, GATEWAY, HOST, [255; 4]].into_iter().for_each(|to| behind.send(to, 4000));
    assert!(socket.recv(&mut [0; 8]).is_err(), "the guest has reached its host");
    assert!(!behind.gets_in([198, 51, 100, 2], ANN), "the outside has opened a connection");

    // Only the local gateway answers for its address, and the tunnel does not carry that answer.
    let mut request = arp(mac(ANN), mac(ANN), ANN);
    request[38..42].copy_from_slice(&GATEWAY);
    send(&behind.ann.file, &request);
    let answers =
        received(&behind.ann.file).into_iter().filter(|frame| frame[12..14] == [8, 6] && frame[21] == 2);
    assert_eq!(answers.map(|frame| frame[22..28].to_vec()).collect::<Vec<_>>(), [GATEWAY_MAC]);

    bridge::leave(behind.local.path(), "h").unwrap();
    assert_eq!((sh("nft list tables"), index_of("by-gw4201")), (String::new(), None));
}

#[test]
fn a_flush_of_nftables_closes_the_gateway() {
    let behind = Behind::new();
    sh("nft flush ruleset");
    assert!(!behind.gets_in(OUTSIDE, UPLINK) && !behind.gets_in(OUTSIDE, ANN));
    sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    let settings = "/proc/sys/net/ipv4/conf/by-[bg][rw]*";
    sh(&format!("for dir in {settings}; do echo 1 >$dir/rp_filter; echo 0 >$dir/arp_ignore; done"));
    nat::repair(behind.local.path(), "h").unwrap();
    sh(&format!("! grep 0 {settings}/arp_ignore"));
    eventually(|| behind.gets_out(OUTSIDE, 9) && behind.gets_in(OUTSIDE, UPLINK));
}

#[test]
fn a_dhcp_guest_may_ask_for_an_address_and_may_not_offer_one() {
    let (local, mut card) = (new_host(), card(ANN));
    sh(&format!("ip link add {BRIDGE} up type bridge"));
    (card.network.vxlan, card.network.bridge) = (None, Some(BRIDGE.into()));
    (card.network.isolated, card.network.dhcp) = (false, true);
    let (ann, uplink) = (Tap::new(&card, local.path()).unwrap(), uplink());
    until_connected(&ann.file, ANN, &uplink);
    let dhcp = |from: Ip, ports: [u8; 2]| {
        frame(
            BROADCAST,
            mac(ANN),
            0x0800,
            &packet(from, [255; 4], 17, 0, &[0, ports[0], 0, ports[1], 0, 8, 0, 0]),
        )
    };
    for (what, frame, is_allowed) in [
        ("a request", dhcp([0; 4], [68, 67]), true),
        ("ARP for its lease", arp(mac(ANN), mac(ANN), OUTSIDE), true),
        ("an offer", dhcp(OUTSIDE, [67, 68]), false),
        ("an offer from another port", dhcp(OUTSIDE, [99, 68]), false),
        ("another MAC address", udp(BROADCAST, ROUTER, OUTSIDE, HOST), false),
        ("IPv6", frame(BROADCAST, mac(ANN), 0x86dd, &[0; 46]), false),
    ] {
        assert_eq!(passes(&ann.file, &uplink, &frame), is_allowed, "{what}");
    }
}
