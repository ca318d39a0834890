//! The accounts and users of `sacctmgr dump` as projects, access lists, users and quota sets.
//!
//! An account takes no QOS and no limits of jobs from its parent here, so each one gets what it inherits in Slurm.

use std::collections::{BTreeMap, BTreeSet};

use plan::config::qos::NORMAL;
use queue::editor::kinds::ACCESS_LIST;
use toml_edit::{Item, Table, value};

use super::qos;
use super::source::{Record, Setting};
use super::wanted::{Wanted, is_name, names};
use crate::slurm::accounts::entries::{PROJECT, USER, changed, gpu_hours, is_user_name, members_of};
use crate::slurm::accounts::qos::put_tres;

const ROOT: &str = "root";
/// How a dump writes `Fairshare=parent`.
const PARENT_SHARES: &str = "parent 2147483647";

/// The limits of an association that a user can have here: Slurm's keys, and the key of `[[user]]`.
const LIMITS: [(&str, &str); 2] = [("MaxJobs", "max_running"), ("MaxSubmitJobs MaxSubmit", "max_jobs")];

/// What an account passes on to those below it.
#[derive(Clone)]
struct Inherited<'a> {
    qos: Vec<String>,
    default_qos: Option<String>,
    /// In the order of [`LIMITS`].
    limits: [Option<&'a Setting>; 2],
}

struct Account<'a> {
    /// It is among them itself.
    above: Vec<String>,
    inherited: Inherited<'a>,
    users: BTreeSet<String>,
}

/// A user in an account.
struct Association<'a> {
    account: String,
    line: &'a Record,
    inherited: Inherited<'a>,
}

impl<'a> Inherited<'a> {
    fn with(&self, wanted: &mut Wanted<'_>, line: &'a Record) -> Inherited<'a> {
        let mut own = self.clone();
        if let Some(list) = line.take("QOS QosLevel").filter(|list| !list.value.is_empty()) {
            own.qos = changed(&self.qos, &list.value.to_lowercase());
            if own.qos.is_empty() {
                list.refuse("it leaves no QOS, so the parent's list applies");
                own.qos.clone_from(&self.qos);
            }
            own.qos.iter().for_each(|name| qos::require(wanted, list, name));
        }
        if let Some(default) = line.take("DefaultQOS").filter(|default| !default.value.is_empty()) {
            let name = default.value.to_lowercase();
            qos::require(wanted, default, &name);
            if !own.qos.contains(&name) {
                default.refuse("the association may not use this QOS");
            }
            own.default_qos = Some(name);
        }
        for (limit, (keys, _)) in own.limits.iter_mut().zip(LIMITS) {
            *limit = line
                .take(keys)
                .map_or(*limit, |own| (!own.is("-1") && own.number().is_some()).then_some(own));
        }
        own
    }

    fn usable_default(&self) -> Option<&String> {
        self.default_qos.as_ref().filter(|name| self.qos.contains(name))
    }
}

fn shares(line: &Record) -> u32 {
    match line.take("Fairshare Share") {
        Some(shares) if shares.is(PARENT_SHARES) && line.head("Account").is_some() => 0,
        Some(shares) if shares.is(PARENT_SHARES) => {
            shares.refuse("each user has shares of their own, so this one gets 1");
            1
        }
        shares => shares.and_then(Setting::number).unwrap_or(1),
    }
}

fn set_budget(project: &mut Item, budget: &Setting) {
    for entry in budget.list() {
        match gpu_hours(entry) {
            Ok(Some(hours)) => {
                project["gpu_hours"] = value(hours);
                budget.differs(
                    "used hours do not decay; the budget begins again with `budget_period` in scheduler.toml",
                );
            }
            Ok(None) => {}
            Err(reason) => budget.refuse(format!("{entry} is left out: {reason}")),
        }
    }
}

/// Turns `GrpTRES` into a rule of a quota set.
fn limit_total(wanted: &mut Wanted<'_>, line: &Record, set: &str, filter: &str) {
    let Some(total) = line.take("GrpTRES") else { return };
    let mut table = Table::new();
    if let Err(fault) = put_tres(&mut table, "total", &total.value) {
        qos::remark(total, fault);
    }
    let (limits, rest) = table.get("total").map(|limits| qos::quota(wanted, limits)).unwrap_or_default();
    if !limits.is_empty() {
        wanted.limit(set, &format!("{filter} to {limits}"));
    }
    if !rest.is_empty() {
        total.refuse("an association cannot limit nodes; set that in a QOS");
    }
}

/// `all` has at least one association.
fn add_user(
    wanted: &mut Wanted<'_>,
    name: &str,
    all: &[Association<'_>],
    accounts: &BTreeMap<String, Account<'_>>,
) {
    let defaults: Vec<&Setting> = all.iter().filter_map(|own| own.line.take("DefaultAccount")).collect();
    let main = all
        .iter()
        .find(|own| defaults.iter().any(|default| default.value.eq_ignore_ascii_case(&own.account)));
    if let Some(default) = defaults.first().filter(|_| main.is_none()) {
        default.refuse("the user may not use this account, so the first of the others is the default");
    }
    let main = main.unwrap_or(&all[0]);
    let user = wanted.entry(&USER, name);
    user["default_project"] = value(&main.account);
    let main_shares = shares(main.line);
    if main_shares != 1 {
        user["shares"] = value(i64::from(main_shares));
    }
    let of_account = |own: &Association<'_>| accounts.get(&own.account).map(|account| &account.inherited);
    let has_own_list =
        all.iter().any(|own| of_account(own).is_some_and(|above| above.qos != own.inherited.qos));
    if has_own_list {
        user["qos"] = names(all.iter().flat_map(|own| &own.inherited.qos).collect::<BTreeSet<_>>());
    }
    let has_own_default =
        of_account(main).is_some_and(|above| above.usable_default() != main.inherited.usable_default());
    if let Some(default) = main.inherited.usable_default().filter(|_| has_own_default) {
        user["default_qos"] = value(default);
    }
    for own in all {
        let head = &own.line.own[0];
        if shares(own.line) != main_shares {
            head.differs("a user has the shares of the default account's association in all accounts");
        }
        if has_own_list && own.inherited.qos != main.inherited.qos {
            head.differs("a user with a list of QOS may use each of them in all of the user's accounts");
        }
        let applied = if has_own_default { Some(&main.inherited) } else { of_account(own) };
        if applied.and_then(Inherited::usable_default) != own.inherited.usable_default() {
            head.differs(
                "a user's own default QOS is that of the default account's association, in all accounts",
            );
        }
    }
    for (place, (_, key)) in LIMITS.into_iter().enumerate() {
        let limits: Vec<&Setting> = all.iter().filter_map(|own| own.inherited.limits[place]).collect();
        if limits.len() < all.len() {
            limits.iter().for_each(|limit| {
                limit.refuse("it is left out for users who have no limit in another account")
            });
        } else if let Some(most) = limits.iter().filter_map(|limit| limit.number()).max() {
            user[key] = value(i64::from(most));
            let shared = limits.iter().filter(|_| all.len() > 1);
            shared.for_each(|limit| {
                limit.differs("a user's largest limit counts for all of the user's accounts together")
            });
        }
    }
    for own in all {
        limit_total(wanted, own.line, "associations", &format!("users {name} projects {}", own.account));
        let level = own.line.take("AdminLevel").filter(|level| !level.is("None") && name != ROOT);
        let Some(level) = level.filter(|_| !wanted.operators.iter().any(|known| known == name)) else {
            continue;
        };
        if !level.is("Operator Administrator Admin") {
            level.mistake("it takes None, Operator or Administrator");
        }
        level.differs("an operator controls all jobs and queues, but only root changes the settings");
        wanted.operators.push(name.to_owned());
    }
}

/// The accounts and users of a dump.
#[derive(Default)]
struct Tree<'a> {
    accounts: BTreeMap<String, Account<'a>>,
    /// The lines of the accounts, and of the cluster for `root`.
    lines: BTreeMap<String, &'a Record>,
    users: BTreeMap<String, Vec<Association<'a>>>,
}

impl<'a> Tree<'a> {
    fn read(wanted: &mut Wanted<'_>, dump: &'a [Record]) -> Tree<'a> {
        let mut tree = Tree::default();
        let plain = Inherited { qos: vec![NORMAL.to_owned()], default_qos: None, limits: [None; 2] };
        let mut parent = ROOT.to_owned();
        for line in dump {
            if let Some(head) = line.head("Cluster") {
                let named = wanted.policy.get("cluster_name").and_then(|name| name.as_str());
                if tree.accounts.contains_key(ROOT) || named.is_some_and(|name| !head.is(name)) {
                    head.mistake("the dump must be of the one cluster that slurm.conf names");
                }
                let inherited = plain.with(wanted, line);
                tree.accounts.insert(
                    ROOT.into(),
                    Account { above: vec![ROOT.into()], inherited, users: BTreeSet::new() },
                );
                tree.lines.insert(ROOT.into(), line);
            } else if let Some(head) = line.head("Parent") {
                parent = head.value.to_lowercase();
            } else if let Some(head) = line.head("Account") {
                tree.add_account(wanted, &parent, head, line);
            } else if let Some(head) = line.head("User") {
                tree.add_association(wanted, &parent, head, line);
            }
        }
        tree
    }

    fn add_account(&mut self, wanted: &mut Wanted<'_>, parent: &str, head: &Setting, line: &'a Record) {
        let name = head.value.to_lowercase();
        let Some(above) = self.accounts.get(parent) else { return head.mistake(no_parent(parent)) };
        if self.accounts.contains_key(&name) {
            return head.mistake("the account is defined twice");
        }
        if is_name(head, &name) && is_name(head, &members_of(&name)) {
            let inherited = above.inherited.with(wanted, line);
            let above = [above.above.as_slice(), std::slice::from_ref(&name)].concat();
            self.accounts.insert(name.clone(), Account { above, inherited, users: BTreeSet::new() });
            self.lines.insert(name, line);
        }
    }

    fn add_association(&mut self, wanted: &mut Wanted<'_>, parent: &str, head: &Setting, line: &'a Record) {
        let Some(account) = self.accounts.get_mut(parent) else { return head.mistake(no_parent(parent)) };
        if !is_user_name(&head.value) {
            return head.mistake("it is not the name of a user");
        }
        if account.users.contains(&head.value) {
            return line.refuse("the user's first line in this account applies in every partition");
        }
        let inherited = account.inherited.with(wanted, line);
        if inherited.limits.iter().flatten().any(|limit| limit.number() == Some(0)) {
            line.own.iter().for_each(|setting| setting.is_taken.set(true));
            return head.differs(format!(
                "the user may have no jobs in {parent}, and so is left out of that account"
            ));
        }
        account.users.insert(head.value.clone());
        let association = Association { account: parent.to_owned(), line, inherited };
        self.users.entry(head.value.clone()).or_default().push(association);
    }
}

fn no_parent(parent: &str) -> String {
    format!("no earlier line defines the account {parent}; a dump begins with Cluster - 'NAME'")
}

/// Returns whether every job needs an account.
pub(super) fn import(wanted: &mut Wanted<'_>, general: &Record, dump: &[Record]) -> bool {
    let tree = Tree::read(wanted, dump);
    let enforce = general.take("AccountingStorageEnforce").filter(|enforce| !enforce.is("none 0"));
    let Some(root) = tree.accounts.get(ROOT) else {
        enforce.into_iter().for_each(|enforce| enforce.refuse("the import has no accounts; see --accounts"));
        return false;
    };
    if !enforce.is_some_and(|enforce| enforce.has("all limits safe 2")) {
        let head = &tree.lines[ROOT].own[0];
        head.differs("the limits of accounts and QOS apply, though AccountingStorageEnforce lacks `limits`");
    }
    if let Some(enforce) = enforce.filter(|enforce| enforce.has("wckeys nojobs nosteps")) {
        enforce.refuse("wckeys, nojobs and nosteps have no effect");
    }
    wanted.policy["user_shares"] = value(1);
    wanted.policy.extend(root.inherited.usable_default().map(|name| ("default_qos", name)));
    for (name, account) in &tree.accounts {
        let line = tree.lines[name];
        wanted.entry(&ACCESS_LIST, &members_of(name))["entries"] = names(&account.users);
        let project = wanted.entry(&PROJECT, name);
        project["user_lists"] = names([members_of(name)]);
        let own_shares = shares(line);
        // The users of the root compete with the accounts below it.
        project["shares"] = value(if name == ROOT { 0 } else { i64::from(own_shares) });
        if let [.., parent, _] = &account.above[..] {
            project["parent"] = value(parent);
        }
        if let Some(budget) = line.take("GrpTRESMins") {
            set_budget(project, budget);
        }
        project["qos"] = names(&account.inherited.qos);
        if let Some(default) = account.inherited.usable_default() {
            project["default_qos"] = value(default);
        }
        let below = tree.accounts.iter().filter(|(_, other)| other.above.contains(name));
        let below: Vec<&str> = below.map(|(name, _)| name.as_str()).collect();
        limit_total(wanted, line, &format!("{name}.total"), &format!("projects {}", below.join(",")));
    }
    tree.users.iter().for_each(|(name, all)| add_user(wanted, name, all, &tree.accounts));
    enforce.is_some_and(|enforce| enforce.has("all associations limits qos safe wckeys 1 2"))
}
