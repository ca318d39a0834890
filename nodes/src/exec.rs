//! Requests to the daemons of many machines at once, through the filesystem.
//!
//! ```text
//! commands/ID/request        the action and the hosts; the sender locks it while it waits
//! commands/ID/HOST.claim     created exclusively: by the daemon to begin, or by the sender to cancel
//! commands/ID/HOST.answer    how it ended
//! ```
//!
//! 1. A host does an action at most once.
//! 2. A host that is reported as not answering never does it, and neither does one that finds it after the sender
//!    has gone.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use files::disk::Disk;
use files::watch::POLL;
use serde::{Deserialize, Serialize};

use crate::Site;
pub use crate::program::Outcome;
use crate::records::{self, UNFINISHED, Version};

const REQUEST: &str = "request";
const ANSWER: &str = ".answer";
/// How long a daemon may take to begin, and to answer after its action's own limit.
const GRACE: Duration = Duration::from_secs(10);
/// The failure of a host that has not begun.
pub const NO_ANSWER: &str = "did not answer";
/// The limit for stopping a machine's master and agent.
pub(crate) const STOP_LIMIT: Duration = Duration::from_secs(240);

/// What a daemon is asked to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Run a program as root.
    Run {
        /// The program and its arguments.
        command: Vec<String>,
        /// It is killed after this time.
        limit: Duration,
    },
    /// Stop the master and the agent.
    StopScheduler,
    /// Answer, and reboot when the sender has all answers.
    Reboot,
    /// Answer, and power off when the sender has all answers.
    PowerOff {
        /// Wait also until nothing listens at these addresses.
        after: Vec<SocketAddr>,
    },
}

impl Action {
    fn limit(&self) -> Duration {
        match self {
            Action::Run { limit, .. } => *limit,
            Action::StopScheduler => STOP_LIMIT,
            Action::Reboot | Action::PowerOff { .. } => Duration::ZERO,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    version: Version,
    hosts: Vec<String>,
    action: Action,
}

/// The directory of one request.
#[derive(Debug)]
pub(crate) struct Exchange(pub PathBuf);

impl Exchange {
    /// Publishes a request. It is valid until the returned file is closed.
    fn begin(site: &Site, request: &Request) -> Result<(Exchange, File)> {
        let staging =
            tempfile::Builder::new().prefix(UNFINISHED).rand_bytes(16).tempdir_in(site.commands())?;
        std::fs::write(staging.path().join(REQUEST), serde_json::to_vec(request)?)?;
        let lock = records::lock(&staging.path().join(REQUEST))?;
        let name = staging.path().file_name().unwrap_or_default().to_string_lossy().replace(UNFINISHED, "");
        let exchange = Exchange(site.commands().join(name));
        std::fs::rename(staging.keep(), &exchange.0)?;
        Ok((exchange, lock))
    }

    pub fn has_sender(&self) -> Result<bool> {
        records::is_locked(&self.0.join(REQUEST))
    }

    fn claim(&self, host: &str) -> Result<bool> {
        match File::create_new(self.0.join(format!("{host}.claim"))) {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("cannot write in {}", self.0.display())),
        }
    }

    /// The action, if this host is to do it now.
    pub fn take(&self, host: &str) -> Result<Option<Action>> {
        let Some(bytes) = records::read(&self.0.join(REQUEST))? else { return Ok(None) };
        let request: Request = serde_json::from_slice(&bytes)?;
        let is_mine =
            request.hosts.iter().any(|name| name == host) && self.has_sender()? && self.claim(host)?;
        Ok(is_mine.then_some(request.action))
    }

    /// An answer is of no use after a crash, so it is not synced.
    pub fn answer(&self, host: &str, outcome: &Outcome) -> Result<()> {
        let (name, bytes) = (format!("{host}{ANSWER}"), serde_json::to_vec(outcome)?);
        Ok(Disk::default().publish_unsynced(&self.0, &name, &bytes, 0o666)?)
    }

    fn collect(&self, outcomes: &mut BTreeMap<String, Outcome>) -> Result<()> {
        for name in records::names(&self.0)? {
            if let Some(host) = name.strip_suffix(ANSWER).filter(|host| !outcomes.contains_key(*host)) {
                let bytes = records::read(&self.0.join(&name))?.unwrap_or_default();
                let outcome = serde_json::from_slice(&bytes)
                    .unwrap_or_else(|_| Outcome::failed("its answer is damaged"));
                outcomes.insert(host.to_owned(), outcome);
            }
        }
        Ok(())
    }

    fn remove(&self) -> Result<()> {
        match std::fs::remove_dir_all(&self.0) {
            // A late daemon or another sender is at work in it. The next sender removes the rest.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
                Ok(())
            }
            other => other.with_context(|| format!("cannot remove {}", self.0.display())),
        }
    }
}

/// Removes the requests of senders that were interrupted.
fn sweep(commands: &Path) -> Result<()> {
    for exchange in records::names(commands)?.iter().map(|name| Exchange(commands.join(name))) {
        if !exchange.has_sender()? {
            exchange.remove()?;
        }
    }
    Ok(())
}

/// Asks some hosts to do an action, and waits for the outcome on each.
///
/// # Errors
/// The filesystem fails.
pub fn send(site: &Site, hosts: &[&str], action: Action) -> Result<BTreeMap<String, Outcome>> {
    sweep(&site.commands())?;
    let limit = action.limit().saturating_add(2 * GRACE);
    let request =
        Request { version: Version, hosts: hosts.iter().map(|host| (*host).to_owned()).collect(), action };
    let (exchange, _lock) = Exchange::begin(site, &request).context("cannot write the request")?;
    let (mut outcomes, mut checked) = (BTreeMap::new(), None::<Instant>);
    files::request::wait(&exchange.0, POLL, |elapsed| -> Result<_> {
        exchange.collect(&mut outcomes)?;
        if checked.is_none_or(|at| at.elapsed() >= POLL) {
            let open: Vec<_> = hosts.iter().filter(|host| !outcomes.contains_key(**host)).collect();
            for host in open {
                let is_running = crate::presence::is_running(site, host)?;
                if (!is_running || elapsed > GRACE) && exchange.claim(host)? {
                    outcomes.insert((*host).to_owned(), Outcome::failed(NO_ANSWER));
                } else if elapsed > limit || (!is_running && elapsed > GRACE) {
                    outcomes.insert((*host).to_owned(), Outcome::failed("began, but did not answer"));
                }
            }
            checked = Some(Instant::now());
        }
        Ok(hosts.iter().all(|host| outcomes.contains_key(*host)).then_some(()))
    })?;
    exchange.remove().map(|()| outcomes)
}

/// Like [`send`], for an action that has to succeed everywhere.
pub(crate) fn demand(site: &Site, hosts: &[&str], action: Action) -> Result<()> {
    send(site, hosts, action)?
        .iter()
        .try_for_each(|(host, outcome)| outcome.check().with_context(|| host.clone()))
}

/// The hosts of each outcome, successes first.
#[must_use]
pub fn group(outcomes: BTreeMap<String, Outcome>) -> Vec<(Vec<String>, Outcome)> {
    let mut hosts: BTreeMap<Outcome, Vec<String>> = BTreeMap::new();
    outcomes.into_iter().for_each(|(host, outcome)| hosts.entry(outcome).or_default().push(host));
    let mut groups: Vec<_> = hosts.into_iter().map(|(outcome, hosts)| (hosts, outcome)).collect();
    groups.sort_by(|a, b| (a.1.failure.is_some(), &a.0).cmp(&(b.1.failure.is_some(), &b.0)));
    groups
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::site::tests::site;

    #[test]
    fn a_request_is_taken_once_and_only_while_its_sender_waits() {
        let (_dir, site) = site();
        let request =
            Request { version: Version, hosts: vec!["a".into(), "b".into()], action: Action::Reboot };
        let (exchange, lock) = Exchange::begin(&site, &request).unwrap();
        assert_eq!(
            ["a", "a", "c"].map(|host| exchange.take(host).unwrap()),
            [Some(Action::Reboot), None, None]
        );
        // A process that another test forks would keep the lock of a file that is only closed.
        lock.unlock().unwrap();
        assert_eq!(exchange.take("b").unwrap(), None);
        let outcomes = send(&site, &["b"], Action::Reboot).unwrap();
        assert_eq!(outcomes["b"], Outcome::failed(NO_ANSWER));
        assert_eq!(records::names(&site.commands()).unwrap(), [""; 0]);
    }
}
