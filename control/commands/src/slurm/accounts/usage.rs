//! `sreport`: what accounts and users have held in a period, from the accounting and the runs that have not ended.

use std::collections::BTreeMap;
use std::io::Write;

use files::clock::now_ms;
use plan::config::settings::Settings;
use queue::accounting::{self, Wanted};
use queue::view::View;

use super::fields::{self, Row};
use super::show::passes;
use super::words::{abbreviates, list};
use crate::Failure;
use crate::slurm::listing::Arguments;
use crate::slurm::listing::forms::{Units, moment};
use crate::slurm::listing::jobs::{JobRow, Listing, Resources, Selection};
use crate::slurm::listing::nodes::{self, Node};
use crate::slurm::sacct::window;

/// The account of the jobs that have none, and the sum of all.
const ROOT: &str = "root";
const TOP_COUNT: usize = 10;
/// The resources. Memory counts in MiB.
const TRES: [(&str, Amount); 4] = [
    ("cpu", |held| held.cpus.into()),
    ("mem", |held| held.memory_bytes.unwrap_or(0) >> 20),
    ("billing", |held| held.billing),
    ("gres/gpu", |held| held.gpus),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Utilization,
    AccountsByUser,
    UsersByAccount,
    TopUsers,
}

/// A report's two words, its title and its columns.
const KINDS: [([&str; 2], Kind, &str, &str); 4] = [
    (
        ["cluster", "Utilization"],
        Kind::Utilization,
        "Cluster Utilization",
        "Cluster,TRESName,Allocated,Idle,Reported",
    ),
    (
        ["cluster", "AccountUtilizationByUser"],
        Kind::AccountsByUser,
        "Cluster/Account/User Utilization",
        "Cluster,Account,Login,TRESName,Used",
    ),
    (
        ["cluster", "UserUtilizationByAccount"],
        Kind::UsersByAccount,
        "Cluster/User/Account Utilization",
        "Cluster,Login,Account,TRESName,Used",
    ),
    (["user", "TopUsage"], Kind::TopUsers, "Top Users", "Cluster,Login,Account,TRESName,Used"),
];

/// What a job holds of a resource.
type Amount = fn(&Resources) -> u64;
/// Each of [`TRES`] times seconds.
type Held = [u64; 4];

/// The words behind a report's name.
struct Conditions {
    since_s: i64,
    until_s: i64,
    users: Vec<String>,
    accounts: Vec<String>,
    format: Option<String>,
    count: usize,
}

impl Conditions {
    fn parse(words: &[String]) -> Result<Conditions, Failure> {
        let now_s = now_ms() / 1000;
        let time = |text: &str| {
            window::parse(text, now_s)
                .ok_or_else(|| Failure::new(format!("Invalid time specification: {text}")))
        };
        let today_s = time("today")?;
        let mut all = Conditions {
            since_s: today_s - 86_400,
            until_s: today_s,
            users: Vec::new(),
            accounts: Vec::new(),
            format: None,
            count: TOP_COUNT,
        };
        for word in words {
            let unknown = || Failure::new(format!("Unknown condition: {word}"));
            match word.split_once('=') {
                Some((key, value)) if abbreviates(key, "start") => all.since_s = time(value)?,
                Some((key, value)) if abbreviates(key, "end") => all.until_s = time(value)?,
                Some((key, value)) if abbreviates(key, "users") => {
                    all.users.extend(list(value).map(str::to_owned))
                }
                Some((key, value)) if abbreviates(key, "accounts") => {
                    all.accounts.extend(list(value).map(str::to_owned))
                }
                Some((key, value)) if abbreviates(key, "format") => all.format = Some(value.to_owned()),
                Some((key, value)) if abbreviates(key, "topcount") => {
                    all.count = value.parse().map_err(|_| unknown())?
                }
                _ => return Err(unknown()),
            }
        }
        all.until_s = all.until_s.min(now_s);
        if all.since_s >= all.until_s {
            return Err(Failure::new(
                "the period is empty; without end= it ends with yesterday, so add end=now",
            ));
        }
        Ok(all)
    }
}

fn add(sum: &mut Held, more: Held) {
    sum.iter_mut().zip(more).for_each(|(sum, more)| *sum = sum.saturating_add(more));
}

/// By account and user. A run counts with its part of the period.
fn held(listing: &Listing, conditions: &Conditions) -> Result<BTreeMap<(String, String), Held>, Failure> {
    let view = &listing.view;
    let mut all = BTreeMap::new();
    let mut count = |row: &JobRow<'_>| {
        let Some(started_s) = row.started_s else { return };
        let seconds =
            row.ended_s.unwrap_or(i64::MAX).min(conditions.until_s) - started_s.max(conditions.since_s);
        let account = row.account.unwrap_or(ROOT);
        let is_in = |wanted: &String| {
            wanted.eq_ignore_ascii_case(account) || view.settings.is_within(account, wanted)
        };
        if seconds > 0
            && passes(&conditions.users, row.owner)
            && (conditions.accounts.is_empty() || conditions.accounts.iter().any(is_in))
        {
            let resources = row.resources();
            let own = TRES.map(|(_, amount)| amount(&resources).saturating_mul(seconds.unsigned_abs()));
            add(all.entry((account.to_owned(), row.owner.to_owned())).or_default(), own);
        }
    };
    listing.rows(&Selection::default(), false).iter().for_each(&mut count);
    let wanted = Wanted { since_s: conditions.since_s, is_exhaustive: true, ..Wanted::default() };
    accounting::search(&view.layout, &view.lines, &wanted, |_, line| {
        if let Some(entry) = plan::accounting::Entry::parse(line) {
            count(&JobRow::of_entry(listing, &entry, plan::Ranges::default()));
        }
    })?;
    Ok(all)
}

/// What the present hosts have together.
fn capacity(view: &View) -> Result<Held, Failure> {
    let nodes = nodes::load(view)?;
    let sum = |part: fn(&Node) -> u64| nodes.iter().map(part).sum::<u64>();
    let gpus = sum(|node| {
        node.gres.iter().filter(|gres| gres.name.split(':').next() == Some("gpu")).map(|gres| gres.all).sum()
    });
    let cpus = sum(|node| node.cpus.into());
    let bytes = sum(|node| node.memory_bytes);
    Ok([cpus, bytes >> 20, view.settings.policy.billing.of(cpus, bytes, gpus, &BTreeMap::new()) as u64, gpus])
}

/// Adds a sum for each account, which includes the accounts below it. Its user is empty.
fn with_accounts(
    settings: &Settings,
    of_users: &BTreeMap<(String, String), Held>,
) -> Vec<((String, String), Held)> {
    let path = |account: &str| {
        let mut names = Vec::from_iter(settings.lineage(Some(account)).map(|project| project.name.clone()));
        names.splice(0..names.len().min(1), [account.to_owned()]);
        names.retain(|name| name != ROOT);
        Vec::from_iter([ROOT.to_owned()].into_iter().chain(names.into_iter().rev()))
    };
    let mut all: BTreeMap<(Vec<String>, String), Held> = BTreeMap::new();
    for ((account, user), own) in of_users {
        let path = path(account);
        (1..=path.len())
            .for_each(|depth| add(all.entry((path[..depth].to_vec(), String::new())).or_default(), *own));
        all.insert((path, user.clone()), *own);
    }
    all.into_iter().map(|((mut path, user), own)| ((path.pop().unwrap_or_default(), user), own)).collect()
}

pub(super) fn show(view: View, asked: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let is_meant = |names: &[&str; 2]| {
        asked.words.len() >= 2 && names.iter().zip(&asked.words).all(|(name, word)| abbreviates(word, name))
    };
    let (_, kind, title, columns) = KINDS
        .into_iter()
        .find(|(names, ..)| is_meant(names))
        .ok_or_else(|| Failure::new("there is no such report (sreport --help lists them)"))?;
    let conditions = Conditions::parse(&asked.words[2..])?;
    let place_of = |name: &str| {
        TRES.iter().position(|(known, _)| known.eq_ignore_ascii_case(name)).ok_or_else(|| {
            Failure::new(format!("--tres takes cpu, mem, billing, gres/gpu or all, not {name:?}"))
        })
    };
    let places: Vec<usize> = match asked.value("tres").unwrap_or("cpu") {
        all if all.eq_ignore_ascii_case("all") => (0..TRES.len()).collect(),
        names => list(names).map(place_of).collect::<Result<_, _>>()?,
    };
    let units = [("Seconds", 1), ("Minutes", 60), ("Hours", 3600), ("Percent", 0)];
    let given = asked.value("time").unwrap_or("minutes");
    let (unit, unit_s) = units
        .into_iter()
        .find(|(name, _)| abbreviates(given, name))
        .ok_or_else(|| Failure::new(format!("-t takes seconds, minutes, hours or percent, not {given:?}")))?;

    let listing = Listing::new(view, None, Units::Fitting)?;
    let settings = &listing.view.settings;
    let period_s = conditions.until_s.abs_diff(conditions.since_s);
    let reported = capacity(&listing.view)?.map(|amount| amount.saturating_mul(period_s));
    let of_users = held(&listing, &conditions)?;
    let mut lines = Vec::from_iter(of_users.clone());
    let amount = |own: &Held| std::cmp::Reverse(places.first().map(|place| own[*place]));
    match kind {
        Kind::Utilization => {
            lines = vec![with_accounts(settings, &of_users).into_iter().next().unwrap_or_default()]
        }
        Kind::AccountsByUser => lines = with_accounts(settings, &of_users),
        Kind::UsersByAccount | Kind::TopUsers => lines.sort_by_key(|(_, own)| amount(own)),
    }
    lines.truncate(if kind == Kind::TopUsers { conditions.count } else { usize::MAX });
    let row = |((account, user), own): &((String, String), Held), place: usize| {
        let shown = |amount: u64| match unit_s {
            0 => format!("{:.2}%", amount as f64 * 100.0 / reported[place].max(1) as f64),
            _ => ((amount + unit_s / 2) / unit_s).to_string(),
        };
        Row::from([
            ("Cluster", settings.cluster_name().to_owned()),
            ("Account", account.clone()),
            ("Login", user.clone()),
            ("TRES Name", TRES[place].0.to_owned()),
            ("Used", shown(own[place])),
            ("Allocated", shown(own[place])),
            ("Idle", shown(reported[place].saturating_sub(own[place]))),
            ("Reported", shown(reported[place])),
        ])
    };
    let rows = Vec::from_iter(
        lines
            .iter()
            .flat_map(|line| places.iter().map(move |place| (line, *place)))
            .map(|(line, place)| row(line, place)),
    );
    if !asked.has("noheader") {
        let [start, end] = [conditions.since_s, conditions.until_s - 1].map(|at_s| moment(Some(at_s), ""));
        writeln!(
            out,
            "{0}\n{title} {start} - {end} ({period_s} secs)\nUsage reported in TRES {unit}\n{0}",
            "-".repeat(80)
        )?;
    }
    let format = Vec::from_iter(list(conditions.format.as_deref().unwrap_or(columns)));
    fields::print(fields::OF_SREPORT, asked, &format, &rows, out)
}
