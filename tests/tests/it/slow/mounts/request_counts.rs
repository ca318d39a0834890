//! The FUSE requests and the RPCs of common small operations.
//!
//! A mount also sends renewals, polls and batches at fixed intervals, so a loaded machine adds RPCs. Each test therefore takes
//! the lowest of some rounds.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use brickyard_tests::{HostCluster, Shape, kernel, metrics, seed};

const FILES: u64 = 200;
const ROUNDS: u64 = 3;

/// The requests of the first mount.
#[derive(Debug, Clone, Copy)]
struct Requests {
    fuse: u64,
    namespace: u64,
    bricks: u64,
}

struct Mounts {
    cluster: HostCluster,
    here: PathBuf,
    there: PathBuf,
}

impl Mounts {
    /// With one namespace server, small files are inline only if there is one replica.
    fn start() -> Result<Mounts> {
        let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 1 })?;
        cluster.start_mount_with(&format!("{},bindroot", metrics::MOUNT_OPTION))?;
        Ok(Mounts { here: cluster.mountpoint().to_owned(), there: cluster.add_mount()?, cluster })
    }

    fn so_far(&self) -> Result<Requests> {
        let count = |name| metrics::of_mount(self.cluster.client(), name);
        Ok(Requests {
            fuse: count("fuse_requests")?,
            namespace: count("meta_calls")?,
            bricks: count("brick_calls")?,
        })
    }

    /// The lowest counts of some work. It gets the number of the round.
    fn count(&self, work: impl Fn(u64) -> Result<()>) -> Result<Requests> {
        self.count_in(ROUNDS, work)
    }

    fn count_in(&self, rounds: u64, work: impl Fn(u64) -> Result<()>) -> Result<Requests> {
        let mut lowest = Requests { fuse: u64::MAX, namespace: u64::MAX, bricks: u64::MAX };
        for round in 0..rounds {
            let before = self.so_far()?;
            work(round)?;
            let after = self.so_far()?;
            lowest.fuse = lowest.fuse.min(after.fuse - before.fuse);
            lowest.namespace = lowest.namespace.min(after.namespace - before.namespace);
            lowest.bricks = lowest.bricks.min(after.bricks - before.bricks);
        }
        eprintln!("{lowest:?}");
        Ok(lowest)
    }
}

fn create(dir: &Path, number: u64) -> Result<()> {
    Ok(kernel::write_and_close(&dir.join(number.to_string()), &seed::bytes(number, 0, 4096))?)
}

fn verify(dir: &Path, number: u64) -> Result<()> {
    ensure!(
        fs::read(dir.join(number.to_string()))? == seed::bytes(number, 0, 4096),
        "file {number} reads wrong"
    );
    Ok(())
}

fn numbers_of(round: u64) -> std::ops::Range<u64> {
    round * FILES..(round + 1) * FILES
}

#[test]
fn create_under_a_delegation_needs_no_rpc() -> Result<()> {
    let mounts = Mounts::start()?;
    let dir = mounts.here.join("dir");
    fs::create_dir(&dir)?;
    let requests = mounts.count(|round| numbers_of(round).try_for_each(|number| create(&dir, number)))?;
    ensure!(requests.fuse < 8 * FILES && requests.namespace < FILES && requests.bricks == 0, "{requests:?}");
    (0..ROUNDS * FILES).try_for_each(|number| verify(&mounts.there.join("dir"), number))?;
    mounts.cluster.finish()
}

/// `rsync` opens each new file again to set its attributes, and a linker reads what the compiler has written.
#[test]
fn reading_a_new_file_back_needs_no_rpc() -> Result<()> {
    let mounts = Mounts::start()?;
    let dir = mounts.here.join("dir");
    fs::create_dir(&dir)?;
    let create_and_read = |number| create(&dir, number).and_then(|()| verify(&dir, number));
    let requests = mounts.count(|round| numbers_of(round).try_for_each(create_and_read))?;
    ensure!(requests.namespace < FILES, "{requests:?}");

    // Such an open keeps the file, and sees the other host's writes.
    let number = ROUNDS * FILES;
    create(&dir, number)?;
    let file = File::open(dir.join(number.to_string()))?;
    let there = mounts.there.join("dir").join(number.to_string());
    fs::write(&there, "changed")?;
    fs::remove_file(&there)?;
    std::thread::sleep(std::time::Duration::from_secs(3));
    ensure!(std::io::read_to_string(file)? == "changed");
    mounts.cluster.finish()
}

/// One listing by another host is no contention, so the creator gets its delegation back at once.
#[test]
fn one_recall_does_not_end_the_delegations() -> Result<()> {
    let mounts = Mounts::start()?;
    let requests = mounts.count(|round| {
        let dir = mounts.here.join(round.to_string());
        fs::create_dir(&dir)?;
        // A new directory would otherwise belong to the delegation of its parent.
        ensure!(mounts.there.join(round.to_string()).is_dir());
        (0..10).try_for_each(|number| create(&dir, number))?;
        ensure!(fs::read_dir(mounts.there.join(round.to_string()))?.count() == 10);
        (10..FILES).try_for_each(|number| create(&dir, number))
    })?;
    // Without a delegation, each file would cost at least three.
    ensure!(requests.namespace < 2 * FILES, "{requests:?}");
    mounts.cluster.finish()
}

/// The other host reads each file at once, although its `close` has not waited for the data to be stored.
#[test]
fn create_in_a_contested_directory_needs_few_rpcs() -> Result<()> {
    let mounts = Mounts::start()?;
    let [here, there] = [&mounts.here, &mounts.there].map(|mount| mount.join("dir"));
    fs::create_dir(&here)?;
    let requests = mounts.count(|round| {
        numbers_of(round).try_for_each(|number| create(if number % 2 == 0 { &here } else { &there }, number))
    })?;
    let files = FILES / 2;
    ensure!(
        requests.fuse <= 12 * files && requests.namespace <= 8 * files && requests.bricks == 0,
        "{requests:?}"
    );
    for number in numbers_of(ROUNDS).take(20) {
        create(&here, number)?;
        verify(&there, number)?;
    }
    mounts.cluster.finish()
}

/// The requests are those for the path, the directory and the recall of the parent.
#[test]
fn repeated_listing_needs_no_request_for_each_file() -> Result<()> {
    let mounts = Mounts::start()?;
    let [here, there] = [&mounts.here, &mounts.there].map(|mount| mount.join("dir"));
    fs::create_dir(&there)?;
    numbers_of(0).try_for_each(|number| create(&there, number))?;
    let list = || {
        let paths = fs::read_dir(&here)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        let sizes = paths.iter().map(|path| Ok(fs::metadata(path)?.len())).collect::<Result<Vec<_>>>()?;
        ensure!(sizes == [4096; FILES as usize], "{sizes:?}");
        Ok(())
    };
    list()?;
    // A name is lent only when it has not changed for a while.
    std::thread::sleep(std::time::Duration::from_secs(1));
    list()?;
    // A listing that takes longer than a loan needs a request for each further file.
    let requests = mounts.count_in(20, |round| {
        create(&mounts.there, round)?;
        list()
    })?;
    ensure!(
        requests.fuse <= FILES / 10 && requests.namespace <= FILES / 10 && requests.bricks == 0,
        "{requests:?}"
    );
    mounts.cluster.finish()
}

#[test]
fn small_writes_share_their_rpcs() -> Result<()> {
    const WRITES: u64 = 256;
    let mounts = Mounts::start()?;
    let mut expected = seed::bytes(0, 0, 4 << 20);
    fs::write(mounts.here.join("file"), &expected)?;
    let file = File::options().write(true).open(mounts.here.join("file"))?;
    file.sync_all()?;
    // Every fourth block, out of order.
    let offsets = || (0..WRITES).map(|number| (number * 101 % WRITES) * 4 * 4096);
    let data = seed::bytes(1, 0, 4096);
    let requests = mounts.count(|_| {
        offsets().try_for_each(|offset| file.write_all_at(&data, offset))?;
        Ok(file.sync_all()?)
    })?;
    // The kernel asks for the file's capabilities before each write.
    ensure!(
        requests.fuse <= 2 * WRITES + 16 && requests.namespace <= 16 && requests.bricks <= WRITES / 8,
        "{requests:?}"
    );
    offsets().for_each(|offset| expected[offset as usize..][..4096].copy_from_slice(&data));
    ensure!(fs::read(mounts.there.join("file"))? == expected, "the file reads wrong");
    drop(file);
    mounts.cluster.finish()
}
