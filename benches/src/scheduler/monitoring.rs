//! What monitoring costs: an agent's threads, and the dashboard of a large cluster.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use scheduler::synthetic;

use super::{Options, Role, SAMPLES, control_directory, report};
use crate::measure::{median_of, ms};

const WINDOW: Duration = Duration::from_secs(60);

/// The processor time of the threads whose names begin with `prefix`.
fn cpu_time(role: &Role, prefix: &str) -> Result<Duration> {
    let mut nanoseconds = 0;
    for task in std::fs::read_dir(format!("/proc/{}/task", role.0.id()))? {
        let task = task?.path();
        // A thread may end at any time.
        if let (Ok(name), Ok(times)) =
            (std::fs::read_to_string(task.join("comm")), std::fs::read_to_string(task.join("schedstat")))
            && name.starts_with(prefix)
        {
            nanoseconds += times.split(' ').next().unwrap_or_default().parse::<u64>()?;
        }
    }
    Ok(Duration::from_nanos(nanoseconds))
}

/// The processor time of a whole process, including threads that have ended.
fn process_time(role: &Role) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", role.0.id()))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    let ticks: u64 = fields.skip(11).take(2).map(str::parse::<u64>).sum::<Result<_, _>>()?;
    // Linux counts these in hundredths of a second.
    Ok(Duration::from_millis(10 * ticks))
}

/// The percentage of a core by which a processor time grows during [`WINDOW`].
fn cpu_percent(time: impl Fn() -> Result<Duration>) -> Result<f64> {
    let before = time()?;
    std::thread::sleep(WINDOW);
    let taken = time()?.checked_sub(before).context("a thread has ended during the measurement")?;
    Ok(100.0 * taken.as_secs_f64() / WINDOW.as_secs_f64())
}

pub fn agent(options: &Options, mount: &Path) -> Result<()> {
    let root = mount.join("one-host");
    scheduler::init(&root)?;
    let agent = options.start_agent(&["--host", "node"], &root, &options.dir.join("spool"))?;
    std::thread::sleep(Duration::from_secs(3));
    for number in 0..8 {
        monitor::custom::set(&root, "node", &format!("custom{number}"), 1.0.into(), None)?;
    }
    let percent = cpu_percent(|| cpu_time(&agent, "metrics"))?;
    ensure!(root.join("metrics/hosts/node").exists(), "the agent has recorded nothing");
    println!("{percent:9.3} %    of a core for an agent's monitoring, with 8 custom metrics");
    Ok(())
}

fn get(address: &str, path: &str) -> Result<(Duration, String)> {
    let (begun, mut stream, mut page) = (Instant::now(), TcpStream::connect(address)?, String::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut page)?;
    ensure!(page.starts_with("HTTP/1.0 200"), "{path}: {page}");
    Ok((begun.elapsed(), page))
}

pub fn dashboard(options: &Options, mount: &Path) -> Result<()> {
    let root = control_directory(mount.join("many-hosts"), 0)?;
    synthetic::add_hosts(&root, 500)?;
    synthetic::fill_and_start(&root, 10_000)?;
    let mut command = options.command(&["dashboard", "--listen", "127.0.0.1:0", "--root"]);
    let (begun, mut line) = (Instant::now(), String::new());
    let mut dashboard =
        Role(command.arg(&root).arg("--data").arg(options.dir.join("data")).stdout(Stdio::piped()).spawn()?);
    BufReader::new(dashboard.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
    let address = line
        .trim()
        .strip_prefix("ready: http://")
        .context("the dashboard has not started")?
        .trim_end_matches('/');
    while !get(address, "/")?.1.contains("500 of 500") {
        ensure!(begun.elapsed() < WINDOW, "the dashboard does not show the hosts");
        std::thread::sleep(Duration::from_millis(20));
    }
    report(ms(begun.elapsed()), "ms", "from the dashboard's start until it shows 500 hosts and 10,000 jobs");
    for path in [
        "/",
        "/queues/all.q",
        "/hosts/node007",
        "/usage",
        "/jobs",
        "/jobs?state=waiting",
        "/jobs?state=waiting&page=999",
    ] {
        let time = median_of(SAMPLES, |_| Ok(ms(get(address, path)?.0)))?;
        report(time, "ms", &format!("the page {path}"));
    }
    report(cpu_percent(|| process_time(&dashboard))?, "%", "of a core for the dashboard without visitors");
    report(dashboard.peak_mib()?, "MiB", "peak memory of the dashboard");
    Ok(())
}
