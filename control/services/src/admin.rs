//! The commands that change a service. Each one writes a file and waits until the supervisors have acted on it.

use std::path::Path;
use std::time::Duration;

use files::access::Access;
use files::disk::{self, Disk};
use files::layout::exists;
use files::names::find_host;
use files::{At, Error, Result, request};
use ha::presence;

use crate::directory::{Files, Move, STOPPED, State};
use crate::paths::ServicePaths;
use crate::spec::Spec;
use crate::status::{self, Condition, Status, open};
use crate::supervisor::MOVE_WITHIN;

/// How long the supervisors have to act, beside the service's own timeouts.
const ACT_WITHIN: Duration = Duration::from_secs(20);
/// An agent has started its supervisor after this long.
const SUPERVISOR_WITHIN: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// Reads the status until `judge` has a result or the time is up. `judge` also gets the time that has passed.
fn wait(
    files: &Files,
    goal: &str,
    judge: impl Fn(&Status, Duration) -> Option<Result<(), String>>,
) -> Result<Status> {
    request::wait(&files.instances(), CHECK_EVERY, |elapsed| {
        let status = status::read(files)?;
        let spec = valid(&status)?;
        let limit = ACT_WITHIN
            + spec.stop_timeout
            + spec.health.as_ref().map_or(Duration::ZERO, |health| health.start);
        let cause = match judge(&status, elapsed) {
            Some(Ok(())) => return Ok(Some(status)),
            Some(Err(cause)) => cause,
            None if elapsed > limit => format!("see `brickyard service show {}`", files.name),
            None => return Ok(None),
        };
        Err(Error::Config(format!("the service {} {goal}: {cause}", files.name)))
    })
}

fn valid(status: &Status) -> Result<&Spec> {
    status.spec.as_ref().ok_or_else(|| Error::Config(status.error.clone().unwrap_or_default()))
}

fn wait_until_up(files: &Files) -> Result<Status> {
    wait(files, "is defined, but not up", |status, waited| {
        let settled = status.instances.iter().all(|instance| instance.current && instance.state == State::Up);
        if settled && status.instances.len() == status.wanted as usize {
            return Some(Ok(()));
        }
        let is_stuck = settled && status.standby.is_empty() && waited > SUPERVISOR_WITHIN;
        is_stuck.then(|| match status.failed.iter().next() {
            Some((host, reason)) => Err(format!("it has failed on {host}: {reason}")),
            None => Err(format!(
                "{} of its hosts have a running agent, and it needs {}",
                status.up(),
                status.wanted
            )),
        })
    })
}

fn wait_until_stopped(files: &Files) -> Result<Status> {
    wait(files, "has not stopped yet", |status, _| status.instances.is_empty().then_some(Ok(())))
}

fn forget_failures(files: &Files) -> Result<()> {
    files.orders()?.failed.iter().try_for_each(|host| Disk::default().remove(&files.failure(host)))
}

fn create(path: &Path) -> Result<()> {
    std::fs::write(path, "").at("create", path)
}

/// Checks the file `source`, installs it as the service `name` and waits until that is up.
///
/// # Errors
/// The file has a mistake, the service exists and `replace` is not set, or it does not come up. It stays defined in
/// the last case.
pub fn add(root: &Path, name: &str, source: &Path, replace: bool) -> Result<Status> {
    let (disk, files, (access, text)) = (Disk::default(), open(root, name)?, Access::with_text(source)?);
    let spec = Spec::parse(&text, source)?;
    let access = if spec.environment.is_empty() { access } else { Access::private() };
    let is_new = !exists(&files.file())?;
    if !is_new && !replace {
        return Err(Error::Config(format!("the service {name} exists: give --replace to change it")));
    }
    disk.make_dir(&files.layout.services(), 0o755)?;
    if is_new {
        disk.remove(&files.dir().join(STOPPED))?;
    }
    files.install(&text, &access)?;
    files.conceal(&spec)?;
    forget_failures(&files)?;
    if files.orders()?.stopped { status::read(&files) } else { wait_until_up(&files) }
}

/// Starts a service that was stopped, and lets the hosts on which it has failed retry at once.
///
/// # Errors
/// There is no such service, or it does not come up.
pub fn start(root: &Path, name: &str) -> Result<Status> {
    let files = open(root, name)?;
    valid(&status::read(&files)?)?;
    Disk::default().remove(&files.dir().join(STOPPED))?;
    forget_failures(&files)?;
    wait_until_up(&files)
}

/// Stops all instances. They stay stopped until [`start`].
///
/// # Errors
/// There is no such service, or an instance does not stop in time.
pub fn stop(root: &Path, name: &str) -> Result<Status> {
    let files = open(root, name)?;
    valid(&status::read(&files)?)?;
    files.make_directories()?;
    create(&files.dir().join(STOPPED))?;
    Disk::default().sync_dir(&files.dir())?;
    wait_until_stopped(&files)
}

/// Stops a service and removes its files.
///
/// # Errors
/// As for [`stop`].
pub fn remove(root: &Path, name: &str) -> Result<()> {
    let (disk, files) = (Disk::default(), open(root, name)?);
    if status::read(&files)?.state != Condition::Invalid {
        stop(root, name)?;
    }
    disk.remove(&files.file())?;
    // A supervisor that still runs would write into the directory.
    let has_ended = || presence::alive(&files.standby()).map(|hosts| hosts.is_empty().then_some(()));
    request::wait_within(&files.standby(), CHECK_EVERY, SUPERVISOR_WITHIN, has_ended)?;
    disk::optional(disk.remove_tree(&files.dir())).map(drop)
}

fn plan_move(status: &Status, from: Option<&str>, to: Option<&str>) -> Result<Move, String> {
    let running = || status.instances.iter().map(|instance| &instance.host);
    let known: Vec<&String> = running().chain(&status.standby).chain(status.failed.keys()).collect();
    let agent_of = |name: Option<&str>| {
        let found = name.map(|name| find_host(name, known.iter().copied())).transpose();
        found.map(Option::flatten).map_err(|error| error.to_string())
    };
    let (from, to) = (agent_of(from)?.or(from), agent_of(to)?.or(to));
    let runs_on = |host: &str| running().any(|own| own == host);
    let from = match (from, &status.instances[..]) {
        (_, []) => return Err("it does not run".into()),
        (Some(from), _) if !runs_on(from) => return Err(format!("it does not run on {from}")),
        (Some(from), _) => from,
        (None, [only]) => &only.host,
        (None, _) => return Err("it has several instances, so name one with --from HOST".into()),
    };
    let to = to.or(status.standby.first().map(String::as_str)).ok_or("no other host is standing by")?;
    if status.standby.iter().any(|host| host == to) {
        return Ok(Move { from: from.to_owned(), to: to.to_owned() });
    }
    Err(match status.failed.get(to) {
        Some(reason) => format!("it has failed on {to} ({reason}); `brickyard service start` clears that"),
        None if runs_on(to) => format!("it runs on {to} already"),
        None if status.spec.as_ref().is_some_and(|spec| spec.may_run_on(to)) => {
            format!("no agent runs on {to}")
        }
        None => format!("{to} is not among its hosts"),
    })
}

/// Moves the instance on `from` to `to`. Without `from` it moves the only instance, and without `to` to any standby.
///
/// # Errors
/// The move is not possible, or the service does not come up on `to`. Another host takes it in the last case.
pub fn relocate(root: &Path, name: &str, from: Option<&str>, to: Option<&str>) -> Result<Status> {
    let files = open(root, name)?;
    let before = status::read(&files)?;
    let stop_timeout = valid(&before)?.stop_timeout;
    let planned = match files.orders()?.moving {
        Some(other) => Err(format!("it is being moved to {}", other.to)),
        None => plan_move(&before, from, to),
    };
    let order = planned.map_err(|cause| Error::Config(format!("cannot move the service {name}: {cause}")))?;
    create(&files.move_order(&order))?;
    wait(&files, &format!("is not up on {}", order.to), |status, waited| {
        match (
            status.instances.iter().find(|instance| instance.host == order.to),
            status.failed.get(&order.to),
        ) {
            (_, Some(reason)) => Some(Err(reason.clone())),
            (Some(instance), _) => (instance.state == State::Up).then_some(Ok(())),
            (None, _) => {
                (waited > stop_timeout + MOVE_WITHIN).then(|| Err("that host has not taken it".into()))
            }
        }
    })
}
