//! The cluster as the commands see it.
//!
//! A view includes the user's own submissions and commands that the master has not taken yet. So the effect of a
//! command shows in the next one, with or without a master.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::{Failure, local_time, warn};
use crate::clock::now_ms;
use crate::config::resources::IMAGE;
use crate::config::settings::{InForce, Member, Settings};
use crate::config::{SUBMISSION_MAX, plain_name};
use crate::error::Error;
use crate::image::Image;
use crate::layout::Layout;
use crate::plan::admission::{self, Rejection};
use crate::plan::planner::{self, Groups, Host, World};
use crate::plan::{Actor, Command, Job, JobId, NewJob, Queue, Refusal};
use crate::store::message::{COMMAND_PREFIX, HOST, HostStatus, JOB_PREFIX};
use crate::store::submission::{self, Spec};
use crate::store::{disk, inbox, recover, sealed};
use crate::users::{self, Person};
use crate::vm::state::Machines;

pub(crate) type Hosts = BTreeMap<String, Host>;

/// The settings in force, with a warning if the files have a mistake.
pub(super) fn settings(layout: &Layout) -> Result<Settings, Failure> {
    let in_force = InForce::load(layout)?;
    in_force
        .mistake
        .iter()
        .for_each(|mistake| warn(&format!("the previous settings stay in force: {mistake}")));
    Ok(in_force.settings)
}

/// The hosts that have had an agent or that the settings name.
pub(super) fn host_names(layout: &Layout, settings: &Settings) -> Result<BTreeSet<String>, Failure> {
    let mut names: BTreeSet<String> =
        disk::optional(disk::names(&layout.status()))?.into_iter().flatten().collect();
    let listed = settings.host_groups.values().chain(&settings.queue_hosts).flat_map(|set| &set.names);
    names.extend(settings.hosts.keys().chain(listed).cloned());
    names.retain(|name| plain_name(name));
    Ok(names)
}

/// Whether the cluster takes a job of `owner`.
pub(super) fn admit(
    layout: &Layout,
    settings: &Settings,
    new: &NewJob,
    owner: &Person,
) -> Result<Result<(), Rejection>, Failure> {
    if let Some(Err(error)) = new.request.image().map(|name| Image::find(layout.root(), name)) {
        return Ok(Err(Rejection { text: format!("job rejected: {error}"), subject: IMAGE.into() }));
    }
    let groups = if settings.access_lists.is_empty() { Vec::new() } else { users::groups_of(owner)? };
    let hosts =
        if admission::names_hosts(&new.request) { host_names(layout, settings)? } else { BTreeSet::new() };
    Ok(admission::admit(
        settings,
        new,
        Member { name: &owner.name, groups: Some(&groups) },
        &Vec::from_iter(hosts),
    ))
}

/// `None` for a file that is another user's, has just been taken, or is the master's to refuse.
fn if_readable<T>(read: crate::Result<T>) -> crate::Result<Option<T>> {
    match read {
        Err(Error::Format { .. } | Error::Newer { .. }) => Ok(None),
        Err(error) if error.is_denied() => Ok(None),
        other => disk::optional(other),
    }
}

#[derive(Debug)]
pub(crate) struct View {
    pub layout: Layout,
    pub settings: Settings,
    pub queue: Queue,
    /// The jobs that no master has accepted yet.
    pub incoming: BTreeSet<JobId>,
    /// What the VMs take. It is read with the hosts.
    pub vms: OnceCell<Vec<planner::Tenant>>,
}

impl View {
    pub fn load(layout: Layout) -> Result<View, Failure> {
        let settings = settings(&layout)?;
        View::with(layout, settings)
    }

    pub fn with(layout: Layout, settings: Settings) -> Result<View, Failure> {
        // Incoming first: what the master takes between the two looks is then seen in one of them.
        let (mut jobs, mut commands) = (Vec::new(), Vec::new());
        for name in disk::names(&layout.incoming())? {
            let path = layout.incoming().join(&name);
            if name.starts_with(JOB_PREFIX) {
                let found = disk::read_bounded(&path, SUBMISSION_MAX);
                jobs.extend(if_readable(found.and_then(|found| submission::describe(&found, &path)))?);
            } else if name.starts_with(COMMAND_PREFIX) {
                commands.extend(if_readable(inbox::read(&path))?);
            }
        }
        let mut view = View {
            queue: recover::view(&layout)?.queue,
            layout,
            settings,
            incoming: BTreeSet::new(),
            vms: OnceCell::new(),
        };
        for new in jobs {
            if let Some(record) = view.queue.submit(new.clone()) {
                view.incoming.insert(new.id);
                view.queue.apply(&record).map_err(|contradiction| Failure::new(contradiction.0))?;
            }
        }
        for (uid, commands) in commands {
            let actor = view.actor(uid)?;
            // One that is refused, or that the master has carried out meanwhile, changes nothing.
            commands.iter().for_each(|command| _ = view.foresee(command, &actor));
        }
        Ok(view)
    }

    pub fn actor(&self, uid: u32) -> Result<Actor, Failure> {
        Ok(Actor::new(uid, users::label(uid), &self.settings, self.layout.administrator()?))
    }

    /// Does to this view what the master will do.
    pub fn foresee(&mut self, command: &Command, actor: &Actor) -> Result<(), Refusal> {
        let record = self.queue.decide(command, actor, &self.settings, now_ms())?;
        self.queue.apply(&record).map(drop).map_err(|contradiction| Refusal::Invalid(contradiction.0))
    }

    /// A job's submission with the changes of `qalter`, and its script. `None` if this user may not read it.
    pub fn submission(&self, new: &NewJob) -> Result<Option<(Spec, Vec<u8>)>, Failure> {
        // In the order in which the file moves.
        for path in [
            self.layout.incoming().join(format!("{JOB_PREFIX}{}", new.id)),
            self.layout.spool().join(new.id.to_string()),
        ] {
            let found = if_readable(disk::read_bounded(&path, SUBMISSION_MAX))?;
            if let Some(found) = found.filter(|found| submission::digest(&found.bytes) == new.digest) {
                let (mut spec, script) = submission::decode(&found.bytes, &path)?;
                spec.take_over(new);
                return Ok(Some((spec, script)));
            }
        }
        Ok(None)
    }

    /// The last status of each host. A host that has never had an agent has an empty one.
    pub fn statuses(&self) -> Result<BTreeMap<String, HostStatus>, Failure> {
        let vms = Machines::read(&self.layout)?.tenants();
        self.vms.get_or_init(|| vms);
        let read = |name: String| {
            let status = if_readable(sealed::read_json(HOST, &self.layout.status().join(&name)))?;
            Ok((name, status.flatten().unwrap_or_default()))
        };
        host_names(&self.layout, &self.settings)?.into_iter().map(read).collect()
    }

    pub fn hosts_from(&self, statuses: &BTreeMap<String, HostStatus>) -> Hosts {
        statuses
            .iter()
            .map(|(name, status)| (name.clone(), status.for_planner(!self.queue.down.contains(name))))
            .collect()
    }

    pub fn hosts(&self) -> Result<Hosts, Failure> {
        Ok(self.hosts_from(&self.statuses()?))
    }

    /// A user whom the database does not know is left out, as by the master.
    pub fn groups_of(&self, uids: impl IntoIterator<Item = u32>) -> Groups {
        let look_up = |uid| Some((uid, users::groups_of(&users::by_uid(uid).ok()??).ok()?));
        uids.into_iter().filter(|_| !self.settings.access_lists.is_empty()).filter_map(look_up).collect()
    }

    pub fn world<'a>(&'a self, hosts: &'a Hosts, groups: &'a Groups) -> World<'a> {
        let vms = self.vms.get().map_or(&[][..], Vec::as_slice);
        World { queue: &self.queue, settings: &self.settings, hosts, vms, groups, now_ms: now_ms() }
    }

    pub fn why_waiting(&self, job: &Job) -> Result<Vec<String>, Failure> {
        let (hosts, groups) = (self.hosts()?, self.groups_of(self.queue.counts().keys().copied()));
        Ok(planner::explain(self.world(&hosts, &groups), job, local_time::short))
    }
}
