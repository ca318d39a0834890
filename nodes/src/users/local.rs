//! A host's own users, groups and subordinate ids, and their clashes with the cluster's accounts.
//!
//! 1. An id or a name that means two people is a clash, in either direction (`a_name_and_its_id_belong_together`).
//! 2. An account's subordinate ids follow from its uid. They overlap no other account's, and none that `useradd` hands out
//!    (`derived_ranges_overlap_nothing`).
//! 3. Another range is a clash only if it overlaps another user's, or differs between hosts
//!    (`an_older_range_is_a_clash_only_if_it_conflicts`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::path::Path;

use anyhow::{Result, bail};

use super::{Account, NUMBERS};
use crate::presence::{self, LocalIds};
use crate::{Site, records};

/// The files that [`LocalIds::read`] reads.
pub(crate) const FILES: [&str; 4] = ["etc/passwd", "etc/group", "etc/subuid", "etc/subgid"];
/// The number of subordinate ids of an account.
const RANGE_SIZE: u64 = 1 << 16;
/// The start of the lowest uid's range. By default, `useradd` hands out the ids up to 600,100,000.
const FIRST_RANGE: u64 = 9158 * RANGE_SIZE;

/// The subordinate uids and gids of an account. There are enough for the uids up to 57,376.
pub(crate) fn subordinate_ids(uid: u32) -> Option<Range<u64>> {
    let start = FIRST_RANGE + u64::from(uid.checked_sub(NUMBERS.start)?) * RANGE_SIZE;
    Some(start..start + RANGE_SIZE).filter(|ids| ids.end <= u64::from(u32::MAX))
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

/// The lines of one of [`FILES`], split into fields.
pub(crate) struct Table(Vec<Vec<String>>);

impl Table {
    pub fn read(path: &Path) -> Result<Table> {
        let text = records::text(path)?;
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        Ok(Table(lines.map(|line| line.split(':').map(str::to_owned).collect()).collect()))
    }

    /// The fields of an entry, after its name and the next field.
    pub fn entry(&self, name: &str) -> Option<&[String]> {
        self.0.iter().find(|fields| fields[0] == name)?.get(2..)
    }

    /// The groups that list a user as a member, if this is `etc/group`.
    pub fn groups_of(&self, user: &str) -> BTreeSet<String> {
        let has_user =
            |fields: &&Vec<String>| fields.get(3).is_some_and(|all| all.split(',').any(|one| one == user));
        self.0.iter().filter(has_user).map(|fields| fields[0].clone()).collect()
    }

    fn ids(&self) -> impl Iterator<Item = (String, u32)> {
        self.0.iter().filter_map(|fields| Some((fields[0].clone(), fields.get(2)?.parse().ok()?)))
    }

    /// The owner of a range may be written as a uid, which `users` turns into a name.
    fn ranges(&self, users: &BTreeSet<(String, u32)>) -> impl Iterator<Item = (String, Range<u64>)> {
        self.0.iter().filter_map(move |fields| {
            let [owner, start, count] = &fields[..] else { return None };
            let named = owner.parse().ok().and_then(|id: u32| users.iter().find(|(_, uid)| *uid == id));
            let start = u64::from(start.parse::<u32>().ok()?);
            let end = start + u64::from(count.parse::<u32>().ok()?);
            Some((named.map_or(owner, |(name, _)| name).clone(), start..end))
        })
    }
}

impl LocalIds {
    pub(crate) fn read(sysroot: &Path, accounts: &[Account]) -> Result<LocalIds> {
        let [passwd, group, subuid, subgid] = FILES.map(|file| Table::read(&sysroot.join(file)));
        let mut users: BTreeSet<_> = passwd?.ids().collect();
        let mut groups: BTreeSet<_> = group?.ids().collect();
        let mut ranges: Vec<_> = subuid?.ranges(&users).chain(subgid?.ranges(&users)).collect();
        let derived = BTreeMap::from_iter(accounts.iter().map(|one| (&*one.name, subordinate_ids(one.uid))));
        ranges.retain(|(name, ids)| derived.get(name.as_str()) != Some(&Some(ids.clone())));
        ranges.sort_by_key(|(name, ids)| (name.clone(), ids.start, ids.end));
        ranges.dedup();
        for account in accounts {
            users.remove(&(account.name.to_string(), account.uid));
            groups.remove(&(account.group.to_string(), account.gid));
            for (group, gid) in &account.further_groups {
                groups.remove(&(group.to_string(), *gid));
            }
        }
        Ok(LocalIds { users, groups, ranges })
    }

    /// The local user who has this uid, also as a subordinate id, or a part of the range that follows from it.
    fn holder_of_uid(&self, uid: u32, except: &str) -> Option<Cause> {
        if let Some((other, _)) = self.users.iter().find(|(name, id)| *id == uid && name != except) {
            return Some(Cause::UidTaken { uid, other: other.clone() });
        }
        let own = subordinate_ids(uid).unwrap_or_default();
        let covers = |ids: &Range<u64>| ids.contains(&uid.into()) || overlap(ids, &own);
        let (other, _) = self.ranges.iter().find(|(name, ids)| name != except && covers(ids))?;
        Some(Cause::InRange { other: other.clone() })
    }

    /// A removed account still has its files, so its numbers stay reserved. Its names do not.
    fn clash_with(&self, account: &Account) -> Option<Cause> {
        let other_id = |entries: &BTreeSet<(String, u32)>, name: &str, id: u32| {
            let found = entries.iter().find(|entry| entry.0 == name && entry.1 != id && !account.removed);
            found.map(|(_, local)| *local)
        };
        if let Some(local) = other_id(&self.users, &account.name, account.uid) {
            return Some(Cause::OtherUid { uid: account.uid, local });
        }
        let of_group = |(group, gid): (String, u32)| {
            if let Some((other, _)) = self.groups.iter().find(|(name, id)| *id == gid && *name != group) {
                return Some(Cause::GidTaken { gid, other: other.clone() });
            }
            let local =
                other_id(&self.groups, &group, gid).filter(|_| account.lists().any(|own| **own == *group))?;
            Some(Cause::OtherGid { group, gid, local })
        };
        let mut groups = account.groups().into_iter().map(|(group, gid)| (group.to_string(), gid));
        self.holder_of_uid(account.uid, &account.name).or_else(|| groups.find_map(of_group))
    }

    fn ranges_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a Range<u64>> {
        self.ranges.iter().filter(move |(name, _)| name == user).map(|(_, ids)| ids)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Cause {
    UidTaken {
        uid: u32,
        other: String,
    },
    OtherUid {
        uid: u32,
        local: u32,
    },
    GidTaken {
        gid: u32,
        other: String,
    },
    OtherGid {
        group: String,
        gid: u32,
        local: u32,
    },
    /// Another user's subordinate ids include the account's uid or its derived ones.
    InRange {
        other: String,
    },
    /// The account has a range that it lacks on another host, or that is another user's.
    OwnRange,
}

/// An account that is not the same person on one host. It prints as one clause, with its remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Clash {
    /// The host.
    pub host: String,
    /// The account's name.
    pub user: String,
    cause: Cause,
}

impl fmt::Display for Clash {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Clash { host, user, cause } = self;
        let ranges = "/etc/subuid and /etc/subgid";
        let text = match cause {
            Cause::UidTaken { uid, other } => format!(
                "the uid {uid} of {user} belongs to {other}: renumber that user there with `usermod --uid NEW {other}`"
            ),
            Cause::OtherUid { uid, local } => format!(
                "{user} has the uid {local}, and not {uid}: run `usermod --uid {uid} {user}` there, or rename that user"
            ),
            Cause::GidTaken { gid, other } => format!(
                "the gid {gid} of {user} belongs to {other}: renumber that group there with `groupmod --gid NEW {other}`"
            ),
            Cause::OtherGid { group, gid, local } => format!(
                "the group {group} has the gid {local}, and not {gid}: run `groupmod --gid {gid} {group}` there"
            ),
            Cause::InRange { other } => {
                format!(
                    "the subordinate ids of {other} include ids of {user}: give {other} others in {ranges} there"
                )
            }
            Cause::OwnRange => format!(
                "the subordinate ids of {user} differ from those on another host, or are another user's too: save the \
                 user's rootless containers, and delete the lines of {user} in {ranges} there"
            ),
        };
        write!(out, "on {host}, {text}")
    }
}

/// The ids of some hosts.
#[derive(Debug, Default)]
pub struct Hosts(pub(crate) Vec<(String, LocalIds)>);

impl Hosts {
    /// What each daemon has reported last, also that of a host that is off.
    ///
    /// # Errors
    /// A report cannot be read.
    pub fn reported(site: &Site) -> Result<Hosts> {
        let reports = presence::all(site)?.into_iter();
        Ok(Hosts(reports.filter_map(|(host, boot)| Some((host, boot.local_ids?))).collect()))
    }

    /// One host, from its files.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn only(host: &str, sysroot: &Path, accounts: &[Account]) -> Result<Hosts> {
        Ok(Hosts(vec![(host.to_owned(), LocalIds::read(sysroot, accounts)?)]))
    }

    pub(super) fn has_uid(&self, uid: u32) -> bool {
        self.0.iter().any(|(_, ids)| ids.holder_of_uid(uid, "").is_some())
    }

    pub(super) fn has_gid(&self, gid: u32) -> bool {
        self.0.iter().any(|(_, ids)| ids.groups.iter().any(|(_, id)| *id == gid))
    }

    fn has_conflicting_range(&self, own: &LocalIds, user: &str) -> bool {
        let conflicts = |range: &Range<u64>, there: &LocalIds| {
            let is_shared = there.ranges.iter().any(|(name, ids)| name != user && overlap(ids, range));
            is_shared || there.ranges_of(user).all(|ids| ids != range)
        };
        own.ranges_of(user).any(|range| self.0.iter().any(|(_, there)| conflicts(range, there)))
    }

    /// The first clash of each account on each host.
    #[must_use]
    pub fn clashes(&self, accounts: &[Account]) -> Vec<Clash> {
        let on_host = |account: &Account, (host, ids): &(String, LocalIds)| {
            let is_made_by_daemons = !account.external && !account.removed;
            let of_range = || is_made_by_daemons && self.has_conflicting_range(ids, &account.name);
            let cause = ids.clash_with(account).or_else(|| of_range().then_some(Cause::OwnRange))?;
            Some(Clash { host: host.clone(), user: account.name.to_string(), cause })
        };
        accounts.iter().flat_map(|one| self.0.iter().filter_map(move |host| on_host(one, host))).collect()
    }

    /// One clause for each uid that belongs to different local users on two hosts.
    #[must_use]
    pub fn shared_uids(&self) -> Vec<String> {
        let mut holders = BTreeMap::<u32, BTreeMap<&str, &str>>::new();
        for (host, ids) in &self.0 {
            // Of a host's names for one uid, the last counts.
            let names = BTreeMap::from_iter(ids.users.iter().map(|(name, uid)| (*uid, name)));
            for (uid, name) in names.range(NUMBERS) {
                holders.entry(*uid).or_default().entry(name).or_insert(host);
            }
        }
        let clause = |(uid, holders): (u32, BTreeMap<&str, &str>)| {
            let each = Vec::from_iter(holders.iter().map(|(name, host)| format!("{name} on {host}")));
            let list = each.join(" and ");
            (each.len() > 1).then(|| format!("{list} have the uid {uid}, and so own each other's files"))
        };
        holders.into_iter().filter_map(clause).collect()
    }

    /// Refuses accounts whose ids or names are somebody else's on a host. An account's own older range does not count, because
    /// it may hold data.
    ///
    /// # Errors
    /// The clashes.
    pub fn admit(&self, accounts: &[Account]) -> Result<()> {
        let mut clashes = self.clashes(accounts);
        clashes.retain(|clash| clash.cause != Cause::OwnRange);
        match &clashes[..] {
            [] => Ok(()),
            all => bail!("{}", Vec::from_iter(all.iter().map(Clash::to_string)).join("; ")),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;
    use crate::users::tests::account;

    /// Hosts `h1`, `h2` and so on, each with the texts of `passwd`, `group` and `subuid`.
    pub(crate) fn hosts(accounts: &[Account], texts: &[[&str; 3]]) -> Hosts {
        let read = |(texts, number): (&[&str; 3], u32)| {
            let root = tempfile::tempdir().unwrap();
            std::fs::create_dir(root.path().join("etc")).unwrap();
            FILES
                .iter()
                .zip(texts)
                .for_each(|(file, text)| std::fs::write(root.path().join(file), text).unwrap());
            let ids = LocalIds::read(root.path(), accounts).unwrap();
            (format!("h{number}"), toml::from_str(&toml::to_string(&ids).unwrap()).unwrap())
        };
        Hosts(texts.iter().zip(1..).map(read).collect())
    }

    #[test]
    fn a_name_and_its_id_belong_together() {
        let derived = subordinate_ids(52001).unwrap();
        let own_range = format!("by-ann:{}:65536", derived.start);
        let last_id = format!("bob:{}:1", derived.end - 1);
        let next_id = format!("bob:{}:1", derived.end);
        for (files, expected, also_if_removed) in [
            (
                ["by-ann:x:52001:100\n#old:x:52001:1\n+::::::\n\nbob:x:7:7", "users:x:100:", &own_range],
                "",
                false,
            ),
            (["bob:x:52001:100", "", ""], "on h1, the uid 52001 of by-ann belongs to bob", true),
            (["by-ann:x:52001:100\nalias:x:52001:100", "", ""], "belongs to alias", true),
            (["by-ann:x:1000:100", "", ""], "by-ann has the uid 1000, and not 52001", false),
            (["", "staff:x:100:", ""], "the gid 100 of by-ann belongs to staff", true),
            (["", "users:x:985:", ""], "the group users has the gid 985, and not 100", false),
            (["bob:x:7:7", "", "7:50000:65536"], "the subordinate ids of bob include ids of by-ann", true),
            (["", "", &last_id], "the subordinate ids of bob", true),
            (["", "", &next_id], "", false),
        ] {
            let mut ann = [account("by-ann", 52001)];
            let said =
                hosts(&ann, &[files]).admit(&ann).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{files:?}: {said}");
            ann[0].removed = true;
            assert_eq!(hosts(&ann, &[files]).admit(&ann).is_err(), also_if_removed, "{files:?}");
        }
    }

    #[test]
    fn two_local_users_with_one_uid_are_found() {
        let first = ["lou:x:2003:1\nsame:x:2004:1\nalias:x:2004:1\nmail:x:8:8", "", ""];
        let second = ["max:x:2003:1\nsame:x:2004:1\nnews:x:8:8", "", ""];
        let found = hosts(&[], &[first, second, first]).shared_uids();
        assert_eq!(found, ["lou on h1 and max on h2 have the uid 2003, and so own each other's files"]);
    }

    #[test]
    fn derived_ranges_overlap_nothing() {
        let all = Vec::from_iter((0..70_000).chain([u32::MAX]).filter_map(subordinate_ids));
        assert_eq!(all.len(), (1000..=57_376).count());
        assert!(all[0].start > 600_100_000 && all.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert!(!all[all.len() - 1].contains(&u32::MAX.into()));
    }

    #[test]
    fn an_older_range_is_a_clash_only_if_it_conflicts() {
        let all = [account("by-ann", 52001), account("by-zoe", 52002)];
        let clashes = |first, second| {
            let hosts = hosts(&all, &[["", "", first], ["", "", second]]);
            hosts.admit(&all).unwrap();
            Vec::from_iter(hosts.clashes(&all).iter().map(|clash| format!("{}@{}", clash.user, clash.host)))
                .join(" ")
        };
        let in_order = "by-ann:100000:65536\nby-zoe:165536:65536";
        assert_eq!(clashes(in_order, in_order), "");
        let swapped = "by-zoe:100000:65536\nby-ann:165536:65536";
        assert_eq!(clashes(in_order, swapped), "by-ann@h1 by-ann@h2 by-zoe@h1 by-zoe@h2");
        assert_eq!(clashes("by-ann:100000:65536", "guest:200000:65536"), "by-ann@h1");
        assert_eq!(clashes("by-ann:100000:10", "by-ann:100000:10\nguest:100009:1"), "by-ann@h1 by-ann@h2");
    }
}
