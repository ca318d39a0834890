//! The job in which a step runs. A job's own variables describe it. Where they are missing, the queue does.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::ops::Range;
use std::path::PathBuf;

use files::layout::Layout;
use files::{host_list, users};
use plan::hardware::{Hardware, gpus_of};
use plan::slurm::{Reach, Signal};
use plan::steps::Capacity;
use plan::{Command, Ranges, RunKey, Share, TaskId};
use queue::grant::Grant;
use queue::steps::host::{self, Portion, SHARES, Shares};
use queue::variables::{OF_COMPONENT, RUN, STEPS};
use queue::{heartbeat, inbox, recover};

use crate::job::exported::exported;
use crate::job::view;
use crate::slurm::JobRef;
use crate::slurm::allocation::Allocation;
use crate::{Failure, find};

/// `SLURM_STEP_ID` of a step with `--interactive`, as in Slurm.
pub(super) const INTERACTIVE_STEP: u32 = 0xffff_fffa;

#[derive(Debug, Clone)]
pub(super) struct Job {
    pub layout: Layout,
    pub key: RunKey,
    /// `SLURM_JOB_ID`.
    pub id: u64,
    /// `None` unless the job is an array.
    pub task: Option<TaskId>,
    pub name: String,
    /// Its hosts, with their CPUs. A heterogeneous job has an entry for each component on a host.
    pub hosts: Vec<(String, u32)>,
    /// The places of those that the step may use.
    pub own: Range<usize>,
    /// Its component that the step runs in, if it is heterogeneous.
    pub component: Option<usize>,
    /// The host on which this process runs as a part of the job.
    pub own_host: Option<String>,
    /// Its variables, from which a step takes its defaults. Empty for a caller outside the job.
    pub variables: BTreeMap<String, String>,
    /// The variables that name it, if the caller lacks them. Snakemake removes them, and Slurm sets them again for each task.
    pub restored: BTreeMap<String, String>,
    /// Its GPUs and memory.
    pub shares: Shares,
    /// The file that its steps on this host share, if the caller has one.
    pub local_record: Option<PathBuf>,
    /// This process is a part of one of its steps.
    pub is_in_step: bool,
    /// It is a batch job on one host, which starts no task server by itself.
    lacks_server: bool,
}

/// The job that this process is in, or whose allocation it has.
pub(super) fn id_in_environment() -> Option<String> {
    ["SLURM_JOB_ID", "SLURM_JOBID"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|id| !id.is_empty())
}

/// Reads a list such as `2(x3),1`.
fn counts(list: &str, hosts: usize) -> Option<Vec<u32>> {
    let mut all = Vec::new();
    for entry in list.split(',') {
        let (count, times) =
            entry.strip_suffix(')').and_then(|entry| entry.split_once("(x")).unwrap_or((entry, "1"));
        all.extend(std::iter::repeat_n(
            count.parse::<u32>().ok()?,
            times.parse().ok().filter(|times| *times <= hosts)?,
        ));
    }
    Some(all).filter(|all| all.len() == hosts)
}

fn means(wanted: &JobRef, key: RunKey) -> bool {
    wanted.job == key.job && wanted.tasks.as_ref().is_none_or(|tasks| tasks.contains(key.task.0))
}

/// The shares in a job's variables, unless another job has left them there.
fn shares_in(variables: &BTreeMap<String, String>, key: RunKey) -> Option<Shares> {
    host::decode::<Shares>(variables.get(SHARES)).filter(|shares| shares.run == Some(key))
}

impl Job {
    fn from_variables(layout: &Layout, variables: &BTreeMap<String, String>) -> Option<Job> {
        let key: RunKey = variables.get(RUN)?.parse().ok()?;
        let names = host_list::expand(variables.get("SLURM_JOB_NODELIST")?).ok()?;
        let cpus = counts(variables.get("SLURM_JOB_CPUS_PER_NODE")?, names.len())?;
        Some(Job {
            layout: layout.clone(),
            key,
            id: variables.get("SLURM_JOB_ID")?.parse().ok()?,
            task: variables.contains_key("SLURM_ARRAY_TASK_ID").then_some(key.task),
            name: variables.get("SLURM_JOB_NAME")?.clone(),
            own: 0..names.len(),
            component: None,
            hosts: names.into_iter().zip(cpus).collect(),
            own_host: None,
            variables: BTreeMap::new(),
            restored: BTreeMap::new(),
            shares: shares_in(variables, key).unwrap_or_default(),
            local_record: None,
            is_in_step: false,
            lacks_server: false,
        })
    }

    fn from_queue(layout: &Layout, wanted: JobRef, id: &str) -> Result<Job, Failure> {
        let unconfirmed =
            |why: &str| Failure::new(format!("Unable to confirm allocation for job {id}: {why}"));
        let queue = recover::view(layout)?.queue;
        let wanted = wanted.resolve_live(&queue);
        let Some(job) = queue.jobs.get(&wanted.job) else {
            let has_ended = queue.accepted.contains(wanted.job.0);
            return Err(unconfirmed(if has_ended {
                "the job has expired"
            } else {
                "Invalid job id specified"
            }));
        };
        let me = users::me()?;
        if job.new.uid != me.uid {
            return Err(unconfirmed("Access/permission denied"));
        }
        let mut runs =
            job.runs_among(wanted.tasks.as_ref()).filter(|(_, run)| !run.deleting && run.ended_on.is_empty());
        let (key, run) = match (runs.next(), runs.next()) {
            (Some(only), None) => only,
            (None, _) => return Err(unconfirmed("the job is not running")),
            _ => return Err(unconfirmed("name one task of the array")),
        };
        if job.new.request.image().is_some() {
            return Err(unconfirmed("the job runs in a VM"));
        }
        let (task, shares) = (job.new.array.map(|_| key.task), &run.allocation.shares);
        let settings = view::settings(layout)?;
        let id = job.new.raw_id(task);
        // The limits are those of the present settings. Without its queue the job counts as having none.
        let config = settings.queue_index(run.allocation.queue()).map(|index| &settings.queues[index]);
        let grant = config
            .map(|config| Grant::new(&settings, config, &job.new, &run.allocation, "", &Hardware::default()));
        let amounts = Shares {
            gpus: shares.iter().map(|share| share.gpus().len() as u32).collect(),
            memory_bytes: grant.map(|grant| grant.memory_on_hosts).unwrap_or_default(),
            components: Portion::of_components(&run.allocation),
            ..Shares::default()
        };
        // An exclusive job has all CPUs of its hosts. The previous release does not record their number.
        let with_cpus = |share: &Share| {
            if !job.new.request.is_exclusive() || share.whole_slots > 0 {
                return Ok((share.host.clone(), share.cpu_count()));
            }
            let fixed = settings.host(&share.host).and_then(|host| host.slots);
            let all = fixed.or(heartbeat::read(layout, &share.host)?.map(|status| status.slots));
            Ok((share.host.clone(), all.unwrap_or(0).max(share.slots)))
        };
        let restored = [
            ("SLURM_JOB_ID", id.to_string()),
            ("SLURM_JOBID", id.to_string()),
            ("SLURM_JOB_NAME", job.new.full_name().to_owned()),
            ("SLURM_JOB_USER", me.name),
            ("SLURM_JOB_UID", me.uid.to_string()),
            ("SLURM_JOB_GID", users::number_of_group(&job.new.group).unwrap_or(me.gid).to_string()),
            ("SLURM_JOB_PARTITION", settings.queue_name(run.allocation.queue()).to_owned()),
            ("SLURM_JOB_QOS", run.allocation.qos_name().to_owned()),
            ("SLURM_CLUSTER_NAME", settings.cluster_name().to_owned()),
            ("SLURM_NODELIST", host_list::compress(shares.iter().map(|share| share.host.as_str()))),
        ];
        let account = job.new.slurm_account().map(|account| ("SLURM_JOB_ACCOUNT", account.to_owned()));
        Ok(Job {
            layout: layout.clone(),
            key,
            id,
            task,
            name: job.new.full_name().to_owned(),
            own: 0..shares.len(),
            component: None,
            hosts: shares.iter().map(with_cpus).collect::<files::Result<_>>()?,
            own_host: None,
            variables: BTreeMap::new(),
            restored: restored
                .into_iter()
                .chain(account)
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            shares: amounts,
            local_record: None,
            is_in_step: false,
            lacks_server: shares.len() == 1 && !(job.new.request.interactive && job.new.slurm.is_some()),
        })
    }

    /// The job that `--jobid` or the environment names.
    pub fn find(id: &str) -> Result<Job, Failure> {
        let (layout, variables) = (find::layout()?, exported());
        let invalid = || Failure::new(format!("Invalid job id specified: {id}"));
        let mut wanted = JobRef::parse(id).filter(|wanted| wanted.step.is_none()).ok_or_else(invalid)?;
        let is_task_number =
            |key: RunKey| shares_in(&variables, key).is_some_and(|own| own.task_number == Some(wanted.job.0));
        let own_run: Option<RunKey> = variables.get(RUN).and_then(|key| key.parse().ok());
        let own_run = own_run.filter(|key| means(&wanted, *key) || is_task_number(*key));
        if let Some(key) = own_run {
            wanted.job = key.job;
            wanted.tasks = Some(Ranges::from_iter([key.task.0]));
        }
        let known = own_run.and_then(|_| Job::from_variables(&layout, &variables));
        let mut job = known.map_or_else(|| Job::from_queue(&layout, wanted, id), Ok)?;
        if own_run == Some(job.key) {
            job.own_host = variables.get("SLURMD_NODENAME").or(variables.get("HOSTNAME")).cloned();
        }
        if own_run.is_some() || id_in_environment() == Some(job.id.to_string()) {
            job.local_record = variables.get(STEPS).map(PathBuf::from);
            job.is_in_step =
                variables.get("SLURM_STEP_ID").is_some_and(|step| step.parse() != Ok(INTERACTIVE_STEP));
            job.variables = variables;
        }
        Ok(job)
    }

    /// The job that this process has submitted.
    pub fn of_allocation(allocation: &Allocation) -> Result<Job, Failure> {
        let job = Job::from_variables(&allocation.layout, &allocation.variables);
        let job =
            job.ok_or_else(|| Failure::new(format!("job {} has not named its hosts", allocation.id)))?;
        Ok(Job { variables: allocation.variables.clone(), ..job })
    }

    /// The job as one of its components sees it. An ordinary job has only the first.
    pub fn component(&self, number: usize) -> Result<Job, Failure> {
        let all = &self.shares.components;
        if number >= all.len().max(1) {
            return Err(self.refusal(&format!("it has no component {number}")));
        }
        let mut job = self.clone();
        if let Some(own) = all.get(number) {
            let first: usize = all[..number].iter().map(Vec::len).sum();
            job.own = first..first + own.len();
            job.component = Some(number);
            job.hosts =
                self.portions().map(|portion| (portion.host.clone(), portion.cpus.len() as u32)).collect();
            job.shares.gpus = self.portions().map(|portion| portion.gpus.len() as u32).collect();
            job.shares.memory_bytes = self.portions().map(|portion| portion.memory_bytes).collect();
            job.variables = job.in_component(self.variables.clone());
            let names =
                job.variables.keys().filter_map(|name| name.strip_suffix(&format!("{OF_COMPONENT}{number}")));
            job.restored.extend(names.map(|name| (name.to_owned(), job.variables[name].clone())));
        }
        Ok(job)
    }

    /// What its components have, in the order of [`Job::hosts`].
    pub fn portions(&self) -> impl Iterator<Item = &Portion> {
        self.shares.components.iter().flatten()
    }

    /// Replaces the variables that describe the first component with those of the step's.
    pub fn in_component(&self, mut variables: BTreeMap<String, String>) -> BTreeMap<String, String> {
        let Some(number) = self.component.filter(|number| *number > 0) else { return variables };
        let of =
            |number: usize| {
                let ending = format!("{OF_COMPONENT}{number}");
                BTreeMap::from_iter(variables.iter().filter_map(|(name, value)| {
                    Some((name.strip_suffix(&ending)?.to_owned(), value.clone()))
                }))
            };
        let [first, own] = [0, number].map(of);
        variables.retain(|name, _| !first.contains_key(name));
        variables.extend(own);
        variables
    }

    /// The address of this host from which the job's first host is reached. Nothing is sent.
    pub fn launch_address(&self) -> Result<IpAddr, Failure> {
        let first = heartbeat::read(&self.layout, &self.hosts[0].0)?.and_then(|status| status.address);
        let first = first.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let any =
            if first.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((first, 1))?;
        Ok(socket.local_addr()?.ip())
    }

    /// A positive number in one of its variables.
    pub fn number(&self, name: &str) -> Option<u32> {
        self.variables.get(name)?.parse().ok().filter(|number| *number > 0)
    }

    /// What it has on each host. The types of the GPUs are looked up only for a step that asks for a `kind`.
    pub fn capacities(&self, kind: Option<&str>) -> Result<Vec<Capacity>, Failure> {
        let shares = &self.shares;
        let is_known = shares.gpu_kind.is_some() || shares.gpus.iter().all(|count| *count == 0);
        let mut kinds = if kind.is_none() || is_known { Vec::new() } else { self.gpu_kinds()? };
        kinds.resize(self.hosts.len(), Vec::new());
        let capacity = |(place, ((_, cpus), mut gpus)): (usize, (&(String, u32), Vec<String>))| {
            let count = shares.gpus.get(place).map_or(0, |count| *count as usize);
            gpus.resize(count, shares.gpu_kind.clone().unwrap_or_default());
            Capacity { cpus: *cpus, gpus, memory_bytes: shares.memory_bytes.get(place).copied().unwrap_or(0) }
        };
        Ok(self.hosts.iter().zip(kinds).enumerate().map(capacity).collect())
    }

    /// The type of each of its GPUs on each host.
    fn gpu_kinds(&self) -> Result<Vec<Vec<String>>, Failure> {
        let queue = recover::view(&self.layout)?.queue;
        let settings = view::settings(&self.layout)?;
        let on_host = |share: &Share| {
            let hardware = heartbeat::read(&self.layout, &share.host)?.map(|status| status.hardware);
            let all = gpus_of(settings.host(&share.host), &hardware.unwrap_or_default(), &settings.policy);
            let kind =
                |number: &u32| all.get(*number as usize).map(|gpu| gpu.kind.clone()).unwrap_or_default();
            Ok(share.gpus().iter().map(kind).collect())
        };
        let runs = queue.jobs.get(&self.key.job).into_iter().flat_map(|job| job.runs_among(None));
        runs.filter(|(key, _)| *key == self.key)
            .flat_map(|(_, run)| match &run.allocation.components[..] {
                [] => Vec::from_iter(&run.allocation.shares),
                all => all.iter().flatten().collect(),
            })
            .map(on_host)
            .collect()
    }

    pub fn is_here(&self, host: &str) -> bool {
        self.own_host.as_deref() == Some(host)
    }

    pub fn refusal(&self, why: &str) -> Failure {
        Failure::new(format!("Unable to create step for job {}: {why}", self.id))
    }

    /// Makes sure that task servers will answer on these hosts.
    pub fn start_task_servers<'a>(&self, mut hosts: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
        if !self.lacks_server || hosts.all(|host| self.is_here(host)) {
            return Ok(());
        }
        let signal = Signal { number: nix::sys::signal::Signal::SIGCONT as i32, reach: Reach::TaskServer };
        let wake =
            Command::Signal { job: self.key.job, tasks: Some(Ranges::from_iter([self.key.task.0])), signal };
        Ok(inbox::hand_in(&self.layout, &[wake])?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use super::*;

    /// Job 7 on the hosts `n1`, `n2` and so on, with these CPUs and further variables.
    pub fn job(cpus: &[u32], more: &[(&str, &str)]) -> Job {
        let (names, cpus) =
            (format!("n[1-{}]", cpus.len()), Vec::from_iter(cpus.iter().map(u32::to_string)).join(","));
        let own = [
            (RUN, "7.1.1"),
            ("SLURM_JOB_ID", "7"),
            ("SLURM_JOB_NAME", "x"),
            ("SLURM_JOB_NODELIST", names.as_str()),
            ("SLURM_JOB_CPUS_PER_NODE", cpus.as_str()),
        ];
        let variables =
            own.iter().chain(more).map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let job = Job::from_variables(&Layout::new("/".as_ref()), &variables).unwrap();
        Job { variables, ..job }
    }

    #[test]
    fn a_list_of_cpus_has_one_number_for_each_host() {
        assert_eq!(counts("2(x3),1", 4), Some(vec![2, 2, 2, 1]));
        assert_eq!(["2", "2(x99999999999)", "2,x", ""].map(|list| counts(list, 2)), [None, None, None, None]);
    }
}
