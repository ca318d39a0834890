//! What `check` finds and repairs in the records of layers and snapshots.

use namespace::command::Op;
use namespace::command::inconsistency::Inconsistency;
use namespace::command::snapshots::LayerOp;
use namespace::fsck::scan::verify;
use namespace::reclaim::replicated::compaction::expired;
use namespace::store::keys;
use namespace::store::layers::{LayerId, Ticket, User, stack, users};
use namespace::store::records::Counters;
use namespace::store::volumes::Volume;
use namespace::txn::load;
use wire::id::{Ino, SnapshotId};
use wire::meta::FsRequest;
use wire::meta::volume::{SnapshotRef, VolumeRequest};
use wire::version::Added;

use super::bricks::CHUNK;
use super::clone_file;
use super::rules::touch;
use crate::harness::{ROOT, World, name};
use crate::rollback::copy;

/// A state with every kind of record. Returns the file in its volume, and the deleted snapshot.
fn scene() -> (World, Ino, SnapshotRef) {
    let (mut world, volume) = World::with_volume();
    let (file, clone) = (world.written_file(volume, "f", CHUNK), world.file(ROOT, "clone"));
    let (source, unused) =
        (world.written_file(ROOT, "source", CHUNK), world.written_file(ROOT, "unused", CHUNK));
    let deleted = world.snapshot(volume, "deleted");
    touch(&mut world, file);
    world.snapshot(volume, "kept");
    touch(&mut world, file);
    world.manage(VolumeRequest::Delete(deleted));
    // One layer waits for a merge, and one has no user.
    for (from, compacts) in [(source, true), (unused, false)] {
        world.fs(clone_file(from, None, clone, CHUNK)).unwrap();
        world.set_size(clone, 0);
        touch(&mut world, from);
        if compacts {
            let entries = expired(world.store(), None, Ticket(u64::MAX), 9).unwrap();
            world.op(Op::Layers(Added(LayerOp::Compact(entries)))).unwrap();
        }
    }
    world.set_size(unused, 0);
    world.assert_consistent();
    (world, file, deleted)
}

fn records(world: &World, tags: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    world.store().dump().into_iter().filter(|(key, _)| tags.contains(&key[0])).collect()
}

fn problems(world: &World) -> Vec<String> {
    verify(world.store()).unwrap().problems
}

#[test]
fn lost_records_of_layers_and_snapshots_are_repaired_or_reported() {
    let (whole, _, deleted) = scene();
    let mut tags = Vec::new();
    for (key, _) in records(&whole, b"abghjlmosux") {
        let (mut world, text) = (copy(&whole), key.escape_ascii());
        world.remove(key.clone());
        // A deleted snapshot loses its record when its pruning begins. The volume then still finds the newer one.
        let is_harmless = key == keys::snapshot(deleted);
        assert_eq!(problems(&world).is_empty(), is_harmless, "{text}");
        let (damaged, repairs) = (records(&world, b"abghjlmosux"), world.repair());
        let is_unused = key[0] == b'l'
            && users(whole.store(), LayerId(keys::first(&key).unwrap()), 1).unwrap().is_empty();
        if b"agjmux".contains(&key[0]) || is_unused {
            assert_eq!(problems(&world), [""; 0], "{text}: {repairs:?}");
            assert!(is_unused || records(&world, b"abhjmosu") == records(&whole, b"abhjmosu"), "{text}");
        } else {
            assert_eq!(problems(&world).is_empty(), is_harmless, "{text}");
            assert!(records(&world, b"abghjlmosux") == damaged, "{text}: {repairs:?}");
        }
        tags.push(key[0]);
    }
    tags.dedup();
    assert_eq!(tags, b"abghjlmosux");
}

#[test]
fn leftovers_are_freed_only_in_a_consistent_state() {
    let (mut world, file, deleted) = scene();
    let (before, stored) = (records(&world, b"amo"), stack(world.store(), file).unwrap());
    let (layer, stranger) = (stored.backing.unwrap().layer, User::File(Ino(999)));
    let volume: Volume = load(world.store(), &keys::volume(deleted.volume)).unwrap().unwrap();
    world.put_record(keys::layer_user(layer, stranger), &stranger);
    world.put_record(keys::data_owner(Ino(999)), &stranger);
    world.put_record(keys::released_layer(Ticket(1), layer), &());
    world.put_record(keys::volume(deleted.volume), &Volume { snapshots: 9, ..volume });
    assert_eq!(problems(&world).len(), 4);
    world.store().put_raw(&keys::stack(file), Some(b"\xff".to_vec()));
    assert_eq!(world.repair(), [""; 0]);
    world.put_record(keys::stack(file), &stored);
    assert_eq!(world.repair().len(), 4);
    world.assert_consistent();
    assert!(records(&world, b"amo") == before);
}

#[test]
fn repair_of_intact_records_changes_nothing() {
    let (mut world, ..) = scene();
    for (key, _) in records(&world, b"abghjlmosuxI").into_iter().chain([Default::default()]) {
        for inconsistency in [Inconsistency::MissingIndex, Inconsistency::Leftover] {
            assert_eq!(world.repair_one(inconsistency(Added(key.clone().into()))), [""; 0]);
        }
    }
}

#[test]
fn counter_of_snapshots_is_advanced() {
    let (mut world, ..) = scene();
    let mut counters: Counters = load(world.store(), keys::COUNTERS).unwrap().unwrap();
    *counters.last_snapshot = SnapshotId(0);
    world.put_record(keys::COUNTERS.to_vec(), &counters);
    world.reopen();
    assert_eq!(world.repair().len(), 2);
    world.assert_consistent();
}

#[test]
fn hard_link_across_an_edge_is_reported() {
    let (mut world, volume) = World::with_volume();
    let ino = world.file(volume, "f");
    world.corrupt_inode(volume, |inode| *inode.is_volume = false);
    world.fs(FsRequest::Link { ino, parent: ROOT, name: name("outside"), checked: None.into() }).unwrap();
    world.corrupt_inode(volume, |inode| *inode.is_volume = true);
    assert_eq!(problems(&world), [format!("file {ino} has links inside and outside of volume {volume}")]);
    world.unlink(ROOT, "outside").unwrap();
    world.assert_consistent();
}
