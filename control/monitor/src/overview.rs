//! The scheduler at one moment, as any user can read it.

use std::collections::BTreeMap;
use std::path::Path;

use files::clock::now_ms;
use files::layout::Layout;
use files::{Result, disk};
use plan::admission::is_named;
use plan::config::settings::{InForce, Settings};
use plan::hardware::missing_gpus;
use plan::planner::{self, Groups, Tenant, World};
use plan::{JobId, Queue};
use queue::listing::State;
use queue::local_time;
use queue::rows::{Kind, Row, all_rows};
use queue::sample::{Details, Sample};
use queue::view::{HostState, Hosts, View};

use crate::node_daemon;
use crate::summary::{self, Counts};

/// A queue on a host.
#[derive(Debug, Clone)]
pub struct Instance {
    /// The queue.
    pub queue: String,
    /// The slots in use.
    pub used: u32,
    /// All slots.
    pub slots: u32,
    /// Why it takes no jobs.
    pub causes: Vec<&'static str>,
    /// Whether it is in error state.
    pub has_error: bool,
}

/// A host.
#[derive(Debug, Clone)]
pub struct Host {
    /// Its state.
    pub state: HostState,
    /// Its architecture.
    pub arch: String,
    /// The metrics in its last heartbeat.
    pub metrics: Sample,
    /// Its fullest filesystem, its GPUs, and the usage of its VMs.
    pub details: Details,
    /// Its queues.
    pub instances: Vec<Instance>,
    /// The GPUs that its settings count, and that its agent has not found.
    pub missing_gpus: u64,
    /// The fault of its node daemon. It is `None` for a host that is not up.
    pub node_daemon: Option<node_daemon::Fault>,
}

/// One line of `qstat`: a running task, or some waiting tasks of a job.
#[derive(Debug, Clone)]
pub struct Job {
    /// Its number.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its owner.
    pub user: String,
    /// The owner's primary group.
    pub group: String,
    /// The account that it is charged to.
    pub account: Option<String>,
    /// Its state.
    pub state: State,
    /// The tasks of an array job, as `qstat` shows them.
    pub tasks: String,
    /// How many tasks those are.
    pub task_count: u64,
    /// The slots of each task.
    pub slots: u32,
    /// When it started or was submitted, in milliseconds since 1970.
    pub since_ms: i64,
    /// The queue and the host of each of its parts. A waiting job has none.
    pub places: Vec<(String, String)>,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Overview {
    /// All hosts and jobs together.
    pub cluster: Counts,
    /// The queues by name.
    pub queues: BTreeMap<String, Counts>,
    /// The hosts by name.
    pub hosts: BTreeMap<String, Host>,
    /// The running jobs, and then the waiting ones in the order of their turns.
    pub jobs: Vec<Job>,
    /// What is wrong with the configuration files.
    pub mistake: Option<String>,
    /// The hosts whose own users clash with the cluster's accounts.
    pub clashes: Vec<String>,
    plan: Plan,
}

/// What the planner needs.
#[derive(Debug)]
struct Plan {
    queue: Queue,
    settings: Settings,
    hosts: Hosts,
    vms: Vec<Tenant>,
    groups: Groups,
}

impl Plan {
    fn world(&self) -> World<'_> {
        let Plan { queue, settings, hosts, vms, groups } = self;
        World { queue, settings, hosts, vms, groups, now_ms: now_ms() }
    }
}

fn jobs_of(view: &View) -> Vec<Job> {
    let job = |row: Row<'_>| {
        let shares =
            row.run.filter(|_| row.kind == Kind::Running).into_iter().flat_map(|run| &run.allocation.shares);
        Job {
            id: row.new.id.0,
            name: row.new.name.clone(),
            user: row.new.owner.clone(),
            group: row.new.group.clone(),
            account: row.new.slurm_account().map(str::to_owned),
            task_count: row.task_count(),
            slots: row.slots,
            since_ms: row.at_ms,
            places: shares
                .map(|share| (view.settings.queue_name(&share.queue).to_owned(), share.host.clone()))
                .collect(),
            state: row.state,
            tasks: row.tasks,
        }
    };
    all_rows(view).into_iter().map(job).collect()
}

impl Overview {
    /// Reads the control directory. It needs no master.
    ///
    /// # Errors
    /// The directory or the queue cannot be read.
    pub fn load(root: &Path) -> Result<Overview> {
        let layout = Layout::new(root);
        layout.cluster_id()?;
        let InForce { settings, mistake, .. } = InForce::load(&layout)?;
        let clashes = disk::optional(disk::names(&layout.clashes()))?.unwrap_or_default();
        let view = View::with(layout.clone(), settings)?;
        let statuses = view.statuses()?;
        let (jobs, planned, groups) =
            (jobs_of(&view), view.hosts_from(&statuses), view.groups_of(view.queue.counts().keys().copied()));
        let plan = Plan {
            vms: view.vms.into_inner().unwrap_or_default(),
            queue: view.queue,
            settings: view.settings,
            hosts: planned,
            groups,
        };
        let mut hosts = BTreeMap::new();
        for (name, status) in statuses {
            let state = HostState::of(&name, &status, &plan.queue);
            let missing_gpus = plan.hosts.get(&name).map_or(0, |host| {
                missing_gpus(plan.settings.host(&name), &host.hardware, &plan.settings.policy)
            });
            let node_daemon = if state == HostState::Up { node_daemon::fault(&layout, &name)? } else { None };
            hosts.insert(
                name,
                Host {
                    state,
                    arch: status.arch,
                    metrics: status.metrics,
                    details: status.details,
                    instances: Vec::new(),
                    missing_gpus,
                    node_daemon,
                },
            );
        }
        for instance in planner::instances(plan.world()) {
            let (causes, has_error) =
                (instance.state.causes().map(|(_, cause)| cause).collect(), instance.state.error.is_some());
            let own = Instance {
                queue: instance.queue,
                used: instance.used,
                slots: instance.slots,
                causes,
                has_error,
            };
            hosts.entry(instance.host).and_modify(|host| host.instances.push(own));
        }
        let (cluster, queues) = summary::count(plan.world());
        Ok(Overview {
            cluster,
            queues,
            hosts,
            jobs,
            mistake: mistake.map(|error| error.to_string()),
            clashes,
            plan,
        })
    }

    /// The job of a waiting line, with only those of its waiting tasks that the line has.
    fn tasks_of(&self, line: &Job) -> Option<plan::Job> {
        let job = self.plan.queue.jobs.get(&JobId(line.id)).filter(|_| line.places.is_empty())?;
        let mut waiting = job.waiting.clone();
        if line.state.is_kept() && !job.new.is_held() {
            waiting.subtract(&self.plan.queue.unblocked(job));
        }
        Some(plan::Job { waiting, ..job.clone() })
    }

    /// Whether a line runs in a queue, or waits and has not ruled it out.
    #[must_use]
    pub fn is_in(&self, line: &Job, queue: &str) -> bool {
        let Plan { settings, queue: jobs, .. } = &self.plan;
        let config = settings.queues.iter().find(|config| config.name == queue);
        let waiting = jobs.jobs.get(&JobId(line.id)).filter(|_| line.places.is_empty());
        line.places.iter().any(|(own, _)| own == queue)
            || waiting.zip(config).is_some_and(|(job, config)| is_named(settings, &job.new.request, config))
    }

    /// Why the tasks of a line wait. This can take as long as a planning pass.
    #[must_use]
    pub fn why_waiting(&self, line: &Job) -> Vec<String> {
        let Some(job) = self.tasks_of(line) else { return Vec::new() };
        match job.errors.values().next() {
            Some(error) if line.state == State::Blocked(plan::Blocker::Error) => {
                vec![format!("in error state: {error}")]
            }
            _ if job.waiting.is_empty() => vec!["it is on its way to a host".to_owned()],
            _ => planner::explain(self.plan.world(), &job, local_time::short),
        }
    }
}
