//! `brickyard upgrade mount`: a mount's process is replaced while programs use the mount.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::fleet::{Fleet, LIMIT};
use brickyard_tests::hosts::Process;
use brickyard_tests::kernel::{self, Mapping, RangeLock};
use brickyard_tests::run::{Done, NOBODY};
use brickyard_tests::test_dir::setting;
use brickyard_tests::watch::Watch;
use brickyard_tests::{
    Cluster, HostCluster, Options, Run, Shape, figure, io_uring, metrics, snapshots, suites, wait,
};
use rustix::fs::{FlockOperation, RawDir, XattrFlags, flock};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Resource, Signal};
use serde_json::Value;

const SMALL: Shape = Shape { bricks: 1, replicas: 1 };
const GUARD: &str = "user.brickyard.lock.guard";

/// Makes calls that fail, or leave a trace, if they run twice. It prints its number of turns when its stop file exists.
const WORKER: &str = r#"
set -eC; name=$1 stop=$2; exec 3>>log; cd "$name"
for ((turn = 0; ; turn++)); do
    if [ -e "$stop" ]; then echo $turn; exit; fi
    printf '%-999s\n' "$name $turn" >&3
    echo $turn >new
    mkdir $turn
    mv new $turn/file
    sleep 0.03
done"#;

/// A cluster whose first mount runs a copy of the program, which a test can replace.
struct Stage {
    cluster: HostCluster,
    program: PathBuf,
    here: PathBuf,
    /// The second mount.
    there: PathBuf,
}

impl Stage {
    fn start(shape: Shape) -> Result<Stage> {
        let mut cluster = HostCluster::prepare_with_bricks(shape)?;
        cluster.allow_log("an operation hangs.*another holder to release the lock");
        let program = cluster.workshop().dir("bin")?.join("brickyard");
        install(&binary()?, &program)?;
        cluster.mount = Process::new("mount", cluster.client(), &program, Vec::new());
        cluster.start_mount_with(metrics::MOUNT_OPTION)?;
        let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
        Ok(Stage { cluster, program, here, there })
    }

    /// Returns the successor's process ID.
    fn hand_over(&self) -> Result<u64> {
        pid_in(&upgrade(&self.here)?.ok()?)
    }

    fn serving_pid(&self) -> Result<u64> {
        pid_in(&upgrade(&self.here)?.arg("--check").ok()?)
    }
}

fn install(from: &Path, to: &Path) -> Result<()> {
    Run::new("install").args(["-m", "755"]).args([from, to]).ok().map(drop)
}

fn upgrade(mountpoint: &Path) -> Result<Run> {
    Ok(Run::new(binary()?).args(["upgrade", "mount", "--json"]).arg(mountpoint))
}

fn pid_in(done: &Done) -> Result<u64> {
    serde_json::from_slice::<Value>(&done.stdout)?["pid"].as_u64().context("no process ID")
}

fn open(path: impl AsRef<Path>) -> Result<File> {
    Ok(File::options().read(true).write(true).create(true).truncate(false).open(path)?)
}

fn join<T>(thread: JoinHandle<Result<T>>) -> Result<T> {
    wait::until_true("a thread ends", LIMIT, || Ok(thread.is_finished()))?;
    thread.join().map_err(|_| anyhow!("a thread has panicked"))?
}

/// Processes on both mounts that run [`WORKER`] and share its log.
struct Workers {
    stop: PathBuf,
    threads: Vec<(&'static str, JoinHandle<Result<Done>>)>,
}

impl Workers {
    fn start(stage: &Stage) -> Result<Workers> {
        let stop = stage.cluster.workshop().path().join("stop");
        open(stage.here.join("log"))?.set_permissions(PermissionsExt::from_mode(0o666))?;
        let mut threads = Vec::new();
        for (name, mount, uid) in
            [("root", &stage.here, 0), ("user", &stage.here, NOBODY), ("far", &stage.there, 0)]
        {
            fs::create_dir(mount.join(name))?;
            fs::set_permissions(mount.join(name), PermissionsExt::from_mode(0o1777))?;
            let run = Run::as_user(uid, "bash").args(["-c", WORKER, "worker", name]).arg(&stop).cwd(mount);
            threads.push((name, std::thread::spawn(move || run.limit(Duration::from_secs(600)).ok())));
        }
        Ok(Workers { stop, threads })
    }

    /// Stops them, and checks on the second mount that each call had its effect once.
    fn finish(self, stage: &Stage) -> Result<()> {
        fs::write(&self.stop, "")?;
        let turns = self.threads.into_iter().map(|(name, thread)| Ok((name, join(thread)?.text().parse()?)));
        let turns: Vec<(&str, usize)> = turns.collect::<Result<_>>()?;
        let log = fs::read_to_string(stage.there.join("log"))?;
        ensure!(
            log.len() == 1000 * turns.iter().map(|(_, turns)| turns).sum::<usize>(),
            "{}: {turns:?}",
            log.len()
        );
        for (name, turns) in turns {
            let logged = log.lines().filter(|line| line.starts_with(name));
            ensure!(
                turns > 0 && logged.eq((0..turns).map(|turn| format!("{:999}", format!("{name} {turn}")))),
                "{name}"
            );
            let dir = stage.there.join(name);
            ensure!(fs::read_dir(&dir)?.count() == turns, "{name} has not {turns} entries");
            for turn in 0..turns {
                ensure!(
                    fs::read_to_string(dir.join(format!("{turn}/file")))? == format!("{turn}\n"),
                    "{name} {turn}"
                );
            }
        }
        Ok(())
    }
}

/// A lock that the first mount holds, and one that a thread and a process wait for there.
struct Locks {
    held: File,
    held_there: File,
    awaited_there: File,
    thread: JoinHandle<Result<()>>,
    process: Child,
}

impl Locks {
    fn start(stage: &Stage) -> Result<Locks> {
        let (held, awaited_there) = (open(stage.here.join("held"))?, open(stage.there.join("awaited"))?);
        kernel::range_lock(&held, RangeLock::Write, 5, 10)?;
        flock(&awaited_there, FlockOperation::LockExclusive)?;
        let awaited = open(stage.here.join("awaited"))?;
        let thread = std::thread::spawn(move || Ok(flock(&awaited, FlockOperation::LockExclusive)?));
        let process = Command::new("flock").arg(stage.here.join("awaited")).arg("true").spawn()?;
        Ok(Locks { held, held_there: open(stage.there.join("held"))?, awaited_there, thread, process })
    }

    fn check(&mut self) -> Result<()> {
        ensure!(
            !self.thread.is_finished() && self.process.try_wait()?.is_none(),
            "a wait for a lock has ended"
        );
        ensure!(!kernel::try_range_lock(&self.held_there, RangeLock::Write, 5, 1)?, "a lock is lost");
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        self.check()?;
        self.process.kill()?;
        wait::until("a killed waiter ends", LIMIT, || Ok(self.process.try_wait()?))?;
        flock(&self.awaited_there, FlockOperation::Unlock)?;
        join(self.thread)?;
        drop(self.held);
        ensure!(
            kernel::try_range_lock(&self.held_there, RangeLock::Write, 5, 1)?,
            "a close has released no lock"
        );
        Ok(())
    }
}

/// A guard on this process, and a thread that waits for its end.
struct Guard {
    lock: File,
    written: File,
    thread: JoinHandle<Result<Option<Errno>>>,
}

impl Guard {
    fn start(stage: &Stage) -> Result<Guard> {
        let (path, written) = (stage.here.join("guard"), open(stage.here.join("guarded"))?);
        let lock = open(&path)?;
        flock(&lock, FlockOperation::LockExclusive)?;
        rustix::fs::fsetxattr(&lock, GUARD, b"process", XattrFlags::empty())?;
        let wait = move || Ok(rustix::fs::getxattr(path, format!("{GUARD}.wait"), &mut [0; 32]).err());
        Ok(Guard { lock, written, thread: std::thread::spawn(wait) })
    }

    fn check(&mut self) -> Result<()> {
        ensure!(!self.thread.is_finished(), "the wait for the end of the guard has ended");
        rustix::fs::fgetxattr(&self.lock, GUARD, &mut [0; 32]).context("the guard is gone")?;
        Ok(self.written.write_all(b"x")?)
    }

    fn finish(mut self, stage: &Stage) -> Result<()> {
        flock(&self.lock, FlockOperation::Unlock)?;
        ensure!(join(self.thread)? == Some(Errno::IO));
        stage.hand_over()?;
        ensure!(self.written.write_all(b"x").is_err(), "an ended guard has let a write pass");
        rustix::fs::fremovexattr(&self.lock, GUARD)?;
        Ok(self.written.write_all(b"x")?)
    }
}

fn fsx_until(stop: &Arc<AtomicBool>, dir: &Path) -> JoinHandle<Result<()>> {
    let (stop, dir) = (stop.clone(), dir.to_owned());
    std::thread::spawn(move || {
        (1..).take_while(|_| !stop.load(Ordering::Relaxed)).try_for_each(|seed| suites::fsx(&dir, 300, seed))
    })
}

#[test]
fn programs_notice_no_handover() -> Result<()> {
    hand_over_under_load(Stage::start(Fleet::SHAPE)?, setting("BRICKYARD_HANDOVERS", 50)? as usize)
}

#[test]
fn programs_notice_no_handover_with_io_uring() -> Result<()> {
    let mut stage = io_uring::offered(|| Stage::start(Fleet::SHAPE))?;
    install_stand_in(&mut stage)?;
    fail_after(&stage, Step::BuildsItsTables, true)?;
    install(&binary()?, &stage.program)?;
    io_uring::ensure_used(stage.hand_over()?)?;
    hand_over_under_load(stage, setting("BRICKYARD_HANDOVERS", 10)? as usize)
}

fn hand_over_under_load(stage: Stage, rounds: usize) -> Result<()> {
    let (here, there) = (&stage.here, &stage.there);
    for dir in ["watched", "listed", "fsx", "removed"] {
        fs::create_dir(here.join(dir))?;
    }
    (0..rounds).try_for_each(|entry| fs::write(here.join(format!("listed/{entry}")), ""))?;
    let mut space = [MaybeUninit::uninit(); 48];
    let (mut listing, mut listed) =
        (RawDir::new(File::open(here.join("listed"))?, &mut space), BTreeSet::new());
    let (unlinked, removed) = (open(here.join("unlinked"))?, File::open(here.join("removed"))?);
    fs::remove_file(there.join("unlinked"))?;
    fs::remove_dir(here.join("removed"))?;
    let (mapped, mut expected) = (open(here.join("mapped"))?, vec![0; 1000 * rounds]);
    mapped.write_all_at(&expected, 0)?;
    let mut mapping = Mapping::shared(&mapped, expected.len())?;
    // The command polls the watch file, and the thread blocks in its reads.
    let since = Run::new(binary()?).args(["watch", "--index"]).arg(here.join("watched")).ok()?.text();
    let watch = Watch::start(&here.join("watched"), &["--since", &since])?;
    let events = BufReader::new(File::open(here.join("watched/.brickyard.watch"))?);
    let name_in = |line: std::io::Result<String>| Ok(serde_json::from_str::<Value>(&line?)?["name"].clone());
    let reader =
        std::thread::spawn(move || events.lines().take(rounds).map(name_in).collect::<Result<Vec<_>>>());
    let stop = Arc::<AtomicBool>::default();
    let (fsx, workers) = (fsx_until(&stop, &here.join("fsx")), Workers::start(&stage)?);
    let (mut locks, mut guard) = (Locks::start(&stage)?, Guard::start(&stage)?);

    install(&binary()?, &stage.program)?;
    let mut pid = stage.serving_pid()?;
    for round in 0..rounds {
        let (at, byte) = (1000 * round, round as u8 | 0x80);
        unlinked.write_all_at(&[byte; 1000], at as u64)?;
        // The page differs from its hash after the write, and stays dirty in the kernel after the store.
        mapped.write_all_at(&[byte], at as u64)?;
        mapping.write(at + 1, &[byte]);

        let old =
            std::mem::replace(&mut pid, stage.hand_over().with_context(|| format!("handover {round}"))?);
        ensure!(pid != old && fs::read_link(format!("/proc/{pid}/exe"))? == stage.program);

        mapping.write(at + 2, &[byte]);
        expected[at..at + 3].fill(byte);
        if round % 3 == 0 {
            mapping.sync()?;
        }
        listed.insert(listing.next().context("the listing has ended early")??.file_name().to_owned());
        fs::create_dir(there.join(format!("watched/{round}")))?;
        ensure!(watch.next()?["name"] == round.to_string());
        locks.check().and_then(|()| guard.check()).with_context(|| format!("handover {round}"))?;
    }

    stop.store(true, Ordering::Relaxed);
    join(fsx)?;
    workers.finish(&stage)?;
    locks.finish()?;
    mapping.sync()?;
    ensure!(fs::read(there.join("mapped"))? == expected, "stores into the mapping are lost");
    let mut kept = Vec::new();
    (&unlinked).read_to_end(&mut kept)?;
    ensure!(kept == Vec::from_iter((0..rounds).flat_map(|round| [round as u8 | 0x80; 1000])));
    ensure!(rustix::fs::fstat(&removed)?.st_nlink == 0);
    while let Some(entry) = listing.next() {
        ensure!(listed.insert(entry?.file_name().to_owned()), "an entry is listed twice");
    }
    ensure!(listed.len() == rounds + 2, "{listed:?}");
    ensure!(join(reader)? == Vec::from_iter((0..rounds).map(|round| Value::from(round.to_string()))));
    guard.finish(&stage)?;
    ensure!(
        metrics::of_mount(stage.cluster.client(), "sessions")? == 1,
        "the counters or the session have changed"
    );
    drop((mapping, mapped, unlinked, removed, listing, watch));
    stage.cluster.check(false)?;
    stage.cluster.finish()
}

/// The last thing that a successor does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Starts,
    Connects,
    SaysConnected,
    BuildsItsTables,
}

/// Passes on the bytes and descriptors of one read. Returns false at the end.
fn relay(from: &UnixStream, to: &UnixStream) -> Result<bool> {
    let mut spaces = [[MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(253))]; 2];
    let ([incoming, outgoing], mut bytes) = (&mut spaces, [0; 4096]);
    let mut control = RecvAncillaryBuffer::new(incoming);
    let len = rustix::net::recvmsg(
        from,
        &mut [IoSliceMut::new(&mut bytes)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?
    .bytes;
    let mut received: Vec<OwnedFd> = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            received.extend(descriptors);
        }
    }
    let descriptors = Vec::from_iter(received.iter().map(AsFd::as_fd));
    let mut control = SendAncillaryBuffer::new(outgoing);
    ensure!(descriptors.is_empty() || control.push(SendAncillaryMessage::ScmRights(&descriptors)));
    Ok(len > 0
        && rustix::net::sendmsg(to, &[IoSlice::new(&bytes[..len])], &mut control, SendFlags::NOSIGNAL)?
            == len)
}

/// Stands between the mount and a real successor, and passes nothing on after a step. The mount has started a stand-in,
/// whose socket this takes. Returns what the command has printed.
fn fail_after(stage: &Stage, step: Step, dies: bool) -> Result<String> {
    let (pid_file, command) = (stage.program.with_extension("pid"), upgrade(&stage.here)?);
    let command = std::thread::spawn(move || command.run());
    let pid = wait::until("the stand-in starts", LIMIT, || {
        Ok(fs::read_to_string(&pid_file)
            .ok()
            .and_then(|text| Pid::from_raw(text.strip_suffix('\n')?.parse().ok()?)))
    })?;
    fs::remove_file(&pid_file)?;
    let stand_in = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
    let old = UnixStream::from(rustix::process::pidfd_getfd(&stand_in, 0, PidfdGetfdFlags::empty())?);
    let (new, input) = UnixStream::pair()?;
    let enter = stage.cluster.client().enter();
    let mut successor = Command::new(&enter[0])
        .args(&enter[1..])
        .arg(binary()?)
        .args(["mount", &format!("{}:/", stage.cluster.namespaces()), "-f", "--take-over"])
        .arg(&stage.here)
        .stdin(OwnedFd::from(input))
        .stderr(Stdio::null())
        .spawn()?;
    let withhold = |word: &str| {
        let mut message = [0; 4096];
        let len = (&new).read(&mut message)?;
        let message = String::from_utf8_lossy(&message[..len]);
        ensure!(message.contains(word), "the successor said {message:?}");
        Ok(())
    };
    ensure!(step == Step::Starts || relay(&old, &new)?);
    match step {
        Step::Starts => {}
        Step::Connects => withhold("Connected")?,
        Step::SaysConnected => ensure!(relay(&new, &old)? && (&old).read(&mut [0])? == 1),
        Step::BuildsItsTables => {
            ensure!(relay(&new, &old)?);
            let (from, to) = (old.try_clone()?, new.try_clone()?);
            std::thread::spawn(move || while relay(&from, &to).is_ok_and(|goes_on| goes_on) {});
            withhold("Ready")?;
        }
    }
    if dies {
        rustix::process::pidfd_send_signal(&stand_in, Signal::KILL)?;
        old.shutdown(Shutdown::Both)?;
    }
    let said = join(command)?.exited_with(&[1])?.error_text();
    ensure!(
        rustix::process::pidfd_send_signal(&stand_in, Signal::KILL) == Err(Errno::SRCH),
        "the stand-in is left"
    );
    new.shutdown(Shutdown::Both)?;
    let status = wait::until("the successor gives up", LIMIT, || Ok(successor.try_wait()?))?;
    ensure!(status.code() == Some(32), "{status}");
    Ok(said)
}

/// Makes the mount start the stand-in that [`fail_after`] expects.
fn install_stand_in(stage: &mut Stage) -> Result<()> {
    stage.cluster.allow_log("the handover has failed");
    let script = stage.program.with_extension("sh");
    fs::write(&script, "#!/bin/sh\necho $$ >\"$0.pid\"; exec sleep 600\n")?;
    install(&script, &stage.program)
}

#[test]
fn a_failed_successor_leaves_the_old_process_serving() -> Result<()> {
    let mut stage = Stage::start(SMALL)?;
    install_stand_in(&mut stage)?;
    let (pid, mut locks) = (stage.serving_pid()?, Locks::start(&stage)?);
    let mut fail = |step, dies| {
        let said = fail_after(&stage, step, dies).with_context(|| format!("{step:?}, dies: {dies}"))?;
        ensure!(said.contains(if dies { "has ended" } else { "timed out" }), "{step:?}: {said}");
        ensure!(stage.serving_pid()? == pid);
        locks.check()
    };
    // This wait is long, and pauses no program. To the mount, a successor that hangs at its start is the same.
    fail(Step::Connects, false)?;
    let workers = Workers::start(&stage)?;
    for step in [Step::Starts, Step::Connects, Step::SaysConnected, Step::BuildsItsTables] {
        fail(step, true)?;
        if step > Step::Connects {
            fail(step, false)?;
        }
    }
    install(&binary()?, &stage.program)?;
    ensure!(stage.hand_over()? != pid);
    workers.finish(&stage)?;
    locks.finish()?;
    stage.cluster.finish()
}

fn as_user(uid: u32) -> String {
    format!("setpriv --reuid={uid} --regid={uid} --clear-groups")
}

/// The mount is one of `/etc/fstab`, in the background and read-only.
#[test]
fn root_runs_only_a_program_of_its_own() -> Result<()> {
    let fleet = Fleet::on(HostCluster::prepare_with_bricks(SMALL)?, &["standard"])?;
    let (node, source) = (&fleet.nodes[0], fleet.storage.namespaces());
    node.sh(&format!(
        "mkdir /mnt/m; echo '{source}:/work /mnt/m brickyard _netdev,ro 0 0' >/srv/fstab; mount -a --fstab /srv/fstab
         echo content >file"
    ))?;
    let serving = || pid_in(&node.script("brickyard upgrade mount --check --json /mnt/m").ok()?);
    let (first, upgrade) = (serving()?, "brickyard upgrade mount /mnt/m");
    ensure!(node.refusal(&format!("{} {upgrade}", as_user(NOBODY)))?.contains("only root and the user"));
    for (path, open_up, close) in
        [("/usr/local/bin", "chmod g+w", "chmod g-w"), ("/usr/local/bin/brickyard", "chown 1", "chown 0")]
    {
        let said = node.refusal(&format!("{open_up} {path}; {upgrade}"))?;
        ensure!(said.contains(&format!("a user other than root can change {path},")), "{said}");
        node.sh(&format!("{close} {path}"))?;
    }
    ensure!(serving()? == first);

    // A package manager renames a new file over the program.
    let read = node.sh(&format!(
        "exec 3</mnt/m/file; cp /usr/local/bin/brickyard{{,.new}}; mv /usr/local/bin/brickyard{{.new,}}
         {upgrade} >&2; {upgrade} >&2; cat <&3"
    ))?;
    ensure!(read == "content");
    let last = serving()?;
    ensure!(
        node.sh(&format!("readlink /proc/{last}/exe; cat /proc/{last}/comm"))?
            == "/usr/local/bin/brickyard\nmount.brickyard"
    );
    ensure!(node.sh(&format!("readlink /proc/{first}/exe || true"))?.is_empty(), "the old process is left");
    // The keeper has outlived both handovers.
    node.sh(&format!("kill -KILL {last}"))?;
    node.until("findmnt -n -o SOURCE /mnt/m", "dead")?;
    node.sh(&format!(
        "mount -a --fstab /srv/fstab; {upgrade}; pid=$({upgrade} --check | grep -oP 'process \\K\\d+')
         umount /mnt/m; while [ -e /proc/$pid/exe ]; do sleep 0.05; done"
    ))?;
    fleet.finish()
}

#[test]
fn a_users_mount_hands_over_and_dies_with_its_parent() -> Result<()> {
    let fleet = Fleet::on(HostCluster::prepare_with_bricks(SMALL)?, &["standard"])?;
    let (node, source, token) =
        (&fleet.nodes[0], fleet.storage.namespaces(), fleet.storage.token("client", &[])?);
    node.sh(&format!(
        "mknod -m 666 /srv/fuse c 10 229; mount --bind /srv/fuse /dev/fuse; install -d -o {NOBODY} /mnt/m /srv/home"
    ))?;
    let user = as_user(NOBODY);
    let mut mount = node.machine.program(
        "env",
        &format!("{user} /usr/local/bin/brickyard mount {source}:/work /mnt/m -f -o cred=/srv/home/cred,token={token}"),
    );
    let upgrade = "brickyard upgrade mount /mnt/m";
    for is_killed in [false, true] {
        mount.start()?;
        node.sh(&format!(
            "{user} bash -ec 'exec 3>/mnt/m/file; echo one >&3; {upgrade}; echo two >&3'; {upgrade}"
        ))?;
        ensure!(node.sh("cat file")? == "one\ntwo");
        ensure!(node.refusal(&format!("{} {upgrade}", as_user(1)))?.contains("only root and the user"));
        if is_killed {
            mount.kill9()?;
            node.until(&format!("{upgrade} --check 2>&1"), "its process has died")?;
            node.sh("umount -l /mnt/m")?;
        } else {
            mount.stop()?;
            ensure!(!node.sh("cat /proc/mounts")?.contains(" /mnt/m "), "it is still mounted");
        }
    }
    fleet.finish()
}

#[test]
fn the_mount_of_up_says_that_it_cannot_hand_over() -> Result<()> {
    let cluster = Cluster::start(Options::default())?;
    for flags in [&["--check"][..], &[]] {
        let said = upgrade(cluster.mount())?.args(flags).run()?.exited_with(&[3])?.error_text();
        ensure!(said.contains("`brickyard up`") && said.contains("start it again"), "{said}");
    }
    let said = upgrade(&cluster.dir("below")?)?.run()?.exited_with(&[1])?.error_text();
    ensure!(said.contains("not the mount point"), "{said}");
    cluster.finish()
}

/// The kernel goes on using the node ids that the first process has given to the snapshot's inodes.
#[test]
fn open_snapshot_outlasts_a_handover() -> Result<()> {
    let stage = Stage::start(SMALL)?;
    let volume = snapshots::new_volume(&stage.here, "volume")?;
    fs::write(volume.join("open"), [7; 10_000])?;
    fs::write(volume.join("unseen"), "old")?;
    let snapshot = snapshots::take(&volume, "s")?;
    let (dir, mut file) = (File::open(&snapshot)?, File::open(snapshot.join("open"))?);
    ["open", "unseen"].iter().try_for_each(|name| fs::write(volume.join(name), "new"))?;
    stage.hand_over()?;

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    ensure!(bytes == [7; 10_000]);
    let unseen = rustix::fs::openat(&dir, "unseen", rustix::fs::OFlags::RDONLY, rustix::fs::Mode::empty())?;
    ensure!(std::io::read_to_string(File::from(unseen))? == "old");
    ensure!(rustix::fs::stat(snapshot.join("open"))?.st_ino == rustix::fs::fstat(&file)?.st_ino);
    drop((dir, file));
    stage.cluster.finish()
}

#[test]
fn a_handover_keeps_many_files_open() -> Result<()> {
    let count = if std::env::var_os("BRICKYARD_FIGURES").is_some() { 10_000 } else { 1_000 };
    let mut limit = rustix::process::getrlimit(Resource::Nofile);
    limit.current = Some(count + 1000);
    limit.maximum = limit.maximum.max(limit.current);
    rustix::process::setrlimit(Resource::Nofile, limit)?;
    let stage = Stage::start(SMALL)?;
    let path = |number: u64| stage.here.join(number.to_string());
    (0..count).try_for_each(|number| fs::write(path(number), ""))?;
    // This one releases the leases of the new files.
    stage.hand_over()?;
    let files = (0..count).map(|number| open(path(number))).collect::<Result<Vec<_>>>()?;

    let command = upgrade(&stage.here)?;
    let command =
        std::thread::spawn(move || kernel::own_files().map_err(Into::into).and_then(|()| command.ok()));
    let mut longest = Duration::ZERO;
    while !command.is_finished() {
        let begun = Instant::now();
        files[0].metadata()?;
        longest = longest.max(begun.elapsed());
        std::thread::sleep(Duration::from_millis(1));
    }
    join(command)?;
    figure::timed(&format!("pause of a handover with {count} open files"), longest)?;
    files.iter().try_for_each(|file| file.read_at(&mut [0], 0).map(drop))?;
    drop(files);
    stage.cluster.finish()
}
