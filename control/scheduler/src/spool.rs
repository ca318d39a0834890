//! The agent's spool on a local disk: the runs that it has accepted, and how they ended.
//!
//! ```text
//! cluster              id of the cluster it belongs to
//! boot                 id of the boot that has written the unsynced files
//! lock                 flock'ed by the agent
//! agent                the options of the last agent, for the host's shutdown
//! ssh                  exists while `ssh_needs_job` is on, and names the operators
//! services/NAME.log    the output of a service
//! events/RUN.exit      created and removed by supervisors, to wake the agent
//! runs/RUN/work        what to run: everything, sealed
//! runs/RUN/lock        flock'ed by the supervisor for as long as it lives
//! runs/RUN/kill        the run is to end; after a warning signal if the file is not empty
//! runs/RUN/evict       the run is to save its state and end
//! runs/RUN/suspend     the run is to be stopped while this exists
//! runs/RUN/amendments  the signals of `scancel`, a new time limit, and the grace time of a preemption
//! runs/RUN/cgroups     the cgroups of the job, if it has any
//! runs/RUN/shutdown    the host shuts down; the grace period in milliseconds
//! runs/RUN/tmp/        `TMPDIR` of the commands that begin with `root@`
//! runs/RUN/started     written before the job is started
//! runs/RUN/exit        how it ended
//! runs/RUN/exit.LAST   how the last run of a [series](crate::series) ended, if that is not the first
//! runs/RUN/usage       what it has used so far
//! runs/RUN/log         the shepherd's log
//! ```
//!
//! The runs of a series share the directory of the first. Its orders and its usage are those of the last that has begun.
//!
//! The files of a run are not synced, because the report of its taking is on the mount. A power failure can thus lose or
//! damage them.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::sealed::{self, Kind, MESSAGE_MAX};
use files::users::Person;
use files::{At, Error, Result, shown};
use plan::slurm::Amendments;
use plan::{Exit, Order, RunKey};
use queue::grant::Grant;
use queue::limits::SUBMISSION_MAX;
use queue::message::QueueView;
use queue::submission::Spec;
use serde::{Deserialize, Serialize};

/// Version 2 adds `rerun`, and version 3 `grant`.
const WORK: Kind = Kind { name: "work", version: 3 };
const STARTED: Kind = Kind { name: "started", version: 1 };
/// Version 2 adds `peak_bytes`.
const EXIT: Kind = Kind { name: "exit", version: 2 };
const AMENDMENTS: Kind = Kind { name: "amendments", version: 1 };
const CGROUPS: Kind = Kind { name: "cgroups", version: 1 };
const SSH: Kind = Kind { name: "ssh", version: 1 };

/// Changes with each boot of the host.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The name of the order that a host's shutdown gives to each run.
const SHUTDOWN: &str = "shutdown";
/// The time between SIGTERM and SIGKILL at a host's shutdown, unless its order has another.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(30);

/// Whom a run runs as.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub home: String,
    pub shell: String,
}

impl From<Person> for User {
    fn from(p: Person) -> Self {
        User { name: p.name, uid: p.uid, gid: p.gid, home: p.home, shell: p.shell }
    }
}

/// All a supervisor needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Work {
    pub key: RunKey,
    pub person: User,
    pub queue: QueueView,
    pub host: String,
    pub root: String,
    /// The cluster's id, which separates its paths on this host from another cluster's. Empty in files of releases that
    /// lacked this field.
    #[serde(default)]
    pub cluster: String,
    /// See [`Assignment::rerun`](queue::message::Assignment::rerun).
    #[serde(default)]
    pub rerun: bool,
    /// The first lease of a run that is not rerunnable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<ha::failover::Lease>,
    #[serde(default)]
    pub grant: Grant,
    pub spec: Spec,
}

impl Work {
    /// The earlier runs of its task that its user knows of.
    pub fn restarts(&self) -> u32 {
        self.key.run.saturating_sub(1 + self.grant.returns)
    }

    /// Whether the script runs on this host. The other hosts of a parallel job only serve `qrsh -inherit`.
    pub fn is_first_host(&self) -> bool {
        self.grant.hosts.first().is_none_or(|(host, _)| *host == self.host)
    }

    /// All hosts of the run with their slots.
    pub fn hosts(&self) -> Vec<(String, u32)> {
        if self.grant.hosts.is_empty() { vec![(self.host.clone(), 1)] } else { self.grant.hosts.clone() }
    }

    /// Whether it saves its state on request, and goes on from there in its next run.
    pub fn is_movable(&self) -> bool {
        self.grant.checkpoint.is_some()
            && self.spec.request.checkpoint.as_ref().is_none_or(|asked| asked.movable)
    }

    /// The user's login shell, or the queue's shell for a user who has none.
    pub fn login_shell(&self) -> &str {
        let shell = &self.person.shell;
        if shell.ends_with("/nologin") || shell.ends_with("/false") { &self.queue.shell } else { shell }
    }
}

/// The orders in a run's directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Orders {
    pub kill: Option<Kill>,
    pub evict: bool,
    pub suspend: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kill {
    /// A job with `-notify` gets its signal and its time first.
    AfterWarning,
    /// Its slots may be another job's already.
    Now,
}

impl Orders {
    pub fn read(dir: &Path) -> Orders {
        let find = |order: Order| dir.join(order.name()).metadata().ok();
        Orders {
            kill: find(Order::Kill).map(|file| if file.len() > 0 { Kill::AfterWarning } else { Kill::Now }),
            evict: find(Order::Evict).is_some(),
            suspend: find(Order::Suspend).is_some(),
        }
    }

    /// Makes the directory say this where it says `before`. Only a suspension can be taken back.
    pub fn write(self, disk: &Disk, dir: &Path, before: Orders) -> Result<()> {
        let publish = |order: Order, content: &[u8]| disk.publish(dir, order.name(), content, 0o600);
        if let Some(kill) = self.kill.filter(|_| self.kill != before.kill) {
            publish(Order::Kill, if kill == Kill::Now { b"" } else { b"warn\n" })?;
        }
        if self.evict && !before.evict {
            publish(Order::Evict, b"")?;
        }
        match (before.suspend, self.suspend) {
            (false, true) => publish(Order::Suspend, b""),
            (true, false) => disk.remove(&dir.join(Order::Suspend.name())),
            _ => Ok(()),
        }
    }
}

/// Gives the run in `dir` all its amendments.
pub(crate) fn write_amendments(disk: &Disk, dir: &Path, amendments: &Amendments) -> Result<()> {
    disk.publish_unsynced(dir, AMENDMENTS.name, &sealed::seal_json(AMENDMENTS, amendments)?, 0o600)
}

/// Reads them. `None` if it has none, or if they cannot be read now: its shepherd tries again every second.
pub(crate) fn read_amendments(dir: &Path) -> Option<Amendments> {
    sealed::read_json(AMENDMENTS, &dir.join(AMENDMENTS.name)).ok().flatten()
}

/// The cgroups of a run, as its shepherd has made them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    /// The job's user.
    pub uid: u32,
    /// Every process of the job joins all of these.
    pub dirs: Vec<PathBuf>,
    /// Whether they limit its memory and CPU time.
    pub has_limits: bool,
    /// The cgroups in which the user makes those of steps.
    pub steps: Vec<PathBuf>,
    /// The shepherd's own cgroups that only systemd reads.
    pub of_unit: Vec<PathBuf>,
}

/// Records the cgroups of the run in `dir`.
pub(crate) fn write_membership(dir: &Path, membership: &Membership) -> Result<()> {
    write(&Disk::default(), dir, CGROUPS.name, &sealed::seal_json(CGROUPS, membership)?, false)
}

/// The cgroups of the run in `dir`. A run without a record has none.
pub(crate) fn read_membership(dir: &Path) -> Result<Membership> {
    Ok(sealed::read_json(CGROUPS, &dir.join(CGROUPS.name))?.unwrap_or_default())
}

/// What a login needs to know of the settings while `ssh_needs_job` is on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SshRule {
    /// They need no job.
    pub operators: Vec<String>,
}

/// Turns the rule for ssh on or off, durably. It writes only what has changed.
pub(crate) fn write_ssh_rule(spool: &Path, rule: Option<&SshRule>) -> Result<()> {
    if read_ssh_rule(spool).is_ok_and(|saved| saved.as_ref() == rule) {
        return Ok(());
    }
    let disk = Disk::default();
    match rule {
        Some(rule) => write(&disk, spool, SSH.name, &sealed::seal_json(SSH, rule)?, true),
        None => disk.remove(&spool.join(SSH.name)).and_then(|()| disk.sync_dir(spool)),
    }
}

/// `None` while the rule is off.
pub(crate) fn read_ssh_rule(spool: &Path) -> Result<Option<SshRule>> {
    sealed::read_json(SSH, &spool.join(SSH.name))
}

/// Whether the rule for ssh is on in the spool of the run in `dir`.
pub(crate) fn has_ssh_rule(dir: &Path) -> bool {
    dir.parent().is_some_and(|runs| runs.with_file_name(SSH.name).exists())
}

/// Orders the run in `dir` to end because its host shuts down.
pub(crate) fn write_shutdown(disk: &Disk, dir: &Path, grace: Duration) -> Result<()> {
    disk.publish_unsynced(dir, SHUTDOWN, grace.as_millis().to_string().as_bytes(), 0o600)
}

/// The grace period of that order, if the run has it.
pub(crate) fn read_shutdown(dir: &Path) -> Option<Duration> {
    let text = std::fs::read_to_string(dir.join(SHUTDOWN)).ok()?;
    Some(text.parse().map_or(SHUTDOWN_GRACE, Duration::from_millis))
}

/// The directories of all runs in a spool that need not exist, and whose lock another process may hold.
pub(crate) fn run_dirs(spool: &Path) -> Result<Vec<PathBuf>> {
    let runs = spool.join("runs");
    let names = disk::optional(disk::names(&runs))?.unwrap_or_default();
    Ok(names.iter().filter(|name| name.parse::<RunKey>().is_ok()).map(|name| runs.join(name)).collect())
}

/// Whether an agent has ever opened this spool.
pub(crate) fn exists(spool: &Path) -> Result<bool> {
    files::layout::exists(&spool.join("runs"))
}

/// The spool, held by one agent.
#[derive(Debug, Clone)]
pub(crate) struct Spool {
    path: PathBuf,
    _lock: Arc<SpoolLock>,
}

/// Unlocks when it is dropped. Closing is not enough while a child that another thread has just forked shares the file.
#[derive(Debug)]
struct SpoolLock(File);

impl Drop for SpoolLock {
    fn drop(&mut self) {
        if let Err(error) = self.0.unlock() {
            tracing::debug!(%error, "the spool's lock ends when its file is closed");
        }
    }
}

/// Takes a lock, or fails with an error that names `holder`.
fn lock_or_held(file: &File, path: &Path, holder: &str) -> Result<()> {
    match file.try_lock() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(Error::Held { path: shown(path), holder: holder.to_owned() }),
        Err(TryLockError::Error(e)) => Err(e).at("lock", path),
    }
}

fn open_lock(path: &Path) -> Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .at("open", path)
}

/// Whether a shepherd holds a run's directory, or an agent its spool.
pub(crate) fn is_locked(dir: &Path) -> Result<bool> {
    let path = dir.join("lock");
    let file = open_lock(&path)?;
    match file.try_lock() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(e)) => Err(e).at("lock", &path),
    }
}

impl Spool {
    /// Opens the spool, making it if need be, and takes its lock.
    pub fn open(disk: &Disk, path: &Path) -> Result<Spool> {
        std::fs::create_dir_all(path).at("make directory", path)?;
        for name in ["events", "runs"] {
            disk.make_dir(&path.join(name), 0o711)?;
            files::access::restrict(&path.join(name), 0o711)?;
        }
        // A job's user passes through the spool to the script. A sticky directory, such as `/tmp`, is not ours alone.
        if std::os::unix::fs::MetadataExt::mode(&path.metadata().at("stat", path)?) & 0o1000 == 0 {
            files::access::restrict(path, 0o711)?;
        }
        let lock = path.join("lock");
        let file = open_lock(&lock)?;
        lock_or_held(&file, &lock, " (an agent is running on this spool)")?;
        disk::sweep_unfinished(disk, &path.join("runs"))?;
        disk.sync_dir(path)?;
        Ok(Spool { path: path.to_path_buf(), _lock: Arc::new(SpoolLock(file)) })
    }

    /// The cluster it is tied to, from this disk: the mount need not be there.
    pub fn cluster(&self) -> Result<String> {
        let found = disk::read_bounded(&self.path.join("cluster"), 64)?;
        Ok(String::from_utf8_lossy(&found.bytes).trim().to_owned())
    }

    /// Ties the spool to its cluster the first time; refuses another one later.
    pub fn bind(&self, disk: &Disk, layout: &Layout) -> Result<()> {
        let ours = layout.cluster_id()?;
        match disk::read_bounded(&self.path.join("cluster"), 64) {
            Ok(found) => {
                let theirs = String::from_utf8_lossy(&found.bytes).trim().to_owned();
                if theirs == ours {
                    return Ok(());
                }
                Err(Error::OtherCluster {
                    spool: self.path.clone(),
                    theirs,
                    root: shown(layout.root()),
                    ours,
                })
            }
            Err(e) if e.is_not_found() => {
                disk.publish(&self.path, "cluster", format!("{ours}\n").as_bytes(), 0o644)?;
                disk.sync_dir(&self.path)
            }
            Err(e) => Err(e),
        }
    }

    /// Where supervisors leave word.
    pub fn events(&self) -> PathBuf {
        self.path.join("events")
    }

    /// A run's directory.
    pub fn dir(&self, key: RunKey) -> PathBuf {
        self.path.join("runs").join(key.to_string())
    }

    /// All runs in the spool.
    pub fn runs(&self) -> Result<Vec<RunKey>> {
        Ok(disk::names(&self.path.join("runs"))?.iter().filter_map(|n| n.parse().ok()).collect())
    }

    /// Accepts a run.
    pub fn add(&self, disk: &Disk, key: RunKey, work: &Work, script: &[u8]) -> Result<()> {
        let mut content = serde_json::to_vec(work)
            .map_err(|e| Error::Config(format!("a run can't be written as JSON: {e}")))?;
        content.push(b'\n');
        content.extend_from_slice(script);
        let tmp = self.path.join("runs").join(format!("{}{key}.{}", disk::UNFINISHED, disk::unique()));
        disk.make_dir(&tmp, 0o711)?;
        write(disk, &tmp, "work", &sealed::seal(WORK, &content), false)?;
        disk.rename(&tmp, &self.dir(key))
    }

    /// Calls `distrust` if the host has booted since the last call, and may so have lost unsynced files.
    pub fn after_boot(&self, disk: &Disk, distrust: impl FnOnce() -> Result<()>) -> Result<()> {
        let (path, now) = (self.path.join("boot"), std::fs::read(BOOT_ID).at("read", Path::new(BOOT_ID))?);
        if disk::optional(std::fs::read(&path).at("read", &path))?.as_ref() == Some(&now) {
            return Ok(());
        }
        distrust()?;
        disk.publish_unsynced(&self.path, "boot", &now, 0o644)
    }

    /// Removes all about a run and its series.
    pub fn forget(&self, disk: &Disk, key: RunKey) -> Result<()> {
        disk.remove(&self.events().join(format!("{key}.exit")))?;
        // Renamed first, so that a half-removed directory is never taken for a run.
        let dir = self.dir(key);
        let gone = self.path.join("runs").join(format!("{}{key}.{}", disk::UNFINISHED, disk::unique()));
        disk::optional(disk.rename(&dir, &gone))?.map_or(Ok(()), |()| disk.remove_tree(&gone))
    }
}

/// Reads what to run. In a series that is the run which has begun last.
pub(crate) fn read_work(dir: &Path) -> Result<(Work, Vec<u8>)> {
    let path = dir.join("work");
    let found = disk::read_bounded(&path, SUBMISSION_MAX + MESSAGE_MAX)?;
    let content = sealed::open(WORK, &found.bytes, &path)?;
    let refuse = |reason: String| Error::Format { path: shown(&path), reason };
    let end =
        content.iter().position(|b| *b == b'\n').ok_or_else(|| refuse("it has no script part".into()))?;
    let mut work: Work = serde_json::from_slice(&content[..end]).map_err(|e| refuse(e.to_string()))?;
    if let Some(latest) = crate::series::latest(dir)? {
        latest.apply(&mut work.key, &mut work.grant);
    }
    Ok((work, content[end + 1..].to_vec()))
}

fn write(disk: &Disk, dir: &Path, name: &str, bytes: &[u8], is_durable: bool) -> Result<()> {
    if !is_durable {
        return disk.publish_unsynced(dir, name, bytes, 0o600);
    }
    disk.publish(dir, name, bytes, 0o600)?;
    disk.sync_dir(dir)
}

/// When the run in `dir` was started, if it was. A damaged record stands for a start at an unknown time.
pub(crate) fn read_started(dir: &Path) -> Result<Option<i64>> {
    match sealed::read_json(STARTED, &dir.join("started")) {
        Err(Error::Format { .. }) => Ok(Some(files::clock::now_ms())),
        other => other,
    }
}

/// Notes that the run in `dir` is started now.
pub(crate) fn write_started(disk: &Disk, dir: &Path, at_ms: i64, is_durable: bool) -> Result<()> {
    write(disk, dir, "started", &sealed::seal_json(STARTED, &at_ms)?, is_durable)
}

/// The first run in `dir`.
pub(crate) fn first_run(dir: &Path) -> Option<RunKey> {
    dir.file_name()?.to_str()?.parse().ok()
}

/// The run in `dir` that has begun last, or else the first.
pub(crate) fn latest_run(dir: &Path) -> Result<Option<RunKey>> {
    Ok(crate::series::latest(dir)?.map(|latest| latest.key).or(first_run(dir)))
}

fn exit_name(dir: &Path, key: RunKey) -> String {
    if first_run(dir) == Some(key) { "exit".to_owned() } else { format!("exit.{key}") }
}

/// How the last run in `dir` ended, if it did. A damaged record counts as none.
pub(crate) fn read_exit(dir: &Path, key: RunKey) -> Result<Option<Exit>> {
    match sealed::read_json(EXIT, &dir.join(exit_name(dir, key))) {
        Err(Error::Format { .. }) => Ok(None),
        other => other,
    }
}

/// Notes how the last run in `dir` ended.
pub(crate) fn write_exit(disk: &Disk, dir: &Path, key: RunKey, exit: &Exit, is_durable: bool) -> Result<()> {
    write(disk, dir, &exit_name(dir, key), &sealed::seal_json(EXIT, exit)?, is_durable)
}
