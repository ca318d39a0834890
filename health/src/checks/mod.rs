//! The checks of the areas. Each gives the findings of its area, with their remedies.

mod background;
mod bricks;
mod hosts;
mod namespace;
mod pools;
mod scheduler;
mod workloads;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use wire::meta::ClusterStatus;

pub use background::lagging_mirrors;
pub use namespace::{LACKS_CONVERSIONS, rollback_message};

use crate::finding::{Area, Finding, Kind};
use crate::observation::Observation;
use crate::protection::Failures;
use crate::remedy::Remedy;
use crate::thresholds::Thresholds;

/// The result of checking one area.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The problems.
    pub findings: Vec<Finding>,
    /// A few words for the case without problems.
    pub summary: String,
    /// Performance data. A name that ends in `_bytes` has that unit.
    pub figures: Vec<(String, u64)>,
    /// The further failures that the area survives, if it has redundant parts.
    pub survives: Option<Failures>,
    /// The area could not be examined. At most the cause is among the findings.
    pub is_blind: bool,
    /// The kinds and subjects that could not be examined, such as the metrics of a host that is down.
    pub unknown: Vec<(Kind, String)>,
    /// The parts that seem to run and have not reported yet, such as `brick 3`.
    pub awaited: BTreeSet<String>,
}

impl Report {
    /// An area that one critical problem hides.
    fn hidden_by(finding: Finding) -> Report {
        Report {
            findings: vec![finding],
            is_blind: true,
            survives: Some(Failures::default()),
            ..Report::default()
        }
    }

    /// An area whose mount fails or hangs.
    #[must_use]
    pub fn without_mount(message: String, mount_point: &std::path::Path) -> Report {
        let remedies = [
            hosts::remount(mount_point).on(&files::names::hostname()),
            Remedy::installed("Read the mount's log.", "tail -n 20 /var/log/brickyard/*.log"),
        ];
        Report::hidden_by(Finding::critical(Kind::MountDown, "", message).with(remedies))
    }

    fn add(&mut self, finding: Finding) {
        self.findings.push(finding);
    }

    fn add_figures<const N: usize>(&mut self, figures: [(&str, u64); N]) {
        self.figures.extend(figures.map(|(name, value)| (name.to_owned(), value)));
    }
}

pub(crate) use hosts::of_silent_host;

/// Checks one area. `None` if it has not been read yet.
#[must_use]
pub fn check(area: Area, seen: &Observation, thresholds: &Thresholds) -> Option<Report> {
    if !area.is_on_mount() {
        if let Some(outage) = namespace::outage(seen) {
            return Some(Report::hidden_by(outage));
        }
    } else if let Some(why) = problem_of_mount(area, seen) {
        let message = format!("the control directory cannot be read: {why}");
        return Some(Report::without_mount(message, &seen.mount_point));
    }
    Some(match area {
        Area::Namespace => namespace::check(seen.storage.any()?),
        Area::Storage => storage(seen, seen.storage.any()?, thresholds),
        Area::Scheduler => scheduler::check(seen, thresholds)?,
        Area::Hosts => hosts::check(seen, thresholds)?,
        Area::Services => workloads::services(seen.services.any()?),
        Area::Vms => workloads::vms(seen.vms.any()?),
    })
}

fn problem_of_mount(area: Area, seen: &Observation) -> Option<&String> {
    let own = match area {
        Area::Services => &seen.services.problem,
        Area::Vms => &seen.vms.problem,
        _ => &seen.scheduler.problem,
    };
    seen.mount.problem.as_ref().or(seen.masters.problem.as_ref()).or(own.as_ref())
}

fn storage(seen: &Observation, status: &ClusterStatus, thresholds: &Thresholds) -> Report {
    let mut report = Report::default();
    bricks::check(status, &seen.mount_point, thresholds, &mut report);
    pools::check(status, &seen.mount_point, thresholds, &mut report);
    background::check(status, &seen.mount_point, &mut report);
    report.findings.extend(namespace::space(status));
    report
}
