//! What each host is to run for a step: the tasks with their variables and files.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use files::host_list;
use files::version::{self, SCHEDULER_6};
use ha::stream::terminal::Size;
use ha::stream::{Start, Task};
use plan::Ranges;
use plan::steps::{Gpus, Memory, Part};
use pmi::{HostRanks, Plan, Protocols};
use queue::slurm::{FileNames, file_name};
use queue::steps::Admitted;
use queue::steps::host::{self, Placement};
use steps::x11::Screen;

use super::args::Args;
use super::job::INTERACTIVE_STEP;
use super::members::Member;
use super::programs;
use crate::job::exported::exported;
use crate::job::options::values;
use crate::slurm::allocation::{self, X11};
use crate::{Failure, find, warn};

const NULL: &str = "/dev/null";
/// The variables that a task has without `--export=ALL`, besides those of the scheduler.
const BASIC: [&str; 9] = [
    "HOME",
    "USER",
    "LOGNAME",
    "PATH",
    "TMPDIR",
    "TERM",
    "CUDA_DEVICE_ORDER",
    "CUDA_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
];

/// Where a task's input comes from, or where its output goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Route {
    /// That of `srun`.
    Own,
    /// A file that `srun` opens.
    Shared(String),
    /// A file that the task's host opens.
    OnHost(String),
}

#[derive(Debug)]
pub(super) struct Step {
    pub number: u32,
    /// Each host that has tasks, and what it runs.
    pub parts: Vec<(String, Start)>,
    /// For each rank: its place in `parts`, and the routes of its standard input, output and error.
    pub tasks: Vec<(usize, [Route; 3])>,
    pub appends: bool,
    /// For the hub of MPI programs.
    pub mpi: Plan,
    /// The display to which the tasks' X connections go.
    pub screen: Option<Screen>,
    /// The address of this host, as the job's hosts reach it.
    pub address: Option<IpAddr>,
    /// It has a limit of memory of its own.
    pub limits_memory: bool,
}

/// Writes a list such as `2(x3),1`.
fn counts(counts: &[usize]) -> String {
    let entry = |run: &[usize]| {
        if run.len() == 1 { run[0].to_string() } else { format!("{}(x{})", run[0], run.len()) }
    };
    Vec::from_iter(counts.chunk_by(|a, b| a == b).map(entry)).join(",")
}

fn named<const N: usize>(pairs: [(&str, String); N]) -> BTreeMap<String, String> {
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The variables that `--export` passes on.
fn environment(export: &str, mut own: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Failure> {
    let mut listed = values::variables(export).map_err(Failure::new)?;
    if !listed.keys().any(|name| name.eq_ignore_ascii_case("ALL")) {
        let is_basic =
            |name: &str| BASIC.contains(&name) || name.starts_with("SLURM") || name.starts_with("BRICKYARD_");
        own.retain(|name, _| is_basic(name) || listed.contains_key(name));
    }
    listed.retain(|name, _| !name.eq_ignore_ascii_case("ALL"));
    own.extend(listed.into_iter().filter_map(|(name, value)| Some((name, value?))));
    Ok(own)
}

/// The routes of one task. `directory` is the step's.
fn routes(args: &Args, names: &FileNames<'_>, directory: &str) -> [Route; 3] {
    let route = |index: usize| {
        let asked = args.files[index].as_ref().or(args.files[1].as_ref().filter(|_| index == 2));
        let only = |rank: u32| if rank == names.rank { Route::Own } else { Route::OnHost(NULL.into()) };
        let pattern = match asked.map(|asked| (asked.to_ascii_lowercase(), asked)) {
            _ if args.has_terminal => return only(0),
            Some((word, _)) if word == "none" || word == NULL => return Route::OnHost(NULL.into()),
            Some((word, pattern)) if word != "all" => pattern,
            _ => return Route::Own,
        };
        if let Ok(rank) = pattern.parse() {
            return only(rank);
        }
        let name = file_name(pattern, names);
        // A file that several hosts write must be emptied only once.
        let is_shared =
            name == file_name(pattern, &FileNames { host: "", node: u32::MAX, rank: u32::MAX, ..*names });
        let path = Path::new(directory).join(name).to_string_lossy().into_owned();
        if is_shared || (args.has_labels && index > 0) { Route::Shared(path) } else { Route::OnHost(path) }
    };
    [0, 1, 2].map(route)
}

/// The hosts that get a display, and the user's own. The choice of `salloc` or of an outer step holds only with a display.
fn x11(args: &Args) -> Result<Option<(String, Screen)>, Failure> {
    match &args.x11 {
        Some(hosts) => Ok(Some((hosts.clone(), allocation::screen()?))),
        None => Ok(std::env::var(X11).ok().and_then(|hosts| Some((hosts, allocation::screen().ok()?)))),
    }
}

/// What a host needs to bind the tasks of a part. A component has only some of the job's CPUs and GPUs there.
fn placement(Member { job, shape, .. }: &Member, part: &Part) -> Placement {
    let cpus = shape.is_exact.then(|| part.cpus.clone());
    let gpus = (shape.need.gpus != Gpus::All).then(|| part.gpus.clone());
    let binding = shape.binding.clone();
    let Some(portion) = job.portions().nth(part.host) else {
        return Placement { slots: shape.hosts[part.host].cpus, cpus, gpus, binding };
    };
    let among = |places: Option<Ranges>, all: &[u32]| {
        let own =
            (0..).zip(all).filter(|(place, _)| places.as_ref().is_none_or(|places| places.contains(*place)));
        Some(own.map(|(_, place)| u64::from(*place)).collect())
    };
    Placement {
        slots: portion.all_cpus,
        cpus: among(cpus, &Vec::from_iter(portion.cpus.clone())),
        gpus: among(gpus, &portion.gpus),
        binding,
    }
}

/// The hosts of all members, with their ranks.
fn ranks_of(members: &[(&Member, &Admitted)]) -> Vec<HostRanks> {
    let mut all = Vec::new();
    let mut first = 0;
    for (Member { job, shape, .. }, admitted) in members {
        for (part, ranks) in admitted.parts.iter().zip(shape.ranks(&admitted.parts)) {
            all.push(HostRanks {
                name: job.hosts[part.host].0.clone(),
                ranks: ranks.iter().map(|rank| first + rank).collect(),
            });
        }
        first += shape.need.tasks;
    }
    all
}

impl Step {
    pub fn new(members: &[(&Member, &Admitted)]) -> Result<Step, Failure> {
        let (Member { args, job, .. }, &Admitted { number, .. }) = members[0];
        let used = ranks_of(members);
        let mut mpi = Plan {
            name: format!("brickyard.{}.{number}", job.key),
            job: job.id,
            step: number,
            protocols: if args.is_launcher { Protocols::None } else { args.mpi.unwrap_or(Protocols::Any) },
            hosts: used.clone(),
            own: 0,
        };
        // Each member has its own server on a host, and MPI expects one for each name.
        for (place, host) in mpi.hosts.iter_mut().enumerate().skip(members[0].1.parts.len()) {
            if used[..place].iter().any(|earlier| earlier.name == host.name) {
                host.name = format!("{}-{place}", host.name);
            }
        }
        let (x11_hosts, screen) = x11(args)?.unzip();
        let mut common = named([("SLURM_UMASK", format!("{:04o}", crate::job::submit::umask()))]);
        common.extend(x11_hosts.map(|hosts| (X11.to_owned(), hosts)));
        let lacks_address =
            |failure: &Failure| warn(&format!("the tasks get no SLURM_LAUNCH_NODE_IPADDR: {}", failure.text));
        let address = job.launch_address().inspect_err(lacks_address).ok();
        common.extend(address.map(|address| ("SLURM_LAUNCH_NODE_IPADDR".to_owned(), address.to_string())));
        let mut step = Step {
            number,
            parts: Vec::new(),
            tasks: vec![
                (0, [Route::Own, Route::Own, Route::Own]);
                used.iter().map(|host| host.ranks.len()).sum()
            ],
            appends: args
                .appends
                .unwrap_or(job.variables.get("SLURM_OPEN_MODE").is_some_and(|mode| mode.starts_with('a'))),
            mpi,
            screen,
            address,
            limits_memory: members.iter().any(|(own, _)| own.shape.need.memory != Memory::Shared),
        };
        for (member, admitted) in members {
            let mut all = variables(member, number, &used);
            all.extend(common.clone());
            step.add(member, admitted, &all)?;
        }
        Ok(step)
    }

    /// Adds the parts of a member.
    fn add(
        &mut self,
        member: &Member,
        admitted: &Admitted,
        variables: &BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let Member { args, job, shape } = member;
        let here = find::working_directory()?;
        let directory = args
            .directory
            .as_ref()
            .map_or(here.clone(), |dir| Path::new(&here).join(dir).to_string_lossy().into_owned());
        let export = args.export.as_ref().or(job.variables.get("SLURM_EXPORT_ENV"));
        let mut commands = Vec::new();
        if args.is_multi_program {
            version::require(job.layout.root(), SCHEDULER_6, "--multi-prog")?;
            commands = programs::read(&args.words, shape.need.tasks)?;
        }
        let start = Start {
            words: if args.is_multi_program { Vec::new() } else { args.words.clone() },
            no_shell: true,
            environment: environment(export.map_or("ALL", String::as_str), job.in_component(exported()))?,
            directory: Some(directory.clone()),
            terminal: args.has_terminal.then(Size::own),
            step: None,
        };
        // Only a name with `%u` needs the user database, which may be slow.
        let user =
            if args.files.iter().any(Option::is_some) { files::users::me()?.name } else { String::new() };
        let first_rank: usize = self.mpi.hosts[..self.parts.len()].iter().map(|host| host.ranks.len()).sum();
        for own in &admitted.parts {
            let node = self.parts.len();
            let host = &job.hosts[own.host].0;
            let ranks = &self.mpi.hosts[node].ranks;
            let mut part = ha::stream::Step {
                variables: variables.clone(),
                umask: crate::job::submit::umask(),
                appends: self.appends,
                tasks: Vec::new(),
                placement: Some(host::encode(&placement(member, own))),
                memory_bytes: shape.memory_limit(own),
                reports_usage: true,
                mpi: Some(Box::new(Plan { own: node, ..self.mpi.clone() })),
                forwards_x11: variables.get(X11).is_some_and(|hosts| match hosts.as_str() {
                    "all" => true,
                    "last" => node + 1 == self.mpi.hosts.len(),
                    _ => node == 0,
                }),
                offer: None,
            };
            part.variables.extend(named([
                ("SLURMD_NODENAME", host.clone()),
                ("SLURM_NODEID", node.to_string()),
                ("SLURM_CPUS_ON_NODE", shape.cpu_count(own).to_string()),
                ("SLURM_GTIDS", Vec::from_iter(ranks.iter().map(u32::to_string)).join(",")),
            ]));
            for (place, rank) in ranks.iter().copied().enumerate() {
                let names = FileNames {
                    job: job.key.job,
                    id: job.id,
                    task: job.task,
                    name: &job.name,
                    user: &user,
                    host,
                    step: Some(self.number),
                    node: node as u32,
                    rank,
                };
                let routes = routes(args, &names, &directory);
                part.tasks.push(Task {
                    rank,
                    variables: named([
                        ("SLURM_PROCID", rank.to_string()),
                        ("SLURM_LOCALID", place.to_string()),
                    ]),
                    files: routes
                        .clone()
                        .map(|route| if let Route::OnHost(path) = route { Some(path) } else { None }),
                    words: commands.get(rank as usize - first_rank).cloned().unwrap_or_default(),
                    ..Task::default()
                });
                self.tasks[rank as usize] = (node, routes);
            }
            self.parts.push((host.clone(), Start { step: Some(part), ..start.clone() }));
        }
        Ok(())
    }

    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|(host, _)| host.as_str())
    }
}

/// The variables that all tasks have alike. They include some of the job's, because Snakemake removes those.
fn variables(
    Member { args, job, shape }: &Member,
    number: u32,
    used: &[HostRanks],
) -> BTreeMap<String, String> {
    let number = if args.is_interactive { INTERACTIVE_STEP } else { number };
    let each: Vec<usize> = used.iter().map(|host| host.ranks.len()).collect();
    let (tasks, nodes) = (each.iter().sum::<usize>().to_string(), used.len().to_string());
    let mut all = named([
        (
            "SLURM_JOB_NODELIST",
            host_list::compress(job.hosts[job.own.clone()].iter().map(|(host, _)| host.as_str())),
        ),
        ("SLURM_JOB_NUM_NODES", job.own.len().to_string()),
        ("SLURM_STEP_ID", number.to_string()),
        ("SLURM_STEPID", number.to_string()),
        ("SLURM_STEP_NODELIST", host_list::compress(used.iter().map(|host| host.name.as_str()))),
        ("SLURM_STEP_NUM_NODES", nodes.clone()),
        ("SLURM_STEP_NUM_TASKS", tasks.clone()),
        ("SLURM_STEP_TASKS_PER_NODE", counts(&each)),
    ]);
    all.extend(job.restored.clone());
    if !args.keeps_counts {
        all.extend(named([
            ("SLURM_NTASKS", tasks.clone()),
            ("SLURM_NPROCS", tasks),
            ("SLURM_NNODES", nodes),
            ("SLURM_TASKS_PER_NODE", counts(&each)),
        ]));
    }
    let order = if shape.need.tasks as usize <= shape.need.nodes { "cyclic" } else { "block" };
    let optional = [
        ("SLURM_CPUS_PER_TASK", args.cpus_per_task.map(|cpus| cpus.to_string())),
        ("SLURM_NTASKS_PER_NODE", shape.tasks_per_node.map(|tasks| tasks.to_string())),
        ("SLURM_JOB_NAME", args.name.clone()),
        ("SLURM_LABELIO", args.has_labels.then(|| "1".into())),
        ("SLURM_OVERCOMMIT", args.overcommits.then(|| "1".into())),
        // The steps of an interactive shell are the job's, and keep its order.
        (
            "SLURM_DISTRIBUTION",
            args.distribution
                .clone()
                .or(job.variables.get("SLURM_DISTRIBUTION").cloned())
                .or((!args.is_interactive).then(|| order.into())),
        ),
    ];
    all.extend(optional.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
    all
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::args::tests::read;
    use super::super::job::tests::job;
    use super::super::layout::Shape;
    use super::*;

    /// Step 3 with the ranks 0 and 1 on the first host, and 2 on the third.
    fn step(options: &str) -> Step {
        let args = read(&format!("-D /d -n3 -x n2 {options} true")).unwrap();
        let job = job(&[2, 2, 2], &[]);
        let shape = Shape::new(&args, &job).unwrap();
        let admitted = Admitted { number: 3, parts: shape.when_idle.clone() };
        Step::new(&[(&Member { args, job, shape }, &admitted)]).unwrap()
    }

    #[test]
    fn a_host_opens_only_the_files_that_no_other_host_has() {
        let (on_host, shared) =
            (|path: &str| Route::OnHost(path.into()), |path: &str| Route::Shared(path.into()));
        for (options, expected) in [
            ("", [Route::Own, Route::Own, Route::Own]),
            ("-i 0 -o none -e 2", [on_host(NULL), on_host(NULL), Route::Own]),
            ("-i in -o o.%J", [shared("/d/in"), shared("/d/o.7.3"), shared("/d/o.7.3")]),
            ("-i in.%t -o /o.%N -e e.%n", [on_host("/d/in.2"), on_host("/o.n3"), on_host("/d/e.1")]),
            ("-l -e e.%t", [Route::Own, Route::Own, shared("/d/e.2")]),
            ("--pty", [on_host(NULL), on_host(NULL), on_host(NULL)]),
        ] {
            assert_eq!(step(options).tasks[2], (1, expected), "{options}");
        }
    }

    #[test]
    fn a_task_knows_its_place_in_the_step() {
        let (host, start) = step("").parts.remove(1);
        let part = start.step.unwrap();
        let values = [
            "SLURM_NODEID",
            "SLURM_NTASKS",
            "SLURM_STEP_NODELIST",
            "SLURM_TASKS_PER_NODE",
            "SLURM_JOB_NUM_NODES",
        ];
        assert_eq!(values.map(|name| part.variables[name].as_str()), ["1", "3", "n[1,3]", "2,1", "3"]);
        assert_eq!(
            (host.as_str(), Vec::from_iter(part.tasks[0].variables.values().cloned())),
            ("n3", vec!["0".into(), "2".into()])
        );
        assert_eq!(counts(&[2, 2, 2, 1]), "2(x3),1");
    }

    #[test]
    fn export_keeps_what_the_scheduler_needs() {
        let own = named([("A", "1".into()), ("B", "2".into()), ("SLURM_JOB_ID", "7".into())]);
        let kept = |export| Vec::from_iter(environment(export, own.clone()).unwrap().into_values()).concat();
        assert_eq!(["ALL", "NONE", "B,C=3", "ALL,A=4"].map(kept), ["127", "7", "237", "427"]);
    }
}
