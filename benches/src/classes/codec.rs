//! Measures the codec on one core, against a copy of the same bytes.
//!
//! The times are the thread's CPU time, so other load matters little. Each is the median of seven samples.

use std::hint::black_box;
use std::time::Duration;

use anyhow::{Result, ensure};
use erasure::{Error, decode, encode};
use rustix::time::{ClockId, clock_gettime};
use wire::coded::{Code, MAX_PIECE_BYTES};
use wire::fuzz::Random;

const PIECE_BYTES: usize = MAX_PIECE_BYTES as usize;

fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32)
}

/// The time of one call on pieces of this length.
fn measure<T>(len: usize, mut work: impl FnMut() -> Result<T, Error>) -> Result<Duration, Error> {
    let (calls, mut samples) = ((2 * PIECE_BYTES / len) as u32, Vec::new());
    for _ in 0..7 {
        let begun = cpu_time();
        for _ in 0..calls {
            black_box(work()?);
        }
        samples.push((cpu_time() - begun) / calls);
    }
    samples.sort_unstable();
    Ok(samples[3])
}

fn report(what: &str, sources: &[&[u8]], time: Duration) -> Result<(), Error> {
    let (len, mut copies) =
        (sources[0].len(), sources.iter().map(|source| source.to_vec()).collect::<Vec<_>>());
    let copy = measure(len, || {
        black_box(&mut copies)
            .iter_mut()
            .zip(sources)
            .for_each(|(copy, source)| copy.copy_from_slice(source));
        Ok(())
    })?;
    let rate = (sources.len() * len) as f64 / time.as_secs_f64() / 1e9;
    let (kib, share) = (len >> 10, copy.div_duration_f64(time));
    println!("{what} {kib:>4} KiB: {time:>9.1?}, {rate:.2} GB/s of input, {share:.2} of the rate of memcpy");
    Ok(())
}

pub fn run() -> Result<()> {
    for code in [Code { data: 4, parity: 2 }, Code { data: 8, parity: 3 }] {
        let bytes = Random(1).bytes(usize::from(code.data) * PIECE_BYTES);
        let data: Vec<&[u8]> = bytes.chunks(PIECE_BYTES).collect();
        report(&format!("{code} encode"), &data, measure(PIECE_BYTES, || encode(code, &data))?)?;
        let parity = encode(code, &data)?;
        for len in [4 << 10, 128 << 10, PIECE_BYTES] {
            let mut pieces: Vec<&[u8]> = data[1..].iter().map(|piece| &piece[..len]).collect();
            pieces.push(&parity[0][..len]);
            let sources: Vec<(usize, &[u8])> = (1..).zip(pieces.iter().copied()).collect();
            ensure!(decode(code, &sources, 0)? == data[0][..len], "{code} has decoded wrong bytes");
            report(&format!("{code} decode"), &pieces, measure(len, || decode(code, &sources, 0))?)?;
        }
    }
    Ok(())
}
