//! What `srun --verbose` prints about a step.

use files::host_list;
use plan::Ranges;
use queue::rows::number_list;

use super::job::Job;
use super::members::Member;
use super::step::Step;
use crate::job::options::getopt::Given;
use crate::job::options::slurm::MEMORY;
use crate::slurm::allocation::Voice;
use crate::slurm::submit;

/// The options that the job's variables stand for.
const OF_JOB: [(&str, &str); 12] = [
    ("cpus-per-gpu", "SLURM_CPUS_PER_GPU"),
    ("distribution", "SLURM_DISTRIBUTION"),
    ("export", "SLURM_EXPORT_ENV"),
    ("gpus", "SLURM_GPUS"),
    ("gpus-per-node", "SLURM_GPUS_PER_NODE"),
    ("gpus-per-task", "SLURM_GPUS_PER_TASK"),
    ("job-name", "SLURM_JOB_NAME"),
    ("mem", "SLURM_MEM_PER_NODE"),
    ("mem-per-cpu", "SLURM_MEM_PER_CPU"),
    ("mem-per-gpu", "SLURM_MEM_PER_GPU"),
    ("ntasks", "SLURM_NTASKS"),
    ("threads-per-core", "SLURM_THREADS_PER_CORE"),
];

/// The options in force for a step in an existing job.
pub(super) fn options(Member { job, shape, .. }: &Member, given: &[Given]) {
    let has_memory = given.iter().any(|(name, _)| MEMORY.contains(name));
    let of_job = OF_JOB.into_iter().filter(|(name, _)| !(has_memory && MEMORY.contains(name)));
    let mut all = Vec::from_iter(
        of_job.filter_map(|(name, variable)| Some((name, job.variables.get(variable)?.clone()))),
    );
    all.extend(given.iter().filter(|(name, _)| *name != "ntasks-per-node").cloned());
    all.extend(shape.tasks_per_node.map(|count| ("ntasks-per-node", count.to_string())));
    all.extend([("jobid", job.id.to_string()), ("nodes", shape.need.nodes.to_string())]);
    submit::show_options("srun", &all);
}

/// The hosts of the job, and the ranks on those of the step.
pub(super) fn launch(voice: Voice, job: &Job, step: &Step) {
    let hosts = &job.hosts[job.own.clone()];
    let names = host_list::compress(hosts.iter().map(|(name, _)| name));
    let counts = Vec::from_iter(
        hosts.chunk_by(|one, other| one.1 == other.1).map(|same| format!("{}(x{})", same[0].1, same.len())),
    );
    voice.info(&format!(
        "jobid {}: nodes({}):`{names}', cpu counts: {}",
        job.id,
        hosts.len(),
        counts.join(",")
    ));
    for (host, part) in step.hosts().zip(&step.mpi.hosts) {
        let list = number_list(&part.ranks.iter().map(|rank| u64::from(*rank)).collect::<Ranges>());
        let list = if part.ranks.len() > 1 { format!("[{list}]") } else { list };
        voice.info(&format!(
            "launching StepId={}.{} on host {host}, {} tasks: {list}",
            job.id,
            step.number,
            part.ranks.len()
        ));
    }
}
