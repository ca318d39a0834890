//! The files that make an image one node's system. The installer writes them at every network boot.

use std::process::Command;

use anyhow::{Context, Result};

use super::Shared;
use super::protocol::{Content, DATA_LABEL, FSTAB, GRUB_CONFIG, SWAP_LABEL, SYSTEM_LABEL, Setting};
use crate::inventory::{Group, Node, Role};
use crate::{Site, TokenRole, hosts_file, program, records};

/// Where a node mounts its data partition.
const DATA: &str = "/srv/brickyard";
/// The directory on the data partition that `/var/lib/brickyard` leads to. The mount's credential outlives an image there.
pub const STATE: &str = "state";
const BRICK_UNIT: &str = "brickyard-brick@disk1.service";
const BRICK_PORT: u16 = 7100;
/// Where `brickyard install` has put the units of an image.
const UNITS: &str = "/usr/local/lib/systemd/system";

#[derive(Default)]
struct Settings(Vec<Setting>);

impl Settings {
    fn put(&mut self, path: &str, content: Content) {
        self.0.push(Setting { path: path.to_owned(), content });
    }

    fn file(&mut self, path: &str, text: String) {
        self.optional(path, Some(text), 0o644);
    }

    /// `None` removes the file, which an earlier role may have left.
    fn optional(&mut self, path: &str, text: Option<String>, mode: u32) {
        self.put(path, text.map_or(Content::Absent, |text| Content::File { text, mode }));
    }

    fn link(&mut self, path: &str, target: Option<String>) {
        self.put(path, target.map_or(Content::Absent, |target| Content::Link { target }));
    }
}

/// The options of both the network boot and the boot from disk.
pub fn kernel_options(group: &Group) -> String {
    // Most disks then exist when the installer starts. Their names can still differ from boot to boot.
    format!("scsi_mod.scan=sync {}", group.kernel_options.as_deref().unwrap_or("quiet"))
}

fn network(all: &mut Settings, shared: &Shared, node: &Node, nodes: &[Node]) -> Result<()> {
    let (subnet, mac) = (shared.subnet, &node.mac);
    all.file("etc/hostname", format!("{}\n", node.name));
    all.file("etc/hosts", hosts_file::merge("127.0.0.1 localhost\n::1 localhost\n", nodes));
    all.file("etc/resolv.conf", format!("nameserver {}\n", subnet.own.addr()));
    let gateway =
        if subnet.gateway == node.address { String::new() } else { format!("Gateway={}\n", subnet.gateway) };
    let address = subnet.address_of(node)?;
    all.file(
        "etc/systemd/network/10-brickyard.network",
        format!("[Match]\nMACAddress={mac}\n\n[Network]\nAddress={address}\n{gateway}"),
    );
    let link = format!("[Match]\nMACAddress={mac}\n\n[Link]\nNamePolicy=keep path\nWakeOnLan=magic\n");
    all.file("etc/systemd/network/10-brickyard.link", link);
    for (target, unit) in
        [("multi-user", "systemd-networkd"), ("network-online", "systemd-networkd-wait-online")]
    {
        let path = format!("etc/systemd/system/{target}.target.wants/{unit}.service");
        all.link(&path, Some(format!("/lib/systemd/system/{unit}.service")));
    }
    Ok(())
}

/// For chrony and nullmailer.
fn time_and_mail(all: &mut Settings, shared: &Shared, node: &Node, nodes: &[Node]) {
    let masters = || nodes.iter().filter(|other| other.role == Role::Master && other.name != node.name);
    let servers: String = masters().map(|master| format!("server {} iburst\n", master.address)).collect();
    // Masters that reach no time server agree on the clock of one of them.
    let serving = format!("allow {}\nlocal stratum 10 orphan\n", shared.subnet.own.trunc());
    all.file(
        "etc/chrony/conf.d/brickyard.conf",
        if node.role == Role::Master { servers + &serving } else { servers },
    );
    all.file("etc/mailname", format!("{}\n", node.name));
    all.file(
        "etc/nullmailer/remotes",
        masters().map(|master| format!("{} smtp\n", master.address)).collect(),
    );
}

/// The node's SSH host key, which is made at its first installation.
fn host_key(site: &Site, node: &Node) -> Result<String> {
    let path = site.host_key(&node.name);
    if !path.exists() {
        let dir = tempfile::tempdir()?;
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", &node.name, "-f"]).arg(dir.path().join("key"));
        program::run(&mut keygen).context("the boot server needs the package openssh-client")?;
        files::publish(&path, &std::fs::read(dir.path().join("key"))?, 0o600)?;
    }
    records::text(&path)
}

fn ssh(all: &mut Settings, site: &Site, node: &Node) -> Result<()> {
    all.optional("etc/ssh/ssh_host_ed25519_key", Some(host_key(site, node)?), 0o600);
    if let Some(keys) = files::saved::read_lossy(&site.authorized_keys())? {
        all.optional("root/.ssh/authorized_keys", Some(keys), 0o600);
    }
    Ok(())
}

fn fstab(node: &Node, join: &str) -> String {
    let mut options = format!(
        "_netdev,noatime,nosuid,nodev,nofail,tokenfile=/etc/brickyard/client.token,wait=86400,\
         x-systemd.mount-timeout=infinity,x-systemd.requires-mounts-for={DATA}"
    );
    options.push_str(&match node.role {
        Role::Compute => String::new(),
        Role::Disk => format!(",x-systemd.after={BRICK_UNIT}"),
        Role::Master => ",class=ha,x-systemd.after=brickyard-namespace.service".to_owned(),
    });
    format!(
        "LABEL={SYSTEM_LABEL} / ext4 defaults 0 1\nLABEL={DATA_LABEL} {DATA} ext4 noatime 0 2\n\
         LABEL={SWAP_LABEL} none swap nofail 0 0\n{join}:/ /mnt/brickyard brickyard {options} 0 0\n"
    )
}

/// The mount, the units, and the tokens with which they join.
fn roles(all: &mut Settings, shared: &Shared, node: &Node, group: &Group) -> Result<()> {
    let namespaces: Vec<_> = shared.storage.servers()?.namespaces.iter().map(ToString::to_string).collect();
    let (join, is_disk, is_master) =
        (namespaces.join(","), node.role == Role::Disk, node.role == Role::Master);
    all.file(FSTAB, fstab(node, &join));
    all.link("var/lib/brickyard", Some(format!("{DATA}/{STATE}")));
    all.optional("etc/brickyard/client.token", Some(shared.storage.token(TokenRole::Client)?), 0o600);
    let token = is_disk.then(|| shared.storage.token(TokenRole::Brick)).transpose()?;
    all.optional("etc/brickyard/brick.token", token, 0o600);

    let (address, domain) = (node.address, node.domain.as_ref().unwrap_or(&node.name));
    let mut brick = format!(
        "[Unit]\nRequiresMountsFor={DATA}\n\n[Service]\nExecStart=\nExecStart=/usr/local/bin/brickyard brick --dir {DATA}/disk1 \
         --listen {address}:{BRICK_PORT} --join {join} --host {domain} --token-file /etc/brickyard/brick.token\n"
    );
    // The program of an older image would reject an option that it does not know.
    brick.extend(group.disk_class.iter().map(|class| format!("Environment=BRICKYARD_DISK_CLASS={class}\n")));
    all.optional(&format!("etc/systemd/system/{BRICK_UNIT}.d/node.conf"), is_disk.then_some(brick), 0o644);
    let namespace = format!("[Unit]\nConditionPathExists={DATA}/namespace\n");
    all.optional(
        "etc/systemd/system/brickyard-namespace.service.d/node.conf",
        is_master.then_some(namespace),
        0o644,
    );
    let units = [
        ("brickyard-node.service", true),
        ("brickyard-agent.service", true),
        ("brickyard-master.service", is_master),
        ("brickyard-namespace.service", is_master),
        (BRICK_UNIT, is_disk),
    ];
    for (unit, is_enabled) in units {
        let target = format!("{UNITS}/{}", unit.replace("@disk1", "@"));
        all.link(&format!("etc/systemd/system/multi-user.target.wants/{unit}"), is_enabled.then_some(target));
    }
    Ok(())
}

/// All settings of a node. Each call makes new join tokens.
pub(super) fn of(shared: &Shared, node: &Node, group: &Group, nodes: &[Node]) -> Result<Vec<Setting>> {
    let mut all = Settings::default();
    network(&mut all, shared, node, nodes)?;
    time_and_mail(&mut all, shared, node, nodes);
    ssh(&mut all, &shared.site, node)?;
    roles(&mut all, shared, node, group)?;
    let options = kernel_options(group);
    all.file(GRUB_CONFIG, format!("linux $prefix/kernel {options}\ninitrd $prefix/initrd\nboot\n"));
    Ok(all.0)
}
