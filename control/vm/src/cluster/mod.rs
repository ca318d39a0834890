//! Clusters of VMs from one file.
//!
//! `clusters/NAME/roles.toml` keeps each role with everything that its VMs are made from. The VM `NAME-ROLE-N` has the
//! host name `ROLE-N`.

pub mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::exists;
use files::names::check_label;
use files::staging::Staging;
use files::user_dir::UserDir;
use files::watch::POLL;
use files::{At, Error, Result, refuse, text_file};
use plan::config::settings::InForce;
use serde::{Deserialize, Serialize};

use crate::client::create::Blueprint;
use crate::client::{check_count, me};
use crate::messages::Action;
use crate::paths::VmPaths;
use crate::seed::MEMBERS;
use crate::spec::Template;
use crate::{Client, Condition, Status};
use members::role_of;

const ROLES: &str = "roles.toml";
/// The newest format version of `roles.toml`. It follows that of the `vm.toml` in it.
const VERSION: u32 = crate::spec::VERSION;

/// The file that a user writes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterFile {
    name: Option<String>,
    role: BTreeMap<String, Template>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Roles {
    version: u32,
    roles: BTreeMap<String, Role>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Role {
    order: u32,
    member: Blueprint,
}

/// A cluster of the caller's, locked against other commands.
#[derive(Debug)]
pub struct Cluster<'a> {
    client: &'a Client,
    name: String,
    roles: BTreeMap<String, Role>,
    _lock: File,
}

/// The names of the caller's clusters.
///
/// # Errors
/// They cannot be listed.
pub fn names(client: &Client) -> Result<Vec<String>> {
    let parent = client.layout().clusters();
    let mut names = disk::optional(disk::names(&parent))?.unwrap_or_default();
    names.retain(|name| UserDir::open(&parent.join(name)).is_ok_and(|dir| dir.uid == me()));
    Ok(names)
}

/// The members of one of the caller's clusters, by role and number.
///
/// # Errors
/// The records cannot be read.
pub fn members(client: &Client, cluster: &str) -> Result<Vec<Status>> {
    let mut members = client.statuses(&client.own_vms(|spec| spec.cluster.as_deref() == Some(cluster))?)?;
    members.sort_by(|a, b| role_of(&a.hostname).cmp(&role_of(&b.hostname)));
    Ok(members)
}

/// The caller's only cluster that has a role.
///
/// # Errors
/// There is none, or more than one.
pub fn with_role(client: &Client, role: &str) -> Result<String> {
    let mut found = Vec::new();
    for name in names(client)? {
        let dir = UserDir::open(&client.layout().clusters().join(&name))?;
        found.extend(dir.toml::<Roles>(ROLES, VERSION)?.roles.contains_key(role).then_some(name));
    }
    match &found[..] {
        [name] => Ok(name.clone()),
        [] => refuse(format!("none of your clusters has a role {role}")),
        _ => refuse(format!("{} all have a role {role}: choose one with --cluster", found.join(", "))),
    }
}

/// Makes the cluster of a file, boots its roles in their order, and waits for at most `patience` until all report in.
///
/// # Errors
/// If a VM cannot be made or started, nothing is left. If one does not report in, the cluster stays for inspection.
pub fn run(client: &Client, path: &Path, name: Option<&str>, patience: Duration) -> Result<Vec<Status>> {
    let (given, deadline): (ClusterFile, _) =
        (text_file::parse(&text_file::read(path)?, path)?, Instant::now() + patience);
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let name = name.or(given.name.as_deref()).unwrap_or(&stem).to_owned();
    check_label("cluster", &name)?;
    if exists(&client.layout().clusters().join(&name))? {
        return refuse(format!(
            "the cluster {name} exists already; `brickyard cluster start {name}` boots its stopped members"
        ));
    }
    let (config, mut roles, mut all) =
        (InForce::load(client.layout())?.settings.machines, BTreeMap::new(), Vec::new());
    for (role, template) in given.role {
        let within = |error: Error| text_file::refuse(path, None, &format!("role {role}: {error}"));
        let mut first = Blueprint::new(client, &role, &template.clone().beside(path)).map_err(within)?;
        if first
            .spec
            .networks
            .first()
            .is_none_or(|name| config.network(name).is_some_and(|network| network.isolated || network.dhcp))
        {
            return Err(within(Error::Refused(
                "a member's first card needs a network that is not isolated and has no dhcp".into(),
            )));
        }
        first.check_no_cd("cluster").map_err(within)?;
        first.spec.cluster = Some(name.clone());
        let numbers = 1..=check_count(template.count.unwrap_or(1)).map_err(within)?;
        all.extend(numbers.map(|number| member(&name, &first, number)));
        roles.insert(role, Role { order: template.order.unwrap_or(0), member: first });
    }
    if roles.is_empty() {
        return Err(text_file::refuse(path, None, "it has no [role.NAME]"));
    }
    let staging = Staging::new(&client.layout().clusters())?;
    staging.write(ROLES, text_file::to_toml(&Roles { version: VERSION, roles })?.as_bytes(), 0o600)?;
    staging.publish("cluster", &name, 0o700)?;
    let cluster = Cluster::open(client, &name).or_else(|error| remove(client, &name).and(Err(error)))?;
    match cluster.add(&all, deadline) {
        Ok(reported) => reported.and_then(|()| members(client, &name)),
        Err(error) => remove(client, &name).and(Err(error)),
    }
}

fn member(cluster: &str, role: &Blueprint, number: u32) -> Blueprint {
    role.called(format!("{cluster}-{}-{number}", role.name), format!("{}-{number}", role.name))
}

fn remove(client: &Client, name: &str) -> Result<()> {
    Disk::default().remove_tree(&client.layout().clusters().join(name))
}

impl<'a> Cluster<'a> {
    /// Waits for other commands on the cluster.
    ///
    /// # Errors
    /// The caller has no such cluster.
    pub fn open(client: &'a Client, name: &str) -> Result<Cluster<'a>> {
        check_label("cluster", name)?;
        let dir = disk::optional(UserDir::open(&client.layout().clusters().join(name)))?
            .filter(|dir| dir.uid == me());
        let Some(dir) = dir else { return refuse(format!("you have no cluster called {name}")) };
        let lock = dir.file(ROLES)?;
        lock.lock().at("lock", &dir.path())?;
        Ok(Cluster {
            client,
            name: name.to_owned(),
            roles: dir.toml::<Roles>(ROLES, VERSION)?.roles,
            _lock: lock,
        })
    }

    /// Makes VMs and boots them. The outer error leaves none of them, and the inner one all.
    fn add(&self, new: &[Blueprint], deadline: Instant) -> Result<Result<()>> {
        let mut reported = Ok(());
        self.client.create(new, |names| {
            self.client.ask(names, &Action::Define)?;
            self.boot(names, deadline).map(|outcome| reported = outcome)
        })?;
        Ok(reported)
    }

    /// Starts members in the order of their roles. The outer error is about a start, and the inner one about a report.
    fn boot(&self, names: &[String], deadline: Instant) -> Result<Result<()>> {
        let (all, mut stages) = (members(self.client, &self.name)?, BTreeMap::<_, Vec<String>>::new());
        let script = members::script(&all);
        self.give(names, &script)?;
        for vm in all.into_iter().filter(|vm| names.contains(&vm.name)) {
            stages
                .entry(self.roles.get(role_of(&vm.hostname).0).map(|role| role.order))
                .or_default()
                .push(vm.name);
        }
        for stage in stages.values() {
            self.client.start(stage, false)?;
            if let silent @ Err(_) = self.wait_for(stage, &script, deadline) {
                return Ok(silent);
            }
        }
        Ok(Ok(()))
    }

    /// Boots the members that are stopped, and waits until all have reported in.
    ///
    /// # Errors
    /// A member cannot be started or does not report in.
    pub fn start(&self, patience: Duration) -> Result<Vec<Status>> {
        let names: Vec<_> = members(self.client, &self.name)?.into_iter().map(|vm| vm.name).collect();
        self.boot(&names, Instant::now() + patience)??;
        members(self.client, &self.name)
    }

    /// Gives VMs a list of members. One in which this list has failed tries it again.
    fn give(&self, names: &[String], script: &str) -> Result<()> {
        for name in names {
            let (disk, dir) = (Disk::default(), self.client.directory(name)?);
            disk.publish(&dir.path(), MEMBERS, script.as_bytes(), 0o600)?;
            if members::outcome(&dir, script)?.is_some_and(|outcome| outcome.failure.is_some()) {
                disk.remove(&dir.path().join(members::OUTCOME))?;
            }
        }
        Ok(())
    }

    /// Waits until the VMs have applied a list of members.
    fn wait_for(&self, names: &[String], script: &str, deadline: Instant) -> Result<()> {
        let (mut silent, mut failures) = (names.to_vec(), Vec::new());
        loop {
            for vm in self.client.statuses(&std::mem::take(&mut silent))? {
                match members::outcome(&self.client.directory(&vm.name)?, script)? {
                    Some(outcome) => failures.extend(
                        outcome.failure.map(|why| format!("on_change has failed in {} with {why}", vm.name)),
                    ),
                    None if matches!(vm.state, Condition::Stopped | Condition::Failed) => {
                        failures.push(format!("{} has stopped: {}", vm.name, vm.note));
                    }
                    None => silent.push(vm.name),
                }
            }
            if silent.is_empty() || Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(POLL / 4);
        }
        if !silent.is_empty() {
            failures.push(format!(
                "not reported in: {}; a guest needs qemu-guest-agent for that",
                silent.join(", ")
            ));
        }
        if failures.is_empty() {
            Ok(())
        } else {
            refuse(format!("{}; the cluster {} stays", failures.join("; "), self.name))
        }
    }

    /// Gives a role `count` members, and updates the lists of all.
    ///
    /// New members have reported in before the others hear of them. Members leave the lists before they are deleted.
    ///
    /// # Errors
    /// There is no such role, a VM cannot be started, or a member does not report in.
    pub fn scale(&self, role: &str, count: u32, patience: Duration) -> Result<Vec<Status>> {
        let Some(Role { member: first, .. }) = self.roles.get(role) else {
            return refuse(format!("the cluster {} has no role {role}", self.name));
        };
        check_count(count.max(1))?;
        let (deadline, before) = (Instant::now() + patience, members(self.client, &self.name)?);
        let present: BTreeSet<_> = before.iter().map(|vm| &vm.name).collect();
        let new: Vec<_> = (1..=count)
            .map(|number| member(&self.name, first, number))
            .filter(|vm| !present.contains(&vm.name))
            .collect();
        if !new.is_empty() {
            self.add(&new, deadline)??;
        }
        let is_surplus =
            |vm: &Status| matches!(role_of(&vm.hostname), (own, number) if own == role && number > count);
        let (surplus, staying): (Vec<_>, Vec<_>) =
            members(self.client, &self.name)?.into_iter().partition(is_surplus);
        let names = |vms: &[Status]| vms.iter().map(|vm| vm.name.clone()).collect::<Vec<_>>();
        let script = members::script(&staying);
        self.give(&names(&staying), &script)?;
        // A member that is stopped gets the list when it boots.
        let running: Vec<_> = staying.iter().filter(|vm| vm.host.is_some()).cloned().collect();
        self.wait_for(&names(&running), &script, deadline)?;
        self.client.delete(&names(&surplus)).map(|()| staying)
    }

    /// Deletes the cluster and its VMs, and returns their names.
    ///
    /// # Errors
    /// No master is active.
    pub fn delete(self) -> Result<Vec<String>> {
        let names = self.client.own_vms(|spec| spec.cluster.as_ref() == Some(&self.name))?;
        self.client.delete(&names)?;
        remove(self.client, &self.name).map(|()| names)
    }
}
