//! Maintenance windows: the tables `[[maintenance]]` of `hosts.toml`.

use files::text_file::as_text;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::hosts::ALL_HOSTS;

/// A time in which some hosts are to run no jobs.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// For messages.
    pub name: String,
    /// Host names, patterns and `@groups`.
    #[serde(default = "all_hosts")]
    pub hosts: Vec<String>,
    /// When it begins.
    pub start: Moment,
    /// When jobs may start again.
    pub end: Moment,
}

fn all_hosts() -> Vec<String> {
    vec![ALL_HOSTS.into()]
}

/// A time with its offset from UTC. Without the offset, hosts and users in different time zones would disagree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    /// Milliseconds since 1970.
    pub ms: i64,
    /// As the file has it.
    pub text: String,
}

impl<'de> Deserialize<'de> for Moment {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Moment, D::Error> {
        let text = as_text(from)?;
        match text.parse::<jiff::Timestamp>() {
            Ok(time) => Ok(Moment { ms: time.as_millisecond(), text }),
            Err(_) => Err(D::Error::custom(format!(
                "{text} is not a time with its offset from UTC, such as 2027-03-01T08:00:00+01:00"
            ))),
        }
    }
}

impl Window {
    /// Whether something that lasts from `start_ms` to `end_ms` reaches into it.
    pub fn overlaps(&self, start_ms: i64, end_ms: i64) -> bool {
        start_ms < self.end.ms && end_ms > self.start.ms
    }
}
