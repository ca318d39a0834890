//! Jobs share a snapshot of their frozen directories.

use wire::id::Ino;
use wire::meta::RenameMode;
use wire::meta::volume::{FROZEN_PREFIX, SHARED_FOR, Unchanged, VolumeReply, VolumeRequest};
use wire::version::Added;

use super::rules::touch;
use crate::harness::World;

/// `/v/above/code` is frozen, except for `out` in it.
struct Tree {
    volume: Ino,
    above: Ino,
    code: Ino,
    deep: Ino,
    out: Ino,
    file: Ino,
    result: Ino,
}

fn is_shared_after(uid: u32, change: fn(&mut World, &Tree)) -> bool {
    let (mut world, volume) = World::with_volume();
    let above = world.mkdir(volume, "above");
    let code = world.mkdir(above, "code");
    let [deep, out] = ["deep", "out"].map(|name| world.mkdir(code, name));
    let file = world.written_file(deep, "file", 10);
    let result = world.written_file(out, "result", 10);
    world.snapshot(volume, &format!("{FROZEN_PREFIX}10-a"));
    // Each command moves the clock.
    let taken = world.now;
    change(&mut world, &Tree { volume, above, code, deep, out, file, result });
    world.now = if world.now - taken > 100 { taken + SHARED_FOR.as_secs() as i64 + 1 } else { taken };
    let request = VolumeRequest::Unchanged(Added(Unchanged { uid, dir: code, except: vec![out] }));
    matches!(world.manage(request), VolumeReply::Snapshot(_))
}

#[test]
fn a_snapshot_is_shared_until_its_directory_changes() {
    let harmless: [fn(&mut World, &Tree); 5] = [
        |_, _| {},
        |world, tree| _ = world.file(tree.above, "beside"),
        |world, tree| _ = world.file(tree.out, "new"),
        |world, tree| _ = world.acquire(tree.result),
        |world, tree| _ = world.delegate(tree.out, 1),
    ];
    for (number, change) in harmless.into_iter().enumerate() {
        assert!(is_shared_after(10, change), "harmless change {number}");
    }
    let changes: [fn(&mut World, &Tree); 11] = [
        |world, tree| _ = world.file(tree.code, "new"),
        |world, tree| world.unlink(tree.deep, "file").unwrap(),
        |world, tree| _ = world.set_size(tree.file, 3),
        |world, tree| world.set_xattr(tree.file, "user.a", b"b").unwrap(),
        |world, tree| _ = world.acquire(tree.file),
        |world, tree| _ = world.delegate(tree.deep, 1),
        |world, tree| _ = world.delegate(tree.above, 1),
        |world, tree| world.rename((tree.deep, "file"), (tree.out, "file"), RenameMode::Replace).unwrap(),
        |world, tree| {
            world.rename((tree.volume, "above"), (tree.volume, "moved"), RenameMode::Replace).unwrap()
        },
        |world, tree| {
            world.snapshot(tree.volume, "later");
            touch(world, tree.file);
        },
        |world, _| world.now += 1000,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert!(!is_shared_after(10, change), "change {number}");
    }
    assert!(!is_shared_after(11, |_, _| {}));
}
