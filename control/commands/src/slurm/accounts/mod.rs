//! `sacctmgr show` and `sshare`: the projects that a user may name as an account.
//!
//! Snakemake fails without both commands if a workflow names an account. They change nothing. The rows `accounts-*` of the
//! comparison with Slurm test them.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use files::users;
use plan::config::settings::{InForce, Member};
use plan::slurm::{CLUSTER, QOS};

use super::listing::table::{Cell, fit, width};
use super::listing::{Arguments, entries, passes};
use crate::options::getopt::{Known, Takes};
use crate::places::groups_of;
use crate::{Failure, Output, find};

const SACCTMGR_HELP: &str = "\
usage: sacctmgr [options] show user|association [USER,...] [user=USER,...] [account=NAME,...] [format=FIELD,...]

Shows the accounts that some users may name, by default yours. An account is a project: qconf changes those.
The fields are Cluster, Account, User, Partition, QOS and Share. FIELD%WIDTH sets a width.

  -n, --noheader     no header
  -P, --parsable2    separate the columns by |; -p, --parsable adds one at the end
  --help             this text
";
const SSHARE_HELP: &str = "\
usage: sshare [options]

Shows the accounts that some users may name, by default yours. qstat -ext shows the effect of shares on jobs.

  -u, --users=USER,...       these users
  -A, --accounts=NAME,...    only these accounts
  -o, --format=FIELD,...     Cluster, Account, User, Partition or RawShares; FIELD%WIDTH sets a width
  -n, --noheader             no header
  -P, --parsable2            separate the columns by |; -p, --parsable adds one at the end
  --help                     this text
";

const SACCTMGR_OPTIONS: [Known; 4] = [
    ("associations", Some('s'), Takes::Nothing),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
];
const SSHARE_OPTIONS: [Known; 8] = [
    ("accounts", Some('A'), Takes::Value),
    ("clusters", Some('M'), Takes::Value),
    ("format", Some('o'), Takes::Value),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
    ("users", Some('u'), Takes::Value),
    ("Users", Some('U'), Takes::Nothing),
];

/// A user with a project that admits the user.
struct Association<'a> {
    user: &'a str,
    account: &'a str,
    shares: u32,
}

/// A column's title, its default width, and its value.
type Field = (&'static str, usize, fn(&Association<'_>) -> String);

const FIELDS: [Field; 7] = [
    ("Cluster", 10, |_| CLUSTER.to_owned()),
    ("Account", 10, |row| row.account.to_owned()),
    ("User", 10, |row| row.user.to_owned()),
    ("Partition", 10, |_| String::new()),
    ("QOS", 20, |_| QOS.to_owned()),
    ("Share", 9, |row| row.shares.to_string()),
    ("RawShares", 10, |row| row.shares.to_string()),
];

/// What a command line asks for.
#[derive(Default)]
struct Query<'a> {
    users: Vec<&'a str>,
    accounts: Vec<&'a str>,
    clusters: Vec<&'a str>,
    format: Vec<&'a str>,
}

/// Runs `sacctmgr` with the arguments behind its name.
pub(super) fn sacctmgr(args: Vec<OsString>) -> ExitCode {
    super::run("sacctmgr", args, SACCTMGR_HELP, |args, out| {
        let asked = Arguments::parse(&SACCTMGR_OPTIONS, &[], args)?;
        show(&asked, query_of(&asked.words)?, "Cluster,Account,User,Partition,Share,QOS", out)
    })
}

/// Runs `sshare` with the arguments behind its name.
pub(super) fn sshare(args: Vec<OsString>) -> ExitCode {
    super::run("sshare", args, SSHARE_HELP, |args, out| {
        let asked = Arguments::parse(&SSHARE_OPTIONS, &[], args)?;
        if !asked.words.is_empty() {
            return Err(Failure::new(format!("Unknown arguments: {}", asked.words.join(" "))));
        }
        asked.check_clusters()?;
        let [users, accounts, format] = ["users", "accounts", "format"].map(|option| asked.list(&[option]));
        show(&asked, Query { users, accounts, format, clusters: Vec::new() }, "Account,User,RawShares", out)
    })
}

/// Whether a word is the beginning of a keyword, in any case.
fn abbreviates(word: &str, keyword: &str) -> bool {
    !word.is_empty() && keyword.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
}

/// Reads the words of `sacctmgr`.
fn query_of(words: &[String]) -> Result<Query<'_>, Failure> {
    let is_any = |word: &str, keywords: &[&str]| keywords.iter().any(|keyword| abbreviates(word, keyword));
    let conditions = match words {
        [verb, entity, rest @ ..]
            if is_any(verb, &["show", "list"]) && is_any(entity, &["users", "associations"]) =>
        {
            rest
        }
        _ => {
            let given = words.iter().take(2).map(String::as_str).collect::<Vec<_>>().join(" ");
            return Err(Failure::new(format!(
                "{given:?} cannot be honoured: there are only `show user` and `show association`, and qconf changes projects"
            )));
        }
    };
    let mut query = Query::default();
    for word in conditions {
        let (list, values) = match word.split_once('=') {
            None if ["where", "withassoc"].iter().any(|known| word.eq_ignore_ascii_case(known)) => continue,
            None => (&mut query.users, word.as_str()),
            Some((key, values)) if is_any(key, &["users", "names"]) => (&mut query.users, values),
            Some((key, values)) if abbreviates(key, "accounts") => (&mut query.accounts, values),
            Some((key, values)) if abbreviates(key, "clusters") => (&mut query.clusters, values),
            Some((key, values)) if abbreviates(key, "format") => (&mut query.format, values),
            Some(_) => return Err(Failure::new(format!("Unknown condition: {word}"))),
        };
        list.extend(entries(values));
    }
    Ok(query)
}

/// Reads `NAME[%[-]WIDTH]`. The second value says whether the column is justified to the right.
fn column(entry: &str) -> Result<(Field, bool), Failure> {
    let (name, size) = entry.split_once('%').unwrap_or((entry, ""));
    let found = FIELDS.into_iter().find(|(title, ..)| abbreviates(name, title));
    let (title, default, value) = found.ok_or_else(|| Failure::new(format!("Unknown field '{name}'")))?;
    let given = width(size.strip_prefix('-').unwrap_or(size))?;
    Ok(((title, if given == 0 { default } else { given }, value), !size.starts_with('-')))
}

fn show(asked: &Arguments, query: Query<'_>, default_format: &str, out: &mut Output) -> Result<(), Failure> {
    let format = if query.format.is_empty() { entries(default_format).collect() } else { query.format };
    let columns = format.into_iter().map(column).collect::<Result<Vec<_>, _>>()?;
    let parsable = asked.last_of(&["parsable", "parsable2"]).map(|(option, _)| option);
    let mut write = |text_of: &dyn Fn(&Field) -> String| {
        let mut line = String::new();
        for (field, is_right) in &columns {
            let text = Cell::typed(text_of(field)).guarded(|char| char == '|');
            fit(&mut line, &text, if parsable.is_some() { 0 } else { field.1 }, *is_right);
            line.push(if parsable.is_some() { '|' } else { ' ' });
        }
        if parsable == Some("parsable2") {
            line.pop();
        }
        writeln!(out, "{line}")
    };
    let settings = InForce::load(&find::layout()?)?.settings;
    let names = if query.users.is_empty() {
        vec![users::me()?.name]
    } else {
        query.users.into_iter().map(str::to_owned).collect()
    };
    if !asked.has("noheader") {
        write(&|field| field.0.to_owned())?;
        if parsable.is_none() {
            write(&|field| "-".repeat(field.1))?;
        }
    }
    for user in names.iter().filter(|_| passes(&query.clusters, CLUSTER)) {
        let Some(groups) = groups_of(user)? else { continue };
        let member = Member { name: user, groups: Some(&groups) };
        for project in settings.projects.values().filter(|project| passes(&query.accounts, &project.name)) {
            if settings.admits(&project.user_lists, &project.xuser_lists, member) {
                let row = Association { user, account: &project.name, shares: project.shares };
                write(&|field| field.2(&row))?;
            }
        }
    }
    Ok(())
}
