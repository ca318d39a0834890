//! The rule `ssh_needs_job`: a user can log in only to a host that runs a job of theirs. `pam_exec` calls it for sshd.
//!
//! 1. It reads only the agent's local spool, so it works while the mount, the master or the agent is down.
//! 2. Root and the system's accounts pass before the spool is read, so no damage there locks them out.
//! 3. The session's process of sshd joins the job's cgroups. The shepherd kills all their members at the job's end
//!    (`a_session_joins_its_job_and_ends_with_it`).
//! 4. A job admits its user only while it has cgroups, so no session of a user outlasts all jobs.

use std::path::Path;
use std::time::{Duration, Instant};

use files::{At, Error, Result, users};
use rustix::process::Pid;

use super::{binding, cgroup};
use crate::spool::{self, Membership};

/// How long a login waits for a job. A job's script can begin a moment before the run does on its other hosts.
const JOB_WITHIN: Duration = Duration::from_secs(3);
const SEARCH_EVERY: Duration = Duration::from_millis(100);
/// The lowest uid of a person, unless `/etc/login.defs` has another.
const UID_MIN: u32 = 1000;

/// A run that can take a session.
struct Job {
    started_ms: Option<i64>,
    membership: Membership,
    cpus: Vec<u32>,
}

/// Decides on the login that `pam_exec` describes in this process's variables.
///
/// # Errors
/// [`Error::Refused`] if the user may not log in. Any other error refuses the login too.
pub fn check_login(spool: &Path) -> Result<()> {
    let variable = |name: &str| {
        std::env::var(name)
            .map_err(|_| Error::Refused(format!("{name} is not set: pam_exec runs this command")))
    };
    let opens_session = match variable("PAM_TYPE")?.as_str() {
        "account" => false,
        "open_session" => true,
        "close_session" => return Ok(()),
        other => {
            return Err(Error::Refused(format!("this command belongs in account and session, not {other}")));
        }
    };
    let name = variable("PAM_USER")?;
    let uid = users::number_of(&name).ok_or_else(|| Error::Refused(format!("there is no user {name:?}")))?;
    let login_defs = std::fs::read_to_string("/etc/login.defs").unwrap_or_default();
    if uid < uid_min(&login_defs)
        || spool::read_ssh_rule(spool)?.is_none_or(|rule| rule.operators.contains(&name))
    {
        return Ok(());
    }
    let job = wait_for_job(spool, uid)?.ok_or_else(|| {
        Error::Refused(format!(
            "{name} has no running job on this host; ask for one with salloc, srun or qrsh"
        ))
    })?;
    if !opens_session {
        return Ok(());
    }
    // The parent is 1 if sshd has ended meanwhile.
    let sshd = rustix::process::getppid().filter(|parent| *parent != Pid::INIT);
    let sshd = sshd.ok_or_else(|| Error::Refused("the login has ended".into()))?;
    cgroup::adopt(&job.membership, sshd)
        .and_then(|()| binding::set_affinity(Some(sshd), &job.cpus))
        .and_then(|()| std::fs::write(format!("/proc/{}/oom_score_adj", sshd.as_raw_pid()), ha::oom::JOB))
        .at("move the session into its job of", spool)
}

/// Root is below it, whatever the file says.
fn uid_min(login_defs: &str) -> u32 {
    let value = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["UID_MIN", number, ..] => number.parse::<u32>().ok(),
        _ => None,
    };
    login_defs.lines().rev().find_map(value).unwrap_or(UID_MIN).max(1)
}

/// The user's newest job.
fn wait_for_job(spool: &Path, uid: u32) -> Result<Option<Job>> {
    let begun = Instant::now();
    loop {
        // A run that ends meanwhile cannot be read, and admits nobody.
        let dirs = spool::run_dirs(spool)?;
        let jobs = dirs.iter().filter_map(|dir| job_of(dir, uid).ok().flatten());
        let newest = jobs.max_by_key(|job| job.started_ms);
        if newest.is_some() || begun.elapsed() > JOB_WITHIN {
            return Ok(newest);
        }
        std::thread::sleep(SEARCH_EVERY);
    }
}

/// `None` unless the run in `dir` is the user's, and has its shepherd and its cgroups.
fn job_of(dir: &Path, uid: u32) -> Result<Option<Job>> {
    let membership = spool::read_membership(dir)?;
    let exists = !membership.dirs.is_empty() && membership.dirs.iter().all(|cgroup| cgroup.exists());
    if membership.uid != uid || !exists || !spool::is_locked(dir)? {
        return Ok(None);
    }
    let (work, _) = spool::read_work(dir)?;
    Ok(Some(Job { started_ms: spool::read_started(dir)?, membership, cpus: work.grant.cpus }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_has_the_uids_below_uid_min() {
        let texts = ["", "UID_MIN\t\t 500\nSYS_UID_MIN 100\n", "#UID_MIN 5\nUID_MIN many\n", "UID_MIN 0\n"];
        assert_eq!(texts.map(uid_min), [1000, 500, 1000, 1]);
    }
}
