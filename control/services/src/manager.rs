//! The agent's thread that runs one supervisor for each service of its host.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{At, Complaint, Result, Stop, disk};
use ha::background::{Background, ManagerConfig};
use rustix::process::{Pid, Signal};

use crate::directory::{self, Files};
use crate::paths::ServicePaths;
use crate::supervisor;

/// A supervisor is ended when its service has not been wanted for this long. Editors remove a file for a moment.
const UNWANTED_FOR: Duration = Duration::from_secs(2);

/// Starts the thread. Dropping the result stops the services of this host and waits for them.
pub fn manage(config: &ManagerConfig) -> Result<Background> {
    let mut supervisors = Supervisors::new(config);
    Background::start("services", move |done| supervisors.run(done)).at("start a thread for", &config.root)
}

struct Process {
    child: Child,
    started: Instant,
    wanted: Instant,
}

impl Process {
    fn terminate(&self) {
        if let Err(error) = rustix::process::kill_process(Pid::from_child(&self.child), Signal::TERM) {
            tracing::warn!(%error, "cannot signal a supervisor");
        }
    }
}

struct Supervisors {
    config: ManagerConfig,
    /// Not pinned: this thread only reads, and it outlasts a restart of the mount.
    layout: Layout,
    wanted: BTreeSet<String>,
    processes: BTreeMap<String, Process>,
    mistakes: BTreeMap<String, Complaint>,
}

impl Supervisors {
    fn new(config: &ManagerConfig) -> Supervisors {
        let (wanted, processes, mistakes) = Default::default();
        Supervisors { layout: Layout::new(&config.root), config: config.clone(), wanted, processes, mistakes }
    }

    fn run(&mut self, done: &Stop) {
        let mut watch = Watch::new(done.clone());
        watch.add(&self.layout.services(), (), Interest::Everything);
        let (mut changes, mut outdated, mut complaint) = (Changes::everything(), true, Complaint::default());
        while !done.is_set() {
            outdated |= changes.touches(&());
            if outdated {
                // The agent itself reports a mount that is away.
                let read =
                    self.read().inspect_err(|error| tracing::debug!(%error, "the services stay as they are"));
                outdated = read.is_err();
            }
            match self.adjust() {
                Ok(()) => complaint.clear(),
                Err(error) => complaint.warn("cannot run the supervisor of a service", &error),
            }
            changes = watch.wait(POLL, &[]);
        }
        self.processes.values().for_each(Process::terminate);
        for (name, process) in &mut self.processes {
            if let Err(error) = process.child.wait() {
                tracing::warn!(service = name, %error, "cannot wait for the supervisor");
            }
        }
    }

    /// Finds the services that concern this host, and logs each mistake in a service file once.
    fn read(&mut self) -> Result<()> {
        let (host, mut wanted, mut mistakes) = (&self.config.hostname, BTreeSet::new(), BTreeMap::new());
        for name in directory::names(&self.layout)? {
            let (valid, mistake) = match Files::new(&self.layout, &name) {
                Ok(files) => {
                    disk::optional(files.definition())?.map_or((None, None), |d| (d.valid, d.mistake))
                }
                Err(mistake) => (None, Some(mistake)),
            };
            if let Some(mistake) = mistake {
                let effect = if valid.is_some() {
                    "the last valid definition stays in force"
                } else {
                    "a service is not started"
                };
                let mut complaint = self.mistakes.remove(&name).unwrap_or_default();
                complaint.warn(effect, &mistake);
                mistakes.insert(name.clone(), complaint);
            }
            if valid.is_some_and(|(spec, _)| spec.may_run_on(host) || spec.on_change_for(host).is_some()) {
                wanted.insert(name);
            }
        }
        (self.wanted, self.mistakes) = (wanted, mistakes);
        Ok(())
    }

    fn adjust(&mut self) -> Result<()> {
        self.processes.retain(|name, process| {
            if self.wanted.contains(name) {
                process.wanted = Instant::now();
            }
            // One that ends at once is started again only once a second.
            if process.started.elapsed() < POLL {
                return true;
            }
            let Some(end) = process.child.try_wait().transpose() else {
                if process.wanted.elapsed() >= UNWANTED_FOR {
                    process.terminate();
                }
                return true;
            };
            if !end.as_ref().is_ok_and(|status| status.success()) {
                tracing::warn!(service = name, ?end, "the supervisor has ended");
            }
            false
        });
        for name in &self.wanted {
            if !self.processes.contains_key(name) {
                let now = Instant::now();
                self.processes
                    .insert(name.clone(), Process { child: self.spawn(name)?, started: now, wanted: now });
            }
        }
        Ok(())
    }

    fn spawn(&self, name: &str) -> Result<Child> {
        let ManagerConfig { root, spool, hostname, supervisor_options } = &self.config;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("brickyard").args(supervisor_options).arg(supervisor::NAME).arg(name);
        command.arg("--root").arg(std::path::absolute(root).at("find", root)?).arg("--spool").arg(spool);
        command.args(["--host", hostname, "--parent", &std::process::id().to_string()]);
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stdout(Stdio::null());
        command.spawn().at("start a supervisor for", &self.layout.services().join(name))
    }
}
