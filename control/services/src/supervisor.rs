//! The process that supervises one service on one host: `brickyard service-supervisor`.
//!
//! It polls the locks of all instances. Without an instance it takes the first free lock. Every supervisor breaks the
//! lock of a holder that hangs and removes its entry, so the member list is right even if no host can take over.

use std::sync::Arc;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{At, Error, Result, Stop, WarnOnce, version};
use ha::ProcessTree;
use ha::contender::Contender;
use ha::failover::FailoverFile;
use ha::held::{self, Loss, Terms};
use ha::hook::{self, Event};
use ha::presence::Presence;

use crate::config::Config;
use crate::directory::{Entry, Files, HIDDEN_REVISION, Move, Orders, State};
use crate::instance::{End, Instance};
use crate::members::{self, OnChange};
use crate::paths::ServicePaths;
use crate::spec::Spec;

/// The hidden subcommand that calls [`run`].
pub const NAME: &str = "service-supervisor";
/// The shortest and the longest time between two polls of the locks.
const PERIOD_MIN: Duration = Duration::from_millis(200);
const PERIOD_MAX: Duration = Duration::from_secs(10);
/// All hosts together poll one of a service's locks once in this time, as far as those bounds allow.
const PER_POLL: Duration = Duration::from_millis(2);
/// After the old instance has stopped, the target of a move has this long to take over before any host may.
pub(crate) const MOVE_WITHIN: Duration = Duration::from_secs(15);

/// Supervises the service until `stop` is set. It waits for a mount that is away.
///
/// # Errors
/// The name is not a service's, or this process cannot keep track of child processes.
pub fn run(config: &Config, stop: &Stop) -> Result<()> {
    let _span = tracing::error_span!("service", name = config.name).entered();
    let (tree, mut warn_once) = (Arc::new(ProcessTree::new()?), WarnOnce::default());
    while !stop.is_set() {
        if let Err(error) =
            Supervisor::open(config, &tree, stop).and_then(|supervisor| supervisor.serve(stop))
        {
            warn_once.warn("the supervisor tries again", &error);
            stop.wait(POLL);
        }
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dir {
    Services,
    Own,
    Instances,
    Config,
}

struct Supervisor<'a> {
    config: &'a Config,
    tree: &'a Arc<ProcessTree>,
    files: Files,
    watch: Watch<Dir>,
    spec: Spec,
    failover: FailoverFile,
    orders: Orders,
    /// Whether the four fields above have to be read again.
    outdated: bool,
    /// When this process first saw the current move, and its own host's failure.
    moving_since: Option<Instant>,
    failed_since: Option<Instant>,
    /// The last failure that was notified. A retry that fails does not notify again.
    notified: bool,
    contenders: Vec<Contender>,
    period: Duration,
    instance: Option<Instance>,
    presence: Presence,
    on_change: OnChange,
}

impl<'a> Supervisor<'a> {
    fn open(config: &'a Config, tree: &'a Arc<ProcessTree>, stop: &Stop) -> Result<Self> {
        let files = Files::new(&Layout::pinned(&config.root)?, &config.name)?;
        held::lift_guards(&files.layout)?;
        let definition = files.definition()?;
        let spec = definition.valid.ok_or_else(|| Error::Config("the service file is invalid".into()))?.spec;
        files.make_directories()?;
        let mut watch = Watch::new(stop.clone());
        watch.add(&files.layout.services(), Dir::Services, Interest::Everything);
        watch.add(&files.layout.config(), Dir::Config, Interest::Everything);
        watch.add(&files.dir(), Dir::Own, Interest::Everything);
        watch.add(&files.instances(), Dir::Instances, Interest::Everything);
        Ok(Supervisor {
            presence: Presence::enter(files.standby().join(&config.host))?,
            config,
            tree,
            files,
            watch,
            spec,
            failover: FailoverFile::default(),
            orders: Orders::default(),
            outdated: true,
            moving_since: None,
            failed_since: None,
            notified: false,
            contenders: Vec::new(),
            period: PERIOD_MIN,
            instance: None,
            on_change: OnChange::default(),
        })
    }

    /// Works on one mount. An error never stops a running instance: only the loss of its lock does.
    fn serve(mut self, stop: &Stop) -> Result<()> {
        let (mut changes, mut polled) = (Changes::everything(), Instant::now());
        let (mut warn_once, mut listing) = (WarnOnce::default(), WarnOnce::default());
        while !stop.is_set() {
            self.outdated |= changes.touches_name(&Dir::Services, |name| name == self.files.file_name())
                || changes.touches(&Dir::Own)
                || changes.touches(&Dir::Config);
            let polls = self.outdated || changes.touches(&Dir::Instances) || polled.elapsed() >= self.period;
            let mut outcome = self.reload();
            if polls {
                polled = Instant::now();
                outcome = outcome.and_then(|()| self.poll_locks());
            }
            if let Some(loss) = self.tend_instance() {
                return Err(Error::Config(format!("the instance was killed: {loss}")));
            }
            match outcome.and_then(|()| self.show_state()) {
                Ok(()) => warn_once.clear(),
                Err(error) if self.instance.is_none() => return Err(error),
                Err(error) => warn_once.warn("the instance keeps running", &error),
            }
            if polls {
                match self.keep_records() {
                    Ok(()) => listing.clear(),
                    Err(error) => listing.warn("the service's records are out of date", &error),
                }
            }
            let events = self.instance.as_ref().map(Instance::events).unwrap_or_default();
            changes = self.watch.wait(PERIOD_MIN, &events);
        }
        self.release("the agent stops");
        self.files
            .entries()
            .and_then(|entries| members::publish(&self.files, &entries, &self.config.host))?;
        self.presence.leave()
    }

    fn reload(&mut self) -> Result<()> {
        if !self.outdated {
            return Ok(());
        }
        // The manager decides what a missing file means. An editor may be replacing it.
        if let Some(valid) = disk::optional(self.files.definition())?.and_then(|found| found.valid) {
            if let Err(error) = self.files.accept(&valid) {
                tracing::debug!(%error, "the definition is kept at the next change");
            }
            self.spec = valid.spec;
        }
        self.failover.reload(&self.files.layout)?;
        let orders = self.files.orders()?;
        let since = |before: Option<Instant>, holds: bool| holds.then(|| before.unwrap_or_else(Instant::now));
        self.moving_since =
            since(self.moving_since.filter(|_| orders.moving == self.orders.moving), orders.moving.is_some());
        self.failed_since = since(self.failed_since, orders.failed.contains(&self.config.host));
        self.orders = orders;
        if self.contenders.len() != self.spec.instances as usize {
            self.open_locks()?;
        }
        self.outdated = false;
        Ok(())
    }

    fn open_locks(&mut self) -> Result<()> {
        let hosts = match &self.spec.hosts {
            Some(hosts) => hosts.len(),
            None => disk::names(&self.files.layout.status())?.len(),
        };
        self.period = (PER_POLL * hosts as u32 * self.spec.instances).clamp(PERIOD_MIN, PERIOD_MAX);
        let open = |number: u32| {
            Contender::new(&self.files.locks().join(number.to_string()), self.period)?.private()
        };
        self.contenders = (0..self.spec.instances).map(open).collect::<Result<_>>()?;
        Ok(())
    }

    fn may_take_an_instance(&self) -> bool {
        let host = &self.config.host;
        self.instance.is_none()
            && self.spec.may_run_on(host)
            && !self.orders.stopped
            && self.failed_since.is_none()
            && self.orders.moving.as_ref().is_none_or(|moving| moving.to == *host)
    }

    fn poll_locks(&mut self) -> Result<()> {
        // List the entries before testing the locks, because an entry is created after its lock is taken.
        let entries = self.files.entries()?;
        let terms = Terms::with_heartbeat(self.tree.supervisor_reach(), self.failover.now.lock_timeout);
        for number in 0..self.contenders.len() as u32 {
            let may_take = self.may_take_an_instance();
            let contender = &mut self.contenders[number as usize];
            let is_vacant = match &self.instance {
                Some(own) if own.entry.number == number => true,
                _ if may_take => {
                    let taken = contender.try_take(terms)?;
                    self.instance = taken
                        .map(|held| Instance::new(self.config, &self.spec, number, held, self.tree.clone()));
                    if self.instance.is_some() {
                        self.announce(number);
                    }
                    self.instance.is_some()
                }
                _ => !contender.is_held()?,
            };
            let own = self.instance.as_ref().map(|own| &own.entry);
            let is_own = |entry: &Entry| {
                own.is_some_and(|own| {
                    (own.number, &own.host, own.revision) == (entry.number, &entry.host, entry.revision)
                })
            };
            for stale in entries.iter().filter(|entry| is_vacant && entry.number == number && !is_own(entry))
            {
                Disk::default().remove(&self.files.entry(stale))?;
            }
        }
        Ok(())
    }

    /// Logs and notifies that this host has taken an instance.
    fn announce(&self, number: u32) {
        let (host, name, last) = (&self.config.host, &self.config.name, format!("{number}.host"));
        tracing::info!(instance = number, "starting the service");
        // A symbolic link holds the name without needing a brick.
        let path = self.files.locks().join(last);
        let from = std::fs::read_link(&path).ok().and_then(|from| from.into_os_string().into_string().ok());
        if from.as_ref() == Some(host) {
            return;
        }
        let noted = Disk::default()
            .remove(&path)
            .and_then(|()| std::os::unix::fs::symlink(host, &path).at("create", &path));
        if let Err(error) = noted {
            tracing::warn!(%error, "the next failover of this instance may not be notified");
        }
        if let Some(from) = from {
            let how = if self.orders.moving.is_some() { "was moved" } else { "has failed over" };
            self.notify(
                "service_failover",
                &from,
                &format!("The service {name} {how} from {from} to {host}."),
            );
        }
    }

    fn notify(&self, name: &'static str, from: &str, message: &str) {
        let event = Event { name, host: &self.config.host, from, service: &self.config.name, message };
        hook::notify(self.failover.now.notify.as_deref(), event);
    }

    /// Why the instance has to stop although it works.
    fn reason_to_release(&self, instance: &Instance) -> Option<&'static str> {
        let own = &instance.entry;
        let reasons = [
            (self.orders.stopped, "it was stopped"),
            (self.orders.moving.as_ref().is_some_and(|Move { from, .. }| *from == own.host), "it is moved"),
            (!self.spec.may_run_on(&own.host), "this host is no longer among its hosts"),
            (own.number >= self.spec.instances, "it has fewer instances now"),
            (instance.revision != self.spec.revision(), "its definition has changed"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Returns the loss of the lock. This process is fenced then, and has to begin again.
    fn tend_instance(&mut self) -> Option<Loss> {
        if let Some(reason) = self.reason_to_release(self.instance.as_ref()?) {
            self.release(reason);
            // So that this host is the first to contend after a change of the definition.
            self.outdated = true;
            return None;
        }
        let instance = self.instance.as_mut()?;
        match instance.tend(self.config, &self.spec) {
            Ok(()) => self.notified &= instance.entry.state != State::Up,
            Err(End::Lost(loss)) => return Some(loss),
            Err(End::Failed(reason)) => self.give_up(&reason),
        }
        None
    }

    fn give_up(&mut self, reason: &str) {
        let Config { host, name, .. } = self.config;
        tracing::warn!(reason, "the service has failed on this host");
        if !std::mem::replace(&mut self.notified, true) {
            self.notify("service_failed", "", &format!("The service {name} has failed on {host}: {reason}."));
        }
        self.failed_since = Some(Instant::now());
        if let Err(error) = self.files.record_failure(host, reason) {
            tracing::warn!(%error, "the reason is in this log only");
        }
        self.release("it has failed");
    }

    /// Stops the instance, if there is one, and releases its lock.
    fn release(&mut self, reason: &str) {
        let Some(instance) = &mut self.instance else { return };
        tracing::info!(reason, "stopping the service");
        instance.entry.state = State::Stopping;
        let shown = self.show_state().and_then(|()| self.keep_members());
        let mut instance = self.instance.take();
        instance.iter_mut().for_each(|instance| instance.stop(self.spec.stop_timeout));
        // Before the lock is released: an entry without a lock counts as that of a dead host.
        if let Err(error) = shown.and(self.show_state()) {
            tracing::warn!(%error, "the service's records are out of date");
        }
    }

    fn show_state(&mut self) -> Result<()> {
        if let Some(instance) = self.instance.as_mut().filter(|own| own.entry.revision == own.revision)
            && version::allows(self.files.layout.root(), version::SCHEDULER_6)?
        {
            self.files.record_revision(instance.entry.number, instance.revision)?;
            instance.entry.revision = HIDDEN_REVISION;
        }
        self.presence.rename(match &self.instance {
            Some(instance) => self.files.entry(&instance.entry),
            None => self.files.standby().join(&self.config.host),
        })
    }

    fn keep_members(&self) -> Result<()> {
        members::publish(&self.files, &self.files.entries()?, &self.config.host)
    }

    /// The upkeep on which failover does not depend.
    fn keep_records(&mut self) -> Result<()> {
        let (disk, host) = (Disk::default(), &self.config.host);
        self.presence.renew()?;
        if self.failed_since.is_some_and(|since| since.elapsed() >= self.spec.restart.retry) {
            disk.remove(&self.files.failure(host))?;
            self.outdated = true;
        }
        if let Some(moving) = &self.orders.moving {
            let has_arrived = moving.to == *host && self.instance.is_some();
            if has_arrived
                || self
                    .moving_since
                    .is_some_and(|since| since.elapsed() >= self.spec.stop_timeout + MOVE_WITHIN)
            {
                disk.remove(&self.files.move_order(moving))?;
            }
        }
        let published = self.keep_members();
        if let Some(command) = self.spec.on_change_for(host) {
            self.on_change.tend(command, self.config, &self.files)?;
        }
        published
    }
}
