//! The listings of `sacctmgr show`.

use std::collections::BTreeSet;
use std::io::Write;

use files::users;
use plan::config::qos::{Limits, NORMAL, Qos};
use plan::config::settings::{Member, Settings};
use plan::config::users::Project;

use super::fields::{self, Row, title};
use super::qos::TRES;
use super::words::{Entity, Request, list};
use crate::Failure;
use crate::grid_engine::places::groups_of;
use crate::slurm::listing::Arguments;
use crate::slurm::listing::forms::{Units, long_duration};

const QOS_FORMAT: &str = "Name,Priority,GraceTime,Preempt,PreemptExemptTime,PreemptMode,Flags%40,UsageThres,UsageFactor,\
    GrpTRES,GrpTRESMins,GrpTRESRunMins,GrpJobs,GrpSubmit,GrpWall,MaxTRES,MaxTRESPerNode,MaxTRESMins,MaxWall,MaxTRESPU,\
    MaxJobsPU,MaxSubmitPU,MaxTRESPA,MaxJobsPA,MaxSubmitPA,MinTRES";
/// Slurm has more columns for users and associations. Programs parse these, so they stay as they are.
const ASSOCIATION_FORMAT: &str = "Cluster,Account,User,Partition,Share,QOS";
const ACCOUNT_FORMAT: &str = "Account,Descr,Org";
const ACCOUNT_ASSOCIATION_FORMAT: &str = "Account,Descr,Org,Cluster,ParentName,User,Share,Priority,GrpJobs,GrpNodes,GrpCPUs,\
    GrpMem,GrpSubmit,GrpWall,GrpCPUMins,MaxJobs,MaxNodes,MaxCPUs,MaxSubmit,MaxWall,MaxCPUMins,QOS,DefaultQOS";
const CLUSTER_FORMAT: &str = "Cluster,ControlHost,ControlPort,RPC,Share,GrpJobs,GrpTRES,GrpSubmit,MaxJobs,MaxTRES,MaxSubmit,MaxWall,QOS,DefaultQOS";

/// The users whom the settings name.
pub(super) fn known_users(settings: &Settings) -> Vec<String> {
    let lists = settings.projects.values().flat_map(|project| &project.user_lists);
    let members = lists.filter_map(|list| settings.access_lists.get(list)).flatten();
    let all = members.filter(|name| !name.starts_with('@')).chain(settings.users.keys());
    all.cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

/// A user with the Unix groups, which the user database may lack so far.
struct User<'a> {
    name: &'a str,
    groups: Vec<String>,
}

impl<'a> User<'a> {
    fn member(&self) -> Member<'_> {
        Member { name: self.name, groups: Some(&self.groups) }
    }

    fn projects<'s>(&self, settings: &'s Settings) -> Vec<&'s Project> {
        let admits =
            |project: &&Project| settings.admits(&project.user_lists, &project.xuser_lists, self.member());
        settings.projects.values().filter(admits).collect()
    }

    /// Leaves out a name that neither the user database nor the settings have.
    fn all(settings: &Settings, names: &'a [String]) -> Result<Vec<User<'a>>, Failure> {
        let known = known_users(settings);
        let mut all = Vec::new();
        for name in names {
            let groups = groups_of(name)?.or(known.binary_search(name).ok().map(|_| Vec::new()));
            all.extend(groups.map(|groups| User { name, groups }));
        }
        Ok(all)
    }
}

/// The accounts that admit a user.
pub(super) fn accounts_of(settings: &Settings, name: &str) -> Result<Vec<String>, String> {
    let user = User { name, groups: groups_of(name).map_err(|failure| failure.text)?.unwrap_or_default() };
    Ok(user.projects(settings).into_iter().map(|project| project.name.clone()).collect())
}

fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn tres(limits: &Limits) -> String {
    let memory = limits.memory.map(|size| Units::Fitting.mib(size.bytes()));
    let all = [
        ("cpu", text(limits.cpu)),
        ("gres/gpu", text(limits.gpu)),
        ("mem", text(memory)),
        ("node", text(limits.hosts)),
    ];
    let given = all.iter().filter(|(_, amount)| !amount.is_empty());
    given.map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(",")
}

fn qos_row(qos: &Qos) -> Row {
    let running = text(qos.max_jobs_per_user.into_iter().chain(qos.per_user.jobs).min());
    let description = if qos.name == NORMAL { "Normal QOS default" } else { &qos.name };
    let mut row = Row::from([
        ("Name", qos.name.clone()),
        ("Descr", qos.description.as_deref().unwrap_or(description).to_owned()),
        ("Priority", qos.priority.to_string()),
        ("GraceTime", long_duration(qos.grace.as_secs())),
        ("Preempt", qos.preempt.join(",")),
        ("PreemptMode", "cluster".to_owned()),
        ("Flags", text(qos.deny_on_limit.then_some("DenyOnLimit"))),
        ("UsageFactor", "1.000000".to_owned()),
        ("MaxWall", text(qos.max_wall.map(|wall| long_duration(wall.as_secs())))),
        ("MaxJobs", running.clone()),
        ("MaxJobsPU", running),
        ("MaxSubmit", text(qos.max_submit_per_user)),
        ("MaxSubmitPU", text(qos.max_submit_per_user)),
        ("MaxJobsPA", text(qos.per_project.jobs)),
        ("MaxCPUs", text(qos.per_job.cpu)),
        ("MaxNodes", text(qos.per_job.hosts)),
        ("MaxCPUsPU", text(qos.per_user.cpu)),
        ("MaxNodesPU", text(qos.per_user.hosts)),
        ("GrpCPUs", text(qos.total.cpu)),
        ("GrpMem", text(qos.total.memory.map(|size| size.bytes() >> 20))),
        ("GrpNodes", text(qos.total.hosts)),
        ("GrpJobs", text(qos.total.jobs)),
    ]);
    let limits = [&qos.per_job, &qos.per_user, &qos.per_project, &qos.total];
    row.extend(TRES.into_iter().zip(limits).map(|((title, _), limits)| (title, tres(limits))));
    row
}

fn cluster_row(settings: &Settings) -> Row {
    Row::from([
        ("Cluster", settings.cluster_name().to_owned()),
        ("Share", "1".to_owned()),
        ("QOS", settings.qos.keys().cloned().collect::<Vec<_>>().join(",")),
        ("Def QOS", text(settings.policy.default_qos.as_ref())),
    ])
}

fn account_row(settings: &Settings, project: &Project) -> Row {
    let mut row = cluster_row(settings);
    row.extend(["Account", "Descr", "Org"].map(|title| (title, project.name.clone())));
    row.insert("Share", project.shares.to_string());
    row.extend(project.gpu_hours.map(|hours| ("GrpTRESMins", format!("gres/gpu={}", u64::from(hours) * 60))));
    row.insert("ParentName", project.parent.as_deref().unwrap_or("root").to_owned());
    row.extend((!project.qos.is_empty()).then(|| ("QOS", project.qos.join(","))));
    row.extend(project.default_qos.clone().map(|name| ("Def QOS", name)));
    row
}

/// A user in an account, or without one.
fn user_row(settings: &Settings, user: &User<'_>, project: Option<&Project>) -> Row {
    let mut row = project.map_or_else(|| cluster_row(settings), |project| account_row(settings, project));
    let own = settings.users.get(user.name);
    let account = project.map(|project| project.name.as_str());
    let usable = settings.qos.values().filter(|qos| settings.may_use_qos(qos, user.member(), account));
    let level = match user.name {
        "root" => "Administrator",
        name if settings.operators.iter().any(|operator| operator == name) => "Operator",
        _ => "None",
    };
    row.extend([
        ("User", user.name.to_owned()),
        ("Name", user.name.to_owned()),
        ("ParentName", String::new()),
        ("GrpTRESMins", String::new()),
        ("Admin", level.to_owned()),
        ("Def Acct", text(own.and_then(|own| own.default_project.as_ref()))),
        ("QOS", usable.map(|qos| qos.name.as_str()).collect::<Vec<_>>().join(",")),
        ("MaxJobs", text(own.and_then(|own| own.max_running).filter(|most| *most > 0))),
        ("MaxSubmit", text(settings.max_jobs(user.name))),
    ]);
    let default = settings.default_qos(user.name, account);
    if row.get("Def QOS").is_some_and(|name| !name.is_empty())
        || own.is_some_and(|own| own.default_qos.is_some())
    {
        row.insert("Def QOS", default.to_owned());
    }
    row.insert("Share", own.and_then(|own| own.shares).unwrap_or(settings.policy.user_shares).to_string());
    row
}

/// Whether a filter lets a name pass, in any case. An empty one lets all pass.
pub(super) fn passes(filter: &[String], name: &str) -> bool {
    filter.is_empty() || filter.iter().any(|entry| entry.eq_ignore_ascii_case(name))
}

/// The rows of the users by their accounts. With `has_accounts`, each account has a row of its own before them.
fn association_rows(
    settings: &Settings,
    users: &[User<'_>],
    accounts: &[String],
    has_accounts: bool,
) -> Vec<Row> {
    let mut rows = Vec::new();
    for project in settings.projects.values().filter(|project| passes(accounts, &project.name)) {
        rows.extend(has_accounts.then(|| account_row(settings, project)));
        let members = users
            .iter()
            .filter(|user| settings.admits(&project.user_lists, &project.xuser_lists, user.member()));
        rows.extend(members.map(|user| user_row(settings, user, Some(project))));
    }
    rows
}

/// Without names, the administrator, who `sees_all`, gets every user of the settings. Others get their own rows.
pub(super) fn show(
    settings: &Settings,
    asked: &Arguments,
    request: &Request,
    sees_all: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let is_whole = sees_all && request.users.is_empty();
    let mut names = if is_whole { known_users(settings) } else { request.users.clone() };
    if names.is_empty() {
        names.push(users::me()?.name);
    }
    let users = User::all(settings, &names)?;
    let accounts = &request.accounts;
    let is_of_association = |entry: &String| {
        !["User", "Name", "Def Acct", "Admin"].contains(&title(entry.split('%').next().unwrap_or(entry)))
    };
    let has_association_column = request.format.is_empty() || request.format.iter().any(is_of_association);
    let (default, mut rows) = match request.entity {
        Entity::Qos => {
            let named = settings.qos.values().filter(|qos| passes(&request.qos, &qos.name));
            let mut rows: Vec<Row> = named.map(qos_row).collect();
            rows.sort_by_key(|row| row.get("Name").is_none_or(|name| name != NORMAL));
            (QOS_FORMAT, rows)
        }
        Entity::Cluster => (CLUSTER_FORMAT, vec![cluster_row(settings)]),
        Entity::Association => (ASSOCIATION_FORMAT, association_rows(settings, &users, accounts, is_whole)),
        Entity::Account if request.with_associations => (
            ACCOUNT_ASSOCIATION_FORMAT,
            association_rows(settings, &users, accounts, request.users.is_empty()),
        ),
        Entity::Account if request.users.is_empty() => {
            (ACCOUNT_FORMAT, association_rows(settings, &[], accounts, true))
        }
        Entity::Account => {
            let mut rows = association_rows(settings, &users, accounts, false);
            rows.dedup_by_key(|row| row.get("Account").cloned());
            (ACCOUNT_FORMAT, rows)
        }
        Entity::User if request.with_associations || has_association_column => {
            let mut rows = association_rows(settings, &users, accounts, false);
            let alone =
                users.iter().filter(|user| settings.users.contains_key(user.name) && accounts.is_empty());
            rows.extend(
                alone
                    .filter(|user| user.projects(settings).is_empty())
                    .map(|user| user_row(settings, user, None)),
            );
            rows.sort_by_cached_key(|row| row.get("User").cloned());
            (ASSOCIATION_FORMAT, rows)
        }
        Entity::User => {
            let is_named = |user: &&User<'_>| {
                accounts.is_empty()
                    || user.projects(settings).iter().any(|project| passes(accounts, &project.name))
            };
            (
                ASSOCIATION_FORMAT,
                users.iter().filter(is_named).map(|user| user_row(settings, user, None)).collect(),
            )
        }
    };
    rows.retain(|row| {
        row.get("QOS").is_none_or(|names| names.split(',').any(|name| passes(&request.qos, name)))
    });
    rows.retain(|_| passes(&request.clusters, settings.cluster_name()));
    let format: Vec<&str> = if request.format.is_empty() {
        list(default).collect()
    } else {
        request.format.iter().map(String::as_str).collect()
    };
    fields::print(fields::OF_SACCTMGR, asked, &format, &rows, out)
}
