//! Large files that are read past the kernel's cache (`-o streams=`): reads see every change, and little comes over the link twice.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::kernel::Mapping;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::{HostCluster, Shape, wait};

const LIMIT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;
/// Just enough for a stream.
const BYTES: usize = 64 * MIB + 5000;

/// A file on two machines.
struct Scene {
    cluster: HostCluster,
    content: Vec<u8>,
    /// Where it is read,
    here: PathBuf,
    /// and where it was written.
    there: PathBuf,
}

impl Scene {
    fn new() -> Result<Scene> {
        Scene::with(",streams=16")
    }

    /// `options` of the mount that reads, each after a comma.
    fn with(options: &str) -> Result<Scene> {
        let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 1 })?;
        let (here, there) =
            (cluster.add_mount_with(options)?.join("file"), cluster.mountpoint().join("file"));
        let content = seed::bytes(1, 0, BYTES);
        std::fs::write(&there, &content)?;
        File::open(&there)?.sync_all()?;
        // This recalls the writer's lease, under which every handle would bypass the cache.
        File::open(&here)?.read_exact(&mut [0])?;
        Ok(Scene { cluster, content, here, there })
    }

    /// Bytes that come over the link of the mount that reads, while something is done.
    fn moved(&self, work: impl FnOnce() -> Result<()>) -> Result<usize> {
        let before = self.cluster.mounts[0].received_bytes()?;
        work()?;
        Ok((self.cluster.mounts[0].received_bytes()? - before) as usize)
    }

    /// Reads so many bytes, or up to the end, and compares them.
    fn read(&self, file: &File, at: usize, len: usize) -> Result<()> {
        let mut bytes = vec![0xee; len];
        let read = file.read_at(&mut bytes, at as u64)?;
        let expected = &self.content[at.min(self.content.len())..(at + len).min(self.content.len())];
        ensure!(bytes[..read] == *expected, "{len} bytes at {at} read wrong ({read} came)");
        Ok(())
    }

    fn read_all(&self, file: &File) -> Result<()> {
        (0..self.content.len()).step_by(MIB).try_for_each(|at| self.read(file, at, MIB))
    }

    /// Whether the bytes come from the bricks again when they are read again.
    fn is_stream(&self, file: &File) -> Result<bool> {
        self.read_all(file)?;
        Ok(self.moved(|| self.read_all(file))? > BYTES / 2)
    }

    /// Writes through another handle, which is closed then.
    fn write(&mut self, is_here: bool, at: usize, bytes: &[u8]) -> Result<()> {
        let path = if is_here { &self.here } else { &self.there };
        File::options().write(true).open(path)?.write_all_at(bytes, at as u64)?;
        self.content.resize(self.content.len().max(at + bytes.len()), 0);
        self.content[at..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    }
}

/// What was read ahead or kept is overwritten, cut and made longer, on either machine, also with the time put back.
#[test]
fn a_stream_sees_every_change() -> Result<()> {
    let (mut scene, mut dice) = (Scene::new()?, Rng::new(seed::of_this_run()?));
    let file = File::open(&scene.here)?;
    ensure!(scene.is_stream(&file)?, "it is no stream");
    for round in 0..120 {
        let (cuts, step) = (round % 10 == 9, 1 << dice.between(9, 20));
        let at = dice.between(if cuts { 60 * MIB as u64 } else { 0 }, BYTES as u64 - 1) as usize;
        // Some go on for long enough to be read ahead for.
        (0..6).try_for_each(|nth| scene.read(&file, at + nth * step, step))?;
        let changed = at + dice.below(12 * step as u64) as usize;
        let (is_here, time) = (dice.chance(30), std::fs::metadata(&scene.there)?.modified()?);
        if cuts {
            // Within what was read; zeros come in its place.
            for len in [at + 100, BYTES] {
                File::options().write(true).open(&scene.there)?.set_len(len as u64)?;
                scene.content.resize(len, 0);
                scene.read(&file, at, step)?;
            }
        } else {
            scene.write(is_here, changed, &seed::bytes(round, 0, 700))?;
        }
        if round % 3 == 0 {
            File::open(&scene.there)?.set_modified(time)?;
        }
        scene.read(&file, changed.saturating_sub(100), 900)?;
        (0..12).try_for_each(|nth| scene.read(&file, at + nth * step, step))?;
    }
    std::fs::remove_file(&scene.there)?;
    scene.read_all(&file)?;
    drop(file);
    scene.cluster.finish()
}

/// It is a file like any other to the kernel, too.
#[test]
fn a_stream_agrees_with_mappings_and_is_copied() -> Result<()> {
    let mut scene = Scene::new()?;
    let mut file = File::open(&scene.here)?;
    ensure!(scene.is_stream(&file)?, "it is no stream");
    ensure!(
        Mapping::read_only(&file, BYTES)?.read(0, BYTES) == scene.content,
        "its mapping shows other bytes"
    );
    scene.read(&file, 5000, 100)?;
    let writer = File::options().read(true).write(true).open(&scene.here)?;
    let mut mapping = Mapping::shared(&writer, MIB)?;
    mapping.write(5010, b"stored");
    scene.content[5010..5016].copy_from_slice(b"stored");
    scene.read(&file, 5000, 100)?;
    drop((mapping, writer));
    // By `sendfile`.
    let copy = scene.cluster.workshop().path().join("copy");
    std::io::copy(&mut file, &mut File::create(&copy)?)?;
    ensure!(std::fs::read(&copy)? == scene.content, "the copy differs");
    drop(file);
    scene.cluster.finish()
}

/// A glance at its head; an index that is looked into again and again; a shell, which reads a page for each line.
#[test]
fn a_stream_fetches_little_twice() -> Result<()> {
    let scene = Scene::new()?;
    let mut file = File::open(&scene.here)?;
    let moved = scene.moved(|| (0..20).try_for_each(|nth| scene.read(&file, nth * 4096, 4096)))?;
    ensure!(moved < MIB / 2, "{moved} bytes came for a glance");
    let moved =
        scene.moved(|| (0..4000).try_for_each(|nth| scene.read(&file, nth % 4 * 15 * MIB + 7, 3000)))?;
    ensure!(moved < MIB / 2, "{moved} bytes came for an index");
    let moved = scene.moved(|| {
        (56 * MIB..BYTES - 4096).step_by(500).try_for_each(|at| {
            file.seek(SeekFrom::Start(at as u64))?;
            let mut page = [0; 4096];
            file.read_exact(&mut page)?;
            ensure!(page == scene.content[at..][..4096], "the line at {at} reads wrong");
            Ok(())
        })
    })?;
    ensure!(moved < 10 * MIB, "{moved} bytes came for 8 MiB of lines");
    ensure!(scene.is_stream(&file)?, "it is no stream");
    drop(file);
    scene.cluster.finish()
}

/// Jobs of one machine that have the same input do not each fetch it.
#[test]
fn readers_share_pages() -> Result<()> {
    let scene = Scene::new()?;
    let files = (0..5).map(|_| File::open(&scene.here)).collect::<Result<Vec<_>, _>>()?;
    let moved = scene.moved(|| files.iter().try_for_each(|file| scene.read_all(file)))?;
    ensure!(moved < 5 * BYTES / 2, "{moved} bytes came");
    drop(files);
    scene.cluster.finish()
}

#[test]
fn who_jumps_about_gets_pages_next_time() -> Result<()> {
    let scene = Scene::new()?;
    let file = File::open(&scene.here)?;
    ensure!(scene.is_stream(&file)?, "it is no stream");
    (0..1200).try_for_each(|nth| scene.read(&file, (4 + nth % 4 * 14) * MIB + nth * 4096, 100))?;
    drop(file);
    // The first may come before the kernel has told that it is closed.
    for _ in 0..2 {
        ensure!(!scene.is_stream(&File::open(&scene.here)?)?, "it is a stream again");
    }
    scene.cluster.finish()
}

#[test]
fn there_are_no_more_streams_than_allowed() -> Result<()> {
    let scene = Scene::with(",streams=1")?;
    let other = scene.here.with_extension("other");
    File::create(scene.there.with_extension("other"))?.set_len(BYTES as u64)?;
    let other = File::open(other)?;
    ensure!(!scene.is_stream(&File::open(&scene.here)?)?, "it is a second stream");
    drop(other);
    wait::until_true("its place is given to the next", LIMIT, || {
        // A file whose pages the kernel has is no stream.
        File::open(&scene.there)?.set_modified(std::time::SystemTime::now())?;
        scene.is_stream(&File::open(&scene.here)?)
    })?;
    scene.cluster.finish()
}

/// With pages the kernel asks before each read whether the file has changed, whatever way it is read in.
#[test]
fn there_are_none_unless_they_are_asked_for() -> Result<()> {
    let scene = Scene::with("")?;
    ensure!(!scene.is_stream(&File::open(&scene.here)?)?, "it is a stream");
    scene.cluster.finish()
}
