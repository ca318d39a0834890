//! What a step needs of its job, from its options and the job's own. It does no I/O.
//!
//! A step shares the GPUs and the memory of its job. It waits for these only if its command line asks for them. A step
//! that asks for more than the job has runs with a warning (`a_step_waits_only_for_what_it_names`).

use files::names::find_host;
use plan::steps::binding::{CpuBind, GpuBind};
use plan::steps::{self, Capacity, Gpus, Memory, Need, Owns, Part};
use queue::steps::host::Binding;

use super::args::{Args, TASKS_MAX};
use super::job::Job;
use super::resources::{self, GpuOption};
use crate::{Failure, warn};

/// What a step needs. Hosts are places in the job's list.
#[derive(Debug, Clone)]
pub(super) struct Shape {
    pub need: Need,
    pub hosts: Vec<Capacity>,
    /// Its parts while no other step runs.
    pub when_idle: Vec<Part>,
    /// The tasks may use only the CPUs that the step has taken.
    pub is_exact: bool,
    pub binding: Binding,
    /// `--ntasks-per-node` of the step or the job, if it describes the step.
    pub tasks_per_node: Option<u32>,
    is_cyclic: bool,
}

/// The number of tasks that follows from the numbers of GPUs, on `nodes` hosts.
fn tasks_for_gpus(by_task: Gpus, amount: Gpus, nodes: u32) -> Option<u32> {
    let all = match amount {
        Gpus::PerHost(each) => each.saturating_mul(nodes),
        Gpus::Total(all) => all,
        _ => return None,
    };
    match by_task {
        Gpus::PerTask(each) => Some(all / each).filter(|tasks| *tasks > 0),
        Gpus::TasksPerGpu(each) => Some(all.saturating_mul(each)),
        _ => None,
    }
}

/// The step's tasks, hosts and CPUs. The job's own numbers complete the options.
fn tasks_and_hosts(args: &Args, job: &Job, by_task: Option<&GpuOption>) -> Result<Need, Failure> {
    if args.is_interactive {
        return Ok(Need::new(1, 1, 1));
    }
    let names = || job.hosts[job.own.clone()].iter().map(|(name, _)| name.as_str());
    let place = |wanted: &String| {
        let found = find_host(wanted, names())?;
        Ok::<_, Failure>(names().position(|name| Some(name) == found).map(|place| job.own.start + place))
    };
    let excluded = args.excluded.iter().map(place).collect::<Result<Vec<_>, _>>()?;
    let required = args.required.iter().map(place).collect::<Result<Option<Vec<_>>, _>>()?;
    let mut required = required
        .filter(|required| required.iter().all(|host| !excluded.contains(&Some(*host))))
        .ok_or_else(|| job.refusal("Requested node configuration is not available"))?;
    required.sort_unstable();
    required.dedup();
    let mut optional: Vec<usize> =
        job.own.clone().filter(|host| !excluded.contains(&Some(*host)) && !required.contains(host)).collect();
    let usable = required.len() + optional.len();
    let (least, most) = match args.nodes {
        Some((least, most)) => (least as usize, (most.max(least) as usize).min(usable)),
        None if required.is_empty() => (1, usable),
        None => (1, required.len()),
    };
    if args.tasks.or(job.number("SLURM_NTASKS")).map_or(least, |tasks| least.min(tasks as usize)) > usable {
        return Err(Failure::new(format!("Only allocated {usable} nodes asked for {least}")));
    }
    let on_all = |each: u32| each.saturating_mul(most as u32);
    let inherited = job.number("SLURM_NTASKS_PER_NODE").map(on_all);
    let for_gpus = by_task.zip(args.resources.gpus.as_ref());
    // With only `--cpus-per-task`, the tasks fill the hosts.
    let filling = |each: u32| {
        required
            .iter()
            .chain(&optional)
            .take(most)
            .map(|host| job.hosts[*host].1 / each)
            .sum::<u32>()
            .max(most as u32)
    };
    let tasks = args
        .tasks
        .or(for_gpus.and_then(|(by_task, amount)| tasks_for_gpus(by_task.gpus, amount.gpus, most as u32)))
        .or(inherited.filter(|_| most < job.own.len() && args.tasks_per_node.is_none()))
        .or(job.number("SLURM_NTASKS"))
        .or(args.tasks_per_node.map(on_all).or(inherited))
        .or(args.cpus_per_task.map(filling))
        .unwrap_or(most as u32);
    if tasks > TASKS_MAX {
        return Err(job.refusal(&format!("a step may have {TASKS_MAX} tasks")));
    }
    if (tasks as usize) < least.min(usable) {
        args.voice.info(&format!(
            "Warning: can't run {tasks} processes on {least} nodes, setting nnodes to {tasks}"
        ));
    }
    let nodes = most.min(tasks as usize);
    let tasks_per_node = args.tasks_per_node.filter(|each| each.saturating_mul(nodes as u32) >= tasks);
    if let (Some(each), None) = (args.tasks_per_node, tasks_per_node) {
        warn(&format!(
            "--ntasks-per-node={each} has no effect: the step has {tasks} tasks on {nodes} nodes; add --ntasks to change that"
        ));
    }
    // A list with more hosts than the step needs is a list to choose from.
    if nodes < required.len() {
        optional = std::mem::take(&mut required);
    }
    Ok(Need {
        most_per_node: tasks_per_node.unwrap_or(tasks),
        cpus_per_task: args.cpus_per_task.unwrap_or(1),
        overcommits: args.overcommits,
        required,
        optional,
        ..Need::new(tasks, nodes, 0)
    })
}

impl Shape {
    pub fn new(args: &Args, job: &Job) -> Result<Shape, Failure> {
        let own_by_task = args.resources.gpus_by_task();
        let is_whole = args.is_launcher || args.is_interactive;
        // A task that starts a step would wait for its own CPUs.
        let overlaps = args.overlaps || is_whole || job.is_in_step;
        let need = Need {
            owns: if overlaps { Owns::NOTHING } else { Owns { cpus: !args.overcommits, ..Owns::ALL } },
            takes_first_gpus: args.overlaps,
            ..tasks_and_hosts(args, job, own_by_task.as_ref())?
        };
        let asked = args.resources.gpus.as_ref().or(own_by_task.as_ref());
        let hosts = job.capacities(asked.and_then(|asked| asked.kind.as_deref()))?;
        let when_idle = steps::choose(&need, &hosts, &[]);
        let mut shape = Shape {
            need,
            hosts,
            when_idle: when_idle.ok_or_else(|| job.refusal("More processors requested than permitted"))?,
            is_exact: args.is_exact && !args.is_whole && !is_whole,
            binding: Binding::default(),
            tasks_per_node: None,
            is_cyclic: args
                .distribution
                .as_ref()
                .or(job.variables.get("SLURM_DISTRIBUTION"))
                .is_some_and(|how| how.starts_with("cyclic")),
        };
        // The job's own `--cpus-per-task` holds for the steps that it leaves room for.
        if let Some(cpus_per_task) =
            job.number("SLURM_CPUS_PER_TASK").filter(|_| args.cpus_per_task.is_none())
        {
            shape.adopt(Need { cpus_per_task, ..shape.need.clone() });
        }
        if let Some(asked) = asked {
            shape.take_gpus(args, job, asked)?;
        }
        let by_task = own_by_task.as_ref().map(|own| own.gpus);
        let by_task = by_task.or_else(|| shape.inherit_gpus(job, asked.is_some(), is_whole));
        shape.take_rest(args);
        let Need { tasks, nodes, .. } = shape.need;
        let of_job = job.number("SLURM_NTASKS_PER_NODE").filter(|_| tasks.is_multiple_of(nodes as u32));
        shape.tasks_per_node =
            args.tasks_per_node.or(of_job).filter(|each| *each == tasks.div_ceil(nodes.max(1) as u32));
        let gpus = match by_task {
            Some(Gpus::PerTask(count)) => GpuBind::PerTask(count),
            Some(Gpus::TasksPerGpu(count)) => GpuBind::Single(count),
            _ => GpuBind::None,
        };
        let least_cpus = shape.when_idle.iter().map(|part| part.cpus.len() as u32 / part.tasks).min();
        shape.binding = args.resources.binding(job, least_cpus.unwrap_or(1).max(1), gpus, !is_whole);
        if is_whole {
            shape.binding.cpus.bind.get_or_insert(CpuBind::None);
        }
        if args.resources.binds_gpus() && shape.hosts.iter().all(|host| host.gpus.is_empty()) {
            warn("--gpu-bind has no effect: the job has no GPUs");
        }
        Ok(shape)
    }

    /// Takes a larger need if the job has enough for it.
    fn adopt(&mut self, need: Need) -> bool {
        let Some(parts) = steps::choose(&need, &self.hosts, &[]) else { return false };
        self.need = need;
        self.when_idle = parts;
        true
    }

    fn take_gpus(&mut self, args: &Args, job: &Job, asked: &GpuOption) -> Result<(), Failure> {
        let name = asked.name;
        let mut all = self.hosts.iter().flat_map(|host| &host.gpus);
        if all.clone().next().is_none() {
            if asked.gpus != Gpus::None {
                warn(&format!("--{name} has no effect: the job has no GPUs"));
            }
            return Ok(());
        }
        // A cluster that knows no types has them as features of its hosts.
        let gpu_kind = asked.kind.clone().filter(|_| all.any(|kind| !kind.is_empty()));
        let need = Need { gpus: asked.gpus, gpu_kind, ..self.need.clone() };
        // The step may use fewer hosts, unless it has named their number.
        let least =
            args.nodes.map_or(1, |(least, _)| least as usize).max(need.required.len()).min(need.nodes);
        if (least..=need.nodes).rev().any(|nodes| self.adopt(Need { nodes, ..need.clone() })) {
            return Ok(());
        }
        if name == "gpus-per-task" {
            return Err(job.refusal("Invalid generic resource (gres) specification"));
        }
        warn(&format!(
            "--{name} asks for GPUs that the job does not have, so the step shares all of the job's"
        ));
        Ok(())
    }

    /// Follows the job's `--gpus-per-task` or `--ntasks-per-gpu`, and returns it if it is to bind the tasks.
    fn inherit_gpus(&mut self, job: &Job, has_own: bool, is_whole: bool) -> Option<Gpus> {
        let gpus = resources::gpus_by_task_of(job).filter(|_| !is_whole)?.gpus;
        if has_own {
            let all = self.when_idle.iter().map(|part| part.gpus.len() as u32).sum();
            return (tasks_for_gpus(gpus, Gpus::Total(all), 1) == Some(self.need.tasks)).then_some(gpus);
        }
        self.adopt(Need { gpus, owns: Owns { gpus: false, ..self.need.owns }, ..self.need.clone() });
        Some(gpus)
    }

    /// Adds the CPUs for each GPU, and the memory.
    fn take_rest(&mut self, args: &Args) {
        let has_gpus = self.when_idle.iter().any(|part| self.gpu_count(part) > 0);
        if let Some(cpus_per_gpu) = args.resources.cpus_per_gpu
            && !(has_gpus && self.adopt(Need { cpus_per_gpu, ..self.need.clone() }))
        {
            warn("--cpus-per-gpu has no effect: the step has no GPUs, or the job has too few CPUs");
        }
        match args.resources.memory {
            Memory::Shared => {}
            Memory::PerGpu(_) if !has_gpus => warn("--mem-per-gpu has no effect: the step has no GPUs"),
            memory if self.adopt(Need { memory, ..self.need.clone() }) => {}
            _ => warn("the step asks for more memory than the job has, so it shares the job's"),
        }
    }

    /// The CPUs that the tasks of a part may use.
    pub fn cpu_count(&self, part: &Part) -> u32 {
        if self.is_exact { part.cpus.len() as u32 } else { self.hosts[part.host].cpus }
    }

    /// The GPUs that they see.
    pub fn gpu_count(&self, part: &Part) -> u32 {
        if self.need.gpus == Gpus::All {
            self.hosts[part.host].gpus.len() as u32
        } else {
            part.gpus.len() as u32
        }
    }

    /// Their own limit of memory, or 0. `--mem-per-cpu` counts all CPUs that they may use, as in Slurm.
    pub fn memory_limit(&self, part: &Part) -> u64 {
        match self.need.memory {
            Memory::PerCpu(bytes) => bytes.saturating_mul(self.cpu_count(part).into()),
            _ => part.memory_bytes,
        }
    }

    /// The ranks of each part.
    pub fn ranks(&self, parts: &[Part]) -> Vec<Vec<u32>> {
        let mut seats: Vec<(usize, u32)> = parts
            .iter()
            .enumerate()
            .flat_map(|(index, part)| (0..part.tasks).map(move |seat| (index, seat)))
            .collect();
        if self.is_cyclic {
            seats.sort_by_key(|(_, seat)| *seat);
        }
        let mut ranks = vec![Vec::new(); parts.len()];
        seats.into_iter().zip(0..).for_each(|((index, _), rank)| ranks[index].push(rank));
        ranks
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use queue::steps::host::Shares;

    use super::super::args::tests::read;
    use super::super::job::tests::job;
    use super::*;

    /// The ranks on each host of a job that has 4, 2 and 4 CPUs, or the refusal.
    fn ranks(options: &str, variables: &[(&str, &str)], free: [u32; 3]) -> String {
        let shape = Shape::new(&read(&format!("-Q {options} true")).unwrap(), &job(&[4, 2, 4], variables));
        let place = |shape: Shape| {
            let hosts = free.map(|cpus| Capacity { cpus, ..Capacity::default() });
            let parts = steps::choose(&shape.need, &hosts, &[]).unwrap();
            let mut all = vec![Vec::new(); 3];
            parts.iter().zip(shape.ranks(&parts)).for_each(|(part, ranks)| all[part.host] = ranks);
            format!("{all:?}")
        };
        shape.map_or_else(|failure| failure.text, place)
    }

    /// A step in a job with two hosts, each with four CPUs, two GPUs and 1,000 MiB.
    fn in_gpu_job(line: &str, variables: &[(&str, &str)]) -> Result<Shape, Failure> {
        let gpu_kind = Some("a100".into());
        let shares =
            Shares { gpus: vec![2; 2], gpu_kind, memory_bytes: vec![1000 << 20; 2], ..Shares::default() };
        let mut job = job(&[4, 4], variables);
        job.shares = shares;
        Shape::new(&read(line).unwrap(), &job)
    }

    #[test]
    fn a_step_waits_only_for_what_it_names() {
        let per_task = [("SLURM_GPUS_PER_TASK", "1")];
        for (options, variables, at_once) in [
            ("", &[][..], 8),
            ("", &per_task[..], 8),
            ("--gres=gpu:1", &[], 4),
            ("--gres=gpu:a100", &[], 4),
            ("--gpus-per-task=2", &[], 2),
            ("--gpus-per-socket=1 --sockets-per-node=2", &[], 2),
            ("--gres=gpu:3", &[], 8),
            ("--gres=none", &per_task[..], 8),
            ("-G1 --cpus-per-gpu=3", &[], 2),
            ("-G1 --mem-per-gpu=600", &[], 2),
            ("--mem=400", &[], 4),
            ("--mem=0", &[], 8),
            ("--mem=2G", &[], 8),
            ("--mem=400 --gres=gpu:2 --overlap", &[], 20),
        ] {
            let shape = in_gpu_job(&format!("-n1 {options} true"), variables).unwrap();
            let mut held = Vec::new();
            let start = |_: &u32| {
                steps::choose(&shape.need, &shape.hosts, &held).map(|new| held.extend(new)).is_some()
            };
            assert_eq!((0..20).take_while(start).count(), at_once, "{options}");
        }
        assert!(in_gpu_job("-n1 --gpus-per-task=3 true", &[]).unwrap_err().text.contains("gres"));
    }

    #[test]
    fn the_options_of_gpus_give_tasks_hosts_and_a_binding() {
        let variables =
            [("SLURM_GPUS_PER_TASK", "1"), ("SLURM_NTASKS", "4"), ("SLURM_HINT", "nomultithread")];
        for (line, tasks, nodes, bind) in [
            ("true", 4, 2, GpuBind::PerTask(1)),
            ("--gpus=1 --ntasks-per-gpu=3 true", 3, 1, GpuBind::Single(3)),
            ("-n1 --gres=gpu:2 true", 1, 1, GpuBind::None),
            ("--gpu-bind=verbose,closest true", 4, 2, GpuBind::Closest),
            ("--ntasks-per-node=1 --ntasks=2 /usr/bin/orted", 2, 2, GpuBind::None),
        ] {
            let Shape { need, binding, .. } = in_gpu_job(line, &variables).unwrap();
            assert_eq!((need.tasks, need.nodes, binding.gpus), (tasks, nodes, bind), "{line}");
            assert_eq!(binding.cpus.bind == Some(CpuBind::None), line.ends_with("orted"), "{line}");
        }
    }

    #[test]
    fn tasks_are_spread_over_the_hosts_within_their_cpus() {
        for (options, expected) in [
            ("", "[[0], [1], [2]]"),
            ("-n2", "[[0], [1], []]"),
            ("-n9", "[[0, 1, 2, 3], [4, 5], [6, 7, 8]]"),
            ("-n5 -m cyclic", "[[0, 3], [1, 4], [2]]"),
            ("-n7 -N2", "[[0, 1, 2, 3], [], [4, 5, 6]]"),
            ("-n2 -c3", "[[0], [], [1]]"),
            ("-N2 -n1", "[[0], [], []]"),
            ("--ntasks-per-node=2 -x n1", "[[], [0, 1], [2, 3]]"),
            ("-w n3", "[[], [], [0]]"),
            ("-w n3 -N2", "[[0], [], [1]]"),
            ("-w n[2-3] -n1", "[[], [0], []]"),
            ("-w n2 -n3 -O", "[[], [0, 1, 2], []]"),
            ("-n11", "Unable to create step for job 7: More processors requested than permitted"),
            ("-n4 --ntasks-per-node=1", "[[0, 1], [2], [3]]"),
            ("-c2", "[[0, 1], [2], [3, 4]]"),
            ("-x n[1-3]", "Only allocated 0 nodes asked for 1"),
            ("-N4", "Only allocated 3 nodes asked for 4"),
            ("-w n4", "Unable to create step for job 7: Requested node configuration is not available"),
        ] {
            assert_eq!(ranks(options, &[], [4, 2, 4]), expected, "{options}");
        }
    }

    #[test]
    fn the_jobs_numbers_are_the_defaults_where_they_fit() {
        let variables = [("SLURM_NTASKS", "5"), ("SLURM_CPUS_PER_TASK", "2")];
        assert_eq!(ranks("", &variables, [4, 2, 4]), "[[0, 1], [2], [3, 4]]");
        assert_eq!(ranks("-n6", &variables, [4, 2, 4]), "[[0, 1], [2, 3], [4, 5]]");
        assert_eq!(ranks("-n1", &variables, [1, 0, 2]), "[[], [], [0]]");
        let variables = [("SLURM_NTASKS", "6"), ("SLURM_NTASKS_PER_NODE", "2")];
        assert_eq!(ranks("-N1", &variables, [4, 2, 4]), "[[0, 1], [], []]");
        let variables = [("SLURM_DISTRIBUTION", "cyclic")];
        assert_eq!(ranks("-n4", &variables, [4, 2, 4]), "[[0, 3], [1], [2]]");
        assert_eq!(ranks("-n4 -m block", &variables, [4, 2, 4]), "[[0, 1], [2], [3]]");
    }
}
