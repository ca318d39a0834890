//! `sshare`: the share tree, with the usage of each account and user.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use files::users;
use plan::config::settings::Settings;
use plan::config::users::Project;
use plan::planner::fair_share::{Node, Tree};
use plan::planner::{self, Groups, World};
use queue::view::{Hosts, View};

use super::fields::{self, Row};
use super::show::{accounts_of, known_users, passes};
use crate::Failure;
use crate::slurm::listing::Arguments;

const DEFAULT_FORMAT: [&str; 7] =
    ["Account%-20", "User", "RawShares", "NormShares", "RawUsage", "EffectvUsage", "FairShare"];
const LONG_FORMAT: [&str; 3] = ["LevelFS", "GrpTRESMins%20", "GrpTRESRaw"];
/// The account above all others.
const ROOT: &str = "root";

/// A user in an account, or outside all accounts.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Association {
    account: Option<String>,
    user: String,
    uid: u32,
}

/// Those of the users whom the settings name, who have jobs or usage, or who are `named`.
fn associations(view: &View, named: &[String]) -> Result<BTreeSet<Association>, Failure> {
    let active =
        view.queue.history.users.keys().chain(view.queue.counts().keys()).map(|uid| users::label(*uid));
    let names: BTreeSet<String> =
        known_users(&view.settings).into_iter().chain(active).chain(named.iter().cloned()).collect();
    let known = known_users(&view.settings);
    let mut all = BTreeSet::new();
    for user in names {
        let uid = users::number_of(&user).or(user.parse().ok()).or(known.contains(&user).then_some(u32::MAX));
        let Some(uid) = uid else { continue };
        let accounts = accounts_of(&view.settings, &user).map_err(Failure::new)?;
        let has_default = view.settings.users.get(&user).is_some_and(|own| own.default_project.is_some());
        let outside = (accounts.is_empty() || !has_default).then_some(None);
        all.extend(accounts.into_iter().map(Some).chain(outside).map(|account| Association {
            account,
            user: user.clone(),
            uid,
        }));
    }
    Ok(all)
}

struct Report<'a> {
    world: World<'a>,
    tree: Tree<'a>,
    /// The usage of the nodes below each project, and below the root.
    family_usage: BTreeMap<Option<&'a str>, f64>,
}

impl<'a> Report<'a> {
    /// Its shares and its usage, each as a part of its siblings'.
    fn parts(&self, node: Node<'a>) -> Option<(f64, f64)> {
        let standing = self.tree.standings.get(&node)?;
        Some((
            standing.long_term,
            standing.usage / self.family_usage[&node.parent(self.world.settings)].max(1.0),
        ))
    }

    fn figures(&self, node: Node<'a>) -> Row {
        let (Some(standing), Some((shares, usage))) = (self.tree.standings.get(&node), self.parts(node))
        else {
            return Row::from([("RawShares", "parent".to_owned())]);
        };
        let upwards =
            std::iter::successors(Some(node), |node| node.parent(self.world.settings).map(Node::Project));
        let overuse: f64 = upwards
            .filter_map(|node| self.parts(node))
            .map(|(shares, usage)| usage / shares.max(f64::EPSILON))
            .product();
        Row::from([
            ("RawShares", standing.shares.to_string()),
            ("NormShares", format!("{shares:.6}")),
            ("RawUsage", format!("{:.0}", standing.usage / 1000.0)),
            ("EffectvUsage", format!("{usage:.6}")),
            ("LevelFS", format!("{:.6}", if shares == 0.0 { 0.0 } else { shares / usage })),
            ("FairShare", format!("{:.6}", 0.5f64.powf(overuse))),
        ])
    }

    fn of_account(&self, project: &'a Project) -> Row {
        let mut row = self.figures(Node::Project(&project.name));
        row.insert(
            "GrpTRESRaw",
            format!("gres/gpu={}", planner::spent_gpu_ms(self.world, &project.name) / 60_000),
        );
        row.extend(
            project.gpu_hours.map(|hours| ("GrpTRESMins", format!("gres/gpu={}", u64::from(hours) * 60))),
        );
        row
    }
}

/// The accounts below one, each before those below it, with their depths.
fn descend<'a>(settings: &'a Settings, above: Option<&str>, depth: usize) -> Vec<(&'a Project, usize)> {
    let below = settings.projects.values().filter(|project| project.parent.as_deref() == above);
    below
        .flat_map(|project| {
            [(project, depth)].into_iter().chain(descend(settings, Some(&project.name), depth + 1))
        })
        .collect()
}

pub(super) fn show(view: &View, asked: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let settings = &view.settings;
    let owned = |option: &str| Vec::from_iter(asked.list(&[option]).into_iter().map(str::to_owned));
    let mut named = owned("users");
    if named.is_empty() && !asked.has("all") {
        named.push(users::me()?.name);
    }
    let all = associations(view, &named)?;
    let leaf = |own: &Association| Node::of_user(settings, own.uid, own.account.as_deref());
    let holders = settings
        .projects
        .values()
        .filter(|project| project.shares > 0)
        .map(|project| (Node::Project(&project.name), ""));
    let hosts = Hosts::new();
    let groups = Groups::new();
    let world = view.world(&hosts, &groups);
    let tree = Tree::new(world, all.iter().map(|own| (leaf(own), own.user.as_str())).chain(holders));
    let mut family_usage = BTreeMap::new();
    for (node, standing) in &tree.standings {
        *family_usage.entry(node.parent(settings)).or_default() += standing.usage;
    }
    let report = Report { world, tree, family_usage };

    let has_root = settings.projects.contains_key(ROOT);
    let accounts = descend(settings, None, usize::from(!has_root))
        .into_iter()
        .map(|(project, depth)| (Some(project), depth));
    // `--Users` lists the accounts that a user can name, and the root is none.
    let is_tree = !asked.has("Users");
    let mut rows = Vec::new();
    for (project, depth) in (is_tree && !has_root).then_some((None, 0)).into_iter().chain(accounts) {
        let name = project.map_or(ROOT, |project| project.name.as_str());
        if !passes(&owned("accounts"), name) {
            continue;
        }
        let mut add = |mut row: Row, depth: usize| {
            row.insert("Account", format!("{:1$}{name}", "", if is_tree { depth } else { 0 }));
            row.insert("Cluster", settings.cluster_name().to_owned());
            rows.push(row);
        };
        if is_tree {
            let usage = format!("{:.0}", report.family_usage.get(&None).unwrap_or(&0.0) / 1000.0);
            add(
                project
                    .map_or_else(|| Row::from([("RawUsage", usage)]), |project| report.of_account(project)),
                depth,
            );
        }
        for own in all.iter().filter(|own| {
            own.account.as_ref() == project.map(|project| &project.name) && passes(&named, &own.user)
        }) {
            let mut row = report.figures(leaf(own));
            row.insert("User", own.user.clone());
            add(row, depth + 1);
        }
    }
    let mut format = asked.list(&["format"]);
    if format.is_empty() {
        format
            .extend(DEFAULT_FORMAT.into_iter().chain(LONG_FORMAT.into_iter().filter(|_| asked.has("long"))));
    }
    fields::print(fields::OF_SSHARE, asked, &format, &rows, out)
}
