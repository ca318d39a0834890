//! A disk in memory that injects faults from one seed: lost and torn writes, flipped bits, I/O errors and a size limit.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use wire::fuzz::Random;

use super::{BLOCK, Disk, ReadPart, Space, WritePart};

const SECTOR: usize = 512;

/// Random bytes in which each whole block ends in its own CRC32C, as some programs' pages do. All such blocks have the
/// same CRC32C.
pub fn sealed_blocks(random: &mut Random, n: usize) -> Vec<u8> {
    let mut out = random.bytes(n);
    for block in out.as_chunks_mut::<BLOCK>().0 {
        let (page, seal) = block.split_at_mut(BLOCK - size_of::<u32>());
        seal.copy_from_slice(&crc32c::crc32c(page).to_le_bytes());
    }
    out
}

#[derive(Debug, Default)]
struct State {
    stable: BTreeMap<u64, Box<[u8; BLOCK]>>,
    unsynced: Vec<(u64, Vec<u8>)>,
    current: BTreeMap<u64, Box<[u8; BLOCK]>>,
    len: u64,
    limit: u64,
    fail_reads: bool,
    fail_writes: bool,
    fail_sync: bool,
    align: usize,
    misdirect: Option<u64>,
}

/// A handle to the disk. Clones share its state.
#[derive(Debug, Clone)]
pub struct FaultyDisk {
    state: Arc<Mutex<State>>,
}

fn put(map: &mut BTreeMap<u64, Box<[u8; BLOCK]>>, offset: u64, data: &[u8]) {
    let mut at = 0;
    while at < data.len() {
        let position = offset + at as u64;
        let inside = (position % BLOCK as u64) as usize;
        let take = (BLOCK - inside).min(data.len() - at);
        let block = map.entry(position / BLOCK as u64).or_insert_with(|| Box::new([0; BLOCK]));
        block[inside..inside + take].copy_from_slice(&data[at..at + take]);
        at += take;
    }
}

fn get(map: &BTreeMap<u64, Box<[u8; BLOCK]>>, offset: u64, into: &mut [u8]) {
    let mut at = 0;
    while at < into.len() {
        let position = offset + at as u64;
        let inside = (position % BLOCK as u64) as usize;
        let take = (BLOCK - inside).min(into.len() - at);
        match map.get(&(position / BLOCK as u64)) {
            Some(bytes) => into[at..at + take].copy_from_slice(&bytes[inside..inside + take]),
            None => into[at..at + take].fill(0),
        }
        at += take;
    }
}

impl FaultyDisk {
    pub fn new(limit: u64) -> FaultyDisk {
        FaultyDisk { state: Arc::new(Mutex::new(State { limit, align: SECTOR, ..State::default() })) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Simulates a power loss: unsynced writes survive in part, sector by sector.
    pub fn crash(&self, random: &mut Random) -> FaultyDisk {
        let mut state = self.state();
        let mut stable = std::mem::take(&mut state.stable);
        for (offset, data) in std::mem::take(&mut state.unsynced) {
            let lost = random.below(4);
            // Some disks write 512 bytes or none of them, some 4 KiB.
            let unit = if random.one_in(2) { SECTOR } else { BLOCK };
            for (i, sector) in data.chunks(unit).enumerate() {
                let at = offset + (i * unit) as u64;
                match lost {
                    0 => {}
                    1 => put(&mut stable, at, sector),
                    // A torn write: each sector is written, skipped or, rarely, garbled.
                    _ if random.one_in(2) => put(&mut stable, at, sector),
                    _ if random.one_in(8) => put(&mut stable, at, &random.bytes(sector.len())),
                    _ => {}
                }
            }
        }
        let state = State {
            current: stable.clone(),
            stable,
            len: state.len,
            limit: state.limit,
            align: state.align,
            ..State::default()
        };
        FaultyDisk { state: Arc::new(Mutex::new(state)) }
    }

    /// Flips one bit of a block.
    pub fn flip(&self, block: u64, bit: u64) {
        let mut state = self.state();
        let byte = (bit / 8) as usize % BLOCK;
        let State { current, stable, .. } = &mut *state;
        for map in [current, stable] {
            if let Some(bytes) = map.get_mut(&block) {
                bytes[byte] ^= 1 << (bit % 8);
            }
        }
    }

    /// The next write goes somewhere else.
    pub fn misdirect(&self, away: u64) {
        self.state().misdirect = Some(away);
    }

    /// Sectors of 4 KiB.
    pub fn with_large_sectors(self) -> FaultyDisk {
        self.state().align = BLOCK;
        self
    }

    /// Reads the present content, with unsynced writes.
    pub fn peek(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        get(&self.state().current, offset, &mut out);
        out
    }

    /// Overwrites bytes durably, bypassing the store.
    pub fn poke(&self, offset: u64, bytes: &[u8]) {
        let mut state = self.state();
        put(&mut state.current, offset, bytes);
        put(&mut state.stable, offset, bytes);
    }

    pub fn fail_writes(&self, fail: bool) {
        self.state().fail_writes = fail;
    }

    pub fn fail_reads(&self, fail: bool) {
        self.state().fail_reads = fail;
    }

    pub fn fail_sync(&self, fail: bool) {
        self.state().fail_sync = fail;
    }
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(5)
}

impl Disk for FaultyDisk {
    fn read(&self, parts: &mut [ReadPart<'_>]) -> io::Result<()> {
        let state = self.state();
        if state.fail_reads {
            return Err(eio());
        }
        for (offset, into) in parts {
            assert_eq!(*offset % SECTOR as u64, 0);
            assert_eq!(into.len() % SECTOR, 0);
            if *offset + into.len() as u64 > state.len {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            get(&state.current, *offset, into);
        }
        Ok(())
    }

    fn write(&self, parts: &[WritePart<'_>]) -> io::Result<()> {
        let mut state = self.state();
        for (offset, data) in parts {
            assert_eq!(*offset % SECTOR as u64, 0);
            assert_eq!(data.len() % SECTOR, 0);
            if state.fail_writes {
                return Err(eio());
            }
            if *offset + data.len() as u64 > state.len {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut offset = *offset;
            if let Some(away) = state.misdirect.take() {
                // A misdirected write reports success.
                let room = (state.len - data.len() as u64) / BLOCK as u64;
                offset =
                    (offset / BLOCK as u64 + 1 + away) % (room + 1) * BLOCK as u64 + offset % BLOCK as u64;
                offset = offset.min(state.len - data.len() as u64);
            }
            put(&mut state.current, offset, data);
            state.unsynced.push((offset, data.to_vec()));
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state();
        if state.fail_sync {
            return Err(eio());
        }
        for (offset, data) in std::mem::take(&mut state.unsynced) {
            put(&mut state.stable, offset, &data);
        }
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut state = self.state();
        if len > state.limit {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.len = state.len.max(len);
        Ok(())
    }

    fn len(&self) -> u64 {
        self.state().len
    }

    fn align(&self) -> usize {
        self.state().align
    }

    fn space(&self) -> io::Result<Space> {
        let state = self.state();
        Ok(Space { total_bytes: state.limit, available_bytes: state.limit - state.len })
    }
}
