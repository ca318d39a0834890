//! The variables of a heterogeneous job. Each component has its own with the ending `_HET_GROUP_N`, and those without an
//! ending describe the first.

use std::collections::BTreeMap;

use plan::Request;
use plan::slurm::SlurmJob;
use queue::steps::host::Portion;
use queue::submission::{Dialect, Slurm};
use queue::variables::OF_COMPONENT;

use super::slurm::{granted, variables};
use crate::spool::Work;

/// These are the same for all components, or describe one process.
const SHARED: [&str; 7] = [
    "SLURM_CPUS_ON_NODE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_GTIDS",
    "SLURM_JOB_GPUS",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_PROCID",
];

/// The variables that a component would have as a job of its own.
fn of_component(
    work: &Work,
    slurm: &Slurm,
    (request, job): (&Request, &SlurmJob),
    portions: &[Portion],
) -> Vec<(&'static str, String)> {
    let slurm = slurm.shaped_like(job);
    let mut own = work.clone();
    own.spec.request = request.clone();
    own.spec.slurm = Some(Box::new(job.clone()));
    own.spec.dialect = Some(Dialect::Slurm(slurm.clone()));
    own.grant.hosts = portions.iter().map(|portion| (portion.host.clone(), portion.slots)).collect();
    own.grant.whole_hosts = portions.iter().map(|portion| portion.cpus.len() as u32).collect();
    let name = ("SLURM_JOB_NAME", job.name.clone());
    let mut all: Vec<_> = variables(&own, &slurm).into_iter().chain(granted(&own)).chain([name]).collect();
    all.retain(|(name, _)| name.starts_with("SLURM_") && !SHARED.contains(name));
    all
}

/// Does nothing for an ordinary job.
pub(super) fn add_variables(work: &Work, slurm: &Slurm, env: &mut BTreeMap<String, String>) {
    let all = &work.grant.components;
    let Some(job) = work.spec.slurm.as_ref().filter(|_| !all.is_empty()) else { return };
    env.insert("SLURM_HET_SIZE".into(), all.len().to_string());
    for (number, (asked, portions)) in
        work.spec.request.each_component().zip(job.each_component()).zip(all).enumerate()
    {
        for (name, value) in of_component(work, slurm, asked, portions) {
            env.extend((number == 0).then(|| (name.to_owned(), value.clone())));
            env.insert(format!("{name}{OF_COMPONENT}{number}"), value);
        }
    }
}

/// Removes the variables that describe the first component. A step brings those of its own.
pub(super) fn remove_first(env: &mut BTreeMap<String, String>) {
    let ending = format!("{OF_COMPONENT}0");
    let names = Vec::from_iter(env.keys().filter_map(|name| name.strip_suffix(&ending)).map(str::to_owned));
    env.retain(|name, _| !names.contains(name));
}
