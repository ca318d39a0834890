//! The CPUs of a run: its affinity, and what Grid Engine's `-binding` shows of them.

use std::io;

use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::CpuSet;

use crate::spool::Work;

/// The fourth column of `PE_HOSTFILE` without `-binding pe`.
const NO_CORES: &str = "UNDEFINED";

pub(super) fn list(numbers: &[u32], separator: &str) -> String {
    numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(separator)
}

/// Binds a process, or else this one, to the CPUs of a run. It does so in a cpuset too, because the kernel keeps the
/// affinity that the process has inherited.
pub(super) fn set_affinity(process: Option<Pid>, cpus: &[u32]) -> io::Result<()> {
    // The mask has room for 1,024 CPUs. On a larger host only the cpuset binds.
    if cpus.is_empty() || cpus.iter().any(|cpu| *cpu as usize >= CpuSet::MAX_CPU) {
        return Ok(());
    }
    let mut mask = CpuSet::new();
    cpus.iter().for_each(|cpu| mask.set(*cpu as usize));
    match rustix::thread::sched_setaffinity(process, &mask) {
        // All have gone offline since the agent found them. The job then runs on the others.
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// `SGE_BINDING`: the CPUs that `-binding` has got on this host.
pub(super) fn variable(work: &Work) -> Option<String> {
    work.grant.binding.as_ref().map(|binding| list(&binding.cpus, " "))
}

/// The cores of a host in `PE_HOSTFILE`, by its place among the run's hosts.
pub(super) fn host_file_column(work: &Work, place: usize) -> &str {
    let cores = work.grant.binding.as_ref().and_then(|binding| binding.cores_on_hosts.get(place));
    cores.filter(|cores| !cores.is_empty()).map_or(NO_CORES, String::as_str)
}
