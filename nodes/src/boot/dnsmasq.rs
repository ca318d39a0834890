//! The dnsmasq process and its configuration.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};
use tempfile::TempDir;

use super::{Config, Subnet, protocol};
use crate::inventory::{NODES_MAX, Node, Role};
use crate::{hosts_file, records};

/// iPXE for BIOS firmware, and for UEFI on x86-64.
const LOADERS: [&str; 2] = ["undionly.kpxe", "snponly.efi"];
const START_LIMIT: Duration = Duration::from_secs(30);
const STOP_LIMIT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
const PID_FILE: &str = "pid";
/// dnsmasq's default of 1,000 remains for the administrator's own ranges.
const LEASES_MAX: usize = NODES_MAX + 1000;

fn configuration(interface: &str, subnet: Subnet, dir: &Path) -> String {
    let (dir, server, [bios, uefi]) = (dir.display(), subnet.server(), LOADERS);
    let (network, mask, script) = (subnet.own.network(), subnet.own.netmask(), protocol::SCRIPT);
    format!(
        "interface={interface}
except-interface=lo
bind-interfaces
pid-file={dir}/{PID_FILE}
log-facility=-
no-hosts
addn-hosts={dir}/hosts
domain-needed
bogus-priv
dhcp-range={network},static,{mask},12h
dhcp-hostsfile={dir}/dhcp-hosts
dhcp-optsfile={dir}/dhcp-options
dhcp-ignore=tag:!known
leasefile-ro
no-ping
enable-tftp
tftp-root={dir}/tftp
dhcp-userclass=set:ipxe,iPXE
dhcp-match=set:uefi,option:client-arch,7
dhcp-match=set:uefi,option:client-arch,9
dhcp-boot=tag:!ipxe,tag:!uefi,{bios}
dhcp-boot=tag:!ipxe,tag:uefi,{uefi}
dhcp-boot=tag:ipxe,http://{server}{script}
"
    )
}

/// The lines of `dhcp-hosts`. dnsmasq would take a name such as `static` for a keyword, so the names are only in `hosts`.
fn leases(subnet: Subnet, nodes: &[Node]) -> BTreeSet<String> {
    let served = nodes.iter().filter(|node| subnet.serves(node));
    served.map(|node| format!("{},{}\n", node.mac, node.address)).collect()
}

/// The files that dnsmasq reads again at SIGHUP, by their names.
fn tables(subnet: Subnet, nodes: &[Node]) -> [(&'static str, String); 3] {
    let leases = leases(subnet, nodes).into_iter();
    let masters: String = nodes
        .iter()
        .filter(|node| node.role == Role::Master)
        .map(|node| format!(",{}", node.address))
        .collect();
    let time = if masters.is_empty() { String::new() } else { format!("option:ntp-server{masters}\n") };
    let options =
        format!("option:router,{}\noption:dns-server,{}\n{time}", subnet.gateway, subnet.own.addr());
    [("hosts", hosts_file::lines(nodes)), ("dhcp-hosts", leases.collect()), ("dhcp-options", options)]
}

/// dnsmasq drops root, so its files must be world-readable.
fn open_to_all(dir: &Path) -> std::io::Result<()> {
    std::fs::set_permissions(dir, Permissions::from_mode(0o755))
}

/// Writes the tables, and returns whether one has changed.
fn write_tables(dir: &Path, subnet: Subnet, nodes: &[Node]) -> Result<bool> {
    let mut has_changed = false;
    for (name, text) in tables(subnet, nodes) {
        if records::read(&dir.join(name))?.as_deref() != Some(text.as_bytes()) {
            files::publish(&dir.join(name), text.as_bytes(), 0o644)?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

fn spawn(configs: &[PathBuf]) -> Result<Child> {
    let mut command = Command::new("dnsmasq");
    command.arg("--keep-in-foreground").stdin(Stdio::null()).env_remove("NOTIFY_SOCKET");
    // The administrator's file may repeat an option of the command line, but none of another file.
    command.arg(format!("--dhcp-lease-max={LEASES_MAX}"));
    for path in configs {
        command.arg("-C").arg(path);
    }
    command.spawn().context("cannot run dnsmasq: install the package dnsmasq-base")
}

/// A running dnsmasq. It is killed when this is dropped.
#[derive(Debug)]
pub struct Dnsmasq {
    child: Child,
    dir: TempDir,
    subnet: Subnet,
    configs: Vec<PathBuf>,
    /// The addresses that it may have leased, with their cards.
    leases: BTreeSet<String>,
}

impl Dnsmasq {
    pub fn start(config: &Config, subnet: Subnet, nodes: &[Node]) -> Result<Dnsmasq> {
        // Not in TMPDIR, which is cleaned while a server runs.
        let dir = tempfile::Builder::new()
            .prefix("brickyard-boot.")
            .tempdir_in("/run")
            .context("cannot write in /run")?;
        let (tftp, file) = (dir.path().join("tftp"), dir.path().join("dnsmasq.conf"));
        std::fs::create_dir(&tftp)
            .and_then(|()| open_to_all(&tftp))
            .and_then(|()| open_to_all(dir.path()))?;
        for name in LOADERS {
            let path = config.ipxe.join(name);
            let loader = records::read(&path)?
                .with_context(|| format!("{} is missing: install the package ipxe", path.display()))?;
            files::publish(&tftp.join(name), &loader, 0o644)?;
        }
        write_tables(dir.path(), subnet, nodes)?;
        files::publish(&file, configuration(&config.interface, subnet, dir.path()).as_bytes(), 0o644)?;
        let configs: Vec<_> = std::iter::once(file).chain(config.dnsmasq_config.clone()).collect();
        let mut dnsmasq =
            Dnsmasq { child: spawn(&configs)?, dir, subnet, configs, leases: leases(subnet, nodes) };
        dnsmasq.until_ready().map(|()| dnsmasq)
    }

    fn until_ready(&mut self) -> Result<()> {
        let begun = Instant::now();
        // It writes this file when it has its ports.
        while !self.dir.path().join(PID_FILE).exists() {
            self.check()?;
            ensure!(begun.elapsed() < START_LIMIT, "dnsmasq has not started");
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        rustix::process::kill_process(Pid::from_child(&self.child), signal).context("cannot signal dnsmasq")
    }

    fn restart(&mut self) -> Result<()> {
        // At SIGTERM it also ends its children, which hold its ports while they serve DNS over TCP.
        self.signal(Signal::TERM)?;
        let begun = Instant::now();
        while self.child.try_wait()?.is_none() {
            if begun.elapsed() > STOP_LIMIT {
                self.child.kill()?;
            }
            std::thread::sleep(POLL);
        }
        records::remove(&self.dir.path().join(PID_FILE))?;
        self.child = spawn(&self.configs)?;
        self.until_ready()
    }

    /// Fails if the process has ended.
    pub fn check(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("dnsmasq has ended with {status}; its own message is above"),
            None => Ok(()),
        }
    }

    /// dnsmasq withholds an address while another card has its lease, and keeps its leases at SIGHUP. So it is restarted
    /// when a card loses its address. The leases are only in its memory, and installed nodes do not use DHCP.
    pub fn update(&mut self, nodes: &[Node]) -> Result<()> {
        if !write_tables(self.dir.path(), self.subnet, nodes)? {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.leases, leases(self.subnet, nodes));
        if before.is_subset(&self.leases) { self.signal(Signal::HUP) } else { self.restart() }
    }
}

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            tracing::warn!(%error, "cannot stop dnsmasq");
        }
    }
}
