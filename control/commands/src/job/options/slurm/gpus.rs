//! Slurm's options for GPUs, and the numbers of nodes, tasks and CPUs that follow from them.
//!
//! 1. Options that contradict each other are refused, as by Slurm (`options_for_gpus_must_agree`).

use plan::admission::AskedAs;
use plan::config::resources::Resource;
use plan::request::{GpuRequest, HostCount};
use queue::lists::list;

use super::shape::Counts;
use super::values::bytes;
use crate::job::options::values::count;
use crate::job::options::{Options, ResourceRequest};

/// `NAME[:TYPE][:COUNT]` of `--gres` and `--licenses`.
struct Entry<'a> {
    name: &'a str,
    kinds: Vec<&'a str>,
    amount: &'a str,
}

impl<'a> Entry<'a> {
    fn parse(entry: &'a str) -> Entry<'a> {
        let mut parts = entry.split(':');
        let name = parts.next().unwrap_or_default();
        let mut kinds: Vec<&str> = parts.collect();
        let is_count = |part: &str| {
            let digits = part.strip_suffix(['K', 'M', 'G', 'T']).filter(|digits| !digits.is_empty());
            digits.unwrap_or(part).bytes().all(|byte| byte.is_ascii_digit())
        };
        let amount = kinds.pop_if(|last| is_count(last)).unwrap_or("1");
        Entry { name, kinds, amount }
    }

    /// A type becomes a request for the boolean resource of that name.
    fn request(&self, asked_as: AskedAs, o: &mut Options) {
        let per_host = asked_as == AskedAs::Generic;
        o.hard.push(ResourceRequest { per_host, asked_as, ..ResourceRequest::new(self.name, self.amount) });
        o.hard.extend(self.kinds.iter().map(|kind| ResourceRequest::flag(kind, asked_as)));
    }
}

/// The options as they were given.
#[derive(Debug, Default)]
pub(super) struct Gpus {
    asked: GpuRequest,
    /// The GPUs of `--gres`, which win over those of `--gpus-per-node`.
    of_gres: Option<u32>,
}

impl Gpus {
    /// False for an option that is not its own.
    pub fn set(&mut self, name: &str, value: &str, o: &mut Options) -> Result<bool, String> {
        let option = format!("--{name}");
        match name {
            "gpus" => self.asked.total = self.typed_count(&option, value)?,
            "gpus-per-node" => self.asked.per_host = self.typed_count(&option, value)?,
            "gpus-per-socket" => self.asked.per_socket = self.typed_count(&option, value)?,
            "gpus-per-task" => self.asked.per_task = self.typed_count(&option, value)?,
            "ntasks-per-gpu" => self.asked.tasks_per_gpu = Some(count(&option, value)?),
            "cpus-per-gpu" => self.asked.cpus_per_gpu = Some(count(&option, value)?),
            "mem-per-gpu" => {
                let size = bytes(value).ok_or_else(|| format!("Invalid {option} specification: {value}"))?;
                self.asked.bytes_per_gpu = Some(size).filter(|size| *size > 0);
            }
            "gres-flags" if value.eq_ignore_ascii_case("enforce-binding") => self.asked.must_be_near = true,
            "gres-flags" if value.eq_ignore_ascii_case("disable-binding") => self.asked.must_be_near = false,
            "gres-flags" => o.conflicts.push(format!("Invalid --gres-flags specification: {value}")),
            "gres" => self.set_gres(value, o)?,
            "licenses" => {
                list(value).iter().for_each(|entry| Entry::parse(entry).request(AskedAs::License, o))
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn set_gres(&mut self, value: &str, o: &mut Options) -> Result<(), String> {
        for written in list(value).iter().filter(|entry| !entry.eq_ignore_ascii_case("none")) {
            let bare = written.strip_prefix("gres:").or(written.strip_prefix("gres/")).unwrap_or(written);
            let entry = Entry::parse(bare);
            // A count of 0 replaces a default of the cluster.
            if entry.name.eq_ignore_ascii_case(Resource::GPU) && entry.amount != "0" {
                self.of_gres = self.count_of("--gres", &entry)?;
            } else {
                entry.request(AskedAs::Generic, o);
            }
        }
        Ok(())
    }

    /// Reads `[TYPE:]COUNT`.
    fn typed_count(&mut self, option: &str, value: &str) -> Result<Option<u32>, String> {
        let mut counted = None;
        for entry in list(value) {
            let named = format!("{}:{entry}", Resource::GPU);
            counted = self.count_of(option, &Entry::parse(&named))?.or(counted);
        }
        Ok(counted)
    }

    /// Notes the type. `None` for 0.
    fn count_of(&mut self, option: &str, entry: &Entry<'_>) -> Result<Option<u32>, String> {
        if entry.amount == "0" {
            return Ok(None);
        }
        for kind in &entry.kinds {
            if kind.is_empty() {
                return Err(format!("{option} has an empty type"));
            }
            let first = self.asked.kind.get_or_insert_with(|| (*kind).to_owned());
            if !first.eq_ignore_ascii_case(kind) {
                return Err(format!(
                    "{option} cannot be honoured: a job's GPUs have one type, and not both {first} and {kind}"
                ));
            }
        }
        count(option, entry.amount).map(Some)
    }

    /// The request, if the job has GPUs. It fills in the counts that follow from it.
    pub fn finish(&self, counts: &mut Counts, o: &mut Options) -> Result<Option<GpuRequest>, String> {
        let mut asked = GpuRequest { per_host: self.of_gres.or(self.asked.per_host), ..self.asked.clone() };
        if self.asked.per_host.is_some_and(|each| Some(each) != asked.per_host) {
            o.warnings.push("--gpus-per-node has no effect beside the GPUs of --gres".into());
        }
        if asked
            .total
            .or(asked.per_host)
            .or(asked.per_socket)
            .or(asked.per_task)
            .or(asked.tasks_per_gpu)
            .is_none()
        {
            if asked.bytes_per_gpu.is_some() {
                return Err("--mem-per-gpu needs GPUs: add --gpus or --gres".into());
            }
            o.warnings
                .extend(asked.cpus_per_gpu.map(|_| "--cpus-per-gpu has no effect without GPUs".to_owned()));
            return Ok(None);
        }
        let given = *counts;
        let mut whole = asked.clone();
        let Err(conflict) = derive(&mut whole, counts) else { return Ok(Some(whole)) };
        // `qsub` lets one option win, and warns.
        *counts = given;
        let for_tasks =
            counts.tasks.zip(asked.tasks_per_gpu.take()).map(|(tasks, each)| tasks.div_ceil(each));
        asked.total = asked.total.or(for_tasks.filter(|_| asked.per_host.is_none()));
        asked.total = asked.total.filter(|_| asked.per_task.is_none());
        asked.per_host = asked.per_host.filter(|_| asked.total.or(asked.per_task).is_none());
        asked.cpus_per_gpu = asked.cpus_per_gpu.filter(|_| counts.cpus_per_task.is_none());
        if asked.total.or(asked.per_host).or(asked.per_task).is_none() || derive(&mut asked, counts).is_err()
        {
            return Err(conflict);
        }
        o.conflicts.push(conflict);
        Ok(Some(asked))
    }
}

/// Sets a number that follows from other options, unless its own option gives another.
fn agree(given: &mut Option<u32>, option: &str, derived: u32, sources: &str) -> Result<(), String> {
    match *given.get_or_insert(derived) {
        own if own == derived => Ok(()),
        own => Err(format!("{sources} need {option}={derived}, and not {own}")),
    }
}

/// Divides the number of one option by that of another.
fn quotient(whole: u32, of_whole: &str, part: u32, of_part: &str) -> Result<u32, String> {
    match whole.is_multiple_of(part) {
        true => Ok(whole / part),
        false => Err(format!("{of_whole}={whole} is not a multiple of {of_part}={part}")),
    }
}

fn derive(gpus: &mut GpuRequest, counts: &mut Counts) -> Result<(), String> {
    if let Some(each) = gpus.per_socket {
        let sockets =
            counts.sockets.ok_or("--gpus-per-socket option requires --sockets-per-node specification")?;
        let sources = "--gpus-per-socket and --sockets-per-node";
        agree(&mut gpus.per_host, "--gpus-per-node", each.saturating_mul(sockets), sources)?;
    }
    if let Some(each) = gpus.tasks_per_gpu {
        from_tasks_per_gpu(each, gpus, counts)?;
    }
    if let Some((total, each)) = gpus.total.zip(gpus.per_host) {
        let nodes = quotient(total, "--gpus", each, "--gpus-per-node")?;
        if counts.nodes.is_some_and(|range| !(range.min..=range.max).contains(&nodes)) {
            return Err(format!("--gpus={total} and --gpus-per-node={each} need --nodes={nodes}"));
        }
        counts.nodes = Some(HostCount { min: nodes, max: nodes });
    }
    if let Some(each) = gpus.per_task {
        from_gpus_per_task(each, gpus, counts)?;
    }
    if let Some(total) = gpus.total {
        let range = counts.nodes.unwrap_or(HostCount { min: 1, max: total });
        if total < range.min {
            return Err(format!("--gpus={total} is less than --nodes={}: each node needs a GPU", range.min));
        }
        counts.nodes = Some(HostCount { max: range.max.min(total), ..range });
    }
    gpus.cpus_per_gpu.map_or(Ok(()), |each| from_cpus_per_gpu(each, gpus, counts))
}

fn from_tasks_per_gpu(each: u32, gpus: &mut GpuRequest, counts: &mut Counts) -> Result<(), String> {
    if gpus.per_task.or(gpus.per_socket).is_some() {
        return Err(
            "--gpus-per-task and --gpus-per-socket are mutually exclusive with --ntasks-per-gpu".into()
        );
    }
    counts.tasks_per_gpu = Some(each);
    if let Some(tasks) = counts.tasks {
        let total = quotient(tasks, "--ntasks", each, "--ntasks-per-gpu")?;
        return agree(&mut gpus.total, "--gpus", total, "--ntasks and --ntasks-per-gpu");
    }
    let on_nodes = gpus.per_host.map(|on_each| on_each.saturating_mul(counts.least_nodes()));
    gpus.total = gpus.total.or(on_nodes).or(counts.nodes.map(|range| range.min));
    let total = gpus.total.ok_or("--ntasks-per-gpu needs --gpus, --ntasks or --nodes")?;
    counts.tasks = Some(total.saturating_mul(each));
    Ok(())
}

fn from_gpus_per_task(each: u32, gpus: &mut GpuRequest, counts: &mut Counts) -> Result<(), String> {
    if let Some(on_node) = gpus.per_host {
        let tasks = quotient(on_node, "--gpus-per-node", each, "--gpus-per-task")?;
        agree(&mut counts.tasks_per_node, "--ntasks-per-node", tasks, "--gpus-per-node and --gpus-per-task")?;
    }
    if let Some(on_socket) = gpus.per_socket {
        let tasks = quotient(on_socket, "--gpus-per-socket", each, "--gpus-per-task")?;
        let sources = "--gpus-per-socket and --gpus-per-task";
        agree(&mut counts.tasks_per_socket, "--ntasks-per-socket", tasks, sources)?;
    }
    if let Some(total) = gpus.total {
        let tasks = quotient(total, "--gpus", each, "--gpus-per-task")?;
        return agree(&mut counts.tasks, "--ntasks", tasks, "--gpus and --gpus-per-task");
    }
    let tasks = counts.least_tasks();
    counts.tasks = Some(tasks);
    gpus.total = Some(tasks.saturating_mul(each));
    Ok(())
}

fn from_cpus_per_gpu(each: u32, gpus: &GpuRequest, counts: &mut Counts) -> Result<(), String> {
    if counts.cpus_per_task.is_some() {
        return Err("--cpus-per-gpu is mutually exclusive with --cpus-per-task".into());
    }
    let fixed = counts.nodes.filter(|range| range.min == range.max).map(|range| range.min);
    let has_tasks = counts.tasks.or(counts.tasks_per_node).is_some();
    let on_node = gpus.per_host.unwrap_or(1).saturating_mul(each);
    let is_spread = fixed.is_none() && counts.tasks_per_node.is_none();
    match (gpus.total, gpus.per_host) {
        // The CPUs go where the GPUs are.
        (Some(total), None) if !has_tasks && fixed.is_none_or(|nodes| !total.is_multiple_of(nodes)) => {
            counts.groups = Some(total);
            counts.min_cpus = counts.min_cpus.max(each);
        }
        // The tasks decide how many nodes there are.
        (None, Some(_)) if is_spread && counts.tasks.is_some_and(|tasks| tasks > on_node) => {
            counts.min_cpus = counts.min_cpus.max(on_node);
        }
        (total, per_host) => {
            let nodes = counts.least_nodes();
            let most_gpus = per_host.or(total.map(|total| total.div_ceil(nodes))).unwrap_or(1);
            let fewest_tasks =
                counts.tasks_per_node.filter(|_| nodes > 1).unwrap_or(counts.least_tasks() / nodes);
            let by_node = most_gpus.saturating_mul(each).div_ceil(fewest_tasks.max(1));
            let by_task = gpus.per_task.filter(|_| per_host.is_none()).map(|gpus| gpus.saturating_mul(each));
            let by_gpu = gpus.tasks_per_gpu.map(|tasks| each.div_ceil(tasks));
            counts.cpus_per_task = by_task.or(by_gpu).or(Some(by_node));
            if total.is_none() && counts.tasks.is_some() {
                counts.nodes = Some(HostCount { min: nodes, max: nodes });
            }
        }
    }
    Ok(())
}
