//! The space that the deletion of a snapshot frees, and the space that is still to return. The unit is a chunk.

use std::collections::{BTreeMap, BTreeSet};

use namespace::snapshots::replicated::space::returning;
use wire::fuzz::Campaign;
use wire::id::{Ino, SnapshotId};
use wire::layer::visible;
use wire::meta::volume::*;
use wire::meta::*;
use wire::ranges::Ranges;
use wire::version::Added;

use super::super::bricks::{CHUNK, chunks, layers_of};
use super::Simulation;
use crate::harness::{name, new};

type Counts = BTreeMap<SnapshotId, u64>;

/// The families of all pages, and the number of pages.
fn families(site: &mut Simulation) -> (Vec<Vec<FamilyLayer>>, usize) {
    let mut families = Vec::new();
    let mut pages = 0;
    let mut next = Some(SavedVersion::default());
    while let Some(from) = next {
        let request = VolumeRequest::Families(Added(FamiliesRequest { volume: site.roots[0], from }));
        let VolumeReply::Families(Added(page)) = site.world.manage(request) else { panic!() };
        families.extend(page.families);
        pages += 1;
        next = page.next;
    }
    (families, pages)
}

/// What a mount computes.
fn predicted(site: &mut Simulation) -> Counts {
    let mut counts = Counts::new();
    for family in families(site).0 {
        let mut descent = Descent::default();
        for member in &family {
            let stored = site.bricks.chunks_of(member.layer.data);
            let covered: Ranges =
                stored.iter().map(|(index, _)| index * CHUNK..(index + 1) * CHUNK).collect();
            for (snapshot, sole) in descent.step(member, &covered) {
                for (index, value) in &stored {
                    if *value != 0 && sole.overlaps(index * CHUNK..index * CHUNK + 1) {
                        *counts.entry(snapshot).or_default() += 1;
                    }
                }
            }
        }
    }
    counts
}

/// Reads every file of every snapshot, and counts the chunks that only one snapshot has read.
fn read_by_one(site: &mut Simulation) -> Counts {
    let mut files: Vec<(Option<SnapshotRef>, Ino)> = site.contents.keys().map(|ino| (None, *ino)).collect();
    for (snapshot, tree) in &site.snapshots {
        let regular = tree.values().filter(|node| node.attr.kind == FileKind::File);
        files.extend(regular.map(|node| (Some(*snapshot), node.attr.ino)));
    }
    let mut readers: BTreeMap<(Ino, u64), BTreeSet<Option<SnapshotRef>>> = BTreeMap::new();
    for (snapshot, ino) in files {
        let file = site.reader(snapshot).file(ino);
        if file.attr.nlink == 0 || file.inline.is_some() {
            continue;
        }
        let layers = layers_of(&file);
        for index in 0..chunks(file.attr.size) {
            let highest = visible(&layers)
                .find(|(data, end)| index < chunks(*end) && site.bricks.chunks.contains_key(&(*data, index)));
            if let Some((data, _)) = highest {
                readers.entry((data, index)).or_default().insert(snapshot);
            }
        }
    }
    let mut counts = Counts::new();
    for (chunk, readers) in readers {
        if let [Some(only)] = Vec::from_iter(readers)[..]
            && site.bricks.chunks[&chunk] != 0
        {
            *counts.entry(only.id).or_default() += 1;
        }
    }
    counts
}

/// The prediction is right in every state of the background work.
#[test]
fn predicted_space_equals_the_blocks_of_one_reader() {
    let mut campaign = Campaign::new(4);
    let mut total = 0;
    while campaign.next_round() {
        // These seeds have a finalized upgrade.
        let mut site = Simulation::new(campaign.below(1 << 60) * 4);
        for step in 0..600 {
            site.step();
            if step % 5 == 0 {
                let expected = read_by_one(&mut site);
                assert_eq!(predicted(&mut site), expected, "after step {step}");
                total += expected.values().sum::<u64>();
            }
        }
    }
    assert!(total > 0);
}

/// Deletes a snapshot, and checks the prediction, the status and the bricks.
#[track_caller]
fn assert_frees(site: &mut Simulation, snapshot: SnapshotRef, expected: u64) {
    site.settle();
    assert_eq!(predicted(site).get(&snapshot.id).copied().unwrap_or(0), expected);
    let before = site.bricks.chunks.len() as u64;
    site.delete_snapshot(snapshot);
    let others = predicted(site);
    for _ in 0..8 {
        site.run_truncations();
        let left = (site.bricks.chunks.len() as u64 + expected).saturating_sub(before);
        let status = returning(site.world.store()).unwrap();
        assert!(status.max_bytes >= left * CHUNK, "{left} chunks are left, but the status is {status:?}");
        assert_eq!(predicted(site), others);
        site.pass_time();
        site.prune(usize::MAX);
        site.compact();
        site.assign();
        site.work(true);
    }
    site.settle();
    assert_eq!(before - site.bricks.chunks.len() as u64, expected);
    assert_eq!(returning(site.world.store()).unwrap(), Returning::default());
}

#[test]
fn deletion_frees_the_predicted_space() {
    let mut site = Simulation::new(1);
    let dir = site.roots[0];
    let [edited, _, cloned, twin] = ["edited", "removed", "cloned", "twin"].map(|text| site.file(dir, text));
    site.clone_into(cloned, dir, "kept").unwrap();
    site.clone_into(twin, dir, "other twin").unwrap();
    let first = site.keep_snapshot();
    site.write_chunk(edited, 0, 9);
    site.write_chunk(edited, 3, 9);
    let second = site.keep_snapshot();
    site.write_chunk(edited, 3, 8);
    for text in ["removed", "cloned", "twin", "other twin"] {
        site.world.unlink(dir, text).unwrap();
    }
    assert_eq!(predicted(&mut site), Counts::from([(first.id, 1), (second.id, 1)]));
    assert_frees(&mut site, second, 1);
    assert_frees(&mut site, first, 1 + 3 + 3);
}

/// A reserved inode number is older than its file, as that of an unnamed file is older than its link.
#[test]
fn older_snapshot_keeps_no_file_that_it_lacks() {
    let mut site = Simulation::new(1);
    let parent = site.roots[0];
    let ino = site.world.attr_of(FsRequest::CreateUnnamed { parent, new: new(0o644) }).ino;
    site.contents.insert(ino, Vec::new());
    if site.world.grant(ino).is_some() {
        let file = site.reader(None).file(ino);
        site.leased.insert(ino, file);
    }
    site.write_chunk(ino, 0, 1);
    // Only its writer can link the file, so the snapshot must not release it.
    let leased = std::mem::take(&mut site.leased);
    site.keep_snapshot();
    site.leased = leased;
    site.world.fs(FsRequest::Link { ino, parent, name: name("f"), checked: None.into() }).unwrap();
    site.release(ino);
    let newer = site.keep_snapshot();
    site.world.unlink(parent, "f").unwrap();
    assert_frees(&mut site, newer, 1);
}

#[test]
fn layer_is_merging_until_its_retired_chunks_are_freed() {
    let mut site = Simulation::new(1);
    let dir = site.roots[0];
    let ino = site.file(dir, "f");
    let first = site.keep_snapshot();
    site.write_chunk(ino, 0, 9);
    site.keep_snapshot();
    site.write_chunk(ino, 0, 8);
    site.release(ino);
    site.delete_snapshot(first);
    let is_merging = |site: &mut Simulation| families(site).0.concat().iter().any(|layer| layer.is_merging);
    assert!(!is_merging(&mut site));
    site.pass_time();
    site.pass_time();
    while site.prune(usize::MAX).is_some() {}
    while site.compact().is_some() {}
    assert!(is_merging(&mut site));
    site.run_truncations();
    site.assign();
    site.work(true).unwrap();
    assert!(is_merging(&mut site));
    site.settle();
    assert!(!is_merging(&mut site));
}

#[test]
fn pages_list_each_family_once() {
    let mut site = Simulation::new(1);
    let dir = site.roots[0];
    let source = site.file(dir, "source");
    let names: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    for text in &names {
        site.clone_into(source, dir, text).unwrap();
    }
    site.file(dir, "last");
    let snapshot = site.keep_snapshot();
    for text in names.iter().map(String::as_str).chain(["source", "last"]) {
        site.world.unlink(dir, text).unwrap();
    }
    let (families, pages) = families(&mut site);
    assert_eq!((families.len(), pages), (2, 2));
    assert_eq!(predicted(&mut site), Counts::from([(snapshot.id, 6)]));
}
