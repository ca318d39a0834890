//! Seeded file content, and its verification.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::{kernel, seed};

use crate::data::MIB;

/// The size of a small file, and of a random read or write.
pub const PAGE_BYTES: usize = 4096;

/// Creates, writes and closes a small file.
pub fn write_small(path: &Path, id: u64) -> Result<()> {
    kernel::write_and_close(path, &seed::bytes(id, 0, PAGE_BYTES))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Reads a small file and verifies it.
pub fn read_small(path: &Path, id: u64) -> Result<()> {
    let content = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(content == seed::bytes(id, 0, PAGE_BYTES), "{} has wrong content", path.display());
    Ok(())
}

/// The content of a large file: one seeded MiB that repeats, in which each page starts with its offset in the file.
///
/// Generating every byte would take CPU time from the system under test.
#[derive(Debug)]
pub struct Stream {
    expected: Vec<u8>,
    received: Vec<u8>,
}

impl Stream {
    /// Different ids give different content.
    pub fn new(id: u64) -> Stream {
        Stream { expected: seed::bytes(id, 0, MIB as usize), received: vec![0; MIB as usize] }
    }

    /// Writes MiB number `index` of a file.
    pub fn write(&mut self, file: &File, index: u64) -> Result<()> {
        self.set_offsets(index);
        file.write_all_at(&self.expected, index * MIB).with_context(|| format!("cannot write MiB {index}"))
    }

    /// Reads MiB number `index` of a file and verifies it.
    pub fn read(&mut self, file: &File, index: u64) -> Result<()> {
        self.set_offsets(index);
        file.read_exact_at(&mut self.received, index * MIB)
            .with_context(|| format!("cannot read MiB {index}"))?;
        ensure!(self.received == self.expected, "MiB {index} has wrong content");
        Ok(())
    }

    /// Creates a file of `mib` MiB and syncs it.
    pub fn write_file(&mut self, path: &Path, mib: u64) -> Result<()> {
        let mut write = || -> Result<()> {
            let file = File::create(path)?;
            (0..mib).try_for_each(|index| self.write(&file, index))?;
            Ok(file.sync_all()?)
        };
        write().with_context(|| path.display().to_string())
    }

    /// Reads a file of `mib` MiB and verifies it.
    pub fn read_file(&mut self, path: &Path, mib: u64) -> Result<()> {
        let mut read = || -> Result<()> {
            let file = File::open(path)?;
            (0..mib).try_for_each(|index| self.read(&file, index))
        };
        read().with_context(|| path.display().to_string())
    }

    fn set_offsets(&mut self, index: u64) {
        let offsets = (index * MIB..).step_by(PAGE_BYTES);
        for (page, offset) in self.expected.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().zip(offsets) {
            page[..8].copy_from_slice(&offset.to_le_bytes());
        }
    }
}
