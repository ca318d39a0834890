//! A volume with files, clones and snapshots, and the bytes that each of them must have.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::cluster::binary;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::{HostCluster, Run, uncached};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

const MIB: usize = 1 << 20;
/// The bytes of one read, and of one entry in a [`Content`].
pub(super) const PIECE: usize = 512 << 10;
/// A clone of a file of this size shares its layers.
const LARGE: usize = 65 * MIB;
const LIVE_FILES: usize = 7;
const SNAPSHOTS: usize = 2;
/// A file knows at most 12 holes, and each write or growth adds at most one.
const CHANGES_WITH_KNOWN_HOLES: usize = 12;
/// The directory of the volume in the filesystem.
pub(super) const VOLUME: &str = "data";

/// The bytes of a file. A piece without an entry is zeros.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    pub(super) size: usize,
    pub(super) pieces: BTreeMap<usize, Vec<u8>>,
    changes: usize,
    /// A clone that shares blocks records no holes.
    is_clone: bool,
}

impl Content {
    fn write(&mut self, mut at: usize, mut bytes: &[u8]) {
        self.changes += 1;
        self.size = self.size.max(at + bytes.len());
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(PIECE - at % PIECE));
            let piece = self.pieces.entry(at / PIECE).or_insert_with(|| vec![0; PIECE]);
            piece[at % PIECE..][..part.len()].copy_from_slice(part);
            at += part.len();
            bytes = rest;
        }
    }

    pub(super) fn resize(&mut self, size: usize) {
        self.pieces.retain(|number, _| number * PIECE < size);
        if let Some(last) = self.pieces.get_mut(&(size / PIECE)) {
            last[size % PIECE..].fill(0);
        }
        self.changes += 1;
        self.size = size;
    }

    /// Whether the namespace is certain to know a piece as a hole.
    fn is_known_hole(&self, number: usize) -> bool {
        !self.pieces.contains_key(&number) && !self.is_clone && self.changes <= CHANGES_WITH_KNOWN_HOLES
    }
}

/// The numbers of the pieces whose reads fail, by the file's path in the filesystem.
#[derive(Debug, Default)]
pub struct Failures(BTreeMap<String, BTreeSet<usize>>);

impl Failures {
    pub fn paths(&self) -> BTreeSet<String> {
        self.0.keys().cloned().collect()
    }

    /// The failures that are not among the earlier ones.
    pub fn beyond(mut self, earlier: &Failures) -> BTreeMap<String, BTreeSet<usize>> {
        self.0.retain(|path, pieces| {
            pieces.retain(|piece| earlier.0.get(path).is_none_or(|known| !known.contains(piece)));
            !pieces.is_empty()
        });
        self.0
    }
}

fn is_io_error(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

pub struct Model {
    pub(super) root: PathBuf,
    pub(super) live: BTreeMap<String, Content>,
    pub(super) snapshots: BTreeMap<String, BTreeMap<String, Content>>,
    pub(super) rng: Rng,
    names: u64,
}

impl Model {
    pub fn create(cluster: &HostCluster, seed: u64) -> Result<Model> {
        let root = cluster.class_dir(cluster.mountpoint(), VOLUME)?;
        Run::new(binary()?).args(["volume", "create"]).arg(&root).ok()?;
        Ok(Model { root, live: BTreeMap::new(), snapshots: BTreeMap::new(), rng: Rng::new(!seed), names: 0 })
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("n{:03}", self.names)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    fn any_file(&mut self) -> Option<String> {
        let names = Vec::from_iter(self.live.keys().cloned());
        self.rng.pick(&names).cloned()
    }

    /// Changes a file and then its model. A file that rejects the change has lost data, and is deleted.
    fn edit(
        &mut self,
        name: &str,
        real: impl FnOnce(&File) -> io::Result<()>,
        model: impl FnOnce(&mut Content),
    ) -> Result<()> {
        let path = self.root.join(name);
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        match real(&file).and_then(|()| file.sync_all()) {
            Ok(()) => model(self.live.entry(name.to_owned()).or_default()),
            Err(error) if is_io_error(&error) && self.live.remove(name).is_some() => fs::remove_file(&path)?,
            Err(error) => return Err(error).with_context(|| format!("cannot change {name}")),
        }
        Ok(())
    }

    fn write(&mut self, name: &str, at: usize, len: usize) -> Result<()> {
        let bytes = seed::bytes(self.rng.bits(), 0, len);
        self.edit(name, |file| file.write_all_at(&bytes, at as u64), |content| content.write(at, &bytes))
    }

    fn clone_file(&mut self, from: &str) -> Result<()> {
        let Some(content) = self.live.get(from).cloned() else { return Ok(()) };
        let name = self.new_name();
        let source = File::open(self.root.join(from))?;
        let size = content.size;
        let copy = |to: &File| {
            let mut left = size;
            while left > 0 {
                match rustix::fs::copy_file_range(&source, None, to, None, left)? {
                    0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                    copied => left -= copied,
                }
            }
            Ok(())
        };
        self.live.insert(name.clone(), Content::default());
        self.edit(&name, copy, |clone| *clone = Content { is_clone: true, ..content })
    }

    /// Makes so many random changes to the live files.
    pub fn change(&mut self, cluster: &HostCluster, count: usize) -> Result<()> {
        for _ in 0..count {
            let Some(name) = self.any_file() else { break };
            let size = self.live[&name].size;
            let at = self.below(size + 1);
            let len = 1 + self.below(300_000);
            match self.below(8) {
                0..=3 => self.write(&name, at, len)?,
                4 => {
                    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    let punch = |file: &File| Ok(rustix::fs::fallocate(file, mode, at as u64, len as u64)?);
                    self.edit(&name, punch, |content| content.write(at, &vec![0; len.min(size - at)]))?;
                }
                5 => self.edit(
                    &name,
                    |file| file.set_len((at + len) as u64),
                    |content| content.resize(at + len),
                )?,
                6 => self.clone_file(&name)?,
                _ => self.convert(cluster, &name)?,
            }
        }
        Ok(())
    }

    /// The conversion of a file with lost data fails.
    fn convert(&self, cluster: &HostCluster, name: &str) -> Result<()> {
        cluster.run("class apply --cold")?.arg(self.root.join(name)).run()?.exited_with(&[0, 1]).map(drop)
    }

    pub(super) fn snapshot_command(&self, verb: &str, name: &str) -> Result<()> {
        Run::new(binary()?).args(["snapshot", verb]).arg(&self.root).arg(name).ok().map(drop)
    }

    /// Adds files of each kind, takes a snapshot, and changes files afterwards.
    pub fn replenish(&mut self, cluster: &HostCluster) -> Result<()> {
        while self.live.len() > LIVE_FILES
            && let Some(name) = self.any_file()
        {
            self.remove(&name)?;
        }
        for is_coded in [false, true, true] {
            let name = self.new_name();
            let len = MIB + self.below(8 * MIB);
            self.write(&name, 0, len)?;
            if is_coded {
                self.convert(cluster, &name)?;
            }
        }
        let small = self.new_name();
        self.write(&small, 0, 20_000)?;
        if self.live.values().all(|content| content.size < LARGE) {
            let large = self.new_name();
            self.write(&large, LARGE - MIB, MIB)?;
            self.write(&large, 0, MIB)?;
            self.clone_file(&large)?;
        }
        if self.snapshots.len() >= SNAPSHOTS
            && let Some((oldest, _)) = self.snapshots.pop_first()
        {
            self.snapshot_command("delete", &oldest)?;
        }
        let snapshot = self.new_name();
        self.snapshot_command("create", &snapshot)?;
        self.snapshots.insert(snapshot, self.live.clone());
        self.change(cluster, 6)
    }

    pub(super) fn remove(&mut self, name: &str) -> Result<()> {
        self.live.remove(name);
        Ok(fs::remove_file(self.root.join(name))?)
    }

    /// Deletes each damaged file, and each snapshot with one, with this chance.
    pub fn drop_some(&mut self, failures: &Failures, percent: u64) -> Result<()> {
        for path in failures.paths() {
            if !self.rng.chance(percent) {
                continue;
            }
            match Vec::from_iter(path.split('/'))[2..] {
                [name] => self.remove(name)?,
                [_, snapshot, _] if self.snapshots.remove(snapshot).is_some() => {
                    self.snapshot_command("delete", snapshot)?
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Some bytes of so many blocks of live files, by which the blocks can be found on a disk.
    pub fn needles(&mut self, count: usize) -> Vec<Vec<u8>> {
        let pieces = self.live.values().flat_map(|content| content.pieces.values());
        let needles =
            Vec::from_iter(pieces.map(|piece| &piece[8192..8224]).filter(|needle| !needle.contains(&0)));
        (0..count).filter_map(|_| self.rng.pick(&needles).map(|needle| needle.to_vec())).collect()
    }

    /// Reads every file from the bricks. A wrong byte, an error in a known hole, and any error but `EIO` fail the test.
    pub fn read_all(&self) -> Result<Failures> {
        let saved = self.snapshots.iter().flat_map(|(snapshot, files)| {
            files.iter().map(move |(name, content)| (format!(".snapshots/{snapshot}/{name}"), content))
        });
        let mut failures = Failures::default();
        for (name, content) in self.live.iter().map(|(name, content)| (name.clone(), content)).chain(saved) {
            let failed = failed_pieces(&self.root.join(&name), content).with_context(|| name.clone())?;
            if !failed.is_empty() {
                failures.0.insert(format!("/{VOLUME}/{name}"), failed);
            }
        }
        Ok(failures)
    }
}

pub(super) fn failed_pieces(path: &Path, content: &Content) -> Result<BTreeSet<usize>> {
    let file = uncached::open(path)?;
    ensure!(file.metadata()?.len() == content.size as u64, "it should have {} bytes", content.size);
    let zeros = vec![0; PIECE];
    let mut buffer = vec![0; PIECE];
    let mut failed = BTreeSet::new();
    for number in 0..content.size.div_ceil(PIECE) {
        let len = PIECE.min(content.size - number * PIECE);
        let expected = &content.pieces.get(&number).unwrap_or(&zeros)[..len];
        match file.read_exact_at(&mut buffer[..len], (number * PIECE) as u64) {
            Ok(()) => ensure!(buffer[..len] == *expected, "piece {number} has wrong bytes"),
            Err(error) if is_io_error(&error) && !content.is_known_hole(number) => {
                failed.insert(number);
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read piece {number}")),
        }
    }
    Ok(failed)
}
