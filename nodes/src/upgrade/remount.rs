//! Replaces the mounts that cannot hand over. Each needs an unmount, which a node gets only when it has no work.
//!
//! 1. No job and no VM is ended (`tests`: `a_remount_waits_for_jobs_and_a_busy_mount_stays`).
//! 2. Only one node with VMs is drained at a time, so that its VMs have hosts to move to.
//! 3. A node takes jobs again however the command ends. After `kill -9`, the next run enables its queues.

use anyhow::{Result, ensure};

use super::local::{Installed, Kind, Method};
use super::{PAUSE, Upgrade};
use crate::maintenance::{self, Busy};
use crate::{Site, agents, hold, records};

/// Ends the name of a file which says that an upgrade has disabled a node's queues.
const HELD: &str = ".held";

/// Disables the queues. A hold that has another reason, such as a failed post-boot script, is not the upgrade's to end.
fn place_holds(site: &Site, nodes: &[&str]) -> Result<()> {
    agents::check_unambiguous(site, nodes)?;
    for node in nodes {
        if !hold::exists(site, node)? {
            files::publish(&site.upgrade().join(format!("{node}{HELD}")), b"", 0o600)?;
        }
    }
    hold::place(site, nodes)
}

fn release_holds(site: &Site, is_done: impl Fn(&str) -> bool) -> Result<()> {
    for name in records::names(&site.upgrade())? {
        if let Some(node) = name.strip_suffix(HELD).filter(|node| is_done(node)) {
            hold::cancel(site, node)?;
            records::remove(&site.upgrade().join(&name))?;
        }
    }
    Ok(())
}

fn names(nodes: &[String]) -> Vec<&str> {
    nodes.iter().map(String::as_str).collect()
}

impl Upgrade<'_> {
    pub(super) fn remount(&mut self) -> Result<()> {
        let outcome = self.drain_and_remount();
        outcome.and(release_holds(self.remote.site, |_| true))
    }

    fn drain_and_remount(&mut self) -> Result<()> {
        let site = self.remote.site;
        let (mut serving, mut held) =
            (self.nodes_where(|state| state.needs(&Method::Remount)), Vec::<String>::new());
        // Whether VMs may have found room since the last attempt to move them.
        let mut may_migrate = false;
        while !(serving.is_empty() && held.is_empty()) {
            self.check_stop()?;
            let busy = Busy::load(site.root())?;
            let has_vms = |node: &String| busy.with_vms.contains(node);
            let (mut with_vms, mut next): (Vec<_>, Vec<_>) = serving.into_iter().partition(has_vms);
            if !with_vms.is_empty() && !held.iter().any(has_vms) {
                next.push(with_vms.remove(0));
            }
            serving = with_vms;
            if !next.is_empty() {
                (self.tell)(&format!("{}: no new jobs, because the mount needs an unmount", next.join(",")));
                place_holds(site, &names(&next))?;
                held.extend(next);
                may_migrate = true;
                continue;
            }
            let batch = self.next_batch(held.iter().filter(|node| !busy.has(node)).cloned().collect());
            if !batch.is_empty() {
                self.remount_batch(&names(&batch))?;
                release_holds(site, |node| batch.iter().any(|done| done == node))?;
                held.retain(|node| !batch.contains(node));
                may_migrate = true;
            } else if std::mem::take(&mut may_migrate) {
                maintenance::evacuate(site.root(), &names(&held), self.tell)?;
            } else {
                self.wait_for(format!("jobs or VMs run on {}", held.join(",")));
                self.stop.wait(PAUSE);
            }
        }
        Ok(())
    }

    /// A node with a master goes alone, and so does the one that runs this command.
    fn next_batch(&self, idle: Vec<String>) -> Vec<String> {
        let goes_alone = |node: &String| self.is_own(node) || self.states[node].runs(Kind::Master);
        let (alone, together): (Vec<_>, Vec<_>) = idle.into_iter().partition(goes_alone);
        let (nodes, most) = if together.is_empty() { (alone, 1) } else { (together, self.options.parallel) };
        nodes.into_iter().take(most).collect()
    }

    fn remount_batch(&mut self, nodes: &[&str]) -> Result<()> {
        match nodes {
            [node] if self.is_own(node) => self.remount_own(node)?,
            _ => self.remote.interrupt(nodes, &self.mounts)?,
        }
        (self.tell)(&format!("{}: mounted again", nodes.join(",")));
        Ok(())
    }

    /// This process must have no file open on the mount meanwhile, so it does the work itself, without its lock.
    fn remount_own(&mut self, node: &str) -> Result<()> {
        let (state, here) = (&self.states[node], std::env::current_dir()?);
        for (path, _) in &state.stale_mounts {
            ensure!(!here.starts_with(path), "run this command in a directory outside {}", path.display());
        }
        let installed = Installed(state.program.clone());
        drop(self.lock.take());
        installed.interrupt(&self.mounts).map_err(|error| error.context(node.to_owned()))?;
        self.lock = Some(self.remote.site.lock_for_reboots()?);
        Ok(())
    }
}
