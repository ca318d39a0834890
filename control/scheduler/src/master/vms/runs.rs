//! What becomes of the runs of VMs.
//!
//! A run lives while its lock is held. A request for a partitioned host's lock ends that host's session, so the
//! master asks only when it wants to act on the answer:
//!
//! | run | its lock is tested |
//! |---|---|
//! | of a VM with `ha` | always; a lock with a stale heartbeat is broken |
//! | any other | when its host is down, and the VM is to stop or migrate or `lost_after` is over |

use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::watch::{Changes, POLL};
use files::{Error, Result};
use ha::contender::Contender;
use ha::hook::{self, Event};
use ha::silence::Silence;
use vm::messages::{End, Handover, RunFiles};
use vm::paths::VmPaths;
use vm::state::{Goal, Phase, Run, Vm};

use super::has_directory;
use crate::master::{Dir, Master};

/// A run whose host has not taken it up after this long is placed again. The time in which the master waits for its own
/// writes does not count (`slow_round_does_not_take_a_run_from_its_host`).
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

impl Master {
    pub(super) fn read_vm_reports(&mut self, changes: &Changes<Dir>) -> Result<()> {
        let names = changes.names_in(&Dir::VmReports, &self.layout.vm_reports())?;
        names.iter().filter_map(|name| name.parse().ok()).try_for_each(|number| self.read_vm_report(number))
    }

    fn read_vm_report(&mut self, number: u64) -> Result<()> {
        let Some(vm) = self.vms.state.vms.values_mut().find(|vm| vm.runs().any(|run| run.number == number))
        else {
            return Ok(());
        };
        match (RunFiles { layout: &self.layout, number }).report() {
            Ok(None) => {}
            Ok(Some(report)) => {
                vm.reported(number, &report);
                self.vms.ends.extend(report.end.map(|end| (number, end)));
            }
            Err(error @ (Error::Format { .. } | Error::Newer { .. })) => {
                tracing::warn!(%error, "a VM's report is ignored")
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Applies the table in the module's description.
    pub(super) fn find_lost_runs(&mut self, now: Instant) -> Result<()> {
        let mut earlier = std::mem::take(&mut self.vms.unanswered);
        let mut suspects = Vec::new();
        for (vm, run) in self.vms.state.vms.values().flat_map(|vm| vm.runs().map(move |run| (vm, run))) {
            if run.phase == Phase::Assigned {
                let mut silence = earlier.remove(&run.number).unwrap_or_else(|| Silence::new(POLL));
                if silence.observe((), now) > ANSWER_WITHIN {
                    self.vms.ends.entry(run.number).or_insert(End::Unanswered);
                }
                self.vms.unanswered.insert(run.number, silence);
            } else if vm.spec.ha || self.is_given_up(vm, run) {
                suspects.push((run.number, vm.spec.ha));
            }
        }
        self.vms.locks.retain(|number, _| suspects.iter().any(|(suspect, _)| suspect == number));
        for (number, has_heartbeat) in suspects {
            let lock = match self.vms.locks.entry(number) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    new.insert(Contender::new(&RunFiles { layout: &self.layout, number }.lock(), POLL)?)
                }
            };
            if !(if has_heartbeat { lock.is_held()? } else { lock.is_locked()? }) {
                // A supervisor reports its end before it releases the lock.
                self.read_vm_report(number)?;
                self.vms.ends.entry(number).or_insert(End::Lost("the host has stopped answering".into()));
            }
        }
        Ok(())
    }

    fn is_given_up(&self, vm: &Vm, run: &Run) -> bool {
        let is_urgent = vm.goal != Goal::Running || vm.incoming.is_some();
        self.queue.down.contains(&run.host)
            && (is_urgent || self.hosts.silence(&run.host) >= self.failover.now.lost_after)
    }

    /// Brings the ends of migrations and of runs into the records, and forgets the VMs that are deleted.
    pub(super) fn settle_vms(&mut self) -> Result<()> {
        let (ends, mut deleted) = (std::mem::take(&mut self.vms.ends), Vec::new());
        for (name, vm) in &mut self.vms.state.vms {
            if let (Some(run), Some(incoming)) = (&vm.run, &vm.incoming) {
                let files = RunFiles { layout: &self.layout, number: run.number };
                let objection = match ends.get(&incoming.number) {
                    Some(End::Failed(reason) | End::Lost(reason)) => Some(reason.as_str()),
                    Some(_) => Some("the host did not take the VM"),
                    None => (vm.goal != Goal::Running || ends.contains_key(&run.number))
                        .then_some("the VM has stopped"),
                };
                let handover = match objection {
                    Some(reason) => Some(files.decide(incoming.number, Handover::Source(reason.into()))?),
                    None => files.handover(incoming.number)?,
                };
                handover.into_iter().for_each(|handover| vm.hand_over(handover));
            }
            if let Some((host, end)) =
                vm.run.as_ref().and_then(|run| Some((run.host.clone(), ends.get(&run.number)?)))
            {
                vm.ended(end, now_ms());
                tracing::info!(vm = name, host, ?end, "the VM's run has ended");
                if matches!(end, End::Lost(_)) && vm.is_waiting() {
                    let message = format!("The VM {name} was lost on {host} and is started again.");
                    let event = Event {
                        name: "vm_failover",
                        host: &host,
                        from: &host,
                        service: name,
                        message: &message,
                    };
                    hook::notify(self.failover.now.notify.as_deref(), event);
                }
            }
            if vm.goal == Goal::Deleted && vm.run.is_none() {
                deleted.push((name.clone(), has_directory(&self.layout, name, vm)?));
            }
        }
        for (name, has_directory) in deleted {
            tracing::info!(vm = name, "the VM is deleted");
            if has_directory {
                self.set_aside(&self.layout.vms().join(&name))?;
            }
            self.vms.state.vms.remove(&name);
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk::Disk;

    use super::*;
    use crate::testing::cluster;

    #[test]
    fn slow_round_does_not_take_a_run_from_its_host() {
        const SLOW_ROUND: Duration = Duration::from_secs(60);
        let (_dir, layout) = cluster();
        let mut master = Master::for_test(&layout, Disk::default()).unwrap();
        let since_ms = now_ms() - SLOW_ROUND.as_millis() as i64;
        let run = Run { number: 1, host: "n".into(), phase: Phase::Assigned, since_ms, ..Run::default() };
        master.vms.state.vms.insert("a".into(), Vm { run: Some(run), ..Vm::default() });
        let mut now = Instant::now();
        for _ in 0..2 {
            now += SLOW_ROUND;
            master.find_lost_runs(now).unwrap();
        }
        assert!(master.vms.ends.is_empty());
        for _ in 0..ANSWER_WITHIN.as_secs() {
            now += POLL;
            master.find_lost_runs(now).unwrap();
        }
        assert_eq!(master.vms.ends.get(&1), Some(&End::Unanswered));
    }
}
