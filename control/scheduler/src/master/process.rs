//! The states of a master process.
//!
//! | state | it leaves when | and then |
//! |---|---|---|
//! | standby: follows the journal | it gets the lock | is active |
//! | active | it is asked to step down, the mount fails, or the namespace is rolled back | is a standby again |
//! | active | its lock is lost or broken | exits |

use std::time::{Duration, Instant};

use files::layout::Layout;
use files::names::check_host_name;
use files::watch::{Changes, Interest, POLL, Watch, fallback};
use files::{At, Error, Result, Stop, WarnOnce, shown};
use ha::attributes::Reach;
use ha::contender::Contender;
use ha::failover::FailoverFile;
use ha::held::{self, HeldLock, Loss, Terms};
use monitor::export;
use queue::masters::{Registration, is_asked_to_step_down};
use queue::paths::QueuePaths;
use queue::recover::Follower;
use vm::paths::VmPaths;

use super::metrics::Metrics;
use super::{Dir, Master};
use crate::config::MasterConfig;

/// Pause before another try after a failure that may pass, such as a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Time between two attempts of a standby to take the lock.
pub(super) const LOCK_POLL: Duration = Duration::from_millis(100);
/// How long a master that has stepped down leaves the lock to the others.
const STEP_DOWN_PAUSE: Duration = Duration::from_secs(3);
/// Under load, the rounds begin this far apart, so that each commits a group of decisions.
const GROUP_EVERY: Duration = Duration::from_millis(40);

/// Runs the master until `stop` is set. While another master is active, it stands by.
///
/// # Errors
/// [`Error::Fenced`] after the loss of its lock; damaged files; wrong settings. What may pass by itself, such as a
/// full disk or a mount that is away, is tried again.
pub fn run(config: &MasterConfig, stop: &Stop) -> Result<()> {
    check_host_name(&config.hostname)?;
    let layout = Layout::new(&config.root);
    layout.cluster_id()?;
    export::master(&[]);
    let mut warn_once = WarnOnce::default();
    while !stop.is_set() {
        let begun = Instant::now();
        let outcome = match Layout::pinned(&config.root) {
            Ok(layout) => serve(config, &layout, stop),
            // It was there at the start, so the mount is away.
            Err(error) => Err(std::io::Error::other(error)).at("use", &config.root),
        };
        match outcome {
            Err(error @ Error::Io { .. }) => {
                if begun.elapsed() > 10 * RETRY_PAUSE {
                    warn_once.clear();
                }
                warn_once.warn("the master restarts every second until this error ends", &error);
                stop.wait(RETRY_PAUSE);
            }
            other => return other,
        }
    }
    Ok(())
}

/// A contender for the master's lock.
pub(super) fn contender(layout: &Layout) -> Result<Contender> {
    Contender::new(&layout.master().join("lock"), LOCK_POLL)?.private()
}

/// Is standby and active in turns on one mount, until `stop` is set.
fn serve(config: &MasterConfig, layout: &Layout, stop: &Stop) -> Result<()> {
    held::lift_guards(layout)?;
    let mut contender = contender(layout)?;
    let mut presence = Registration::enter(layout, &config.hostname)?;
    while let Some((held, follower)) = stand_by(layout, &mut contender, &mut presence, stop)? {
        let outcome = lead(config, layout, &held, follower, stop);
        // A lost lock explains any later failure.
        match held.confirm() {
            None => outcome?,
            // The next term begins with the rebuild.
            Some(Loss::RolledBack) => continue,
            Some(Loss::Unmounted(errno)) => return Err(errno).at("use", layout.root()),
            Some(_) => {
                held.abandon();
                return Err(Error::Fenced { path: shown(&layout.master().join("lock")) });
            }
        }
        drop(held);
        stop.wait(STEP_DOWN_PAUSE);
    }
    Ok(())
}

/// Follows the journal until this process has the lock. `None` if `stop` is set first.
fn stand_by(
    layout: &Layout,
    contender: &mut Contender,
    presence: &mut Registration,
    stop: &Stop,
) -> Result<Option<(HeldLock, Follower)>> {
    let (mut follower, mut failover, mut warn_once) =
        (Follower::default(), FailoverFile::default(), WarnOnce::default());
    let mut followed: Option<Instant> = None;
    failover.reload(layout)?;
    while !stop.is_set() {
        let terms = Terms::with_heartbeat(Reach::Process, failover.now.lock_timeout);
        if let Some(held) = contender.try_take(Terms { needs_progress: true, ..terms })? {
            presence.renew()?;
            return Ok(Some((held, follower)));
        }
        if followed.is_none() {
            tracing::info!("another master is active: standing by");
        }
        if followed.is_none_or(|at| at.elapsed() >= POLL) {
            followed = Some(Instant::now());
            presence.renew()?;
            failover.reload(layout)?;
            match follower.catch_up(layout) {
                Ok(_) => warn_once.clear(),
                Err(error) => warn_once.warn("the standby cannot follow the journal", &error),
            }
        }
        stop.wait(LOCK_POLL);
    }
    Ok(None)
}

/// One term. It ends without an error at `stop`, at a request to step down, and at the end of the lock.
fn lead(
    config: &MasterConfig,
    layout: &Layout,
    held: &HeldLock,
    follower: Follower,
    stop: &Stop,
) -> Result<()> {
    let mut watch = Watch::new(stop.clone());
    watch.add(&layout.ids(), Dir::Claims, Interest::Writes);
    watch.add(&layout.incoming(), Dir::Incoming, Interest::Arrivals);
    watch.add(&layout.reports(), Dir::Reports, Interest::Arrivals);
    watch.add(&layout.status(), Dir::Status, Interest::Arrivals);
    watch.add(&layout.config(), Dir::Config, Interest::Everything);
    watch.add(&layout.vms(), Dir::Vms, Interest::Everything);
    watch.add(&layout.vm_requests(), Dir::VmRequests, Interest::Arrivals);
    watch.add(&layout.vm_reports(), Dir::VmReports, Interest::Arrivals);
    let mut master = Master::open_or_rebuild(config.clone(), layout, follower, held.progress())?;
    master.is_guarded = held.is_guarded();
    let mut metrics = Metrics::start(&master)?;
    let lost: Vec<_> = held.tenure().ended().fd().into_iter().collect();
    let (mut changes, mut asked) = (Changes::everything(), Instant::now());
    while !stop.is_set() {
        if held.tenure().loss().is_some() {
            return Ok(());
        }
        held.progress().note();
        let begun = Instant::now();
        let more = export::MASTER_ROUNDS.observe_closure_duration(|| master.step(&changes))?;
        metrics.sample(&master);
        if asked.elapsed() >= POLL {
            asked = Instant::now();
            if is_asked_to_step_down(layout, master.term())? {
                tracing::info!(term = master.term(), "stepping down");
                break;
            }
        }
        if !more && master.is_loaded() {
            stop.wait(GROUP_EVERY.saturating_sub(begun.elapsed()));
        }
        changes = watch.wait(if more { Duration::ZERO } else { fallback() }, &lost);
    }
    master.close()
}
