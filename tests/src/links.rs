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
use crate::seed;
use crate::wait::{self, together};

/// Time of one measurement with iperf3, in seconds.
const IPERF_SECONDS: u32 = 4;
const LIMIT: Duration = Duration::from_secs(120);
/// Of links that the processors of one machine can't fill, in Mbit/s. They are limited in the same way as slower ones, which takes the processors less time.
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
    /// Of readers: the turn over these links, and the one over links that are never full.
    turns: Vec<(Turn, Turn)>,
}

/// What readers got, and what the processors did meanwhile: shares of their time, 0 to 1.
#[derive(Debug, Clone, Copy)]
struct Turn {
    /// In MB/s.
    rate: f64,
    /// Programs, and the kernel on their behalf.
    programs: f64,
    /// Interrupts, hard and soft: here they are switch, shaper and network cards of all hosts.
    interrupts: f64,
}

impl Turn {
    /// What readers would get over these links, in MB/s, if all the time that interrupts leave went to programs, and a byte cost those no
    /// more than over `unbound` links. Being busy does not tell whether a byte that comes slowly takes more work; this does.
    fn at_the_cost_of(&self, unbound: &Turn) -> f64 {
        unbound.rate * (1.0 - self.interrupts) / unbound.programs
    }
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (links, files) = (median(&self.links), median(&self.files));
        write!(f, "iperf3 {links:.1} MB/s, files {files:.1} MB/s: {:.1} %", files / links * 100.0)?;
        let rounds: Vec<_> = self.files.iter().map(|files| format!("{:.1}", files / links * 100.0)).collect();
        write!(f, " ({})", rounds.join(", "))?;
        if self.turns.is_empty() {
            return Ok(());
        }
        let of = |figure: fn(&Turn, &Turn) -> f64| {
            median(&self.turns.iter().map(|(turn, unbound)| figure(turn, unbound)).collect::<Vec<_>>())
        };
        let (busy, interrupts) =
            (of(|turn, _| turn.programs + turn.interrupts), of(|turn, _| turn.interrupts));
        write!(f, "\n  processors {:.0} % busy, {:.0} % with interrupts", busy * 100.0, interrupts * 100.0)?;
        let (unbound, interrupts) = (of(|_, unbound| unbound.rate), of(|_, unbound| unbound.interrupts));
        write!(f, "\n  over links of {UNBOUND_MBIT} Mbit/s, {:.0} % with interrupts,", interrupts * 100.0)?;
        write!(f, " {unbound:.1} MB/s: {:.1} %", files / unbound * 100.0)?;
        let best = of(Turn::at_the_cost_of);
        write!(f, "\n  at that cost of a byte, with the interrupts of these links, {best:.1} MB/s")?;
        write!(f, ": {:.1} %", files / best * 100.0)
    }
}

/// When a writer waits for what it wrote to be durable.
#[derive(Debug, Clone, Copy)]
pub enum Waits {
    /// Once: many writes are on their way at a time.
    AtTheEnd,
    /// After each MiB: the time of one write through its chain counts.
    EachTime,
}

/// One client writes to chains of so many members.
pub fn one_writer(plan: Plan, replicas: u32, waits: Waits) -> Result<Figures> {
    need(&[("iperf3", "iperf3")])?;
    let how = match waits {
        Waits::AtTheEnd => "conv=fsync",
        Waits::EachTime => "oflag=dsync",
    };
    let mut cluster = HostCluster::start(Shape { bricks: 4, replicas })?;
    limit(&mut cluster, &[], plan.mbit)?;
    let source = source(&cluster, plan)?;
    let mut figures = Figures::default();
    for round in 0..plan.rounds {
        figures.links.push(iperf(&[(cluster.client(), cluster.bricks[0].host())], false)?);
        let target = cluster.mountpoint().join(format!("written{round}"));
        let begun = Instant::now();
        copy(&source, &target, how).ok()?;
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
    for file in 0..count {
        copy(&source, &cluster.mountpoint().join(format!("read{file}")), "conv=fsync").ok()?;
    }
    let mut readers =
        (0..count).map(|number| Reader::new(&mut cluster, number)).collect::<Result<Vec<_>>>()?;
    let hosts: Vec<Host> = readers.iter().map(|reader| reader.mount.host().clone()).collect();
    let bricks: Vec<Host> = cluster.bricks.iter().map(|brick| brick.host().clone()).collect();
    let pairs: Vec<(&Host, &Host)> = hosts.iter().zip(bricks.iter().cycle()).collect();
    let mut figures = Figures::default();
    for _ in 0..plan.rounds {
        limit(&mut cluster, &hosts, plan.mbit)?;
        figures.links.push(iperf(&pairs, true)?);
        // So that both turns that count follow another one. A virtual machine gives back memory that lies idle for some seconds, and
        // getting it again takes a third of the time of reading into it.
        limit(&mut cluster, &hosts, UNBOUND_MBIT)?;
        read_together(&mut readers, plan.mib)?;
        limit(&mut cluster, &hosts, plan.mbit)?;
        let turn = read_together(&mut readers, plan.mib)?;
        figures.files.push(turn.rate);
        limit(&mut cluster, &hosts, UNBOUND_MBIT)?;
        figures.turns.push((turn, read_together(&mut readers, plan.mib)?));
    }
    cluster.allow_log("");
    cluster.finish()?;
    Ok(figures)
}

/// Time of all processors since the machine was started.
struct Ticks {
    programs: f64,
    interrupts: f64,
    all: f64,
}

fn ticks() -> Result<Ticks> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    // User, nice, system, idle, iowait, irq, softirq.
    let kinds: Vec<f64> =
        stat.split_whitespace().skip(1).take(7).map(str::parse).collect::<Result<_, _>>()?;
    let (programs, interrupts) = (kinds.iter().take(3).sum(), kinds.iter().skip(5).sum());
    Ok(Ticks { programs, interrupts, all: kinds.iter().sum() })
}

/// Each reads its file: all of them until the last one is done.
///
/// They mount for this alone. So nothing is cached, and their connections are new, as those of iperf3 are: old ones would begin at the
/// speed that the links had before.
fn read_together(readers: &mut [Reader], mib: usize) -> Result<Turn> {
    readers.iter_mut().try_for_each(|reader| reader.mount.start().map(drop))?;
    let read = |reader: &Reader| {
        let run = copy(&reader.file, Path::new("/dev/null"), "status=none");
        move || run.ok()
    };
    let (before, begun) = (ticks()?, Instant::now());
    together(readers.iter().map(read).collect())?;
    let (took, after) = (begun.elapsed(), ticks()?);
    readers.iter_mut().try_for_each(|reader| reader.mount.stop())?;
    let all = after.all - before.all;
    Ok(Turn {
        rate: rate(mib * readers.len(), took),
        programs: (after.programs - before.programs) / all,
        interrupts: (after.interrupts - before.interrupts) / all,
    })
}

/// A mount on a host of its own.
struct Reader {
    mount: Process,
    file: PathBuf,
}

impl Reader {
    fn new(cluster: &mut HostCluster, number: usize) -> Result<Reader> {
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
        let mount = Process::new(&format!("reader{number}"), &host, &binary()?, args);
        Ok(Reader { mount, file: dir.join(format!("read{number}")) })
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
