//! A cluster that a benchmark starts itself, on model hardware.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::{HostCluster, Shape};

/// The bricks and copies that `brickyard up` has.
const SHAPE: Shape = Shape { bricks: 6, replicas: 2 };
const READY_LIMIT: Duration = Duration::from_secs(120);

/// One namespace server, six bricks and a mount, each on its own host, and a local directory on a disk like a brick's.
#[derive(Debug)]
pub struct ModelCluster {
    local: PathBuf,
    local_disk: Option<ModelDisk>,
    cluster: HostCluster,
}

impl ModelCluster {
    /// Starts and mounts the cluster.
    ///
    /// # Errors
    /// The caller is not root, or a process does not start.
    pub fn start(hardware: Hardware) -> Result<ModelCluster> {
        let mut cluster = HostCluster::prepare_with_servers_on(SHAPE, 1, hardware)?;
        cluster.start_mount()?;
        cluster.wait_whole(READY_LIMIT)?;
        let local = cluster.workshop().dir("local")?;
        let local_disk = hardware.mount_data_disk(&local)?;
        Ok(ModelCluster { local, local_disk, cluster })
    }

    /// The mount point.
    pub fn mount(&self) -> &Path {
        self.cluster.mountpoint()
    }

    /// The local directory.
    pub fn local(&self) -> &Path {
        &self.local
    }

    /// Stops the cluster. It may have logged warnings, because a benchmark overloads it.
    ///
    /// # Errors
    /// A process does not stop cleanly, or has logged an error.
    pub fn stop(mut self) -> Result<()> {
        drop(self.local_disk);
        self.cluster.allow_log("WARN");
        self.cluster.finish()
    }
}
