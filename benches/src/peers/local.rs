//! A directory on the disk that the other systems keep their data on. All clients use the same directory.

use std::path::PathBuf;

use anyhow::Result;
use brickyard_tests::Run;
use brickyard_tests::cluster::Workshop;
use brickyard_tests::hardware::{Hardware, ModelDisk};
use brickyard_tests::hosts::Process;

use super::system::{CLIENTS, System};

/// The directory. Dropping it removes its data.
pub struct LocalDisk {
    dir: PathBuf,
    disk: Option<ModelDisk>,
    _workshop: Workshop,
}

impl LocalDisk {
    /// Creates the directory.
    pub fn start(hardware: Hardware) -> Result<LocalDisk> {
        let workshop = Workshop::new()?;
        let dir = workshop.dir("local")?;
        let disk = hardware.mount_data_disk(&dir)?;
        Ok(LocalDisk { dir, disk, _workshop: workshop })
    }
}

impl System for LocalDisk {
    /// The type of the filesystem.
    fn version(&self) -> Result<String> {
        let types = Run::new("findmnt").args(["-no", "FSTYPE", "-T"]).arg(&self.dir).ok()?.text();
        Ok(types.lines().last().unwrap_or_default().to_owned())
    }

    fn mountpoints(&self) -> Vec<PathBuf> {
        vec![self.dir.clone(); CLIENTS]
    }

    fn processes(&self) -> Vec<&Process> {
        Vec::new()
    }

    fn disk_servers(&self) -> &[Process] {
        &[]
    }

    fn model_disks(&self) -> Vec<&ModelDisk> {
        self.disk.iter().collect()
    }

    fn unmount(&mut self) -> Result<()> {
        Ok(())
    }

    fn mount(&mut self) -> Result<()> {
        Ok(())
    }

    fn stop(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}
