//! What a rolling upgrade cannot take along: this release works only beside the previous one.

use std::path::Path;

use anyhow::{Result, ensure};
use files::layout::Layout;
use files::version::PREVIOUS;
use plan::{Delivery, Queue};
use vm::state::{Machines, Phase, Run};

/// The advice for a cluster that is older than the previous release.
pub const OFFLINE: &str = "upgrade to each release up to 0.4.0 and finalize it, or follow \"Offline upgrade\" in docs/admin/upgrades.md";
/// The most jobs or VMs that a message names.
const NAMED_MAX: usize = 10;

/// Refuses a cluster in which programs from before the previous release may run.
pub fn check_version(cluster: u16) -> Result<()> {
    ensure!(
        cluster >= PREVIOUS,
        "the cluster version is {cluster}, and a rolling upgrade needs {PREVIOUS}: {OFFLINE}"
    );
    Ok(())
}

/// Refuses a control directory with jobs or VMs whose supervisors need the files of release 0.2.0.
pub fn check_runs(root: &Path) -> Result<()> {
    let layout = Layout::new(root);
    check_jobs(&queue::recover::view(&layout)?.queue)?;
    check_vms(&Machines::read(&layout)?)
}

fn check_jobs(queue: &Queue) -> Result<()> {
    let assigned = queue.all_runs().filter(|(_, _, run)| run.delivery == Delivery::Assigned);
    let mut jobs: Vec<String> = assigned.map(|(key, ..)| key.job.to_string()).collect();
    jobs.dedup();
    ensure!(
        jobs.is_empty(),
        "these jobs have started below cluster version 4, and an upgrade can end them: {}. Wait for them, or delete them",
        list(&jobs)
    );
    Ok(())
}

fn check_vms(machines: &Machines) -> Result<()> {
    let is_old = |run: &Run| run.phase == Phase::Running && !run.is_current;
    let old = machines.vms.iter().filter(|(_, vm)| vm.runs().any(is_old));
    let vms: Vec<String> = old.map(|(name, _)| name.clone()).collect();
    ensure!(
        vms.is_empty(),
        "release 0.2.0 has started these VMs, and their supervisors cannot read a newer master's orders: {}. Migrate or \
         restart them before you upgrade the masters",
        list(&vms)
    );
    Ok(())
}

fn list(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::Record;
    use plan::planner::testing::new_job;
    use vm::state::Vm;

    use super::*;

    #[test]
    fn a_cluster_below_the_previous_release_is_sent_to_the_offline_upgrade() {
        let previous = wire::version::release_of(PREVIOUS).unwrap();
        for version in 3..PREVIOUS {
            let error = check_version(version).unwrap_err().to_string();
            assert!(error.contains("Offline upgrade") && error.contains(previous), "{error}");
        }
        check_version(PREVIOUS).unwrap();
    }

    #[test]
    fn only_assigned_runs_are_named() {
        let mut queue = Queue::default();
        for job in 1..=13 {
            assert_eq!(check_jobs(&queue).is_ok(), job <= 2);
            let key = format!("{job}.1.1").parse().unwrap();
            let delivery = if job == 1 { Delivery::Offered } else { Delivery::Assigned };
            let allocation = Default::default();
            queue.apply(&Record::Submitted(new_job(job, None))).unwrap();
            queue
                .apply(&Record::Dispatched { key, host: "n".into(), allocation, at_ms: 0, delivery })
                .unwrap();
        }
        let error = check_jobs(&queue).unwrap_err().to_string();
        assert!(error.contains(": 2, 3, ") && error.contains(" 11 and 2 more."), "{error}");
    }

    #[test]
    fn only_running_vms_of_0_2_0_are_named() {
        let vm = |phase, is_current| Vm {
            run: Some(Run { phase, is_current, ..Run::default() }),
            ..Vm::default()
        };
        let mut machines = Machines::default();
        machines.vms.insert("new".into(), vm(Phase::Running, true));
        machines.vms.insert("unreported".into(), vm(Phase::Starting, false));
        check_vms(&machines).unwrap();
        machines.vms.insert("old".into(), vm(Phase::Running, false));
        assert!(check_vms(&machines).unwrap_err().to_string().contains(": old."));
    }
}
