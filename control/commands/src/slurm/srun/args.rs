//! The options of a step. Those that also shape a new job stay in the list for it.

use std::time::Duration;

use files::host_list;
use plan::config::resources::whole;

use crate::options::getopt::{Given, Known, Takes};
use crate::options::slurm::seconds;
use crate::slurm::allocation::{Voice, take, take_patience};
use crate::{Failure, warn};

/// The most tasks of one step.
pub(super) const TASKS_MAX: u32 = 100_000;

/// They replace the options of `sbatch` that have the same name.
const OWN: &[Known] = &[
    ("label", Some('l'), Takes::Nothing),
    ("unbuffered", Some('u'), Takes::Nothing),
    ("pty", None, Takes::Nothing),
    ("jobid", None, Takes::Value),
    ("overlap", None, Takes::Nothing),
    ("exact", None, Takes::Nothing),
    ("whole", None, Takes::Nothing),
    ("kill-on-bad-exit", Some('K'), Takes::Optional),
    ("wait", Some('W'), Takes::Value),
    ("immediate", Some('I'), Takes::Optional),
    ("mpi", None, Takes::Value),
    ("cpu_bind", None, Takes::Value),
    ("preserve-env", Some('E'), Takes::Nothing),
    ("disable-status", Some('X'), Takes::Nothing),
    ("quit-on-interrupt", None, Takes::Nothing),
    ("external-launcher", None, Takes::Nothing),
    ("slurmd-debug", None, Takes::Value),
    ("help", Some('h'), Takes::Nothing),
    ("usage", None, Takes::Nothing),
    ("version", Some('V'), Takes::Nothing),
];
/// The options of Slurm's `srun` that are refused.
const REFUSED: &[Known] = &[
    ("bcast", None, Takes::Optional),
    ("epilog", None, Takes::Value),
    ("het-group", None, Takes::Value),
    ("multi-prog", None, Takes::Nothing),
    ("no-allocate", Some('Z'), Takes::Nothing),
    ("prolog", None, Takes::Value),
    ("relative", Some('r'), Takes::Value),
    ("resv-ports", None, Takes::Optional),
    ("task-epilog", None, Takes::Value),
    ("task-prolog", None, Takes::Value),
    ("test-only", None, Takes::Nothing),
    ("x11", None, Takes::Optional),
];
/// They ask for what every step does.
const ALWAYS: [&str; 6] =
    ["exact", "whole", "disable-status", "quit-on-interrupt", "slurmd-debug", "verbose"];
/// In an existing job, these have been read, or describe only a job. Slurm ignores the latter too.
const SETTLED: [&str; 22] = [
    "ntasks",
    "nodes",
    "ntasks-per-node",
    "tasks-per-node",
    "cpus-per-task",
    "gpus-per-task",
    "chdir",
    "workdir",
    "exclusive",
    "job-name",
    "account",
    "partition",
    "qos",
    "comment",
    "wckey",
    "mail-type",
    "mail-user",
    "nice",
    "clusters",
    "cluster",
    "time-min",
    "wait-all-nodes",
];
/// A step's tasks share all of the job's memory and devices, and are bound to no core.
const WITHOUT_EFFECT: [&str; 18] = [
    "mem",
    "mem-per-cpu",
    "mem-per-gpu",
    "gres",
    "gres-flags",
    "gpus",
    "gpus-per-node",
    "cpus-per-gpu",
    "gpu-bind",
    "mem-bind",
    "hint",
    "ntasks-per-core",
    "threads-per-core",
    "oversubscribe",
    "no-kill",
    "constraint",
    "licenses",
    "signal",
];

/// The input variables that hold in a job as well as outside, and their options.
const VARIABLES: [(&str, &str); 7] = [
    ("SLURM_KILL_BAD_EXIT", "kill-on-bad-exit"),
    ("SLURM_LABELIO", "label"),
    ("SLURM_OVERCOMMIT", "overcommit"),
    ("SLURM_OVERLAP", "overlap"),
    ("SLURM_UNBUFFEREDIO", "unbuffered"),
    ("SLURM_WAIT", "wait"),
    ("SRUN_CPUS_PER_TASK", "cpus-per-task"),
];

/// Puts the options that variables give before those of the command line, which win.
pub(super) fn with_environment(given: Vec<Given>) -> Vec<Given> {
    // A profile often sets it for all jobs, so it is not refused like `--mpi`.
    let mpi = std::env::var("SLURM_MPI_TYPE").ok().filter(|kind| !["", "none"].contains(&kind.as_str()));
    if let Some(kind) = mpi.filter(|_| last(&given, &["mpi"]).is_none()) {
        warn(&format!("SLURM_MPI_TYPE={kind} has no effect: start an MPI program with mpirun"));
    }
    let read = |(variable, option): (&str, &'static str)| {
        let value = std::env::var(variable).ok()?;
        if ["wait", "cpus-per-task"].contains(&option) {
            return (!value.is_empty()).then_some((option, value));
        }
        let is_on = value.is_empty()
            || value.eq_ignore_ascii_case("yes")
            || value.parse::<i64>().is_ok_and(|number| number != 0);
        is_on.then(|| (option, String::new()))
    };
    VARIABLES.into_iter().filter_map(read).chain(given).collect()
}

/// All options of `srun`, given those of `sbatch`.
pub(super) fn known(of_sbatch: &[Known]) -> Vec<Known> {
    let shared = of_sbatch.iter().filter(|(name, ..)| OWN.iter().all(|(own, ..)| own != name));
    OWN.iter().chain(REFUSED).chain(shared).copied().collect()
}

#[derive(Debug, Clone)]
pub(super) struct Args {
    pub voice: Voice,
    pub words: Vec<String>,
    pub tasks: Option<u32>,
    /// The least and the most.
    pub nodes: Option<(u32, u32)>,
    pub tasks_per_node: Option<u32>,
    pub cpus_per_task: Option<u32>,
    pub gpus_per_task: Option<u32>,
    pub required: Vec<String>,
    pub excluded: Vec<String>,
    pub is_cyclic: Option<bool>,
    pub overlaps: bool,
    pub overcommits: bool,
    pub patience: Option<Duration>,
    pub directory: Option<String>,
    pub export: Option<String>,
    /// `--preserve-env`: the tasks see the job's numbers of tasks and nodes.
    pub keeps_counts: bool,
    /// `--input`, `--output` and `--error`.
    pub files: [Option<String>; 3],
    pub appends: Option<bool>,
    pub has_labels: bool,
    pub is_unbuffered: bool,
    pub has_terminal: bool,
    pub time_limit: Option<Duration>,
    pub ends_at_failure: bool,
    /// `--wait`.
    pub stragglers: Option<Duration>,
}

fn refused(name: &str, value: &str) -> Failure {
    Failure::new(format!("--{name}{}{value} cannot be honoured", if value.is_empty() { "" } else { "=" }))
}

/// The last value of an option that has one of the names.
fn last<'a>(given: &'a [Given], names: &[&str]) -> Option<&'a Given> {
    given.iter().rfind(|(name, _)| names.contains(name)).filter(|(_, value)| !value.is_empty())
}

fn count(name: &str, value: &str) -> Result<u32, Failure> {
    let number = value.parse().ok().filter(|number| (1..=TASKS_MAX).contains(number));
    number
        .ok_or_else(|| Failure::new(format!("--{name} takes a number from 1 to {TASKS_MAX}, not {value:?}")))
}

/// Removes an option whose value is one of two words. The first means false.
fn take_choice(given: &mut Vec<Given>, name: &str, words: [&[&str]; 2]) -> Result<Option<bool>, Failure> {
    let choose = |value: String| {
        let first = value.split([':', ',']).next().unwrap_or_default();
        words
            .iter()
            .position(|words| words.contains(&first))
            .map(|index| index == 1)
            .ok_or_else(|| refused(name, &value))
    };
    take(given, name).map(choose).transpose()
}

impl Args {
    /// Removes the options that mean nothing to a job.
    pub fn take(given: &mut Vec<Given>, words: Vec<String>) -> Result<Args, Failure> {
        if let Some((name, value)) =
            given.iter().find(|(name, _)| REFUSED.iter().any(|(known, ..)| known == name))
        {
            return Err(refused(name, value));
        }
        if let Some(kind) = take(given, "mpi").filter(|kind| kind != "none") {
            return Err(Failure::new(format!(
                "--mpi={kind} cannot be honoured: start an MPI program with mpirun"
            )));
        }
        let binding = take(given, "cpu-bind").or(take(given, "cpu_bind"));
        if binding.is_some_and(|how| !["q", "quiet", "no", "none"].contains(&how.as_str())) {
            warn("--cpu-bind has no effect");
        }
        given.retain(|(name, _)| !ALWAYS.contains(name));
        let number = |names: &[&str]| last(given, names).map(|(name, value)| count(name, value)).transpose();
        let range = |(name, value): &Given| {
            let (least, most) = value.split_once('-').unwrap_or((value.as_str(), value.as_str()));
            Ok::<_, Failure>((count(name, least)?, count(name, most)?))
        };
        let (tasks, nodes) = (number(&["ntasks"])?, last(given, &["nodes"]).map(range).transpose()?);
        let (tasks_per_node, cpus_per_task) =
            (number(&["ntasks-per-node", "tasks-per-node"])?, number(&["cpus-per-task"])?);
        let gpus = last(given, &["gpus-per-task"])
            .and_then(|(_, value)| value.rsplit(':').next())
            .filter(|count| *count != "0");
        let gpus_per_task = gpus.map(|value| count("gpus-per-task", value)).transpose()?;
        let directory = last(given, &["chdir", "workdir"]).map(|(_, dir)| dir.clone());
        let wait = take(given, "wait")
            .map(|value| whole(&value).ok_or_else(|| refused("wait", &value)))
            .transpose()?;
        let mut has = |name| take(given, name).is_some();
        let is_external = has("external-launcher");
        let [is_quiet, overlaps, overcommits, keeps_counts, has_labels, is_unbuffered, has_terminal] =
            ["quiet", "overlap", "overcommit", "preserve-env", "label", "unbuffered", "pty"].map(has);
        Ok(Args {
            voice: Voice { command: "srun", is_quiet },
            words,
            tasks,
            nodes,
            tasks_per_node,
            cpus_per_task,
            gpus_per_task,
            required: Vec::new(),
            excluded: Vec::new(),
            is_cyclic: take_choice(given, "distribution", [&["block", "*"], &["cyclic"]])?,
            overlaps: overlaps || is_external,
            overcommits,
            patience: take_patience(given)?,
            directory,
            export: take(given, "export"),
            keeps_counts,
            files: ["input", "output", "error"].map(|name| take(given, name).filter(|path| !path.is_empty())),
            appends: take_choice(given, "open-mode", [&["truncate", "t"], &["append", "a"]])?,
            has_labels,
            is_unbuffered,
            has_terminal,
            time_limit: None,
            ends_at_failure: take_choice(given, "kill-on-bad-exit", [&["0"], &["", "1"]])?.unwrap_or(false),
            stragglers: wait.filter(|seconds| *seconds > 0).map(Duration::from_secs),
        })
    }

    /// Reads the options that a new job would have taken care of.
    pub fn take_for_existing_job(&mut self, given: Vec<Given>) -> Result<(), Failure> {
        for (name, value) in given {
            match name {
                "nodelist" => self.required = host_list::expand(&value)?,
                "exclude" => self.excluded = host_list::expand(&value)?,
                "time" => {
                    let limit = seconds(&value)
                        .ok_or_else(|| Failure::new(format!("Invalid --time specification: {value}")))?;
                    self.time_limit = (limit > 0).then(|| Duration::from_secs(limit));
                }
                _ if SETTLED.contains(&name) => {}
                _ if WITHOUT_EFFECT.contains(&name) => warn(&format!("--{name} has no effect on a step")),
                _ => return Err(refused(name, &value)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;
    use crate::options::slurm::OPTIONS;
    use crate::options::{getopt, text};

    /// The options of a step in an existing job.
    pub fn read(line: &str) -> Result<Args, Failure> {
        let (mut given, words) = getopt::parse(&[&known(OPTIONS)], text::split(line).unwrap(), true).unwrap();
        let mut args = Args::take(&mut given, words)?;
        args.take_for_existing_job(given).map(|()| args)
    }

    #[test]
    fn the_calls_of_clients_are_read() {
        let args = read(
            "--ntasks-per-node=1 --kill-on-bad-exit --mpi=none --nodes=1 --nodelist=n2 --ntasks=1 orted -l",
        )
        .unwrap();
        assert!(
            args.ends_at_failure
                && !args.has_labels
                && args.required == ["n2"]
                && args.words == ["orted", "-l"]
        );
        let args = read("-n1 --cpu-bind=q --cpus-per-task=2 --nodes=1-3 -luW5 -K0 sh").unwrap();
        assert_eq!((args.tasks, args.nodes, args.cpus_per_task), (Some(1), Some((1, 3)), Some(2)));
        assert_eq!((args.stragglers, args.ends_at_failure), (Some(Duration::from_secs(5)), false));
    }

    #[test]
    fn an_option_that_cannot_be_honoured_is_refused_by_name() {
        for option in
            ["--mpi=pmix", "--multi-prog", "--distribution=plane=2", "--dependency=1", "--ntasks=100001"]
        {
            let (text, name) =
                (read(&format!("{option} true")).unwrap_err().text, option.split('=').next().unwrap());
            assert!(text.starts_with(name), "{text}");
        }
    }
}
