//! The main loop of an agent process: it holds its host's lock, and takes it again after any loss.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::clock::SteadyClock;
use files::disk::{self, Disk};
use files::layout::Layout;
use files::names::check_host_name;
use files::progress::Progress;
use files::watch::{Changes, Interest, Watch};
use files::{At, Error, Result, Stop, WarnOnce, rollback, shown};
use ha::attributes::Reach;
use ha::background::Background;
use ha::contender::{self, Contender};
use ha::held::{self, HeldLock, Loss, Terms};
use monitor::sampler::Sampler;
use monitor::{custom, export};
use plan::config::settings::InForce;
use queue::mailbox::Stamp;
use queue::paths::QueuePaths;
use rustix::thread::CapabilitySet;
use services::paths::ServicePaths;
use vm::paths::VmPaths;
use vm::qemu::Surveyor;

use super::hardware::Finder;
use super::launch::Processes;
use super::workstation::Workstation;
use super::{Agent, Dir, shutdown};
use crate::config::AgentConfig;
use crate::shepherd::HostRules;
use crate::spool::Spool;

/// Pause before another try after a failure that may pass, such as a mount that is away.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Runs the agent until `stop` is set. Running jobs and VMs go on when it ends, and the next agent on the same spool finds
/// them. Its services stop, so that other hosts take them over.
///
/// # Errors
/// Another agent has the spool or the host's name, the spool belongs to another cluster, or a setting is wrong. A
/// mount that goes away or loses its session is no error: the agent waits for it.
pub fn run(config: &AgentConfig, stop: &Stop) -> Result<()> {
    check_host_name(&config.hostname)?;
    let spool = Spool::open(&Disk::default(), &config.spool)?;
    if let Err(error) = shutdown::save_options(config) {
        tracing::warn!(%error, "the jobs that the host's shutdown ends may be reported only after the next boot");
    }
    if !rustix::thread::capabilities(None)
        .is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_RESOURCE))
    {
        tracing::info!("without CAP_SYS_RESOURCE, no hard limit of a job can be above the agent's own");
    }
    let mut process = Process {
        config,
        stop,
        shepherds: Processes::new(config.shepherd_command.clone()),
        spool,
        managers: None,
        surveyor: Surveyor::default(),
        finder: Finder::new(Path::new("/")),
        host_rules: HostRules::default(),
        newest_mailbox: None,
        warn_once: WarnOnce::default(),
    };
    while !stop.is_set() {
        match process.serve() {
            Ok(()) => break,
            // Only at the start do these mean a mistake. Later they mean that the mount is away, or that the
            // namespace has not ended the mount's last session yet, or that it was just rolled back.
            Err(error @ (Error::Config(_) | Error::Held { .. } | Error::Format { .. }))
                if process.managers.is_none() =>
            {
                return Err(error);
            }
            Err(
                error @ (Error::Io { .. } | Error::Config(_) | Error::Held { .. } | Error::Format { .. }),
            ) => {
                process.warn_once.warn("the agent tries again", &error);
                stop.wait(RETRY_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Makes the host's directories, and removes what an earlier agent of this host has left unfinished.
pub(crate) fn make_directories(disk: &Disk, layout: &Layout, host: &str) -> Result<()> {
    let own = [layout.host(host), layout.assign(host), layout.vm_assignments(host)];
    for dir in
        own.into_iter().chain([layout.status(), layout.reports(), layout.services(), layout.machines()])
    {
        disk.make_dir(&dir, 0o755)?;
    }
    custom::make_directories(disk, layout, host)?;
    disk.sync_dir(&layout.hosts())?;
    // A stored control directory can have these two for each host. The agent sends its reports again.
    disk.remove_tree(&layout.host(host).join("report"))?;
    disk.remove(&layout.host(host).join("status"))?;
    disk::sweep_unfinished_if(disk, &layout.status(), |name| name == host)?;
    disk::sweep_unfinished_if(disk, &layout.reports(), |name| {
        queue::reports::sender(name).as_deref() == Some(host)
    })
}

fn host_lock(layout: &Layout, host: &str) -> PathBuf {
    layout.host(host).join("lock")
}

/// Takes the host's lock on the mount that is there now.
pub(super) fn take_host(config: &AgentConfig, spool: &Spool) -> Result<(Layout, HeldLock)> {
    let (disk, host) = (Disk::default(), &config.hostname);
    let layout = Layout::pinned(&config.root)?;
    spool.bind(&disk, &layout)?;
    held::lift_guards(&layout)?;
    disk.make_dir(&layout.host(host), 0o755)?;
    let path = host_lock(&layout, host);
    contender::break_rolled_back(&path)?;
    // A new contender has seen no silence yet, so it breaks no lock. The guard does not cover the jobs.
    let held =
        Contender::new(&path, RETRY_PAUSE)?.private()?.try_take(Terms::without_heartbeat(Reach::Process))?;
    let holder = " (an agent of the same host name is running)".to_owned();
    let held = held.ok_or_else(|| Error::Held { path: shown(&path), holder })?;
    make_directories(&disk, &layout, host)?;
    Ok((layout, held))
}

struct Process<'a> {
    config: &'a AgentConfig,
    stop: &'a Stop,
    spool: Spool,
    shepherds: Processes,
    /// The threads for services and VMs. They are started once this agent has had its host's lock.
    managers: Option<[Background; 2]>,
    surveyor: Surveyor,
    finder: Finder,
    host_rules: HostRules,
    /// The highest stamp of any mailbox that this process has read.
    newest_mailbox: Option<Stamp>,
    warn_once: WarnOnce,
}

impl Process<'_> {
    /// Works on one mount under one lock, until `stop` is set.
    fn serve(&mut self) -> Result<()> {
        // Before the lock, which a later rollback may forget.
        let rollbacks = disk::optional(rollback::count(&self.config.root))?.flatten();
        let (layout, held) = take_host(self.config, &self.spool)?;
        if self.managers.is_none() {
            let config = self.config.for_managers();
            self.managers = Some([services::manage(&config)?, vm::host::manage(&config)?]);
        }
        while rollback::is_pending(layout.root())? {
            self.warn_once.warn("the agent waits for a master", &Loss::RolledBack);
            if self.stop.wait(RETRY_PAUSE) {
                return Ok(());
            }
        }
        self.work(&layout, &held, rollbacks)?;
        match held.tenure().loss() {
            None => Ok(()),
            Some(Loss::Unmounted(errno)) => Err(errno).at("use", layout.root()),
            Some(loss) => Err(std::io::Error::other(loss.to_string()))
                .at("keep", &host_lock(&layout, &self.config.hostname)),
        }
    }

    /// Applies the settings in force to this host.
    fn configure(&mut self, layout: &Layout, workstation: &mut Workstation) -> Result<()> {
        let settings = match InForce::load(layout) {
            // The master reports this, and starts no job meanwhile.
            Err(error @ Error::Config(_)) => {
                tracing::debug!(%error, "no settings");
                return Ok(());
            }
            loaded => loaded?.settings,
        };
        workstation.configure(&settings, &self.config.hostname);
        self.finder.configure(&settings, &self.config.hostname);
        self.host_rules.apply(&self.config.spool, &settings)
    }

    /// Returns at `stop`, and at the end of the lock. It fails when the count of rollbacks is no longer `rollbacks`.
    /// An idle agent notices that by its next heartbeat.
    fn work(&mut self, layout: &Layout, held: &HeldLock, rollbacks: Option<u64>) -> Result<()> {
        let mut watch = Watch::new(self.stop.clone()).resting_when_quiet();
        watch.add(&layout.assign(&self.config.hostname), Dir::Assignments, Interest::Everything);
        watch.add(&layout.config(), Dir::Config, Interest::Everything);
        watch.add_local(&self.spool.events(), Dir::Events, Interest::Arrivals);
        let progress = Progress::default();
        let disk = Disk::noting(progress.clone());
        let mut agent = Agent::open(self.config.clone(), layout.clone(), disk, self.spool.clone())?;
        agent.is_guarded = held.is_guarded();
        agent.inbox.newest = self.newest_mailbox;
        let mut clock = SteadyClock::start();
        agent.start_repeater(agent.failover.now.host_heartbeat(true), progress.clone())?;
        let (mut changes, mut next_beat) = (Changes::everything(), Instant::now());
        let mut meter = vm::host::Meter::new(&self.config.for_managers());
        let (mut workstation, sampler) = (
            Workstation::default(),
            Sampler::start(&self.config.root, &self.config.hostname, move || meter.read())?,
        );
        let _usage = super::usage::start(self.spool.clone(), &layout.host(&self.config.hostname))?;
        let lost: Vec<_> = held.tenure().ended().fd().into_iter().collect();
        while !self.stop.is_set() {
            progress.note();
            if held.tenure().loss().is_some() {
                return Ok(());
            }
            // Reading the count every second would double the requests of an idle host.
            let has_work = !changes.is_empty() || !agent.is_idle() || Instant::now() >= next_beat;
            if has_work && rollback::count(layout.root())? != rollbacks {
                return Err(std::io::Error::other(Loss::RolledBack.to_string())).at("use", layout.root());
            }
            if changes.touches(&Dir::Config) {
                agent.failover.reload(layout)?;
                let longest_period = agent.failover.now.host_heartbeat(true);
                agent.repeater.iter().for_each(|repeater| repeater.set_period(longest_period));
                next_beat = next_beat.min(Instant::now() + longest_period);
                self.configure(layout, &mut workstation)?;
            }
            sampler.set_idle(agent.runs.is_empty());
            let virtualization = self.surveyor.latest();
            if virtualization != agent.virtualization.as_ref() {
                (agent.virtualization, next_beat) = (virtualization.cloned(), Instant::now());
            }
            let has_runs = agent.runs.values().any(|run| run.exit.is_none());
            if self.finder.update(&mut agent.hardware, has_runs) {
                next_beat = Instant::now();
            }
            if Instant::now() >= next_beat {
                agent.in_use = workstation.is_in_use(self.stop);
                (agent.metrics, agent.details) = sampler.latest();
                next_beat = Instant::now() + agent.failover.now.host_heartbeat(agent.runs.is_empty());
                agent.beat(true)?;
                clock.report_jump();
            }
            let next_step =
                export::AGENT_ROUNDS.observe_closure_duration(|| agent.step(&mut self.shepherds, &changes));
            self.newest_mailbox = agent.inbox.newest;
            let next_step = next_step?;
            self.shepherds.reap();
            self.warn_once.clear();
            changes = watch.wait(next_step.min(next_beat.saturating_duration_since(Instant::now())), &lost);
        }
        // No repetition may follow the last heartbeat.
        agent.repeater = None;
        // Without this the master finds out by the silence.
        if let Err(error) = agent.beat(false) {
            tracing::debug!(%error, "the host's last heartbeat was not written");
        }
        Ok(())
    }
}
