//! The time of `brickyard snapshot create`, and the pause that it causes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use brickyard_tests::{HostCluster, seed};

use super::{Options, create_volume, take_snapshot};
use crate::data::{FILES_A_DIRECTORY, MIB, fill_directory};
use crate::measure::{median, median_of, ms};

const WRITERS: usize = 4;
/// The writers fill their buffers in this time.
const STREAM_FOR: Duration = Duration::from_secs(3);

pub fn idle(cluster: &HostCluster, options: &Options) -> Result<()> {
    let (volume, mut filled) = (create_volume(cluster, "volume")?, 0);
    for &thousands in &options.thousands {
        (filled..thousands).try_for_each(|number| fill_directory(&volume, number, 0))?;
        filled = thousands.max(filled);
        // This one recalls the delegations of the fill.
        take_snapshot(&volume, &format!("{thousands}-filled"))?;
        let take = |round| Ok(ms(take_snapshot(&volume, &format!("{thousands}-{round}"))?.took));
        let time = median_of(options.rounds, take)?;
        println!("a snapshot of an idle volume with {} files: {time:.0} ms", filled * FILES_A_DIRECTORY);
    }
    Ok(())
}

/// The pause is the longest `write` of any mount. A saturated cluster delays writes without a snapshot too.
pub fn pause(cluster: &mut HostCluster, options: &Options) -> Result<()> {
    let mut volumes = vec![create_volume(cluster, "volume")?];
    for _ in 1..WRITERS {
        volumes.push(cluster.add_mount()?.join("volume"));
    }
    let (longest_us, is_over) = (&AtomicU64::new(0), &AtomicBool::new(false));
    let longest_s = || longest_us.swap(0, Ordering::Relaxed) as f64 / 1e6;
    let measure = || -> Result<[Vec<f64>; 3]> {
        let [mut without, mut with, mut command] = [Vec::new(), Vec::new(), Vec::new()];
        for round in 0..options.rounds {
            std::thread::sleep(STREAM_FOR);
            without.push(longest_s());
            command.push(take_snapshot(&volumes[0], &round.to_string())?.took.as_secs_f64());
            std::thread::sleep(STREAM_FOR);
            with.push(longest_s());
        }
        Ok([without, with, command])
    };
    let [without, with, command] = std::thread::scope(|scope| {
        let files = volumes.iter().enumerate().map(|(number, volume)| volume.join(number.to_string()));
        let writers: Vec<_> =
            files.map(|path| scope.spawn(move || stream(&path, options, longest_us, is_over))).collect();
        let figures = measure();
        is_over.store(true, Ordering::Relaxed);
        writers.into_iter().try_for_each(|writer| writer.join().ok().context("a writer panicked")?)?;
        figures
    })?;
    println!(
        "four mounts stream: the longest write takes {:.2} s around a snapshot and {:.2} s without; the snapshot {:.2} s",
        median(&with),
        median(&without),
        median(&command)
    );
    Ok(())
}

/// Writes a file again and again, and notes its longest write.
fn stream(path: &Path, options: &Options, longest_us: &AtomicU64, is_over: &AtomicBool) -> Result<()> {
    let (file, block) = (File::create(path)?, seed::bytes(1, 0, MIB as usize));
    for number in (0..options.stream_mib).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let begun = Instant::now();
        file.write_all_at(&block, number * MIB)?;
        longest_us.fetch_max(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
    }
    Ok(file.sync_all()?)
}
