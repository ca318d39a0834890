//! `sacctmgr`, `sshare` and `sreport`: QOS, users, and projects as Slurm's accounts.
//!
//! A change edits `users.toml` as `qconf` does. Snakemake fails without both commands if a workflow names an account. The
//! rows `accounts-*` of the comparison with Slurm test the listings.

mod associations;
pub(super) mod entries;
pub(super) mod fields;
pub(super) mod qos;
mod shares;
mod show;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod usage;
mod words;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use files::layout::Layout;
use plan::config::users;
use queue::editor::document::Files;

use super::listing::Arguments;
use crate::job::options::getopt::{Known, Takes};
use crate::job::view;
use crate::{Failure, find, warn};
use words::{Entity, Request, Verb};

const SACCTMGR_HELP: &str = "\
usage: sacctmgr [options] COMMAND

Shows and changes QOS, users and accounts. An account is a project. Changing takes root, and applies at once.

  show qos|user|account|association|cluster [NAME,...] [withassoc] [user=...] [account=...] [format=FIELD[%WIDTH],...]
  add qos|account NAME,... [KEY=VALUE...]
  add user NAME,... account=NAME,... [KEY=VALUE...]
  modify qos|user|account|cluster [where] NAME,... set KEY=VALUE...
  delete qos NAME,...

  Keys of a QOS:      Priority, Preempt, GraceTime, MaxWall, MaxTRES, MaxTRESPerUser, MaxTRESPerAccount, GrpTRES,
                      MaxJobsPerUser, MaxJobsPerAccount, GrpJobs, MaxSubmitJobsPerUser, Flags=DenyOnLimit, Description
  Keys of a user:     QOS, DefaultQOS, Fairshare, DefaultAccount, MaxJobs, MaxSubmitJobs, AdminLevel
  Keys of an account: QOS, DefaultQOS, Fairshare, Parent, GrpTRESMins=gres/gpu=MINUTES
  Key of the cluster: DefaultQOS
  TRES are cpu, mem, node and gres/gpu. The value -1 removes a limit. QOS and Preempt take += and -= too.

  -i, --immediate    change without asking
  -Q, --quiet        do not list the changes
  -n, --noheader     no header
  -P, --parsable2    separate the columns by |; -p, --parsable adds one at the end
  --help             this text
";
const SSHARE_HELP: &str = "\
usage: sshare [options]

Shows the accounts with their shares and their usage, and your own in each. FairShare is 0.5 for one who has used just what
is due, and higher for less. sprio shows the effect on jobs.

  -a, --all                  all users
  -u, --users=USER,...       these users
  -A, --accounts=NAME,...    only these accounts
  -U, --Users                only the rows of users in accounts
  -l, --long                 also LevelFS, and the budget and the use of GPUs in minutes
  -o, --format=FIELD,...     the columns by their titles; FIELD%WIDTH sets a width
  -n, --noheader             no header
  -P, --parsable2            separate the columns by |; -p, --parsable adds one at the end
      --help                 this text
";

const SREPORT_HELP: &str = "\
usage: sreport [options] REPORT [start=TIME] [end=TIME] [users=USER,...] [accounts=NAME,...] [format=FIELD,...]

Shows what jobs have held in a period, by default yesterday. TIME is as for sacct, such as 2027-01-31 or now.

  cluster Utilization                 all jobs, beside what the present nodes have
  cluster AccountUtilizationByUser    each account with those below it, and its users
  cluster UserUtilizationByAccount    each user in each account, the largest first
  user TopUsage [TopCount=N]          the first ten of those

  -T, --tres=NAME,...        cpu (the default), mem, billing, gres/gpu or all
  -t, --time=UNIT            seconds, minutes (the default), hours or percent
  -n, --noheader             no header
  -P, --parsable2            separate the columns by |; -p, --parsable adds one at the end
      --help                 this text
";

const SACCTMGR_OPTIONS: [Known; 6] = [
    ("associations", Some('s'), Takes::Nothing),
    ("immediate", Some('i'), Takes::Nothing),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
    ("quiet", Some('Q'), Takes::Nothing),
];
const SREPORT_OPTIONS: [Known; 6] = [
    ("clusters", Some('M'), Takes::Value),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
    ("time", Some('t'), Takes::Value),
    ("tres", Some('T'), Takes::Value),
];

const SSHARE_OPTIONS: [Known; 10] = [
    ("all", Some('a'), Takes::Nothing),
    ("long", Some('l'), Takes::Nothing),
    ("accounts", Some('A'), Takes::Value),
    ("clusters", Some('M'), Takes::Value),
    ("format", Some('o'), Takes::Value),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
    ("users", Some('u'), Takes::Value),
    ("Users", Some('U'), Takes::Nothing),
];

/// What a change has to say.
#[derive(Debug, Default)]
struct Outcome {
    is_changed: bool,
    lines: Vec<String>,
    warnings: Vec<String>,
}

impl Outcome {
    /// A heading, and the changed objects below it. Without objects, it has only the words for `nothing`.
    fn of(heading: &str, objects: &[String], nothing: &str) -> Outcome {
        let mut lines = vec![format!(" {}", if objects.is_empty() { nothing } else { heading })];
        lines.extend(objects.iter().map(|object| format!("  {object}")));
        Outcome { is_changed: !objects.is_empty(), lines, warnings: Vec::new() }
    }
}

/// Runs `sacctmgr` with the arguments behind its name.
pub(super) fn sacctmgr(args: Vec<OsString>) -> ExitCode {
    super::run("sacctmgr", args, SACCTMGR_HELP, |args, out| {
        let asked = Arguments::parse(&SACCTMGR_OPTIONS, &[], args)?;
        answer(&find::layout()?, &asked, out)
    })
}

/// Runs `sshare` with the arguments behind its name.
pub(super) fn sshare(args: Vec<OsString>) -> ExitCode {
    super::run("sshare", args, SSHARE_HELP, |args, out| {
        let asked = Arguments::parse(&SSHARE_OPTIONS, &[], args)?;
        if !asked.words.is_empty() {
            return Err(Failure::new(format!("Unknown arguments: {}", asked.words.join(" "))));
        }
        shares::show(&asked.view()?, &asked, out)
    })
}

/// Runs `sreport` with the arguments behind its name.
pub(super) fn sreport(args: Vec<OsString>) -> ExitCode {
    super::run("sreport", args, SREPORT_HELP, |args, out| {
        let asked = Arguments::parse(&SREPORT_OPTIONS, &[], args)?;
        usage::show(asked.view()?, &asked, out)
    })
}

fn answer(layout: &Layout, asked: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let mut request = Request::parse(&asked.words)?;
    request.with_associations |= asked.has("associations");
    if request.verb == Verb::Show {
        let me = files::users::me()?;
        let sees_all = me.uid == 0 || me.uid == layout.administrator()?;
        return show::show(&view::settings(layout)?, asked, &request, sees_all, out);
    }
    let (mut files, outcome) = prepare(layout, &request)?;
    outcome.warnings.iter().for_each(|text| warn(text));
    if outcome.is_changed && !asked.has("immediate") {
        // Other changes must not wait for the answer.
        drop(files);
        outcome.lines.iter().try_for_each(|line| writeln!(out, "{line}"))?;
        if !is_confirmed(out)? {
            return Ok(writeln!(out, " Changes Discarded")?);
        }
        (files, _) = prepare(layout, &request)?;
        return Ok(files.commit()?);
    }
    if outcome.is_changed {
        files.commit()?;
    }
    let mut lines = outcome.lines.iter().filter(|_| !asked.has("quiet"));
    lines.try_for_each(|line| writeln!(out, "{line}"))?;
    if outcome.is_changed { Ok(()) } else { Err(Failure::silent(1)) }
}

/// Makes a change in the locked file, and checks it.
fn prepare(layout: &Layout, request: &Request) -> Result<(Files, Outcome), Failure> {
    let mut files = Files::lock(layout, users::FILE)?;
    let settings = files.check()?;
    if let Some(other) = request.clusters.iter().find(|name| *name != settings.cluster_name()) {
        return Err(Failure::new(format!("This cluster '{other}' doesn't exist.")));
    }
    let outcome = match (request.verb, request.entity) {
        (Verb::Add, Entity::Qos) => qos::add(&mut files, &settings, request),
        (Verb::Modify, Entity::Qos) => qos::modify(&mut files, &settings, request),
        (Verb::Delete, Entity::Qos) => qos::delete(&mut files, &settings, request),
        (Verb::Add, Entity::Account) => associations::add_accounts(&mut files, &settings, request),
        (Verb::Add, Entity::User) => associations::add_users(&mut files, &settings, request),
        (Verb::Modify, Entity::Account) => associations::modify_accounts(&mut files, &settings, request),
        (Verb::Modify, Entity::User) => associations::modify_users(&mut files, &settings, request),
        (Verb::Modify, Entity::Cluster) => {
            files = files.turn_to(plan::config::policy::FILE)?;
            associations::modify_cluster(&mut files, &settings, request)
        }
        _ => Err("this change cannot be honoured (sacctmgr --help lists the commands); \
                  `qconf -du`, `-duser` and `-dprj` remove members, users and accounts"
            .to_owned()),
    };
    let outcome = outcome.map_err(Failure::new)?;
    let invalid =
        |error| Failure::new(format!("nothing is changed, because the result would be invalid: {error}"));
    files.check().map_err(invalid)?;
    Ok((files, outcome))
}

fn is_confirmed(out: &mut dyn Write) -> Result<bool, Failure> {
    write!(out, "Would you like to commit changes?\n(N/y): ")?;
    out.flush()?;
    let mut answer = String::new();
    let read = std::io::stdin().read_line(&mut answer);
    read.map_err(|error| {
        Failure::new(format!("nothing is changed, because the answer cannot be read: {error}"))
    })?;
    writeln!(out)?;
    Ok(answer.trim_start().starts_with(['y', 'Y']))
}
