//! What Brickyard makes of its links, beside what iperf3 gets on the same links in the same run.
//!
//! Hosts are network namespaces whose links have a limit (see [`brickyard_tests::netns`]). Both sides take turns, a round
//! each, and medians are told.

use std::ffi::OsString;
use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use brickyard_tests::cluster::binary;
use brickyard_tests::hosts::{HostCluster, Process, Shape};
use brickyard_tests::netns::Host;
use brickyard_tests::run::{Run, need};
use brickyard_tests::seed;
use brickyard_tests::wait::{self, together};

mod processors;
mod steady;

use processors::Ticks;

/// Time of one measurement with iperf3, in seconds.
const IPERF_SECONDS: u32 = 4;
const LIMIT: Duration = Duration::from_secs(120);
/// See [`steady`].
const PAIRS_A_ROUND: usize = 4;

/// How it is measured.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Of each link, each way.
    pub mbit: u32,
    /// Largest packet on them, in KiB: see [`Host::carry_packets`].
    pub packet_kib: u32,
    /// Written or read by each client in a round, in MiB.
    pub mib: usize,
    /// Rounds of each side.
    pub rounds: usize,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { mbit, packet_kib, mib, rounds } = self;
        write!(
            f,
            "{mbit} Mbit/s links with packets of up to {packet_kib} KiB, {mib} MiB, medians of {rounds}"
        )
    }
}

/// Both sides, in MB/s: one value a round.
#[derive(Debug, Default)]
pub struct Figures {
    /// The links as iperf3 sees them.
    pub links: Vec<f64>,
    /// Of readers: the share of the processors' time that this takes.
    links_busy: Vec<f64>,
    /// The filesystem.
    pub files: Vec<f64>,
    /// Of readers: beside the limit of the processors.
    steady: Vec<steady::Pairs>,
}

/// The value below which a share (0 to 1) of all lie.
fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let at = (sorted.len().saturating_sub(1) as f64) * share;
    let value = |at: f64| sorted.get(at as usize).copied().unwrap_or_default();
    value(at) + (value(at.ceil()) - value(at)) * at.fract()
}

fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (links, files) = (median(&self.links), median(&self.files));
        write!(f, "iperf3 {links:.1} MB/s, files {files:.1} MB/s: {:.1} %", files / links * 100.0)?;
        let rounds: Vec<_> = self.files.iter().map(|files| format!("{:.1}", files / links * 100.0)).collect();
        write!(f, " ({})", rounds.join(", "))?;
        if !self.links_busy.is_empty() {
            write!(
                f,
                "\n  iperf3 alone keeps the processors {:.0} % busy",
                median(&self.links_busy) * 100.0
            )?;
        }
        self.steady.iter().try_for_each(|pairs| write!(f, "\n{pairs}"))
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
    lay_links(&hosts_of(&mut cluster), plan)?;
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
    let all = [hosts_of(&mut cluster), hosts.clone()].concat();
    lay_links(&all, plan)?;
    let mut figures = Figures::default();
    for _ in 0..plan.rounds {
        let before = Ticks::now()?;
        figures.links.push(iperf(&pairs, true)?);
        figures.links_busy.push(Ticks::now()?.since(&before).busy);
        // This one does not count. A virtual machine gives back memory that lies idle for some seconds, and getting it again takes a third of
        // the time of reading into it.
        mounted(&mut readers, "", |readers| read_together(readers, plan.mib))?;
        figures.files.push(mounted(&mut readers, "", |readers| read_together(readers, plan.mib))?);
    }
    for way in [steady::Way::Cached, steady::Way::Streamed, steady::Way::Direct] {
        figures.steady.push(mounted(&mut readers, way.mount_options(), |readers| {
            steady::measure(readers, way, plan.mbit, plan.rounds * PAIRS_A_ROUND, |mbit| {
                limit(&all, Plan { mbit, ..plan })
            })
        })?);
    }
    cluster.allow_log("");
    cluster.finish()?;
    Ok(figures)
}

/// Readers mount for each measurement: so nothing is cached, and their connections are new, as those of iperf3 are. `options`: more of
/// them, each after a comma.
fn mounted<T>(
    readers: &mut [Reader],
    options: &str,
    measure: impl FnOnce(&[Reader]) -> Result<T>,
) -> Result<T> {
    for reader in readers.iter_mut() {
        reader.mount.set_args(format!("{}{options}", reader.line).split(' ').map(OsString::from).collect());
        reader.mount.start()?;
    }
    let measured = measure(readers)?;
    readers.iter_mut().try_for_each(|reader| reader.mount.stop())?;
    Ok(measured)
}

/// Each reads its file: all of them until the last one is done, in MB/s.
fn read_together(readers: &[Reader], mib: usize) -> Result<f64> {
    let read = |reader: &Reader| {
        let run = copy(&reader.file, Path::new("/dev/null"), "status=none");
        move || run.ok()
    };
    let begun = Instant::now();
    together(readers.iter().map(read).collect())?;
    Ok(rate(mib * readers.len(), begun.elapsed()))
}

/// A mount on a host of its own.
struct Reader {
    mount: Process,
    /// Its arguments, the options last.
    line: String,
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
        let mount = Process::new(&format!("reader{number}"), &host, &binary()?, Vec::new());
        Ok(Reader { mount, line, file: dir.join(format!("read{number}")) })
    }
}

fn hosts_of(cluster: &mut HostCluster) -> Vec<Host> {
    cluster.all().iter().map(|process| process.host().clone()).collect()
}

fn lay_links(hosts: &[Host], plan: Plan) -> Result<()> {
    hosts.iter().try_for_each(|host| host.carry_packets(plan.packet_kib))?;
    limit(hosts, plan)
}

/// All at a time: one after the other it takes seconds beside readers.
fn limit(hosts: &[Host], plan: Plan) -> Result<()> {
    together(hosts.iter().map(|host| move || host.limit_packets(plan.mbit, plan.packet_kib)).collect())
        .map(drop)
}

/// A file of bytes that nothing can compress, in memory.
fn source(cluster: &HostCluster, plan: Plan) -> Result<PathBuf> {
    let path = cluster.workshop().path().join("source");
    let mut file = std::fs::File::create(&path)?;
    for part in 0..plan.mib as u64 {
        file.write_all(&seed::bytes(3, part << 20, 1 << 20))?;
    }
    // Or the kernel writes it out in the middle of a measurement, to the disk of the bricks.
    file.sync_all()?;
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
