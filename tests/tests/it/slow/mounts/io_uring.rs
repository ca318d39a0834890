//! What is particular to FUSE over io_uring. `handover` has the handover.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::fleet::LIMIT;
use brickyard_tests::{HostCluster, Shape, io_uring, seed, wait};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process, pidfd_getfd, pidfd_open};
use rustix::thread::{CpuSet, gettid, sched_getcpu, sched_setaffinity};

/// The first mount uses io_uring. Returns the mount point of a second one too.
fn start() -> Result<(HostCluster, PathBuf)> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    cluster.allow_log("an operation hangs.*another holder to release the lock");
    io_uring::offered(|| cluster.start_mount_with(",bindroot"))?;
    io_uring::ensure_used(cluster.mount.pid()?.into())?;
    let there = cluster.add_mount()?;
    Ok((cluster, there))
}

fn locked(path: PathBuf) -> Result<File> {
    let file = File::create(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    Ok(file)
}

fn until_in_flock(thread: Pid) -> Result<()> {
    wait::until_true("the thread waits for the lock", LIMIT, || {
        let call = fs::read_to_string(format!("/proc/{thread}/syscall"))?;
        Ok(call.starts_with(&format!("{} ", libc::SYS_flock)))
    })
}

fn stop(process: Pid) -> Result<()> {
    kill_process(process, Signal::STOP)?;
    until_stopped(process)
}

fn until_stopped(process: Pid) -> Result<()> {
    wait::until_true("all threads have stopped", LIMIT, || {
        let status = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("status")).ok();
        let mut threads = fs::read_dir(format!("/proc/{process}/task"))?.flatten().filter_map(status);
        Ok(threads.all(|status| status.contains("\nState:\tT")))
    })
}

fn pid_of(cluster: &HostCluster) -> Result<Pid> {
    Pid::from_raw(cluster.mount.pid()?.try_into()?).context("no process ID")
}

/// All requests come from one CPU. The waits reach its queue while the mount is stopped.
#[test]
fn waiting_requests_hold_up_no_other() -> Result<()> {
    let (cluster, there) = start()?;
    let here = cluster.mountpoint();
    let holder = locked(there.join("lock"))?;
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu());
    sched_setaffinity(None, &cpus)?;
    let files = (0..40).map(|_| File::open(here.join("lock"))).collect::<Result<Vec<_>, _>>()?;
    let data = seed::bytes(1, 0, 9 << 20);
    stop(pid_of(&cluster)?)?;
    std::thread::scope(|scope| {
        let (started, threads) = std::sync::mpsc::channel();
        let waiters = Vec::from_iter(files.iter().map(|file| {
            let started = started.clone();
            scope.spawn(move || {
                started.send(gettid())?;
                Ok(flock(file, FlockOperation::LockShared)?)
            })
        }));
        let waiting = threads.iter().take(files.len()).try_for_each(until_in_flock);
        cluster.mount.signal(Signal::CONT)?;
        let written = fs::write(here.join("data"), &data);
        drop(holder);
        waiters.into_iter().try_for_each(|waiter| -> Result<()> {
            waiter.join().map_err(|_| anyhow!("a waiter has panicked"))?
        })?;
        waiting.and(written.map_err(Into::into))
    })?;
    fs::copy(there.join("data"), there.join("copy"))?;
    ensure!(fs::read(here.join("copy"))? == data, "the data reads wrong");
    drop(files);
    cluster.finish()
}

/// The signal comes while the mount is stopped, so the kernel sends no `INTERRUPT`.
#[test]
fn early_signal_ends_a_wait() -> Result<()> {
    let (cluster, there) = start()?;
    let holder = locked(there.join("lock"))?;
    let file = File::open(cluster.mountpoint().join("lock"))?;
    let mut waiter = Command::new("sh").args(["-c", "kill -STOP $$; exec flock 0"]).stdin(file).spawn()?;
    let pid = Pid::from_child(&waiter);
    until_stopped(pid)?;
    stop(pid_of(&cluster)?)?;
    kill_process(pid, Signal::CONT)?;
    until_in_flock(pid)?;
    kill_process(pid, Signal::TERM)?;
    cluster.mount.signal(Signal::CONT)?;
    let status = wait::until("the end of the waiter", LIMIT, || Ok(waiter.try_wait()?))?;
    ensure!(status.signal() == Some(libc::SIGTERM), "{status}");
    drop(holder);
    cluster.finish()
}

/// A thread that waits for its own mount keeps the process's memory, and with it the rings. The test keeps them instead.
#[test]
fn killed_mount_ends() -> Result<()> {
    let (mut cluster, _) = start()?;
    let pid = pid_of(&cluster)?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let mut rings = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == "anon_inode:[io_uring]") {
            let number = entry.file_name().to_string_lossy().parse()?;
            rings.push(pidfd_getfd(&process, number, PidfdGetfdFlags::empty())?);
        }
    }
    ensure!(!rings.is_empty(), "the mount has no ring");
    cluster.mount.kill9()?;
    let path = cluster.mountpoint().join("name");
    let caller = std::thread::spawn(move || fs::metadata(path).map_err(|error| error.raw_os_error()).err());
    wait::until_true("the end of the call", LIMIT, || Ok(caller.is_finished()))?;
    let error = caller.join().ok().flatten().flatten();
    ensure!(matches!(error, Some(libc::ENOTCONN | libc::ECONNABORTED)), "{error:?}");
    cluster.allow_log("unmounting a mount whose process has died");
    cluster.start_mount()?;
    cluster.finish()
}
