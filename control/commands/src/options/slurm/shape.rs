//! Turns Slurm's nodes, tasks, CPUs and GPUs into slots and requests.

use plan::admission::AskedAs;
use plan::config::queues::ParallelEnvironment;
use plan::config::resources::Resource;
use plan::request::Parallel;
use queue::lists::list;
use queue::submission::Slurm;

use super::values::{bytes, host_list};
use crate::options::values::count;
use crate::options::{Options, ResourceRequest};

/// The options that mean something only together. Those about tasks are in [`Slurm`].
#[derive(Debug, Default)]
pub(super) struct Shape {
    pub nodes: Option<u32>,
    /// `--gpus` counts for the whole job.
    gpus: Option<u32>,
    gpus_per_node: Option<u32>,
    gpus_per_task: Option<u32>,
    tasks_per_gpu: Option<u32>,
    cpus_per_gpu: Option<u32>,
    bytes_per_gpu: Option<u64>,
    hosts: Vec<String>,
    excluded: Vec<String>,
    /// `--no-kill`.
    pub outlives_hosts: bool,
}

impl Shape {
    /// `None` for an option or a value that cannot be honoured.
    pub fn set(
        &mut self,
        name: &str,
        value: &str,
        slurm: &mut Slurm,
        o: &mut Options,
    ) -> Result<Option<()>, String> {
        let option = format!("--{name}");
        let number = |value: &str| count(&option, value).map(Some);
        let amount = value.rsplit(':').next().unwrap_or(value);
        match name {
            // The least number of a range is enough.
            "nodes" => self.nodes = number(value.split('-').next().unwrap_or(value))?,
            "ntasks" => slurm.tasks = number(value)?,
            "ntasks-per-node" | "tasks-per-node" => slurm.tasks_per_node = number(value)?,
            "ntasks-per-gpu" => self.tasks_per_gpu = number(value)?,
            "cpus-per-task" => slurm.cpus_per_task = number(value)?,
            "cpus-per-gpu" => self.cpus_per_gpu = number(value)?,
            // All memory of the node.
            "mem" if bytes(value) == Some(0) => o.hard.push(ResourceRequest::new("excl", true)),
            "mem" => {
                return Ok(bytes(value).map(|bytes| o.hard.push(ResourceRequest::per_host("h_vmem", bytes))));
            }
            "mem-per-cpu" => {
                return Ok(bytes(value).map(|bytes| o.hard.push(ResourceRequest::new("h_vmem", bytes))));
            }
            "mem-per-gpu" => return Ok(bytes(value).map(|bytes| self.bytes_per_gpu = Some(bytes))),
            "exclusive" => o.hard.push(ResourceRequest::new("excl", true)),
            "gres" => {
                for entry in list(value).iter().filter(|entry| !entry.eq_ignore_ascii_case("none")) {
                    generic(entry.trim_start_matches("gres/"), AskedAs::Generic, o);
                }
            }
            "licenses" => list(value).iter().for_each(|entry| generic(entry, AskedAs::License, o)),
            "gpus" | "gpus-per-node" | "gpus-per-task" => {
                self.gpus = if name == "gpus" { number(amount)? } else { None };
                self.gpus_per_task = if name == "gpus-per-task" { number(amount)? } else { None };
                generic(&format!("{}:{value}", Resource::GPU), AskedAs::Generic, o);
            }
            "constraint" if !value.contains(['|', '[', '*', '(']) => {
                o.hard.extend(value.split(['&', ',']).map(|feature| flag(feature, AskedAs::Feature)));
            }
            "nodelist" => self.hosts = host_list(&option, value)?,
            "exclude" => self.excluded = host_list(&option, value)?,
            _ => return Ok(None),
        }
        if ["gres", "gpus-per-node"].contains(&name) {
            let last = o.hard.iter().rfind(|asked| asked.name == Resource::GPU);
            self.gpus_per_node = last.and_then(|asked| asked.value.parse().ok());
        }
        Ok(Some(()))
    }

    /// Works out the tasks, CPUs and GPUs that are given by each other. Returns the GPUs of the whole job.
    fn count_gpus(&mut self, nodes: Option<u32>, slurm: &mut Slurm) -> Result<Option<u32>, String> {
        let nodes = nodes.or_else(|| Some(slurm.tasks?.div_ceil(slurm.tasks_per_node?))).unwrap_or(1);
        let on_nodes = self.gpus_per_node.map(|each| each.saturating_mul(nodes));
        match (self.tasks_per_gpu, self.gpus.or(on_nodes)) {
            (Some(each), Some(gpus)) => slurm.tasks = slurm.tasks.or(Some(each.saturating_mul(gpus))),
            (Some(each), None) => self.gpus = slurm.tasks.map(|tasks| tasks.div_ceil(each)),
            (None, _) => {}
        }
        let tasks = slurm.tasks.unwrap_or(nodes.saturating_mul(slurm.tasks_per_node.unwrap_or(1))).max(1);
        self.gpus = self.gpus_per_task.map(|each| each.saturating_mul(tasks)).or(self.gpus);
        let gpus = self.gpus.or(on_nodes).filter(|gpus| *gpus > 0);
        if gpus.is_none()
            && (self.tasks_per_gpu.or(self.cpus_per_gpu).is_some() || self.bytes_per_gpu.is_some())
        {
            return Err("--cpus-per-gpu, --mem-per-gpu and --ntasks-per-gpu need GPUs: add --gpus".into());
        }
        let for_gpus =
            self.cpus_per_gpu.zip(gpus).map(|(each, gpus)| each.saturating_mul(gpus).div_ceil(tasks));
        slurm.cpus_per_task = slurm.cpus_per_task.or(for_gpus);
        Ok(gpus)
    }

    pub fn finish(&mut self, slurm: &mut Slurm, o: &mut Options) -> Result<(), String> {
        let nodes = self.nodes.or((self.hosts.len() > 1).then_some(self.hosts.len() as u32));
        if let Some(nodes) = nodes.filter(|nodes| (1..*nodes as usize).contains(&self.hosts.len())) {
            return Err(format!(
                "--nodelist with fewer hosts than --nodes={nodes} cannot be honoured: name all of them"
            ));
        }
        let gpus = self.count_gpus(nodes, slurm)?;
        let is_by_gpu =
            self.gpus.or(self.cpus_per_gpu).or(self.tasks_per_gpu).is_some() || self.bytes_per_gpu.is_some();
        o.parallel = parallel(slurm, nodes, is_by_gpu);
        if self.outlives_hosts
            && o.parallel.as_ref().is_some_and(|pe| pe.name != ParallelEnvironment::ONE_HOST)
        {
            return Err(
                "--no-kill cannot be honoured on several nodes: a job ends when one of them is lost".into()
            );
        }
        let nodes = o.parallel.as_ref().and_then(|pe| Some(pe.min / pe.per_host?)).unwrap_or(1).max(1);
        if let Some(gpus) = self.gpus {
            if !gpus.is_multiple_of(nodes) {
                return Err(format!("--gpus={gpus} cannot be divided among {nodes} nodes"));
            }
            o.hard.push(ResourceRequest::per_host(Resource::GPU, gpus / nodes));
        }
        let memory =
            self.bytes_per_gpu.zip(gpus).map(|(each, gpus)| each.saturating_mul((gpus / nodes).into()));
        o.hard.extend(memory.map(|bytes| ResourceRequest::per_host("h_vmem", bytes)));
        let wanted = (!self.hosts.is_empty()).then(|| format!("({})", self.hosts.join("|")));
        let hosts: Vec<String> =
            wanted.into_iter().chain(self.excluded.iter().map(|host| format!("!{host}"))).collect();
        o.hard.extend((!hosts.is_empty()).then(|| ResourceRequest::new("hostname", hosts.join("&"))));
        Ok(())
    }
}

/// The slots for the tasks. `keeps_together` puts tasks without a number of nodes on one host.
fn parallel(slurm: &Slurm, nodes: Option<u32>, keeps_together: bool) -> Option<Parallel> {
    let threads = slurm.cpus_per_task.unwrap_or(1);
    let sized =
        |name, tasks: u32| Parallel::new(name, tasks.saturating_mul(threads), tasks.saturating_mul(threads));
    let nodes =
        nodes.or_else(|| Some(slurm.tasks?.div_ceil(slurm.tasks_per_node?))).or(keeps_together.then_some(1));
    match (nodes, slurm.tasks) {
        (Some(nodes @ 2..), tasks) => {
            let per_node = slurm.tasks_per_node.unwrap_or(tasks.map_or(1, |tasks| tasks.div_ceil(nodes)));
            let per_host = Some(per_node.saturating_mul(threads));
            Some(Parallel {
                per_host,
                ..sized(ParallelEnvironment::SEVERAL_HOSTS, nodes.saturating_mul(per_node))
            })
        }
        (None, Some(tasks @ 2..)) => {
            Some(Parallel { multiple: threads, ..sized(ParallelEnvironment::SEVERAL_HOSTS, tasks) })
        }
        (_, tasks) => Some(sized(ParallelEnvironment::ONE_HOST, tasks.or(slurm.tasks_per_node).unwrap_or(1)))
            .filter(|pe| pe.min > 1),
    }
}

/// `NAME[:TYPE][:COUNT]`. A type becomes a request for the boolean resource of that name.
fn generic(entry: &str, asked_as: AskedAs, o: &mut Options) {
    let mut parts: Vec<&str> = entry.split(':').collect();
    let is_count =
        |part: &str| part.trim_end_matches(['K', 'M', 'G', 'T']).bytes().all(|byte| byte.is_ascii_digit());
    let amount = if parts.len() > 1 { parts.pop_if(|last| is_count(last)) } else { None };
    let per_host = asked_as == AskedAs::Generic;
    o.hard.push(ResourceRequest {
        per_host,
        asked_as,
        ..ResourceRequest::new(parts[0], amount.unwrap_or("1"))
    });
    o.hard.extend(parts[1..].iter().map(|kind| flag(kind, asked_as)));
}

/// The request for a boolean resource.
fn flag(name: &str, asked_as: AskedAs) -> ResourceRequest {
    ResourceRequest { asked_as, ..ResourceRequest::new(name, true) }
}
