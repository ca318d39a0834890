//! The agents' messages to the master, in `jobs/reports`.
//!
//! An agent sends all news of a round as one [`Batch`], named `UNIQUE@HOST.batch`. Release 0.2.0 has sent one file for each
//! start and end, which a reader gets as batches too
//! (`both_forms_are_read_as_batches`).

use std::path::Path;

use files::disk::{self, Disk};
use files::names::plain_name;
use files::sealed::{self, Kind};
use files::{Error, Result, message, shown};
use plan::request::is_default;
use plan::{Exit, RunKey};
use serde::{Deserialize, Serialize};

use crate::message::{REPORT, Report, ReportName};

const KIND: Kind = Kind { name: "reports", version: 4 };
const SUFFIX: &str = ".batch";

/// What has happened on one host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    /// The offered runs that the host is about to begin.
    #[serde(skip_serializing_if = "is_default")]
    pub taken: Vec<RunKey>,
    /// The runs that have begun, each with its time by the host's clock.
    #[serde(skip_serializing_if = "is_default")]
    pub started: Vec<(RunKey, i64)>,
    /// The runs that are over.
    #[serde(skip_serializing_if = "is_default")]
    pub ended: Vec<End>,
}

/// The end of a run on one host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct End {
    /// The run.
    pub key: RunKey,
    /// How it ended.
    pub exit: Exit,
    /// Another run of its lane may take its place, and the host has had none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_vacant: bool,
}

/// The host that has sent a report. `None` for a name that is not a report's.
pub fn sender(name: &str) -> Option<String> {
    match name.strip_suffix(SUFFIX) {
        Some(rest) => rest.split_once('@').map(|(_, host)| host.to_owned()).filter(|host| plain_name(host)),
        None => ReportName::parse(name).map(|name| name.host),
    }
}

/// Sorts names so that a start comes before its end.
pub fn sort(names: &mut [String]) {
    names.sort_by_cached_key(|name| (ReportName::parse(name), name.clone()));
}

/// Reads a report. `None` if it is missing.
pub fn read(dir: &Path, name: &str) -> Result<Option<Batch>> {
    let path = dir.join(name);
    let Some(single) = ReportName::parse(name) else {
        return message::read(&path)?.map(|bytes| sealed::open_json(KIND, &bytes, &path)).transpose();
    };
    match sealed::read_json(REPORT, &path)? {
        None => Ok(None),
        Some(Report::Started { key, at_ms }) if key == single.key => {
            Ok(Some(Batch { started: vec![(key, at_ms)], ..Batch::default() }))
        }
        Some(Report::Ended { key, exit }) if key == single.key => {
            Ok(Some(Batch { ended: vec![End { key, exit, is_vacant: false }], ..Batch::default() }))
        }
        Some(_) => Err(Error::Format { path: shown(&path), reason: "it is about another run".into() }),
    }
}

impl Batch {
    /// Sends it, and returns its name. That is durable after the next [`Disk::sync_dir`].
    pub fn send(&self, disk: &Disk, dir: &Path, host: &str) -> Result<String> {
        let name = format!("{}@{host}{SUFFIX}", disk::unique());
        message::post(disk, dir, &name, &sealed::seal_json(KIND, self)?).map(|()| name)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read_as_batches() {
        let (dir, disk, key) = (tempfile::tempdir().unwrap(), Disk::default(), "7.3.1".parse().unwrap());
        let batch = Batch { started: vec![(key, 9)], ..Batch::default() };
        let single = "7.3.1@n.a.started".to_owned();
        let started = br#"{"started":{"key":{"job":7,"task":3,"run":1},"at_ms":9}}"#;
        std::fs::write(dir.path().join(&single), sealed::seal(REPORT, started)).unwrap();
        for name in [single, batch.send(&disk, dir.path(), "n.a").unwrap()] {
            assert_eq!(sender(&name).as_deref(), Some("n.a"));
            assert_eq!(read(dir.path(), &name).unwrap().as_ref(), Some(&batch));
        }
        assert_eq!((sender("x@../y.batch"), read(dir.path(), "1@n.batch").unwrap()), (None, None));
    }
}
