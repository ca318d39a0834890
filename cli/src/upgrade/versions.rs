//! Finds the protocol version of each process, and names processes and versions.

use anyhow::{Result, bail};
use futures_util::future::join_all;
use wire::meta::{ClusterReply, ClusterRequest, Process, ProcessVersion, UpgradeRequest, Versions};
use wire::net::{CallError, Service};
use wire::status::Status;
use wire::version::{Added, release_of};

use crate::connect::connection::Admin;
use crate::term::show::plain;

/// The versions of the cluster and of its processes.
pub async fn fetch(admin: &Admin) -> Result<Versions> {
    request(admin, UpgradeRequest::Status).await
}

/// Sends a request to the leader. A leader of 0.2.0 does nothing, and this asks the servers for their versions instead.
pub async fn request(admin: &Admin, request: UpgradeRequest) -> Result<Versions> {
    match admin.cluster(ClusterRequest::Upgrade(Added(request))).await {
        Ok(ClusterReply::Versions(Added(versions))) => Ok(versions),
        Ok(other) => bail!("unexpected reply from the namespace: {other:?}"),
        Err(error) if error.downcast_ref().and_then(CallError::status) == Some(Status::Malformed) => {
            ask_servers(admin).await
        }
        Err(error) => Err(error),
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

/// A process in words, such as `brick 3 on disk1`.
pub fn name(process: &Process) -> String {
    match process {
        Process::Namespace { endpoint, leads: true, .. } => format!("namespace server {endpoint} (leader)"),
        Process::Namespace { endpoint, .. } => format!("namespace server {endpoint}"),
        Process::Brick { id, host, alive: true } => format!("brick {id} on {}", plain(host)),
        Process::Brick { id, host, .. } => format!("brick {id} on {} (down)", plain(host)),
        Process::Mount { session, host, path } => {
            format!("mount {} on {} (session {session})", plain(path), plain(host))
        }
    }
}

/// A protocol version with its release, such as `0.2.0, protocol 3`.
pub fn describe(version: Option<u16>) -> String {
    match version.map(|version| (version, release_of(version))) {
        Some((version, Some(release))) => format!("{release}, protocol {version}"),
        Some((version, None)) => format!("protocol {version}"),
        None => "unknown".to_owned(),
    }
}
