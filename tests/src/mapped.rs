//! A file that stays open and mapped, and the calls by which a program can read it.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Result;
use rustix::fs::{MemfdFlags, copy_file_range, memfd_create, sendfile};
use rustix::io::{pread, retry_on_intr};
use rustix::pipe::{SpliceFlags, splice};

use crate::kernel::Mapping;

const PAGE_BYTES: usize = 4096;
/// The mapping reaches past the end of the file, so it covers data that is appended later.
const MAPPED_BYTES: usize = 256 * PAGE_BYTES;
/// The most bytes of one call. They fit into a pipe.
const PART_BYTES: usize = 8 * PAGE_BYTES;

/// How a program reads a file. The kernel asks the mount for the size only before [`Way::Read`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// By `pread`.
    Read,
    /// From a shared mapping.
    Mapping,
    /// By `sendfile` into a pipe.
    Sendfile,
    /// By `splice` into a pipe.
    Splice,
    /// By `copy_file_range` into a file on the same mount.
    CopyFileRange,
}

impl Way {
    /// Every way.
    pub const ALL: [Way; 5] = [Way::Read, Way::Mapping, Way::Sendfile, Way::Splice, Way::CopyFileRange];

    /// What [`MappedFile::read`] returns for a file with this content. A mapping has whole pages.
    pub fn expected(self, content: &[u8]) -> Vec<u8> {
        let mut bytes = content.to_vec();
        if self == Way::Mapping {
            bytes.resize(content.len().next_multiple_of(PAGE_BYTES).min(MAPPED_BYTES), 0);
        }
        bytes
    }
}

/// An open file with a shared mapping. No method calls `stat` or `open` on it, because those refresh the kernel's cache.
#[derive(Debug)]
pub struct MappedFile {
    /// Open for reading and writing.
    pub file: File,
    /// Begins at offset 0.
    pub mapping: Mapping,
    /// The destination of `copy_file_range`.
    copy: File,
}

impl MappedFile {
    /// Opens and maps an existing file. `copy` is an unused path on the same mount.
    pub fn open(path: &Path, copy: &Path) -> Result<MappedFile> {
        let file = File::options().read(true).write(true).open(path)?;
        let mapping = Mapping::shared(&file, MAPPED_BYTES)?;
        Ok(MappedFile { file, mapping, copy: File::create_new(copy)? })
    }

    /// Reads the whole file.
    pub fn read(&self, way: Way) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            let part = self.read_part(way, bytes.len() as u64)?;
            if part.is_empty() {
                return Ok(bytes);
            }
            bytes.extend(part);
        }
    }

    fn read_part(&self, way: Way, mut at: u64) -> Result<Vec<u8>> {
        let file = &self.file;
        match way {
            Way::Read => {
                let mut part = vec![0; PART_BYTES];
                let count = retry_on_intr(|| pread(file, &mut part[..], at))?;
                part.truncate(count);
                Ok(part)
            }
            // The first part is the whole mapping.
            Way::Mapping if at > 0 => Ok(Vec::new()),
            Way::Mapping => {
                let copy = File::from(memfd_create("copy", MemfdFlags::CLOEXEC)?);
                let count = self.mapping.copy_to(&copy)?;
                first_bytes(&copy, count)
            }
            Way::Sendfile | Way::Splice => {
                let (mut reader, writer) = std::io::pipe()?;
                let count = retry_on_intr(|| match way {
                    Way::Sendfile => sendfile(&writer, file, Some(&mut at), PART_BYTES),
                    _ => splice(file, Some(&mut at), &writer, None, PART_BYTES, SpliceFlags::empty()),
                })?;
                let mut part = vec![0; count];
                reader.read_exact(&mut part)?;
                Ok(part)
            }
            Way::CopyFileRange => {
                let count = retry_on_intr(|| {
                    copy_file_range(file, Some(&mut at), &self.copy, Some(&mut 0), PART_BYTES)
                })?;
                first_bytes(&self.copy, count)
            }
        }
    }
}

fn first_bytes(file: &File, count: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; count];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}
