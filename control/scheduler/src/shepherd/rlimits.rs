//! The limits that the kernel applies to each process of a job: those of a login, changed by the queue and the request.

use std::io;

use queue::grant::Grant;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::login_limits::{Limit, UNLIMITED};

/// A resource's name in a grant, after `h_` or `s_`.
fn name_of(resource: Resource) -> Option<&'static str> {
    Some(match resource {
        Resource::Cpu => "cpu",
        Resource::Fsize => "fsize",
        Resource::Data => "data",
        Resource::Stack => "stack",
        Resource::Core => "core",
        Resource::Memlock => "memorylocked",
        Resource::Nofile => "descriptors",
        Resource::Nproc => "maxproc",
        Resource::Locks => "locks",
        _ => return None,
    })
}

/// Applies a grant to the limits of a login. Memory and CPU time are among them only if no cgroup covers them.
/// The [sampler](super::memory) limits the memory of a Slurm job instead.
pub(super) fn add_grant(limits: &mut [Limit], grant: &Grant, has_cgroup: bool, is_slurm: bool) {
    for limit in limits {
        let (soft, hard, of_queue) = match (limit.resource, name_of(limit.resource)) {
            (Resource::Cpu | Resource::As, _) if has_cgroup => continue,
            (Resource::As, _) if is_slurm => continue,
            (Resource::As, _) => (None, grant.memory_limit(), None),
            (_, Some(name)) => {
                let (soft, hard) = (format!("s_{name}"), format!("h_{name}"));
                (grant.limit(&[&soft]), grant.limit(&[&hard]), grant.queue_limit(&hard))
            }
            (_, None) => continue,
        };
        // A queue has that for Grid Engine's jobs. It shrinks the stacks of threads to 2 MiB, which Slurm's do not expect.
        let soft = soft.filter(|soft| !(is_slurm && limit.resource == Resource::Stack && *soft == UNLIMITED));
        // A request can only lower a hard limit.
        limit.hard = of_queue.unwrap_or(limit.hard).min(hard.unwrap_or(UNLIMITED));
        limit.soft = soft.or(hard).unwrap_or(limit.soft).min(limit.hard);
    }
}

fn own_hard(resource: Resource) -> u64 {
    getrlimit(resource).maximum.unwrap_or(UNLIMITED)
}

fn finite(value: u64) -> Option<u64> {
    (value != UNLIMITED).then_some(value)
}

/// Raises this process's hard limits to those wanted, if it has the right. It precedes the change of user.
pub(super) fn raise(limits: &[Limit]) -> io::Result<()> {
    for Limit { resource, hard, .. } in limits.iter().filter(|limit| limit.hard > own_hard(limit.resource)) {
        let most =
            if *resource == Resource::Nofile { super::login_limits::descriptors_max() } else { UNLIMITED };
        match setrlimit(*resource, Rlimit { maximum: finite(most.min(*hard)), ..getrlimit(*resource) }) {
            // The agent's log says that it lacks the right.
            Ok(()) | Err(Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Sets all limits, as far as [`raise`] has made room. It comes last, so that low limits do not hinder the stage itself.
pub(super) fn set(limits: &[Limit]) -> io::Result<()> {
    for limit in limits {
        let hard = limit.hard.min(own_hard(limit.resource));
        setrlimit(limit.resource, Rlimit { current: finite(limit.soft.min(hard)), maximum: finite(hard) })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_queue_raises_a_hard_limit() {
        for (granted, expected) in [
            (&[][..], (100, 200)),
            (&[("h_descriptors", 150)], (150, 150)),
            (&[("h_descriptors", 900)], (200, 200)),
            (&[("s_descriptors", 900)], (200, 200)),
            (&[("h_descriptors", 900), ("queue.h_descriptors", 900)], (900, 900)),
            (&[("h_descriptors", 300), ("s_descriptors", 50), ("queue.h_descriptors", 900)], (50, 300)),
        ] {
            let limits =
                granted.iter().map(|(name, limit): &(&str, u64)| ((*name).to_owned(), *limit)).collect();
            let mut login = [Limit { resource: Resource::Nofile, soft: 100, hard: 200 }];
            add_grant(&mut login, &Grant { limits, ..Grant::default() }, false, false);
            assert_eq!((login[0].soft, login[0].hard), expected, "{granted:?}");
        }
    }

    #[test]
    fn an_infinite_stack_is_for_jobs_of_qsub() {
        for (granted, is_slurm, soft) in [
            (&[][..], false, 8),
            (&[("s_stack", UNLIMITED)], false, UNLIMITED),
            (&[("s_stack", UNLIMITED), ("h_stack", 16)], false, 16),
            (&[("s_stack", UNLIMITED)], true, 8),
            (&[("h_stack", UNLIMITED)], true, UNLIMITED),
        ] {
            let limits =
                granted.iter().map(|(name, limit): &(&str, u64)| ((*name).to_owned(), *limit)).collect();
            let mut login = [Limit { resource: Resource::Stack, soft: 8, hard: UNLIMITED }];
            add_grant(&mut login, &Grant { limits, ..Grant::default() }, false, is_slurm);
            assert_eq!(login[0].soft, soft, "{granted:?} {is_slurm}");
        }
    }
}
