//! Random system calls on several mounts of one directory, compared with a model.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use brickyard_tests::{seed, snapshots};
use fs_client::volume::Volume;
use rustix::fs::{CWD, FallocateFlags, FileType, FlockOperation, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use wire::fuzz::Random;

/// The second one has a trash.
const DIRS: [&str; 2] = ["plain", "kept"];
const XATTR: &str = "user.note";

#[derive(Clone, Default)]
struct Inode {
    data: Vec<u8>,
    mode: u32,
    xattr: Option<Vec<u8>>,
}

pub struct Workload {
    random: Random,
    /// The index in `inodes` of each path.
    paths: BTreeMap<String, usize>,
    inodes: Vec<Inode>,
    /// The model of each snapshot. `None` until the directory is a volume.
    snapshots: Option<Vec<Workload>>,
}

fn open(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).open(path)?)
}

impl Workload {
    /// Prepares the empty directory of an unrestricted mount.
    pub fn new(seed: u64, root: &Path) -> Result<Workload> {
        DIRS.iter().try_for_each(|dir| fs::create_dir(root.join(dir)))?;
        let set = |path: &Path, name, value: &str| {
            rustix::fs::setxattr(path, name, value.as_bytes(), XattrFlags::empty())
        };
        set(&root.join(DIRS[1]), "user.brickyard.trash", "1d min-age 0s").context("the trash")?;
        set(root, "user.brickyard.quota", "bytes=1000000000000 files=1000000").context("the quota")?;
        Ok(Workload { random: Random(seed), paths: BTreeMap::new(), inodes: Vec::new(), snapshots: None })
    }

    /// Makes the directory of an unrestricted mount a volume.
    pub fn make_volume(&mut self, root: &Path) -> Result<()> {
        Volume::create(root, || ())?;
        self.snapshots = Some(Vec::new());
        self.take_snapshot(root)
    }

    fn take_snapshot(&mut self, root: &Path) -> Result<()> {
        let Some(models) = &mut self.snapshots else { return Ok(()) };
        snapshots::take(root, &models.len().to_string())?;
        let (paths, inodes) = (self.paths.clone(), self.inodes.clone());
        models.push(Workload { random: Random(0), paths, inodes, snapshots: None });
        Ok(())
    }

    /// Runs some operations. A few in a row use the same mount.
    pub fn run(&mut self, mounts: &[PathBuf]) -> Result<()> {
        for _ in 0..6 {
            let root = &mounts[self.random.index(mounts.len())];
            for _ in 0..4 {
                let (path, other, operation) = (self.any_path(), self.any_path(), self.random.below(18));
                let context = || format!("operation {operation} on {path} and {other} in {}", root.display());
                self.step(root, operation, &path, &other).with_context(context)?;
                // The operations should last about as long as a fault.
                std::thread::sleep(Duration::from_millis(20));
            }
            if self.random.one_in(4) {
                self.take_snapshot(root)?;
            }
        }
        Ok(())
    }

    fn any_path(&mut self) -> String {
        format!("{}/{}", DIRS[self.random.index(DIRS.len())], self.random.below(4))
    }

    /// A length for inline data, for a small write, or for a write that is large enough to be cloned.
    fn any_length(&mut self) -> usize {
        let (least, range) = [(1, 1500), (1, 1500), (5000, 20_000), (270_000, 50_000)][self.random.index(4)];
        least + self.random.index(range)
    }

    fn any_data(&mut self) -> Vec<u8> {
        seed::bytes(self.random.bits(), 0, self.any_length())
    }

    fn create(&mut self, root: &Path, path: &str) -> Result<File> {
        let file = File::options().read(true).write(true).create_new(true).open(root.join(path))?;
        self.paths.insert(path.to_owned(), self.inodes.len());
        self.inodes.push(Inode { mode: file.metadata()?.mode() & 0o7777, ..Inode::default() });
        Ok(file)
    }

    fn step(&mut self, root: &Path, operation: u64, path: &str, other: &str) -> Result<()> {
        let Some(&index) = self.paths.get(path) else {
            let (mut file, data) = (self.create(root, path)?, self.any_data());
            file.write_all(&data)?;
            self.inodes[self.paths[path]].data = data;
            return Ok(file.sync_all()?);
        };
        let (from, to) = (root.join(path), root.join(other));
        match (operation, self.paths.get(other).copied()) {
            (0..=5, _) => self.change_data(&from, operation, index)?,
            (6..=9, _) => self.change_attributes(&from, operation, index)?,
            (10 | 11, replaced) if replaced != Some(index) => {
                fs::rename(from, to)?;
                self.paths.remove(path);
                self.paths.insert(other.to_owned(), index);
            }
            (12, Some(second)) => {
                rustix::fs::renameat_with(CWD, &from, CWD, &to, RenameFlags::EXCHANGE)?;
                self.paths.extend([(path.to_owned(), second), (other.to_owned(), index)]);
            }
            (12, None) => {
                fs::hard_link(from, to)?;
                self.paths.insert(other.to_owned(), index);
            }
            (13, _) => {
                fs::remove_file(from)?;
                self.paths.remove(path);
            }
            (14 | 15, None) => {
                let (source, mut copy) = (File::open(from)?, self.create(root, other)?);
                std::io::copy(&mut &source, &mut copy)?;
                copy.sync_all()?;
                self.inodes[self.paths[other]].data = self.inodes[index].data.clone();
            }
            (16, _) => scratch_tree(&root.join(DIRS[self.random.index(DIRS.len())]).join("scratch"))?,
            _ => self.verify_file(root, path)?,
        }
        Ok(())
    }

    fn change_data(&mut self, path: &Path, operation: u64, index: usize) -> Result<()> {
        let (file, data, at) = (open(path)?, self.any_data(), self.any_length());
        let model = &mut self.inodes[index].data;
        match operation {
            0 | 1 => {
                file.write_all_at(&data, at as u64)?;
                model.resize(model.len().max(at + data.len()), 0);
                model[at..][..data.len()].copy_from_slice(&data);
            }
            2 => {
                File::options().append(true).open(path)?.write_all(&data)?;
                model.extend(data);
            }
            3 => {
                fs::write(path, &data)?;
                *model = data;
            }
            4 => {
                file.set_len(at as u64)?;
                model.resize(at, 0);
            }
            _ => {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(&file, punch, at as u64, data.len() as u64)?;
                model.iter_mut().skip(at).take(data.len()).for_each(|byte| *byte = 0);
            }
        }
        Ok(file.sync_all()?)
    }

    fn change_attributes(&mut self, path: &Path, operation: u64, index: usize) -> Result<()> {
        let inode = &mut self.inodes[index];
        match operation {
            6 => {
                inode.mode = 0o600 | self.random.below(0o100) as u32;
                fs::set_permissions(path, PermissionsExt::from_mode(inode.mode))?;
            }
            7 if inode.xattr.take().is_some() => rustix::fs::removexattr(path, XATTR)?,
            7 => rustix::fs::setxattr(
                path,
                XATTR,
                inode.xattr.insert(self.random.bytes(9)),
                XattrFlags::CREATE,
            )?,
            8 => {
                let time = UNIX_EPOCH + Duration::from_secs(self.random.below(1 << 30));
                open(path)?.set_modified(time)?;
                ensure!(fs::metadata(path)?.modified()? == time, "the mtime differs");
            }
            _ => {
                let file = open(path)?;
                rustix::fs::flock(&file, FlockOperation::LockExclusive)?;
                rustix::fs::fcntl_lock(&file, FlockOperation::LockShared)?;
                rustix::fs::fstatvfs(&file)?;
            }
        }
        Ok(())
    }

    fn verify_file(&self, root: &Path, path: &str) -> Result<()> {
        let (inode, path) = (&self.inodes[self.paths[path]], root.join(path));
        ensure!(fs::read(&path)? == inode.data, "{} has the wrong data", path.display());
        let meta = fs::metadata(&path)?;
        let attributes = (meta.len(), meta.mode() & 0o7777);
        ensure!(attributes == (inode.data.len() as u64, inode.mode), "{} has {attributes:?}", path.display());
        let mut value = [0; 64];
        let xattr = match rustix::fs::getxattr(&path, XATTR, &mut value) {
            Err(Errno::NODATA) => None,
            length => Some(value[..length?].to_vec()),
        };
        ensure!(xattr == inode.xattr, "{} has the wrong extended attribute", path.display());
        Ok(())
    }

    /// Compares all entries, files and snapshots of a mount with the model.
    pub fn verify(&self, root: &Path) -> Result<()> {
        for (number, model) in self.snapshots.iter().flatten().enumerate() {
            model.verify(&snapshots::path(root, &number.to_string()))?;
        }
        let mut listed = BTreeSet::new();
        for dir in DIRS {
            for entry in fs::read_dir(root.join(dir))? {
                listed.insert(format!("{dir}/{}", entry?.file_name().display()));
            }
        }
        listed.retain(|path| !path.ends_with("/.trash"));
        ensure!(listed.iter().eq(self.paths.keys()), "{} lists {listed:?}", root.display());
        listed.iter().try_for_each(|path| self.verify_file(root, path))
    }
}

/// Builds and removes a small tree. The mount takes a delegation of it.
fn scratch_tree(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir.join("sub"))?;
    for number in 0..10 {
        fs::write(dir.join("new"), number.to_string())?;
        fs::rename(dir.join("new"), dir.join(format!("file{}", number % 7)))?;
    }
    std::os::unix::fs::symlink("../file2", dir.join("sub/link"))?;
    ensure!(fs::read(dir.join("sub/link"))? == b"9", "the link leads to the wrong data");
    rustix::fs::mknodat(CWD, dir.join("fifo"), FileType::Fifo, Mode::RWXU, 0)?;
    File::from(rustix::fs::open(dir, OFlags::TMPFILE | OFlags::WRONLY, Mode::RWXU)?).write_all(b"unnamed")?;
    ensure!(fs::read_dir(dir)?.count() == 9, "the tree has the wrong entries");
    Ok(fs::remove_dir_all(dir)?)
}
