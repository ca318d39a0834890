//! The limits that the kernel applies to each process of a job.

use queue::grant::Grant;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Sets the job's limits on this process. Memory and CPU time are among them only if no cgroup covers them.
pub(super) fn set(grant: &Grant, has_cgroup: bool) -> std::io::Result<()> {
    let pair = |name: &str| (grant.limit(&[&format!("s_{name}")]), grant.limit(&[&format!("h_{name}")]));
    let always = [
        (Resource::Fsize, pair("fsize")),
        (Resource::Data, pair("data")),
        (Resource::Stack, pair("stack")),
        (Resource::Core, pair("core")),
    ];
    let instead = [(Resource::Cpu, pair("cpu")), (Resource::As, (None, grant.memory_limit()))];
    for (resource, (soft, hard)) in always.into_iter().chain(instead.into_iter().filter(|_| !has_cgroup)) {
        if soft.or(hard).is_some() {
            // A request cannot raise what the administrator has set for the agent.
            let maximum = hard.into_iter().chain(getrlimit(resource).maximum).min();
            setrlimit(resource, Rlimit { current: soft.into_iter().chain(maximum).min(), maximum })?;
        }
    }
    Ok(())
}
