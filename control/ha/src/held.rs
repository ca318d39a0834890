//! A lock that this process holds: its guard, its heartbeat and its loss.

use std::fmt;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use files::clock::uptime;
use files::layout::Layout;
use files::progress::Progress;
use files::{At, Error, Result, Stop, shown};
use rustix::io::Errno;

use crate::attributes::{self, Heartbeat, Reach};
use crate::stall::StallDetector;

/// Time between two heartbeats.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);

/// How a lock is held.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// The processes that the lock's loss fences.
    pub reach: Reach,
    /// Others may break the lock after this long without a heartbeat. `None`: the holder writes none.
    pub timeout: Option<Duration>,
    /// The heartbeat stops while [`HeldLock::progress`] shows that the work is stuck.
    pub needs_progress: bool,
    /// A thread waits for the lock's loss from the start. Otherwise the holder calls [`HeldLock::watch`] when it wants one.
    pub is_watched: bool,
}

impl Terms {
    /// For an uncontended lock.
    pub const fn without_heartbeat(reach: Reach) -> Terms {
        Terms { reach, timeout: None, needs_progress: false, is_watched: true }
    }

    /// A lock that others may break after `timeout` without a heartbeat.
    pub const fn with_heartbeat(reach: Reach, timeout: Duration) -> Terms {
        Terms { timeout: Some(timeout), ..Terms::without_heartbeat(reach) }
    }
}

/// Why a lock cannot be relied on any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// It was broken, or the mount's session has ended.
    Lost,
    /// It could not be confirmed in time, so others may get it soon.
    InDoubt,
    /// The mount has ended.
    Unmounted(Errno),
    /// Its file was removed or renamed, so others can lock a new file of the same name.
    Removed,
    /// The namespace was rolled back, and may have forgotten it.
    RolledBack,
    /// This process has released it.
    Released,
}

impl Loss {
    fn of(error: Errno) -> Loss {
        if is_unmounted(error) { Loss::Unmounted(error) } else { Loss::Lost }
    }
}

fn is_unmounted(error: Errno) -> bool {
    matches!(error, Errno::NOTCONN | Errno::CONNABORTED)
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Loss::Lost => f.write_str("the lock was broken or lost"),
            Loss::InDoubt => f.write_str("the lock could not be confirmed in time"),
            Loss::Unmounted(error) => write!(f, "the mount has ended: {error}"),
            Loss::Removed => f.write_str("the lock file was removed or renamed"),
            Loss::RolledBack => f.write_str("the namespace was rolled back"),
            Loss::Released => f.write_str("the lock was released"),
        }
    }
}

/// What the threads of a holder know about its lock. No method touches the filesystem, so none can hang with it.
#[derive(Debug)]
pub struct Tenure {
    loss: OnceLock<Loss>,
    ended: Stop,
    /// The [`uptime`] in milliseconds until which no other process can get the lock.
    guaranteed_until_ms: AtomicU64,
}

fn ms(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}

impl Tenure {
    fn end(&self, loss: Loss) {
        self.loss.get_or_init(|| loss);
        self.ended.set();
    }

    /// The first reason for which the tenure has ended.
    pub fn loss(&self) -> Option<Loss> {
        self.loss.get().copied()
    }

    /// Is set when the tenure ends.
    pub fn ended(&self) -> &Stop {
        &self.ended
    }

    /// Waits for at most `time`, and returns whether the lock is still guaranteed. A doubt ends the tenure for good.
    pub fn lasts(&self, time: Duration) -> bool {
        let until = uptime() + time;
        loop {
            let guaranteed = Duration::from_millis(self.guaranteed_until_ms.load(Ordering::Acquire));
            let now = uptime();
            if now >= guaranteed {
                self.end(Loss::InDoubt);
            }
            if self.ended.is_set() || now >= until {
                return !self.ended.is_set();
            }
            self.ended.wait(until.min(guaranteed).saturating_sub(now));
        }
    }
}

/// A lock that this process holds. Dropping it releases the lock and lifts the guard.
#[derive(Debug)]
pub struct HeldLock {
    file: Arc<File>,
    path: PathBuf,
    guarded: bool,
    tenure: Arc<Tenure>,
    progress: Progress,
}

impl HeldLock {
    /// Guards a file that this process has just locked, and starts the heartbeat.
    pub(crate) fn new(file: File, path: &Path, terms: Terms) -> Result<HeldLock> {
        let guarded = match attributes::set_guard(&file, terms.reach) {
            Err(Errno::PERM) => {
                Err(Error::Config(format!("{} is on a mount that has no guards", shown(path).display())))
            }
            other => other.at("guard", path),
        }?;
        let tenure = Arc::new(Tenure {
            loss: OnceLock::new(),
            ended: Stop::new(),
            guaranteed_until_ms: AtomicU64::new(u64::MAX),
        });
        let progress = Progress::default();
        let held = HeldLock { file: Arc::new(file), path: path.to_owned(), guarded, tenure, progress };
        if terms.is_watched {
            held.watch()?;
        }
        if let Some(timeout) = terms.timeout {
            let generation =
                guarded.then(|| attributes::generation(&held.file)).transpose().at("query", path)?;
            let stall =
                terms.needs_progress.then(|| StallDetector::new(held.progress.clone(), HEARTBEAT_EVERY));
            let mut pacemaker = Pacemaker { generation, timeout, stall, count: 0 };
            pacemaker.beat(&held.file, &held.tenure).at("write the heartbeat of", path)?;
            let path = path.to_owned();
            held.spawn("heartbeat", move |file, tenure| pacemaker.run(file, &path, tenure))?;
        }
        Ok(held)
    }

    /// Starts the thread that ends the tenure when the lock is lost.
    pub fn watch(&self) -> Result<()> {
        if !self.guarded {
            return Ok(());
        }
        self.spawn("guard", |file, tenure| tenure.end(Loss::of(attributes::wait_for_loss(file))))
    }

    fn spawn(&self, name: &str, work: impl FnOnce(&File, &Tenure) + Send + 'static) -> Result<()> {
        let (file, tenure) = (self.file.clone(), self.tenure.clone());
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || work(&file, &tenure));
        thread.map(drop).at("start a thread for", &self.path)
    }

    /// The lock's state, which other threads can watch for its loss.
    pub fn tenure(&self) -> &Arc<Tenure> {
        &self.tenure
    }

    /// Whether the lock can be lost at all, in which case the mount fences this process.
    pub fn is_guarded(&self) -> bool {
        self.guarded
    }

    /// A path by which a child process reaches the lock file on this very mount. `None` without a guard.
    pub fn path_for_children(&self) -> Option<PathBuf> {
        self.guarded.then(|| format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into())
    }

    /// The holder counts the steps of its work here, if it has [`Terms::needs_progress`].
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Asks the mount whether the tenure has ended. An `EIO` elsewhere can arrive before the news of the loss.
    pub fn confirm(&self) -> Option<Loss> {
        if self.tenure.loss().is_none()
            && let Err(error) = attributes::guaranteed_for(&self.file)
        {
            self.tenure.end(Loss::of(error));
        }
        self.tenure.loss()
    }

    /// Leaves the lock to the end of this process, which does not wait for a mount that is partitioned.
    pub fn abandon(self) {
        std::mem::forget(self);
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.tenure.end(Loss::Released);
        // The threads share the open file, so closing it here would not release the lock.
        let unlocked = self.file.unlock();
        let lifted =
            if self.guarded { attributes::lift_guards(&self.file).map_err(Into::into) } else { Ok(()) };
        if let Err(error) = unlocked.and(lifted) {
            tracing::debug!(lock = %shown(&self.path).display(), %error, "the lock ends when its file is closed");
        }
    }
}

/// Whether `path` leads to another file by now, or to none. Any other error is left to the heartbeat.
fn has_lost_its_name(file: &File, path: &Path) -> bool {
    match path.metadata() {
        Ok(named) => file.metadata().is_ok_and(|held| held.ino() != named.ino()),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound && rustix::fs::fstatfs(file).is_ok(),
    }
}

/// Writes the heartbeat, and extends the guarantee each time the namespace has confirmed it.
struct Pacemaker {
    /// `None` on a filesystem without guards, where only the mount's presence is checked.
    generation: Option<u64>,
    timeout: Duration,
    stall: Option<StallDetector>,
    count: u64,
}

impl Pacemaker {
    fn beat(&mut self, file: &File, tenure: &Tenure) -> rustix::io::Result<()> {
        // Read before the calls: a waiter cannot see this heartbeat any earlier.
        let begun = uptime();
        let Some(generation) = self.generation else { return attributes::guaranteed_for(file).map(drop) };
        self.count += 1;
        attributes::set_heartbeat(
            file,
            Heartbeat { generation, timeout_ms: ms(self.timeout), count: self.count },
        )?;
        let by_session = attributes::guaranteed_for(file)?.ok_or(Errno::NOLCK)?;
        let by_heartbeat = self.timeout * 9 / 10;
        tenure.guaranteed_until_ms.store(ms(begun + by_session.min(by_heartbeat)), Ordering::Release);
        Ok(())
    }

    fn run(mut self, file: &File, path: &Path, tenure: &Tenure) {
        while !tenure.ended.wait(HEARTBEAT_EVERY) {
            if self.stall.as_mut().is_some_and(|stall| stall.is_stuck(Instant::now())) {
                continue;
            }
            if has_lost_its_name(file, path) {
                return tenure.end(Loss::Removed);
            }
            // An error is left to the heartbeat.
            if self.generation.is_some_and(|own| attributes::predates_rollback(file, own) == Ok(true)) {
                return tenure.end(Loss::RolledBack);
            }
            match self.beat(file, tenure) {
                Ok(()) => {}
                Err(error) if is_unmounted(error) => tenure.end(Loss::Unmounted(error)),
                // The guarantee runs out by itself, and the other thread hears of a loss.
                Err(error) => tracing::debug!(%error, "a heartbeat failed"),
            }
        }
    }
}

/// Lets this process change the filesystem again after it has lost a lock and stopped relying on it.
pub fn lift_guards(layout: &Layout) -> Result<()> {
    let root = File::open(layout.root()).at("open", layout.root())?;
    attributes::lift_guards(&root).at("lift the guards on", layout.root())
}
