//! The least that a request can cost on this host.
//!
//! A minimal filesystem does only what no design can avoid: FUSE, TCP on the loopback, AES-GCM, a checksum for each block,
//! and the disk access. Each hop is one thread that runs a request to its end. [`mount`] is the first hop, and [`brick`] has
//! the others.

mod brick;
mod link;
mod mount;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use brickyard_tests::cluster::Workshop;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::data::MIB;
use crate::measure::median_ms;

const PAGE: usize = 4096;
/// The size of the file, and of each brick's data.
const FILE_BYTES: u64 = 128 * MIB;
/// The duration of each measurement.
const DURATION: Duration = Duration::from_millis(500);

/// The cost of one kind of request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Floor {
    pub request: String,
    /// The median duration.
    pub time_us: f64,
    /// The mean CPU time of all hops.
    pub cpu_us: f64,
}

/// Measures each kind of request.
pub fn measure() -> Result<Vec<Floor>> {
    let workshop = Workshop::new()?;
    let dir = workshop.dir("floor")?;
    mount::with(&dir, time_requests).context("cannot measure the floor of a request")
}

/// The Markdown table of the costs.
pub fn table(floors: &[Floor]) -> String {
    let line =
        |floor: &Floor| format!("| {} | {:.0} | {:.0} |\n", floor.request, floor.time_us, floor.cpu_us);
    format!("| floor | µs | µs of CPU |\n|---|--:|--:|\n{}", String::from_iter(floors.iter().map(line)))
}

fn time_requests(path: &Path) -> Result<Vec<Floor>> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut floors = vec![time("a FUSE round trip", 1, |_| file.metadata().map(drop))?];
    for (size, bytes) in [("4 KiB", PAGE), ("1 MiB", MIB as usize)] {
        let mut memory = Vec::new();
        let buffer = aligned(&mut memory, bytes);
        floors.push(time(&format!("a read of {size}"), bytes, |at| file.read_exact_at(buffer, at))?);
        floors.push(time(&format!("a write of {size}"), bytes, |at| file.write_all_at(buffer, at))?);
    }
    Ok(floors)
}

/// Repeats a request at scattered offsets that are multiples of `bytes`.
fn time(request: &str, bytes: usize, mut send: impl FnMut(u64) -> std::io::Result<()>) -> Result<Floor> {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let cpu_before = cpu_time()?;
    let start = Instant::now();
    let mut times = Vec::new();
    while start.elapsed() < DURATION {
        let sent = Instant::now();
        send(times.len() as u64 * 7919 * bytes as u64 % FILE_BYTES)?;
        times.push(sent.elapsed());
    }
    let cpu_us = (cpu_time()? - cpu_before).as_secs_f64() * 1e6 / times.len() as f64;
    Ok(Floor { request: request.to_owned(), time_us: median_ms(&times) * 1e3, cpu_us })
}

/// So many bytes of `memory` that begin at a page, as direct I/O needs.
fn aligned(memory: &mut Vec<u8>, bytes: usize) -> &mut [u8] {
    if memory.len() < bytes + PAGE {
        memory.resize(bytes + PAGE, 1);
    }
    let start = memory.as_ptr().align_offset(PAGE);
    &mut memory[start..start + bytes]
}
