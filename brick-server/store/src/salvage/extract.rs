//! Writes each chunk to its inode's file. A copy that cannot be ordered against the one in the file goes to a side
//! file.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use wire::chunk::ChunkKey;

use super::catalog::{Chunk, Journal};
use super::copies::{Copy, CopyVersion, Placement, Source, Variant, placements};
use super::finish::path_of;
use super::state::{STATE_DIR, State};
use super::{SalvageError, at, layers};
use crate::checksum;
use crate::disk::aligned::Aligned;
use crate::disk::file::FileDisk;
use crate::disk::{BLOCK, Disk};
use crate::index::record::{Slot, digest_of, digest_of_mask};

/// The output directory during one brick's run.
pub struct Output {
    pub out: PathBuf,
    pub state: State,
    pub source: Source,
    /// Chunks that this brick has.
    pub seen: BTreeSet<(u64, u64)>,
    data: FileDisk,
    open: Option<(u64, File, PathBuf)>,
}

/// The bytes of a chunk, as far as they could be read.
#[derive(Default)]
pub struct Content {
    len: u32,
    blocks: Vec<(u32, Vec<u8>)>,
    bad: Vec<u32>,
    /// The digest of all its blocks, including the corrupt ones, and of its mask.
    digest: u64,
    /// Whether an older version replaces a block whose latest version is unreadable.
    older: bool,
}

impl Content {
    /// Writes the readable blocks at offset `start`. It first clears `over` bytes of the previous variant.
    fn write(&self, file: &File, start: u64, over: u32) -> std::io::Result<()> {
        if over > 0 {
            file.write_all_at(&vec![0; over as usize], start)?;
        }
        if file.metadata()?.len() < start + u64::from(self.len) {
            file.set_len(start + u64::from(self.len))?;
        }
        self.blocks
            .iter()
            .try_for_each(|(block, bytes)| file.write_all_at(bytes, start + u64::from(*block) * BLOCK as u64))
    }
}

impl Output {
    pub fn new(out: PathBuf, state: State, source: Source, data: FileDisk) -> Output {
        Output { out, state, source, seen: BTreeSet::new(), data, open: None }
    }

    /// Adds this brick's copy of a chunk.
    pub fn write(&mut self, key: ChunkKey, chunk: &Chunk, journal: &Journal) -> Result<(), SalvageError> {
        let chunk_bytes = self.state.chunk_bytes;
        if chunk.len > chunk_bytes {
            return Err(SalvageError::ChunkSize { ino: key.ino, len: chunk.len, chunk_bytes });
        }
        let key = (key.ino.0, key.index);
        self.seen.insert(key);
        let content = self.content(chunk, journal);
        let known = chunk.header.map(|header| CopyVersion {
            chain: header.chain.0,
            version: header.version.0,
            writer: header.writer.map(|writer| (writer.session.0, writer.seq.0)),
        });
        self.state.chains.extend(known.map(|known| (self.source, known.chain)));
        let copy = Copy { source: self.source, known, older: chunk.older || content.older };
        let mut variants = self.state.chunks.remove(&key).unwrap_or_default();
        // This brick may have been salvaged before.
        variants.iter_mut().for_each(|variant| variant.copies.retain(|copy| copy.source != self.source));
        let digest = content.digest;
        let mine =
            match variants.iter().position(|variant| (variant.digest, variant.len) == (digest, chunk.len)) {
                Some(mine) => mine,
                None => {
                    let copies = Vec::new();
                    variants.push(Variant {
                        len: chunk.len,
                        digest,
                        copies,
                        bad: Vec::new(),
                        place: Placement::None,
                    });
                    variants.len() - 1
                }
            };
        variants[mine].copies.push(copy);
        self.state.covers.extend(layers::partial_cover(chunk).map(|cover| ((key, digest), cover)));
        let wanted = placements(&variants);
        self.put(key, &mut variants, &wanted, Some((mine, &content)))?;
        variants.retain(|variant| !variant.copies.is_empty());
        self.state.chunks.insert(key, variants);
        Ok(())
    }

    /// Moves each variant to its wanted placement. `new` is the index and content of the one that was just read.
    pub fn put(
        &mut self,
        key: (u64, u64),
        variants: &mut [Variant],
        wanted: &[Placement],
        new: Option<(usize, &Content)>,
    ) -> Result<(), SalvageError> {
        let start = key.1 * u64::from(self.state.chunk_bytes);
        let (file, path) = self.file_of(key.0)?;
        let main = variants.iter().position(|variant| variant.place == Placement::Main);
        let over = main.map_or(0, |main| variants[main].len);
        let moves = main.filter(|main| wanted[*main] != Placement::Main);
        if let Some(main) = moves.filter(|main| wanted[*main] == Placement::Side) {
            let mut bytes = vec![0; over as usize];
            file.read_exact_at(&mut bytes, start).map_err(at(&path))?;
            let side = self.state.side(&self.out, key, &variants[main]);
            fs::write(&side, bytes).map_err(at(&side))?;
        }
        let first = wanted.iter().position(|place| *place == Placement::Main);
        if moves.is_some() && first.is_none() {
            file.write_all_at(&vec![0; over as usize], start).map_err(at(&path))?;
        }
        for (n, variant) in variants.iter_mut().enumerate() {
            let side = self.state.side(&self.out, key, variant);
            let fresh = new.filter(|(mine, _)| *mine == n).map(|(_, content)| content);
            let was = std::mem::replace(&mut variant.place, wanted[n]);
            match (was, wanted[n], fresh) {
                (Placement::None, Placement::None, _)
                | (Placement::Main, Placement::None | Placement::Side, _) => {}
                // This brick may have blocks that were unreadable on others.
                (was, now, Some(content)) if was == now => {
                    let beside = if now == Placement::Main { None } else { Some(open(&side)?) };
                    let (to, start) = beside.as_ref().map_or((&file, start), |beside| (beside, 0));
                    let blocks = content.blocks.iter().filter(|(block, _)| variant.bad.contains(block));
                    for (block, bytes) in blocks {
                        to.write_all_at(bytes, start + u64::from(*block) * BLOCK as u64)
                            .map_err(at(&side))?;
                    }
                    variant.bad.retain(|block| content.bad.contains(block));
                }
                (_, _, None) if was == wanted[n] => {}
                (Placement::Side, Placement::None, _) => fs::remove_file(&side).map_err(at(&side))?,
                (Placement::None, now, Some(content)) => {
                    variant.bad.clone_from(&content.bad);
                    let done = match now {
                        Placement::Main => content.write(&file, start, over).map_err(at(&path)),
                        _ => content.write(&open(&side)?, 0, 0).map_err(at(&side)),
                    };
                    done?;
                }
                (Placement::Side, _, _) => {
                    let bytes = fs::read(&side).map_err(at(&side))?;
                    let whole = Content { len: variant.len, blocks: vec![(0, bytes)], ..Content::default() };
                    whole.write(&file, start, over).map_err(at(&path))?;
                    fs::remove_file(&side).map_err(at(&side))?;
                }
                // Its bytes are gone, so it can return only with another brick's copy.
                (Placement::None, _, None) => variant.place = Placement::None,
                (Placement::Main, Placement::Main, _) => {}
            }
        }
        Ok(())
    }

    fn content(&self, chunk: &Chunk, journal: &Journal) -> Content {
        let mut content =
            Content { len: chunk.len, digest: digest_of_mask(&chunk.mask), ..Content::default() };
        for (block, slots) in &chunk.blocks {
            let offset = u64::from(*block) * BLOCK as u64;
            let Some(len) = u64::from(chunk.len).checked_sub(offset).filter(|len| *len > 0) else { continue };
            let found = slots.iter().find_map(|slot| Some((slot, self.bytes(slot, journal)?)));
            let slot = found.as_ref().map(|(slot, _)| *slot).or(slots.first());
            content.older |= slot != slots.first();
            content.digest =
                content.digest.wrapping_add(slot.map_or(0, |slot| digest_of(*block, slot.checksum)));
            match found {
                Some((_, mut bytes)) => {
                    bytes.truncate(len.min(BLOCK as u64) as usize);
                    content.blocks.push((*block, bytes));
                }
                None => content.bad.push(*block),
            }
        }
        content
    }

    /// The bytes of a block, if they match its checksum.
    fn bytes(&self, slot: &Slot, journal: &Journal) -> Option<Vec<u8>> {
        if let Some(bytes) = journal.data(slot) {
            return Some(bytes.to_vec());
        }
        let mut bytes = Aligned::zeros(BLOCK);
        // A read error makes the block lost.
        self.data.read(&mut [(slot.position * BLOCK as u64, &mut bytes)]).ok()?;
        (checksum::of(&bytes) == slot.checksum).then(|| bytes.to_vec())
    }

    /// The file of an inode. A new one gets a temporary name.
    fn file_of(&mut self, ino: u64) -> Result<(File, PathBuf), SalvageError> {
        if self.open.as_ref().is_none_or(|(open, ..)| *open != ino) {
            let place =
                self.state.paths.entry(ino).or_insert_with(|| format!("{STATE_DIR}/new-{ino}").into_bytes());
            let path = path_of(&self.out, place);
            let file = open(&path)?;
            self.open = Some((ino, file, path));
        }
        let Some((_, file, path)) = &self.open else {
            return Err(at(&self.out)(std::io::ErrorKind::NotFound.into()));
        };
        Ok((file.try_clone().map_err(at(path))?, path.clone()))
    }

    /// Closes the open file, before files are renamed.
    pub fn close(&mut self) {
        self.open = None;
    }
}

fn open(path: &std::path::Path) -> Result<File, SalvageError> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map_err(at(path))
}
