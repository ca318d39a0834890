//! Qualities of service: the tables `[[qos]]` of `users.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use files::text_file::duration;
use serde::{Deserialize, Deserializer};

use super::size::Size;

/// The QOS that every cluster has.
pub const NORMAL: &str = "normal";

pub(crate) static PLAIN: LazyLock<Qos> = LazyLock::new(|| Qos { name: NORMAL.into(), ..Qos::default() });

/// A quality of service. `docs/admin/qos.md` describes each key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Qos {
    /// The name that `--qos` and `-l qos` give.
    pub name: String,
    /// For listings.
    pub description: Option<String>,
    /// The jobs of a QOS with a higher number go first.
    pub priority: u32,
    /// The QOS whose jobs its jobs may evict.
    pub preempt: Vec<String>,
    /// The time for which one of its own jobs goes on after it was chosen for preemption.
    #[serde(deserialize_with = "duration::<0, _>")]
    pub grace: Duration,
    /// The longest time limit of a job. It is also the limit of a job that has none.
    #[serde(deserialize_with = "some_duration")]
    pub max_wall: Option<Duration>,
    /// The most jobs and tasks that one user may have running.
    pub max_jobs_per_user: Option<u32>,
    /// The most jobs and tasks that one user may have waiting or running.
    pub max_submit_per_user: Option<u32>,
    /// A job above `max_wall` or `per_job` is refused. Otherwise it waits.
    pub deny_on_limit: bool,
    /// The access lists that may use it. Empty means all users.
    pub user_lists: Vec<String>,
    /// The projects that may use it. Empty means all.
    pub projects: Vec<String>,
    /// The limits of one job.
    pub per_job: Limits,
    /// The limits of the running jobs of one user.
    pub per_user: Limits,
    /// The limits of the running jobs of one project.
    pub per_project: Limits,
    /// The limits of all its running jobs.
    pub total: Limits,
}

fn some_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    duration::<1000, D>(from).map(Some)
}

/// Upper bounds. `None` means no limit, and 0 allows nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Slots.
    pub cpu: Option<u32>,
    /// GPUs of all types.
    pub gpu: Option<u32>,
    /// Reserved memory.
    pub memory: Option<Size>,
    /// Different hosts.
    pub hosts: Option<u32>,
    /// Running jobs and tasks.
    pub jobs: Option<u32>,
}

/// Refuses a QOS that preempts itself, directly or through others. Its jobs would evict each other for ever.
pub(super) fn check_preemption(all: &BTreeMap<String, Qos>) -> Result<(), String> {
    for (name, qos) in all {
        let mut seen = BTreeSet::new();
        let mut open: Vec<&String> = qos.preempt.iter().collect();
        while let Some(other) = open.pop() {
            let lower = all.get(other).ok_or_else(|| format!("QOS {name}: there is no QOS {other:?}"))?;
            if other == name {
                return Err(format!("QOS {name} preempts itself, directly or through others"));
            }
            if seen.insert(other) {
                open.extend(&lower.preempt);
            }
        }
    }
    Ok(())
}
