//! The cost of many hosts: idle, all importing one Python environment, and with one task on each.
//!
//! The cluster has three namespace servers, two bricks and two replicas. Each host is a network namespace with a mount and
//! an agent.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use brickyard_tests::cluster::binary;
use brickyard_tests::crowd::{Cost, Crowd};
use brickyard_tests::{Run, Shape, wait};

use crate::cluster::LIMIT;
use crate::measure::output_of;
use crate::python;

/// The directory of the Python environment on the mount.
const ENVIRONMENT: &str = "python";

/// Measures at each number of hosts. The hosts rest for a third of `idle` before that time begins.
pub fn run(counts: &[usize], idle: Duration) -> Result<()> {
    let mut crowd = Crowd::start(Shape { bricks: 2, replicas: 2 })?;
    let archive = python::pack(crowd.storage.workshop().path())?;
    let dir = crowd.storage.mountpoint().join(ENVIRONMENT);
    std::fs::create_dir(&dir)?;
    Run::new("tar").arg("xf").arg(archive).arg("-C").arg(&dir).limit(LIMIT).ok()?;
    println!("hosts  workload            time  servers' CPU  of a core  requests  log entries");
    for &count in counts {
        (crowd.mountpoints.len()..count).try_for_each(|_| crowd.add_host())?;
        let hosts = crowd.mountpoints.len();
        std::thread::sleep(idle / 3);
        let rest = || {
            std::thread::sleep(idle);
            Ok(())
        };
        print(hosts, "idle", crowd.cost_of(rest)?);
        print(hosts, "import numpy", crowd.cost_of(|| import_everywhere(&crowd))?);
        print(hosts, "one task each", crowd.cost_of(|| run_tasks(crowd.storage.mountpoint(), hosts))?);
    }
    crowd.finish()
}

fn print(hosts: usize, workload: &str, Cost { seconds, cpu_s, requests, entries }: Cost) {
    let share = 100.0 * cpu_s / seconds;
    println!(
        "{hosts:5}  {workload:13} {seconds:8.1} s {cpu_s:11.2} s {share:8.1} % {requests:9.0} {entries:12.0}"
    );
}

/// Imports NumPy on all hosts at once. Their kernels have cached none of its files.
fn import_everywhere(crowd: &Crowd) -> Result<()> {
    std::fs::write("/proc/sys/vm/drop_caches", "3")?;
    let import = |mountpoint: &Path| {
        let environment = mountpoint.join(ENVIRONMENT);
        python::check_import(&output_of(&mut python::import(&environment))?, &environment)
    };
    wait::together(crowd.mountpoints.iter().map(|mountpoint| move || import(mountpoint)).collect()).map(drop)
}

/// Runs an array job with a task for each host, and waits for its end.
fn run_tasks(mountpoint: &Path, hosts: usize) -> Result<()> {
    let options = format!("qsub -sync y -t 1-{hosts} -o /dev/null -j y -b y true");
    Run::new(binary()?).args(options.split(' ')).env("BRICKYARD_ROOT", mountpoint).limit(LIMIT).ok()?;
    let accounting = std::fs::read_to_string(mountpoint.join(".cluster/accounting"))?;
    let used: BTreeSet<_> =
        accounting.lines().rev().take(hosts).filter_map(|line| line.split(':').nth(1)).collect();
    if used.len() < hosts {
        eprintln!("the {hosts} tasks ran on only {} hosts", used.len());
    }
    Ok(())
}
