//! SeaweedFS with one master, one filer and its default settings.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use brickyard_tests::Run;
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::hosts::Process;

use super::peer_cluster::PeerCluster;
use super::system::{CLIENTS, DISK_HOSTS, REPLICAS, System};

const PROGRAM: &str = "weed";
/// The filer opens this port last, when its master leads.
const FILER_PORT: u16 = 18888;
const VOLUME_PORT: u16 = 8080;
/// The servers put sockets there.
const PRIVATE_DIRS: &[&str] = &["/tmp"];

/// A running SeaweedFS cluster. Its first server is the master and the filer.
pub struct SeaweedFs(PeerCluster);

/// Whether the program is on the search path. Debian has no package of it, and conda-forge has `seaweedfs`.
pub fn is_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(PROGRAM).is_file())
}

fn arguments<const N: usize>(all: [String; N]) -> Vec<OsString> {
    all.map(OsString::from).into()
}

impl SeaweedFs {
    /// Starts the servers and the mounts.
    pub fn start(hardware: Hardware) -> Result<SeaweedFs> {
        let mut cluster = PeerCluster::new(hardware)?;
        let master = start_master(&mut cluster)?;
        (0..DISK_HOSTS).try_for_each(|number| start_volume_server(&mut cluster, number, master))?;
        for _ in 0..CLIENTS {
            cluster.add_client(PROGRAM, |at| {
                arguments([
                    "mount".into(),
                    format!("-filer={master}:8888"),
                    format!("-dir={}", at.display()),
                    format!("-cacheDir={}", at.with_extension("cache").display()),
                    format!("-localSocket={}", at.with_extension("sock").display()),
                ])
            })?;
        }
        cluster.mount()?;
        Ok(SeaweedFs(cluster))
    }
}

fn start_master(cluster: &mut PeerCluster) -> Result<IpAddr> {
    let master = cluster.add_metadata_host("master", PRIVATE_DIRS)?;
    let address = master.host.address();
    let args = arguments([
        "server".into(),
        format!("-ip={address}"),
        format!("-dir={}", master.dir.display()),
        "-filer".into(),
        "-volume=false".into(),
        format!("-master.defaultReplication=00{}", REPLICAS - 1),
    ]);
    cluster.start_server(&master, PROGRAM, args, FILER_PORT)?;
    Ok(address)
}

fn start_volume_server(cluster: &mut PeerCluster, number: usize, master: IpAddr) -> Result<()> {
    let server = cluster.add_disk_host(&format!("volume{number}"), PRIVATE_DIRS)?;
    let args = arguments([
        "volume".into(),
        format!("-ip={}", server.host.address()),
        format!("-dir={}", server.dir.display()),
        format!("-master={master}:9333"),
    ]);
    cluster.start_server(&server, PROGRAM, args, VOLUME_PORT)
}

impl System for SeaweedFs {
    fn version(&self) -> Result<String> {
        let output = Run::new(PROGRAM).arg("version").ok()?.text();
        let version =
            output.split_whitespace().nth(2).with_context(|| format!("no version in {output:?}"))?;
        Ok(version.to_owned())
    }

    fn mountpoints(&self) -> Vec<PathBuf> {
        self.0.mountpoints()
    }

    fn processes(&self) -> Vec<&Process> {
        self.0.processes()
    }

    fn disk_servers(&self) -> &[Process] {
        &self.0.servers[1..]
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
