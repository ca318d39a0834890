//! The paths of images and VMs below the control directory.

use std::borrow::Borrow;
use std::path::PathBuf;

use files::Result;
use files::disk::Disk;
use files::layout::{DROP_BOX, Layout, OURS, make};
use queue::paths::QueuePaths;

/// The paths of images and VMs.
pub trait VmPaths: Borrow<Layout> {
    /// The image repository.
    fn images(&self) -> PathBuf {
        self.borrow().root().join("images")
    }

    /// One directory for each VM, which its owner controls.
    fn vms(&self) -> PathBuf {
        self.borrow().root().join("vms")
    }

    /// One directory for each cluster of VMs.
    fn clusters(&self) -> PathBuf {
        self.borrow().root().join("clusters")
    }

    /// The users' requests to the master.
    fn vm_requests(&self) -> PathBuf {
        self.borrow().machines().join("requests")
    }

    /// The supervisors' reports to the master.
    fn vm_reports(&self) -> PathBuf {
        self.borrow().machines().join("reports")
    }

    /// The files of each run, such as its lock.
    fn vm_runs(&self) -> PathBuf {
        self.borrow().machines().join("runs")
    }

    /// The directories of deleted VMs, until they are removed.
    fn vm_deleted(&self) -> PathBuf {
        self.borrow().machines().join("deleted")
    }

    /// The master's assignments for a host.
    fn vm_assignments(&self, host: &str) -> PathBuf {
        self.borrow().host(host).join("vms")
    }
}

impl VmPaths for Layout {}

/// Creates the directories of images and VMs, after [`queue::paths::create`]. It also resets the modes of the
/// directories that users write to.
pub fn create(disk: &Disk, layout: &Layout) -> Result<()> {
    make(disk, &layout.vm_reports(), OURS, false)?;
    for dir in [layout.vm_runs(), layout.vm_deleted()] {
        make(disk, &dir, 0o700, false)?;
    }
    for dir in [layout.images(), layout.vms(), layout.clusters(), layout.vm_requests()] {
        make(disk, &dir, DROP_BOX, true)?;
    }
    Ok(())
}
