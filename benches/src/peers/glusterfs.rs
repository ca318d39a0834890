//! GlusterFS with one distributed, replicated volume and its default settings.

use std::path::PathBuf;

use anyhow::{Context, Result};
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::hosts::Process;
use brickyard_tests::run::need;
use brickyard_tests::{Run, wait};

use super::peer_cluster::{PeerCluster, READY_LIMIT, ServerHost};
use super::system::{CLIENTS, DISK_HOSTS, REPLICAS, System};

const GLUSTERD_PORT: u16 = 24007;
const PRIVATE_DIRS: &[&str] = &["/var/lib/glusterd", "/var/log/glusterfs", "/run"];
const VOLUME: &str = "bench";

/// A running GlusterFS cluster. Each server is a `glusterd`, which starts the brick of its host.
pub struct GlusterFs(PeerCluster);

impl GlusterFs {
    /// Starts the servers and the mounts.
    pub fn start(hardware: Hardware) -> Result<GlusterFs> {
        need(&[("glusterd", "glusterfs-server"), ("glusterfs", "glusterfs-client")])?;
        let mut cluster = PeerCluster::new(hardware)?;
        let mut servers = Vec::new();
        for number in 0..DISK_HOSTS {
            let server = cluster.add_disk_host(&format!("server{number}"), PRIVATE_DIRS)?;
            cluster.start_server(&server, "glusterd", vec!["--no-daemon".into()], GLUSTERD_PORT)?;
            servers.push(server);
        }
        form_pool(&servers)?;
        start_volume(&servers)?;
        for _ in 0..CLIENTS {
            cluster.add_client("glusterfs", |mountpoint| {
                vec![
                    "--no-daemon".into(),
                    format!("--volfile-server={}", servers[0].host.address()).into(),
                    format!("--volfile-id={VOLUME}").into(),
                    format!("--log-file={}.log", mountpoint.display()).into(),
                    mountpoint.into(),
                ]
            })?;
        }
        cluster.mount()?;
        Ok(GlusterFs(cluster))
    }
}

/// The `gluster` command on a server, without interactive questions.
fn gluster(server: &ServerHost, args: &[&str]) -> Run {
    server.run("gluster").arg("--mode=script").args(args)
}

/// Joins all servers to the pool of the first, and waits until each server is connected to all others.
fn form_pool(servers: &[ServerHost]) -> Result<()> {
    for server in &servers[1..] {
        gluster(&servers[0], &["peer", "probe", &server.host.address().to_string()]).ok()?;
    }
    servers.iter().try_for_each(|server| {
        wait::until_true("a complete GlusterFS pool", READY_LIMIT, || {
            let status = gluster(server, &["peer", "status"]).ok()?.text();
            Ok(status.matches("Peer in Cluster (Connected)").count() == servers.len() - 1)
        })
    })
}

/// Creates and starts the volume, and waits until all bricks are online.
fn start_volume(servers: &[ServerHost]) -> Result<()> {
    let first = &servers[0];
    let bricks =
        servers.iter().map(|server| format!("{}:{}/brick", server.host.address(), server.dir.display()));
    // Without `force`, GlusterFS rejects bricks on the root filesystem.
    gluster(first, &["volume", "create", VOLUME, "replica", &REPLICAS.to_string()])
        .args(bricks)
        .arg("force")
        .ok()?;
    gluster(first, &["volume", "start", VOLUME]).ok()?;
    wait::until_true("the start of all GlusterFS bricks", READY_LIMIT, || {
        let status = gluster(first, &["volume", "status", VOLUME, "detail"]).ok()?.text();
        let online = status.lines().filter(|line| line.split_whitespace().eq(["Online", ":", "Y"]));
        Ok(online.count() == servers.len())
    })
}

impl System for GlusterFs {
    fn version(&self) -> Result<String> {
        let output = Run::new("glusterfs").arg("--version").ok()?.text();
        let version =
            output.split_whitespace().nth(1).with_context(|| format!("no version in {output:?}"))?;
        Ok(version.to_owned())
    }

    fn mountpoints(&self) -> Vec<PathBuf> {
        self.0.mountpoints()
    }

    fn processes(&self) -> Vec<&Process> {
        self.0.processes()
    }

    fn disk_servers(&self) -> &[Process] {
        &self.0.servers
    }

    fn model_disks(&self) -> Vec<&ModelDisk> {
        self.0.disks.iter().collect()
    }

    fn unmount(&mut self) -> Result<()> {
        self.0.unmount()
    }

    fn mount(&mut self) -> Result<()> {
        self.0.mount()
    }

    fn stop(mut self: Box<Self>) -> Result<()> {
        self.unmount()
    }
}
