//! From Slurm's options to a submission, for `sbatch`, `srun` and `salloc`.

use std::sync::Arc;

use files::layout::Layout;
use files::version;
use plan::NewJob;
use plan::admission::{self, AskedAs, Subject};
use plan::config::queues::QueueConfig;
use plan::config::settings::Settings;
use plan::slurm::{PATH_MAX, TASK_NUMBER_MAX};
use queue::submission::{Dialect, Spec};

use super::USAGE_ERROR;
use crate::options::getopt::Given;
use crate::options::slurm::{MEMORY, Refused, for_job};
use crate::options::{self, Options};
use crate::submit::Submitter;
use crate::{Failure, UNABLE, feasible, warn};

/// The input variables without their prefix, and their options.
const VARIABLES: [(&str, &str); 26] = [
    ("ACCOUNT", "account"),
    ("ARRAY_INX", "array"),
    ("CLUSTERS", "clusters"),
    ("CONSTRAINT", "constraint"),
    ("CPUS_PER_GPU", "cpus-per-gpu"),
    ("ERROR", "error"),
    ("EXCLUSIVE", "exclusive"),
    ("EXPORT", "export"),
    ("GPUS", "gpus"),
    ("GPUS_PER_NODE", "gpus-per-node"),
    ("GPUS_PER_TASK", "gpus-per-task"),
    ("GRES", "gres"),
    ("INPUT", "input"),
    ("JOB_NAME", "job-name"),
    ("MEM_PER_CPU", "mem-per-cpu"),
    ("MEM_PER_GPU", "mem-per-gpu"),
    ("MEM_PER_NODE", "mem"),
    ("NO_REQUEUE", "no-requeue"),
    ("OPEN_MODE", "open-mode"),
    ("OUTPUT", "output"),
    ("PARTITION", "partition"),
    ("QOS", "qos"),
    ("RESERVATION", "reservation"),
    ("SIGNAL", "signal"),
    ("TIMELIMIT", "time"),
    ("WCKEY", "wckey"),
];

/// The options that variables such as `SBATCH_PARTITION` give.
pub(crate) fn from_environment(prefix: &str) -> Vec<Given> {
    let given = |(name, option): (&str, &'static str)| {
        Some((option, std::env::var(format!("{prefix}_{name}")).ok()?))
    };
    VARIABLES.into_iter().filter_map(given).collect()
}

/// Refuses the options of one source that exclude each other. Between sources, the later one wins.
pub(crate) fn check_together(given: &[Given]) -> Result<(), Failure> {
    match MEMORY.into_iter().filter(|name| given.iter().any(|(option, _)| option == name)).count() {
        0 | 1 => Ok(()),
        _ => Err(Failure::new("--mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive.")),
    }
}

/// Our reason, and then Slurm's words, which clients look for.
fn refusal(spec: &Spec, reason: &str, words: &str) -> Failure {
    let act =
        if spec.request.interactive { "Unable to allocate resources" } else { "Batch job submission failed" };
    Failure::new(if words.is_empty() {
        format!("{act}: {reason}")
    } else {
        format!("{reason}\n{act}: {words}")
    })
}

const BAD_ARRAY: &str = "Invalid job array specification";
const BAD_DEPENDENCY: &str = "Job dependency problem";
const NO_SUCH_NODES: &str = "Requested node configuration is not available";

/// Slurm's words for a rejection. Empty if it has none.
fn words_for(subject: &Subject) -> &'static str {
    match subject {
        Subject::Dependency => BAD_DEPENDENCY,
        Subject::Priority => "Invalid --nice value",
        Subject::UnknownHost => "Invalid node name specified",
        Subject::UnknownQueue(_) => "Invalid partition name specified",
        Subject::ClosedQueue(_) => "User's group not permitted to use this partition",
        Subject::Project(_) => "Invalid account or account/partition combination specified",
        Subject::Resource { asked_as, .. } => match asked_as {
            AskedAs::Feature => "Invalid feature specification",
            AskedAs::License => "Invalid license specification",
            AskedAs::Generic => "Invalid generic resource (gres) specification",
            AskedAs::Plain => "",
        },
        Subject::Other(_) => "",
    }
}

/// The project of an account. In a cluster without projects, as in a Slurm without accounts, it is only a label.
pub(super) fn project_of(account: &str, settings: &Settings) -> Option<String> {
    (!settings.projects.is_empty()).then(|| account.to_owned())
}

/// The place of the default partition in the settings: the first queue that the cluster's `sge_request` allows. A queue
/// that takes no batch jobs comes last (`a_job_without_a_partition_gets_the_default`).
fn default_among(site: &Options, settings: &Settings) -> usize {
    let (named, qname) =
        (site.queues.as_deref(), site.hard.iter().rfind(|asked| ["q", "qname"].contains(&&*asked.name)));
    let is_allowed = |queue: &QueueConfig| {
        admission::any_selects(settings, named.unwrap_or_default(), &queue.name, None)
            && qname.is_none_or(|asked| files::pattern::meets(&asked.value, &queue.name))
    };
    let best = settings.queues.iter().enumerate().min_by_key(|(_, queue)| (!is_allowed(queue), !queue.batch));
    best.map_or(0, |(place, _)| place)
}

/// The same for a listing, which goes on despite a mistake in `sge_request`.
pub(super) fn default_partition(layout: &Layout, settings: &Settings) -> usize {
    default_among(
        &options::site_defaults(layout).inspect_err(|mistake| warn(mistake)).unwrap_or_default(),
        settings,
    )
}

/// Puts options into a job, and checks it. `spec` has the job's default name, and its command for `scontrol show job`.
pub(crate) fn prepare(
    submitter: &Submitter,
    mut spec: Spec,
    given: &[Given],
) -> Result<(Spec, Options), Failure> {
    let own = for_job(given, &spec.name).map_err(|Refused { option, text }| match option {
        "array" => refusal(&spec, &text, BAD_ARRAY),
        "dependency" => refusal(&spec, &text, BAD_DEPENDENCY),
        "time" | "begin" | "signal" | "mem" | "mem-per-cpu" | "mem-per-gpu" => {
            Failure { text, code: USAGE_ERROR }
        }
        _ => Failure::new(text),
    })?;
    version::require(submitter.layout.root(), version::SCHEDULER, "a job of Slurm's commands")?;
    let mut options = options::site_defaults(&submitter.layout).map_err(Failure::new)?;
    let default = submitter.settings.queues.get(default_among(&options, &submitter.settings));
    options.queues = default.map(|queue| vec![queue.name.clone()]);
    options.merge(own);
    if options.array.as_ref().is_some_and(|tasks| tasks.range.last > TASK_NUMBER_MAX) {
        return Err(refusal(
            &spec,
            &format!("--array takes task numbers up to {TASK_NUMBER_MAX}"),
            BAD_ARRAY,
        ));
    }
    let project = options.account.as_ref().and_then(|account| project_of(account, &submitter.settings));
    options.project = project.or(options.project.take());
    if let Some(Dialect::Slurm(slurm)) = &mut options.dialect {
        slurm.umask = Some(umask());
    }
    if let Some(job) = &mut options.slurm {
        let words = [&spec.script_file].into_iter().chain(&spec.args).map(String::as_str);
        job.command = words.collect::<Vec<_>>().join(" ");
        while job.command.len() > PATH_MAX {
            job.command.pop();
        }
    }
    if let Err(rejection) = submitter.try_complete(&mut spec, &options)? {
        return Err(refusal(&spec, &rejection.text, words_for(&rejection.subject)));
    }
    check_feasible(submitter, &spec, narrowed(given))?;
    Ok((spec, options))
}

/// This process's umask; the strictest usual one without `/proc`. The system call would change it under the other threads
/// of a program that has loaded the DRMAA library.
pub(super) fn umask() -> u32 {
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let mask =
        status.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    mask.unwrap_or(0o077)
}

/// The refusal of an option with which Slurm would add hosts for the tasks. Here it fixes the hosts.
fn narrowed(given: &[Given]) -> Option<&'static str> {
    let last =
        |name: &str| given.iter().rfind(|(option, _)| *option == name).filter(|(_, value)| !value.is_empty());
    last("ntasks")?;
    match last("nodes") {
        Some((_, nodes)) => nodes.split_once('-').filter(|(min, max)| min != max).map(|_| {
            "--nodes=MIN-MAX cannot be honoured: a job gets MIN nodes, which are too few for its tasks"
        }),
        None => last("nodelist")
            .map(|_| "--nodelist cannot be honoured: a job gets no other nodes, and these are too few for its tasks"),
    }
}

/// As Slurm does, refuses resources that no host has, and takes a job that has too many CPUs or too much time. It also
/// refuses a job that only [`narrowed`] hosts keep from running (`a_job_that_needs_more_hosts_is_refused`).
fn check_feasible(submitter: &Submitter, spec: &Spec, narrowed: Option<&str>) -> Result<(), Failure> {
    let obstacles =
        |new: &NewJob| feasible::obstacles(&submitter.layout, &submitter.settings, new, &submitter.me);
    let mut new = submitter.job(spec);
    let reasons = obstacles(&new)?.join("; ");
    if reasons.is_empty() {
        return Ok(());
    }
    Arc::make_mut(&mut new.request).hard.remove("h_rt");
    let narrowed = if narrowed.is_some() && obstacles(&new)?.is_empty() { None } else { narrowed };
    Arc::make_mut(&mut new.request).parallel = None;
    if !new.request.hard.is_empty() && !obstacles(&new)?.is_empty() {
        return Err(refusal(spec, &reasons, NO_SUCH_NODES));
    }
    if let Some(reason) = narrowed {
        return Err(refusal(spec, reason, NO_SUCH_NODES));
    }
    warn(&format!("no host of the cluster can meet the job's request, so it waits: {reasons}"));
    Ok(())
}

/// Gives the job its number, and stores it.
pub(crate) fn store(submitter: &Submitter, spec: &mut Spec, script: &[u8]) -> Result<(), Failure> {
    let stored = submitter.submit(spec, script);
    stored.map_err(|failure| refusal(spec, failure.text.trim_start_matches(UNABLE), ""))
}
