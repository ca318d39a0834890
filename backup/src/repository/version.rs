//! The name of a version.

use std::fmt;

use anyhow::Result;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The second at which a backup began. It prints as `2026-12-31T02:00:00Z`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Version(Timestamp);

impl Version {
    /// The version of a run that begins now. It is later than `previous`, even if the clock went back.
    pub(crate) fn after(previous: Option<Version>, now: Timestamp) -> Result<Version> {
        let earliest = previous.map_or(i64::MIN, |previous| previous.0.as_second() + 1);
        Ok(Version(Timestamp::from_second(now.as_second().max(earliest))?))
    }

    /// The time that the name stands for.
    pub fn time(self) -> Timestamp {
        self.0
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl From<Version> for String {
    fn from(version: Version) -> String {
        version.to_string()
    }
}

impl TryFrom<String> for Version {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Version, jiff::Error> {
        text.parse().map(Version)
    }
}
