//! Adds and changes users and accounts.
//!
//! Slurm keeps settings for each pair of a user and an account. Here a user's settings apply in all of the user's accounts.

use plan::config::qos::NORMAL;
use plan::config::settings::Settings;
use queue::editor::document::{Files, new_object};
use queue::editor::forms;
use queue::editor::kinds::{ACCESS_LIST, Kind};
use toml_edit::{Table, Value};

use super::Outcome;
use super::entries::{
    PROJECT, USER, changed, count, gpu_hours, is_user_name, members_of, put_strings, strings,
};
use super::fields::title;
use super::qos::spelled;
use super::show::{accounts_of, known_users};
use super::words::{Assignment, Request, list};

/// A user or an account that is being changed.
struct Change<'a> {
    settings: &'a Settings,
    table: Table,
    name: &'a str,
    /// The accounts of a user. `None` for an account.
    accounts: Option<Vec<String>>,
    warnings: &'a mut Vec<String>,
}

fn entry(files: &Files, kind: &Kind, name: &str) -> Table {
    files.entry(kind, name).unwrap_or_else(|| new_object(kind, name))
}

fn default_qos(settings: &Settings, text: &str) -> Option<Value> {
    (!text.is_empty() && text != "-1").then(|| spelled(&settings.qos, text).into())
}

impl Change<'_> {
    /// The list of QOS that `+=` and `-=` begin with.
    fn qos_so_far(&self, change: &str) -> Vec<String> {
        let own = strings(&self.table, "qos");
        if !own.is_empty() {
            return own;
        }
        let projects = self.accounts.iter().flatten().filter_map(|name| self.settings.projects.get(name));
        let mut inherited: Vec<String> = projects.flat_map(|project| project.qos.clone()).collect();
        inherited.sort_unstable();
        inherited.dedup();
        match () {
            () if !inherited.is_empty() => inherited,
            () if change.starts_with('-') => self.settings.qos.keys().cloned().collect(),
            () => vec![self.settings.policy.default_qos.as_deref().unwrap_or(NORMAL).to_owned()],
        }
    }

    fn set_qos(&mut self, change: &str) -> Result<(), String> {
        let mut entries = Vec::new();
        for entry in list(change) {
            let bare = entry.trim_start_matches(['+', '-']);
            let name = spelled(&self.settings.qos, bare);
            if !self.settings.qos.contains_key(&name) {
                return Err(format!("You gave a bad qos '{bare}'. `sacctmgr show qos` lists them"));
            }
            entries.push(format!("{}{name}", &entry[..entry.len() - bare.len()]));
        }
        let names = changed(&self.qos_so_far(change), &entries.join(","));
        if names.is_empty() && !entries.is_empty() {
            return Err(format!("{} would have no QOS left", self.name));
        }
        put_strings(&mut self.table, "qos", &names);
        Ok(())
    }

    fn set(&mut self, files: &mut Files, Assignment { key, value }: &Assignment) -> Result<(), String> {
        let number = || count(value).map_err(|reason| format!("Bad {key} value: {reason}"));
        let refuse = |reason: &str| Err(format!("{key}={value} cannot be honoured: {reason}"));
        match (title(key), &self.accounts) {
            ("QOS", _) => self.set_qos(value)?,
            ("Def QOS", _) => forms::put(&mut self.table, "default_qos", default_qos(self.settings, value)),
            ("Share", None) if value.eq_ignore_ascii_case("parent") => {
                forms::put(&mut self.table, "shares", Some(0.into()))
            }
            ("Share", Some(_)) if value.eq_ignore_ascii_case("parent") => {
                return refuse("each user has shares of their own");
            }
            ("Share", _) => forms::put(&mut self.table, "shares", number()?.map(Value::from)),
            ("Descr" | "Org", None) => self.warnings.push(format!("{key} is not stored")),
            ("ParentName", None) => {
                let parent = Some(spelled(&self.settings.projects, value))
                    .filter(|name| name != "root" || self.settings.projects.contains_key(name));
                forms::put(&mut self.table, "parent", parent.map(Value::from));
            }
            ("GrpTRESMins", None) => match gpu_hours(value) {
                Ok(hours) => forms::put(&mut self.table, "gpu_hours", hours.map(Value::from)),
                Err(reason) => return refuse(&reason),
            },
            ("Def Acct", Some(accounts)) => {
                let account = spelled(&self.settings.projects, value);
                if !accounts.contains(&account) {
                    return Err(format!("{} is not associated with the account {account}", self.name));
                }
                forms::put(&mut self.table, "default_project", Some(account.into()));
            }
            ("MaxJobs" | "MaxSubmit", Some(_)) if number()? == Some(0) => {
                return refuse("to stop a user, use xuser_lists of the queues");
            }
            ("MaxJobs", Some(_)) => forms::put(&mut self.table, "max_running", number()?.map(Value::from)),
            ("MaxSubmit", Some(_)) => forms::put(&mut self.table, "max_jobs", number()?.map(Value::from)),
            ("Admin", Some(_)) => {
                let sign = match value.to_ascii_lowercase().as_str() {
                    "none" => '-',
                    "operator" => '+',
                    _ => return refuse("there are None and Operator, and only root changes the settings"),
                };
                let operators =
                    changed(&strings(&files.document, "operators"), &format!("{sign}{}", self.name));
                put_strings(&mut files.document, "operators", &operators);
            }
            _ => return refuse("sacctmgr --help lists the keys; other limits belong in a QOS"),
        }
        Ok(())
    }

    fn apply(mut self, files: &mut Files, assignments: &[Assignment]) -> Result<(), String> {
        assignments.iter().try_for_each(|assignment| self.set(files, assignment))?;
        files.put(if self.accounts.is_some() { &USER } else { &PROJECT }, self.name, Some(self.table));
        Ok(())
    }
}

fn accounts_named(settings: &Settings, request: &Request) -> Vec<String> {
    let names = request.accounts.iter().map(|name| spelled(&settings.projects, name));
    names.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// A new account admits nobody, and allows only the cluster's default QOS.
pub(super) fn add_accounts(
    files: &mut Files,
    settings: &Settings,
    request: &Request,
) -> Result<Outcome, String> {
    let mut names = accounts_named(settings, request);
    names.retain(|name| !settings.projects.contains_key(name));
    let mut outcome = Outcome::of("Adding Account(s)", &names, "Nothing new added.");
    outcome.lines.extend(outcome.is_changed.then(|| " Associations".to_owned()));
    for name in &names {
        let members = members_of(name);
        let access_list = entry(files, &ACCESS_LIST, &members);
        files.put(&ACCESS_LIST, &members, Some(access_list));
        let mut table = new_object(&PROJECT, name);
        put_strings(&mut table, "user_lists", &[members]);
        put_strings(
            &mut table,
            "qos",
            &[settings.policy.default_qos.as_deref().unwrap_or(NORMAL).to_owned()],
        );
        let change = Change { settings, table, name, accounts: None, warnings: &mut outcome.warnings };
        change.apply(files, &request.assignments)?;
        outcome.lines.push(format!("  A = {name:<10.10} C = {:<10.10}", settings.cluster_name()));
    }
    Ok(outcome)
}

/// Puts a user into the access list of an account.
fn admit(files: &mut Files, account: &str, user: &str) {
    let members = members_of(account);
    let mut access_list = entry(files, &ACCESS_LIST, &members);
    let entries = changed(&strings(&access_list, "entries"), &format!("+{user}"));
    put_strings(&mut access_list, "entries", &entries);
    files.put(&ACCESS_LIST, &members, Some(access_list));
    let mut project = entry(files, &PROJECT, account);
    let lists = changed(&strings(&project, "user_lists"), &format!("+{members}"));
    put_strings(&mut project, "user_lists", &lists);
    files.put(&PROJECT, account, Some(project));
}

pub(super) fn add_users(
    files: &mut Files,
    settings: &Settings,
    request: &Request,
) -> Result<Outcome, String> {
    let default = request.assignments.iter().filter(|given| title(&given.key) == "Def Acct");
    let given = request.accounts.iter().chain(default.map(|given| &given.value));
    let given: Vec<String> = given.map(|name| spelled(&settings.projects, name)).collect();
    let first = given.first().ok_or("Need name of account to add user to.")?;
    if let Some(unknown) = given.iter().find(|name| !settings.projects.contains_key(*name)) {
        return Err(format!("This account '{unknown}' doesn't exist."));
    }
    let mut users = Vec::new();
    let mut associations = Vec::new();
    let mut warnings = Vec::new();
    for name in &request.users {
        if !is_user_name(name) {
            return Err(format!("{name:?} is not the name of a user"));
        }
        let mut accounts = accounts_of(settings, name)?;
        let is_new = !settings.users.contains_key(name);
        let mut added: Vec<&String> =
            given.iter().filter(|account| is_new || !accounts.contains(account)).collect();
        added.sort_unstable();
        added.dedup();
        if added.is_empty() {
            continue;
        }
        for account in added {
            if !accounts.contains(account) {
                admit(files, account, name);
                accounts.push(account.clone());
            }
            associations
                .push(format!("U = {name:<9.9} A = {account:<10.10} C = {:<10.10}", settings.cluster_name()));
        }
        users.extend(is_new.then(|| name.clone()));
        warnings.extend(
            files::users::number_of(name).is_none().then(|| format!("There is no uid for user '{name}'")),
        );
        let mut table = entry(files, &USER, name);
        table.entry("default_project").or_insert(toml_edit::value(first));
        warn_of_other_accounts(&mut warnings, name, &accounts, request);
        Change { settings, table, name, accounts: Some(accounts), warnings: &mut warnings }
            .apply(files, &request.assignments)?;
    }
    let mut outcome =
        Outcome { warnings, ..Outcome::of("Associations =", &associations, "Nothing new added.") };
    if !users.is_empty() {
        outcome.lines.splice(0..0, Outcome::of("Adding User(s)", &users, "").lines);
    }
    Ok(outcome)
}

/// Whether a key belongs to the user, and not to an association.
fn is_of_user(assignment: &Assignment) -> bool {
    ["Def Acct", "Admin"].contains(&title(&assignment.key))
}

fn warn_of_other_accounts(warnings: &mut Vec<String>, user: &str, accounts: &[String], request: &Request) {
    let is_named = |account: &String| request.accounts.iter().any(|name| name.eq_ignore_ascii_case(account));
    if !request.accounts.is_empty()
        && !accounts.iter().all(is_named)
        && !request.assignments.iter().all(is_of_user)
    {
        warnings
            .push(format!("the settings of {user} apply in all of these accounts: {}", accounts.join(", ")));
    }
}

pub(super) fn modify_users(
    files: &mut Files,
    settings: &Settings,
    request: &Request,
) -> Result<Outcome, String> {
    let only = accounts_named(settings, request);
    let known = known_users(settings);
    let names = if request.users.is_empty() { &known } else { &request.users };
    let is_of_users = request.assignments.iter().all(is_of_user);
    let mut lines = Vec::new();
    let mut warnings = Vec::new();
    for name in names.iter().filter(|name| known.contains(name) || files::users::number_of(name).is_some()) {
        let accounts = accounts_of(settings, name)?;
        let named: Vec<&String> =
            accounts.iter().filter(|own| only.is_empty() || only.contains(own)).collect();
        if named.is_empty() && !only.is_empty() {
            continue;
        }
        if is_of_users || named.is_empty() {
            lines.push(name.clone());
        } else {
            let line = |account: &&String| {
                format!("C = {:<10} A = {account:<20} U = {name:<9}", settings.cluster_name())
            };
            lines.extend(named.iter().map(line));
        }
        warn_of_other_accounts(&mut warnings, name, &accounts, request);
        let table = entry(files, &USER, name);
        Change { settings, table, name, accounts: Some(accounts), warnings: &mut warnings }
            .apply(files, &request.assignments)?;
    }
    let heading = if is_of_users { "Modified users..." } else { "Modified user associations..." };
    Ok(Outcome { warnings, ..Outcome::of(heading, &lines, "Nothing modified") })
}

/// As in Slurm, `QOS+=` and `QOS-=` also reach the account's users who have lists of their own.
pub(super) fn modify_accounts(
    files: &mut Files,
    settings: &Settings,
    request: &Request,
) -> Result<Outcome, String> {
    let mut names = accounts_named(settings, request);
    names.retain(|name| settings.projects.contains_key(name));
    let line = |name: &String| {
        format!(
            "C = {:<10} A = {name} of {}",
            settings.cluster_name(),
            settings.projects[name].parent.as_deref().unwrap_or("root")
        )
    };
    let lines: Vec<String> = names.iter().map(line).collect();
    let mut outcome = Outcome::of("Modified account associations...", &lines, "Nothing modified");
    for name in &names {
        let table = entry(files, &PROJECT, name);
        Change { settings, table, name, accounts: None, warnings: &mut outcome.warnings }
            .apply(files, &request.assignments)?;
    }
    let mut relative = request.assignments.clone();
    relative.retain(|given| title(&given.key) == "QOS" && given.value.starts_with(['+', '-']));
    for (name, _) in settings.users.iter().filter(|(_, user)| !relative.is_empty() && !user.qos.is_empty()) {
        let accounts = accounts_of(settings, name)?;
        if accounts.iter().any(|account| names.contains(account)) {
            let table = entry(files, &USER, name);
            Change { settings, table, name, accounts: Some(accounts), warnings: &mut outcome.warnings }
                .apply(files, &relative)?;
        }
    }
    Ok(outcome)
}

/// `files` is at `scheduler.toml`.
pub(super) fn modify_cluster(
    files: &mut Files,
    settings: &Settings,
    request: &Request,
) -> Result<Outcome, String> {
    for Assignment { key, value } in &request.assignments {
        if title(key) != "Def QOS" {
            return Err(format!("{key}={value} cannot be honoured: the cluster has only DefaultQOS"));
        }
        forms::put(&mut files.document, "default_qos", default_qos(settings, value));
    }
    let line = format!("C = {:<10} A = root", settings.cluster_name());
    Ok(Outcome::of("Modified cluster defaults for associations...", &[line], ""))
}
