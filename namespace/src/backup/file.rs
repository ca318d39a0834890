//! The file of a backup.
//!
//! ```text
//! "brickyard namespace backup 1\n"      the format
//! length u32 LE | JSON                  the header
//! key length u32 LE | value length u32 LE | key | value      each record of the database, by ascending key
//! eight zero bytes                      the end of the records
//! BLAKE3 of all the above, 32 bytes
//! ```
//!
//! The values keep the versions that they have in the database. `format_1_is_read` pins the bytes.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use wire::map::ClusterMap;

use crate::error::Error;
use crate::store::keys;
use crate::store::maps::decode_map;
use crate::store::records::{Counters, decode};

const MAGIC: &str = "brickyard namespace backup ";
/// The newest format that this program reads.
pub const FORMAT: u32 = 1;
/// No header, key or value is this long. The limit keeps a damaged length from exhausting the memory.
const MAX_FIELD_BYTES: u32 = 64 << 20;

/// What a restore needs besides the records.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// When the backup began, in seconds since 1970.
    pub created_s: i64,
    /// The certificate authority with its key, as in `ca.pem`.
    pub authority: String,
    /// The endpoints of the namespace servers, the leader's first.
    pub servers: Vec<String>,
    /// The text of `cluster.json`, for a cluster of `brickyard up`.
    pub up_identity: Option<String>,
}

/// A summary of a file that is intact.
pub struct Contents {
    /// Its header.
    pub header: Header,
    /// The cluster map.
    pub map: ClusterMap,
    /// The number of inodes.
    pub inodes: u64,
    pub(super) checksum: [u8; 32],
}

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file is something else.
    #[error("it is not a namespace backup")]
    NotBackup,
    /// A later release wrote the file.
    #[error("it has format {0}, and this program reads formats up to {FORMAT}; use a newer program")]
    NewerFormat(u32),
    /// The file is incomplete or was changed.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    /// The file cannot be read.
    #[error(transparent)]
    Io(io::Error),
    /// The file is intact, but its records cannot be decoded or stored.
    #[error(transparent)]
    Store(#[from] Error),
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::UnexpectedEof {
            Self::Damaged("it ends early")
        } else {
            Self::Io(error)
        }
    }
}

/// Appends a record to a page.
pub(super) fn encode_record(page: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    // RocksDB has no longer keys or values.
    page.extend_from_slice(&(key.len() as u32).to_le_bytes());
    page.extend_from_slice(&(value.len() as u32).to_le_bytes());
    page.extend_from_slice(key);
    page.extend_from_slice(value);
}

/// Writes a backup to an empty file.
pub struct Writer {
    file: File,
    hasher: blake3::Hasher,
}

impl Writer {
    /// Writes the header.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn new(file: File, header: &Header) -> io::Result<Self> {
        let (mut writer, json) = (Self { file, hasher: blake3::Hasher::new() }, serde_json::to_vec(header)?);
        writer.append(
            &[format!("{MAGIC}{FORMAT}\n").as_bytes(), &(json.len() as u32).to_le_bytes(), &json].concat(),
        )?;
        Ok(writer)
    }

    /// Writes a page that the server has sent.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn append(&mut self, page: &[u8]) -> io::Result<()> {
        self.hasher.update(page);
        self.file.write_all(page)
    }

    /// Ends the file and makes it durable. It leaves the page cache, so that [`verify`] reads what the disk has.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn finish(mut self) -> io::Result<()> {
        self.append(&[0; 8])?;
        self.file.write_all(self.hasher.finalize().as_bytes())?;
        self.file.sync_all()?;
        Ok(rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed)?)
    }
}

/// Reads a file, and hashes what it reads.
struct Reader {
    file: BufReader<File>,
    hasher: blake3::Hasher,
}

impl Reader {
    fn bytes(&mut self, len: u32, into: &mut Vec<u8>) -> Result<(), BackupError> {
        if len > MAX_FIELD_BYTES {
            return Err(BackupError::Damaged("a length is invalid"));
        }
        into.resize(len as usize, 0);
        self.file.read_exact(into)?;
        self.hasher.update(into);
        Ok(())
    }

    fn length(&mut self) -> Result<u32, BackupError> {
        let mut bytes = [0; 4];
        self.file.read_exact(&mut bytes)?;
        self.hasher.update(&bytes);
        Ok(u32::from_le_bytes(bytes))
    }

    fn check_format(&mut self) -> Result<(), BackupError> {
        let mut line = Vec::new();
        io::BufRead::read_until(&mut self.file.by_ref().take(64), b'\n', &mut line)?;
        self.hasher.update(&line);
        let number = |line: &str| line.strip_prefix(MAGIC)?.strip_suffix('\n')?.parse::<u32>().ok();
        match std::str::from_utf8(&line).ok().and_then(number) {
            Some(FORMAT) => Ok(()),
            Some(format) if format > FORMAT => Err(BackupError::NewerFormat(format)),
            _ => Err(BackupError::NotBackup),
        }
    }

    /// Reads the checksum, and compares it with that of the bytes before it.
    fn check_end(mut self) -> Result<[u8; 32], BackupError> {
        let mut checksum = [0; 32];
        self.file.read_exact(&mut checksum)?;
        if self.hasher.finalize() != checksum {
            return Err(BackupError::Damaged("its checksum does not match"));
        }
        if self.file.read(&mut [0])? > 0 {
            return Err(BackupError::Damaged("bytes follow its end"));
        }
        Ok(checksum)
    }
}

/// Reads a whole file and checks it. `progress` gets the bytes read.
///
/// # Errors
/// The file is not an intact backup that this program can restore.
pub fn verify(path: &Path, progress: &mut dyn FnMut(u64)) -> Result<Contents, BackupError> {
    read(path, progress, &mut |_, _| Ok(()))
}

/// A callback that receives a key and its value.
type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Error> + 'a;

/// Like [`verify`], and passes each record to `visit`. Only the result says whether those records were intact.
pub(super) fn read(
    path: &Path,
    progress: &mut dyn FnMut(u64),
    visit: &mut Visit<'_>,
) -> Result<Contents, BackupError> {
    let mut reader =
        Reader { file: BufReader::with_capacity(1 << 20, File::open(path)?), hasher: blake3::Hasher::new() };
    reader.check_format()?;
    let [mut header, mut key, mut previous, mut value, mut map, mut counters] = [const { Vec::new() }; 6];
    let header_len = reader.length()?;
    reader.bytes(header_len, &mut header)?;
    for number in 0u64.. {
        let (key_len, value_len) = (reader.length()?, reader.length()?);
        if (key_len, value_len) == (0, 0) {
            break;
        }
        reader.bytes(key_len, &mut key)?;
        reader.bytes(value_len, &mut value)?;
        if key <= previous {
            return Err(BackupError::Damaged("its records are out of order"));
        } else if key == keys::MAP {
            map.clone_from(&value);
        } else if key == keys::COUNTERS {
            counters.clone_from(&value);
        }
        visit(&key, &value)?;
        std::mem::swap(&mut key, &mut previous);
        if number % 4096 == 0 {
            progress(reader.hasher.count());
        }
    }
    let checksum = reader.check_end()?;
    Ok(Contents {
        header: serde_json::from_slice(&header).map_err(|_| BackupError::Damaged("its header is invalid"))?,
        map: decode_map(keys::MAP, &map)?,
        inodes: decode::<Counters>(keys::COUNTERS, &counters)?.inodes,
        checksum,
    })
}
