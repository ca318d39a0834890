//! Staged replacements that mix new and existing blocks.

use super::*;

const LEN: u32 = 4 << 20;

/// Stages a replacement of `len` bytes in which these blocks are filled with twos.
fn with_twos(
    store: &TestStore,
    len: u32,
    blocks: impl IntoIterator<Item = u32>,
) -> Result<Staged, StoreError> {
    let (mut staged, mut offset) = (Staged::of(key(0)), 0);
    for at in blocks.into_iter().map(|block| block * BLOCK_BYTES) {
        store.stage_existing(&mut staged, Extent { offset, len: at - offset })?;
        store.stage(&mut staged, at, &vec![2; BLOCK].into())?;
        offset = at + BLOCK_BYTES;
    }
    store.stage_existing(&mut staged, Extent { offset, len: len - offset })?;
    Ok(staged)
}

/// This covers a few blocks, and more than can be deferred.
#[test]
fn replacement_writes_only_new_blocks() {
    for every in [400, 3] {
        let (machine, mut bytes) = (machine(), vec![1; LEN as usize]);
        let store = open(&machine);
        write(&store, key(0), 0, &bytes).unwrap();
        store.close().unwrap();
        let (before, blocks) = (store.counters(), (0..LEN / BLOCK_BYTES).step_by(every));
        store
            .switch(key(0), CHAIN, ChunkVersion(2), LEN, with_twos(&store, LEN, blocks.clone()).unwrap())
            .unwrap();
        store.close().unwrap();
        assert_eq!(store.counters().data_bytes - before.data_bytes, (blocks.len() * BLOCK) as u64);
        assert_eq!(store.counters().read_bytes, before.read_bytes);
        nothing_leaks(&store);
        bytes.chunks_mut(BLOCK).step_by(every).for_each(|block| block.fill(2));
        compare(&open(&machine.crash(&mut Random(1))), &[(key(0), (2, bytes))].into());
    }
}

/// The chunk is removed, or recreated with the same version.
#[test]
fn switch_fails_if_the_chunk_has_changed() {
    for version in [0, 1].map(ChunkVersion) {
        let store = open(&machine());
        write(&store, key(0), 0, &[1; 20_000]).unwrap();
        let staged = with_twos(&store, 20_000, [1]).unwrap();
        store.remove(key(0), ChunkVersion(1)).unwrap();
        if version.0 > 0 {
            write(&store, key(0), 0, &[3; 20_000]).unwrap();
        }
        assert_eq!(
            store.switch(key(0), CHAIN, ChunkVersion(2), 20_000, staged),
            Err(StoreError::Version(version))
        );
        store.commit().unwrap();
        nothing_leaks(&store);
    }
}

/// The chunk may be larger than the overwrite reserve. The reserve never fills a hole.
#[test]
fn full_store_needs_space_only_for_new_blocks() {
    let store = open(&Machine::new(8 << 20, SEGMENT));
    write(&store, key(0), BLOCK_BYTES, &vec![1; LEN as usize - BLOCK]).unwrap();
    assert_eq!((1..).find_map(|n| write(&store, key(n), 0, &[1; BLOCK]).err()), Some(StoreError::NoSpace));
    assert_eq!(with_twos(&store, LEN, [0]).unwrap_err(), StoreError::NoSpace);
    let mut staged = Staged::of(key(0));
    store.stage(&mut staged, BLOCK_BYTES, &vec![2; BLOCK].into()).unwrap();
    store
        .stage_existing(&mut staged, Extent { offset: 2 * BLOCK_BYTES, len: LEN - 2 * BLOCK_BYTES })
        .unwrap();
    store.switch(key(0), CHAIN, ChunkVersion(2), LEN, staged).unwrap();
    store.commit().unwrap();
    nothing_leaks(&store);
}
