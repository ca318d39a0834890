//! `sacct`: the jobs that wait, run or have ended, from the queue and the accounting.
//!
//! 1. No text of a user holds the delimiter or a line break, so each parsable row has the same number of fields
//!    (`names_and_comments_break_no_row` in the tests of `control`).

pub(super) mod columns;
pub(super) mod fields;
pub(super) mod window;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;

use files::clock::now_ms;
use queue::accounting::Wanted;

use super::json;
use super::listing::forms::Units;
use super::listing::jobs::{JobRow, Listing, Selection};
use super::listing::steps::StepReader;
use super::listing::{Arguments, owner_names, passes};
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};
use columns::Columns;
use fields::Line;
use window::Window;

const HELP: &str = "\
usage: sacct [options]

Shows your jobs since midnight, with their states and what they have used. Root sees those of all users.

  -j, --jobs=ID,...          these jobs, tasks or steps, such as 12, 12_3 or 12.0, of any user and any time
  -u, --user=USER,...        these users' jobs; -a, --allusers for all
  -S, --starttime=TIME       jobs since then, such as 2027-01-31T10:00, 09:00 or now-2days
  -E, --endtime=TIME         jobs until then
  -s, --state=STATE,...      jobs that were in these states between -S and -E; both default to now
  --name=NAME,...            only jobs with these names
  -r, --partition=NAME,...   only jobs in these partitions
  -A, --accounts=NAME,...    only jobs of these accounts
  -g, --group=GROUP,...      only jobs of these groups
  -q, --qos=NAME,...         only jobs with these qualities of service
  -N, --nodelist=HOSTS       only jobs on these nodes
  -W, --wckeys=KEY,...       only jobs with these keys
  -X, --allocations          no rows of steps, which have the memory that a job has used
  -D, --duplicates           also the earlier runs of requeued jobs
  --array                    one row for each task of an array
  -T, --truncate             limit starts and ends to -S and -E
  -o, --format=FIELD,...     the columns; FIELD%WIDTH sets a width
  -e, --helpformat           list the fields
  -b, --brief; -l, --long    fewer or more columns
  -P, --parsable2            separate the columns by |; -p, --parsable adds one at the end
  --delimiter=TEXT           another separator
  -n, --noheader             no header
  --units=K|M|G|T|P          the unit of sizes; --noconvert leaves KiB and MiB
      --json                 in the form of Slurm 24.05
  --help                     this text
";

const OPTIONS: [Known; 34] = [
    json::OPTION,
    ("accounts", Some('A'), Takes::Value),
    ("allclusters", Some('L'), Takes::Nothing),
    ("allocations", Some('X'), Takes::Nothing),
    ("allusers", Some('a'), Takes::Nothing),
    ("array", None, Takes::Nothing),
    ("brief", Some('b'), Takes::Nothing),
    ("clusters", Some('M'), Takes::Value),
    ("delimiter", None, Takes::Value),
    ("duplicates", Some('D'), Takes::Nothing),
    ("endtime", Some('E'), Takes::Value),
    ("fields", None, Takes::Value),
    ("format", Some('o'), Takes::Value),
    ("gid", None, Takes::Value),
    ("group", Some('g'), Takes::Value),
    ("helpformat", Some('e'), Takes::Nothing),
    ("jobs", Some('j'), Takes::Value),
    ("local", None, Takes::Nothing),
    ("long", Some('l'), Takes::Nothing),
    ("name", None, Takes::Value),
    ("noconvert", None, Takes::Nothing),
    ("nodelist", Some('N'), Takes::Value),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
    ("partition", Some('r'), Takes::Value),
    ("qos", Some('q'), Takes::Value),
    ("starttime", Some('S'), Takes::Value),
    ("state", Some('s'), Takes::Value),
    ("truncate", Some('T'), Takes::Nothing),
    ("uid", None, Takes::Value),
    ("units", None, Takes::Value),
    ("user", Some('u'), Takes::Value),
    ("wckeys", Some('W'), Takes::Value),
];

const DEFAULT_FORMAT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF_FORMAT: &str = "JobID,State,ExitCode";
/// The columns of Slurm's `--long` that have values here.
const LONG_FORMAT: &str = "JobID,JobIDRaw,JobName,Partition,MaxRSS,AveRSS,NTasks,AllocCPUS,Elapsed,State,ExitCode,ReqMem,ReqTRES,AllocTRES";

/// Runs `sacct` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("sacct", args, HELP, sacct)
}

fn formats<'a>(asked: &'a Arguments, variable: Option<&'a str>) -> Vec<&'a str> {
    let sets = [("long", LONG_FORMAT), ("brief", BRIEF_FORMAT)];
    let mut formats = Vec::from_iter(sets.into_iter().find(|(name, _)| asked.has(name)).map(|(_, set)| set));
    formats.extend(asked.values(&["format", "fields"]));
    if formats.is_empty() {
        formats.push(variable.filter(|format| !format.is_empty()).unwrap_or(DEFAULT_FORMAT));
    }
    formats
}

/// The owners whose jobs are shown. None means all.
fn owners(asked: &Arguments, names_jobs: bool) -> Result<BTreeSet<String>, Failure> {
    let (uid, mut users) = (rustix::process::getuid(), asked.list(&["user", "uid"]));
    let me = uid.as_raw().to_string();
    if asked.has("allusers") {
        users.clear();
    } else if users.is_empty() && !names_jobs && !uid.is_root() {
        users.push(&me);
    }
    let names =
        |user: &&str| owner_names(user).ok_or_else(|| Failure::new(format!("Invalid user id: {user}")));
    Ok(users.iter().map(names).collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

fn units(asked: &Arguments) -> Result<Units, Failure> {
    match asked.value("units") {
        Some(name) => Units::named(name)
            .ok_or_else(|| Failure::new(format!("Invalid unit type '{name}'. Possible options are 'KMGTP'"))),
        None => Ok(if asked.has("noconvert") { Units::Own } else { Units::Fitting }),
    }
}

/// Whether the options other than those of jobs, users and times select a row.
fn filter(asked: &Arguments) -> Result<impl Fn(&JobRow<'_>) -> bool, Failure> {
    let hosts = asked.hosts("nodelist")?;
    let [names, partitions, accounts, keys, qos] =
        ["name", "partition", "accounts", "wckeys", "qos"].map(|option| asked.list(&[option]));
    let groups = asked.list(&["group", "gid"]);
    Ok(move |row: &JobRow<'_>| {
        passes(&names, row.name)
            && passes(&accounts, row.account.unwrap_or_default())
            && passes(&keys, &row.options.wckey)
            && passes(&qos, row.qos())
            && (passes(&groups, row.group) || row.gid().is_some_and(|gid| passes(&groups, &gid.to_string())))
            && row.is_in(&partitions)
            && row.is_on(&hosts)
    })
}

fn sacct(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &[], args)?;
    if !asked.words.is_empty() {
        return Err(Failure::new(format!("Unknown arguments: {}", asked.words.join(" "))));
    }
    if asked.has("helpformat") {
        return columns::list_fields(out, fields::ALL);
    }
    let variable = std::env::var("SACCT_FORMAT").ok();
    let printer = Columns::new(&asked, &formats(&asked, variable.as_deref()), fields::ALL)?;
    let words = Selection::words(&asked.values(&["jobs"]))?;
    let window = Window::new(&asked, !words.is_empty(), now_ms() / 1000)?;
    let owners = owners(&asked, !words.is_empty())?;
    let view = asked.view()?;
    let jobs = Selection::new(&words, &view, window.since_s)?;
    let wanted = Wanted { since_s: window.since_s, jobs: jobs.ids().collect(), owners, ..Wanted::default() };
    let units = units(&asked)?;
    let passes_options = filter(&asked)?;
    let has_earlier_runs = asked.has("duplicates");
    let selects = |row: &JobRow<'_>| {
        window.selects(row)
            && jobs.touches(row)
            && (has_earlier_runs || row.entry.is_none_or(|entry| entry.is_final))
            && (wanted.owners.is_empty() || wanted.owners.contains(row.owner))
            && passes_options(row)
    };
    let listing = Listing::selecting(view, Some(&wanted), units, selects)?;
    let mut rows = listing.rows(&jobs, has_earlier_runs);
    rows.retain(selects);
    if asked.has("array") {
        rows = rows.into_iter().flat_map(JobRow::each_task).collect();
    }
    let is_json = json::is_asked(&asked)?;
    if is_json || printer.shows(&["Reason"]) {
        listing.forecast(&mut rows)?;
    }
    if rows.iter().any(|row| !row.options.components.is_empty()) {
        rows = rows.into_iter().flat_map(JobRow::each_component).collect();
    }
    let truncates = asked.has("truncate");
    if truncates {
        rows.iter_mut().for_each(|row| window.truncate(row));
    }

    let shows_steps = !asked.has("allocations");
    let needs_steps = shows_steps || printer.shows(&["DerivedExitCode"]);
    let mut reader = StepReader::new(&listing);
    if is_json {
        let jobs = rows.iter().map(|row| {
            Ok(json::accounting::job(row, &if shows_steps { reader.of(row)? } else { Vec::new() }))
        });
        return json::write(out, &listing.view.settings, "jobs", jobs);
    }
    if !asked.has("noheader") {
        printer.header(out)?;
    }
    for row in &rows {
        let mut steps = if needs_steps { reader.of(row)? } else { Vec::new() };
        if truncates {
            steps.iter_mut().for_each(|step| window.truncate_step(step));
        }
        // As in Slurm, the name of a step leaves out the row of its job.
        let is_whole = jobs.names_whole(row);
        if is_whole || !shows_steps {
            printer.row(out, &Line::of_job(row, &steps))?;
        }
        for step in steps.iter().filter(|_| shows_steps) {
            if is_whole || jobs.names_step(row, &step.suffix()) {
                printer.row(out, &Line::of_step(step, step.ended_s.is_some()))?;
            }
        }
    }
    Ok(())
}
