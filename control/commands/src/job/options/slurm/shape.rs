//! Turns Slurm's nodes, tasks and CPUs into slots and requests.

use plan::admission::AskedAs;
use plan::config::SLOTS_MAX;
use plan::config::queues::ParallelEnvironment;
use plan::constraint::Constraint;
use plan::request::{CoreRequest, GpuRequest, HostCount, Parallel, is_default};
use queue::submission::Slurm;

use super::Refused;
use super::cores::Cores;
use super::gpus::Gpus;
use super::values::{bytes, host_list, node_file, node_range};
use crate::job::options::values::count;
use crate::job::options::{Options, ResourceRequest};

/// The numbers of a job. Those that its options leave open may follow from others.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub nodes: Option<HostCount>,
    pub tasks: Option<u32>,
    pub tasks_per_node: Option<u32>,
    pub tasks_per_socket: Option<u32>,
    pub tasks_per_gpu: Option<u32>,
    pub cpus_per_task: Option<u32>,
    pub sockets: Option<u32>,
    /// The least CPUs on each node.
    pub min_cpus: u32,
    /// A job without tasks has so many groups of `min_cpus`, each on one node.
    pub groups: Option<u32>,
    /// `--overcommit`: the tasks of a node share the CPUs of one.
    overcommits: bool,
}

/// Where the slots of a job go.
struct Layout {
    parallel: Parallel,
    hosts: Option<HostCount>,
    /// The most tasks on a node, if all nodes have the same slots.
    tasks_on_node: Option<u32>,
}

impl Counts {
    pub fn least_nodes(&self) -> u32 {
        let for_tasks = self.tasks.zip(self.tasks_per_node).map_or(1, |(tasks, each)| tasks.div_ceil(each));
        self.nodes.map_or(1, |range| range.min).max(for_tasks)
    }

    pub fn least_tasks(&self) -> u32 {
        self.tasks.unwrap_or(self.least_nodes().saturating_mul(self.tasks_per_node.unwrap_or(1)))
    }

    fn threads(&self) -> u32 {
        self.cpus_per_task.unwrap_or(1)
    }

    /// The slots of a node with so many tasks.
    fn slots_for(&self, tasks: u32) -> u32 {
        let own = if self.overcommits { 1 } else { tasks };
        own.max(self.min_cpus.div_ceil(self.threads())).saturating_mul(self.threads())
    }

    /// Narrows the range of nodes to what the tasks can use.
    fn fit_nodes(&mut self) -> Result<(), String> {
        let Some(tasks) = self.tasks else { return Ok(()) };
        let least = self.least_nodes();
        if let Some((range, each)) =
            self.nodes.zip(self.tasks_per_node).filter(|(range, _)| least > range.max)
        {
            let nodes = range.max;
            return Err(format!(
                "--ntasks={tasks} cannot be honoured on {nodes} nodes with --ntasks-per-node={each}"
            ));
        }
        if self.tasks_per_node.is_some() || self.overcommits || tasks <= least {
            self.nodes = Some(HostCount { min: least, max: least });
        } else if let Some(range) = &mut self.nodes {
            range.max = range.max.min(tasks);
        }
        Ok(())
    }

    fn layout(&self) -> Layout {
        let nodes = self.nodes.or(self.tasks.is_none().then_some(HostCount { min: 1, max: 1 }));
        let fixed = nodes.filter(|range| range.min == range.max).map(|range| range.min);
        let is_even = |tasks: u32, nodes: u32| {
            tasks.is_multiple_of(nodes.saturating_mul(self.tasks_per_gpu.unwrap_or(1)))
                || self.tasks_per_node.is_some()
                || self.overcommits
                || self.min_cpus > self.threads()
        };
        let tasks_on_node = match (self.tasks, fixed) {
            _ if self.groups.is_some() => None,
            (None, _) => Some(self.tasks_per_node.unwrap_or(1)),
            (Some(tasks), Some(1)) => Some(tasks),
            (Some(tasks), Some(nodes)) if is_even(tasks, nodes) => {
                Some(self.tasks_per_node.unwrap_or(tasks.div_ceil(nodes)))
            }
            (Some(_), _) => None,
        };
        let several = |min, max| Parallel::new(ParallelEnvironment::SEVERAL_HOSTS, min, max);
        let Some((on_node, range)) = tasks_on_node.zip(nodes) else {
            let multiple = self.slots_for(1);
            let for_tasks = self.least_tasks().saturating_mul(self.threads()).div_ceil(multiple);
            let slots = self.groups.unwrap_or(for_tasks.max(self.least_nodes())).saturating_mul(multiple);
            return Layout {
                parallel: Parallel { multiple, ..several(slots, slots) },
                hosts: nodes,
                tasks_on_node,
            };
        };
        let slots = self.slots_for(on_node);
        let range = HostCount { max: range.max.min(SLOTS_MAX / slots).max(range.min), ..range };
        let parallel = match range.max {
            1 => Parallel::new(ParallelEnvironment::ONE_HOST, slots, slots),
            most => Parallel {
                per_host: Some(slots),
                ..several(range.min.saturating_mul(slots), most.saturating_mul(slots))
            },
        };
        Layout { parallel, hosts: Some(range).filter(|range| range.min < range.max), tasks_on_node }
    }

    /// As in Slurm, a job that describes its nodes has one task for each socket, core and thread.
    fn add_tasks_of_nodes(&mut self, cores: &CoreRequest) {
        let parts = [cores.sockets_per_host, cores.cores_per_socket, cores.threads_per_core];
        let on_node = parts.into_iter().flatten().reduce(u32::saturating_mul);
        let is_open = self.tasks.or(self.tasks_per_node).or(self.groups).is_none();
        if is_open && self.nodes.is_none_or(|range| range.min == range.max) {
            self.tasks = on_node.map(|tasks| tasks.saturating_mul(self.least_nodes()));
            self.nodes = self.nodes.or(Some(HostCount { min: 1, max: 1 }));
        }
    }

    /// Leaves only those numbers in a request that hold for the slots of a layout.
    fn fit_gpus(&self, gpus: &mut GpuRequest, layout: &mut Layout) {
        let has_spare_cpus = layout.parallel.min != self.least_tasks().saturating_mul(self.threads());
        if let Some((each, tasks)) = gpus.per_task.zip(layout.tasks_on_node).filter(|_| has_spare_cpus) {
            gpus.per_host.get_or_insert(each.saturating_mul(tasks));
        }
        if has_spare_cpus || gpus.per_host.is_some() {
            gpus.per_task = None;
            gpus.tasks_per_gpu = None;
        }
        gpus.total = gpus.total.filter(|_| gpus.per_host.is_none());
        gpus.cpus_per_gpu = gpus.cpus_per_gpu.filter(|_| !self.overcommits);
        layout.parallel.multiple = layout.parallel.multiple.max(self.threads());
    }
}

/// The options that mean something only together.
#[derive(Debug, Default)]
pub(super) struct Shape {
    /// As they were given.
    pub counts: Counts,
    pub cores: Cores,
    gpus: Gpus,
    pub hosts: Vec<String>,
    pub excluded: Vec<String>,
    /// `--use-min-nodes`.
    wants_fewest_nodes: bool,
    /// `--no-kill`.
    pub outlives_hosts: bool,
    is_exclusive: bool,
}

impl Shape {
    /// False for an option that is not its own.
    pub fn set(&mut self, name: &str, value: &str, o: &mut Options) -> Result<bool, String> {
        let option = format!("--{name}");
        let number = || count(&option, value).map(Some);
        let size = || bytes(value).ok_or_else(|| format!("Invalid {option} specification: {value}"));
        let features = |separators: &[char]| -> Vec<ResourceRequest> {
            value.split(separators).map(|name| ResourceRequest::flag(name, AskedAs::Feature)).collect()
        };
        match name {
            "nodes" => self.counts.nodes = Some(node_range(value)?),
            "use-min-nodes" => self.wants_fewest_nodes = true,
            "ntasks" => self.counts.tasks = number()?,
            "ntasks-per-node" | "tasks-per-node" => self.counts.tasks_per_node = number()?,
            "cpus-per-task" => self.counts.cpus_per_task = number()?,
            "mincpus" => self.counts.min_cpus = count(&option, value)?,
            "overcommit" => self.counts.overcommits = true,
            // 0 means all memory of the node.
            "mem" => o.hard.push(ResourceRequest::per_host("h_vmem", size()?)),
            "mem-per-cpu" => o.hard.push(ResourceRequest::new("h_vmem", size()?)),
            "tmp" => o.tmp_bytes = Some(size()?),
            "exclusive" => match value.to_ascii_lowercase().as_str() {
                "" | "exclusive" => self.is_exclusive = true,
                "user" => o.excludes_other_users = true,
                "mcs" | "oversubscribe" => o.warnings.push(format!("{option}={value} has no effect")),
                _ => return Err(format!("{option}={value} cannot be honoured")),
            },
            "constraint" if !value.contains(['|', '[', '*', '(']) => o.hard.extend(features(&['&', ','])),
            "constraint" => {
                let wrong = |why| format!("{option}={value} cannot be honoured: {why}");
                o.any_of = Some(Constraint::parse(value).map_err(wrong)?);
            }
            "prefer" if !value.contains(['[', '*', '(']) => o.soft.extend(features(&['&', ',', '|'])),
            "nodelist" => self.hosts = host_list(&option, value)?,
            "nodefile" => self.hosts = host_list(&option, &node_file(value))?,
            "exclude" => self.excluded = host_list(&option, value)?,
            _ => return Ok(self.cores.set(name, value)? || self.gpus.set(name, value, o)?),
        }
        Ok(true)
    }

    /// Applies `--nodelist` and `--ntasks` to the range of `--nodes`.
    fn limit_nodes(&mut self, o: &mut Options) {
        let listed = u32::try_from(self.hosts.len()).unwrap_or(u32::MAX);
        let most = if self.counts.tasks.is_some() { SLOTS_MAX } else { listed };
        let of_list = (listed > 1).then_some(HostCount { min: listed, max: most });
        let Some(mut range) = self.counts.nodes.or(of_list) else { return };
        if (range.min..=range.max).contains(&listed) {
            range.min = listed;
        }
        if let Some(tasks) = self.counts.tasks.filter(|tasks| *tasks < range.min) {
            o.warnings.push(format!(
                "can't run {tasks} processes on {} nodes, setting nnodes to {tasks}",
                range.min
            ));
            range = HostCount { min: tasks, max: tasks };
        }
        self.counts.nodes = Some(range);
    }

    /// The requests for whole hosts, and for certain ones. A job that may have more hosts than its list gets all of the list.
    /// Any other job gets its hosts from the list.
    fn request_hosts(&self, nodes: Option<HostCount>, o: &mut Options) {
        if self.is_exclusive {
            o.hard.push(ResourceRequest::new("excl", true));
        }
        let may_have_more = o.parallel.as_ref().is_some_and(|pe| pe.name != ParallelEnvironment::ONE_HOST)
            && nodes.is_none_or(|range| range.max as usize > self.hosts.len());
        o.required_hosts = Some(self.hosts.clone()).filter(|hosts| may_have_more && !hosts.is_empty());
        let wanted =
            (!self.hosts.is_empty() && !may_have_more).then(|| format!("({})", self.hosts.join("|")));
        let hosts: Vec<String> =
            wanted.into_iter().chain(self.excluded.iter().map(|host| format!("!{host}"))).collect();
        o.hard.extend((!hosts.is_empty()).then(|| ResourceRequest::new("hostname", hosts.join("&"))));
    }

    pub fn finish(&mut self, slurm: &mut Slurm, o: &mut Options) -> Result<(), Refused> {
        let refused = |text| Refused { option: "", text };
        let has_nodes = self.counts.nodes.is_some();
        self.limit_nodes(o);
        let mut cores = self.cores.finish(o);
        let mut counts = Counts {
            sockets: cores.sockets_per_host,
            tasks_per_socket: cores.tasks_per_socket,
            ..self.counts
        };
        let mut gpus = self.gpus.finish(&mut counts, o).map_err(|text| Refused { option: "gres", text })?;
        let is_by_gpu = gpus.as_ref().is_some_and(|gpus| gpus.cpus_per_gpu.is_some());
        if (self.counts.nodes.is_some() || self.cores.describes_node) && !is_by_gpu {
            counts.add_tasks_of_nodes(&cores);
        }
        let is_placed_by_need =
            counts.tasks.is_some() || gpus.as_ref().is_some_and(|gpus| gpus.total.is_some());
        if self.outlives_hosts || (self.wants_fewest_nodes && !is_placed_by_need) {
            counts.nodes = counts.nodes.map(|range| HostCount { max: range.min, ..range });
        } else if self.wants_fewest_nodes && self.counts.nodes.is_some_and(|range| range.min < range.max) {
            o.warnings.push("--use-min-nodes has no effect beside --ntasks or --gpus".into());
        }
        counts.fit_nodes().map_err(refused)?;
        let mut layout = counts.layout();
        let is_spread = layout.parallel.name != ParallelEnvironment::ONE_HOST;
        if self.outlives_hosts && is_spread && counts.nodes.is_none_or(|range| range.max > 1) {
            let text = "--no-kill cannot be honoured on several nodes: a job ends when one of them is lost";
            return Err(refused(text.into()));
        }
        gpus.iter_mut().for_each(|gpus| counts.fit_gpus(gpus, &mut layout));
        cores.tasks_per_socket = counts.tasks_per_socket;
        slurm.tasks = counts.tasks;
        slurm.tasks_per_node = counts.tasks_per_node;
        slurm.cpus_per_task = counts.cpus_per_task;
        o.parallel = Some(layout.parallel).filter(|parallel| parallel.max > 1);
        // Without `--nodes`, a job takes as few hosts as it needs.
        let is_open = |range: &HostCount| !has_nodes && range.min < range.max;
        o.hosts = layout
            .hosts
            .map(|range| if is_open(&range) { HostCount { max: SLOTS_MAX, ..range } } else { range });
        o.gpus = gpus;
        o.cores = Some(cores).filter(|cores| !is_default(cores));
        self.request_hosts(counts.nodes, o);
        Ok(())
    }
}
