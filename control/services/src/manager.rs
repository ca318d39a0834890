//! The agent's thread that runs one supervisor for each service of its host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{At, Result, Stop, WarnOnce, disk};
use ha::Children;
use ha::background::{Background, ManagerConfig};

use crate::directory::{self, Files, Valid};
use crate::paths::ServicePaths;
use crate::supervisor;

/// A supervisor is ended when its service has not been wanted for this long. Editors remove a file for a moment.
const UNWANTED_FOR: Duration = Duration::from_secs(2);

/// Starts the thread. Dropping the result stops the services of this host and waits for them.
pub fn manage(config: &ManagerConfig) -> Result<Background> {
    let mut supervisors = Supervisors::new(config);
    Background::start("services", move |done| supervisors.run(done)).at("start a thread for", &config.root)
}

struct Supervisors {
    config: ManagerConfig,
    /// Not pinned: this thread relies on no lock, and it outlasts a restart of the mount.
    layout: Layout,
    wanted: BTreeSet<String>,
    /// When each service was last wanted, for at most [`UNWANTED_FOR`].
    last_wanted: BTreeMap<String, Instant>,
    children: Children<String>,
    mistakes: BTreeMap<String, WarnOnce>,
}

impl Supervisors {
    fn new(config: &ManagerConfig) -> Supervisors {
        let (wanted, last_wanted, mistakes) = Default::default();
        let (layout, children) = (Layout::new(&config.root), Children::new(POLL));
        Supervisors { config: config.clone(), layout, wanted, last_wanted, children, mistakes }
    }

    fn run(&mut self, done: &Stop) {
        let mut watch = Watch::new(done.clone()).resting_when_quiet();
        watch.add(&self.layout.services(), (), Interest::Everything);
        let (mut changes, mut outdated, mut warn_once) = (Changes::everything(), true, WarnOnce::default());
        while !done.is_set() {
            outdated |= changes.touches(&());
            if outdated {
                // The agent itself reports a mount that is away.
                let read =
                    self.read().inspect_err(|error| tracing::debug!(%error, "the services stay as they are"));
                outdated = !matches!(read, Ok(true));
            }
            match self.adjust() {
                Ok(()) => warn_once.clear(),
                Err(error) => warn_once.warn("cannot run the supervisor of a service", &error),
            }
            changes = watch.wait(POLL, &[]);
        }
        self.children.stop();
    }

    /// Finds the services that concern this host, and logs each mistake in a service file once. Returns whether it
    /// could read all files.
    fn read(&mut self) -> Result<bool> {
        let mut is_complete = true;
        let (host, mut wanted, mut mistakes) = (&self.config.hostname, BTreeSet::new(), BTreeMap::new());
        for name in directory::names(&self.layout)? {
            let (valid, mistake) = match Files::new(&self.layout, &name) {
                Ok(files) => match disk::optional(files.definition()) {
                    // Its data may be lost for good, which must not hold up the other services.
                    Err(error) if error.is_unreadable() => {
                        let mut warn_once = self.mistakes.remove(&name).unwrap_or_default();
                        warn_once.warn("a service stays as it is", &error);
                        mistakes.insert(name.clone(), warn_once);
                        wanted.extend(self.wanted.get(&name).cloned());
                        is_complete = false;
                        continue;
                    }
                    found => found?.map_or((None, None), |d| (d.valid, d.mistake)),
                },
                Err(mistake) => (None, Some(mistake)),
            };
            // A file with a mistake may have an environment too.
            let close =
                || Files::new(&self.layout, &name).map_or(Ok(()), |files| directory::close(&files.file()));
            let closed = if mistake.is_some() { close() } else { Ok(()) };
            if let Some(mistake) = mistake {
                let effect = if valid.is_some() {
                    "the last valid definition stays in force"
                } else {
                    "a service is not started"
                };
                let mut warn_once = self.mistakes.remove(&name).unwrap_or_default();
                warn_once.warn(effect, &mistake);
                mistakes.insert(name.clone(), warn_once);
            }
            let conceal = |valid: &Valid| Files::new(&self.layout, &name)?.conceal(&valid.spec);
            if let Err(error) = closed.and(valid.as_ref().map_or(Ok(()), conceal)) {
                mistakes
                    .entry(name.clone())
                    .or_default()
                    .warn("users may see a service's environment", &error);
            }
            if valid
                .is_some_and(|Valid { spec, .. }| spec.may_run_on(host) || spec.on_change_for(host).is_some())
            {
                wanted.insert(name);
            }
        }
        (self.wanted, self.mistakes) = (wanted, mistakes);
        Ok(is_complete)
    }

    fn adjust(&mut self) -> Result<()> {
        for (name, end) in self.children.reap().into_iter().filter(|(_, end)| !end.success()) {
            tracing::warn!(service = name, %end, "the supervisor has ended");
        }
        self.last_wanted.retain(|_, at| at.elapsed() < UNWANTED_FOR);
        self.last_wanted.extend(self.wanted.iter().map(|name| (name.clone(), Instant::now())));
        self.children.terminate(|name| !self.last_wanted.contains_key(name));
        for name in &self.wanted {
            if !self.children.contains(name) {
                let mut command = self.config.supervisor(supervisor::NAME, name)?;
                command.args(["--parent", &std::process::id().to_string()]);
                let file = self.layout.services().join(name);
                self.children.start(name.clone(), &mut command).at("start a supervisor for", &file)?;
            }
        }
        Ok(())
    }
}
