//! The steps that take this host's bricks and its namespace server out of the cluster.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use files::units::size;
use namespace::bricks::replicated::desired_state::obstacle_to_drain;
use wire::id::{BrickId, NodeId};
use wire::map::BrickInfo;
use wire::meta::{ClusterStatus, ServerInfo, SessionStatus};
use wire::net::Credential;

use crate::admin::bricks;
use crate::connect::connection::{self, Admin};
use crate::setup::present::Present;
use crate::setup::step::{Step, shell_line};

/// The cluster's status, and this host's parts of it.
pub struct Storage {
    status: ClusterStatus,
    bricks: Vec<BrickId>,
    server: Option<ServerInfo>,
    /// The names under which the cluster can know this host's mounts.
    names: Vec<String>,
}

impl Storage {
    pub fn new(status: ClusterStatus, present: &Present, own: &[Credential]) -> Storage {
        let address = present.address();
        // The address finds a brick whose disk is dead.
        let is_own = |brick: &&BrickInfo| {
            own.iter().any(|own| own.identity().node == brick.node)
                || brick.endpoint.address().is_some_and(|at| Some(at.ip()) == address)
        };
        let id = present.namespace.as_ref().and_then(|identity| identity.number().ok());
        Storage {
            bricks: status.map.bricks.values().filter(is_own).map(|brick| brick.id).collect(),
            server: status.servers.iter().find(|server| Some(server.id) == id).copied(),
            names: present
                .former_name()
                .map(str::to_owned)
                .into_iter()
                .chain([files::names::hostname()])
                .collect(),
            status,
        }
    }

    /// Whether a credential is valid, and no other host uses it. A clone that has not run `join` uses those of its original.
    pub fn may_revoke(&self, node: NodeId) -> bool {
        let is_other = |session: &SessionStatus| {
            session.is_alive && *session.credential == Some(node) && !self.names.contains(&session.host)
        };
        !self.status.map.revoked.contains(&node) && !self.status.sessions.iter().any(is_other)
    }

    /// # Errors
    /// The cluster cannot do without this host, or the steps need a credential that the host lacks.
    pub fn steps(&self, admin: Option<&str>) -> Result<Vec<Step>> {
        let successor = self.server.map(|server| self.successor(server)).transpose()?;
        self.ensure_data_can_move()?;
        let numbers: Vec<String> = self.bricks.iter().map(BrickId::to_string).collect();
        let mut commands: Vec<Vec<&str>> = Vec::new();
        // All drains begin first, so that no data moves from one brick of this host to another.
        commands.extend(numbers.iter().map(|brick| vec!["brickyard", "brick", "drain", brick]));
        commands.extend(numbers.iter().map(|brick| vec!["brickyard", "brick", "drain", brick, "--wait"]));
        commands.extend(numbers.iter().map(|brick| vec!["brickyard", "brick", "remove", brick]));
        let Some(admin) = admin else {
            ensure!(
                self.server.is_none(),
                "run `brickyard credential new-admin /srv/brickyard/namespace/admin.cred` first"
            );
            ensure!(
                commands.is_empty(),
                "this host has no administrator's credential to remove its bricks: give --cred FILE, or run `{}` on a \
                 server first",
                commands.iter().map(shell_line).collect::<Vec<_>>().join(" && ")
            );
            return Ok(Vec::new());
        };
        let as_admin = |words: &[&str]| Step::command([words, &["--cred", admin]].concat());
        let mut steps: Vec<Step> = commands.iter().map(|words| as_admin(words)).collect();
        if let Some((server, successor)) = self.server.zip(successor) {
            let file = admin.to_owned();
            let follows = move || {
                let credential = connection::credential(file.as_ref())?;
                let status = connection::runtime()?
                    .block_on(async { Admin::new(&credential, None)?.status().await })?;
                Ok(!status.servers.iter().any(|now| now.id == server.id && now.leads))
            };
            steps.push(
                as_admin(&["brickyard", "namespace", "lead", &format!("{:016x}", successor.id)])
                    .unless(follows),
            );
            let remove = as_admin(&["brickyard", "namespace", "remove", &format!("{:016x}", server.id)]);
            let note = match self.status.servers.iter().filter(|server| server.votes).count() {
                3 => "; the other two both have to run until a third has joined",
                _ => "",
            };
            steps.push(remove.says(format!("namespace server: removed{note}")));
        }
        Ok(steps)
    }

    /// A server that can lead when `own` is gone.
    fn successor(&self, own: ServerInfo) -> Result<ServerInfo> {
        let servers = &self.status.servers;
        let others = servers.iter().copied().filter(|server| server.votes && server.id != own.id);
        let (unwell, well): (Vec<_>, Vec<_>) =
            others.partition(|server| health::servers::is_unhealthy(servers, server));
        match well.first() {
            Some(successor) if well.len() > unwell.len() => Ok(*successor),
            None if unwell.is_empty() => bail!(
                "this host has the last namespace server, which stores the names of all files: let another server join \
                 first, with a token from `brickyard token host`; or give up the cluster with `brickyard leave --force`"
            ),
            _ => bail!(
                "the other namespace servers would have no quorum: `brickyard namespace list` shows which to start first, \
                 or to remove with `brickyard namespace remove`"
            ),
        }
    }

    /// Applies the namespace's rules for a drain, and estimates whether the other bricks have the space.
    fn ensure_data_can_move(&self) -> Result<()> {
        let ClusterStatus { map, desired, bricks: reports, .. } = &self.status;
        let mut desired = desired.clone();
        desired.draining.extend(&self.bricks);
        let mut targets = BTreeSet::new();
        let mut sources = BTreeSet::new();
        for &brick in &self.bricks {
            if let Some(why) = obstacle_to_drain(map, &desired, brick) {
                bail!(
                    "the data needs this host: {}; a server can `brickyard join` with --disk, and `brickyard pool set \
                     POOL --copies N` keeps fewer copies",
                    bricks::rejection(brick, &why).trim_end_matches(", or give --force")
                );
            }
            for chain in map.chains_of(brick) {
                let stays = |other: &&BrickInfo| other.alive && !desired.draining.contains(&other.id);
                let others = map.bricks_for(chain.id.pool()).filter(stays).map(|other| other.id);
                targets.extend(others.filter(|other| chain.with_all().all(|holder| holder != *other)));
                sources.insert(brick);
            }
        }
        let of = |set: BTreeSet<BrickId>| {
            reports.iter().filter(move |(id, _)| set.contains(id)).map(|(_, report)| report)
        };
        let needed: u64 =
            of(sources).map(|report| report.total_bytes.saturating_sub(report.free_bytes)).sum();
        let free: u64 = of(targets).map(|report| report.free_bytes).sum();
        ensure!(
            needed <= free,
            "this host stores {}, and the running bricks that can take it have {} free: start or add a brick, or free \
             some space",
            size(needed),
            size(free)
        );
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::{BootId, ChainEpoch, ChainId, ClusterId, StoreId};
    use wire::map::{Chain, ClusterMap, Replica, ReplicaState};
    use wire::meta::{BrickReport, Downtime};

    use super::*;

    /// The first of three servers. Each brick stores 60 bytes and has 70 free. One chain is on the first two.
    fn first_of_three() -> Storage {
        let mut status = ClusterStatus::of(ClusterMap::new(ClusterId([1; 16]), 2));
        status.bricks.clear();
        for number in 0..3 {
            let id = BrickId(number);
            let endpoint = format!("tls://10.0.0.{number}:7000").parse().unwrap();
            let brick = BrickInfo {
                id,
                store: StoreId([1; 16]),
                node: NodeId([1; 16]),
                host: format!("host{number}"),
                endpoint,
                boot: BootId(1),
                alive: true,
            };
            status.map.bricks.insert(id, brick);
            status
                .bricks
                .push((id, BrickReport { total_bytes: 130, free_bytes: 70, ..BrickReport::default() }));
            status.servers.push(ServerInfo {
                id: number.into(),
                endpoint,
                votes: true,
                leads: number == 0,
                last_log_index: None,
                down: None,
                disk: None.into(),
            });
        }
        let members = [0, 1].map(|brick| Replica { brick: BrickId(brick), state: ReplicaState::Serving });
        let chain = Chain { id: ChainId(0), epoch: ChainEpoch(1), members: members.into() };
        status.map.chains.insert(chain.id, chain);
        Storage { names: Vec::new(), bricks: vec![BrickId(0)], server: Some(status.servers[0]), status }
    }

    #[test]
    fn host_leaves_only_if_the_others_suffice() {
        let refusal = |change: fn(&mut ClusterStatus)| {
            let mut storage = first_of_three();
            change(&mut storage.status);
            storage.steps(Some("admin.cred")).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(refusal(|_| {}), "");
        assert!(refusal(|status| status.bricks[2].1.free_bytes = 59).contains("free some space"));
        let kill_brick =
            |status: &mut ClusterStatus| status.map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
        assert!(refusal(kill_brick).contains("start or add a brick"));
        assert!(
            refusal(|status| _ = status.map.bricks.remove(&BrickId(2))).contains("the data needs this host")
        );
        assert!(refusal(|status| status.servers.truncate(1)).contains("last namespace server"));
        let stop_server = |status: &mut ClusterStatus| {
            status.servers[1].down = Some(Downtime { ms: 5000, at_least: false })
        };
        assert!(refusal(stop_server).contains("no quorum"));
    }
}
