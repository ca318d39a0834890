//! `sprio`: the priorities of the waiting jobs, and what they are made of.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use plan::config::policy::Policy;
use plan::planner::{self, Groups, Rank};
use queue::view::Hosts;

use super::listing::forms::Units;
use super::listing::jobs::{JobRow, Listing, PRIORITY_SCALE, Selection, Stage};
use super::listing::table::{self, Cell, Field};
use super::listing::{Arguments, owner_names};
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};

const HELP: &str = "\
usage: sprio [options]

Shows the priority of each job that waits for its turn. It is SITE + AGE + FAIRSHARE + QOS - NICE, and the highest goes first.

  -j, --jobs=ID,...          only these jobs
  -u, --user=USER,...        only these users' jobs
  -p, --partition=NAME,...   only jobs in these partitions
  -l, --long                 also the user, the account and the name of the QOS
  -n, --norm                 the factors from 0 to 1, without their weights
  -w, --weights              the weight of each factor
  -o, --format=FORMAT        the columns by their letters, such as '%.15i %.8u %.10Y %.10F'
  -S, --sort=[-]LETTER,...   the order; -Y has the next job first
  -h, --noheader             no header
      --help                 this text
";

const OPTIONS: [Known; 10] = [
    ("clusters", Some('M'), Takes::Value),
    ("format", Some('o'), Takes::Value),
    ("jobs", Some('j'), Takes::Value),
    ("long", Some('l'), Takes::Nothing),
    ("noheader", Some('h'), Takes::Nothing),
    ("norm", Some('n'), Takes::Nothing),
    ("partition", Some('p'), Takes::Value),
    ("sort", Some('S'), Takes::Value),
    ("user", Some('u'), Takes::Value),
    ("weights", Some('w'), Takes::Nothing),
];
const DEFAULT_FORMAT: &str = "%.15i %9r %.10Y %.10S %.10A %.10F %.10Q %.11N";
const LONG_FORMAT: &str = "%.15i %9r %.8u %.8o %.10Y %.10S %.10A %.10F %.10n %.10Q %.11N";
const NORM_FORMAT: &str = "%.15i %9r %10y %10a %10f %10q";
/// The factor of a job without `--nice`.
const NOT_NICE: f64 = 0.5;

/// Runs `sprio` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("sprio", args, HELP, sprio)
}

struct Row<'a> {
    job: JobRow<'a>,
    rank: Rank,
    policy: &'a Policy,
}

fn points(value: f64) -> Cell {
    Cell::number((value * PRIORITY_SCALE).round() as i64)
}

fn factor(value: f64) -> Cell {
    Cell::ordered((value * 1e12) as i64, format!("{value:.7}"))
}

fn fields<'a>() -> Vec<Field<Row<'a>>> {
    let field = Field::<Row<'a>>::new;
    vec![
        field('i', "JobID", "JOBID", |row| Cell::number(row.job.id.0)),
        field('r', "Partition", "PARTITION", |row| Cell::text(&row.job.partition)),
        field('u', "User", "USER", |row| Cell::typed(row.job.owner)),
        field('o', "Account", "ACCOUNT", |row| Cell::typed(row.job.account.unwrap_or("(null)"))),
        field('n', "QOSName", "QOSNAME", |row| Cell::text(row.job.qos())),
        field('Y', "Priority", "PRIORITY", |row| Cell::number(row.job.priority)),
        field('y', "NormPriority", "PRIORITY", |row| factor(row.rank.priority)),
        field('S', "Site", "SITE", |row| points(row.policy.weight_priority * NOT_NICE)),
        field('N', "Nice", "NICE", |row| points(row.policy.weight_priority * (NOT_NICE - row.rank.own))),
        field('A', "Age", "AGE", |row| points(row.policy.weight_age * row.rank.age)),
        field('a', "NormAge", "AGE", |row| factor(row.rank.age)),
        field('F', "FairShare", "FAIRSHARE", |row| points(row.policy.weight_ticket * row.rank.normalized)),
        field('f', "NormFairShare", "FAIRSHARE", |row| factor(row.rank.normalized)),
        field('Q', "QOS", "QOS", |row| points(row.policy.weight_qos * row.rank.qos)),
        field('q', "NormQOS", "QOS", |row| factor(row.rank.qos)),
    ]
}

fn write_weights(out: &mut Output, asked: &Arguments, policy: &Policy) -> Result<(), Failure> {
    let weights =
        [policy.weight_age, policy.weight_ticket, policy.weight_qos].map(|weight| points(weight).text);
    let header = ("JOBID", ["AGE", "FAIRSHARE", "QOS"].map(str::to_owned));
    for (title, [age, fair_share, qos]) in
        [header, ("Weights", weights)].into_iter().skip(asked.has("noheader").into())
    {
        writeln!(out, "{title:>15} {age:>10} {fair_share:>10} {qos:>10}")?;
    }
    Ok(())
}

fn sprio(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &[("format", "SPRIO_FORMAT")], args)?;
    if let Some(word) = asked.words.first() {
        return Err(Failure::new(format!("Unrecognized option: {word}")));
    }
    let listing = Listing::new(asked.view()?, None, Units::Fitting)?;
    let view = &listing.view;
    let policy = &view.settings.policy;
    if asked.has("weights") {
        return write_weights(out, &asked, policy);
    }
    let names = |user: &str| owner_names(user).ok_or_else(|| Failure::new(format!("Invalid user: {user}")));
    let owners = asked.list(&["user"]).into_iter().map(names).collect::<Result<Vec<_>, _>>()?;
    let partitions = asked.list(&["partition"]);
    let selection = Selection::new(&Selection::words(&asked.values(&["jobs"]))?, view, listing.now_s)?;
    let mut jobs = listing.rows(&selection, false);
    jobs.retain(|job| {
        job.stage == Stage::Pending
            && !job.state.is_kept()
            && job.is_in(&partitions)
            && (owners.is_empty() || owners.iter().any(|names| names.contains(job.owner)))
    });
    jobs.dedup_by_key(|job| job.id);
    let ranks = planner::ranks(view.world(&Hosts::new(), &Groups::new()));
    let rows = Vec::from_iter(
        jobs.into_iter().filter_map(|job| Some(Row { rank: *ranks.get(&job.id)?, job, policy })),
    );
    if rows.is_empty() && selection.count > 0 {
        return Err(Failure::verbatim("Unable to find jobs matching user/id(s) specified", 1));
    }
    let format = match () {
        () if asked.has("norm") => NORM_FORMAT,
        () if asked.has("long") => LONG_FORMAT,
        () => DEFAULT_FORMAT,
    };
    let fields = fields();
    let rows = table::sort(rows, asked.value("sort").unwrap_or("i"), &fields)?;
    Ok(asked.table(format, &fields)?.write(out, !asked.has("noheader"), &rows)?)
}
