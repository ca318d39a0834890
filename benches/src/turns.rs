//! `./dev bench turns`: one user's `ls -l` and small synced write, while another user saturates the disks or the leader.
//!
//! Two bricks are on model hard disks. The load comes from two mounts. The measured user works on the first of them, and
//! on a third one. Each time includes the start of a process.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use brickyard_tests::hardware::Hardware;
use brickyard_tests::{HostCluster, Run, Shape};
use clap::Args;

use crate::args::positive;
use crate::cluster::finish;
use crate::measure::{median_of, ms};

const BUSY_USER: u32 = 4001;
const MEASURED_USER: u32 = 4002;
const LISTED_FILES: u32 = 100;
const WARM_UP: Duration = Duration::from_secs(3);
/// For how long the load is measured alone.
const ALONE: Duration = Duration::from_secs(8);
const RUN_LIMIT: Duration = Duration::from_secs(300);

/// What each process of the busy user repeats. The mounts share the directory, so none of them keeps a delegation.
const LOADS: [(&str, &str); 3] = [
    ("idle", "sleep 1"),
    ("disks", "dd if=/dev/zero of=$name bs=1M count=8 conv=notrunc,fsync"),
    ("leader", "seq -f $name-%g 500 | xargs touch; seq -f $name-%g 500 | xargs rm"),
];

/// Measures one user's `ls -l` and small synced write, while another user saturates the disks or the leader
#[derive(Debug, Args)]
pub struct Options {
    /// The processes of the busy user on each of its two mounts
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    processes: u32,
    /// How often to measure each figure
    #[arg(long, value_name = "N", default_value_t = 15, value_parser = positive())]
    rounds: u64,
}

fn shell(uid: u32, dir: &Path, script: &str) -> Run {
    Run::as_user(uid, "sh").args(["-ec", script]).cwd(dir).limit(RUN_LIMIT)
}

/// The median time of a script in milliseconds. Another mount changes the directory first, so that no cache answers.
fn median_ms(mount: &Path, other_mount: &Path, script: &str, rounds: u64) -> Result<f64> {
    median_of(rounds, |_| {
        shell(MEASURED_USER, &other_mount.join("measured"), "touch . 1").ok()?;
        Ok(ms(shell(MEASURED_USER, &mount.join("measured"), script).ok()?.took))
    })
}

/// Runs some work. Also returns the rate at which a brick has received data meanwhile, in MB/s. Each brick has all data.
fn with_rate<T>(cluster: &HostCluster, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let before = cluster.bricks[0].received_bytes()?;
    let start = Instant::now();
    let result = work()?;
    let bytes = cluster.bricks[0].received_bytes()? - before;
    Ok((result, bytes as f64 / 1e6 / start.elapsed().as_secs_f64()))
}

pub fn run(options: &Options) -> Result<()> {
    let Options { processes, rounds } = *options;
    let hardware = Hardware { hard_disks: true, ..Hardware::default() };
    let mut cluster = HostCluster::prepare_with_servers_on(Shape { bricks: 2, replicas: 2 }, 1, hardware)?;
    cluster.wait_whole(RUN_LIMIT)?;
    let mounts: [PathBuf; 3] = [cluster.add_mount()?, cluster.add_mount()?, cluster.add_mount()?];
    for name in ["measured", "load"] {
        std::fs::create_dir(mounts[0].join(name))?;
        std::fs::set_permissions(mounts[0].join(name), Permissions::from_mode(0o777))?;
    }
    shell(MEASURED_USER, &mounts[0].join("measured"), &format!("touch $(seq {LISTED_FILES})")).ok()?;

    println!("load    mount           ls -l  16 KiB and fsync  the load meanwhile  the load alone");
    for (load, step) in LOADS {
        let mut busy = Vec::new();
        for (number, mount) in mounts[..2].iter().enumerate() {
            let script = format!(
                "for n in $(seq {processes}); do name={load}-{number}-$n; while :; do {step}; done & done; wait"
            );
            busy.push(shell(BUSY_USER, &mount.join("load"), &script).start()?);
        }
        std::thread::sleep(WARM_UP);
        let ((), alone) = with_rate(&cluster, || {
            std::thread::sleep(ALONE);
            Ok(())
        })?;
        for (place, mount) in [("the same", &mounts[0]), ("another", &mounts[2])] {
            let list = median_ms(mount, &mounts[1], "ls -l", rounds)?;
            let script = "dd if=/dev/zero of=2 bs=16k count=1 conv=notrunc,fsync";
            let (write, meanwhile) = with_rate(&cluster, || median_ms(mount, &mounts[1], script, rounds))?;
            println!(
                "{load:7} {place:9} {list:8.1} ms {write:14.1} ms {meanwhile:14.1} MB/s {alone:10.1} MB/s"
            );
        }
        drop(busy);
    }
    finish(cluster)
}
