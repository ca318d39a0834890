//! The bricks free the bytes that no file or snapshot shows any more.

use wire::id::{Ino, PoolId};
use wire::job::JobOutcome;
use wire::layer::Placement;
use wire::meta::*;

use super::super::bricks::{CHUNK, layers_of};
use super::super::clone_file;
use super::Simulation;
use super::class_rules::site;
use super::classes::ARCHIVE;
use crate::harness::truncation;

impl Simulation {
    /// A closed file of eight chunks.
    fn long_file(&mut self, dir: Ino) -> Ino {
        let ino = self.file(dir, "f");
        self.overwrite(ino, 3..8);
        ino
    }

    fn overwrite(&mut self, ino: Ino, chunks: std::ops::Range<u64>) {
        chunks.for_each(|index| self.write_chunk(ino, index, 100 + ino.0 as u8 % 100));
        self.release(ino);
    }

    fn shorten(&mut self, ino: Ino, chunks: u64) {
        self.lease(ino);
        let then = truncation(chunks * CHUNK, self.world.at());
        self.flush(ino, |empty| Flush { then, ..empty });
        self.contents.get_mut(&ino).unwrap().truncate(chunks as usize);
        self.release(ino);
    }

    fn clone_prefix(&mut self, from: Ino, dir: Ino, text: &str, chunks: u64) -> Ino {
        let to = self.world.file(dir, text);
        assert_ne!(self.world.fs(clone_file(from, None, to, chunks * CHUNK)).unwrap(), FsReply::Superseded);
        self.contents.insert(to, self.contents[&from][..chunks as usize].to_vec());
        to
    }

    /// The indexes of the chunks that are left under a data number when the background work has ended.
    fn left_of(&mut self, data: Ino) -> Vec<u64> {
        self.converge(false);
        self.verify_all();
        self.bricks.chunks_of(data).into_iter().map(|(index, _)| index).collect()
    }

    /// The chunks in a file's coded layer.
    fn coded_chunks(&mut self, ino: Ino) -> Option<u64> {
        match layers_of(&self.reader(None).file(ino)).last()?.placement {
            Placement::Coded(layout) => Some(layout.size / CHUNK),
            Placement::Replicated(_) => None,
        }
    }
}

#[test]
fn clones_free_what_all_have_hidden() {
    let (mut site, ..) = site();
    let dir = site.roots[0];
    let file = site.long_file(dir);
    let [short, long] = [("a", 4), ("b", 6)].map(|(text, chunks)| site.clone_prefix(file, dir, text, chunks));
    site.world.unlink(dir, "f").unwrap();
    assert_eq!(site.left_of(file), [0, 1, 2, 3, 4, 5], "the source is deleted");
    site.shorten(long, 5);
    assert_eq!(site.left_of(file), [0, 1, 2, 3, 4], "the longer clone is truncated");
    site.overwrite(long, 1..5);
    assert_eq!(site.left_of(file), [0, 1, 2, 3], "it has overwritten what only it had");
    let snapshot = site.keep_snapshot();
    site.overwrite(short, 0..3);
    assert_eq!(site.left_of(file), [0, 1, 2, 3], "the snapshot shows the rest");
    site.delete_snapshot(snapshot);
    assert_eq!(site.left_of(file), [0, 3]);
    let id = namespace::store::layers::LayerId(site.numbers(b"l")[0]);
    let known = namespace::store::layers::sealed(site.world.store(), id).unwrap().unwrap().known;
    assert!(known.iter().eq([0..CHUNK, 3 * CHUNK..4 * CHUNK]), "{known:?}");
}

#[test]
fn clones_of_clones_free_the_lowest_layer() {
    let (mut site, ..) = site();
    let dir = site.roots[1];
    let file = site.long_file(dir);
    let child = site.clone_into(file, dir, "child").unwrap();
    site.overwrite(child, 0..1);
    let grandchild = site.clone_into(child, dir, "grandchild").unwrap();
    site.overwrite(file, 0..4);
    site.overwrite(child, 2..8);
    site.overwrite(grandchild, 1..3);
    assert_eq!(site.left_of(file), [1, 3, 4, 5, 6, 7]);
}

/// The lost state has deleted one clone, and has merged the other's writes into the shared layer.
#[test]
fn rollback_forgets_the_overwrites() {
    let (mut site, ..) = site();
    let dir = site.roots[1];
    let file = site.long_file(dir);
    let other = site.clone_into(file, dir, "other").unwrap();
    [file, other].into_iter().for_each(|ino| site.overwrite(ino, 0..2));
    let backup = site.back_up();
    site.empty(other);
    site.converge(false);
    site.restore(backup);
    // The map is unchanged, so no adoption follows this step of `brickyard namespace restore`.
    namespace::machine::adoption::skip_lost_numbers(&**site.world.machine.store()).unwrap();
    site.world.reopen();
    site.contents.remove(&other);
    site.converge(false);
}

#[test]
fn coded_layer_loses_its_hidden_bytes() {
    let (mut coded, home, _) = site();
    let file = coded.long_file(home);
    coded.cool();

    let mut site = coded.fork();
    site.overwrite(file, 1..5);
    site.converge(false);
    assert_eq!(site.pools_of(file), [PoolId::DEFAULT], "half of it is overwritten");

    let mut site = coded.fork();
    site.lease(file);
    let written = Some(Written { end: 0, mtime: site.world.at(), allocated_delta_bytes: -5 * CHUNK as i64 });
    site.flush(file, |empty| Flush { written, ..empty });
    site.converge(true);
    assert_eq!(site.pools_of(file), [PoolId::DEFAULT], "most of it is punched");

    let mut site = coded.fork();
    let clone = site.clone_prefix(file, home, "a", 7);
    site.world.unlink(home, "f").unwrap();
    site.converge(false);
    assert_eq!(site.coded_chunks(clone), Some(8), "a small share waits until the file is cold");
    site.cool();
    assert_eq!(site.coded_chunks(clone), Some(7));

    let mut site = coded.fork();
    let clone = site.clone_into(file, home, "a").unwrap();
    [(file, 5), (clone, 6)].into_iter().for_each(|(ino, chunks)| site.shorten(ino, chunks));
    site.cool();
    assert_eq!([file, clone].map(|ino| site.coded_chunks(ino)), [Some(6); 2]);
    [file, clone].into_iter().for_each(|ino| site.overwrite(ino, 0..4));
    site.cool();
    assert!(!site.pools_of(file).contains(&ARCHIVE) && site.bricks.fragments.is_empty());
    assert_eq!(site.bricks.chunks.len(), 4 + 4 + 2, "the clones share what they have not overwritten");
}

#[test]
fn failed_copy_is_freed_at_once() {
    let (mut site, home, _) = site();
    let file = site.file(home, "f");
    site.world.now += 1000;
    site.scan(file, None);
    site.assign();
    let job = site.orders().remove(0);
    site.copy(&job, true);
    site.report(site.worker, job.id, JobOutcome::Failed("no space".into()));
    site.run_truncations();
    assert!(site.bricks.fragments.is_empty());
    site.copy(&job, true);
    site.empty(file);
    site.converge(false);
    assert!(site.bricks.fragments.is_empty(), "late writes are freed after the grace");
}
