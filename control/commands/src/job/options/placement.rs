//! Puts the options about GPUs, cores, nodes, QOS and reservations into a request.
//!
//! 1. Of two options for the same thing the later one wins, even if one is Slurm's and the other is `-l` or `-pe`
//!    (`a_later_option_wins_in_either_dialect`).

use plan::Request;
use plan::admission::{self, AskedAs, Rejection, Subject};
use plan::config::queues::{ParallelEnvironment, QueueConfig};
use plan::config::resources::{QOS, RESERVATION, RESERVE_MEMORY, Resource, Scope, builtin_called};
use plan::config::settings::Settings;
use plan::request::{CoreRequest, GpuRequest, Parallel};
use queue::lists::list;

use super::{Options, ResourceRequest};
use crate::warn;

fn is_memory(asked: &ResourceRequest) -> bool {
    builtin_called(&asked.name).is_some_and(|known| RESERVE_MEMORY.contains(&known.name))
}

/// Whether a `-l` of the job itself has this name.
fn has_own(options: &Options, name: &str) -> bool {
    let is_own = |asked: &&ResourceRequest| !asked.is_default && asked.asked_as == AskedAs::Plain;
    options.hard.iter().filter(is_own).any(|asked| asked.name.eq_ignore_ascii_case(name))
}

/// Keeps the number of GPUs for a job that gets other slots.
fn forget_tasks(gpus: &mut GpuRequest) {
    gpus.per_task = None;
    gpus.tasks_per_gpu = None;
    gpus.cpus_per_gpu = None;
}

/// Drops what `later` asks for in another form.
pub(super) fn give_way(earlier: &mut Options, later: &Options) {
    if let Some(gpus) = &later.gpus {
        earlier.hard.retain(|asked| !asked.name.eq_ignore_ascii_case(Resource::GPU));
        earlier.hard.retain(|asked| gpus.bytes_per_gpu.is_none() || !is_memory(asked));
    }
    if earlier.gpus.take_if(|_| has_own(later, Resource::GPU)).is_some() {
        earlier.warnings.push("-l gpu replaces all of the script's options for GPUs".into());
    }
    if let Some(gpus) = earlier.gpus.as_mut().filter(|_| later.hard.iter().any(is_memory)) {
        gpus.bytes_per_gpu = None;
    }
    if later.parallel.is_some() {
        earlier.hosts = None;
        earlier.gpus.iter_mut().for_each(forget_tasks);
    }
    earlier.qos.take_if(|_| has_own(later, QOS));
    earlier.reservation.take_if(|_| has_own(later, RESERVATION));
}

/// Completes a request that has the other options already.
pub(crate) fn apply(options: &Options, request: &mut Request, settings: &Settings) -> Result<(), Rejection> {
    check_names(options, settings)?;
    // `qalter -l` replaces all requests for resources.
    if !options.hard.is_empty() {
        request.gpus = None;
        request.any_of = None;
        request.tmp_bytes = 0;
        request.required_hosts.clear();
    }
    request.required_hosts =
        options.required_hosts.clone().unwrap_or(std::mem::take(&mut request.required_hosts));
    request.excludes_other_users |= options.excludes_other_users;
    if options.parallel.is_some() {
        request.hosts = options.hosts;
        request.gpus.iter_mut().for_each(forget_tasks);
    }
    request.gpus = options.gpus.clone().or(request.gpus.take());
    request.any_of = options.any_of.clone().or(request.any_of.take());
    request.tmp_bytes = options.tmp_bytes.unwrap_or(request.tmp_bytes);
    let binding = options.binding.clone().unwrap_or(request.cores.binding.take());
    request.cores = CoreRequest { binding, ..options.cores.clone().unwrap_or(request.cores.clone()) };
    request.qos.take_if(|_| has_own(options, QOS));
    request.qos = options.qos.clone().or(request.qos.take());
    request.reservation.take_if(|_| has_own(options, RESERVATION));
    if let Some(name) = &options.reservation {
        request.reservation.clone_from(name);
        request.hard.retain(|name, _| name != RESERVATION || settings.resources.contains_key(name));
    }
    if options.gpus.is_some() {
        keep_to_one_host_without_mpi(request, settings);
    }
    let warnings =
        [count_licenses_once(options, request, settings), unused_interval(options, request, settings)];
    warnings.iter().flatten().for_each(|warning| warn(warning));
    if options.binding.is_some() || options.cores.is_some() || options.gpus.is_some() {
        admission::unheeded(settings, request).into_iter().for_each(warn);
    }
    Ok(())
}

/// Refuses another cluster, and GPUs in a cluster without any.
fn check_names(options: &Options, settings: &Settings) -> Result<(), Rejection> {
    let own = settings.cluster_name();
    let means_own = |name: &String| name.eq_ignore_ascii_case(own) || name.eq_ignore_ascii_case("all");
    if let Some(names) = options.clusters.as_ref().filter(|names| !list(names).iter().any(means_own)) {
        let text = format!("--clusters={names} cannot be honoured: the only cluster is {own}");
        return Err(Rejection { text, subject: Subject::Other(names.clone()) });
    }
    if options.gpus.is_some() {
        let subject = Subject::Resource { name: Resource::GPU.into(), asked_as: AskedAs::Generic };
        settings.parse_request(Resource::GPU, "1").map_err(|text| Rejection { text, subject })?;
    }
    Ok(())
}

/// A job whose GPUs may be on one host or several needs `mpi` only for the latter.
fn keep_to_one_host_without_mpi(request: &mut Request, settings: &Settings) {
    let offers_mpi = |queue: &QueueConfig| {
        admission::is_named(settings, request, queue)
            && queue
                .forms()
                .any(|form| admission::is_listed(&form.pe_list, ParallelEnvironment::SEVERAL_HOSTS))
    };
    if request.hosts.is_some_and(|range| range.min == 1) && !settings.queues.iter().any(offers_mpi) {
        let on_one = |pe: Parallel| Parallel {
            multiple: pe.multiple,
            ..Parallel::new(ParallelEnvironment::ONE_HOST, pe.min, pe.min)
        };
        request.hosts = None;
        request.parallel = request.parallel.take().filter(|pe| pe.min > 1).map(on_one);
    }
}

/// `--licenses` counts for the whole job. Of a resource that is not defined so, it can count once on each host.
fn count_licenses_once(options: &Options, request: &mut Request, settings: &Settings) -> Option<String> {
    let licenses = options.hard.iter().filter(|asked| asked.asked_as == AskedAs::License);
    let resources = licenses.filter_map(|asked| settings.resources.get(settings.resource(&asked.name)?.0));
    let names: Vec<String> = resources
        .filter(|own| own.per.is_some_and(|per| per != Scope::Job))
        .map(|own| own.name.clone())
        .collect();
    let is_spread = request.parallel.as_ref().is_some_and(|pe| pe.name != ParallelEnvironment::ONE_HOST);
    let warning = (is_spread && !names.is_empty()).then(|| {
        format!("the licence {} is counted on each node, because it lacks per = \"job\"", names.join(", "))
    });
    request.per_host.extend(names);
    warning
}

/// `-c m` takes the interval of the checkpointing environment, which may have none.
fn unused_interval(options: &Options, request: &Request, settings: &Settings) -> Option<String> {
    options.occasions.filter(|(_, interval_s)| interval_s.is_none())?;
    let environment = settings.checkpoints.get(&request.checkpoint.as_ref()?.name)?;
    (environment.interval_s == 0)
        .then(|| format!("-c m has no effect: {} has no interval; give one with -c TIME", environment.name))
}
