//! From Slurm's options to a submission, for `sbatch`, `srun` and `salloc`.

use std::collections::BTreeMap;
use std::sync::Arc;

use files::layout::Layout;
use plan::NewJob;
use plan::admission;
use plan::config::queues::QueueConfig;
use plan::config::settings::Settings;
use plan::planner;
use plan::request::is_default;
use plan::slurm::TASK_NUMBER_MAX;
use queue::submission::{Dialect, Spec};

pub(super) mod components;
mod variables;
mod verbose;
mod words;

pub(crate) use variables::from_environment;
pub(crate) use verbose::show_options;

use super::USAGE_ERROR;
use crate::job::options::getopt::Given;
use crate::job::options::slurm::{MEMORY, Refused, for_job};
use crate::job::options::{self, Options};
use crate::job::refusal::Refusal;
use crate::job::submit::{Submitter, umask};
use crate::job::{feasible, public};
use crate::{Failure, warn};
use words::{BAD_ARRAY, BAD_DEPENDENCY, BAD_GRES, NO_SUCH_NODES, in_slurms_terms, refusal, words_for};

/// Refuses the options of one source that exclude each other. Between sources, the later one wins.
pub(crate) fn check_together(given: &[Given]) -> Result<(), Failure> {
    match MEMORY.into_iter().filter(|name| given.iter().any(|(option, _)| option == name)).count() {
        0 | 1 => Ok(()),
        _ => Err(Failure::new("--mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive.")),
    }
}

/// The name of an account or a QOS as the settings have it. Slurm stores these names in lower case, and takes them in any.
pub(super) fn known_as<T>(known: &BTreeMap<String, T>, name: &str) -> String {
    let lower = name.to_lowercase();
    if !known.contains_key(name) && known.contains_key(&lower) { lower } else { name.to_owned() }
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

/// The options of one component, with the defaults of the site.
fn options_of(submitter: &Submitter, spec: &Spec, given: &[Given]) -> Result<Options, Failure> {
    let own = for_job(given, &spec.name).map_err(|Refused { option, text }| match option {
        "array" => refusal(spec, &text, BAD_ARRAY),
        "dependency" => refusal(spec, &text, BAD_DEPENDENCY),
        "gres" => refusal(spec, &text, BAD_GRES),
        "time" | "begin" | "signal" | "mem" | "mem-per-cpu" | "mem-per-gpu" | "tmp" => {
            Failure { text, code: USAGE_ERROR }
        }
        _ => Failure::new(text),
    })?;
    if let Some(conflict) = own.conflicts.first() {
        let is_about_gpus = ["gpu", "gres"].iter().any(|word| conflict.contains(word));
        return Err(refusal(spec, conflict, if is_about_gpus { BAD_GRES } else { "" }));
    }
    let mut options = options::site_defaults(&submitter.layout).map_err(Failure::new)?;
    let default = submitter.settings.queues.get(default_among(&options, &submitter.settings));
    options.queues = default.map(|queue| vec![queue.name.clone()]);
    options.merge(own);
    if options.array.as_ref().is_some_and(|tasks| tasks.range.last > TASK_NUMBER_MAX) {
        return Err(refusal(spec, &format!("--array takes task numbers up to {TASK_NUMBER_MAX}"), BAD_ARRAY));
    }
    options.account = options.account.as_deref().map(|name| known_as(&submitter.settings.projects, name));
    options.qos = options.qos.as_deref().map(|name| known_as(&submitter.settings.qos, name));
    let project = options.account.as_ref().and_then(|account| project_of(account, &submitter.settings));
    options.project = project.or(options.project.take());
    Ok(options)
}

/// Puts the options of its components into a job, and checks it. `spec` has the job's default name, and its command for
/// `scontrol show job`.
pub(crate) fn prepare(
    submitter: &Submitter,
    mut spec: Spec,
    components: &[Vec<Given>],
) -> Result<(Spec, Options), Failure> {
    let components = components::complete(components).map_err(Failure::new)?;
    let mut all = components.iter().map(|given| options_of(submitter, &spec, given));
    let mut options = all.next().transpose()?.unwrap_or_default();
    options.components = all.collect::<Result<_, _>>()?;
    if options.array.is_some() && !options.components.is_empty() {
        return Err(refusal(&spec, "a heterogeneous job cannot be an array", BAD_ARRAY));
    }
    options.warnings.extend(options.components.iter().flat_map(|own| own.warnings.clone()));
    if let Some(Dialect::Slurm(slurm)) = &mut options.dialect {
        slurm.umask = Some(umask());
    }
    if let Some(job) = &mut options.slurm {
        job.components = options.components.iter().filter_map(|own| own.slurm.as_deref().cloned()).collect();
        job.command = public::line(&[std::slice::from_ref(&spec.script_file), &spec.args].concat());
        let args = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
        job.submit_line = public::submit_line(&args.collect::<Vec<_>>());
    }
    if let Err(refused) = submitter.complete(&mut spec, &options) {
        return Err(in_slurms_words(&spec, refused));
    }
    check_feasible(submitter, &spec)?;
    Ok((spec, options))
}

fn in_slurms_words(spec: &Spec, refused: Refusal) -> Failure {
    match refused {
        Refusal::Rejected(rejection) => {
            refusal(spec, &in_slurms_terms(&rejection.text), words_for(&rejection.subject))
        }
        Refusal::TooManyJobs { .. } | Refusal::NotStored(_) => refusal(spec, &refused.to_string(), ""),
        Refusal::Failed(failure) => failure,
    }
}

/// Refuses resources that no host has, and warns of a job that has too many CPUs, too much time or more than its
/// QOS allows.
fn check_feasible(submitter: &Submitter, spec: &Spec) -> Result<(), Failure> {
    let obstacles =
        |new: &NewJob| feasible::obstacles(&submitter.layout, &submitter.settings, new, &submitter.me);
    let mut new = submitter.job(spec);
    let reasons = in_slurms_terms(&obstacles(&new)?.join("; "));
    if reasons.is_empty() {
        return Ok(());
    }
    Arc::make_mut(&mut new.request).hard.remove("h_rt");
    // A budget can be raised, so the job waits for that.
    let mut unlimited = submitter.settings.clone();
    unlimited.projects.values_mut().for_each(|project| project.gpu_hours = None);
    let obstacles = |new: &NewJob| feasible::obstacles(&submitter.layout, &unlimited, new, &submitter.me);
    if planner::qos_limit(&submitter.settings, &new).is_none() && !obstacles(&new)?.is_empty() {
        // What is left is what one task asks of one node.
        let request = Arc::make_mut(&mut new.request);
        let has_total = request.gpus.as_ref().is_some_and(|gpus| gpus.total.is_some_and(|total| total > 1));
        request.parallel = None;
        request.hosts = None;
        request.components.clear();
        request.required_hosts.truncate(1);
        request.gpus.iter_mut().for_each(|gpus| gpus.cpus_per_gpu = None);
        let asks_more = !request.hard.is_empty()
            || request.gpus.is_some()
            || request.any_of.is_some()
            || request.tmp_bytes > 0
            || !request.required_hosts.is_empty()
            || !is_default(&request.cores);
        if has_total || (asks_more && !obstacles(&new)?.is_empty()) {
            return Err(refusal(spec, &reasons, NO_SUCH_NODES));
        }
    }
    warn(&format!("no node of the cluster can meet the job's request, so it waits: {reasons}"));
    Ok(())
}

/// Gives the job its number, and stores it.
pub(crate) fn store(submitter: &Submitter, spec: &mut Spec, script: &[u8]) -> Result<(), Failure> {
    submitter.submit(spec, script).map_err(|refused| in_slurms_words(spec, refused))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_taken_in_lower_case_only_if_the_settings_have_it_so() {
        let known = BTreeMap::from(["low", "Lab", "lab"].map(|name| (name.to_owned(), ())));
        let names = ["LOW", "Lab", "LAB", "Other"].map(|name| known_as(&known, name));
        assert_eq!(names, ["low", "Lab", "lab", "Other"]);
    }
}
