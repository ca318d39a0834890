//! Clones.

use super::*;

/// A clone has its source's bytes, takes no space and changes independently. Shared blocks become free with their last
/// owner, also after a restart.
#[test]
fn clones_share_blocks_until_written() {
    let machine = machine();
    let store = open(&machine);
    let mut random = Random(3);
    let bytes = random.bytes(300_000);
    write(&store, key(0), 0, &bytes).unwrap();
    store.commit().unwrap();
    let used = store.taken_blocks();
    for n in 1..4 {
        let header =
            apply(&store, key(n), WriteOp::Clone { from: key(0), offset: 0, len: 4 << 20 }, &[]).unwrap();
        assert_eq!((header.blocks, header.delta_blocks), (used as u32, used as i32));
    }
    store.commit().unwrap();
    assert_eq!(store.taken_blocks(), used);
    // Half a block of one of them.
    write(&store, key(1), 70_000, b"its own").unwrap();
    store.commit().unwrap();
    assert_eq!(store.taken_blocks(), used + 1);
    let mut changed = bytes.clone();
    changed[70_000..70_007].copy_from_slice(b"its own");
    drop(store);
    let machine = machine.crash(&mut random);
    let store = open(&machine);
    nothing_leaks(&store);
    for n in [0, 2, 3] {
        assert!(content(&store, key(n)).unwrap().unwrap().1 == bytes, "chunk {n}");
    }
    assert!(content(&store, key(1)).unwrap().unwrap() == (2, changed));
    for n in [0, 3, 2, 1] {
        assert!(store.remove(key(n), ChunkVersion(9)).unwrap().is_some());
        store.commit().unwrap();
        nothing_leaks(&store);
    }
    assert_eq!(store.taken_blocks(), 0);
}

/// The rest of the destination stays. A missing source makes a hole.
#[test]
fn a_clone_replaces_only_its_range() {
    let machine = machine();
    let store = open(&machine);
    write(&store, key(0), 0, &[1; 20 * BLOCK + 5]).unwrap();
    let mut wanted = vec![7; 100 * BLOCK];
    write(&store, key(1), 0, &wanted).unwrap();
    let clone =
        |from, offset, len| apply(&store, key(1), WriteOp::Clone { from: key(from), offset, len }, &[]);
    assert_eq!(clone(0, 10 * BLOCK_BYTES, 30 * BLOCK_BYTES).unwrap().delta_blocks, -19);
    wanted[10 * BLOCK..40 * BLOCK].fill(0);
    wanted[10 * BLOCK..20 * BLOCK + 5].fill(1);
    assert_eq!(clone(2, 99 * BLOCK_BYTES, 4 << 20).unwrap().delta_blocks, -1);
    wanted[99 * BLOCK..].fill(0);
    assert!(content(&store, key(1)).unwrap() == Some((3, wanted)));
    for (from, offset, len) in
        [(1, 0, 4096), (0, 1, 4096), (0, 0, 4095), (0, 0, 0), (0, 4096, u32::MAX - 4095)]
    {
        assert_eq!(clone(from, offset, len), Err(StoreError::Range));
    }
    store.commit().unwrap();
    assert_eq!(store.taken_blocks(), 21 + 69);
}
