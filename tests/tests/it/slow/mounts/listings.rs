//! The listing of a directory that changes meanwhile.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use brickyard_tests::TestDir;

/// A directory of 10,000 entries, listed while others come and go: whoever was there all the time
/// is listed exactly once, nobody twice.
#[test]
fn a_changing_directory_is_listed_right() -> Result<()> {
    const STABLE: usize = 10_000;
    let mut place = TestDir::new()?;
    let dir = place.make_dir("big")?;
    in_parallel(STABLE, |number| {
        File::create(dir.join(format!("stable-{number}")))?;
        Ok(())
    })?;
    let stop = AtomicBool::new(false);
    let rounds = std::thread::scope(|scope| -> Result<usize> {
        let changer = scope.spawn(|| -> Result<usize> {
            let mut round = 0;
            while !stop.load(Ordering::Relaxed) {
                for number in 0..20 {
                    File::create(dir.join(format!("passing-{round}-{number}")))?;
                }
                std::fs::rename(dir.join(format!("passing-{round}-0")), dir.join(format!("moved-{round}")))?;
                std::fs::remove_file(dir.join(format!("moved-{round}")))?;
                for number in 1..20 {
                    std::fs::remove_file(dir.join(format!("passing-{round}-{number}")))?;
                }
                round += 1;
            }
            Ok(round)
        });
        let listed = (0..5).try_for_each(|_| check_listing(&dir, STABLE));
        stop.store(true, Ordering::Relaxed);
        let rounds = changer.join().map_err(|_| anyhow::anyhow!("the changer panicked"))??;
        listed?;
        Ok(rounds)
    })?;
    ensure!(rounds > 0, "nothing changed while the directory was listed");
    place.cool()?;
    check_listing(&dir, STABLE)?;
    ensure!(std::fs::read_dir(&dir)?.count() == STABLE, "names that were removed are listed");
    // Most of it is removed by number, the rest while it is read, as `rm -r` does it.
    in_parallel(STABLE - 2_000, |number| Ok(std::fs::remove_file(dir.join(format!("stable-{number}")))?))?;
    for entry in std::fs::read_dir(&dir)? {
        std::fs::remove_file(entry?.path())?;
    }
    std::fs::remove_dir(&dir).context("the emptied directory")?;
    place.finish()
}

/// Does something for every number below `count`, in several threads: calls that wait for a disk share
/// its flushes.
fn in_parallel(count: usize, work: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    const THREADS: usize = 8;
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..THREADS)
            .map(|first| scope.spawn(move || (first..count).step_by(THREADS).try_for_each(work)))
            .collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?)
    })
}

fn check_listing(dir: &std::path::Path, stable: usize) -> Result<()> {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        *seen.entry(entry?.file_name().to_string_lossy().into_owned()).or_default() += 1;
    }
    for number in 0..stable {
        let count = seen.get(&format!("stable-{number}")).copied().unwrap_or(0);
        ensure!(count == 1, "stable-{number} is listed {count} times");
    }
    let twice: Vec<&String> = seen.iter().filter(|(_, count)| **count > 1).map(|(name, _)| name).collect();
    ensure!(twice.is_empty(), "listed more than once: {twice:?}");
    Ok(())
}
