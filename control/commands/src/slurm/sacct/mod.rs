//! `sacct`: the jobs that wait, run or have ended, from the queue and the accounting.
//!
//! 1. No text of a user holds the delimiter or a line break, so each parsable row has the same number of fields
//!    (`names_and_comments_break_no_row` in the tests of `control`).

mod fields;
mod window;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use files::clock::now_ms;
use files::host_list;
use files::names::HostNames;
use plan::slurm::QOS;
use queue::accounting::Wanted;

use super::listing::forms::Units;
use super::listing::jobs::{JobRow, Listing, Selection};
use super::listing::table::{fit, width};
use super::listing::{Arguments, entries, owner_names, passes};
use crate::options::getopt::{Known, Takes};
use crate::{Failure, Output, find, view};
use fields::{Field, Line, STEP};
use window::Window;

const HELP: &str = "\
usage: sacct [options]

Shows your jobs since midnight, with their states and what they have used. Root sees those of all users.

  -j, --jobs=ID,...          these jobs or tasks, of any user and any time
  -u, --user=USER,...        these users' jobs; -a, --allusers for all
  -S, --starttime=TIME       jobs since then, such as 2027-01-31T10:00, 09:00 or now-2days
  -E, --endtime=TIME         jobs until then
  -s, --state=STATE,...      jobs that were in these states between -S and -E; both default to now
  --name=NAME,...            only jobs with these names
  -r, --partition=NAME,...   only jobs in these partitions
  -A, --accounts=NAME,...    only jobs of these accounts
  -g, --group=GROUP,...      only jobs of these groups
  -N, --nodelist=HOSTS       only jobs on these nodes
  -W, --wckeys=KEY,...       only jobs with these keys
  -X, --allocations          no row ID.batch, which has the memory that a job has used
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
  --help                     this text
";

const OPTIONS: [Known; 33] = [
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

/// Reads `NAME[%[-]WIDTH]`. As in Slurm, the beginning of a name is enough.
fn columns_of(entry: &str) -> Result<Vec<Field>, Failure> {
    let (name, size) = entry.split_once('%').map_or((entry, None), |(name, size)| (name, Some(size)));
    let begins =
        |field: &&Field| field.name.get(..name.len()).is_some_and(|own| own.eq_ignore_ascii_case(name));
    let found = fields::ALL.iter().filter(begins).min_by_key(|field| field.name.len() != name.len());
    let mut columns = match found.filter(|_| !name.is_empty()) {
        _ if name.eq_ignore_ascii_case("all") => fields::ALL.to_vec(),
        Some(field) => vec![*field],
        None => return Err(Failure::new(format!("Invalid field requested: \"{name}\""))),
    };
    if let Some(size) = size {
        let (sign, digits) = size.strip_prefix('-').map_or((1, size), |digits| (-1, digits));
        let size = width(digits)?.cast_signed() * sign;
        columns.iter_mut().for_each(|column| column.width = size);
    }
    Ok(columns)
}

fn columns(asked: &Arguments) -> Result<Vec<Field>, Failure> {
    let variable = std::env::var("SACCT_FORMAT").ok().filter(|format| !format.is_empty());
    let mut formats = asked.values(&["format", "fields"]);
    formats.splice(
        0..0,
        asked.has("long").then_some(LONG_FORMAT).or(asked.has("brief").then_some(BRIEF_FORMAT)),
    );
    if formats.is_empty() {
        formats.push(variable.as_deref().unwrap_or(DEFAULT_FORMAT));
    }
    let each = formats.into_iter().flat_map(entries).map(|entry| columns_of(entry.trim()));
    Ok(each.collect::<Result<Vec<_>, _>>()?.concat())
}

/// How the rows are printed.
struct Printer<'a> {
    columns: Vec<Field>,
    /// The delimiter of a parsable row, and whether it also ends the row.
    delimiter: Option<(&'a str, bool)>,
}

impl Printer<'_> {
    fn write(&self, out: &mut Output, text_of: impl Fn(&Field) -> String) -> Result<(), Failure> {
        let mut line = String::new();
        for (place, column) in self.columns.iter().enumerate() {
            let text = text_of(column);
            match self.delimiter {
                Some((_, false)) if place + 1 == self.columns.len() => line += &text,
                Some((delimiter, _)) => line.extend([text.as_str(), delimiter]),
                None => {
                    fit(&mut line, &text, column.width.unsigned_abs(), column.width > 0);
                    line.push(' ');
                }
            }
        }
        Ok(writeln!(out, "{line}")?)
    }

    fn header(&self, out: &mut Output) -> Result<(), Failure> {
        self.write(out, |column| column.name.to_owned())?;
        if self.delimiter.is_none() {
            self.write(out, |column| "-".repeat(column.width.unsigned_abs()))?;
        }
        Ok(())
    }

    fn row(&self, out: &mut Output, line: &Line<'_>) -> Result<(), Failure> {
        self.write(out, |column| {
            let (cell, width) = ((column.cell)(line), column.width.unsigned_abs());
            let text =
                cell.guarded(|char| self.delimiter.is_some_and(|(delimiter, _)| delimiter.contains(char)));
            if self.delimiter.is_some() || width == 0 || text.chars().count() <= width {
                return text;
            }
            text.chars().take(width - 1).chain(['+']).collect()
        })
    }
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
    let hosts: HostNames = host_list::expand_all(asked.values(&["nodelist"]))?.into_iter().collect();
    let [names, partitions, accounts, keys, qos] =
        ["name", "partition", "accounts", "wckeys", "qos"].map(|option| asked.list(&[option]));
    let groups = asked.list(&["group", "gid"]);
    Ok(move |row: &JobRow<'_>| {
        passes(&names, row.name)
            && passes(&accounts, row.account.unwrap_or_default())
            && passes(&keys, &row.options.wckey)
            && passes(&qos, QOS)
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
        for line in fields::ALL.chunks(4) {
            writeln!(
                out,
                "{}",
                line.iter().map(|field| format!("{:<19}", field.name)).collect::<Vec<_>>().join(" ")
            )?;
        }
        return Ok(());
    }
    asked.check_clusters()?;
    let parsable = asked.last_of(&["parsable", "parsable2"]);
    let delimiter =
        parsable.map(|(option, _)| (asked.value("delimiter").unwrap_or("|"), option == "parsable"));
    let printer = Printer { columns: columns(&asked)?, delimiter };
    let jobs = Selection::parse(&asked.values(&["jobs"]))?;
    let window = Window::new(&asked, jobs.count > 0, now_ms() / 1000)?;
    let wanted = Wanted {
        since_s: window.since_s,
        jobs: jobs.ids().collect(),
        owners: owners(&asked, jobs.count > 0)?,
        lines_max: None,
    };
    let view = view::load(find::layout()?)?;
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
    if asked.has("truncate") {
        rows.iter_mut().for_each(|row| window.truncate(row));
    }
    if !asked.has("noheader") {
        printer.header(out)?;
    }
    // As in Slurm, the name of a step leaves out the row of its job.
    let names_only_steps = jobs.count > 0 && jobs.steps.len() == jobs.count;
    let has_step =
        !asked.has("allocations") && (!names_only_steps || jobs.steps.iter().any(|step| step == STEP));
    for row in &rows {
        if !names_only_steps || asked.has("allocations") {
            printer.row(out, &Line { row, is_step: false })?;
        }
        if has_step && row.started_s.is_some() {
            printer.row(out, &Line { row, is_step: true })?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_named_in_any_case_or_by_its_beginning() {
        let read = |entry: &str| columns_of(entry).ok().map(|columns| (columns[0].name, columns[0].width));
        assert_eq!(read("jobid"), Some(("JobID", -12)));
        assert_eq!(read("JobIdRaw%20"), Some(("JobIDRaw", 20)));
        assert_eq!(read("state%-32"), Some(("State", -32)));
        assert_eq!(read("comm"), Some(("Comment", 14)));
        assert_eq!(columns_of("ALL").unwrap().len(), fields::ALL.len());
        for wrong in ["nosuch", "%5", "state%x", "state%99999", "é"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
