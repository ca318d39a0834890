//! MooseFS with one master and its default settings.

use std::ffi::OsString;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::hosts::Process;
use brickyard_tests::run::need;
use brickyard_tests::{Run, wait};

use super::peer_cluster::{PeerCluster, READY_LIMIT, ServerHost};
use super::system::{CLIENTS, DISK_HOSTS, REPLICAS, System};

const MASTER_PORT: u16 = 9421;
const CHUNKSERVER_PORT: u16 = 9422;
/// A private `/run` hides the machine's syslog socket. The configuration moves all other state.
const PRIVATE_DIRS: &[&str] = &["/run"];
/// The metadata file of an empty filesystem.
const EMPTY_METADATA: &str = "MFSM NEW";
/// The export in the example configuration: root on a client is root in the filesystem.
const EXPORTS: &str = "* / rw,alldirs,admin,maproot=0:0\n";

/// A running MooseFS cluster. Its first server is the master.
pub struct MooseFs(PeerCluster);

impl MooseFs {
    /// Starts the servers and the mounts.
    pub fn start(hardware: Hardware) -> Result<MooseFs> {
        need(&[
            ("mfsmaster", "moosefs-master"),
            ("mfschunkserver", "moosefs-chunkserver"),
            ("mfsmount", "moosefs-client"),
        ])?;
        let mut cluster = PeerCluster::new(hardware)?;
        let master = start_master(&mut cluster)?;
        (0..DISK_HOSTS).try_for_each(|number| start_chunkserver(&mut cluster, number, master))?;
        for _ in 0..CLIENTS {
            let options = format!("mfscfgfile=/dev/null,mfsmaster={master}");
            cluster
                .add_client("mfsmount", |at| vec![at.into(), "-f".into(), "-o".into(), (&options).into()])?;
        }
        cluster.mount()?;
        let system = MooseFs(cluster);
        system.set_goal()?;
        system.wait_for_chunkservers()?;
        Ok(system)
    }

    /// Sets the number of copies on the root directory. New files inherit it.
    fn set_goal(&self) -> Result<()> {
        // The tool talks to the master through a loopback port of the first client.
        let client = self.processes()[self.0.servers.len()].host();
        client.run("mfssetgoal").arg(REPLICAS.to_string()).arg(&self.mountpoints()[0]).ok().map(drop)
    }

    /// All chunkservers have disks of one size, so the filesystem's size shows how many have registered.
    fn wait_for_chunkservers(&self) -> Result<()> {
        let size = |path: &Path| -> Result<f64> {
            let status = rustix::fs::statvfs(path)?;
            // A chunkserver does not count the blocks that are reserved for root.
            let blocks = status.f_blocks - status.f_bfree + status.f_bavail;
            Ok(blocks as f64 * status.f_frsize as f64)
        };
        let mountpoint = &self.mountpoints()[0];
        let disk = size(&mountpoint.with_file_name("chunkserver0"))?;
        wait::until_true("the registration of all chunkservers", READY_LIMIT, || {
            Ok((size(mountpoint)? / disk).round() >= DISK_HOSTS as f64)
        })
    }
}

fn start_master(cluster: &mut PeerCluster) -> Result<IpAddr> {
    let master = cluster.add_metadata_host("master", PRIVATE_DIRS)?;
    let (exports, topology) = (master.dir.join("mfsexports.cfg"), master.dir.join("mfstopology.cfg"));
    fs::write(&exports, EXPORTS)?;
    fs::write(&topology, "")?;
    fs::write(master.dir.join("metadata.mfs"), EMPTY_METADATA)?;
    let settings =
        format!("EXPORTS_FILENAME = {}\nTOPOLOGY_FILENAME = {}", exports.display(), topology.display());
    cluster.start_server(&master, "mfsmaster", configure(&master, &settings)?, MASTER_PORT)?;
    Ok(master.host.address())
}

fn start_chunkserver(cluster: &mut PeerCluster, number: usize, master: IpAddr) -> Result<()> {
    let server = cluster.add_disk_host(&format!("chunkserver{number}"), PRIVATE_DIRS)?;
    let (disk, disk_list) = (server.dir.join("chunks"), server.dir.join("mfshdd.cfg"));
    fs::create_dir(&disk)?;
    fs::write(&disk_list, format!("{}\n", disk.display()))?;
    let settings = format!("MASTER_HOST = {master}\nHDD_CONF_FILENAME = {}", disk_list.display());
    cluster.start_server(&server, "mfschunkserver", configure(&server, &settings)?, CHUNKSERVER_PORT)
}

/// Writes a server's configuration file, and returns the server's arguments.
fn configure(server: &ServerHost, settings: &str) -> Result<Vec<OsString>> {
    let file = server.dir.join("server.cfg");
    let dir = server.dir.display();
    fs::write(&file, format!("WORKING_USER = root\nWORKING_GROUP = root\nDATA_PATH = {dir}\n{settings}\n"))?;
    Ok(vec!["-f".into(), "-c".into(), file.into(), "start".into()])
}

impl System for MooseFs {
    fn version(&self) -> Result<String> {
        let output = Run::new("mfsmaster").arg("-v").ok()?.text();
        let version = output.split([' ', '-']).nth(1).with_context(|| format!("no version in {output:?}"))?;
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
