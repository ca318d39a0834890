//! The file that a job's calls of `srun` on one host share. It holds the number of the next step. Each step locks one byte for
//! each CPU that it takes, so its CPUs are free as soon as `srun` has ended in any way
//! (`steps_get_different_numbers_and_cpus`).

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use files::{At, Result};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

use super::layout::Shape;

#[derive(Debug)]
pub(super) struct Ledger {
    file: File,
    path: PathBuf,
}

/// The lock of one CPU of a host. CPUs count from 1.
fn byte(host: usize, cpu: u32) -> libc::flock {
    let l_start = ((host as i64) << 32) + i64::from(cpu);
    libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start, l_len: 1, l_pid: 0 }
}

impl Ledger {
    pub fn open(path: &Path) -> Result<Ledger> {
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        Ok(Ledger { file: file.at("open", path)?, path: path.to_owned() })
    }

    /// Does something while no other step does. The byte before all CPUs is the lock for that.
    fn alone<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T> {
        let turn = byte(0, 0);
        let run = || {
            fcntl(&self.file, FcntlArg::F_OFD_SETLKW(&turn))?;
            let done = work();
            fcntl(&self.file, FcntlArg::F_OFD_SETLK(&libc::flock { l_type: libc::F_UNLCK as _, ..turn }))?;
            done
        };
        run().at("use", &self.path)
    }

    pub fn next_number(&self) -> Result<u32> {
        self.alone(|| {
            let mut bytes = [0; 4];
            let _empty_at_first = self.file.read_at(&mut bytes, 0)?;
            let number = u32::from_le_bytes(bytes);
            self.file.write_all_at(&number.wrapping_add(1).to_le_bytes(), 0).map(|()| number)
        })
    }

    /// Takes the CPUs for a step, and returns its tasks on each host. `None` if other steps have too many of `cpus`.
    pub fn take(&self, cpus: &[u32], shape: &Shape) -> Result<Option<Vec<u32>>> {
        self.alone(|| {
            let mut free = vec![Vec::new(); cpus.len()];
            for (host, cpu) in
                cpus.iter().enumerate().flat_map(|(host, count)| (1..=*count).map(move |cpu| (host, cpu)))
            {
                let mut conflict = byte(host, cpu);
                fcntl(&self.file, FcntlArg::F_OFD_GETLK(&mut conflict))?;
                if libc::c_int::from(conflict.l_type) == libc::F_UNLCK {
                    free[host].push(byte(host, cpu));
                }
            }
            let counts = shape.place(&Vec::from_iter(free.iter().map(|locks| locks.len() as u32)));
            for (locks, tasks) in free.iter().zip(counts.iter().flatten()) {
                for lock in locks.iter().take((tasks * shape.cpus_per_task) as usize) {
                    fcntl(&self.file, FcntlArg::F_OFD_SETLK(lock))?;
                }
            }
            Ok(counts)
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::args::tests::read;
    use super::super::job::tests::job;
    use super::*;

    #[test]
    fn steps_get_different_numbers_and_cpus() {
        let dir = tempfile::tempdir().unwrap();
        let shape = Shape::new(&read("-n1 -c2 true").unwrap(), &job(&[3, 2], &[])).unwrap();
        let [first, second, third] = [(); 3].map(|()| Ledger::open(&dir.path().join("steps")).unwrap());
        let take = |ledger: &Ledger| ledger.take(&[3, 2], &shape).unwrap();
        assert_eq!([&first, &second, &third].map(take), [Some(vec![1, 0]), Some(vec![0, 1]), None]);
        assert_eq!([&first, &second, &third].map(|ledger| ledger.next_number().unwrap()), [0, 1, 2]);
        drop(second);
        assert_eq!(take(&third), Some(vec![0, 1]));
    }
}
