//! What `squeue`, `sacct`, `sinfo` and `scontrol show` share.
//!
//! | module | job |
//! |---|---|
//! | [`jobs`] | the queue and the accounting as Slurm's jobs |
//! | [`nodes`] | hosts and queues as nodes and partitions |
//! | [`table`] | the formats of `-o` and `-O`, and sorting |
//! | [`forms`] | durations, sizes and lists of tasks as Slurm prints them |

pub(super) mod forms;
pub(super) mod jobs;
pub(super) mod nodes;
pub(super) mod table;

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use files::clock::now_ms;
use files::users;
use plan::config::resources::whole;
use plan::slurm::CLUSTER;
use queue::local_time;

use crate::options::getopt::{self, Given, Known};
use crate::options::slurm::check_clusters;
use crate::{Failure, Output};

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

    /// Refuses `--clusters` unless it means this cluster.
    pub fn check_clusters(&self) -> Result<(), Failure> {
        self.value("clusters").map_or(Ok(()), check_clusters).map_err(Failure::new)
    }

    /// Prints a listing of `squeue` or `sinfo` once, or for ever with `--iterate`. `list` learns whether it is the last.
    pub fn repeat(
        &self,
        out: &mut Output,
        mut list: impl FnMut(&mut Output, bool) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.check_clusters()?;
        let seconds = |text: &str| {
            whole(text)
                .filter(|seconds| *seconds > 0)
                .ok_or_else(|| Failure::new(format!("--iterate takes a number of seconds, not {text:?}")))
        };
        let pause_s = self.value("iterate").map(seconds).transpose()?;
        loop {
            if !self.has("noheader") && (pause_s.is_some() || self.has("long")) {
                writeln!(out, "{}", local_time::stamp(now_ms() / 1000))?;
            }
            if !self.has("noheader") && self.has("clusters") {
                writeln!(out, "CLUSTER: {CLUSTER}")?;
            }
            list(out, pause_s.is_none())?;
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
