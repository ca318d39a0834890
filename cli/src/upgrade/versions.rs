//! Finds the protocol version of each process, and names processes and versions.

use anyhow::{Result, bail};
use futures_util::future::join_all;
use wire::meta::{ClusterReply, ClusterRequest, Process, ProcessVersion, UpgradeRequest, Versions};
use wire::net::{Endpoint, Service};
use wire::version::{Added, PROTOCOL_VERSION, release_of};

use crate::connect::connection::Admin;
use crate::term::show::plain;

/// The versions of the cluster and of its processes.
pub async fn fetch(admin: &Admin) -> Result<Versions> {
    let versions = request(admin, UpgradeRequest::Status).await?;
    // A leader sees no version above its own, so it takes the upgraded processes for old ones.
    if has_old_leader(&versions) { ask_servers(admin).await } else { Ok(versions) }
}

/// Whether the leader runs an older release than this program.
pub fn has_old_leader(versions: &Versions) -> bool {
    versions
        .blockers(PROTOCOL_VERSION)
        .any(|entry| matches!(entry.process, Process::Namespace { leads: true, .. }))
}

/// Sends a request to the leader.
pub async fn request(admin: &Admin, request: UpgradeRequest) -> Result<Versions> {
    match admin.cluster(ClusterRequest::Upgrade(Added(request))).await? {
        ClusterReply::Versions(Added(versions)) => Ok(versions),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Connects to each namespace server and brick. Mounts accept no connections, so their versions stay unknown.
async fn ask_servers(admin: &Admin) -> Result<Versions> {
    let status = admin.status().await?;
    let servers = match admin.cluster(ClusterRequest::Servers).await? {
        ClusterReply::Servers(servers) => servers,
        other => bail!("unexpected reply from the namespace: {other:?}"),
    };
    let with_version = async |process: Process| {
        let server = match &process {
            Process::Namespace { endpoint, .. } => Some((endpoint, Service::Namespace)),
            Process::Brick { id, alive: true, .. } => status.map.endpoint_of(*id).zip(Some(Service::Brick)),
            Process::Brick { .. } | Process::Mount { .. } => None,
        };
        let version = match server {
            // The listing shows a server that does not answer as unknown.
            Some((endpoint, service)) => admin.net().common_version(endpoint, service).await.ok(),
            None => None,
        };
        ProcessVersion { process, version }
    };
    let processes = join_all(Process::all(&servers, &status.map, &status.sessions).map(with_version)).await;
    Ok(Versions { cluster: status.map.version(), processes })
}

/// A server's address. `None` if its port is 0, as with `brickyard up`, which takes a free port at each start.
pub fn address(endpoint: &Endpoint) -> Option<String> {
    endpoint.address().is_none_or(|address| address.port() != 0).then(|| endpoint.to_string())
}

/// A process in words, such as `brick 3 on disk1`.
pub fn name(process: &Process) -> String {
    match process {
        Process::Namespace { endpoint, leads, .. } => {
            let address = address(endpoint).map_or_else(String::new, |address| format!(" {address}"));
            format!("namespace server{address}{}", if *leads { " (leader)" } else { "" })
        }
        Process::Brick { id, host, alive: true } => format!("brick {id} on {}", plain(host)),
        Process::Brick { id, host, .. } => format!("brick {id} on {} (down)", plain(host)),
        Process::Mount { session, host, path } => {
            format!("mount {} on {} (session {session})", plain(path), plain(host))
        }
    }
}

/// A protocol version with its release, such as `0.4.0, protocol 5`.
pub fn describe(version: Option<u16>) -> String {
    match version.map(|version| (version, release_of(version))) {
        Some((version, Some(release))) => format!("{release}, protocol {version}"),
        Some((version, None)) => format!("protocol {version}"),
        None => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_with_port_0_is_omitted() {
        let shown = |port: u16| address(&Endpoint::Tls(([127, 0, 0, 1], port).into()));
        assert_eq!(shown(0), None);
        assert_eq!(shown(7000).as_deref(), Some("tls://127.0.0.1:7000"));
    }
}
