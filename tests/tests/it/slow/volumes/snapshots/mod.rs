//! Snapshots of a volume that several hosts write, also while processes are killed.
//!
//! The writers relay a counter from host to host, so a snapshot that is not one moment shows an effect without its
//! cause. Every snapshot must keep its checksums. `BRICKYARD_SNAPSHOT_ROUNDS` sets the length.
//!
//! Two more volumes have a model, and change between the kills. The test reads both through the `.snapshots` of random
//! directories. It rolls one of them back, and compares the predicted [`space`] of the other with the model. A long run
//! also compares the predictions with what the bricks free.

mod changes;
mod space;
mod tree;
pub mod volume;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::{EVICTION, LOST_WRITES, OUTAGE};
use brickyard_tests::run::Group;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::snapshots::{self, Checksums};
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, Shape, uncached, wait};
use rustix::io::Errno;

use crate::slow::coherence::reads::{ensure_bytes, open, two_mounts};
use volume::ModeledVolume;

const LIMIT: Duration = Duration::from_secs(180);
/// The longest wait until deleted snapshots are freed: their grace, and that of the merged layers.
pub const GRACES: Duration = Duration::from_secs(800);
/// The rounds of a short run, one for each kind of process.
const FEW_ROUNDS: u64 = 3;
/// The least time of a longer run. Layers are merged two minutes after a deletion, and then meet the faults too.
const LONG_RUN: Duration = Duration::from_secs(200);
pub const MIB: usize = 1 << 20;
const HOSTS: usize = 3;
const BRICKS: usize = 3;
const REPLICAS: u32 = 2;
/// A random snapshot is deleted when there are more.
const MOST_SNAPSHOTS: usize = 2;
/// The offset of the counter in a relay file. It is past the size of an inline file.
const COUNTER_AT: u64 = 8192;
const LEDGER_BYTES: usize = 300_000;

/// Changes the files of one host and a shared one, until a call fails. Between two changes it relays a counter: the first
/// host raises its own, and each other host copies that of the host before it. It also keeps one file mapped, and
/// makes the writes of [`ledger`].
const WRITER: &str = r#"
import itertools, mmap, os, random, sys, time
volume, host, rng, sys.stderr = sys.argv[1], int(sys.argv[2]), random.Random(sys.argv[3]), open(sys.argv[4], "a")
own, source = os.open(f"{volume}/relay{host}", os.O_RDWR), os.open(f"{volume}/relay{max(host - 1, 0)}", os.O_RDONLY)
shared = os.open(f"{volume}/shared", os.O_RDWR)
def any_path(): return f"{volume}/host{host}/{rng.choice('ab')}/{rng.randrange(3)}"
def new_file(name):
    file = os.open(f"{volume}/host{host}/new", os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    os.ftruncate(file, 300_000)
    os.rename(f"{volume}/host{host}/new", f"{volume}/host{host}/{name}")
    return file
ledger, mapped = new_file("ledger"), mmap.mmap(new_file("mapped"), 0)
for step in itertools.count(1):
    os.pwrite(ledger, bytes([step % 255 + 1]) * (step * 7919 % 9000), 8 + step * 104_729 % 290_000)
    os.pwrite(ledger, step.to_bytes(8, "little"), 0)
    mapped[rng.randrange(len(mapped))] = rng.randrange(256)
    if rng.randrange(8) == 0: mapped.flush()
    counter = int.from_bytes(os.pread(source, 8, 8192), "little") + (host == 0)
    os.pwrite(own, counter.to_bytes(8, "little"), 8192)
    path, at, data = any_path(), rng.randrange(300_000), rng.randbytes(rng.choice([1, 700, 4096, 90_000]))
    with open(os.open(path, os.O_RDWR | os.O_CREAT), "r+b", buffering=0) as file:
        match rng.randrange(8):
            case 0: os.rename(path, any_path())
            case 1: os.unlink(path)
            case 2: file.truncate(rng.choice([0, at]))
            case 3: os.pwrite(shared, data, rng.randrange(5 << 20))
            case 4:
                file.truncate(max(file.seek(0, os.SEEK_END), at + len(data)))
                with mmap.mmap(file.fileno(), 0) as pages:
                    pages[at : at + len(data)] = data
            case _: os.pwrite(file.fileno(), data, rng.choice([0, at]))
    time.sleep(float(sys.argv[5]))
"#;

fn counter(dir: &Path, host: usize) -> Result<u64> {
    let mut bytes = [0; 8];
    File::open(dir.join(format!("relay{host}")))?.read_exact_at(&mut bytes, COUNTER_AT)?;
    Ok(u64::from_le_bytes(bytes))
}

/// The content of a writer's ledger after so many steps, without the count in its first eight bytes.
fn ledger(steps: usize) -> Vec<u8> {
    let mut bytes = vec![0; LEDGER_BYTES - 8];
    for step in 1..=steps {
        bytes[step * 104_729 % 290_000..][..step * 7919 % 9000].fill((step % 255 + 1) as u8);
    }
    bytes
}

/// A snapshot has all writes of the steps that a ledger counts, and at most those of the next one.
fn verify_ledger(snapshot: &Path, host: usize) -> Result<()> {
    let found = uncached::read(snapshot.join(format!("host{host}/ledger")))?;
    ensure!(found.len() == LEDGER_BYTES, "ledger {host} has {} bytes", found.len());
    let steps = usize::from_le_bytes(found[..8].try_into()?);
    let (before, after) = (ledger(steps), ledger(steps + 1));
    let wrong = (0..before.len()).find(|at| ![before[*at], after[*at]].contains(&found[8 + at]));
    ensure!(steps > 0 && wrong.is_none(), "ledger {host} differs at {wrong:?} after {steps} steps");
    Ok(())
}

/// Three hosts that run [`WRITER`] in one volume.
struct Story {
    /// They end before the cluster does.
    writers: Vec<Group>,
    cluster: HostCluster,
    /// The volume on each host's mount.
    volumes: Vec<PathBuf>,
    snapshots: BTreeMap<String, Checksums>,
    /// It is rolled back, so its files share blocks.
    rolled_back: ModeledVolume,
    /// The model knows its blocks.
    measured: ModeledVolume,
    rng: Rng,
    is_long: bool,
}

impl Story {
    fn start(seed: u64, is_long: bool) -> Result<Story> {
        let mut cluster =
            HostCluster::prepare_with_three_servers(Shape { bricks: BRICKS, replicas: REPLICAS })?;
        cluster.allow_logs(&[OUTAGE, EVICTION, LOST_WRITES]);
        let mounts = (0..HOSTS).map(|_| cluster.add_mount()).collect::<Result<Vec<_>>>()?;
        let volume = snapshots::new_volume(&mounts[0], "volume")?;
        File::create(volume.join("shared"))?;
        for host in 0..HOSTS {
            fs::write(volume.join(format!("relay{host}")), [0; COUNTER_AT as usize + 8])?;
            ["a", "b"]
                .iter()
                .try_for_each(|dir| fs::create_dir_all(volume.join(format!("host{host}/{dir}"))))?;
        }
        // A kill of this mount must not lose what the writers need.
        snapshots::take(&volume, "empty")?;
        let volumes = mounts.iter().map(|mount| mount.join("volume")).collect();
        let mut rng = Rng::new(seed);
        let rolled_back = ModeledVolume::create(&mounts, "rolled-back", 1, Rng::new(rng.bits()))?;
        let measured = ModeledVolume::create(&mounts, "measured", space::EXACT_UNIT, Rng::new(rng.bits()))?;
        let mut story = Story {
            writers: Vec::new(),
            cluster,
            volumes,
            snapshots: BTreeMap::new(),
            rolled_back,
            measured,
            rng,
            is_long,
        };
        story.writers = (0..HOSTS).map(|host| story.start_writer(host)).collect::<Result<_>>()?;
        Ok(story)
    }

    fn errors_of(&self, host: usize) -> PathBuf {
        self.cluster.workshop().path().join(format!("writer{host}.log"))
    }

    fn start_writer(&mut self, host: usize) -> Result<Group> {
        let python = Run::new("/usr/bin/python3").args(["-c", WRITER]).arg(&self.volumes[host]);
        let python = python.args([host.to_string(), self.rng.bits().to_string()]).arg(self.errors_of(host));
        python.arg(if self.is_long { "0.02" } else { "0.2" }).start()
    }

    /// Waits until the counter has passed all hosts some more times. No writer may have failed.
    fn let_them_write(&mut self) -> Result<()> {
        let wanted = counter(&self.volumes[0], 0)? + 10;
        wait::until_true("the counter reaches the last host", LIMIT, || {
            for host in 0..HOSTS {
                if let Some(status) = self.writers[host].0.try_wait()? {
                    anyhow::bail!("writer {host}: {status}: {}", fs::read_to_string(self.errors_of(host))?);
                }
            }
            Ok(counter(&self.volumes[HOSTS - 1], HOSTS - 1)? >= wanted)
        })
    }

    /// Kills a brick, the leader or the mount of a host, and starts it again.
    fn kill(&mut self, round: u64, host: usize) -> Result<()> {
        let process = match round % 3 {
            0 => &mut self.cluster.bricks[self.rng.below(BRICKS as u64) as usize],
            1 => self.cluster.leader()?,
            _ => &mut self.cluster.mounts[host],
        };
        eprintln!("round {round}: {} is killed", process.name());
        process.kill9()?;
        process.start()?;
        if round % 3 == 2 {
            self.writers[host] = self.start_writer(host)?;
        }
        self.cluster.wait_whole(LIMIT)
    }

    /// One host takes a snapshot and deletes another during a kill.
    fn round(&mut self, round: u64) -> Result<()> {
        self.let_them_write()?;
        let host = self.rng.below(HOSTS as u64) as usize;
        let (volume, name) = (self.volumes[host].clone(), format!("round-{round}"));
        let names: Vec<String> = self.snapshots.keys().cloned().collect();
        let deleted = self.rng.pick(&names).filter(|_| names.len() >= MOST_SNAPSHOTS);
        self.snapshots.retain(|name, _| Some(name) != deleted);
        let (before, delay) = (counter(&volume, 0)?, Duration::from_millis(self.rng.below(100)));
        let snapshot = std::thread::scope(|scope| {
            let taker = scope.spawn(|| {
                // The kill then comes before, during or after the pause.
                std::thread::sleep(delay);
                let snapshot = snapshots::take(&volume, &name)?;
                deleted.map_or(Ok(()), |name| snapshots::delete(&volume, name)).map(|()| snapshot)
            });
            self.kill(round, (host + 1) % HOSTS)?;
            taker.join().map_err(|_| anyhow!("the thread has panicked"))?
        })?;
        let counters = (0..HOSTS).map(|host| counter(&snapshot, host)).collect::<Result<Vec<_>>>()?;
        ensure!(counters[0] >= before, "{name} lacks a write that had returned: {counters:?} after {before}");
        ensure!(counters.iter().rev().is_sorted(), "{name} has an effect without its cause: {counters:?}");
        // A killed mount loses its unsynced writes in any order.
        (0..HOSTS)
            .filter(|writer| round % 3 != 2 || *writer != (host + 1) % HOSTS)
            .try_for_each(|writer| verify_ledger(&snapshot, writer))?;
        self.snapshots.insert(name, Checksums::of(&snapshot)?);
        self.verify(&self.volumes[(host + 2) % HOSTS])
    }

    fn round_of_models(&mut self) -> Result<()> {
        self.rolled_back.round_with_rollbacks()?;
        self.measured.round_without_rollbacks()?;
        while !space::has_data_to_free(&self.measured) {
            self.measured.round_without_rollbacks()?;
        }
        space::verify_prediction(&mut self.measured)
    }

    fn verify(&self, volume: &Path) -> Result<()> {
        self.snapshots
            .iter()
            .try_for_each(|(name, checksums)| checksums.verify(&snapshots::path(volume, name)))
    }

    /// A brick is lost for good, and an empty one gets replicas of its chains.
    fn replace_brick(&mut self) -> Result<()> {
        let cluster = &mut self.cluster;
        cluster.bricks[0].kill9()?;
        cluster.add_brick(BRICKS)?;
        wait::until_true("the dead brick is removed", LIMIT, || {
            Ok(cluster.admin(&["brick", "remove", "0", "--force"])?.run()?.status.success())
        })?;
        cluster.wait_whole(LIMIT)
    }
}

/// Only the longer runs of the soak tier have merges, and wait until space is freed.
#[test]
fn snapshots_keep_their_checksums_under_faults() -> Result<()> {
    let seed = seed::of_this_run()?;
    run_story(seed).with_context(|| format!("BRICKYARD_SEED={seed}"))
}

fn run_story(seed: u64) -> Result<()> {
    let rounds = setting("BRICKYARD_SNAPSHOT_ROUNDS", FEW_ROUNDS)?;
    let is_long = rounds > FEW_ROUNDS;
    let mut story = Story::start(seed, is_long)?;
    let begun = Instant::now();
    for round in (0..).take_while(|round| *round < rounds || is_long && begun.elapsed() < LONG_RUN) {
        story
            .round(round)
            .and_then(|()| story.round_of_models())
            .with_context(|| format!("round {round}"))?;
    }
    story.replace_brick()?;
    story.let_them_write()?;
    story.writers.clear();
    if is_long {
        space::verify_deletion(&story.cluster, &mut story.measured)?;
        space::verify_deletion_with_clones(&story.cluster, &mut story.rolled_back)?;
    }
    space::verify_prediction(&mut story.measured)?;
    story.measured.verify()?;
    story.rolled_back.verify()?;
    // A new mount has nothing cached. The chains that both bricks were in have only their new replicas then.
    let volume = story.cluster.add_mount()?.join("volume");
    story.cluster.bricks[1].kill9()?;
    story.verify(&volume).context("after the replacement of a brick")?;
    story.cluster.bricks[1].start()?;
    story.cluster.wait_whole(LIMIT)?;
    story.cluster.check(true)?;
    story.cluster.finish()
}

#[test]
fn snapshot_names_are_coherent_between_mounts() -> Result<()> {
    let (mut cluster, [here, there]) = two_mounts()?;
    let theirs = there.join("volume");
    fs::create_dir(&theirs)?;
    ensure!(theirs.read_dir()?.count() == 0 && !theirs.join(".snapshots").exists());
    let volume = here.join("volume");
    Run::new(binary()?).args(["volume", "create"]).arg(&volume).ok()?;
    fs::create_dir(theirs.join("dir"))?;
    for round in 0..5 {
        // The other mount has these under its delegation and in its buffers.
        let (name, bytes) = (format!("dir/{round}"), seed::bytes(round, 0, 50_000));
        let files = [open(&theirs.join("dir/file"))?, open(&theirs.join(&name))?];
        ensure!(!snapshots::path(&theirs, "s").exists());
        files.iter().try_for_each(|file| file.write_all_at(&bytes, 0))?;
        snapshots::take(&volume, "s")?;
        files.iter().try_for_each(|file| file.write_all_at(b"later", 0))?;
        for path in ["dir/file", &name].map(|name| snapshots::path(&theirs, "s").join(name)) {
            ensure_bytes(&fs::read(&path)?, &bytes).with_context(|| format!("round {round}"))?;
        }
        ensure!(theirs.join(".snapshots").read_dir()?.count() == 1);
        snapshots::delete(&volume, "s")?;
    }

    let checksums = Checksums::of(&snapshots::take(&volume, "kept")?)?;
    fs::remove_file(volume.join("dir/file"))?;
    let of_snapshot = cluster.add_mount_of("/volume/.snapshots/kept", "")?;
    checksums.verify(&of_snapshot)?;
    ensure!(rustix::fs::unlink(of_snapshot.join("dir/file")) == Err(Errno::ROFS));
    checksums.verify(&snapshots::path(&cluster.add_mount_of("/volume", "")?, "kept"))?;
    let below = cluster.add_mount_of("/volume/dir", "")?;
    ensure!(snapshots::path(&below, "kept/file").exists());
    cluster.finish()
}

/// The bricks demand a grant from such a mount, for the snapshot's layers as for the live ones.
#[test]
fn mount_without_root_reads_what_a_snapshot_allows_others() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    let (volume, old) = (snapshots::new_volume(&cluster.add_mount()?, "volume")?, seed::bytes(1, 0, 100_000));
    let chmod = |name: &str, mode| fs::set_permissions(volume.join(name), fs::Permissions::from_mode(mode));
    for (name, mode) in [("shared", 0o666), ("secret", 0o600)] {
        fs::write(volume.join(name), &old).and_then(|()| chmod(name, mode))?;
    }
    snapshots::take(&volume, "s")?;
    chmod("secret", 0o644)?;
    let token = cluster.token("client", &["--no-root"])?;
    cluster.start_mount_with(&format!(",token={token}"))?;
    let theirs = cluster.mountpoint().join("volume");
    let snapshot = snapshots::path(&theirs, "s");

    open(&theirs.join("shared"))?.write_all_at(b"new", 5000)?;
    ensure_bytes(&uncached::read(theirs.join("shared"))?, &[&old[..5000], b"new", &old[5003..]].concat())?;
    ensure_bytes(&uncached::read(snapshot.join("shared"))?, &old)?;
    ensure_bytes(&uncached::read(theirs.join("secret"))?, &old)?;
    for path in [snapshot.join("secret"), snapshots::path(&theirs, ".raw/s/secret")] {
        ensure!(fs::read(path).is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::ACCESS)));
    }
    ensure!(rustix::fs::rmdir(&snapshot) == Err(Errno::PERM), "the mount has deleted root's snapshot");
    cluster.finish()
}
