//! The list of master processes, `brickyard master status` and `brickyard master step-down`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::layout::Layout;
use files::sealed::{self, MESSAGE_MAX};
use files::{At, Error, Result, request, version};
use ha::failover::Failover;
use ha::presence::{self, Presence};
use serde::Serialize;

use crate::message::{Active, MASTER};
use crate::paths::QueuePaths;

/// The name of the file in `master/` that identifies the active master.
pub const ACTIVE: &str = "active";
/// The file in `master/` with the number of a term that is asked to end.
const STEP_DOWN: &str = "step-down";
/// How long [`step_down`] waits for the next master.
const TAKEOVER_WITHIN: Duration = Duration::from_secs(30);
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// A standby touches its entry at this interval.
const TOUCH_EVERY: Duration = Duration::from_secs(5);
/// The protocol version from which it does.
const TOUCHES_SINCE: u16 = 6;
/// A master whose last sign of progress is this old has missed two.
const HUNG_AFTER_S: u64 = 12;

/// A master process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Process {
    /// Its host.
    pub host: String,
    /// Its process number there.
    pub pid: u32,
}

/// The active master.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Leader {
    /// The master's identity.
    #[serde(flatten)]
    pub process: Process,
    /// Grows with each change of master.
    pub term: u64,
    /// When the term began, in milliseconds since 1970.
    pub since_ms: i64,
    /// Seconds since it last replaced `master/active`, which it does every five. It depends on two hosts' clocks.
    pub heartbeat_age_s: u64,
}

/// The masters of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Status {
    /// `None` if no master is active.
    pub active: Option<Leader>,
    /// The other master processes.
    pub standbys: Vec<Process>,
    /// The processes among those that make no progress. This depends on two hosts' clocks.
    pub hung: Vec<Process>,
    /// What is wrong with `failover.toml`.
    pub settings_error: Option<String>,
}

impl Status {
    /// The active master, unless it hangs.
    pub fn working(&self) -> Option<&Leader> {
        self.active.as_ref().filter(|active| !self.hung.contains(&active.process))
    }
}

/// This master's entries in `master/processes`: `HOST.PID`, and `HOST.PID.vN` with its protocol version.
#[derive(Debug)]
pub struct Registration {
    version: Presence,
    process: Presence,
    touched: Instant,
}

impl Registration {
    /// Enters this process, and removes the entries of those that have ended.
    pub fn enter(layout: &Layout, host: &str) -> Result<Registration> {
        let (dir, name) = (layout.master_processes(), format!("{host}.{}", std::process::id()));
        presence::sweep(&dir)?;
        // The version comes first, so that no reader takes this process for an old one.
        let version = Presence::enter(dir.join(format!("{name}.v{}", version::PROGRAM)))?;
        Ok(Registration { version, process: Presence::enter(dir.join(name))?, touched: Instant::now() })
    }

    /// Enters again if the entries were lost with the mount's session, and shows that this process makes progress.
    pub fn renew(&mut self) -> Result<()> {
        self.version.renew()?;
        self.process.renew()?;
        if self.touched.elapsed() >= TOUCH_EVERY {
            self.process.touch()?;
            self.touched = Instant::now();
        }
        Ok(())
    }
}

/// Removes the entries of all other processes, and a request to step down. For the rebuild after a rollback, which brings
/// back the locks of processes that have ended. A standby enters again by itself.
pub fn forget_others(layout: &Layout, host: &str) -> Result<()> {
    let disk = Disk::default();
    let own = format!("{host}.{}", std::process::id());
    for name in disk::names(&layout.master_processes())? {
        if name != own && !name.starts_with(&format!("{own}.v")) {
            disk.remove(&layout.master_processes().join(name))?;
        }
    }
    disk.remove(&layout.master().join(STEP_DOWN))
}

/// The master processes that run, each with its protocol version.
pub fn processes(layout: &Layout) -> Result<Vec<(Process, u16)>> {
    let names = presence::alive(&layout.master_processes())?;
    let parse = |name: &String| {
        let (host, pid) = name.rsplit_once('.')?;
        let stated =
            names.iter().find_map(|other| other.strip_prefix(name)?.strip_prefix(".v")?.parse().ok());
        Some((Process { host: host.to_owned(), pid: pid.parse().ok()? }, stated.unwrap_or(version::UNSTATED)))
    };
    Ok(names.iter().filter_map(parse).collect())
}

/// The last master that was active. A damaged file counts as none, because it is not synced.
pub fn active(layout: &Layout) -> Result<Option<Active>> {
    match sealed::read_json(MASTER, &layout.master().join(ACTIVE)) {
        Err(Error::Format { .. }) => Ok(None),
        other => other,
    }
}

/// Whether the administrator has asked the master of this term to step down.
pub fn is_asked_to_step_down(layout: &Layout, term: u64) -> Result<bool> {
    let asked = disk::optional(disk::read_bounded(&layout.master().join(STEP_DOWN), MESSAGE_MAX))?;
    Ok(asked.is_some_and(|asked| asked.bytes.trim_ascii() == term.to_string().as_bytes()))
}

fn age_s(written_s: i64) -> u64 {
    (now_ms() / 1000 - written_s).try_into().unwrap_or(0)
}

/// Finds the masters. Any user may ask.
///
/// # Errors
/// The control directory cannot be read.
pub fn status(root: &Path) -> Result<Status> {
    let layout = Layout::new(root);
    layout.cluster_id()?;
    let all = processes(&layout)?;
    let mut standbys = Vec::from_iter(all.iter().map(|(process, _)| process.clone()));
    let mut leader = None;
    let mut hung = Vec::new();
    if let Some(Active { host, pid, term, since_ms, .. }) = active(&layout)? {
        let process = Process { host, pid };
        if standbys.contains(&process) && !is_asked_to_step_down(&layout, term)? {
            standbys.retain(|other| *other != process);
            let written_s = disk::read_bounded(&layout.master().join(ACTIVE), MESSAGE_MAX)?.mtime_s;
            let heartbeat_age_s = age_s(written_s);
            hung.extend((heartbeat_age_s >= HUNG_AFTER_S).then(|| process.clone()));
            leader = Some(Leader { process, term, since_ms, heartbeat_age_s });
        }
    }
    for (process, _) in
        all.iter().filter(|(process, version)| *version >= TOUCHES_SINCE && standbys.contains(process))
    {
        let entry = layout.master_processes().join(format!("{}.{}", process.host, process.pid));
        let touched = disk::optional(entry.metadata().at("stat", &entry))?;
        hung.extend(touched.filter(|meta| age_s(meta.mtime()) >= HUNG_AFTER_S).map(|_| process.clone()));
    }
    Ok(Status {
        active: leader,
        standbys,
        hung,
        settings_error: Failover::load(&layout).err().map(|e| e.to_string()),
    })
}

/// Asks the active master to hand over to a standby, and returns the next one.
///
/// # Errors
/// There is no active master or no standby, the caller may not write to `master/`, or no standby takes over.
pub fn step_down(root: &Path) -> Result<Leader> {
    let (layout, before) = (Layout::new(root), status(root)?);
    let old = before.active.ok_or_else(|| Error::Config("no master is active".into()))?;
    if before.standbys.is_empty() {
        return Err(Error::Config(
            "no standby could take over: start `brickyard master` on another host first".into(),
        ));
    }
    Disk::default().publish(&layout.master(), STEP_DOWN, format!("{}\n", old.term).as_bytes(), 0o644)?;
    let next = request::wait_within(&layout.master(), CHECK_EVERY, TAKEOVER_WITHIN, || {
        status(root).map(|now| now.active)
    })?;
    next.filter(|next| next.process != old.process).ok_or_else(|| {
        Error::Config(format!(
            "no standby has taken over from the master on {}: see their logs",
            old.process.host
        ))
    })
}
