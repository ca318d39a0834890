//! The variables that scripts for Slurm and PBS expect.

use std::collections::BTreeMap;

use plan::steps::binding::JobGpu;
use queue::grant::GrantedGpu;
use queue::steps::host::{self, HOST_SHARE, HostShare, SHARES, Shares, VISIBLE_AMD_GPUS, VISIBLE_GPUS};
use queue::submission::{Dialect, Pbs, Slurm};

use super::{gpus, scratch};
use crate::spool::Work;

type Variables = Vec<(&'static str, String)>;

/// The beginnings of their names. A job that was submitted by another job must not inherit that one's.
pub(super) const PREFIXES: [&str; 2] = ["SLURM_", "PBS_"];

pub(super) fn variables(work: &Work) -> Variables {
    let own = match &work.spec.dialect {
        None => return Vec::new(),
        Some(Dialect::Slurm(slurm)) if work.spec.slurm.is_some() => super::slurm::variables(work, slurm),
        Some(Dialect::Slurm(slurm)) => of_slurm(work, slurm),
        Some(Dialect::Pbs(pbs)) => of_pbs(work, pbs),
    };
    own.into_iter().chain(without_launchers()).collect()
}

/// Keeps Open MPI from looking for the other scheduler's launcher instead of `qrsh`.
pub(super) fn without_launchers() -> Variables {
    let open_mpi =
        ["OMPI_MCA_ras", "OMPI_MCA_plm", "OMPI_MCA_ess", "PRTE_MCA_ras", "PRTE_MCA_plm", "PRTE_MCA_ess"];
    open_mpi.map(|name| (name, "^slurm,tm,pbs".to_owned())).to_vec()
}

/// What only `srun` reads.
pub(super) fn for_srun(work: &Work, slurm: &Slurm) -> Variables {
    let steps = (queue::variables::STEPS, scratch::path(work).join(".steps").to_string_lossy().into_owned());
    let append = slurm.append.then(|| ("SLURM_OPEN_MODE", "a".to_owned()));
    let overcommit = overcommits(work).then(|| ("SLURM_OVERCOMMIT", "1".to_owned()));
    let written = work.spec.slurm.as_ref().and_then(|job| job.options.get("distribution"));
    let order = written.cloned().or(slurm.is_cyclic.then(|| "cyclic".into()));
    [steps]
        .into_iter()
        .chain(append)
        .chain(overcommit)
        .chain(order.map(|order| ("SLURM_DISTRIBUTION", order)))
        .chain(shares(work))
        .collect()
}

/// What the job has on all its hosts, and on this one.
fn shares(work: &Work) -> Variables {
    let grant = &work.grant;
    let request = &work.spec.request;
    let all = Shares {
        run: Some(work.key),
        task_number: grant.task_number,
        // An exclusive job also gets the GPUs of other types.
        gpu_kind: request
            .gpus
            .as_ref()
            .and_then(|gpus| gpus.kind.clone())
            .filter(|_| !request.is_exclusive() && request.components.is_empty()),
        gpus: grant.gpus_on_hosts.clone(),
        memory_bytes: grant.memory_on_hosts.clone(),
        components: grant.components.clone(),
    };
    let mut lists = BTreeMap::from_iter(gpus::variables(grant));
    let is_amd = lists.contains_key(VISIBLE_AMD_GPUS);
    let names = lists.remove(if is_amd { VISIBLE_AMD_GPUS } else { VISIBLE_GPUS }).unwrap_or_default();
    let describe = |(name, granted): (&str, &GrantedGpu)| JobGpu {
        name: name.to_owned(),
        number: granted.number,
        node: granted.gpu.node,
    };
    let own_gpus = names.split_terminator(',').zip(&grant.gpus).map(describe).collect();
    let mut cpus = grant.topology.cpus();
    cpus.retain(|cpu| grant.cpus.contains(&cpu.id));
    vec![(SHARES, host::encode(&all)), (HOST_SHARE, host::encode(&HostShare::new(cpus, own_gpus, is_amd)))]
}

fn overcommits(work: &Work) -> bool {
    work.spec.slurm.as_ref().is_some_and(|job| job.options.contains_key("overcommit"))
}

fn own_slots(work: &Work) -> u32 {
    work.grant.hosts.iter().find(|(host, _)| *host == work.host).map_or(1, |(_, slots)| *slots)
}

/// The processes that an MPI launcher is to start on each host. A job may have more slots than that.
pub(super) fn ranks(work: &Work) -> Vec<(String, u32)> {
    let mut hosts = work.hosts();
    match &work.spec.dialect {
        Some(Dialect::Slurm(slurm)) => {
            // A job on whole hosts that names no number of tasks has as many as fit.
            if slurm.tasks.or(slurm.tasks_per_node).is_none() {
                hosts.iter_mut().zip(&work.grant.whole_hosts).for_each(|((_, slots), all)| *slots = *all);
            }
            hosts.iter_mut().for_each(|(_, slots)| *slots /= slurm.cpus_per_task.unwrap_or(1).max(1));
            let room: u32 = hosts.iter().map(|(_, ranks)| ranks).sum();
            let count = hosts.len() as u32;
            let tasks = slurm.tasks.or(slurm.tasks_per_node.map(|each| each * count)).unwrap_or(room);
            let extra = if overcommits(work) { tasks.saturating_sub(room) } else { 0 };
            for ((_, ranks), place) in hosts.iter_mut().zip(0..) {
                *ranks += extra / count + u32::from(place < extra % count);
            }
            for _ in tasks..room {
                hosts.iter_mut().map(|(_, ranks)| ranks).max().into_iter().for_each(|most| *most -= 1);
            }
        }
        Some(Dialect::Pbs(Pbs { ranks_per_host: Some(ranks), .. })) => {
            hosts.iter_mut().for_each(|(_, slots)| *slots = (*slots).min(*ranks));
        }
        _ => {}
    }
    hosts
}

fn of_slurm(work: &Work, slurm: &Slurm) -> Variables {
    let (spec, hosts, ranks) = (&work.spec, work.hosts(), ranks(work));
    let list = |each: &dyn Fn(&(String, u32)) -> String| hosts.iter().map(each).collect::<Vec<_>>().join(",");
    let mut all = Vec::new();
    let mut set =
        |names: &[&'static str], value: String| all.extend(names.iter().map(|name| (*name, value.clone())));
    set(&["SLURM_JOB_ID", "SLURM_JOBID"], work.key.job.to_string());
    set(&["SLURM_JOB_NAME"], spec.name.clone());
    set(&["SLURM_JOB_USER"], work.person.name.clone());
    set(&["SLURM_JOB_ACCOUNT"], spec.account.clone());
    set(&["SLURM_JOB_PARTITION"], work.queue.name.clone());
    set(&["SLURM_SUBMIT_DIR"], spec.origin.workdir.clone());
    set(&["SLURM_SUBMIT_HOST"], spec.origin.host.clone());
    set(&["SLURM_JOB_NODELIST", "SLURM_NODELIST"], list(&|(host, _)| host.clone()));
    set(&["SLURM_JOB_NUM_NODES", "SLURM_NNODES"], hosts.len().to_string());
    set(&["SLURM_JOB_CPUS_PER_NODE"], list(&|(_, slots)| slots.to_string()));
    set(
        &["SLURM_TASKS_PER_NODE"],
        ranks.iter().map(|(_, ranks)| ranks.to_string()).collect::<Vec<_>>().join(","),
    );
    set(&["SLURM_CPUS_ON_NODE"], own_slots(work).to_string());
    set(&["SLURM_NTASKS", "SLURM_NPROCS"], ranks.iter().map(|(_, ranks)| ranks).sum::<u32>().to_string());
    set(&["SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID"], "0".into());
    set(&["SLURMD_NODENAME"], work.host.clone());
    for_srun(work, slurm).into_iter().for_each(|(name, value)| set(&[name], value));
    let optional = [
        ("SLURM_CPUS_PER_TASK", slurm.cpus_per_task.map(u64::from)),
        ("SLURM_NTASKS_PER_NODE", slurm.tasks_per_node.map(u64::from)),
        ("SLURM_MEM_PER_NODE", work.grant.memory_limit().map(|bytes| bytes >> 20)),
        ("SLURM_RESTART_COUNT", (work.restarts() > 0).then(|| u64::from(work.restarts()))),
        ("SLURM_ARRAY_JOB_ID", spec.array.map(|_| work.key.job.0)),
        ("SLURM_ARRAY_TASK_ID", spec.array.map(|_| work.key.task.0)),
        ("SLURM_ARRAY_TASK_MIN", spec.array.map(|array| array.first)),
        ("SLURM_ARRAY_TASK_MAX", spec.array.map(|array| array.last)),
        ("SLURM_ARRAY_TASK_STEP", spec.array.map(|array| array.step)),
        ("SLURM_ARRAY_TASK_COUNT", spec.array.map(|array| array.count() - spec.omitted.len())),
    ];
    all.extend(optional.into_iter().filter_map(|(name, value)| Some((name, value?.to_string()))));
    all
}

fn of_pbs(work: &Work, pbs: &Pbs) -> Variables {
    let (spec, origin, hosts, id) = (&work.spec, &work.spec.origin, work.hosts(), work.key.job);
    let threads = pbs.threads.unwrap_or(pbs.cpus.unwrap_or(1) / pbs.ranks_per_host.unwrap_or(1).max(1));
    let mut all = vec![
        ("PBS_ENVIRONMENT", "PBS_BATCH".to_owned()),
        ("PBS_JOBID", spec.array.map_or(id.to_string(), |_| format!("{id}[{}]", work.key.task))),
        ("PBS_JOBNAME", spec.name.clone()),
        ("PBS_QUEUE", work.queue.name.clone()),
        ("PBS_O_QUEUE", work.queue.name.clone()),
        ("PBS_O_WORKDIR", origin.workdir.clone()),
        ("PBS_O_HOST", origin.host.clone()),
        ("PBS_O_HOME", origin.home.clone()),
        ("PBS_O_LOGNAME", origin.log_name.clone()),
        ("PBS_O_PATH", origin.path.clone()),
        ("PBS_O_SHELL", origin.shell.clone()),
        ("PBS_NODEFILE", scratch::node_file(work).to_string_lossy().into_owned()),
        ("PBS_NP", hosts.iter().map(|(_, slots)| slots).sum::<u32>().to_string()),
        ("PBS_NUM_NODES", hosts.len().to_string()),
        ("PBS_NUM_PPN", own_slots(work).to_string()),
        ("NCPUS", threads.max(1).to_string()),
    ];
    all.extend(pbs.threads.map(|threads| ("OMP_NUM_THREADS", threads.to_string())));
    if spec.array.is_some() {
        all.extend(["PBS_ARRAYID", "PBS_ARRAY_INDEX"].map(|name| (name, work.key.task.to_string())));
        all.push(("PBS_ARRAY_ID", format!("{id}[]")));
    }
    all
}
