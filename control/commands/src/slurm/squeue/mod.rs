//! `squeue`: the jobs of all users, whichever command has submitted them.

mod fields;
mod step_fields;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;

use files::clock::now_ms;
use files::names::HostNames;
use plan::slurm::MIN_JOB_AGE_S;
use queue::accounting::Wanted;

use super::listing::forms::Units;
use super::listing::jobs::{JobRow, Listing, Selection, state_codes};
use super::listing::steps::StepReader;
use super::listing::table::{self, Order};
use super::listing::{Arguments, entries, owner_names, passes};
use super::{JobRef, json};
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output, warn};

const HELP: &str = "\
usage: squeue [options]

Shows the jobs that wait or run. With -t, it also shows those that have ended in the last five minutes.

  -j, --jobs=ID,...          only these jobs or tasks, such as 12 or 12_3
  -u, --user=USER,...        only these users' jobs; --me for your own
  -t, --states=STATE,...     only jobs in these states, such as PD,R or all
  -n, --name=NAME,...        only jobs with these names
  -p, --partition=NAME,...   only jobs in these partitions
  -A, --account=NAME,...     only jobs of these accounts
  -q, --qos=NAME,...         only jobs with these qualities of service
  -R, --reservation=NAME     only jobs of this reservation
  -w, --nodelist=HOSTS       only jobs on these nodes
  -L, --licenses=NAME,...    only jobs that request these licences
  -s, --steps[=ID,...]       the steps that run, or only these, such as 12.0
  -r, --array                one row for each task of an array
  -o, --format=FORMAT        the columns by their letters, such as '%.18i %j %T'; %all shows all
  -O, --Format=FIELD,...     the columns by their names, such as JobID,Name:30,State
  -l, --long                 more columns
  --start                    the waiting jobs, with their expected starts and nodes
  -S, --sort=[-]LETTER,...   the order; the default is P,t,-p
  -h, --noheader             no header
  --noconvert                memory in MiB
  -i, --iterate=SECONDS      repeat for ever
      --json                 in the form of Slurm 24.05
  --help                     this text

`qstat -j ID` says in full why a job waits.
";

const OPTIONS: [Known; 30] = [
    json::OPTION,
    ("account", Some('A'), Takes::Value),
    ("all", Some('a'), Takes::Nothing),
    ("array", Some('r'), Takes::Nothing),
    ("clusters", Some('M'), Takes::Value),
    ("federation", None, Takes::Nothing),
    ("format", Some('o'), Takes::Value),
    ("Format", Some('O'), Takes::Value),
    ("hide", None, Takes::Nothing),
    ("iterate", Some('i'), Takes::Value),
    ("jobs", Some('j'), Takes::Optional),
    ("licenses", Some('L'), Takes::Value),
    ("local", None, Takes::Nothing),
    ("long", Some('l'), Takes::Nothing),
    ("me", None, Takes::Nothing),
    ("name", Some('n'), Takes::Value),
    ("noconvert", None, Takes::Nothing),
    ("nodelist", Some('w'), Takes::Value),
    ("noheader", Some('h'), Takes::Nothing),
    ("only-job-state", None, Takes::Nothing),
    ("partition", Some('p'), Takes::Value),
    ("qos", Some('q'), Takes::Value),
    ("reservation", Some('R'), Takes::Value),
    ("sort", Some('S'), Takes::Value),
    ("start", None, Takes::Nothing),
    ("states", Some('t'), Takes::Value),
    ("steps", Some('s'), Takes::Optional),
    ("user", Some('u'), Takes::Value),
    ("users", None, Takes::Value),
    ("verbose", Some('v'), Takes::Nothing),
];

const VARIABLES: [(&str, &str); 11] = [
    ("account", "SQUEUE_ACCOUNT"),
    ("array", "SQUEUE_ARRAY"),
    ("format", "SQUEUE_FORMAT"),
    ("Format", "SQUEUE_FORMAT2"),
    ("licenses", "SQUEUE_LICENSES"),
    ("name", "SQUEUE_NAMES"),
    ("partition", "SQUEUE_PARTITION"),
    ("qos", "SQUEUE_QOS"),
    ("sort", "SQUEUE_SORT"),
    ("states", "SQUEUE_STATES"),
    ("user", "SQUEUE_USERS"),
];

const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
const STEP_FORMAT: &str = "%.15i %.8j %.9P %.8u %.9M %N";
/// The states of a task that has not ended.
const LIVE: [&str; 4] = ["PD", "R", "S", "CG"];

/// The answer about a single job that is unknown. Several tools match these words.
pub(super) fn unknown_job() -> Failure {
    Failure::verbatim("slurm_load_jobs error: Invalid job id specified", 1)
}

/// Runs `squeue` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("squeue", args, HELP, squeue)
}

/// The options that select rows.
struct Filter<'a> {
    jobs: Vec<JobRef>,
    states: Vec<&'static str>,
    owners: BTreeSet<String>,
    hosts: HostNames,
    names: Vec<&'a str>,
    partitions: Vec<&'a str>,
    accounts: Vec<&'a str>,
    licenses: Vec<&'a str>,
    qos: Vec<&'a str>,
    reservations: Vec<&'a str>,
}

impl<'a> Filter<'a> {
    fn new(asked: &'a Arguments) -> Result<Filter<'a>, Failure> {
        // The value of `-j` or `-s` is optional, so it is a word of its own after a blank.
        if let Some(word) = asked.words.first().filter(|_| !asked.has("jobs") && !asked.has("steps")) {
            return Err(Failure::new(format!("Unrecognized option: {word}")));
        }
        let mut jobs = asked.values(&["jobs", "steps"]);
        jobs.extend(asked.words.iter().map(String::as_str));
        let me = rustix::process::getuid().as_raw().to_string();
        let mut users = asked.list(&["user", "users"]);
        // As in Slurm, the later of `--me` and `--user` counts.
        if asked.last_of(&["me", "user", "users"]).is_some_and(|(option, _)| option == "me") {
            users = vec![me.as_str()];
        }
        let mut owners = BTreeSet::new();
        for user in users {
            owners.extend(owner_names(user).unwrap_or_else(|| {
                warn(&format!("Invalid user: {user}"));
                [user.to_owned()].into()
            }));
        }
        let states = match state_codes(&asked.list(&["states"]))? {
            states if !states.is_empty() => states,
            _ if asked.has("start") => vec!["PD"],
            _ => LIVE.into(),
        };
        Ok(Filter {
            jobs: Selection::words(&jobs)?,
            states,
            owners,
            hosts: asked.hosts("nodelist")?,
            names: asked.list(&["name"]),
            partitions: asked.list(&["partition"]),
            accounts: asked.list(&["account"]),
            licenses: asked.list(&["licenses"]),
            qos: asked.list(&["qos"]),
            reservations: asked.list(&["reservation"]),
        })
    }

    fn selects(&self, row: &JobRow<'_>) -> bool {
        let mut licenses = entries(&row.options.licenses).filter_map(|entry| entry.split(':').next());
        passes(&self.qos, row.qos())
            && passes(&self.reservations, row.reservation().unwrap_or_default())
            && self.states.contains(&row.stage.code())
            && (self.owners.is_empty() || self.owners.contains(row.owner))
            && passes(&self.names, row.name)
            && passes(&self.accounts, row.account.unwrap_or_default())
            && (self.licenses.is_empty() || licenses.any(|name| self.licenses.contains(&name)))
            && row.is_in(&self.partitions)
            && row.is_on(&self.hosts)
    }
}

fn squeue(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &VARIABLES, args)?;
    let filter = Filter::new(&asked)?;
    asked.repeat(out, |out, view, is_last| {
        let since_s = now_ms() / 1000 - MIN_JOB_AGE_S;
        let jobs = Selection::new(&filter.jobs, &view, since_s)?;
        let is_one_missing = jobs.count == 1 && jobs.ids().any(|id| !view.queue.jobs.contains_key(&id));
        let shows_ended = is_one_missing || filter.states.iter().any(|state| !LIVE.contains(state));
        let wanted = shows_ended.then(|| Wanted { since_s, jobs: jobs.ids().collect(), ..Wanted::default() });
        let units = if asked.has("noconvert") { Units::Own } else { Units::Fitting };
        let listing = Listing::new(view, wanted.as_ref(), units)?;
        let mut rows = listing.rows(&jobs, false);
        if is_one_missing && rows.is_empty() && !asked.has("steps") {
            return Err(unknown_job());
        }
        rows.retain(|row| filter.selects(row));
        if asked.has("steps") {
            let mut steps = StepReader::new(&listing).running(&rows)?;
            steps.retain(|step| jobs.names_whole(step.job) || jobs.names_step(step.job, &step.suffix()));
            steps.retain(|step| {
                filter.hosts.iter().next().is_none()
                    || step.hosts.iter().any(|host| filter.hosts.contains(host))
            });
            if json::is_asked(&asked)? {
                return json::write(
                    out,
                    &listing.view.settings,
                    "steps",
                    steps.iter().map(|step| Ok(json::jobs::step(step))),
                );
            }
            let fields = step_fields::all();
            let table = asked.table(STEP_FORMAT, &fields)?;
            let steps = table::sort(steps, asked.value("sort").unwrap_or("P,i"), &fields)?;
            return Ok(table.write(out, !asked.has("noheader"), &steps)?);
        }
        write(out, &asked, &listing, rows)?;
        if is_last {
            // Freeing ten thousand jobs one by one takes a tenth of the command's time.
            std::mem::forget(listing);
        }
        Ok(())
    })
}

fn write(
    out: &mut Output,
    asked: &Arguments,
    listing: &Listing,
    mut rows: Vec<JobRow<'_>>,
) -> Result<(), Failure> {
    let fields = fields::all();
    let format = match () {
        () if asked.has("start") => START_FORMAT,
        () if asked.has("long") => LONG_FORMAT,
        () => DEFAULT_FORMAT,
    };
    let table = asked.table(format, &fields)?;
    // `Q` gives the order of `p`, and is cheaper.
    let keys = asked.value("sort").unwrap_or(if asked.has("start") { "S" } else { "P,t,-Q" });
    let order = Order::parse(keys, &fields)?;
    let is_json = json::is_asked(asked)?;
    if is_json || table.fields().chain(order.fields()).any(|field| fields::OF_FORECAST.contains(&field.name))
    {
        listing.forecast(&mut rows)?;
    }
    if asked.has("array") {
        rows = rows.into_iter().flat_map(JobRow::each_task).collect();
    }
    if rows.iter().any(|row| !row.options.components.is_empty()) {
        rows = rows.into_iter().flat_map(JobRow::each_component).collect();
    }
    let rows = order.sort(rows);
    if is_json {
        return json::write(
            out,
            &listing.view.settings,
            "jobs",
            rows.iter().map(|row| Ok(json::jobs::job(row))),
        );
    }
    Ok(table.write(out, !asked.has("noheader"), &rows)?)
}
