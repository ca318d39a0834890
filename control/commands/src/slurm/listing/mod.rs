//! What `squeue`, `sacct`, `sinfo` and `scontrol show` share.
//!
//! | module | job |
//! |---|---|
//! | [`jobs`] | the queue and the accounting as Slurm's jobs |
//! | [`steps`] | the script and the calls of `srun` as a job's steps |
//! | [`efficiency`] | what a task has used of its CPUs and memory |
//! | [`nodes`] | hosts and queues as nodes and partitions |
//! | [`table`] | the formats of `-o` and `-O`, and sorting |
//! | [`forms`] | durations, sizes and lists of tasks as Slurm prints them |

pub(super) mod efficiency;
pub(super) mod forms;
pub(super) mod jobs;
pub(super) mod nodes;
pub(super) mod printer;
pub(super) mod steps;
pub(super) mod table;

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use files::clock::now_ms;
use files::names::{self, HostNames};
use files::{host_list, users};
use plan::config::resources::whole;
use plan::config::settings::Settings;
use queue::local_time;
use queue::view::View;

use crate::job::options::getopt::{self, Given, Known};
use crate::job::view;
use crate::{Failure, Output, find, warn};
use table::{Field, Table};

/// A command line.
#[derive(Debug, Default)]
pub(super) struct Arguments {
    given: Vec<Given>,
    /// What is no option.
    pub words: Vec<String>,
}

/// The entries between commas.
pub(super) fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|entry| !entry.is_empty())
}

/// Refuses a `--clusters` that does not mean this one.
pub(crate) fn check_clusters(list: &str, settings: &Settings) -> Result<(), Failure> {
    let own = settings.cluster_name();
    let is_own = |name: &str| name.eq_ignore_ascii_case(own) || name.eq_ignore_ascii_case("all");
    if !entries(list).any(is_own) {
        return Err(Failure::new(format!("--clusters={list} cannot be honoured: the only cluster is {own}")));
    }
    for other in entries(list).filter(|name| !is_own(name)) {
        warn(&format!("there is no cluster {other:?}: the only one is {own}"));
    }
    Ok(())
}

impl Arguments {
    /// `variables` names the environment variables that stand in for missing options.
    pub fn parse(
        known: &[Known],
        variables: &[(&'static str, &str)],
        args: Vec<String>,
    ) -> Result<Arguments, Failure> {
        let (mut given, words) = getopt::parse(&[known], args, false).map_err(Failure::new)?;
        for (option, variable) in variables {
            let is_missing = given.iter().all(|(name, _)| name != option);
            let value = std::env::var(variable).ok().filter(|value| is_missing && !value.is_empty());
            given.splice(0..0, value.map(|value| (*option, value)));
        }
        if given.iter().any(|(name, _)| *name == "verbose") {
            warn("--verbose has no effect");
        }
        Ok(Arguments { given, words })
    }

    /// The last of several options, with its value. The command line comes after the variables.
    pub fn last_of(&self, options: &[&str]) -> Option<(&str, &str)> {
        let found = self.given.iter().rev().find(|(name, _)| options.contains(name));
        found.map(|(name, value)| (*name, value.as_str()))
    }

    pub fn value(&self, option: &str) -> Option<&str> {
        self.last_of(&[option]).map(|(_, value)| value)
    }

    pub fn has(&self, option: &str) -> bool {
        self.value(option).is_some()
    }

    /// Each value of some options.
    pub fn values(&self, options: &[&str]) -> Vec<&str> {
        self.given
            .iter()
            .filter(|(name, _)| options.contains(name))
            .map(|(_, value)| value.as_str())
            .collect()
    }

    /// The entries of all their values.
    pub fn list(&self, options: &[&str]) -> Vec<&str> {
        self.values(options).into_iter().flat_map(entries).collect()
    }

    /// The hosts of all values of an option. As in Slurm, `localhost` also means this host.
    pub fn hosts(&self, option: &str) -> Result<HostNames, Failure> {
        let mut hosts = host_list::expand_all(self.values(&[option]))?;
        if hosts.iter().any(|host| host == "localhost") {
            hosts.push(names::hostname());
        }
        Ok(hosts.into_iter().collect())
    }

    /// The format of `-o` or `-O`, or else the one of `letters`.
    pub fn table<'f, R>(&self, letters: &str, fields: &'f [Field<R>]) -> Result<Table<'f, R>, Failure> {
        match self.last_of(&["format", "Format"]) {
            Some(("Format", format)) => Table::of_names(format, fields),
            Some((_, format)) => Table::of_letters(format, fields),
            None => Table::of_letters(letters, fields),
        }
    }

    /// Refuses `--clusters` unless it means this cluster.
    pub fn check_clusters(&self) -> Result<(), Failure> {
        self.value("clusters").map_or(Ok(()), |list| check_clusters(list, &view::settings(&find::layout()?)?))
    }

    /// Reads the cluster, unless `--clusters` means another.
    pub fn view(&self) -> Result<View, Failure> {
        self.check_clusters()?;
        view::load(find::layout()?)
    }

    /// Prints a listing of `squeue` or `sinfo` once, or for ever with `--iterate`. `list` learns whether it is the last.
    pub fn repeat(
        &self,
        out: &mut Output,
        mut list: impl FnMut(&mut Output, View, bool) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let seconds = |text: &str| {
            whole(text)
                .filter(|seconds| *seconds > 0)
                .ok_or_else(|| Failure::new(format!("--iterate takes a number of seconds, not {text:?}")))
        };
        let pause_s = self.value("iterate").map(seconds).transpose()?;
        loop {
            let view = self.view()?;
            let has_header = !self.has("noheader") && !self.has("json");
            if has_header && (pause_s.is_some() || self.has("long")) {
                writeln!(out, "{}", local_time::stamp(now_ms() / 1000))?;
            }
            if has_header && self.has("clusters") {
                writeln!(out, "CLUSTER: {}", view.settings.cluster_name())?;
            }
            list(out, view, pause_s.is_none())?;
            let Some(pause_s) = pause_s else { return Ok(()) };
            writeln!(out)?;
            out.flush()?;
            std::thread::sleep(Duration::from_secs(pause_s));
        }
    }
}

/// Whether a filter lets a value pass. An empty one lets all pass.
pub(super) fn passes(filter: &[&str], value: &str) -> bool {
    filter.is_empty() || filter.contains(&value)
}

/// The names that a user's jobs can have as their owner: the user's name, and the uid while the database lacked the user.
/// `None` for a name that the database does not know.
pub(super) fn owner_names(user: &str) -> Option<BTreeSet<String>> {
    let uid = users::number_of(user).or_else(|| user.parse().ok())?;
    Some([user.to_owned(), uid.to_string(), users::label(uid)].into())
}
