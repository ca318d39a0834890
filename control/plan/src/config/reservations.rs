//! Hosts that are set aside for some users or projects: the tables `[[reservation]]` of `queues.toml`.

use serde::Deserialize;

use super::maintenance::Moment;

/// A reservation of whole hosts. Only jobs that ask for it run on them between its start and its end.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Booking {
    /// The name that `--reservation` and `-l reservation` give.
    pub name: String,
    /// When it begins.
    pub start: Moment,
    /// When it ends. Its jobs end then too.
    pub end: Moment,
    /// Host names, patterns and `@groups`.
    pub hosts: Vec<String>,
    /// The users who may use it, and Unix groups as `@group`. With `projects` too, a job must match both lists.
    #[serde(default)]
    pub users: Vec<String>,
    /// The projects that may use it.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Slurm's flag `MAINT`. Where reservations overlap, one with it wins, and then the one that begins first.
    #[serde(default)]
    pub maintenance: bool,
}

impl Booking {
    /// Whether something that lasts from `start_ms` to `end_ms` reaches into it.
    pub fn overlaps(&self, start_ms: i64, end_ms: i64) -> bool {
        start_ms < self.end.ms && end_ms > self.start.ms
    }

    /// Whether it has begun and not ended.
    pub fn is_active(&self, now_ms: i64) -> bool {
        (self.start.ms..self.end.ms).contains(&now_ms)
    }
}
