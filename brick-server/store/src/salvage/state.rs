//! The state that salvage keeps in the output between runs: which bricks' copies of which chunks the output holds.
//!
//! ```text
//! OUT/.brickyard-salvage/state   "BYSALV" | version u16 | postcard of [`State`] | crc32c u32 of all before
//! OUT/.brickyard-salvage/...     side files: variants of a chunk that may be the newest, and fragments
//! ```
//! The directory can be removed after the last brick is salvaged.
//!
//! 1. Salvage never overwrites files that it did not write (`foreign_output_is_rejected`).
//! 2. Only the caller can enter the output, because a brick knows no owners and no modes (`the_output_is_private`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wire::brick::Mask;
use wire::coded::CodedLayout;
use wire::publish::publish;

use super::copies::{Source, Variant};
use super::{SalvageError, at};

/// The state directory, inside the output.
pub const STATE_DIR: &str = ".brickyard-salvage";
const STATE_FILE: &str = "state";
const MAGIC: &[u8; 6] = b"BYSALV";
/// Version 1, of release 0.2.0, lacks the last three fields.
const VERSION: u16 = 2;
const HEAD_BYTES: usize = MAGIC.len() + 2;

/// The state. The key of a chunk is its inode and its index.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The cluster's id, if one of the bricks knew it.
    pub cluster: Option<String>,
    pub chunk_bytes: u32,
    /// A brick is being salvaged.
    pub busy: bool,
    pub sources: BTreeSet<Source>,
    pub chunks: BTreeMap<(u64, u64), Vec<Variant>>,
    /// The path of each inode's file, relative to the output.
    pub paths: BTreeMap<u64, Vec<u8>>,
    /// The hint that each brick has recorded for an inode.
    pub names: BTreeMap<u64, BTreeMap<Source, Vec<u8>>>,
    /// The paths of the files that each run writes again: the alternative files, and those made of layers.
    pub alternatives: BTreeSet<Vec<u8>>,
    /// The chunks that a brick has removed, with the highest version that it is known to have had.
    pub gone: BTreeMap<(u64, u64), BTreeMap<Source, u64>>,
    /// Chains of which a brick has chunks.
    pub chains: BTreeSet<(Source, u32)>,
    /// The blocks that a variant covers as a layer, by its chunk and digest. Other variants cover all their blocks.
    pub covers: BTreeMap<((u64, u64), u64), Mask>,
    /// The erasure-coded layers, by data number.
    pub coded: BTreeMap<u64, CodedLayer>,
    /// The copies that the conversion log names, by the data number of their highest source.
    pub successors: BTreeMap<u64, Successor>,
}

/// The copy that has replaced a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// Its data number.
    pub data: u64,
    /// Whether it has also replaced all lower layers.
    pub flattens: bool,
}

/// What the output has of an erasure-coded layer.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodedLayer {
    /// Its layout, once a header has been readable.
    pub layout: Option<CodedLayout>,
    /// The data numbers of the layers that it has replaced.
    pub replaces: Vec<u64>,
    /// The intact blocks of each fragment in the state directory, by chunk index.
    pub fragments: BTreeMap<u64, Mask>,
    /// The bytes of each stripe that are in the layer's file.
    pub recovered: BTreeMap<u64, u64>,
}

impl State {
    /// Reads the state of an output, and creates the output if it is missing.
    pub fn open(out: &Path, cluster: Option<String>, chunk_bytes: u32) -> Result<State, SalvageError> {
        fs::create_dir_all(out).map_err(at(out))?;
        let dir = out.join(STATE_DIR);
        let file = dir.join(STATE_FILE);
        let mut this = match fs::read(&file) {
            Ok(bytes) => State::decode(&bytes).map_err(|why| SalvageError::State { file, why })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                for entry in fs::read_dir(out).map_err(at(out))? {
                    let name = entry.map_err(at(out))?.file_name();
                    if name != "lost+found" && name != STATE_DIR {
                        return Err(SalvageError::ForeignOutput(out.to_owned()));
                    }
                }
                State { chunk_bytes, ..State::default() }
            }
            Err(error) => return Err(at(&file)(error)),
        };
        if this.busy {
            return Err(SalvageError::Interrupted(out.to_owned()));
        }
        if this.chunk_bytes != chunk_bytes {
            let (found, given) = (this.chunk_bytes >> 20, chunk_bytes >> 20);
            return Err(SalvageError::OtherChunks { out: out.to_owned(), found, given });
        }
        if let (Some(found), Some(ours)) = (&this.cluster, &cluster)
            && found != ours
        {
            let (found, ours) = (found.clone(), ours.clone());
            return Err(SalvageError::OtherCluster { out: out.to_owned(), found, ours });
        }
        this.cluster = this.cluster.or(cluster);
        make_private(out)?;
        fs::create_dir_all(&dir).map_err(at(&dir))?;
        Ok(this)
    }

    fn decode(bytes: &[u8]) -> Result<State, String> {
        let (body, sum) = bytes.split_at_checked(bytes.len().saturating_sub(4)).ok_or("it is too short")?;
        if body.len() < HEAD_BYTES || !body.starts_with(MAGIC) || crc32c::crc32c(body).to_le_bytes() != *sum {
            return Err("it is damaged".to_owned());
        }
        let version = u16::from_le_bytes([body[HEAD_BYTES - 2], body[HEAD_BYTES - 1]]);
        let fields = match version {
            // One zero is an empty map.
            1 => [&body[HEAD_BYTES..], &[0, 0, 0]].concat(),
            VERSION => body[HEAD_BYTES..].to_vec(),
            _ => return Err(format!("it has version {version}, this program knows {VERSION}")),
        };
        postcard::from_bytes(&fields).map_err(|error| error.to_string())
    }

    /// Replaces the state file.
    pub fn save(&self, out: &Path) -> Result<(), SalvageError> {
        let dir = out.join(STATE_DIR);
        let (new, file) = (dir.join("state.new"), dir.join(STATE_FILE));
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
        let body = postcard::to_vec(self).map_err(|e| at(&file)(io::Error::other(e)))?;
        bytes.extend_from_slice(&body);
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        publish(&file, &new, &bytes, 0o666).map_err(at(&file))
    }

    /// The label of a brick: its number, and its store id if several disks have that number.
    pub fn label(&self, source: Source) -> String {
        let alone = self.sources.iter().filter(|other| other.0 == source.0).count() < 2;
        match (source.0, alone) {
            (u32::MAX, _) => format!("brick-unknown-{:016x}", source.1),
            (brick, true) => format!("brick-{brick}"),
            (brick, false) => format!("brick-{brick}-{:016x}", source.1),
        }
    }

    /// The path of a variant's side file.
    pub fn side(&self, out: &Path, key: (u64, u64), variant: &Variant) -> PathBuf {
        let name = format!("{}-{}-{:016x}-{}", key.0, key.1, variant.digest, variant.len);
        out.join(STATE_DIR).join(name)
    }

    /// The bricks that have removed this chunk but still hold chunks of its chain, with the version that they had.
    pub fn removed(&self, key: (u64, u64)) -> Vec<(Source, u64)> {
        let Some(gone) = self.gone.get(&key) else { return Vec::new() };
        let copies = || self.chunks.get(&key).into_iter().flatten().flat_map(|variant| &variant.copies);
        let is_member = |source| {
            copies().filter_map(|c| c.known).any(|known| self.chains.contains(&(source, known.chain)))
        };
        gone.iter()
            .map(|(source, version)| (*source, *version))
            .filter(|(source, _)| is_member(*source))
            .collect()
    }
}

fn make_private(out: &Path) -> Result<(), SalvageError> {
    let caller = rustix::process::geteuid().as_raw();
    if fs::metadata(out).map_err(at(out))?.uid() == caller {
        fs::set_permissions(out, fs::Permissions::from_mode(0o700)).map_err(at(out))?;
        // Some filesystems ignore modes.
        if fs::metadata(out).map_err(at(out))?.mode() & 0o077 == 0 {
            return Ok(());
        }
    }
    Err(SalvageError::NotPrivate(out.to_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn state_of_version_1_is_read() {
        let mut bytes = b"BYSALV\x01\0\0\x80\x80\x40\0\0\0\x01\x07\x01a\0\0\0\0".to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let expected = State { chunk_bytes: 1 << 20, paths: [(7, b"a".to_vec())].into(), ..State::default() };
        assert_eq!(State::decode(&bytes).unwrap(), expected);
    }
}
