//! One instance on the host that holds its lock: the floating address, the command and its restarts.

use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use files::{Result, WarnOnce};
use ha::ProcessTree;
use ha::command::Supervised;
use ha::held::{HeldLock, Loss};

use crate::address::{self, Floating};
use crate::config::Config;
use crate::directory::{Entry, State};
use crate::health::{Checker, Verdict};
use crate::output::Output;
use crate::spec::Spec;

/// A command without a health check is up when it has run for this long.
const UP_AFTER: Duration = Duration::from_secs(1);
/// The agent's variables that a command gets. The others may be secrets of root.
const INHERITED: [&str; 6] = ["PATH", "LANG", "TZ", "HOME", "USER", "LOGNAME"];
/// The pause before a restart.
const RESTART_PAUSE: Duration = Duration::from_millis(500);

/// Why an instance cannot go on here.
#[derive(Debug)]
pub(crate) enum End {
    Lost(Loss),
    /// The instance has failed on this host, for this reason.
    Failed(String),
}

/// One start of the command.
#[derive(Debug)]
struct Running {
    checker: Option<Checker>,
    command: Supervised,
    output: Option<Output>,
    since: Instant,
}

/// The fields are dropped in this order, so the lock outlasts the command and the address.
#[derive(Debug)]
pub(crate) struct Instance {
    running: Option<Running>,
    floating: Option<Floating>,
    held: HeldLock,
    tree: Arc<ProcessTree>,
    pub entry: Entry,
    /// The [`Spec::revision`] that it runs.
    pub revision: u32,
    /// When the command failed, within the restart window.
    failures: VecDeque<Instant>,
    warn_once: WarnOnce,
}

impl Instance {
    /// An instance whose lock this process has just taken. [`Instance::tend`] starts it.
    pub fn new(
        config: &Config,
        spec: &Spec,
        number: u32,
        held: HeldLock,
        tree: Arc<ProcessTree>,
    ) -> Instance {
        let address =
            address::own(spec.interface.as_deref()).map(|ip| ip.to_string()).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot list this host's addresses: the member list has its name");
                config.host.clone()
            });
        let (host, revision) = (config.host.clone(), spec.revision());
        let entry = Entry { number, host, address, state: State::Starting, revision };
        let (failures, warn_once) = Default::default();
        Instance { running: None, floating: None, held, tree, entry, revision, failures, warn_once }
    }

    /// Descriptors that become readable when [`Instance::tend`] has something to do.
    pub fn events(&self) -> Vec<BorrowedFd<'_>> {
        let exit = self.running.as_ref().map(|running| running.command.exit_fd());
        [exit, self.held.tenure().ended().fd()].into_iter().flatten().collect()
    }

    /// Starts or restarts the command if that is due, and updates the state.
    pub fn tend(&mut self, config: &Config, spec: &Spec) -> Result<(), End> {
        if let Some(loss) = self.held.tenure().loss() {
            return Err(End::Lost(loss));
        }
        if let Some(address) = spec.address.filter(|_| self.floating.is_none()) {
            let taken = Floating::take(address, spec.interface.as_deref(), self.held.tenure());
            self.floating =
                Some(taken.map_err(|error| self.blame(format!("cannot add {address}: {error}")))?);
        }
        let Err(reason) = self.advance(config, spec) else { return Ok(()) };
        self.entry.state = State::Starting;
        self.end_command(spec.stop_timeout);
        self.failures.retain(|at| at.elapsed() < spec.restart.window);
        self.failures.push_back(Instant::now());
        match self.blame(reason) {
            End::Failed(reason) if self.failures.len() <= spec.restart.limit as usize => {
                tracing::warn!(reason, "restarting the service");
                Ok(())
            }
            end => Err(end),
        }
    }

    /// The loss of the lock explains any failure that follows it.
    fn blame(&self, reason: String) -> End {
        self.held.confirm().map_or(End::Failed(reason), End::Lost)
    }

    /// An error says how the command has failed.
    fn advance(&mut self, config: &Config, spec: &Spec) -> Result<(), String> {
        let Some(running) = &mut self.running else {
            if self.failures.back().is_none_or(|at| at.elapsed() >= RESTART_PAUSE) {
                self.running = Some(self.start(config, spec).map_err(|error| error.to_string())?);
            }
            return Ok(());
        };
        let age = running.since.elapsed();
        if let Some(status) = running.command.exited().map_err(|error| error.to_string())? {
            let said = running.output.as_ref().and_then(Output::last_line);
            let said = said.map(|line| format!(": {line}")).unwrap_or_default();
            let hint = if status.success() && age < UP_AFTER {
                "; a service has to stay in the foreground"
            } else {
                ""
            };
            return Err(format!("the command ended after {:.1} s ({status}){said}{hint}", age.as_secs_f32()));
        }
        if let Some(Err(error)) = running.output.as_ref().map(Output::rotate) {
            self.warn_once.warn("cannot rotate the service's output", &error);
        }
        match running.checker.as_ref().map(Checker::verdict) {
            Some(Verdict::Unhealthy(reason)) => return Err(reason),
            Some(Verdict::Healthy) => self.entry.state = State::Up,
            None if age >= UP_AFTER => self.entry.state = State::Up,
            Some(Verdict::Starting) | None => {}
        }
        Ok(())
    }

    fn start(&self, config: &Config, spec: &Spec) -> Result<Running, Box<dyn std::error::Error>> {
        let mut variables = config.variables();
        variables.push(("BRICKYARD_INSTANCE".into(), self.entry.number.to_string()));
        variables.extend(spec.address.map(|address| ("BRICKYARD_ADDRESS".into(), address.ip.to_string())));
        variables.extend(spec.environment.clone());
        let output = Output::open(&config.spool, &config.name);
        let output =
            output.inspect_err(|error| tracing::warn!(%error, "the service's output is discarded")).ok();
        let stream = || output.as_ref().map_or_else(|| Ok(Stdio::null()), Output::stream);
        let (stdout, stderr) = (stream()?, stream()?);
        let prepare = |command: &mut Command| {
            command
                .env_clear()
                .envs(INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
            command.envs(variables.clone()).stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        };
        let command = Supervised::start(&self.held, &self.tree, &spec.launch(), prepare)?;
        let checker = spec.health.clone().map(|health| Checker::start(health, variables)).transpose()?;
        Ok(Running { checker, command, output, since: Instant::now() })
    }

    fn end_command(&mut self, grace: Duration) {
        let Some(Running { checker, command, .. }) = self.running.take() else { return };
        drop(checker);
        if let Err(error) = command.terminate(grace) {
            tracing::warn!(%error, "the command was killed");
        }
    }

    /// Ends the command and removes the address. The lock is held until this is dropped.
    pub fn stop(&mut self, grace: Duration) {
        self.end_command(grace);
        self.floating = None;
    }
}
