//! Which of a job's hosts get a step's tasks, and which ranks those have. It does no I/O.

use std::cmp::Reverse;

use files::names::find_host;

use super::args::{Args, TASKS_MAX};
use super::job::Job;
use crate::Failure;

/// What a step needs. Hosts are places in the job's list.
#[derive(Debug, Clone)]
pub(super) struct Shape {
    tasks: u32,
    nodes: usize,
    most_per_node: u32,
    pub cpus_per_task: u32,
    pub overcommits: bool,
    required: Vec<usize>,
    /// The other hosts that it may use.
    optional: Vec<usize>,
    is_cyclic: bool,
}

impl Shape {
    /// Completes the options with the job's own numbers.
    pub fn new(args: &Args, job: &Job) -> Result<Shape, Failure> {
        let names = || job.hosts.iter().map(|(name, _)| name.as_str());
        let place = |wanted: &String| {
            let found = find_host(wanted, names())?;
            Ok::<_, Failure>(names().position(|name| Some(name) == found))
        };
        let excluded = args.excluded.iter().map(place).collect::<Result<Vec<_>, _>>()?;
        let required = args.required.iter().map(place).collect::<Result<Option<Vec<_>>, _>>()?;
        let mut required = required
            .filter(|required| required.iter().all(|host| !excluded.contains(&Some(*host))))
            .ok_or_else(|| job.refusal("Requested node configuration is not available"))?;
        required.sort_unstable();
        required.dedup();
        let mut optional: Vec<usize> = (0..job.hosts.len())
            .filter(|host| !excluded.contains(&Some(*host)) && !required.contains(host))
            .collect();
        let usable = required.len() + optional.len();
        let (least, most) = match args.nodes {
            Some((least, most)) => (least as usize, (most.max(least) as usize).min(usable)),
            None if required.is_empty() => (1, usable),
            None => (1, required.len()),
        };
        if args.tasks.map_or(least, |tasks| least.min(tasks as usize)) > usable {
            return Err(Failure::new(format!("Only allocated {usable} nodes asked for {least}")));
        }
        let on_all = |each: u32| each.saturating_mul(most as u32);
        let inherited = job.number("SLURM_NTASKS_PER_NODE").map(on_all);
        let tasks = (args.tasks.or(args.tasks_per_node.map(on_all)))
            .or(inherited.filter(|_| most < job.hosts.len()))
            .or(job.number("SLURM_NTASKS").or(inherited))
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
        // A list with more hosts than the step needs is a list to choose from.
        if nodes < required.len() {
            optional = std::mem::take(&mut required);
        }
        let mut shape = Shape {
            tasks,
            nodes,
            most_per_node: args.tasks_per_node.unwrap_or(tasks),
            cpus_per_task: args.cpus_per_task.unwrap_or(1),
            overcommits: args.overcommits,
            required,
            optional,
            is_cyclic: args.is_cyclic.unwrap_or(
                job.variables.get("SLURM_DISTRIBUTION").is_some_and(|how| how.starts_with("cyclic")),
            ),
        };
        // The job's own `--cpus-per-task` holds for the steps that it leaves room for.
        if let Some(cpus_per_task) =
            job.number("SLURM_CPUS_PER_TASK").filter(|_| args.cpus_per_task.is_none())
        {
            let wider = Shape { cpus_per_task, ..shape.clone() };
            if wider.place(&Vec::from_iter(job.hosts.iter().map(|(_, cpus)| *cpus))).is_some() {
                shape = wider;
            }
        }
        Ok(shape)
    }

    /// The number of tasks on each host, given its free CPUs. The tasks are spread evenly. `None` if they do not fit.
    pub fn place(&self, free: &[u32]) -> Option<Vec<u32>> {
        let room = |host: usize| {
            self.most_per_node.min(if self.overcommits {
                self.tasks
            } else {
                free[host] / self.cpus_per_task
            })
        };
        let choose = |optional: &[usize]| {
            let mut hosts: Vec<usize> =
                self.required.iter().chain(optional).copied().take(self.nodes).collect();
            hosts.sort_unstable();
            let total: u64 = hosts.iter().map(|host| u64::from(room(*host))).sum();
            (hosts.len() == self.nodes
                && hosts.iter().all(|host| room(*host) > 0)
                && total >= u64::from(self.tasks))
            .then_some(hosts)
        };
        let mut optional: Vec<usize> = self.optional.iter().copied().filter(|host| room(*host) > 0).collect();
        let hosts = choose(&optional).or_else(|| {
            optional.sort_by_key(|host| Reverse(room(*host)));
            choose(&optional)
        })?;
        let mut counts = vec![0; free.len()];
        let turns = (0..).flat_map(|round| hosts.iter().filter(move |host| round < room(**host)));
        turns.take(self.tasks as usize).for_each(|host| counts[*host] += 1);
        Some(counts)
    }

    /// The ranks on each host.
    pub fn ranks(&self, counts: &[u32]) -> Vec<Vec<u32>> {
        let mut seats: Vec<(usize, u32)> = counts
            .iter()
            .enumerate()
            .flat_map(|(host, count)| (0..*count).map(move |seat| (host, seat)))
            .collect();
        if self.is_cyclic {
            seats.sort_by_key(|(_, seat)| *seat);
        }
        let mut ranks = vec![Vec::new(); counts.len()];
        seats.into_iter().zip(0..).for_each(|((host, _), rank)| ranks[host].push(rank));
        ranks
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::args::tests::read;
    use super::super::job::tests::job;
    use super::*;

    /// The ranks on each host of a job that has 4, 2 and 4 CPUs, or the refusal.
    fn ranks(options: &str, variables: &[(&str, &str)], free: [u32; 3]) -> String {
        let shape = Shape::new(&read(&format!("-Q {options} true")).unwrap(), &job(&[4, 2, 4], variables));
        shape.map_or_else(
            |failure| failure.text,
            |shape| {
                shape.place(&free).map_or("no room".into(), |counts| format!("{:?}", shape.ranks(&counts)))
            },
        )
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
            ("-n11", "no room"),
            ("-n4 --ntasks-per-node=1", "no room"),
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
