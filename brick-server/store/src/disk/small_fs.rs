//! A small tmpfs that a test can fill, as another program would.
#![allow(clippy::unwrap_used)]

use std::fs::File;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// The filesystem. Dropping it unmounts it.
pub struct SmallFs {
    dir: tempfile::TempDir,
    filler: File,
}

impl SmallFs {
    /// Mounts `mib` MiB. Returns `None` if mounting is not permitted.
    pub fn new(mib: u32) -> Option<SmallFs> {
        let dir = tempfile::tempdir().unwrap();
        let size = std::ffi::CString::new(format!("size={mib}m")).unwrap();
        match mount("none", dir.path(), "tmpfs", MountFlags::empty(), Some(size.as_c_str())) {
            Ok(()) => Some(SmallFs { filler: File::create(dir.path().join("filler")).unwrap(), dir }),
            Err(Errno::PERM | Errno::ACCESS) => None,
            Err(error) => panic!("{error}"),
        }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Uses up all free space.
    pub fn fill(&self) {
        let mut step = 32 << 20;
        while step >= 4096 {
            let at = self.filler.metadata().unwrap().len();
            if fallocate(&self.filler, FallocateFlags::empty(), at, step).is_err() {
                step /= 2;
            }
        }
    }

    /// Frees the space that `fill` used.
    pub fn empty(&self) {
        self.filler.set_len(0).unwrap();
    }
}

impl Drop for SmallFs {
    fn drop(&mut self) {
        let _ = unmount(self.path(), UnmountFlags::DETACH);
    }
}
