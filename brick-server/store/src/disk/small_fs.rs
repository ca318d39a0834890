//! A small filesystem that somebody else fills.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// Gone when dropped.
pub struct Small {
    dir: tempfile::TempDir,
    filler: File,
}

impl Small {
    /// One of so many MiB; none where mounting is not allowed.
    pub fn new(mib: u32) -> Option<Small> {
        let dir = tempfile::tempdir().unwrap();
        let size = std::ffi::CString::new(format!("size={mib}m")).unwrap();
        match mount("none", dir.path(), "tmpfs", MountFlags::empty(), Some(size.as_c_str())) {
            Ok(()) => Some(Small { filler: File::create(dir.path().join("filler")).unwrap(), dir }),
            Err(Errno::PERM | Errno::ACCESS) => None,
            Err(error) => panic!("{error}"),
        }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Takes all that is free.
    pub fn fill(&self) {
        let mut step = 32 << 20;
        while step >= 4096 {
            let at = self.filler.metadata().unwrap().len();
            if fallocate(&self.filler, FallocateFlags::empty(), at, step).is_err() {
                step /= 2;
            }
        }
    }

    /// Gives back what was taken so.
    pub fn empty(&self) {
        self.filler.set_len(0).unwrap();
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        let _ = unmount(self.path(), UnmountFlags::DETACH);
    }
}
