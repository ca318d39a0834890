//! Decides what becomes of each data disk of a host, and makes the steps for it.
//!
//! 1. All bricks of a host have its address and one failure domain, wherever their disks were before.
//! 2. An empty disk takes the place of a dead brick of this host, unless that brick has the only copy of some data.
//! 3. The files of a brick that the cluster has removed are set aside only if its disk is given with `--disk`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use store::dir::Identity;
use wire::id::BrickId;
use wire::map::BrickInfo;
use wire::meta::ClusterStatus;
use wire::net::Endpoint;

use super::disk::Disk;
use super::fstab::{self, Line};
use super::leave::files;
use super::present::{Present, TOKEN_FILE};
use super::step::{self, Step};
use super::{firewall, units};
use crate::admin::status;
use crate::connect::address::list;
use crate::connect::quorum;
use crate::dirs::brick_dir::{BrickDir, Server};

/// The port of the brick server of `disk1`. Further disks get the following ones.
const FIRST_PORT: u16 = 7100;

/// What a disk needs before its brick can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// Its saved addresses or its failure domain are outdated.
    Update,
    Credential,
    NewBrick {
        replaces: Option<BrickId>,
    },
    /// The cluster has removed or replaced its brick.
    Clearing {
        replaces: Option<BrickId>,
    },
}

/// A data disk, and the server that it is to have.
pub struct Brick {
    pub name: String,
    dir: PathBuf,
    /// The brick on it.
    holds: Option<Identity>,
    /// `None` if it is only there from an earlier run.
    given: Option<Disk>,
    pub server: Server,
    need: Need,
}

/// The data disks of a host.
#[derive(Default)]
pub struct Bricks {
    pub all: Vec<Brick>,
    /// The lines of dead disks whose bricks the cluster has removed.
    obsolete: Vec<Line>,
    /// What has happened to the disks since the last run.
    pub findings: Vec<String>,
    pub warnings: Vec<String>,
}

pub fn address_of(brick: &BrickInfo) -> Option<IpAddr> {
    brick.endpoint.address().map(|listen| listen.ip())
}

/// The host's name, unless the administrator has given its bricks a larger failure domain.
fn domain(present: &Present) -> String {
    let name = ::files::names::hostname();
    let mut own = present.bricks.iter().filter(|brick| Some(brick.server.listen.ip()) == present.address());
    let chosen =
        own.find(|brick| brick.server.host != name && Some(&*brick.server.host) != present.former_name());
    chosen.map_or(name, |brick| brick.server.host.clone())
}

/// Whether the cluster has removed a brick, or given its number to another disk. A new disk has the number before the map
/// shows that.
fn is_gone(status: &ClusterStatus, brick: Identity, is_revoked: bool) -> bool {
    let has_successor = |known: &BrickInfo| {
        known.store != brick.store
            && (is_revoked || known.alive && !status.awaiting_heartbeat.contains(&known.id))
    };
    status::is_removed(status, brick.brick)
        || status.rollback.is_none() && status.map.bricks.get(&brick.brick).is_some_and(has_successor)
}

fn need(
    dir: &BrickDir,
    holds: Option<Identity>,
    wanted: &Server,
    status: Option<&ClusterStatus>,
) -> Result<Need> {
    let credential = dir.credential()?;
    let known = status.zip(holds).and_then(|(status, holds)| status.map.bricks.get(&holds.brick));
    let is_mounted = dir.brick.is_some();
    // The credential of a disk that is not mounted yet is known only from the map.
    let of_map = known.filter(|known| !is_mounted && holds.is_some_and(|holds| holds.store == known.store));
    let node = credential.as_ref().map(|own| own.identity().node).or(of_map.map(|known| known.node));
    let is_revoked = status.zip(node).is_some_and(|(status, node)| status.map.revoked.contains(&node));
    let leader =
        status.and_then(|status| quorum::voters(&status.servers).first().copied()).map(Endpoint::Tls);
    let knows_leader = credential.zip(leader).is_none_or(|(own, leader)| own.namespaces().contains(&leader));
    Ok(match holds {
        None if is_revoked => Need::Clearing { replaces: None },
        None => Need::NewBrick { replaces: None },
        Some(holds)
            if status.is_some_and(|status| {
                is_gone(status, holds, is_revoked || node.is_none() && !is_mounted)
            }) =>
        {
            Need::Clearing { replaces: None }
        }
        Some(_) if is_revoked || node.is_none() => Need::Credential,
        Some(_) if dir.server()?.as_ref() != Some(wanted) || !knows_leader => Need::Update,
        Some(_) => Need::Nothing,
    })
}

impl Bricks {
    /// Without a status, it takes each disk for what it seems.
    pub fn plan(
        disks: &[Disk],
        present: &Present,
        address: IpAddr,
        status: Option<&ClusterStatus>,
    ) -> Result<Bricks> {
        let host = domain(present);
        let earlier = present.bricks.iter().filter(|brick| disks.iter().all(|disk| disk.name != brick.name));
        let earlier = earlier.filter(|brick| brick.dir.brick.is_some());
        let earlier = earlier.map(|brick| (brick.name.clone(), brick.dir.dir.clone(), brick.dir.brick, None));
        let given =
            disks.iter().map(|disk| (disk.name.clone(), disk.dir.clone(), disk.brick, Some(disk.clone())));
        let mut bricks = Bricks::default();
        for (name, dir, holds, given) in earlier.chain(given) {
            let saved =
                present.bricks.iter().find(|brick| brick.name == name).map(|brick| brick.server.listen);
            let listed =
                status.zip(holds).and_then(|(status, holds)| status.map.endpoint_of(holds.brick)?.address());
            let port = bricks.free_port(&name, saved.or(listed), present)?;
            let server = Server { listen: SocketAddr::new(address, port), host: host.clone() };
            let is_mounted = present.bricks.iter().any(|brick| brick.name == name);
            let on_disk = BrickDir { dir: dir.clone(), brick: holds.filter(|_| is_mounted) };
            let need = need(&on_disk, holds, &server, status)?;
            bricks.all.push(Brick { name, dir, holds, given, server, need });
        }
        if let Some(status) = status {
            bricks.replace_dead(present, address, status);
            bricks.report(present, status);
        }
        Ok(bricks)
    }

    /// A brick keeps its port. A new `diskN` gets the Nth, or the next that no other brick of this host has.
    fn free_port(&self, name: &str, former: Option<SocketAddr>, present: &Present) -> Result<u16> {
        let number = name.strip_prefix("disk").and_then(|number| number.parse::<u8>().ok()).unwrap_or(1);
        let first = FIRST_PORT + u16::from(number.saturating_sub(1));
        let is_planned = |port: &u16| self.all.iter().any(|brick| brick.server.listen.port() == *port);
        let is_saved = |port: &u16| {
            present.bricks.iter().any(|brick| brick.name != name && brick.server.listen.port() == *port)
        };
        let own = former
            .map(|listen| listen.port())
            .filter(|port| present.bricks.iter().any(|brick| brick.name == name) || !is_saved(port));
        let mut ports = own.into_iter().chain((first..=u16::MAX).filter(|port| !is_saved(port)));
        ports.find(|port| !is_planned(port)).context("no port is left")
    }

    /// The bricks that the map has on this host, and that none of its disks holds.
    pub fn missing<'a>(
        &self,
        present: &Present,
        address: IpAddr,
        status: &'a ClusterStatus,
    ) -> Vec<&'a BrickInfo> {
        let name = ::files::names::hostname();
        let is_here = |brick: &&BrickInfo| {
            address_of(brick).is_some_and(|at| at == address || Some(at) == present.address() && !brick.alive)
                || brick.host == name && !brick.alive
        };
        let usable = self.all.iter().filter(|brick| !matches!(brick.need, Need::Clearing { .. }));
        let held = BTreeSet::from_iter(usable.filter_map(|brick| Some(brick.holds?.brick)));
        status.map.bricks.values().filter(is_here).filter(|brick| !held.contains(&brick.id)).collect()
    }

    /// The addresses at which the map has the bricks that this host holds under its name.
    pub fn former_addresses(&self, status: &ClusterStatus) -> Vec<IpAddr> {
        let known = self.all.iter().filter_map(|brick| status.map.bricks.get(&brick.holds?.brick));
        known.filter(|known| known.host == ::files::names::hostname()).filter_map(address_of).collect()
    }

    /// Whether a disk is to get a new brick.
    pub fn has_new(&self) -> bool {
        self.all.iter().any(Brick::is_new)
    }

    pub fn needs_token(&self) -> bool {
        self.all.iter().any(|brick| brick.is_new() || brick.need == Need::Credential)
    }

    fn replace_dead(&mut self, present: &Present, address: IpAddr, status: &ClusterStatus) {
        let mut vacant = present.missing_disks.clone();
        vacant.retain(|line| self.all.iter().all(|brick| brick.dir != line.target));
        let unavailable = health::protection::unavailable(&status.map, |chain| chain.head().is_some());
        let missing = self.missing(present, address, status);
        for dead in missing.iter().filter(|brick| !brick.alive) {
            let id = dead.id;
            let is_needed = status.rollback.is_some()
                || status.map.chains_of(id).any(|chain| unavailable.contains(&chain.id));
            let port = dead.endpoint.address().map(|listen| listen.port());
            let port = port.filter(|port| self.all.iter().all(|brick| brick.server.listen.port() != *port));
            let empty = self.all.iter_mut().find(|brick| brick.is_new() && brick.replaces().is_none());
            match empty {
                _ if is_needed => self.warnings.push(format!(
                    "the disk of brick {id} is missing, and has the only copy of some data: attach it and run `brickyard \
                     join`, or give that data up with `brickyard brick remove {id} --force --lose-data`"
                )),
                None => self.warnings.push(format!(
                    "the disk of brick {id} is missing: attach it and run `brickyard join`, or replace it with \
                     `brickyard join --disk DEVICE --format`"
                )),
                Some(brick) => brick.replace(id, port, &mut vacant),
            }
        }
        if missing.is_empty() {
            self.obsolete = vacant;
        }
    }

    fn report(&mut self, present: &Present, status: &ClusterStatus) {
        for brick in &self.all {
            let place = brick.given.as_ref().map_or(&brick.dir, |disk| &disk.source).display();
            if let Some(id) = brick.replaces() {
                self.findings.push(format!("the disk of brick {id} is gone; {place} takes its place"));
            }
            let Some(id) = brick.holds.map(|holds| holds.brick) else { continue };
            let is_mounted = present.bricks.iter().any(|earlier| earlier.name == brick.name);
            match (brick.need, status.map.bricks.get(&id)) {
                (Need::Clearing { .. }, _) if brick.given.is_none() => self.warnings.push(format!(
                    "{place} has brick {id}, which the cluster has removed or replaced: give its disk with --disk to use it again"
                )),
                (Need::Clearing { .. }, _) => self.findings.push(format!("{place} has brick {id}, which the cluster has removed or replaced")),
                (_, Some(known)) if !is_mounted => self.findings.push(format!("{place} has brick {id} of {}, which keeps its data", known.host)),
                _ => {}
            }
        }
    }

    /// The bricks that will run.
    pub fn served(&self) -> impl Iterator<Item = &Brick> {
        self.all.iter().filter(|brick| brick.is_served())
    }

    pub fn steps(&self, servers: &[SocketAddr]) -> Vec<Step> {
        let mut steps = Vec::new();
        for line in &self.obsolete {
            let name = line.target.file_name().unwrap_or_default().to_string_lossy();
            steps.extend([units::disable(&units::brick(&name)), fstab::removal(line)]);
        }
        steps.extend(self.all.iter().flat_map(|brick| brick.steps(servers)));
        steps
    }
}

impl Brick {
    fn is_served(&self) -> bool {
        self.given.is_some() || !matches!(self.need, Need::Clearing { .. })
    }

    fn is_new(&self) -> bool {
        self.is_served() && matches!(self.need, Need::NewBrick { .. } | Need::Clearing { .. })
    }

    fn replaces(&self) -> Option<BrickId> {
        match self.need {
            Need::NewBrick { replaces } | Need::Clearing { replaces } => replaces,
            _ => None,
        }
    }

    /// Takes the number and the port of a dead brick, and the mount point of a dead disk.
    fn replace(&mut self, dead: BrickId, port: Option<u16>, vacant: &mut Vec<Line>) {
        if let Need::NewBrick { replaces } | Need::Clearing { replaces } = &mut self.need {
            *replaces = Some(dead);
        }
        self.server.listen.set_port(port.unwrap_or(self.server.listen.port()));
        if let Some(disk) = self.given.as_mut().filter(|disk| disk.is_unlisted && !vacant.is_empty()) {
            disk.take_over(&vacant.remove(0).target);
            self.name.clone_from(&disk.name);
            self.dir.clone_from(&disk.dir);
        }
    }

    fn steps(&self, servers: &[SocketAddr]) -> Vec<Step> {
        let unit = units::brick(&self.name);
        if !self.is_served() {
            return vec![units::disable(&unit)];
        }
        let may_run = !matches!(self.need, Need::Nothing | Need::NewBrick { replaces: None });
        let mut steps = Vec::from_iter(may_run.then(|| units::stop(&unit)));
        steps.extend(self.given.iter().flat_map(Disk::steps));
        let on_disk = BrickDir { dir: self.dir.clone(), brick: None };
        let dir = self.dir.display().to_string();
        let listen = self.server.listen;
        match self.need {
            Need::Credential => {
                steps.push(Step::command([PathBuf::from("rm"), "-f".into(), on_disk.credential_file()]))
            }
            Need::Clearing { .. } => {
                let shown = format!("mkdir {dir}/removed-brick-ID && mv {dir}/* {dir}/removed-brick-ID");
                steps.push(Step::call(shown, move || step::run(&files::move_brick(&on_disk)?, false)));
            }
            Need::Update => {
                let shown = format!(
                    "# add {} to the servers in {}",
                    list(servers),
                    on_disk.credential_file().display()
                );
                let servers = Vec::from_iter(servers.iter().copied().map(Endpoint::Tls));
                steps.push(Step::call(shown, move || on_disk.save_namespaces(&servers)));
            }
            Need::Nothing | Need::NewBrick { .. } => {}
        }
        if self.need != Need::Nothing {
            steps.push(self.add(servers));
        }
        steps.push(match self.given {
            Some(_) => firewall::enable_server(&unit, listen, self.dir.clone())
                .says(format!("brick server:     {listen}, in {dir}")),
            // The disk may be failing, and must not hold up the others.
            None => units::enable_with(&unit, &["--no-block"]),
        });
        steps
    }

    fn add(&self, servers: &[SocketAddr]) -> Step {
        let Server { listen, host } = &self.server;
        let mut options = vec![
            ("--dir", self.dir.display().to_string()),
            ("--listen", listen.to_string()),
            ("--host", host.clone()),
            ("--join", list(servers)),
        ];
        options.extend((self.need != Need::Update).then(|| ("--token-file", TOKEN_FILE.to_owned())));
        options.extend(self.replaces().map(|dead| ("--replace", dead.to_string())));
        let options = options.iter().flat_map(|(option, value)| [*option, value]);
        Step::command(["brickyard", "brick", "add"].into_iter().chain(options))
    }
}
