//! The process that stays with one run of a VM. It needs neither agent nor master.
//!
//! 1. QEMU exists only while this process holds the run's guarded lock.
//! 2. A run is started at most once: its first report is durable before QEMU exists.
//! 3. The end is reported after QEMU has ended, and before the lock is released.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::names::plain_name;
use files::watch::{Interest, POLL, Watch};
use files::{At, Error, Result, Stop, WarnOnce, refuse, sealed, users};
use ha::ProcessTree;
use ha::command::Supervised;
use ha::contender::{self, Contender};
use ha::held::{HeldLock, Terms};
use ha::hook;
use ha::stage::Launch;
use serde_json::json;

use super::migration::KeyDir;
use super::pause::Requests;
use super::qmp::Qmp;
use super::runner::{self, Setup};
use super::{PID, local_dir};
use crate::messages::{ASSIGNMENT, Assignment, End, Order, Report, RunFiles};
use crate::network::bridge;
use crate::network::tap::Tap;
use crate::paths::VmPaths;
use crate::qemu::{self, ROOT_DISK, accelerator};
use crate::state::Phase;

/// The hidden subcommand that calls [`run`].
pub const NAME: &str = "vm-supervisor";
/// How long a guest has to power off after its supervisor has got `SIGTERM`.
pub(super) const POWER_OFF_AT_SIGNAL: Duration = Duration::from_secs(15);
/// A guest that is booting misses the power button, so it is pressed again and again.
const PRESS_EVERY: Duration = Duration::from_secs(2);

/// Which run to supervise.
#[derive(Debug, Clone)]
pub struct Config {
    /// The control directory, as an absolute path.
    pub root: PathBuf,
    /// The agent's spool.
    pub spool: PathBuf,
    /// This host's name in the cluster.
    pub host: String,
    /// The run's number.
    pub run: u64,
}

/// Supervises a run to its end. `stop` powers the guest off.
///
/// # Errors
/// The run's files cannot be used. The agent then starts another supervisor, which reports the run as lost.
pub fn run(config: &Config, stop: &Stop) -> Result<()> {
    let local = local_dir(&config.spool).join(config.run.to_string());
    rustix::process::setsid().at("start a session for", &local)?;
    let mut pid =
        File::options().create(true).append(true).open(local.join(PID)).at("open a file in", &local)?;
    pid.lock()
        .and_then(|()| pid.set_len(0))
        .and_then(|()| write!(pid, "{}", std::process::id()))
        .at("lock", &local)?;
    let layout = Layout::pinned(&config.root)?;
    let files = RunFiles { layout: &layout, number: config.run };
    let mut watch = Watch::new(Stop::new());
    watch.add(&layout.vm_assignments(&config.host), (), Interest::Everything);
    let read = || sealed::read_json::<Assignment>(ASSIGNMENT, &files.assignment(&config.host));
    let Some(first) = read()? else { return Ok(()) };
    ha::label::set_vm(&first.vm);
    let tree = Arc::new(ProcessTree::new()?);
    let timeout = first.spec.ha.then_some(first.lock_timeout);
    let terms = Terms { timeout, ..Terms::without_heartbeat(tree.supervisor_reach()) };
    contender::break_rolled_back(&files.lock())?;
    let Some(held) = Contender::new(&files.lock(), POLL)?.try_take(terms)? else { return Ok(()) };
    // Again, after the lock: see `Master::publish_assignments`.
    let Some(assignment) = read()? else { return Ok(()) };
    let end = match files.report()? {
        Some(Report { end: Some(_), .. }) => return Ok(()),
        Some(_) => End::Lost("its supervisor has vanished".into()),
        None if matches!(assignment.order, Order::PowerOff | Order::Kill) => End::Stopped,
        None => {
            files.send(&Report { phase: Phase::Starting, ..Report::default() })?;
            let context = Context { config, files, held: &held, stop, local: &local };
            match Supervisor::launch(context, &tree, assignment, watch) {
                Ok(supervisor) => supervisor.attend(),
                Err(error) => error.into(),
            }
        }
    };
    // QEMU may have failed on the fence before the news of the loss arrived.
    let loss = held.confirm();
    let end = loss.map_or(end, |loss| End::Lost(loss.to_string()));
    tracing::info!(?end, "the run has ended");
    // After a loss, only the release lets this process write again.
    let _held = loss.is_none().then_some(held);
    files.send(&Report { phase: Phase::Starting, end: Some(end), ..Report::default() })
}

#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    config: &'a Config,
    pub files: RunFiles<'a>,
    held: &'a HeldLock,
    pub stop: &'a Stop,
    local: &'a Path,
}

pub(super) struct Supervisor<'a> {
    /// Dropped first, which kills QEMU.
    runner: Supervised,
    _taps: Vec<Tap>,
    pub context: Context<'a>,
    pub assignment: Assignment,
    pub qmp: Qmp,
    pub keys: KeyDir,
    /// What the runner and QEMU have written to standard error.
    errors: File,
    /// The runner's requests to pause the guest.
    pauses: Requests,
    watch: Watch<()>,
    /// The assignment could not be read after its last change.
    is_outdated: bool,
    report: Report,
    is_reported: bool,
    warn_once: WarnOnce,
}

fn attach_cards(context: Context<'_>, assignment: &Assignment) -> Result<Vec<Tap>> {
    if !assignment.cards.is_empty() {
        if !rustix::process::geteuid().is_root() {
            return refuse("a network needs an agent that runs as root: use --network none".into());
        }
        bridge::follow(context.files.layout, &local_dir(&context.config.spool), &context.config.host)?;
    }
    assignment.cards.iter().map(|card| Tap::new(card, &local_dir(&context.config.spool))).collect()
}

impl<'a> Supervisor<'a> {
    fn launch(
        context: Context<'a>,
        tree: &Arc<ProcessTree>,
        assignment: Assignment,
        watch: Watch<()>,
    ) -> Result<Self> {
        let (uid, local) = (assignment.uid, context.local);
        let owner = users::by_uid(uid)?
            .ok_or_else(|| Error::Refused(format!("uid {uid} is not a known user there")))?;
        owner.confirm(&assignment.owner, &context.config.host)?;
        let mut for_runner = assignment.clone();
        let user = if uid == 0 { assignment.hypervisor.account() } else { &owner.name };
        let (accelerator, emulation_reason) = accelerator::choose(assignment.hypervisor.accelerator, user)?;
        emulation_reason.iter().for_each(|reason| tracing::warn!(reason, "the guest is emulated"));
        for_runner.hypervisor.accelerator = accelerator;
        let (taps, keys) = (attach_cards(context, &assignment)?, KeyDir::new(local)?);
        let ((qmp, far), errors) = (Qmp::new()?, qemu::memory_file()?);
        let setup = Setup {
            root: context.config.root.clone(),
            assignment: for_runner,
            qmp: qemu::pass_on(&far)?,
            taps: taps.iter().map(|tap| qemu::pass_on(&tap.file)).collect::<Result<_>>()?,
        };
        let setup = serde_json::to_string(&setup).map_err(|error| Error::Config(error.to_string()))?;
        let words = ["/proc/self/exe", runner::NAME, &setup].map(Into::into).into();
        let launch = Launch { words, user: Some(owner.name), group: qemu::kvm_group(), directory: None };
        let ((pauses, runners_end), stderr) = (
            Requests::new().at("make a socket in", local)?,
            errors.try_clone().at("share a file in", local)?,
        );
        let runner = Supervised::start(context.held, tree, &launch, |command| {
            command
                .env_clear()
                .env("PATH", qemu::search_path())
                .stdin(OwnedFd::from(runners_end))
                .stderr(stderr);
        })?;
        let report = Report {
            phase: Phase::Starting,
            accelerator: Some(accelerator),
            emulation_reason,
            is_current: true,
            ..Report::default()
        };
        let (is_outdated, is_reported, warn_once) = (false, true, WarnOnce::default());
        Ok(Supervisor {
            runner,
            _taps: taps,
            context,
            assignment,
            qmp,
            keys,
            errors,
            pauses,
            watch,
            is_outdated,
            report,
            is_reported,
            warn_once,
        })
    }

    fn attend(mut self) -> End {
        let Err(end) = self.start().and_then(|()| self.keep_running());
        // A QMP command fails when QEMU does, and QEMU's own words say more.
        let begun = Instant::now();
        while matches!(end, End::Failed(_)) && begun.elapsed() < 2 * POLL {
            if let Err(cause) = self.wait(POLL) {
                return cause;
            }
        }
        end
    }

    fn start(&mut self) -> Result<(), End> {
        self.qmp.order("qmp_capabilities")?;
        let machine = self.qmp.call("qom-get", json!({ "path": "/machine", "property": "type" }))?;
        let machine = machine.as_str().and_then(|name| name.strip_suffix("-machine"));
        self.report.machine = machine.filter(|name| plain_name(name)).map(str::to_owned);
        match self.assignment.order {
            Order::Receive(from) => self.receive(from)?,
            _ => self.grow_disk()?,
        }
        self.qmp.resume()?;
        self.pauses.begin();
        Ok(())
    }

    fn grow_disk(&mut self) -> Result<()> {
        let Some(size) = self.assignment.spec.disk.map(|size| size.bytes()) else { return Ok(()) };
        let nodes = self.qmp.order("query-named-block-nodes")?;
        let root = nodes.as_array().into_iter().flatten().find(|node| node["node-name"] == ROOT_DISK);
        if root.and_then(|node| node["image"]["virtual-size"].as_u64()).is_some_and(|now| now < size) {
            self.qmp.call("block_resize", json!({ "node-name": ROOT_DISK, "size": size }))?;
        }
        Ok(())
    }

    /// Follows the orders until the run ends.
    fn keep_running(&mut self) -> Result<std::convert::Infallible, End> {
        let (mut last_target, mut resumed) = (None, None::<Instant>);
        loop {
            if self.pauses.is_paused {
                self.sit_out_pause()?;
            }
            match self.assignment.order {
                _ if self.context.stop.is_set() => return self.power_off(POWER_OFF_AT_SIGNAL),
                Order::PowerOff => return self.power_off(self.assignment.stop_timeout),
                Order::Send(to) if last_target != Some(to) => {
                    (last_target, resumed) = (Some(to), None);
                    self.send(to)?;
                }
                _ => {}
            }
            // QEMU stops the guest at a disk error, which may pass, and after a migration that has failed late.
            // A desktop also suspends itself when it is idle.
            if !self.qmp.events.is_running
                && !self.pauses.is_paused
                && resumed.is_none_or(|at| at.elapsed() >= POLL)
            {
                resumed = Some(Instant::now());
                self.resume()?;
                self.wait(POLL / 5)?;
            }
            if self.pauses.is_paused {
                continue;
            }
            let phase = if self.qmp.events.is_running { Phase::Running } else { Phase::Paused };
            self.is_reported &= std::mem::replace(&mut self.report.phase, phase) == phase;
            self.wait(POLL)?;
        }
    }

    fn power_off(&mut self, within: Duration) -> Result<std::convert::Infallible, End> {
        let (begun, mut pressed) = (Instant::now(), None::<Instant>);
        while begun.elapsed() < within {
            if pressed.is_none_or(|at| at.elapsed() >= PRESS_EVERY) {
                pressed = Some(Instant::now());
                self.try_order("system_powerdown");
            }
            self.wait(POLL).map_err(|end| if end == End::PoweredOff { End::Stopped } else { end })?;
        }
        Err(End::PowerCut)
    }

    /// Resumes the guest when the runner ends its pause, or when an order does.
    fn sit_out_pause(&mut self) -> Result<(), End> {
        while self.pauses.is_paused && self.may_pause() {
            self.wait(POLL)?;
        }
        self.pauses.is_paused = false;
        self.resume()
    }

    /// A refusal of QEMU ends the run only if it is final.
    fn resume(&mut self) -> Result<(), End> {
        match self.qmp.resume() {
            Ok(true) => {}
            Ok(false) => return Err(End::Failed("KVM has stopped the guest with an internal error".into())),
            Err(error) => self.warn_once.warn("a command to QEMU has failed", &error),
        }
        Ok(())
    }

    /// Whether the runner may have the guest stopped.
    fn may_pause(&self) -> bool {
        self.assignment.order == Order::Run && !self.context.stop.is_set()
    }

    /// A guest that runs is not ended because QEMU refuses a command.
    pub fn try_order(&mut self, command: &'static str) {
        if let Err(error) = self.qmp.order(command) {
            self.warn_once.warn("a command to QEMU has failed", &error);
        }
    }

    /// Waits for news, at most `timeout`.
    ///
    /// # Errors
    /// The run is over. A mount that fails for a moment is no such cause.
    pub fn wait(&mut self, timeout: Duration) -> Result<(), End> {
        let Context { config, files, held, stop, .. } = self.context;
        if !self.is_reported {
            self.is_reported =
                files.send(&self.report).inspect_err(|error| self.warn_once.warn("no report", error)).is_ok();
        }
        let fds = [
            Some(self.qmp.fd()),
            Some(self.runner.exit_fd()),
            self.pauses.fd(),
            held.tenure().ended().fd(),
            stop.fd().filter(|_| !stop.is_set()),
        ];
        let changes = self.watch.wait(timeout, &fds.into_iter().flatten().collect::<Vec<_>>());
        // Without a guard, this process gets no notice when the mount ends.
        if let Some(loss) = if held.is_guarded() { held.tenure().loss() } else { held.confirm() } {
            return Err(End::Lost(loss.to_string()));
        }
        let status = self.runner.exited()?;
        self.qmp.read_events();
        match status {
            Some(_) if self.qmp.events.has_powered_off => return Err(End::PoweredOff),
            Some(status) => {
                return Err(End::Failed(
                    hook::last_line(&self.errors, 0).unwrap_or_else(|| status.to_string()),
                ));
            }
            None => {}
        }
        if std::mem::take(&mut self.is_outdated)
            || changes.touches_name(&(), |name| name == config.run.to_string())
        {
            match sealed::read_json(ASSIGNMENT, &files.assignment(&config.host)) {
                Ok(assignment) => self.assignment = assignment.ok_or(End::Stopped)?,
                Err(error) => {
                    self.warn_once.warn("the last orders stay in force", &error);
                    self.is_outdated = true;
                }
            }
        }
        let may_pause = self.may_pause();
        self.pauses.serve(|| {
            let stop = may_pause.then(|| self.qmp.order("stop"));
            stop.is_some_and(|stop| stop.inspect_err(|error| self.warn_once.warn("no pause", error)).is_ok())
        });
        if self.assignment.order == Order::Kill { Err(End::Stopped) } else { Ok(()) }
    }
}
