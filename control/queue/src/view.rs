//! The cluster as the commands see it.
//!
//! A view includes the user's own submissions and commands that the master has not taken yet. So the effect of a
//! command shows in the next one, with or without a master.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::clock::now_ms;
use files::drop_box::Request;
use files::layout::Layout;
use files::names::HostNames;
use files::sealed::MESSAGE_MAX;
use files::{At, Error, Result, disk, users};
use plan::accounting::deletion_line;
use plan::config::settings::Settings;
use plan::ids::plain_number;
use plan::planner::{self, Groups, Host, World};
use plan::{Actor, Command, Job, JobId, NewJob, Queue, Record, Refusal};

use crate::limits::SUBMISSION_MAX;
use crate::message::{COMMAND_PREFIX, HostStatus};
use crate::paths::QueuePaths;
use crate::submission::{self, Keys, Spec};
use crate::{altered, inbox, local_time, recover, tenants};

/// The hosts as the planner sees them, by name.
pub type Hosts = BTreeMap<String, Host>;

/// The hosts that have had an agent or that the settings name. Each has its agent's name, or else its longest.
pub fn host_names(layout: &Layout, settings: &Settings) -> Result<BTreeSet<String>> {
    let mut names = HostNames::of_agents(layout)?;
    let listed = settings.host_groups.values().chain(&settings.queue_hosts).flat_map(|set| &set.names);
    let mut listed: Vec<&String> = settings.hosts.keys().chain(listed).collect();
    listed.sort_by_key(|name| std::cmp::Reverse(name.len()));
    for name in listed {
        if !names.contains(name) {
            names.insert(name.clone());
        }
    }
    Ok(names.iter().cloned().collect())
}

/// `None` for a file that is another user's, has just been taken, or is the master's to refuse.
fn if_readable<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(Error::Format { .. } | Error::Newer { .. }) => Ok(None),
        Err(error) if error.is_denied() => Ok(None),
        other => disk::optional(other),
    }
}

/// Calls `read` if the entry is the caller's and has content. Root gets those of all users.
fn if_own<T>(path: &Path, read: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
    let me = rustix::process::geteuid();
    let read = path.symlink_metadata().at("stat", path).and_then(|entry| {
        let is_own = me.is_root() || entry.uid() == me.as_raw();
        (is_own && entry.size() > 0).then(read).transpose()
    });
    match read {
        Err(error) if error.may_be_users_fault() => Ok(None),
        other => if_readable(other).map(Option::flatten),
    }
}

/// The commands in a file of the caller, with the uid of their sender.
fn read_commands(path: &Path) -> Result<Option<(u32, Vec<Command>)>> {
    if_own(path, || {
        let file = Request::read(path, MESSAGE_MAX)?.file;
        Ok((file.uid, inbox::decode(&file, path)?))
    })
}

/// The caller's job in the claim of a number.
fn read_claim(layout: &Layout, keys: &mut Keys, id: JobId) -> Result<Option<NewJob>> {
    // The master may have accepted it since the queue was read.
    for path in [layout.claim(id), layout.spooled(id)] {
        let read = || {
            let file = disk::read_bounded(&path, SUBMISSION_MAX)?;
            keys.authenticate(layout, &file, &path)?;
            submission::describe(&file, &path)
        };
        if let Some(new) = if_own(&path, read)?.filter(|new| new.id == id) {
            return Ok(Some(new));
        }
    }
    Ok(None)
}

/// The queue and the settings at one moment.
#[derive(Debug)]
pub struct View {
    /// The control directory.
    pub layout: Layout,
    /// The settings in force.
    pub settings: Settings,
    /// The journaled queue, with the readable incoming files applied.
    pub queue: Queue,
    /// The jobs that no master has accepted yet.
    pub incoming: BTreeSet<JobId>,
    /// What the VMs take. It is read with the hosts.
    pub vms: OnceCell<Vec<planner::Tenant>>,
    /// The newest accounting lines that belong to this queue, oldest first. The accounting file may lack them so far.
    pub lines: Vec<String>,
}

impl View {
    /// Reads the queue and the incoming files.
    pub fn with(layout: Layout, settings: Settings) -> Result<View> {
        // Read `incoming` first: a file that the master accepts between the two reads then appears in one of them.
        let mut commands = Vec::new();
        for name in disk::names(&layout.incoming())?.iter().filter(|name| name.starts_with(COMMAND_PREFIX)) {
            commands.extend(read_commands(&layout.incoming().join(name))?);
        }
        let claims = disk::names(&layout.ids())?;
        let recovered = recover::view(&layout)?;
        let mut view = View {
            queue: recovered.queue,
            lines: recovered.ledgers.into_iter().map(|(_, ledger)| ledger.line).collect(),
            layout,
            settings,
            incoming: BTreeSet::new(),
            vms: OnceCell::new(),
        };
        view.queue.hide_ahead(now_ms()).map_err(|contradiction| Error::Refused(contradiction.0))?;
        let mut keys = Keys::default();
        let mut jobs = Vec::new();
        for id in claims.iter().filter_map(|name| plain_number(name)) {
            if !view.queue.accepted.contains(id) {
                jobs.extend(read_claim(&view.layout, &mut keys, JobId(id))?);
            }
        }
        for new in jobs {
            if let Some(record) = view.queue.submit(new.clone()) {
                view.incoming.insert(new.id);
                view.queue.apply(&record).map_err(|contradiction| Error::Refused(contradiction.0))?;
            }
        }
        for (uid, commands) in commands {
            let actor = view.actor(uid)?;
            // One that is refused, or that the master has carried out meanwhile, changes nothing.
            commands.iter().for_each(|command| _ = view.foresee(command, &actor));
        }
        Ok(view)
    }

    /// A user with the rights that the master would grant.
    pub fn actor(&self, uid: u32) -> Result<Actor> {
        Ok(Actor::new(uid, users::label(uid), &self.settings, self.layout.administrator()?))
    }

    /// Does to this view what the master will do.
    pub fn foresee(&mut self, command: &Command, actor: &Actor) -> Result<(), Refusal> {
        let record = self.queue.decide(command, actor, &self.settings, now_ms())?;
        if let Record::Deleted { job, tasks, force, at_ms, uid, .. } = &record
            && let Some(job) = self.queue.jobs.get(job)
        {
            self.lines.extend(deletion_line(&self.settings, job, (tasks.as_ref(), *force), *uid, *at_ms));
        }
        self.queue.apply(&record).map(drop).map_err(|contradiction| Refusal::Invalid(contradiction.0))
    }

    /// A job's submission with the changes of `qalter`, and its script. `None` if this user may not read it.
    pub fn submission(&self, new: &NewJob) -> Result<Option<(Spec, Vec<u8>)>> {
        let found = if_readable(submission::find(&self.layout, new.id, &new.digest))?.flatten();
        let Some(found) = found else { return Ok(None) };
        let (mut spec, script) = submission::decode(&found.bytes, &self.layout.spooled(new.id))?;
        let mut new = new.clone();
        let loaded = new.overrides.as_mut().map(|overrides| altered::load(&self.layout, new.id, overrides));
        let is_whole = if_readable(loaded.transpose())?.is_some();
        spec.take_over(&new);
        Ok(is_whole.then_some((spec, script)))
    }

    /// The last status of each host. A host that has never had an agent has an empty one.
    pub fn statuses(&self) -> Result<BTreeMap<String, HostStatus>> {
        let vms = tenants::read(&self.layout)?;
        self.vms.get_or_init(|| vms);
        let read = |name: String| {
            let status = if_readable(crate::heartbeat::read(&self.layout, &name))?;
            Ok((name, status.flatten().unwrap_or_default()))
        };
        host_names(&self.layout, &self.settings)?.into_iter().map(read).collect()
    }

    /// Converts the result of [`View::statuses`] for the planner.
    pub fn hosts_from(&self, statuses: &BTreeMap<String, HostStatus>) -> Hosts {
        statuses
            .iter()
            .map(|(name, status)| (name.clone(), status.for_planner(!self.queue.down.contains(name))))
            .collect()
    }

    /// Reads the hosts for the planner.
    pub fn hosts(&self) -> Result<Hosts> {
        Ok(self.hosts_from(&self.statuses()?))
    }

    /// A user whom the database does not know is left out, as by the master.
    pub fn groups_of(&self, uids: impl IntoIterator<Item = u32>) -> Groups {
        let look_up = |uid| Some((uid, users::groups_of(&users::by_uid(uid).ok()??).ok()?));
        uids.into_iter().filter(|_| self.settings.needs_groups()).filter_map(look_up).collect()
    }

    /// The planner's input at the present time.
    pub fn world<'a>(&'a self, hosts: &'a Hosts, groups: &'a Groups) -> World<'a> {
        let vms = self.vms.get().map_or(&[][..], Vec::as_slice);
        World { queue: &self.queue, settings: &self.settings, hosts, vms, groups, now_ms: now_ms() }
    }

    /// The reasons why a job waits, one a line.
    pub fn why_waiting(&self, job: &Job) -> Result<Vec<String>> {
        let (hosts, groups) = (self.hosts()?, self.groups_of(self.queue.counts().keys().copied()));
        Ok(planner::explain(self.world(&hosts, &groups), job, local_time::short))
    }
}

/// What is known of a host's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostState {
    /// It sends heartbeats.
    Up,
    /// It has been silent for `host_timeout`.
    Down,
    /// It has ended in good order, less than `host_timeout` ago.
    Stopped,
    /// The settings name the host, and no agent has run there.
    Absent,
}

impl HostState {
    /// The state of the host `name`, whose last status is `status`.
    #[must_use]
    pub fn of(name: &str, status: &HostStatus, queue: &Queue) -> HostState {
        match status.accepting {
            _ if status.arch.is_empty() => HostState::Absent,
            _ if queue.down.contains(name) => HostState::Down,
            true => HostState::Up,
            false => HostState::Stopped,
        }
    }
}
