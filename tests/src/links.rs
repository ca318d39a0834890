//! What Brickyard makes of its links, beside what iperf3 gets on the same links in the same run.
//!
//! Hosts are network namespaces whose links have a limit (see [`crate::netns`]). Both sides take turns, a round
//! each, and medians are told.

use std::ffi::OsString;
use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::cluster::binary;
use crate::hosts::{HostCluster, Process, Shape};
use crate::netns::Host;
use crate::run::{Run, need};
use crate::{seed, wait};

/// Time of one measurement with iperf3, in seconds.
const IPERF_SECONDS: u32 = 4;
const LIMIT: Duration = Duration::from_secs(120);
/// Of links that the processors of one machine can't fill, in Mbit/s. They are limited in the same way as slower ones, which takes time as well.
const UNBOUND_MBIT: u32 = 10_000;

/// How it is measured.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Of each link, each way.
    pub mbit: u32,
    /// Written or read by each client in a round, in MiB.
    pub mib: usize,
    /// Rounds of each side.
    pub rounds: usize,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} Mbit/s links, {} MiB, medians of {}", self.mbit, self.mib, self.rounds)
    }
}

/// Both sides, in MB/s: one value a round.
#[derive(Debug, Default)]
pub struct Figures {
    /// The links as iperf3 sees them.
    pub links: Vec<f64>,
    /// The filesystem.
    pub files: Vec<f64>,
    /// The same where only the processors limit it; of readers.
    pub unbound: Vec<f64>,
    /// The share of their time that the processors were busy while files were read over the limited links, 0 to 1.
    pub busy: Vec<f64>,
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (links, files, unbound) = (median(&self.links), median(&self.files), median(&self.unbound));
        write!(f, "iperf3 {links:.1} MB/s, files {files:.1} MB/s: {:.1} %", files / links * 100.0)?;
        if self.unbound.is_empty() {
            return Ok(());
        }
        write!(f, ", processors {:.0} % busy", median(&self.busy) * 100.0)?;
        write!(f, "; as much as the processors can {unbound:.1} MB/s: {:.1} %", files / unbound * 100.0)
    }
}

/// One client writes to chains of two, and has it made durable.
pub fn one_writer(plan: Plan) -> Result<Figures> {
    need(&[("iperf3", "iperf3")])?;
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas: 2 })?;
    limit(&mut cluster, &[], plan.mbit)?;
    let source = source(&cluster, plan)?;
    let mut figures = Figures::default();
    for round in 0..plan.rounds {
        figures.links.push(iperf(&[(cluster.client(), cluster.bricks[0].host())], false)?);
        let target = cluster.mountpoint().join(format!("written{round}"));
        let begun = Instant::now();
        copy(&source, &target, "conv=fsync").ok()?;
        figures.files.push(rate(plan.mib, begun.elapsed()));
        std::fs::remove_file(target)?;
    }
    cluster.allow_log("");
    cluster.finish()?;
    Ok(figures)
}

/// Clients read a file each, all at the same time, from six bricks.
pub fn readers(plan: Plan, count: usize) -> Result<Figures> {
    need(&[("iperf3", "iperf3")])?;
    let mut cluster = HostCluster::start(Shape { bricks: 6, replicas: 2 })?;
    let source = source(&cluster, plan)?;
    // What is read once is remembered.
    for file in 0..2 * count * plan.rounds {
        copy(&source, &cluster.mountpoint().join(format!("read{file}")), "conv=fsync").ok()?;
    }
    let mut readers = Vec::new();
    for number in 0..count {
        readers.push(Reader::start(&mut cluster, number)?);
    }
    let hosts: Vec<Host> = readers.iter().map(|reader| reader.mount.host().clone()).collect();
    let bricks: Vec<Host> = cluster.bricks.iter().map(|brick| brick.host().clone()).collect();
    let pairs: Vec<(&Host, &Host)> = hosts.iter().zip(bricks.iter().cycle()).collect();
    let mut figures = Figures::default();
    for round in 0..plan.rounds {
        limit(&mut cluster, &hosts, plan.mbit)?;
        figures.links.push(iperf(&pairs, true)?);
        let before = ticks()?;
        figures.files.push(read_together(&readers, 2 * round, plan.mib)?);
        let after = ticks()?;
        figures.busy.push(1.0 - (after.idle - before.idle) / (after.all - before.all));
        limit(&mut cluster, &hosts, UNBOUND_MBIT)?;
        figures.unbound.push(read_together(&readers, 2 * round + 1, plan.mib)?);
    }
    for reader in readers {
        reader.end()?;
    }
    cluster.allow_log("");
    cluster.finish()?;
    Ok(figures)
}

/// Time of all processors since the machine was started.
struct Ticks {
    /// Waiting for a disk, too.
    idle: f64,
    all: f64,
}

fn ticks() -> Result<Ticks> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    // User, nice, system, idle, iowait, irq, softirq.
    let kinds: Vec<f64> =
        stat.split_whitespace().skip(1).take(7).map(str::parse).collect::<Result<_, _>>()?;
    Ok(Ticks { idle: kinds.iter().skip(3).take(2).sum(), all: kinds.iter().sum() })
}

/// Each reads a file of its own, of the files for this turn; all of them, in MB/s.
fn read_together(readers: &[Reader], turn: usize, mib: usize) -> Result<f64> {
    let begun = Instant::now();
    let read = |(number, reader): (usize, &Reader)| {
        let file = reader.dir.join(format!("read{}", turn * readers.len() + number));
        let run = copy(&file, Path::new("/dev/null"), "status=none");
        move || run.ok()
    };
    together(readers.iter().enumerate().map(read).collect())?;
    Ok(rate(mib * readers.len(), begun.elapsed()))
}

/// A mount on a host of its own.
struct Reader {
    mount: Process,
    dir: PathBuf,
}

impl Reader {
    fn start(cluster: &mut HostCluster, number: usize) -> Result<Reader> {
        let host = cluster.new_host()?;
        let dir = cluster.workshop().dir(&format!("reader{number}"))?;
        let credential = cluster.workshop().path().join(format!("reader{number}.cred"));
        let line = format!(
            "mount {}:/ {} -f -o host={},cred={},token={}",
            cluster.namespace_address(),
            dir.display(),
            host.label(),
            credential.display(),
            cluster.token("client", &[])?
        );
        let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let mut mount = Process::new(&format!("reader{number}"), &host, &binary()?, args);
        mount.start()?;
        Ok(Reader { mount, dir })
    }

    fn end(mut self) -> Result<()> {
        self.mount.stop()
    }
}

fn limit(cluster: &mut HostCluster, more: &[Host], mbit: u32) -> Result<()> {
    cluster
        .all()
        .iter()
        .map(|process| process.host().clone())
        .chain(more.iter().cloned())
        .try_for_each(|host| host.limit(mbit))
}

/// A file of bytes that nothing can compress, in memory.
fn source(cluster: &HostCluster, plan: Plan) -> Result<PathBuf> {
    let path = cluster.workshop().path().join("source");
    let mut file = std::fs::File::create(&path)?;
    for part in 0..plan.mib as u64 {
        file.write_all(&seed::bytes(3, part << 20, 1 << 20))?;
    }
    Ok(path)
}

fn copy(from: &Path, to: &Path, how: &str) -> Run {
    let run = Run::new("dd").args(["bs=1M", how]).limit(LIMIT);
    run.arg(format!("if={}", from.display())).arg(format!("of={}", to.display()))
}

fn rate(mib: usize, took: Duration) -> f64 {
    (mib << 20) as f64 / 1e6 / took.as_secs_f64()
}

/// The sum of what goes from each client to its server (or back) at the same time, in MB/s.
fn iperf(pairs: &[(&Host, &Host)], back: bool) -> Result<f64> {
    let mut servers = Vec::new();
    let mut clients = Vec::new();
    for (client, server) in pairs {
        servers.push(server.run("iperf3").args(["--server"]).limit(LIMIT).start()?);
        let (client, to, seconds) =
            ((*client).clone(), server.address().to_string(), IPERF_SECONDS.to_string());
        clients.push(move || {
            // Until the server listens it is refused.
            wait::until("iperf3 to be answered", LIMIT, || {
                let run = client.run("iperf3").args(["--json", "--client", &to, "--time", &seconds]);
                let told = run.args(back.then_some("--reverse")).limit(LIMIT).ok()?.text();
                let told: serde_json::Value = serde_json::from_str(&told).context("what iperf3 says")?;
                // An error makes no difference to its exit code.
                Ok(told["end"]["sum_received"]["bits_per_second"].as_f64().map(|bits| bits / 8e6))
            })
        });
    }
    Ok(together(clients)?.into_iter().sum())
}

/// Does all at the same time.
fn together<T: Send>(work: Vec<impl FnOnce() -> Result<T> + Send>) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = work.into_iter().map(|work| scope.spawn(work)).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, Result<T>>| {
            thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?
        };
        threads.into_iter().map(join).collect()
    })
}
