//! Which runs can take each other's place on a host.

use serde::Serialize;

use crate::allocation::Allocation;
use crate::record::NewJob;

/// Runs of one lane count alike against every capacity and limit, so one can take the place of another.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct Lane {
    uid: u32,
    project: Option<String>,
    allocation: Allocation,
}

impl Lane {
    /// The lane of a job's run. A run on several hosts has none.
    pub fn of(new: &NewJob, allocation: &Allocation) -> Option<Lane> {
        let lane =
            || Lane { uid: new.uid, project: new.request.project.clone(), allocation: allocation.clone() };
        (allocation.shares.len() == 1).then(lane)
    }

    /// The allocation of each of its runs.
    pub(crate) fn allocation(&self) -> &Allocation {
        &self.allocation
    }

    /// The same lane for any CPUs of the same number.
    pub(crate) fn on_any_cpus(&self) -> Lane {
        let mut lane = self.clone();
        lane.allocation.shares.iter_mut().for_each(|share| share.cpus.fill(0));
        lane
    }
}
