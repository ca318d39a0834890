//! Machines of a test: network namespaces that are joined by a bridge.
//!
//! ```text
//!   byw-PID-N          the "world": a bridge, and nothing else
//!     br0 ── v1 ══ eth0  byh-PID-N-1   10.77.0.1
//!         ── v2 ══ eth0  byh-PID-N-2   10.77.0.2   ...
//! ```
//!
//! Nothing of it is seen by the rest of the machine: each test has a world of its own, so
//! addresses don't collide. Files are shared by all hosts; only the network is apart. A link (`══`) is a veth pair, or a
//! [`ModelLink`] with delay and loss.
//!
//! 1. A world ends with its test, by panic too; what a test that was killed left behind is swept by
//!    the next one (`slow::setup::bootstrap::a_world_leaves_nothing`).

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::hardware::{Hardware, Impairment, ModelLink};
use crate::kernel;
use crate::run::{Run, need};

const LIMIT: Duration = Duration::from_secs(20);
/// Largest packet that TCP hands to a device unless it is told otherwise, in KiB.
pub const USUAL_PACKET_KIB: u32 = 64;
const PREFIXES: [&str; 2] = ["byw-", "byh-"];

/// A bridge in a namespace of its own.
#[derive(Debug)]
pub struct World {
    name: String,
    hosts: u8,
    /// That of a new host's link, if the links are models.
    impairment: Option<Impairment>,
    loss_seed: u64,
    links: Vec<Arc<ModelLink>>,
}

/// A host in a world.
#[derive(Debug, Clone)]
pub struct Host {
    world: String,
    name: String,
    number: u8,
    link: Option<Arc<ModelLink>>,
}

fn ip(line: &str) -> Result<()> {
    Run::new("ip").args(line.split_whitespace()).limit(LIMIT).ok().map(drop)
}

fn tc(line: &str) -> Result<()> {
    Run::new("tc").args(line.split_whitespace()).limit(LIMIT).ok().map(drop)
}

/// Does some work in a thread that is in a network namespace.
fn inside<T: Send>(namespace: &str, work: impl FnOnce() -> io::Result<T> + Send) -> Result<T> {
    let enter_and_work = || -> io::Result<T> {
        let file = File::open(format!("/run/netns/{namespace}"))?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
        work()
    };
    let done = std::thread::scope(|scope| scope.spawn(enter_and_work).join());
    done.map_err(|_| anyhow!("a thread panicked"))?.with_context(|| format!("in the network {namespace}"))
}

/// Creates one end of a model link.
fn tap(namespace: &str, device: &str) -> Result<File> {
    let file = inside(namespace, || kernel::tap_device(device)).context("cannot create a tap device")?;
    ip(&format!("-n {namespace} link set {device} mtu {}", ModelLink::MTU))?;
    Ok(file)
}

/// Names of namespaces that tests have made.
fn namespaces() -> Vec<String> {
    let Ok(entries) = std::fs::read_dir("/run/netns") else { return Vec::new() };
    entries
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
        .collect()
}

/// Removes namespaces of tests that no longer live.
pub(crate) fn sweep() {
    for name in namespaces() {
        let owner = name.split('-').nth(1).and_then(|pid| pid.parse::<u32>().ok());
        if owner.is_none_or(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            // Another test may be sweeping the same one: losing that race is fine.
            let _ = ip(&format!("netns delete {name}"));
        }
    }
}

impl World {
    /// An empty world. Needs root.
    pub fn new() -> Result<World> {
        World::on(Hardware::default())
    }

    /// An empty world whose hosts get the links of this hardware.
    pub fn on(hardware: Hardware) -> Result<World> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        need(&[("ip", "iproute2"), ("tc", "iproute2"), ("nsenter", "util-linux")])?;
        sweep();
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let world = World {
            name: format!("byw-{}-{number}", std::process::id()),
            hosts: 0,
            impairment: hardware.impairment(),
            loss_seed: hardware.loss_seed,
            links: Vec::new(),
        };
        let name = &world.name;
        ip(&format!("netns add {name}"))?;
        ip(&format!("-n {name} link add br0 type bridge"))?;
        ip(&format!("-n {name} link set br0 up"))?;
        Ok(world)
    }

    /// One more host.
    pub fn host(&mut self) -> Result<Host> {
        ensure!(self.hosts < 200, "too many hosts");
        self.hosts += 1;
        let number = self.hosts;
        let mut host = Host {
            world: self.name.clone(),
            name: format!("{}-{number}", self.name.replacen("byw-", "byh-", 1)),
            number,
            link: None,
        };
        let (world, name, address) = (&host.world, &host.name, host.address());
        ip(&format!("netns add {name}"))?;
        if let Some(impairment) = self.impairment {
            let ends = [tap(world, &format!("v{number}"))?, tap(name, "eth0")?];
            let link = Arc::new(ModelLink::join(ends, impairment, self.loss_seed ^ u64::from(number))?);
            self.links.push(link.clone());
            host.link = Some(link);
        } else {
            ip(&format!("link add v{number} netns {world} type veth peer name eth0 netns {name}"))?;
        }
        ip(&format!("-n {world} link set v{number} master br0 up"))?;
        ip(&format!("-n {name} addr add {address}/24 dev eth0"))?;
        ip(&format!("-n {name} link set eth0 up"))?;
        ip(&format!("-n {name} link set lo up"))?;
        Ok(host)
    }

    /// Impairs the links of all hosts, including later ones. They must be model links.
    pub fn impair_links(&mut self, impairment: Impairment) -> Result<()> {
        *self.impairment.as_mut().context("the hosts have no model links")? = impairment;
        self.links.iter().for_each(|link| link.impair(impairment));
        Ok(())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let own = self.name.trim_start_matches("byw-").to_owned();
        for name in namespaces() {
            let rest = name.split_once('-').map_or("", |(_, rest)| rest);
            if (rest == own || rest.starts_with(&format!("{own}-")))
                && let Err(error) = ip(&format!("netns delete {name}"))
            {
                eprintln!("cannot remove {name}: {error:#}");
            }
        }
    }
}

/// See [`Host::healer`].
#[derive(Debug)]
pub struct Errand(Child);

impl Errand {
    /// Does it.
    pub fn go(mut self) -> Result<()> {
        let mut go = self.0.stdin.take().context("no way to tell it")?;
        go.write_all(b"go\n").context("cannot tell it")?;
        drop(go);
        let status = self.0.wait()?;
        ensure!(status.success(), "cannot cut off or reconnect a host: {status}");
        Ok(())
    }
}

impl Drop for Errand {
    fn drop(&mut self) {
        // Without a word it ends by itself.
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

impl Host {
    /// Its address.
    pub fn address(&self) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, 77, 0, self.number))
    }

    /// What it is called.
    pub fn label(&self) -> String {
        format!("host{}", self.number)
    }

    /// What to put before a command so that it runs on this host.
    pub fn enter(&self) -> Vec<OsString> {
        vec!["nsenter".into(), format!("--net=/run/netns/{}", self.name).into(), "--".into()]
    }

    /// A command on this host.
    pub fn run(&self, program: impl AsRef<std::ffi::OsStr>) -> Run {
        let enter = self.enter();
        Run::new(&enter[0]).args(&enter[1..]).arg(program)
    }

    /// Does some work in a thread on this host. A socket that it opens stays on the host.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> Result<T> {
        inside(&self.name, work)
    }

    /// Its link, which must be a model link.
    pub fn link(&self) -> Result<&ModelLink> {
        self.link.as_deref().with_context(|| format!("{} has no model link", self.label()))
    }

    /// The ids of the processes that run on this host.
    pub fn pids(&self) -> Result<Vec<u32>> {
        let listing = Run::new("ip").args(["netns", "pids", &self.name]).limit(LIMIT).ok()?.text();
        listing.lines().map(|pid| Ok(pid.parse()?)).collect()
    }

    /// Cuts it off: the cable is pulled at the switch, so the host itself sees nothing but silence.
    pub fn cut(&self) -> Result<()> {
        ip(&format!("-n {} link set v{} nomaster", self.world, self.number))
            .with_context(|| format!("cannot cut off {}", self.label()))
    }

    /// Lets nothing pass between this host and another one, in silence; both reach all others.
    pub fn part_from(&self, other: &Host) -> Result<()> {
        let (table, address) = (self.table_against(other), other.address());
        let rules = format!(
            "table ip {table} {{
                chain in {{ type filter hook input priority 0; ip saddr {address} drop; }}
                chain out {{ type filter hook output priority 0; ip daddr {address} drop; }}
            }}"
        );
        need(&[("nft", "nftables")])?;
        self.run("nft").arg(rules).limit(LIMIT).ok().map(drop)
    }

    /// Ends what [`Host::part_from`] began.
    pub fn meet(&self, other: &Host) -> Result<()> {
        let table = self.table_against(other);
        self.run("nft").args(["delete", "table", "ip", &table]).limit(LIMIT).ok().map(drop)
    }

    /// Lets nothing out of this host, which goes on receiving.
    pub fn mute(&self) -> Result<()> {
        self.drop_what_goes("")
    }

    /// Lets nothing out to a port of other hosts, as a firewall does that only serves.
    pub fn keep_from(&self, port: u16) -> Result<()> {
        self.drop_what_goes(&format!("tcp dport {port}"))
    }

    /// Lets only small packets out, as a switch does that knows nothing of the host's jumbo frames.
    pub fn mute_large(&self) -> Result<()> {
        self.drop_what_goes("meta length gt 1400")
    }

    fn drop_what_goes(&self, what: &str) -> Result<()> {
        let rules = format!(
            "table ip mute {{
                chain out {{ type filter hook output priority 0; {what} drop; }}
            }}"
        );
        need(&[("nft", "nftables")])?;
        self.run("nft").arg(rules).limit(LIMIT).ok().map(drop)
    }

    /// Ends what [`Host::mute`], [`Host::mute_large`] or [`Host::keep_from`] began.
    pub fn unmute(&self) -> Result<()> {
        self.run("nft").args(["delete", "table", "ip", "mute"]).limit(LIMIT).ok().map(drop)
    }

    /// Lets nothing in to a port of this host, in silence, as a firewall does that was set up by somebody who did not know of it.
    pub fn close(&self, port: u16) -> Result<()> {
        self.drop_what_comes(port, "")
    }

    /// The same for what comes from one host.
    pub fn close_to(&self, port: u16, from: &Host) -> Result<()> {
        self.drop_what_comes(port, &format!("ip saddr {}", from.address()))
    }

    fn drop_what_comes(&self, port: u16, from: &str) -> Result<()> {
        let rules = format!(
            "table ip closed{port} {{
                chain in {{ type filter hook input priority 0; {from} tcp dport {port} drop; }}
            }}"
        );
        need(&[("nft", "nftables")])?;
        self.run("nft").arg(rules).limit(LIMIT).ok().map(drop)
    }

    /// Ends what [`Host::close`] or [`Host::close_to`] began.
    pub fn open(&self, port: u16) -> Result<()> {
        self.run("nft").args(["delete", "table", "ip", &format!("closed{port}")]).limit(LIMIT).ok().map(drop)
    }

    fn table_against(&self, other: &Host) -> String {
        format!("apart{}", other.number)
    }

    /// Puts the cable back.
    pub fn heal(&self) -> Result<()> {
        ip(&format!("-n {} link set v{} master br0", self.world, self.number))
            .with_context(|| format!("cannot reconnect {}", self.label()))
    }

    /// Who will put the cable back when told to: for a caller that has files open on a mount that is cut off, since a process that
    /// it starts closes its copies of them first, and that waits.
    pub fn healer(&self) -> Result<Errand> {
        self.errand(&format!("ip -n {} link set v{} master br0", self.world, self.number))
    }

    /// The same for pulling it out: where several are cut off one after the other.
    pub fn cutter(&self) -> Result<Errand> {
        self.errand(&format!("ip -n {} link set v{} nomaster", self.world, self.number))
    }

    /// The same for ending what [`Host::mute`] began.
    pub fn unmuter(&self) -> Result<Errand> {
        self.errand(&format!("nsenter --net=/run/netns/{} -- nft delete table ip mute", self.name))
    }

    fn errand(&self, what: &str) -> Result<Errand> {
        let script = format!("echo ready && read go && {what}");
        let mut child = Command::new("sh");
        child.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut errand = Errand(child.spawn().context("cannot start a shell")?);
        // Only now has it closed its copies of the caller's files.
        let mut ready = [0; 6];
        errand.0.stdout.as_mut().context("no way to hear it")?.read_exact(&mut ready)?;
        Ok(errand)
    }

    /// Both ends of its link: in which namespace, and which device.
    fn ends(&self) -> [(&str, String); 2] {
        [(&self.world, format!("v{}", self.number)), (&self.name, "eth0".to_owned())]
    }

    /// Limits what it can send and receive, in Mbit/s each.
    pub fn limit(&self, mbit: u32) -> Result<()> {
        let how = format!("tbf rate {mbit}mbit burst {}kb latency 50ms", 2 * USUAL_PACKET_KIB);
        self.ends().iter().try_for_each(|(namespace, device)| {
            tc(&format!("-n {namespace} qdisc replace dev {device} root {how}"))
        })
    }

    /// Takes the limit away.
    pub fn unlimit(&self) -> Result<()> {
        self.ends()
            .iter()
            .try_for_each(|(namespace, device)| tc(&format!("-n {namespace} qdisc delete dev {device} root")))
    }
}
