//! The steps of an upgrade on one node. The newly installed program runs them, so the daemon may be of any release.
//!
//! A process is *stale* if it runs another file than the installed program. That also tells two builds of one release
//! apart, and needs no record of earlier runs.
//!
//! 1. No mount is unmounted by force, and units that were stopped for an unmount start again if it fails
//!    (`tests`: `a_remount_waits_for_jobs_and_a_busy_mount_stays`).

use std::fs::File;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::systemd;
use crate::program::{self, Outcome};
use crate::records;

/// The running program, also if its file was replaced.
pub(super) const THIS_PROGRAM: &str = "/proc/self/exe";
/// The output of a step that outlives the daemon.
pub(super) const LOG: &str = "/var/log/brickyard-upgrade.log";
/// The exit code of `upgrade mount` for a mount that cannot hand over.
const CANNOT_HAND_OVER: i32 = 3;
/// A shepherd may need a moment to exit after the end of its job.
const UNMOUNT_ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(200);

/// What a node is asked to do.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Step {
    /// Print the hash of the installed program.
    Digest,
    /// Print the [`State`].
    Inspect(Mounts),
    /// Restart those of these units that are stale.
    Restart(Vec<String>),
    /// Replace the processes of the mounts that can hand over.
    HandOver(Mounts),
    /// Start a process that outlives the daemon, and does [`Step::Interrupt`].
    Detach(Interruption),
    /// Wait until the sender has the daemon's answer, restart the daemon, and publish the outcome.
    Interrupt(Interruption),
}

/// Which mounts a step is about.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Mounts {
    /// The mount points of the cluster's sessions. A node may have mounts of other clusters too.
    pub paths: Vec<PathBuf>,
    /// Unmount even those that can hand over.
    pub always_remount: bool,
}

/// Work that stops the daemon, which therefore cannot report it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Interruption {
    /// Those of these mounts that need it are unmounted and mounted.
    pub mounts: Mounts,
    /// The directory of the gate and of the outcomes.
    pub dir: PathBuf,
}

/// The sender locks this file until it has the answers to [`Step::Detach`].
pub(super) fn gate(dir: &Path) -> PathBuf {
    dir.join("gate")
}

pub(super) fn outcome_file(dir: &Path, node: &str) -> PathBuf {
    dir.join(format!("{node}.outcome"))
}

/// The role of a unit in the order of the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Namespace,
    Brick,
    Master,
    /// An agent, a dashboard or a boot server.
    Other,
    Daemon,
}

/// A running unit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Unit {
    pub name: String,
    pub kind: Kind,
    pub is_stale: bool,
}

/// How a stale mount gets the new program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Method {
    HandOver,
    Remount,
    /// The administrator has to do it, for this reason.
    ByHand(String),
}

/// What runs on a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct State {
    /// The installed program.
    pub program: PathBuf,
    pub addresses: Vec<IpAddr>,
    pub units: Vec<Unit>,
    pub stale_mounts: Vec<(PathBuf, Method)>,
}

impl State {
    pub fn stale(&self, kind: Kind) -> Vec<String> {
        self.units
            .iter()
            .filter(|unit| unit.kind == kind && unit.is_stale)
            .map(|unit| unit.name.clone())
            .collect()
    }

    pub fn runs(&self, kind: Kind) -> bool {
        self.units.iter().any(|unit| unit.kind == kind)
    }

    pub fn needs(&self, method: &Method) -> bool {
        self.stale_mounts.iter().any(|(_, own)| own == method)
    }
}

/// The hash of the running program.
pub(super) fn digest() -> Result<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(THIS_PROGRAM)?).context("cannot read this program")?;
    Ok(hasher.finalize().to_string())
}

/// The file of the installed program.
#[derive(Debug)]
pub(super) struct Installed(pub PathBuf);

impl Installed {
    /// A process that has ended is not stale: the next one starts from the installed file.
    fn is_stale(&self, pid: u32) -> Result<bool> {
        let installed = self.0.metadata().with_context(|| format!("cannot find {}", self.0.display()))?;
        let running = records::optional(std::fs::metadata(format!("/proc/{pid}/exe")))?;
        Ok(running
            .is_some_and(|running| (running.dev(), running.ino()) != (installed.dev(), installed.ino())))
    }

    fn units(&self) -> Result<Vec<Unit>> {
        let unit = |(name, pid): (String, u32)| {
            let kind = match name.split(['@', '.']).next() {
                Some("brickyard-namespace") => Kind::Namespace,
                Some("brickyard-brick") => Kind::Brick,
                Some("brickyard-master") => Kind::Master,
                Some("brickyard-node") => Kind::Daemon,
                _ => Kind::Other,
            };
            Ok(Unit { name, kind, is_stale: self.is_stale(pid)? })
        };
        systemd::running_units()?.into_iter().map(unit).collect()
    }

    fn upgrade_mount(&self, path: &Path) -> Command {
        let mut command = Command::new(&self.0);
        command.args(["upgrade", "mount"]).arg(path).stdin(Stdio::null());
        command
    }

    /// `None` for a mount that runs the installed program.
    fn method(&self, path: &Path, always_remount: bool) -> Result<Option<Method>> {
        #[derive(Deserialize)]
        struct Check {
            pid: u32,
        }
        let output = self.upgrade_mount(path).args(["--check", "--json"]).output()?;
        match output.status.code() {
            Some(0) if !self.is_stale(serde_json::from_slice::<Check>(&output.stdout)?.pid)? => {
                return Ok(None);
            }
            Some(0) if !always_remount => return Ok(Some(Method::HandOver)),
            Some(0 | CANNOT_HAND_OVER) => {}
            _ => return Ok(Some(Method::ByHand(String::from_utf8_lossy(&output.stderr).trim().to_owned()))),
        }
        Ok(Some(if systemd::can_mount(path)? {
            Method::Remount
        } else {
            Method::ByHand("it needs an unmount, and is neither in /etc/fstab nor a unit".to_owned())
        }))
    }

    fn stale_mounts(&self, mounts: &Mounts) -> Result<Vec<(PathBuf, Method)>> {
        let (mut paths, mut stale) = (mounted()?, Vec::new());
        paths.retain(|path| mounts.paths.contains(path));
        for path in paths {
            stale.extend(self.method(&path, mounts.always_remount)?.map(|method| (path, method)));
        }
        Ok(stale)
    }

    fn mounts_for(&self, mounts: &Mounts, method: &Method) -> Result<Vec<PathBuf>> {
        Ok(self
            .stale_mounts(mounts)?
            .into_iter()
            .filter(|(_, own)| own == method)
            .map(|(path, _)| path)
            .collect())
    }

    fn restart(&self, names: &[String]) -> Result<()> {
        let stale = || -> Result<Vec<String>> {
            let units = self.units()?.into_iter().filter(|unit| unit.is_stale && names.contains(&unit.name));
            Ok(units.map(|unit| unit.name).collect())
        };
        systemd::control("restart", &stale()?)?;
        let left = stale()?;
        ensure!(
            left.is_empty(),
            "{} does not start {}: correct its ExecStart",
            left.join(" "),
            self.0.display()
        );
        Ok(())
    }

    fn hand_over(&self, mounts: &Mounts) -> Result<()> {
        for path in self.mounts_for(mounts, &Method::HandOver)? {
            program::run(&mut self.upgrade_mount(&path))?;
            ensure!(
                self.method(&path, false)?.is_none(),
                "{} was not mounted by {}: mount it again with that program",
                path.display(),
                self.0.display()
            );
        }
        Ok(())
    }

    /// Restarts the daemon. If mounts need an unmount, it does that, with all units stopped that are not servers.
    pub fn interrupt(&self, mounts: &Mounts) -> Result<()> {
        let paths = self.mounts_for(mounts, &Method::Remount)?;
        let is_stopped = |unit: &Unit| match unit.kind {
            Kind::Namespace | Kind::Brick => false,
            Kind::Master | Kind::Other => !paths.is_empty(),
            Kind::Daemon => true,
        };
        let units: Vec<String> = self.units()?.into_iter().filter(is_stopped).map(|unit| unit.name).collect();
        let remounted =
            systemd::control("stop", &units).and_then(|()| paths.iter().try_for_each(|path| remount(path)));
        // A master would create a new control directory below an empty mount point.
        let now = mounted()?;
        if let Some(path) = paths.iter().find(|path| !now.contains(path)) {
            remounted.with_context(|| format!("mount {}, and start {}", path.display(), units.join(" ")))?;
            bail!("{} is not mounted any more", path.display());
        }
        remounted.and(systemd::control("start", &units))?;
        let left = self.mounts_for(mounts, &Method::Remount)?;
        left.first()
            .map_or(Ok(()), |path| bail!("{} still runs another program after a new mount", path.display()))
    }
}

/// The mount points of this machine's Brickyard mounts.
fn mounted() -> Result<Vec<PathBuf>> {
    let mounts = files::mounts::read()?.into_iter().filter(files::mounts::Mount::is_brickyard);
    let mut paths: Vec<_> = mounts.map(|mount| mount.path).collect();
    paths.sort_unstable();
    paths.dedup();
    Ok(paths)
}

fn remount(path: &Path) -> Result<()> {
    let mut attempt = 1;
    loop {
        let Err(error) = systemd::control("restart", &[path]) else { return Ok(()) };
        if attempt == UNMOUNT_ATTEMPTS {
            let users = users_of(path)?;
            ensure!(
                users.is_empty(),
                "{} is in use by {}: end them, and try again",
                path.display(),
                users.join(", ")
            );
            return Err(error);
        }
        attempt += 1;
        std::thread::sleep(5 * PAUSE);
    }
}

/// The processes that have a file or their working directory below a mount point.
fn users_of(path: &Path) -> Result<Vec<String>> {
    let namespace = std::fs::read_link("/proc/self/ns/mnt")?;
    // A process may end at any step. It then uses nothing.
    let describe = |pid: &String| {
        let dir = Path::new("/proc").join(pid);
        std::fs::read_link(dir.join("ns/mnt")).ok().filter(|own| *own == namespace)?;
        let descriptors = std::fs::read_dir(dir.join("fd")).ok()?.flatten().map(|entry| entry.path());
        let mut links = ["cwd", "exe"].map(|name| dir.join(name)).into_iter().chain(descriptors);
        links.find(|link| std::fs::read_link(link).is_ok_and(|target| target.starts_with(path)))?;
        Some(format!("{} (process {pid})", std::fs::read_to_string(dir.join("comm")).ok()?.trim()))
    };
    let pids = records::names(Path::new("/proc"))?;
    Ok(pids.iter().filter(|name| name.parse::<u32>().is_ok()).filter_map(describe).collect())
}

fn addresses() -> Result<Vec<IpAddr>> {
    let cards = nix::ifaddrs::getifaddrs().context("cannot list the network cards")?;
    let address = |card: nix::ifaddrs::InterfaceAddress| {
        let address = card.address?;
        address
            .as_sockaddr_in()
            .map(|v4| IpAddr::V4(v4.ip()))
            .or(address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    Ok(cards.filter_map(address).collect())
}

fn detach(installed: &Installed, interruption: Interruption) -> Result<()> {
    let log =
        File::options().append(true).create(true).open(LOG).with_context(|| format!("cannot write {LOG}"))?;
    files::access::restrict(LOG.as_ref(), 0o600)?;
    let mut command = Command::new(&installed.0);
    command.args(["upgrade", "node", &serde_json::to_string(&Step::Interrupt(interruption))?]);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
    // This process exits now, and init collects the child.
    command.spawn().map(drop).context("cannot start a process in the background")
}

fn interrupt_and_report(installed: &Installed, Interruption { mounts, dir }: &Interruption) -> Result<()> {
    let node = std::env::var("BRICKYARD_NODE").context("BRICKYARD_NODE is not set")?;
    while records::is_locked(&gate(dir))? {
        std::thread::sleep(PAUSE);
    }
    let done = installed.interrupt(mounts);
    let outcome =
        Outcome { failure: done.as_ref().err().map(|error| format!("{error:#}")), output: String::new() };
    let published = files::publish(&outcome_file(dir, &node), &serde_json::to_vec(&outcome)?, 0o600);
    done.and(published.map_err(Into::into))
}

/// Carries out a step, which is given as JSON, and returns its output.
///
/// # Errors
/// The step is malformed or fails.
pub fn run_step(step: &str) -> Result<String> {
    let installed = Installed(std::env::current_exe().context("cannot find this program")?);
    match serde_json::from_str(step).context("only `brickyard upgrade run` uses this command")? {
        Step::Digest => return digest(),
        Step::Inspect(mounts) => {
            let (units, stale_mounts) = (installed.units()?, installed.stale_mounts(&mounts)?);
            return Ok(serde_json::to_string(&State {
                program: installed.0,
                addresses: addresses()?,
                units,
                stale_mounts,
            })?);
        }
        Step::Restart(names) => installed.restart(&names)?,
        Step::HandOver(mounts) => installed.hand_over(&mounts)?,
        Step::Detach(interruption) => detach(&installed, interruption)?,
        Step::Interrupt(interruption) => interrupt_and_report(&installed, &interruption)?,
    }
    Ok(String::new())
}
