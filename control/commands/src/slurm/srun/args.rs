//! The options of a step. Those that also shape a new job stay in the list for it.

use std::time::Duration;

use plan::config::resources::whole;
use pmi::Protocols;

use super::members::Written;
use super::resources::Resources;
use crate::job::options::getopt::{Given, Known, Takes};
use crate::job::options::slurm::{HINTS, host_list, seconds};
use crate::slurm::allocation::{Voice, take, take_patience, take_x11};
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
    ("interactive", None, Takes::Nothing),
    ("het-group", None, Takes::Value),
    ("multi-prog", None, Takes::Nothing),
    ("x11", None, Takes::Optional),
    ("help", Some('h'), Takes::Nothing),
    ("usage", None, Takes::Nothing),
    ("version", Some('V'), Takes::Nothing),
];
/// The options of Slurm's `srun` that are refused.
const REFUSED: &[Known] = &[
    ("bcast", None, Takes::Optional),
    ("epilog", None, Takes::Value),
    ("no-allocate", Some('Z'), Takes::Nothing),
    ("prolog", None, Takes::Value),
    ("relative", Some('r'), Takes::Value),
    ("resv-ports", None, Takes::Optional),
    ("task-epilog", None, Takes::Value),
    ("task-prolog", None, Takes::Value),
    ("test-only", None, Takes::Nothing),
];
/// They ask for what every step does.
const ALWAYS: [&str; 2] = ["disable-status", "quit-on-interrupt"];
/// [`Args::take`] has read these, and has left them for a new job.
const READ: [&str; 9] = [
    "ntasks",
    "nodes",
    "ntasks-per-node",
    "tasks-per-node",
    "cpus-per-task",
    "chdir",
    "workdir",
    "job-name",
    "overcommit",
];
/// A step takes these in silence if they repeat the value of the job's variable.
const REPEATED: [(&str, &str); 5] = [
    ("account", "SLURM_JOB_ACCOUNT"),
    ("partition", "SLURM_JOB_PARTITION"),
    ("qos", "SLURM_JOB_QOS"),
    ("clusters", "SLURM_CLUSTER_NAME"),
    ("cluster", "SLURM_CLUSTER_NAME"),
];
/// They describe only a job.
const WITHOUT_EFFECT: [&str; 20] = [
    "comment",
    "wckey",
    "mail-type",
    "mail-user",
    "nice",
    "time-min",
    "wait-all-nodes",
    "use-min-nodes",
    "gres-flags",
    "oversubscribe",
    "no-kill",
    "constraint",
    "prefer",
    "licenses",
    "signal",
    "reservation",
    "tmp",
    "cores-per-socket",
    "extra-node-info",
    "spread-job",
];
/// The programs by which `mpirun` starts its own processes on a host.
const LAUNCHERS: [&str; 5] = ["orted", "prted", "hydra_pmi_proxy", "hydra_bstrap_proxy", "pmi_proxy"];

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
    pub resources: Resources,
    /// `--job-name`.
    pub name: Option<String>,
    pub required: Vec<String>,
    pub excluded: Vec<String>,
    /// `--distribution`.
    pub distribution: Option<String>,
    /// `--het-group`.
    pub components: Vec<usize>,
    /// `--multi-prog`: the first word names a file with the command of each rank.
    pub is_multi_program: bool,
    pub overlaps: bool,
    /// The tasks may use only the CPUs that the step has taken.
    pub is_exact: bool,
    /// `--whole`.
    pub is_whole: bool,
    /// The tasks start the processes of `mpirun`, so they get the job's whole share.
    pub is_launcher: bool,
    /// `--interactive`: one task that stands for the job's script.
    pub is_interactive: bool,
    /// `--mpi` or `SLURM_MPI_TYPE`.
    pub mpi: Option<Protocols>,
    /// The hosts of `--x11`.
    pub x11: Option<String>,
    pub is_verbose: bool,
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

fn take_mpi(given: &mut Vec<Given>) -> Result<Option<Protocols>, Failure> {
    if let Some(kind) = take(given, "mpi").filter(|kind| !kind.is_empty()) {
        return kind.parse().map(Some).map_err(|why| Failure::new(format!("--mpi={kind}: {why}")));
    }
    // A profile often sets it for all jobs, so it is not refused like `--mpi`.
    let Some(kind) = std::env::var("SLURM_MPI_TYPE").ok().filter(|kind| !kind.is_empty()) else {
        return Ok(None);
    };
    Ok(kind
        .parse::<Protocols>()
        .inspect_err(|why| warn(&format!("SLURM_MPI_TYPE has no effect: {why}")))
        .ok())
}

impl Args {
    /// Removes the options that mean nothing to a job.
    pub fn take(given: &mut Vec<Given>, words: Vec<String>) -> Result<Args, Failure> {
        if let Some((name, value)) =
            given.iter().find(|(name, _)| REFUSED.iter().any(|(known, ..)| known == name))
        {
            return Err(refused(name, value));
        }
        if take(given, "slurmd-debug").is_some() {
            warn("--slurmd-debug has no effect");
        }
        let resources = Resources::take(given);
        given.retain(|(name, _)| !ALWAYS.contains(name));
        let number = |names: &[&str]| last(given, names).map(|(name, value)| count(name, value)).transpose();
        let range = |(name, value): &Given| {
            let (least, most) = value.split_once('-').unwrap_or((value.as_str(), value.as_str()));
            Ok::<_, Failure>((count(name, least)?, count(name, most)?))
        };
        let (tasks, nodes) = (number(&["ntasks"])?, last(given, &["nodes"]).map(range).transpose()?);
        let (tasks_per_node, cpus_per_task) =
            (number(&["ntasks-per-node", "tasks-per-node"])?, number(&["cpus-per-task"])?);
        let name = last(given, &["job-name"]).map(|(_, name)| name.clone());
        let overcommits = given.iter().any(|(name, _)| *name == "overcommit");
        let directory = last(given, &["chdir", "workdir"]).map(|(_, dir)| dir.clone());
        let wait = take(given, "wait")
            .map(|value| whole(&value).ok_or_else(|| refused("wait", &value)))
            .transpose()?;
        let mut has = |name| take(given, name).is_some();
        let is_launcher = has("external-launcher")
            || words.first().is_some_and(|word| LAUNCHERS.contains(&file_name(word)));
        let [is_quiet, is_verbose, overlaps, keeps_counts, has_labels, is_unbuffered, has_terminal] =
            ["quiet", "verbose", "overlap", "preserve-env", "label", "unbuffered", "pty"].map(&mut has);
        let [is_exact, is_whole, is_interactive, is_multi_program] =
            ["exact", "whole", "interactive", "multi-prog"].map(has);
        let distribution = last(given, &["distribution"]).map(|(_, how)| how.clone());
        take_choice(&mut given.clone(), "distribution", [&["block", "*"], &["cyclic"]])?;
        let components = take(given, "het-group")
            .map(|list| super::programs::numbers(&list).ok_or_else(|| refused("het-group", &list)));
        let components =
            components.transpose()?.unwrap_or_default().into_iter().map(|number| number as usize).collect();
        if has_terminal && (has_labels || last(given, &["input", "output", "error"]).is_some()) {
            warn("--label, --input, --output and --error have no effect with --pty");
        }
        Ok(Args {
            voice: Voice { command: "srun", is_quiet },
            words,
            tasks,
            nodes,
            tasks_per_node,
            cpus_per_task,
            resources,
            name,
            required: Vec::new(),
            excluded: Vec::new(),
            distribution,
            components,
            is_multi_program,
            overlaps,
            is_exact: is_exact || cpus_per_task.is_some(),
            is_whole,
            is_launcher,
            is_interactive,
            mpi: take_mpi(given)?,
            x11: take_x11(given)?,
            is_verbose,
            overcommits,
            patience: take_patience(given)?,
            directory,
            export: take(given, "export"),
            keeps_counts: keeps_counts || is_interactive,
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

    /// The options of a step in an existing job.
    pub fn of_step(Written { mut given, words }: Written) -> Result<Args, Failure> {
        let mut args = Args::take(&mut given, words)?;
        args.take_for_existing_job(given).map(|()| args)
    }

    /// Reads the options that a new job would have taken care of.
    fn take_for_existing_job(&mut self, given: Vec<Given>) -> Result<(), Failure> {
        // A step's own list may be longer than a job's. A value with a slash names a file.
        let hosts = |option: &str, value: &str| match value.contains('/') {
            true => host_list(option, value).map_err(Failure::new),
            false => Ok(files::host_list::expand(value)?),
        };
        for (name, value) in given {
            let repeated = REPEATED.iter().find(|(option, _)| *option == name);
            match name {
                "exclusive" => self.is_exact = true,
                "nodelist" => self.required = hosts("--nodelist", &value)?,
                "exclude" => self.excluded = hosts("--exclude", &value)?,
                "time" => {
                    let limit = seconds(&value)
                        .ok_or_else(|| Failure::new(format!("Invalid --time specification: {value}")))?;
                    self.time_limit = (limit > 0).then(|| Duration::from_secs(limit));
                }
                _ if READ.contains(&name) || self.resources.set(name, &value) => {}
                _ if repeated.is_some_and(|(_, own)| std::env::var(own).is_ok_and(|own| own == value)) => {}
                _ if repeated.is_some() || WITHOUT_EFFECT.contains(&name) || HINTS.contains(&name) => {
                    warn(&format!("--{name} has no effect on a step"));
                }
                _ => return Err(refused(name, &value)),
            }
        }
        self.resources.finish();
        self.is_exact |= self.resources.cpus_per_gpu.is_some();
        Ok(())
    }

    /// The name of the program, without its directory.
    pub fn program(&self) -> &str {
        self.words.first().map_or("", |word| file_name(word))
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;
    use crate::job::options::text;

    /// The options of a step in an existing job.
    pub fn read(line: &str) -> Result<Args, Failure> {
        Args::of_step(super::super::members::parse(text::split(line).unwrap()).unwrap().remove(0))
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
        for option in [
            "--mpi=cray",
            "--x11=some",
            "--relative=1",
            "--distribution=plane=2",
            "--dependency=1",
            "--ntasks=100001",
        ] {
            let (text, name) =
                (read(&format!("{option} true")).unwrap_err().text, option.split('=').next().unwrap());
            assert!(text.starts_with(name), "{text}");
        }
    }
}
