//! The scheduler's configuration files as one checked whole.
//!
//! 1. Every name that one object gives for another exists. `mistakes_are_named_with_their_file`
//! 2. While the files have a mistake, the last version that a master accepted stays in force, for masters and commands
//!    alike. `the_accepted_version_stays_in_force_during_a_mistake`

mod current;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use files::names::{HostNames, plain_name};
use files::pattern::{self, WILDCARDS};
use files::{Result, text_file};

use super::SLOTS_MAX;
use super::hosts::{self, ALL_HOSTS, HostConfig, HostSet, HostsFile};
use super::login_shells;
use super::machines::{self, MachinesConfig};
use super::maintenance::Window;
use super::policy::{self, Policy};
use super::qos::{self, Qos};
use super::queues::{self, Checkpoint, ParallelEnvironment, QueueConfig, QueuesFile};
use super::quota_sets::QuotaSet;
use super::reservations::Booking;
use super::resources::{self, Kind, Relation, Resource, Value, is_feature_name};
use super::users::{self, Project, UserConfig, UsersFile};

pub use stored::{InForce, create, read_texts, read_texts_to_change};

/// The files, each with its text in a new cluster.
pub(crate) const STOCK: [(&str, &str); 5] = [
    (queues::FILE, include_str!("../stock/queues.toml")),
    (hosts::FILE, include_str!("../stock/hosts.toml")),
    (users::FILE, include_str!("../stock/users.toml")),
    (policy::FILE, include_str!("../stock/scheduler.toml")),
    (machines::FILE, include_str!("../stock/machines.toml")),
];

/// The text of each file by its name. A missing file counts as empty.
pub type Texts = BTreeMap<String, String>;

/// A user as the access lists see one.
#[derive(Debug, Clone, Copy)]
pub struct Member<'a> {
    /// The login name.
    pub name: &'a str,
    /// `None` while the user database does not know the user.
    pub groups: Option<&'a [String]>,
}

impl Member<'_> {
    /// Whether an entry is the user's name, or one of the user's Unix groups with `@`.
    pub fn is_meant_by(&self, entry: &str) -> bool {
        match entry.strip_prefix('@') {
            Some(group) => self.groups.into_iter().flatten().any(|own| own == group),
            None => entry == self.name,
        }
    }
}

/// The settings.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// In the order of the file. There is at least one.
    pub queues: Vec<QueueConfig>,
    /// By name.
    pub parallel_environments: BTreeMap<String, ParallelEnvironment>,
    /// The checkpointing environments, by name.
    pub checkpoints: BTreeMap<String, Checkpoint>,
    /// The entries of hosts, by the names in the file. [`Settings::host`] finds the one for an agent.
    pub hosts: BTreeMap<String, HostConfig>,
    /// The keys of `hosts`.
    host_entries: HostNames,
    /// By their names with the `@`.
    pub host_groups: BTreeMap<String, HostSet>,
    /// The administrator's resources, by name.
    pub resources: BTreeMap<String, Resource>,
    /// The users who may control all jobs and queues.
    pub operators: Vec<String>,
    /// The users who have an entry, by name.
    pub users: BTreeMap<String, UserConfig>,
    /// The entries of each list: users, and Unix groups with `@`.
    pub access_lists: BTreeMap<String, Vec<String>>,
    /// By name.
    pub projects: BTreeMap<String, Project>,
    /// The qualities of service by name, with `normal`.
    pub qos: BTreeMap<String, Qos>,
    /// The reservations, also those that are over. Where two overlap, the earlier one in this list wins.
    pub reservations: Vec<Booking>,
    /// `scheduler.toml`.
    pub policy: Policy,
    /// The file names of the shells that start a job as a login shell.
    pub login_shells: Vec<String>,
    /// `machines.toml`.
    pub machines: MachinesConfig,
    /// The enabled resource quota sets.
    pub quota_sets: Vec<QuotaSet>,
    /// The maintenance windows, by their starts.
    pub maintenance: Vec<Window>,
    /// For each queue: its hosts.
    pub queue_hosts: Vec<HostSet>,
    /// For each queue: the queues that yield to it, directly or through others.
    pub below: Vec<BTreeSet<usize>>,
}

/// Indexes objects by name, and refuses bad and repeated names.
fn by_name<T>(kind: &str, objects: Vec<T>, name: fn(&T) -> &str) -> Result<BTreeMap<String, T>, String> {
    let mut map = BTreeMap::new();
    for object in objects {
        let name = name(&object).to_owned();
        if name.is_empty() {
            return Err(format!("a {kind} has no name"));
        }
        // Directory services put `@` and `\` into user names.
        let is_valid = if kind == "resource" { is_feature_name(&name) } else { plain_name(&name) };
        if !is_valid && kind != "user" {
            return Err(format!(
                "{kind} name {name:?} may only have up to 64 letters, digits, \".\", \"_\" and \"-\""
            ));
        }
        if map.insert(name.clone(), object).is_some() {
            return Err(format!("the {kind} {name} is defined twice"));
        }
    }
    Ok(map)
}

fn check_known<T>(kind: &str, names: &[String], known: &BTreeMap<String, T>) -> Result<(), String> {
    match names.iter().find(|name| !name.contains(WILDCARDS) && !known.contains_key(*name)) {
        Some(name) => Err(format!("there is no {kind} {name:?}")),
        None => Ok(()),
    }
}

impl Settings {
    /// Parses and checks the files. `dir` is for messages.
    pub fn parse(texts: &Texts, dir: &Path) -> Result<Settings> {
        let text = |name: &str| texts.get(name).map_or("", String::as_str);
        let within =
            |name: &'static str| move |reason: String| text_file::refuse(&dir.join(name), None, &reason);
        let policy: Policy = text_file::parse(text(policy::FILE), &dir.join(policy::FILE))?;
        policy.check().map_err(within(policy::FILE))?;
        let (shells, file) = match &policy.login_shells {
            Some(shells) => (Some(shells.clone()), policy::FILE),
            None => (login_shells::of_old_file(text(login_shells::OLD_FILE), dir)?, login_shells::OLD_FILE),
        };
        let login_shells = shells.unwrap_or_else(|| login_shells::DEFAULT.map(str::to_owned).into());
        login_shells::check(&login_shells).map_err(within(file))?;
        let mut settings = Settings { policy, login_shells, ..Settings::default() };
        let users = text_file::parse(text(users::FILE), &dir.join(users::FILE))?;
        settings.add_users(users).map_err(within(users::FILE))?;
        let hosts = text_file::parse(text(hosts::FILE), &dir.join(hosts::FILE))?;
        let groups = settings.add_hosts(hosts).map_err(within(hosts::FILE))?;
        let queues = text_file::parse(text(queues::FILE), &dir.join(queues::FILE))?;
        settings.add_queues(queues, &groups).map_err(within(queues::FILE))?;
        let machines = text_file::parse(text(machines::FILE), &dir.join(machines::FILE))?;
        settings.add_machines(machines).map_err(within(machines::FILE))?;
        settings.check_qos_names(&settings.policy.default_qos, &[]).map_err(within(policy::FILE))?;
        settings.add_quota_sets().map_err(within(policy::FILE))?;
        Ok(settings)
    }

    /// The name that Slurm's commands show and accept.
    pub fn cluster_name(&self) -> &str {
        &self.policy.cluster_name
    }

    /// The QOS that every cluster has.
    pub fn normal_qos(&self) -> &Qos {
        self.qos.get(qos::NORMAL).unwrap_or(&qos::PLAIN)
    }

    fn add_qos(&mut self, entries: Vec<Qos>) -> Result<(), String> {
        self.qos = by_name("QOS", entries, |qos| &qos.name)?;
        self.qos.entry(qos::NORMAL.into()).or_insert_with(|| qos::PLAIN.clone());
        for (name, qos) in &self.qos {
            self.check_access([&qos.user_lists, &[], &qos.projects, &[]])
                .map_err(|why| format!("QOS {name}: {why}"))?;
        }
        qos::check_preemption(&self.qos)
    }

    fn check_qos_names(&self, default: &Option<String>, list: &[String]) -> Result<(), String> {
        if let Some(name) = default.iter().chain(list).find(|name| !self.qos.contains_key(*name)) {
            return Err(format!("there is no QOS {name:?}"));
        }
        match default {
            Some(name) if !list.is_empty() && !list.contains(name) => {
                Err(format!("its list of QOS lacks its default, {name}"))
            }
            _ => Ok(()),
        }
    }

    fn check_booking(&self, booking: &Booking, groups: &BTreeMap<String, Vec<String>>) -> Result<(), String> {
        if booking.end.ms <= booking.start.ms {
            return Err("its end is not after its start".into());
        }
        if booking.hosts.is_empty() {
            return Err("it has no hosts".into());
        }
        HostSet::resolve(&booking.hosts, groups)?;
        check_known("project", &booking.projects, &self.projects)
    }

    fn add_quota_sets(&mut self) -> Result<(), String> {
        let entries = by_name("quota set", self.policy.quota_set.clone(), |set| &set.name)?;
        let sets = entries.values().filter_map(|entry| entry.resolve(self).transpose());
        self.quota_sets = sets.collect::<Result<_, _>>()?;
        Ok(())
    }

    fn add_machines(&mut self, mut file: MachinesConfig) -> Result<(), String> {
        super::networks::complete(&mut file.networks)?;
        for network in &file.networks {
            self.check_lists(&network.user_lists, &[])
                .map_err(|why| format!("network {}: {why}", network.name))?;
        }
        let is_queue = |entry: &&String| {
            let queues = entry.split_once('@').map_or(entry.as_str(), |(queues, _)| queues);
            queues.is_empty() || self.queues.iter().any(|queue| pattern::meets(queues, &queue.name))
        };
        if let Some(entry) = file.queues.iter().find(|entry| !is_queue(entry)) {
            return Err(format!("there is no queue {entry:?}"));
        }
        file.elastic.iter_mut().try_for_each(|elastic| elastic.resolve(&self.host_groups))?;
        for elastic in by_name("elastic queue", file.elastic.clone(), |elastic| &elastic.name)?.values() {
            let check = || match &elastic.network {
                _ if !self.queues.iter().any(|queue| queue.name == elastic.queue) => {
                    Err(format!("there is no queue {:?}", elastic.queue))
                }
                Some(name) if file.network(name).is_none() => Err(format!("there is no network {name:?}")),
                _ => elastic.check(),
            };
            check().map_err(|why| format!("elastic queue {}: {why}", elastic.name))?;
        }
        self.machines = file;
        Ok(())
    }

    /// The entry of a host. A host without a domain gets none of several entries that differ only in their domains.
    pub fn host(&self, name: &str) -> Option<&HostConfig> {
        self.hosts.get(self.host_entries.find(name).ok()??)
    }

    /// Whether a queue runs on a host. A node of an elastic queue belongs to that queue alone.
    pub(crate) fn is_queue_on(&self, queue: usize, host: &str) -> bool {
        match self.machines.elastic_of(host) {
            Some(elastic) => elastic.queue == self.queues[queue].name,
            None => self.queue_hosts[queue].contains(host),
        }
    }

    fn add_users(&mut self, file: UsersFile) -> Result<(), String> {
        self.operators = file.operators;
        let lists = by_name("access list", file.access_list, |list| &list.name)?;
        self.access_lists = lists.into_iter().map(|(name, list)| (name, list.entries)).collect();
        self.projects = by_name("project", file.project, |project| &project.name)?;
        self.users = by_name("user", file.user, |user| &user.name)?;
        self.add_qos(file.qos)?;
        self.check_parents()?;
        for (name, project) in &self.projects {
            self.check_lists(&project.user_lists, &project.xuser_lists)
                .and_then(|()| self.check_qos_names(&project.default_qos, &project.qos))
                .map_err(|why| format!("project {name}: {why}"))?;
        }
        self.users.iter().try_for_each(|(name, user)| {
            check_known("project", user.default_project.as_slice(), &self.projects)
                .and_then(|()| self.check_qos_names(&user.default_qos, &user.qos))
                .map_err(|why| format!("user {name}: {why}"))
        })
    }

    fn check_lists(&self, allowed: &[String], denied: &[String]) -> Result<(), String> {
        match allowed.iter().chain(denied).find(|list| !self.access_lists.contains_key(*list)) {
            Some(list) => Err(format!("there is no access list {list:?}")),
            None => Ok(()),
        }
    }

    /// Returns the entries of each host group.
    fn add_hosts(&mut self, file: HostsFile) -> Result<BTreeMap<String, Vec<String>>, String> {
        self.resources = by_name("resource", file.resource, |resource| &resource.name)?;
        let has_gpus = |host: &HostConfig| host.gpus.is_some() || host.resources.contains_key(Resource::GPU);
        // A site's own resource keeps the name, also as a shortcut or in capitals.
        if file.host.iter().any(has_gpus) || self.policy.find_gpus && self.resource(Resource::GPU).is_none() {
            self.resources.entry(Resource::GPU.into()).or_insert_with(Resource::gpu);
        }
        for (name, resource) in &mut self.resources {
            check_resource(resource).map_err(|why| format!("resource {name}: {why}"))?;
        }
        self.check_shortcuts()?;
        let mut hosts = by_name("host", file.host, |host| &host.name)?;
        for (name, host) in &mut hosts {
            self.check_host(host).map_err(|why| format!("host {name}: {why}"))?;
        }
        self.host_entries = hosts.keys().collect();
        self.hosts = hosts;
        let groups = by_name("host group", file.host_group, |group| group.name.trim_start_matches('@'))?;
        let mut groups: BTreeMap<_, _> =
            groups.into_iter().map(|(name, group)| (format!("@{name}"), group.hosts)).collect();
        groups.entry(ALL_HOSTS.into()).or_insert_with(|| vec!["*".into()]);
        for (name, entries) in &groups {
            let set =
                HostSet::resolve(entries, &groups).map_err(|why| format!("host group {name}: {why}"))?;
            self.host_groups.insert(name.clone(), set);
        }
        for window in by_name("maintenance window", file.maintenance, |window| &window.name)?.into_values() {
            let within = |why: String| format!("maintenance window {}: {why}", window.name);
            HostSet::resolve(&window.hosts, &groups).map_err(within)?;
            if window.end.ms <= window.start.ms {
                return Err(within("its end is not after its start".into()));
            }
            self.maintenance.push(window);
        }
        self.maintenance.sort_by_key(|window| window.start.ms);
        Ok(groups)
    }

    fn check_shortcuts(&self) -> Result<(), String> {
        for (name, short) in
            self.resources.values().filter_map(|own| Some((&own.name, own.shortcut.as_ref()?)))
        {
            let others = self.resources.values().filter(|other| other.name != *name);
            let is_taken = others
                .flat_map(|other| other.shortcut.iter().chain([&other.name]))
                .any(|other| other.eq_ignore_ascii_case(short));
            if !plain_name(short) || is_taken || resources::builtin_called(short).is_some() {
                return Err(format!("resource {name}: the shortcut {short:?} is taken, or is not a name"));
            }
        }
        Ok(())
    }

    fn check_access(&self, [allowed, denied, projects, xprojects]: [&[String]; 4]) -> Result<(), String> {
        self.check_lists(allowed, denied)?;
        [projects, xprojects].into_iter().try_for_each(|names| check_known("project", names, &self.projects))
    }

    fn check_host(&self, host: &mut HostConfig) -> Result<(), String> {
        if host.slots.is_some_and(|slots| slots > SLOTS_MAX) {
            return Err(format!("it has more than {SLOTS_MAX} slots"));
        }
        self.check_access(host.access())?;
        host.count_gpus()?;
        normalize("memory", Kind::Memory, &mut host.memory)?;
        if host.memory.as_ref().and_then(Value::amount).is_some_and(|bytes| bytes < 1 << 20) {
            return Err("memory is less than 1M: write it with its unit, such as \"64G\"".into());
        }
        host.resources =
            self.values(&host.resources, "only one that a [[resource]] defines can", |name| {
                self.resources.contains_key(name)
            })?;
        Ok(())
    }

    /// Brings names and values into the form that requests have.
    fn values(
        &self,
        given: &BTreeMap<String, Value>,
        advice: &str,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<BTreeMap<String, Value>, String> {
        let normal = |(name, value): (&String, &Value)| match self.resource(name) {
            Some((known, _)) if is_allowed(known) => self.parse_request(name, &value.to_string()),
            _ => Err(format!("the resource {name:?} cannot be set here: {advice}")),
        };
        given.iter().map(normal).collect()
    }

    fn add_queues(&mut self, file: QueuesFile, groups: &BTreeMap<String, Vec<String>>) -> Result<(), String> {
        if file.queue.is_empty() {
            return Err("there is no [[queue]]".into());
        }
        by_name("queue", file.queue.clone(), |queue| &queue.name)?;
        self.checkpoints = by_name("checkpoint", file.checkpoint, |checkpoint| &checkpoint.name)?;
        self.parallel_environments =
            by_name("parallel environment", file.parallel_environment, |pe| &pe.name)?;
        for pe in ParallelEnvironment::builtins() {
            self.parallel_environments.entry(pe.name.clone()).or_insert(pe);
        }
        for (name, pe) in &self.parallel_environments {
            self.check_lists(&pe.user_lists, &pe.xuser_lists)
                .map_err(|why| format!("parallel environment {name}: {why}"))?;
        }
        for mut queue in file.queue {
            let hosts =
                self.check_queue(&mut queue, groups).map_err(|why| format!("queue {}: {why}", queue.name))?;
            self.queue_hosts.push(hosts);
            self.queues.push(queue);
        }
        for booking in by_name("reservation", file.reservation, |booking| &booking.name)?.into_values() {
            self.check_booking(&booking, groups)
                .map_err(|why| format!("reservation {}: {why}", booking.name))?;
            self.reservations.push(booking);
        }
        self.reservations.sort_by_key(|booking| (!booking.maintenance, booking.start.ms));
        self.below = (0..self.queues.len()).map(|queue| self.find_below(queue)).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn check_queue(
        &self,
        queue: &mut QueueConfig,
        groups: &BTreeMap<String, Vec<String>>,
    ) -> Result<HostSet, String> {
        let limits = |given: &BTreeMap<String, Value>| {
            self.values(given, "limits are h_rt, h_vmem and their like", |name| {
                resources::builtin(name).is_some_and(|builtin| builtin.is_limit)
            })
        };
        let values = |given: &BTreeMap<String, Value>| {
            self.values(given, "only memory and what a [[resource]] defines can", |name| {
                self.resources.contains_key(name) || resources::RESERVE_MEMORY.contains(&name)
            })
        };
        (queue.limits, queue.resources) = (limits(&queue.limits)?, values(&queue.resources)?);
        for own in queue.on.values_mut() {
            (own.limits, own.resources) =
                (limits(&own.limits)?, own.resources.as_ref().map(values).transpose()?);
        }
        for form in queue.forms() {
            form.check()?;
            self.check_access(form.access())?;
            check_known("parallel environment", &form.pe_list, &self.parallel_environments)?;
            check_known("checkpoint", &form.ckpt_list, &self.checkpoints)?;
        }
        HostSet::resolve(
            &queue.host_slots.keys().chain(queue.on.keys()).cloned().collect::<Vec<_>>(),
            groups,
        )?;
        HostSet::resolve(&queue.hosts, groups)
    }

    fn find_below(&self, top: usize) -> Result<BTreeSet<usize>, String> {
        let (mut below, mut open) = (BTreeSet::new(), vec![top]);
        while let Some(queue) = open.pop().map(|index| &self.queues[index]) {
            let on_some_hosts = queue.on.values().flat_map(|own| own.subordinates.iter().flatten());
            for subordinate in queue.subordinates.iter().chain(on_some_hosts) {
                let (name, other) = (&queue.name, &subordinate.queue);
                match self.queue_index(other) {
                    None => return Err(format!("queue {name}: there is no queue {other:?}")),
                    Some(index) if index == top => {
                        return Err(format!("queue {other} is its own subordinate"));
                    }
                    Some(index) => open.extend(below.insert(index).then_some(index)),
                }
            }
        }
        Ok(below)
    }

    /// The position of a queue in `queues`.
    pub fn queue_index(&self, name: &str) -> Option<usize> {
        let name = self.queue_name(name);
        self.queues.iter().position(|queue| queue.name == name)
    }

    /// The queue of a run. Journals up to format 2 name none, and mean the only one.
    pub fn queue_name<'a>(&'a self, stored: &'a str) -> &'a str {
        self.queues.first().filter(|_| stored.is_empty()).map_or(stored, |queue| &queue.name)
    }

    /// The proper name and the type of a resource, which may be given by an alias and in any case.
    pub fn resource(&self, name: &str) -> Option<(&str, Kind)> {
        let is_it = |known: &String| known.eq_ignore_ascii_case(name);
        let own = self
            .resources
            .values()
            .find(|resource| is_it(&resource.name) || resource.shortcut.iter().any(is_it));
        own.map(|resource| (resource.name.as_str(), resource.kind))
            .or_else(|| resources::builtin_called(name).map(|builtin| (builtin.name, builtin.kind)))
            .or_else(|| {
                let mut names = [resources::QOS, resources::RESERVATION].into_iter();
                names.find(|known| known.eq_ignore_ascii_case(name)).map(|known| (known, Kind::String))
            })
    }

    /// Reads one entry of `-l`.
    ///
    /// # Errors
    /// The resource is unknown, or the value is not of its type.
    pub fn parse_request(&self, name: &str, text: &str) -> Result<(String, Value), String> {
        let (known, kind) = self.resource(name).ok_or_else(|| format!("unknown resource \"{name}\""))?;
        let value = kind.parse(text).map_err(|form| format!("{name} takes {form}, not {text:?}"))?;
        Ok((known.to_owned(), value))
    }

    /// Writes requests as `-l` takes them.
    pub fn show_requests(&self, requests: &BTreeMap<String, Value>) -> String {
        let show = |(name, value): (&String, &Value)| {
            format!("{name}={}", self.resource(name).map_or(Kind::String, |(_, kind)| kind).show(value))
        };
        requests.iter().map(show).collect::<Vec<_>>().join(",")
    }

    /// Whether access lists let a user in. Any list keeps out a user whom the database does not know.
    pub fn admits(&self, allowed: &[String], denied: &[String], member: Member<'_>) -> bool {
        if member.groups.is_none() {
            return allowed.is_empty() && denied.is_empty();
        }
        let is_in = |lists: &[String]| lists.iter().any(|list| self.is_in_list(list, member));
        (allowed.is_empty() || is_in(allowed)) && !is_in(denied)
    }

    /// Whether an access list has a user, or one of the user's Unix groups.
    pub(crate) fn is_in_list(&self, list: &str, member: Member<'_>) -> bool {
        self.access_lists.get(list).into_iter().flatten().any(|entry| member.is_meant_by(entry))
    }

    /// A limit for one user: the user's own, or else the general one. `None`: there is none.
    pub(crate) fn user_limit(
        &self,
        user: &str,
        own: fn(&UserConfig) -> Option<u32>,
        general: u32,
    ) -> Option<u32> {
        self.users.get(user).and_then(own).or(Some(general)).filter(|limit| *limit > 0)
    }

    /// Most jobs that a user may have in the cluster.
    pub fn max_jobs(&self, user: &str) -> Option<u32> {
        self.user_limit(user, |own| own.max_jobs, self.policy.max_jobs_per_user)
    }
}

fn normalize(key: &str, kind: Kind, value: &mut Option<Value>) -> Result<(), String> {
    if let Some(value) = value {
        *value = kind.parse(&value.to_string()).map_err(|form| format!("{key} takes {form}, not {value}"))?;
    }
    Ok(())
}

fn check_resource(resource: &mut Resource) -> Result<(), String> {
    let builtin = resources::builtin_called(&resource.name);
    if let Some(builtin) = builtin.filter(|builtin| !resources::replaces_login_limit(builtin.name)) {
        return Err(format!("every cluster has this resource already, as {}", builtin.name));
    }
    normalize("total", resource.kind, &mut resource.total)?;
    normalize("default", resource.kind, &mut resource.default)?;
    if resource.per.is_some() && matches!(resource.kind, Kind::Bool | Kind::String) {
        return Err("only numbers and sizes can be consumed".into());
    }
    let is_compared = resource.per.is_none() && !matches!(resource.kind, Kind::Bool | Kind::String);
    if resource.relop != Relation::default() && !is_compared {
        return Err("only a number that is not consumed can have a relop".into());
    }
    if resource.per.is_none()
        && (resource.default.is_some() || resource.variable.is_some() || resource.total.is_some())
    {
        return Err(
            "total, default and variable belong to a consumable: add per = \"slot\", \"host\" or \"job\""
                .into(),
        );
    }
    if resource.name == Resource::GPU && resource.per.is_some() {
        resource.variable = resource.variable.take().or(Resource::gpu().variable);
    }
    match &resource.variable {
        Some(name) if name.is_empty() || name.contains(['=', '\0']) => {
            Err(format!("{name:?} is not a variable name"))
        }
        Some(_) if resource.kind != Kind::Int => Err("only the type int can have a variable".into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::layout::Layout;

    use super::*;
    use crate::config::testing::parse;

    /// A new control directory.
    fn cluster() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[create]).unwrap();
        let layout = Layout::new(dir.path());
        (dir, layout)
    }

    #[test]
    fn the_stock_files_state_the_defaults_except_for_scripts_cores_and_gpus() {
        let mut stock = parse(&[]).unwrap();
        assert_eq!(
            std::mem::take(&mut stock.queues[0].shell_start_mode),
            queues::ShellStartMode::UnixBehavior
        );
        let bare = [
            (queues::FILE, "[[queue]]\nname = 'all.q'\nlimits = { s_stack = 'INFINITY' }"),
            (hosts::FILE, ""),
            (users::FILE, ""),
            (policy::FILE, "find_gpus = true\nbind_cores = true\nconfine_gpus = true"),
        ];
        assert_eq!(stock, parse(&bare).unwrap());
    }

    #[test]
    fn the_examples_in_the_stock_files_are_valid() {
        let uncommented = STOCK.map(|(name, text)| {
            let lines =
                text.lines().filter(|line| !line.starts_with("# ")).map(|line| line.trim_start_matches('#'));
            (name, lines.collect::<Vec<_>>().join("\n"))
        });
        let settings = parse(&uncommented.each_ref().map(|(name, text)| (*name, text.as_str()))).unwrap();
        assert!(settings.resources.contains_key("gpu") && !settings.projects.is_empty());
    }

    #[test]
    fn mistakes_are_named_with_their_file() {
        for (name, text, cause) in [
            (queues::FILE, "", "no [[queue]]"),
            (queues::FILE, "[[queue]]", "a queue has no name"),
            (queues::FILE, "[[queue]]\nname = 'a/b'", "queue name"),
            (queues::FILE, "[[queue]]\nname = 'a'\nSlots = 3", "line 3: unknown field `Slots`"),
            (queues::FILE, "[[queue]]\nname = “a”", "typographic quote"),
            (queues::FILE, "[[queue]]\nname = 'a'\nshell = 'sh'", "absolute"),
            (queues::FILE, "[[queue]]\nname = 'a'\n[[queue]]\nname = 'a'", "defined twice"),
            (queues::FILE, "[[queue]]\nname = 'a'\nhosts = ['@x']", "queue a: there is no host group @x"),
            (queues::FILE, "[[queue]]\nname = 'a'\nxuser_lists = ['x']", "no access list \"x\""),
            (queues::FILE, "[[queue]]\nname = 'a'\nsubordinates = ['a']", "its own subordinate"),
            (queues::FILE, "[[queue]]\nname = 'a'\nlimits = { h_rt = '1h' }", "h_rt takes seconds"),
            (
                hosts::FILE,
                "[[host]]\nname = 'n'\nresources = { ssd = true }",
                "only one that a [[resource]] defines",
            ),
            (hosts::FILE, "[[resource]]\nname = 'Exclusive'", "has this resource already, as excl"),
            (hosts::FILE, "[[host]]\nname = 'n'\nmemory = 64", "with its unit"),
            (hosts::FILE, "[[resource]]\nname = 'h_rt'", "every cluster has"),
            (queues::FILE, "[[queue]]\nname = 'a'\non.n1.pe_list = ['x']", "no parallel environment \"x\""),
            (
                queues::FILE,
                "[[queue]]\nname = 'a'\nload_thresholds = { cpu = 9 }",
                "not among the load values",
            ),
            (hosts::FILE, "[[resource]]\nname = 'x'\nshortcut = 'h'", "shortcut \"h\" is taken"),
            (
                hosts::FILE,
                "[[maintenance]]\nname = 'm'\nstart = 2027-03-01T08:00:00",
                "line 3: 2027-03-01T08:00:00 is not a time with",
            ),
            (users::FILE, "[[user]]\nname = 'ann'\ndefault_project = 'x'", "no project \"x\""),
            (users::FILE, "[[user]]\nname = 'ann'\nqos = ['x']", "user ann: there is no QOS \"x\""),
            (
                users::FILE,
                "[[qos]]\nname = 'a'\npreempt = ['b']\n[[qos]]\nname = 'b'\npreempt = ['a']",
                "preempts itself",
            ),
            (users::FILE, "[[qos]]\nname = 'a'\nper_user = { gpus = 1 }", "unknown field `gpus`"),
            (policy::FILE, "default_qos = 'x'", "no QOS \"x\""),
            (policy::FILE, "cluster_name = 'a b'", "cluster_name"),
            (hosts::FILE, "[[host]]\nname = 'n'\ngpus = [{ file = '/dev/x' }]", "unknown field `file`"),
            (hosts::FILE, "[[host]]\nname = 'n'\ngpus = [{ files = ['x'] }]", "absolute path"),
            (
                hosts::FILE,
                "[[host]]\nname = 'n'\ngpus = [{ files = ['/x'] }, { files = ['/x'] }]",
                "/x twice",
            ),
            (hosts::FILE, "[[host]]\nname = 'n'\ngpus = [{ uuid = 'a' }, { uuid = 'a' }]", "a twice"),
            (
                queues::FILE,
                "[[queue]]\nname = 'a'\n[[reservation]]\nname = 'r'\nhosts = ['n']\n\
                 start = 2027-03-02T08:00:00Z\nend = 2027-03-01T08:00:00Z",
                "reservation r: its end is not after",
            ),
            (policy::FILE, "weight_ticket = –1", "not a hyphen"),
        ] {
            let error = parse(&[(name, text)]).unwrap_err().to_string();
            assert!(error.contains(name) && error.contains(cause) && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn the_accepted_version_stays_in_force_during_a_mistake() {
        let (_dir, layout) = cluster();
        let path = layout.config().join(queues::FILE);
        std::fs::write(&path, "[[queue]").unwrap();
        assert!(InForce::load(&layout).is_err());
        std::fs::write(&path, "\u{feff}# saved on Windows\r\n[[queue]]\r\nname = 'new.q'\r\n").unwrap();
        InForce::load(&layout).unwrap().accept(&layout).unwrap();
        std::fs::write(&path, "# no queue").unwrap();
        let in_force = InForce::load(&layout).unwrap();
        assert!(in_force.mistake.is_some() && in_force.settings.queues[0].name == "new.q");
    }

    #[test]
    fn a_denying_list_wins_and_an_unknown_user_passes_no_list() {
        let lists = "[[access_list]]\nname = 'lab'\nentries = ['@staff']\n[[access_list]]\nname = 'out'\nentries = ['bob']";
        let settings = parse(&[(users::FILE, lists)]).unwrap();
        let (staff, lab, out) = (["staff".to_owned()], ["lab".to_owned()], ["out".to_owned()]);
        assert!(settings.admits(&lab, &out, Member { name: "ann", groups: Some(&staff) }));
        assert!(!settings.admits(&lab, &out, Member { name: "bob", groups: Some(&staff) }));
        assert!(!settings.admits(&lab, &[], Member { name: "eve", groups: Some(&[]) }));
        assert!(!settings.admits(&[], &out, Member { name: "1001", groups: None }));
    }

    #[test]
    fn a_restricted_file_is_found() {
        let (_dir, layout) = cluster();
        let restricted = || InForce::load(&layout).unwrap().restricted_file(&layout).unwrap();
        STOCK.iter().for_each(|(name, text)| {
            files::publish(&layout.config().join(name), text.as_bytes(), 0o644).unwrap()
        });
        assert_eq!(restricted(), None);
        let path = layout.config().join(policy::FILE);
        files::publish(&path, b"", 0o600).unwrap();
        assert_eq!(restricted(), Some(path));
    }
}
