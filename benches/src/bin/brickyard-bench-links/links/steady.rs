//! Which limit readers meet, that of the links or that of the processors, and how much of it they reach. The processors' limit is what they get
//! over links that are never full.
//!
//! The readers read on and on. At first nobody touches the links: that tells how much of those they reach. Then the links are made slow and fast in
//! turns of a few seconds, and each turn is held against its neighbour, since the speed of a processor that is shared with other machines changes by a third
//! within a minute. That tells which limit is the lower one; but TCP has to find its speed anew in each turn.

use std::fmt;
use std::fs::File;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use rustix::fs::{Advice, fadvise};

use super::processors::{Load, Ticks};
use super::{Reader, median, quantile};

/// Of links that the processors of one machine can't fill, in Mbit/s. They are limited in the same way as slower ones, which takes the processors less time.
const UNBOUND_MBIT: u32 = 10_000;
/// Of a frame of Ethernet, what TCP carries. iperf3 gets that too, but not while the processors are taken away from it: it would let readers pass then.
const PAYLOAD: f64 = 1448.0 / 1514.0;
/// Processors that are busy for this share of their time are at their limit.
const SATURATED: f64 = 0.95;
/// After a change of the links, for connections to find their new speed.
const SETTLING: Duration = Duration::from_millis(500);
/// What is counted of a turn.
const COUNTED: Duration = Duration::from_millis(1500);

/// Of one read.
const READ_BYTES: usize = 1 << 20;
/// What `O_DIRECT` wants of memory.
const PAGE_BYTES: usize = 4096;

/// How a file is read, from its beginning to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// As `dd` does: one read after the other, through the kernel's cache. The mount reads ahead.
    Cached,
    /// The same on a mount that reads large files past that cache.
    Streamed,
    /// As QEMU and databases do: with `O_DIRECT`. Nobody reads ahead, so they have several reads under way.
    Direct,
}

impl Way {
    /// Each after a comma.
    pub(super) fn mount_options(self) -> &'static str {
        if self == Way::Streamed { ",streams=1" } else { "" }
    }

    fn reads_at_a_time(self) -> usize {
        match self {
            Way::Cached | Way::Streamed => 1,
            Way::Direct => 16,
        }
    }
}

/// Turns over the links that are measured, each with one over links that are never full.
#[derive(Debug)]
pub struct Pairs {
    way: Way,
    /// What the links of all readers carry together, in MB/s.
    links: f64,
    /// Before the turns, over links that stay as they are.
    untouched: Turn,
    turns: Vec<(Turn, Turn)>,
}

#[derive(Debug, Clone, Copy)]
struct Turn {
    /// What readers got, in MB/s. No more than came over their links meanwhile: what was read ahead in the turn before does not count.
    rate: f64,
    load: Load,
}

impl Pairs {
    fn each(&self, figure: impl Fn(&Turn, &Turn) -> f64) -> Vec<f64> {
        self.turns.iter().map(|(turn, unbound)| figure(turn, unbound)).collect()
    }

    /// Which limit is the lower one, and how much of it is reached.
    fn verdict(&self) -> String {
        let links = self.links;
        // Readers that wait for something else are slow over fast links too, and that is no limit of the processors.
        let processors =
            |unbound: &Turn| if unbound.load.busy >= SATURATED { unbound.rate } else { f64::INFINITY };
        let are_lower = self.turns.iter().filter(|(_, unbound)| processors(unbound) < links).count();
        let lower = if 2 * are_lower > self.turns.len() { "processors" } else { "links" };
        let shares = self.each(|turn, unbound| 100.0 * turn.rate / processors(unbound).min(links));
        let [low, share, high] = [0.25, 0.5, 0.75].map(|at| quantile(&shares, at));
        format!("the lower limit is that of the {lower}: {share:.1} % of it (quartiles {low:.1}, {high:.1})")
    }
}

impl fmt::Display for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let told = |turns: Vec<Turn>| {
            let of = |figure: fn(&Turn) -> f64| median(&turns.iter().map(figure).collect::<Vec<_>>());
            format!(
                "{:.1} MB/s, processors {:.0} % busy, {:.0} % with interrupts, {:.0} % of their time stolen",
                of(|turn| turn.rate),
                of(|turn| turn.load.busy) * 100.0,
                of(|turn| turn.load.interrupts) * 100.0,
                of(|turn| turn.load.stolen) * 100.0
            )
        };
        let (turns, unbound) = self.turns.iter().copied().unzip();
        let way = match self.way {
            Way::Cached => "through the kernel's cache".to_owned(),
            Way::Streamed => "past that cache, mounted with streams=1".to_owned(),
            Way::Direct => format!("with O_DIRECT, {} reads at a time", self.way.reads_at_a_time()),
        };
        let share = 100.0 * self.untouched.rate / self.links;
        writeln!(f, "  on and on {way}: {}", told(vec![self.untouched]))?;
        writeln!(f, "    the links carry {:.1} MB/s: {share:.1} % of that", self.links)?;
        writeln!(
            f,
            "    in turns with links of {UNBOUND_MBIT} Mbit/s, medians of {}: {}",
            self.turns.len(),
            told(turns)
        )?;
        writeln!(f, "    over those: {}", told(unbound))?;
        write!(f, "    by the turns {}", self.verdict())
    }
}

/// Measures so many pairs of turns. `limit` sets all links to a speed in Mbit/s.
pub(super) fn measure(
    readers: &[Reader],
    way: Way,
    mbit: u32,
    pairs: usize,
    limit: impl Fn(u32) -> Result<()>,
) -> Result<Pairs> {
    let streams = readers.iter().map(|reader| Stream::open(&reader.file, way)).collect::<Result<Vec<_>>>()?;
    let (read, done) = (AtomicU64::new(0), AtomicBool::new(false));
    let count = |time| {
        let before = Counts::now(readers, &read)?;
        std::thread::sleep(time);
        anyhow::Ok(Counts::now(readers, &read)?.since(&before))
    };
    let turn = |mbit| {
        limit(mbit)?;
        std::thread::sleep(SETTLING);
        count(COUNTED)
    };
    let all_turns = || {
        // The first one does not count: memory is got, and connections are made.
        count(SETTLING + COUNTED)?;
        let untouched = count(COUNTED * pairs as u32)?;
        turn(UNBOUND_MBIT)?;
        let turns = (0..pairs).map(|_| Ok((turn(mbit)?, turn(UNBOUND_MBIT)?))).collect::<Result<_>>()?;
        let links = readers.len() as f64 * f64::from(mbit) / 8.0 * PAYLOAD;
        Ok(Pairs { way, links, untouched, turns })
    };
    limit(mbit)?;
    std::thread::scope(|scope| {
        let each = streams.iter().flat_map(|stream| std::iter::repeat_n(stream, way.reads_at_a_time()));
        let threads: Vec<_> = each.map(|stream| scope.spawn(|| stream.read_on(&read, &done))).collect();
        let measured = all_turns();
        done.store(true, Ordering::Relaxed);
        for thread in threads {
            thread.join().map_err(|_| anyhow!("a reader panicked"))??;
        }
        measured
    })
}

/// A file that is read again and again, and never out of the kernel's cache.
struct Stream {
    file: File,
    bytes: u64,
    /// Bytes that were asked for, over all passes.
    asked: AtomicU64,
}

impl Stream {
    fn open(path: &Path, way: Way) -> Result<Stream> {
        let flags = if way == Way::Direct { rustix::fs::OFlags::DIRECT.bits() as i32 } else { 0 };
        let file = File::options().read(true).custom_flags(flags).open(path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        Ok(Stream { bytes: file.metadata()?.len(), file, asked: AtomicU64::new(0) })
    }

    fn read_on(&self, read: &AtomicU64, done: &AtomicBool) -> Result<()> {
        let mut memory = vec![0; READ_BYTES + PAGE_BYTES];
        let aligned = memory.as_ptr().align_offset(PAGE_BYTES);
        while !done.load(Ordering::Relaxed) {
            let asked = self.asked.fetch_add(READ_BYTES as u64, Ordering::Relaxed);
            let at = asked.checked_rem(self.bytes).context("there is nothing to read")?;
            // As in a cache that is full, a page goes for each one that comes.
            let behind = (at + self.bytes / 2) % self.bytes;
            fadvise(&self.file, behind, NonZeroU64::new(READ_BYTES as u64), Advice::DontNeed)?;
            self.file.read_exact_at(&mut memory[aligned..][..READ_BYTES], at).context("cannot read")?;
            read.fetch_add(READ_BYTES as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// What only grows.
struct Counts {
    at: Instant,
    /// Bytes that readers have got,
    read: u64,
    /// and their hosts.
    arrived: u64,
    ticks: Ticks,
}

impl Counts {
    fn now(readers: &[Reader], read: &AtomicU64) -> Result<Counts> {
        let ticks = Ticks::now()?;
        let arrived = readers.iter().map(|reader| reader.mount.received_bytes()).sum::<Result<_>>()?;
        Ok(Counts { at: Instant::now(), read: read.load(Ordering::Relaxed), arrived, ticks })
    }

    fn since(&self, before: &Counts) -> Turn {
        let bytes = (self.read - before.read).min(self.arrived - before.arrived);
        Turn {
            rate: bytes as f64 / 1e6 / (self.at - before.at).as_secs_f64(),
            load: self.ticks.since(&before.ticks),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of readers that get 450 MB/s of links that carry 600.
    fn verdict(unbound_rate: f64, busy: f64) -> String {
        let turn = |rate| Turn { rate, load: Load { busy, interrupts: 0.0, stolen: 0.0 } };
        Pairs {
            way: Way::Cached,
            links: 600.0,
            untouched: turn(450.0),
            turns: vec![(turn(450.0), turn(unbound_rate)); 3],
        }
        .verdict()
    }

    #[test]
    fn the_lower_limit_counts() {
        assert!(verdict(500.0, 1.0).contains("the processors: 90.0 %"));
        assert!(verdict(900.0, 1.0).contains("the links: 75.0 %"));
    }

    #[test]
    fn idle_processors_excuse_nothing() {
        assert!(verdict(450.0, 0.5).contains("the links: 75.0 %"));
    }
}
