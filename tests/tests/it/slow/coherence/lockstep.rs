//! One file on two machines, in lock step: whoever opens it after the other one has closed it sees all that was done.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use brickyard_tests::kernel::Mapping;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Shape};
use rustix::fs::{FallocateFlags, copy_file_range, fallocate};

/// How large everything is.
#[derive(Clone, Copy)]
struct Sizes {
    /// Longest file, but for what is appended, in bytes.
    longest: u64,
    /// Most bytes of one operation.
    most: u64,
    /// Most operations of a turn: from opening the file on one machine to closing it.
    turn: u64,
    /// After so many turns all of the file is read on both machines.
    look_every: u64,
}

/// Its bytes are in three chunks.
const LARGE: Sizes = Sizes { longest: 9 << 20, most: 200_000, turn: 1, look_every: 50 };
/// File and operations as fsx has them unless it is told otherwise.
const AS_FSX: Sizes = Sizes { longest: 256 << 10, most: 64 << 10, turn: 16, look_every: 1 };
/// So many operations before a wrong one are told.
const TOLD: usize = 40;

/// The file, and what is to be in it.
struct Lockstep {
    mounts: [PathBuf; 2],
    model: Vec<u8>,
    rng: Rng,
    sizes: Sizes,
    step: u64,
    turns: u64,
    /// The last operations.
    done: VecDeque<String>,
}

impl Lockstep {
    fn path(&self, mount: usize) -> PathBuf {
        self.mounts[mount].join("file")
    }

    /// A range that begins in the file, or a little behind its end.
    fn range(&mut self) -> (u64, usize) {
        let Sizes { longest, most, .. } = self.sizes;
        let at = self.rng.below((self.model.len() as u64 + most).min(longest - most));
        (at, self.rng.between(1, most) as usize)
    }

    /// One that is in the file; none if it is empty.
    fn inner_range(&mut self) -> Option<(u64, usize)> {
        let size = self.model.len() as u64;
        let at = self.rng.below(size);
        (size > 0).then(|| (at, self.rng.between(1, self.sizes.most.min(size - at) + 1) as usize))
    }

    fn note(&mut self, at: u64, bytes: &[u8]) {
        let (at, end) = (at as usize, at as usize + bytes.len());
        if self.model.len() < end {
            self.model.resize(end, 0);
        }
        self.model[at..end].copy_from_slice(bytes);
    }

    /// One of the machines opens the file, works on it and closes it; then both look.
    fn turn(&mut self) -> Result<()> {
        self.turns += 1;
        let mount = self.rng.below(2) as usize;
        let file = OpenOptions::new().read(true).write(true).open(self.path(mount))?;
        for _ in 0..=self.rng.below(self.sizes.turn) {
            let done = self.step(mount, &file)?;
            if self.done.len() == TOLD {
                self.done.pop_front();
            }
            self.done.push_back(format!("turn {}, mount {mount}: {done}", self.turns));
        }
        if self.rng.chance(30) {
            file.sync_all()?;
        }
        drop(file);
        self.look()
    }

    /// Does something with the file; what.
    fn step(&mut self, mount: usize, file: &File) -> Result<String> {
        self.step += 1;
        let path = self.path(mount);
        Ok(match self.rng.below(20) {
            0..6 => {
                let (at, length) = self.range();
                let bytes = seed::bytes(self.step, at, length);
                file.write_all_at(&bytes, at)?;
                self.note(at, &bytes);
                format!("write {length} at {at}")
            }
            6..9 => {
                let length = self.rng.between(1, 5000) as usize;
                let at = self.model.len() as u64;
                let bytes = seed::bytes(self.step, at, length);
                OpenOptions::new().append(true).open(&path)?.write_all(&bytes)?;
                self.note(at, &bytes);
                format!("append {length} at {at}")
            }
            9..11 => {
                let size = self.rng.below(self.sizes.longest);
                file.set_len(size)?;
                self.model.resize(size as usize, 0);
                format!("truncate to {size}")
            }
            11..13 => {
                let (at, length) = self.range();
                fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, length as u64)?;
                let end = (at as usize + length).min(self.model.len());
                if let Some(hole) = self.model.get_mut(at as usize..end) {
                    hole.fill(0);
                }
                format!("hole of {length} at {at}")
            }
            13 => {
                let (at, length) = self.range();
                fallocate(file, FallocateFlags::ZERO_RANGE, at, length as u64)?;
                self.note(at, &vec![0; length]);
                format!("zeros for {length} at {at}")
            }
            14..16 => match self.inner_range() {
                None => "nothing: it is empty".to_owned(),
                Some((at, length)) => {
                    let mut mapping = Mapping::shared(file, self.model.len())?;
                    let bytes = seed::bytes(self.step, at, length);
                    mapping.write(at as usize, &bytes);
                    mapping.sync()?;
                    self.note(at, &bytes);
                    format!("mapping written, {length} at {at}")
                }
            },
            16 => match self.inner_range() {
                None => "nothing: it is empty".to_owned(),
                Some((at, length)) => {
                    // Not onto itself: that is refused.
                    let to = self.model.len() as u64;
                    let (mut from, mut target) = (at, to);
                    let copied = copy_file_range(file, Some(&mut from), file, Some(&mut target), length)?;
                    let bytes = self.model[at as usize..at as usize + copied].to_vec();
                    self.note(to, &bytes);
                    format!("copy {copied} of {length} from {at} to {to}")
                }
            },
            17 => {
                // The other one goes on with the name that this one gave it.
                let other = self.mounts[mount].join("other");
                std::fs::rename(&path, &other)?;
                std::fs::rename(self.mounts[1 - mount].join("other"), self.path(1 - mount))?;
                "rename, and back on the other mount".to_owned()
            }
            _ => match self.inner_range() {
                None => "nothing: it is empty".to_owned(),
                Some((at, length)) => {
                    let mut bytes = vec![0; length];
                    file.read_exact_at(&mut bytes, at)?;
                    ensure!(
                        bytes == self.model[at as usize..at as usize + length],
                        "{length} at {at} read wrong"
                    );
                    format!("read {length} at {at}")
                }
            },
        })
    }

    /// Its size is right on both machines, and every so often each byte.
    fn look(&mut self) -> Result<()> {
        for mount in [0, 1] {
            let path = self.path(mount);
            let mut file = File::open(&path)?;
            let size = file.seek(SeekFrom::End(0))?;
            ensure!(size == self.model.len() as u64, "mount {mount}: {size} bytes, not {}", self.model.len());
            if self.turns.is_multiple_of(self.sizes.look_every) {
                let read = std::fs::read(&path)?;
                ensure!(read.len() as u64 == size, "mount {mount}: {} bytes are read of {size}", read.len());
                if read != self.model
                    && let Some(at) = (0..read.len()).find(|at| read[*at] != self.model[*at])
                {
                    anyhow::bail!("mount {mount}: byte {at} is {}, not {}", read[at], self.model[at]);
                }
            }
        }
        Ok(())
    }
}

/// Random operations on two machines, against a model: so many, unless `BRICKYARD_LOCKSTEP_OPS` says how many.
fn run(sizes: Sizes, steps: u64) -> Result<()> {
    let (steps, seed) = (setting("BRICKYARD_LOCKSTEP_OPS", steps)?, setting("BRICKYARD_SEED", 42)?);
    let mut cluster = HostCluster::start(Shape { bricks: 3, replicas: 2 })?;
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    let (rng, done) = (Rng::new(seed), VecDeque::new());
    let mut both = Lockstep { mounts, model: Vec::new(), rng, sizes, step: 0, turns: 0, done };
    File::create(both.path(0))?;
    while both.step < steps {
        let turn = both.turn();
        turn.with_context(|| format!("step {}, seed {seed}; the last ones: {:#?}", both.step, both.done))?;
        if both.turns.is_multiple_of(5000) || both.step >= steps {
            eprintln!("{} operations in {} turns, all as they must be", both.step, both.turns);
        }
    }
    cluster.check(true)?;
    cluster.finish()
}

#[test]
fn two_machines_see_one_file() -> Result<()> {
    run(LARGE, 600)
}

/// `./dev lockstep` asks for a million.
#[test]
fn two_machines_exercise_a_file_in_turns() -> Result<()> {
    run(AS_FSX, 2000)
}
