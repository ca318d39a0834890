//! The cluster's accounts. Each node's daemon makes local accounts of them.
//!
//! The file of a removed account stays. It tells the daemons to remove theirs, and keeps its uid from being given again.

pub(crate) mod directory;
mod home;
pub mod local;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::unistd::{Gid, Group, Uid, User};
use queue::editor::membership;
use serde::{Deserialize, Serialize};

use home::Owners;
pub use home::read_keys;
use local::Hosts;

use crate::Site;
use crate::records::{self, Format};
use crate::values::{AccountName, FullName, Shell};

/// New numbers begin here, above those that a machine's installer gives to its first local users.
const FIRST_NUMBER: u32 = 2000;
/// Numbers outside this range belong to the system.
const NUMBERS: std::ops::Range<u32> = 1000..60_000;
/// The default group, which has this number on all common distributions.
const USERS: (&str, u32) = ("users", 100);

/// A user of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Account {
    #[serde(default)]
    version: Format,
    /// The login name.
    pub name: AccountName,
    /// The same on all nodes.
    pub uid: u32,
    /// The primary group, and the access list that the user is in.
    pub group: AccountName,
    /// That group's number.
    pub gid: u32,
    /// The person's name.
    pub full_name: Option<FullName>,
    /// The login shell.
    pub shell: Shell,
    /// A directory service provides the account, so the daemons leave it alone.
    #[serde(default)]
    pub external: bool,
    /// The account was removed.
    #[serde(default)]
    pub removed: bool,
    /// The user cannot log in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub locked: bool,
    /// The user's further groups and access lists, with their numbers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub further_groups: BTreeMap<AccountName, u32>,
    /// The groups that the user was in before, with their numbers. Files may still belong to them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    former_groups: BTreeMap<AccountName, u32>,
}

impl Account {
    /// The account of a name, also if it was removed.
    ///
    /// # Errors
    /// Its file is wrong or cannot be read.
    pub fn load(site: &Site, name: &str) -> Result<Option<Account>> {
        let account: Option<Account> = records::load_saved(&site.users().join(format!("{name}.toml")))?;
        if let Some(account) = &account {
            ensure!(*account.name == *name, "the file of {name} has the name {}", account.name);
            ensure!(account.uid >= NUMBERS.start, "the file of {name} has the uid of a system account");
        }
        Ok(account)
    }

    /// All groups of the cluster that the user has ever been in.
    pub(crate) fn groups(&self) -> BTreeMap<AccountName, u32> {
        let own = (!self.external).then(|| (self.group.clone(), self.gid));
        self.former_groups.clone().into_iter().chain(self.further_groups.clone()).chain(own).collect()
    }

    /// The access lists that the user is in.
    fn lists(&self) -> impl Iterator<Item = &AccountName> {
        self.further_groups.keys().chain([&self.group])
    }

    fn store(&self, site: &Site) -> Result<()> {
        let needs_second = self.locked || !self.further_groups.is_empty();
        if needs_second {
            files::version::require(site.root(), files::version::HOSTS_6, "a further group or a lock")?;
        }
        let account = Account { version: Format::lowest(needs_second), ..self.clone() };
        records::store_saved(&site.users().join(format!("{}.toml", self.name)), &account)
    }

    /// Waits until this host has a user of the account's name and uid. Returns false after `limit`.
    ///
    /// # Errors
    /// The host's users cannot be read.
    pub fn await_on_this_host(&self, limit: Duration) -> Result<bool> {
        let start = Instant::now();
        while User::from_name(&self.name)?.is_none_or(|user| user.uid.as_raw() != self.uid) {
            if start.elapsed() > limit {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(true)
    }

    /// The home directory on this machine.
    #[must_use]
    pub fn home(&self, site: &Site) -> PathBuf {
        site.homes().join(&*self.name)
    }
}

/// What the administrator asks for. An account that exists keeps whatever is not given.
#[derive(Debug, Clone)]
pub struct Request {
    /// The login name.
    pub name: AccountName,
    /// The uid, in place of the next free one.
    pub uid: Option<u32>,
    /// The primary group.
    pub group: Option<AccountName>,
    /// The further groups, in place of the present ones.
    pub further_groups: Option<Vec<AccountName>>,
    /// The person's name.
    pub full_name: Option<FullName>,
    /// The login shell.
    pub shell: Option<Shell>,
    /// Lines for `authorized_keys`, from [`read_keys`].
    pub keys: Vec<String>,
}

/// All accounts, the removed ones too.
///
/// # Errors
/// A file is wrong or cannot be read.
pub fn list(site: &Site) -> Result<Vec<Account>> {
    records::toml_names(&site.users())?
        .iter()
        .filter_map(|name| Account::load(site, name).transpose())
        .collect()
}

/// The first number above those in use that is not known otherwise, to a host or as the owner of a home.
fn next_number(used: impl Iterator<Item = u32>, is_known: impl Fn(u32) -> nix::Result<bool>) -> Result<u32> {
    let first =
        used.filter(|number| NUMBERS.contains(number)).map(|number| number + 1).fold(FIRST_NUMBER, u32::max);
    for number in first..NUMBERS.end {
        if !is_known(number)? {
            return Ok(number);
        }
    }
    bail!("no number below {} is free", NUMBERS.end)
}

/// `known` is the user of that name on this machine.
fn choose_uid(
    request: &Request,
    all: &[Account],
    owners: &Owners,
    hosts: &Hosts,
    known: Option<&User>,
) -> Result<u32> {
    let name = &request.name;
    let existing =
        all.iter().find(|old| old.name == *name).map(|old| old.uid).or(known.map(|user| user.uid.as_raw()));
    let uid = match (existing, request.uid) {
        (Some(uid), Some(asked)) if uid != asked => {
            bail!("{name} has the uid {uid}, which cannot be changed")
        }
        (Some(uid), _) | (None, Some(uid)) => uid,
        (None, None) => next_number(all.iter().map(|old| old.uid), |uid| {
            Ok(owners.uids.contains(&uid)
                || hosts.has_uid(uid)
                || User::from_uid(Uid::from_raw(uid))?.is_some())
        })?,
    };
    ensure!(
        uid >= NUMBERS.start && ![files::users::QEMU_NUMBER, 65534, 65535, u32::MAX].contains(&uid),
        "the uid {uid} is a system account's"
    );
    let here = User::from_uid(Uid::from_raw(uid))?.map(|user| user.name);
    let mut holders = all.iter().filter(|old| old.uid == uid).map(|old| old.name.to_string()).chain(here);
    match holders.find(|holder| *holder != **name) {
        Some(holder) => bail!("the uid {uid} belongs to {holder}"),
        None => Ok(uid),
    }
}

/// `used` has the cluster's groups, and gets this one.
fn choose_gid(
    group: &AccountName,
    used: &mut BTreeMap<AccountName, u32>,
    owners: &Owners,
    hosts: &Hosts,
) -> Result<u32> {
    let gid = used.get(group).copied().map_or_else(|| new_gid(group, used, owners, hosts), Ok)?;
    used.insert(group.clone(), gid);
    Ok(gid)
}

fn new_gid(
    group: &AccountName,
    used: &BTreeMap<AccountName, u32>,
    owners: &Owners,
    hosts: &Hosts,
) -> Result<u32> {
    match Group::from_name(group)?.map(|known| known.gid.as_raw()) {
        _ if **group == *USERS.0 => Ok(USERS.1),
        Some(gid) if used.values().any(|used| *used == gid) => {
            bail!("{group} has the gid {gid} on this host, which is another group's in the cluster")
        }
        Some(gid) if gid >= NUMBERS.start => Ok(gid),
        Some(_) => bail!("{group} is a system group, whose number can differ from node to node"),
        None => next_number(used.values().copied(), |gid| {
            Ok(owners.gids.contains(&gid)
                || hosts.has_gid(gid)
                || Group::from_gid(Gid::from_raw(gid))?.is_some())
        }),
    }
}

fn describe(
    request: &Request,
    all: &[Account],
    owners: &Owners,
    hosts: &Hosts,
    directory: Option<&str>,
) -> Result<Account> {
    let (name, old) = (request.name.clone(), all.iter().find(|old| old.name == request.name));
    let known = User::from_name(&name).with_context(|| format!("cannot look up {name}"))?;
    let group =
        request.group.clone().or(old.map(|old| old.group.clone())).map_or_else(|| USERS.0.parse(), Ok)?;
    let mut used: BTreeMap<_, _> = all.iter().flat_map(Account::groups).collect();
    let gid = match (directory, &known) {
        (None, _) => choose_gid(&group, &mut used, owners, hosts)?,
        (Some(source), None) => {
            bail!("this host gets its users from {source}, which has no {name}: add the user there first")
        }
        (Some(source), Some(user)) => {
            ensure!(
                request.full_name.is_none() && request.shell.is_none() && request.further_groups.is_none(),
                "{source} has the full name and the shell, and the further groups"
            );
            user.gid.as_raw()
        }
    };
    let present = old.filter(|old| !old.removed).map(|old| old.further_groups.keys().cloned().collect());
    let mut further_groups = BTreeMap::new();
    for further in request.further_groups.clone().or(present).unwrap_or_default() {
        further_groups.insert(further.clone(), choose_gid(&further, &mut used, owners, hosts)?);
    }
    further_groups.remove(&group);
    let mut former_groups = old.map(Account::groups).unwrap_or_default();
    // The directory's gid replaces the cluster's, which has to stay reserved.
    former_groups.retain(|former, _| {
        (directory.is_some() || *former != group) && !further_groups.contains_key(former)
    });
    Ok(Account {
        version: Format::First,
        uid: choose_uid(request, all, owners, hosts, known.as_ref())?,
        name,
        group,
        gid,
        full_name: request.full_name.clone().or(old.and_then(|old| old.full_name.clone())),
        shell: request
            .shell
            .clone()
            .or(old.map(|old| old.shell.clone()))
            .map_or_else(|| "/bin/bash".parse(), Ok)?,
        external: directory.is_some(),
        removed: false,
        locked: old.is_some_and(|old| old.locked && !old.removed),
        further_groups,
        former_groups,
    })
}

/// Adds an account with its home, its keys and its access list, or completes and changes one that exists.
///
/// # Errors
/// The name or the uid is somebody else's in the cluster or on a host, the home is another user's, or a file cannot be written.
pub fn add(site: &Site, request: &Request) -> Result<Account> {
    let _lock = site.lock_for_change()?;
    let all = list(site)?;
    home::prepare_parent(&site.homes())?;
    let owners = Owners::of_others(&site.homes(), &request.name)?;
    let hosts = Hosts::reported(site)?;
    let account = describe(request, &all, &owners, &hosts, directory::service(Path::new("/"))?)?;
    // A clash that has arisen since does not keep the administrator from changing a user's keys or quota.
    if !all.iter().any(|old| {
        old.name == account.name && old.groups() == account.groups() && old.gid == account.gid && !old.removed
    }) {
        hosts.admit(std::slice::from_ref(&account))?;
    }
    home::check_owner(&account.home(site), &account)?;
    let before = all.iter().filter(|old| old.name == account.name).flat_map(Account::lists);
    for left in before.filter(|list| account.lists().all(|now| now != *list)) {
        membership::set_access(site.root(), &account.name, left, false)?;
    }
    // The uid is recorded before anything belongs to it.
    account.store(site)?;
    home::make(&account.home(site), &account)?;
    home::add_keys(&account.home(site), &account, &request.keys)?;
    account.lists().try_for_each(|list| membership::set_access(site.root(), &account.name, list, true))?;
    Ok(account)
}

/// The account of a user who has not been removed.
///
/// # Errors
/// There is no such account.
pub fn get(site: &Site, name: &AccountName) -> Result<Account> {
    let found = Account::load(site, name)?.filter(|account| !account.removed);
    found.with_context(|| format!("there is no user {name}; `brickyard user list` shows the users"))
}

/// Locks an account on all nodes, or unlocks it.
///
/// # Errors
/// There is no such account, a directory service has it, or its file cannot be written.
pub fn set_locked(site: &Site, name: &AccountName, locked: bool) -> Result<Account> {
    let _lock = site.lock_for_change()?;
    let account = Account { locked, ..get(site, name)? };
    ensure!(!account.external, "a directory service has the account of {name}: lock or unlock it there");
    account.store(site).map(|()| account)
}

/// Removes an account from all nodes and from its access lists. Its home stays.
///
/// # Errors
/// There is no such account, or a file cannot be written.
pub fn remove(site: &Site, name: &AccountName) -> Result<Account> {
    let _lock = site.lock_for_change()?;
    let account = Account { removed: true, ..get(site, name)? };
    account.lists().try_for_each(|list| membership::set_access(site.root(), name, list, false))?;
    account.store(site).map(|()| account)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// An account in the group `users`.
    pub(crate) fn account(name: &str, uid: u32) -> Account {
        describe(&Request { uid: Some(uid), ..request(name) }, &[], None).unwrap()
    }

    pub(crate) fn store(site: &Site, account: &Account) {
        account.store(site).unwrap();
    }

    /// As on a filesystem without homes.
    fn describe(request: &Request, all: &[Account], directory: Option<&str>) -> Result<Account> {
        super::describe(request, all, &Owners::default(), &Hosts::default(), directory)
    }

    fn request(name: &str) -> Request {
        Request {
            name: name.parse().unwrap(),
            uid: None,
            group: None,
            further_groups: None,
            full_name: None,
            shell: None,
            keys: Vec::new(),
        }
    }

    #[test]
    fn a_uid_is_never_given_twice_and_never_changes() {
        let first = Account { removed: true, ..describe(&request("by-first"), &[], None).unwrap() };
        let (uid, all) = (first.uid, [first]);
        assert!(describe(&request("by-second"), &all, None).unwrap().uid > uid);
        assert_eq!(describe(&request("by-first"), &all, None).unwrap().uid, uid);
        let refused = [
            Request { uid: Some(uid), ..request("by-second") },
            Request { uid: Some(uid + 1), ..request("by-first") },
            Request { uid: Some(0), ..request("by-second") },
            Request { group: Some("root".parse().unwrap()), ..request("by-second") },
            request("root"),
        ];
        for request in refused {
            assert!(describe(&request, &all, None).is_err(), "{request:?}");
        }
    }

    #[test]
    fn a_group_keeps_its_gid_when_its_last_member_leaves() {
        let member = |name, group: &str, all: &[Account]| {
            describe(&Request { group: Some(group.parse().unwrap()), ..request(name) }, all, None).unwrap()
        };
        let before = member("by-first", "by-secret", &[]);
        let after = [member("by-first", "users", std::slice::from_ref(&before))];
        assert_ne!(member("by-second", "by-students", &after).gid, before.gid);
        assert_eq!(member("by-second", "by-secret", &after).gid, before.gid);
    }

    #[test]
    fn a_new_number_is_not_one_that_owns_a_home() {
        let asked = Request { group: Some("by-new".parse().unwrap()), ..request("by-first") };
        let free = describe(&asked, &[], None).unwrap();
        let owners = Owners { uids: [free.uid].into(), gids: [free.gid].into() };
        let next = super::describe(&asked, &[], &owners, &Hosts::default(), None).unwrap();
        assert!(next.uid > free.uid && next.gid > free.gid, "{next:?}");
    }

    #[test]
    fn a_directory_service_keeps_its_users() {
        let error = describe(&request("by-first"), &[], Some("sss")).unwrap_err();
        assert!(error.to_string().contains("add the user there first"));
    }

    #[test]
    fn a_new_account_gets_numbers_that_no_host_has() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let (_dir, site) = crate::site::tests::site();
        let asked = Request { group: Some("by-new".parse().unwrap()), ..request("by-first") };
        let free = describe(&asked, &[], None).unwrap();
        let passwd = format!("guest:x:{}:100\nby-local:x:52001:100", free.uid);
        let hosts =
            local::tests::hosts(&[], &[[&passwd, &format!("guests:x:{}:", free.gid), "guest:100000:65536"]]);
        let boot = crate::presence::Boot { local_ids: Some(hosts.0[0].1.clone()), ..Default::default() };
        records::store(&site.boot("n7"), &boot).unwrap();
        for refused in [
            Request { uid: Some(free.uid), ..request("by-first") },
            Request { uid: Some(100_500), ..request("by-first") },
            request("by-local"),
        ] {
            let error = add(&site, &refused).unwrap_err().to_string();
            assert!(error.starts_with("on n7, "), "{error}");
        }
        assert!(list(&site).unwrap().is_empty());
        let added = add(&site, &asked).unwrap();
        assert!(added.uid > free.uid && added.gid > free.gid, "{added:?}");
        add(&site, &Request { uid: Some(52001), ..request("by-local") }).unwrap();
    }
}
