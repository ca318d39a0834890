//! Custom metrics. `brickyard metric set` puts a file into its host's directory, and the agent records it with each sample.
//!
//! A metric acts for no user, so its file needs no proof of a sender. Only the directory says whether it is the
//! administrator's.
//!
//! 1. The administrator's metrics come first, so no user can replace them or crowd them out (`limits_hold_for_any_files`).

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use files::disk::{self, Disk};
use files::layout::{self, DROP_BOX, Layout, OURS};
use files::names::check_host_name;
use files::{At, Error, Result, refuse, sealed};
use queue::paths::QueuePaths;
use queue::sample::{Reading, Sample};
use serde::{Deserialize, Serialize};

use crate::catalog::{builtin, is_reserved};
use crate::now_s;

/// Custom metrics on one host.
pub(crate) const METRICS_MAX: usize = 32;
/// Bytes of a name.
pub(crate) const NAME_MAX: usize = 48;
/// Bytes of units.
pub(crate) const UNITS_MAX: usize = 16;
/// The largest magnitude. The history stores 32-bit numbers.
const VALUE_MAX: f64 = 1e30;
/// The most entries that are read from one directory.
const ENTRIES_MAX: usize = 4 * METRICS_MAX;
const FILE_MAX: u64 = 1024;
const KIND: sealed::Kind = sealed::Kind { name: "metric", version: 1 };

#[derive(Debug, Serialize, Deserialize)]
struct Custom {
    name: String,
    #[serde(flatten)]
    reading: Reading,
    expires_s: Option<u64>,
}

impl Custom {
    fn check(&self) -> Result<()> {
        let Custom { name, reading: Reading { value, units }, .. } = self;
        for (what, text, max) in [("name", name, NAME_MAX), ("units", units, UNITS_MAX)] {
            if text.len() > max || text.contains(char::is_control) {
                return refuse(format!(
                    "the {what} {text:?} must have at most {max} bytes, and no control characters"
                ));
            }
        }
        if name.is_empty() || name.trim() != name {
            return refuse(format!("the name {name:?} must not be empty, or begin or end with a blank"));
        }
        if is_reserved(name) {
            return refuse(format!("{name} is a built-in metric: choose another name"));
        }
        if !(-VALUE_MAX..=VALUE_MAX).contains(value) {
            return refuse(format!("{value:e} is not a number between -1e30 and 1e30"));
        }
        Ok(())
    }

    fn is_live(&self) -> bool {
        self.expires_s.is_none_or(|expires_s| now_s() < expires_s)
    }
}

/// The directories of the administrator and of the other users.
fn directories(layout: &Layout, host: &str) -> [PathBuf; 2] {
    ["admin", "users"].map(|name| layout.host(host).join("metrics").join(name))
}

/// Creates the directories for a host's custom metrics.
pub fn make_directories(disk: &Disk, layout: &Layout, host: &str) -> Result<()> {
    let [admin, users] = directories(layout, host);
    let modes = [(layout.host(host).join("metrics"), OURS), (admin, OURS), (users, DROP_BOX)];
    modes.iter().try_for_each(|(dir, mode)| layout::make(disk, dir, *mode, false))
}

fn file_name(metric: &str) -> String {
    blake3::hash(metric.as_bytes()).to_hex()[..32].to_owned()
}

/// The valid files of a directory. Any user may have put anything there.
fn files_in(dir: &Path) -> Result<Vec<(PathBuf, Custom)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).at("list", dir)?.take(ENTRIES_MAX) {
        let path = entry.at("list", dir)?.path();
        let read = disk::read_bounded(&path, FILE_MAX)
            .and_then(|file| sealed::open_json::<Custom>(KIND, &file.bytes, &path));
        match read.and_then(|custom| custom.check().map(|()| custom)) {
            Ok(custom) if path.ends_with(file_name(&custom.name)) => found.push((path, custom)),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "a file is not a metric"),
        }
    }
    Ok(found)
}

/// Removes a metric's file. A user may have put something else in its place, which is no metric.
fn remove_if_possible(path: &Path) -> Result<()> {
    match Disk::default().remove(path) {
        Err(error) if error.may_be_users_fault() => {
            tracing::debug!(%error, "an entry among the metrics stays");
            Ok(())
        }
        other => other,
    }
}

/// The custom metrics of a host. The caller is its agent, which also removes the expired ones.
pub(crate) fn read(layout: &Layout, host: &str) -> Result<Sample> {
    let mut sample = Sample::new();
    for dir in directories(layout, host) {
        for (path, custom) in files_in(&dir)? {
            if !custom.is_live() {
                remove_if_possible(&path)?;
            } else if sample.len() < METRICS_MAX {
                sample.entry(custom.name).or_insert(custom.reading);
            }
        }
    }
    Ok(sample)
}

/// The directories that count for the caller. The caller writes to the last one.
fn directories_of_caller(root: &Path, host: &str) -> Result<Vec<PathBuf>> {
    let layout = Layout::new(root);
    layout.cluster_id()?;
    check_host_name(host)?;
    let mut dirs = directories(&layout, host).to_vec();
    if !layout::exists(&dirs[0])? {
        return refuse(format!("no agent has run on {host}: start `brickyard agent` there, or give --host"));
    }
    if [0, layout.administrator()?].contains(&rustix::process::geteuid().as_raw()) {
        dirs.pop();
    }
    Ok(dirs)
}

/// Sets a metric of a host. It keeps its value until it is set again, is removed or expires.
///
/// # Errors
/// A limit is exceeded, the metric is another user's, or the host has never had an agent.
pub fn set(root: &Path, host: &str, name: &str, reading: Reading, expires: Option<Duration>) -> Result<()> {
    let custom =
        Custom { name: name.to_owned(), reading, expires_s: expires.map(|time| now_s() + time.as_secs()) };
    custom.check()?;
    let dirs = directories_of_caller(root, host)?;
    let taken = || Error::Refused(format!("the metric {name:?} of {host} belongs to another user"));
    let Some((own, earlier)) = dirs.split_last() else { return Err(taken()) };
    let mut others = 0;
    for dir in &dirs {
        let files = files_in(dir)?;
        if earlier.contains(dir) && files.iter().any(|(_, other)| other.name == name) {
            return Err(taken());
        }
        others += files.iter().filter(|(_, other)| other.name != name && other.is_live()).count();
    }
    if others >= METRICS_MAX {
        return refuse(format!(
            "{host} has {METRICS_MAX} custom metrics, which is the limit: remove one with `brickyard metric unset`"
        ));
    }
    // The caller's umask must not hide the file from the agent.
    let readable = |file: &std::fs::File| file.set_permissions(Permissions::from_mode(0o644));
    let published = Disk::default().publish_with(
        own,
        &file_name(name),
        &sealed::seal_json(KIND, &custom)?,
        0o644,
        readable,
    );
    published.map_err(|error| if error.is_denied() { taken() } else { error })?;
    // The administrator's metric replaces a user's, which must not come back later.
    let [_, users] = directories(&Layout::new(root), host);
    if *own != users {
        remove_if_possible(&users.join(file_name(name)))?;
    }
    Ok(())
}

/// Removes a metric of a host. Its history stays.
///
/// # Errors
/// There is no such metric, or it is another user's.
pub fn unset(root: &Path, host: &str, name: &str) -> Result<()> {
    directories_of_caller(root, host)?;
    for path in directories(&Layout::new(root), host).map(|dir| dir.join(file_name(name))) {
        if layout::exists(&path)? {
            return match Disk::default().remove(&path) {
                Err(error) if error.is_denied() => {
                    refuse(format!("the metric {name:?} of {host} belongs to another user"))
                }
                other => other,
            };
        }
    }
    refuse(format!("{host} has no custom metric {name:?}"))
}

/// The built-in metrics in a host's last heartbeat, and its custom metrics as they are set now.
///
/// # Errors
/// The host has never had an agent.
pub fn latest(root: &Path, host: &str) -> Result<Sample> {
    directories_of_caller(root, host)?;
    let layout = Layout::new(root);
    let status = queue::heartbeat::read(&layout, host)?;
    let (mut sample, mut own) = (status.unwrap_or_default().metrics, Sample::new());
    sample.retain(|name, _| builtin(name).is_some());
    for dir in directories(&layout, host) {
        for (_, custom) in files_in(&dir)?.into_iter().filter(|(_, custom)| custom.is_live()) {
            if own.len() < METRICS_MAX {
                own.entry(custom.name).or_insert(custom.reading);
            }
        }
    }
    sample.extend(own);
    Ok(sample)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn cluster() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        layout::create(dir.path(), &[queue::paths::create]).unwrap();
        let layout = Layout::new(dir.path());
        std::fs::create_dir(layout.host("n")).unwrap();
        make_directories(&Disk::default(), &layout, "n").unwrap();
        (dir, layout)
    }

    #[test]
    fn a_metric_lasts_until_it_is_removed_or_expires() {
        let (dir, layout) = cluster();
        let reading = Reading { value: 2.5, units: "V".into() };
        set(dir.path(), "n", "../<b> \"x\"", reading.clone(), None).unwrap();
        set(dir.path(), "n", "old", 1.0.into(), Some(Duration::ZERO)).unwrap();
        assert_eq!(read(&layout, "n").unwrap(), Sample::from([("../<b> \"x\"".into(), reading)]));
        unset(dir.path(), "n", "../<b> \"x\"").unwrap();
        assert_eq!(read(&layout, "n").unwrap(), Sample::new());
        assert!(unset(dir.path(), "n", "old").unwrap_err().to_string().contains("has no custom metric"));
    }

    #[test]
    fn bad_input_is_refused() {
        let (dir, _) = cluster();
        for (host, name, value, said) in [
            ("n", "a\nb", 1.0, "control characters"),
            ("n", &"x".repeat(NAME_MAX + 1), 1.0, "at most 48 bytes"),
            ("n", "", 1.0, "must not be empty"),
            ("n", "load", 1.0, "built-in"),
            ("n", "a", f64::NAN, "not a number between"),
            ("other", "a", 1.0, "no agent has run"),
            ("..", "a", 1.0, "host name"),
        ] {
            let error = set(dir.path(), host, name, value.into(), None).unwrap_err().to_string();
            assert!(error.contains(said), "{name:?}: {error}");
        }
    }

    #[test]
    fn limits_hold_for_any_files() {
        let (dir, layout) = cluster();
        let [_, users] = directories(&layout, "n");
        for name in (0..50).map(|number| format!("m{number}")).chain(["load".into()]) {
            let custom = Custom { name, reading: 1.0.into(), expires_s: None };
            std::fs::write(users.join(file_name(&custom.name)), sealed::seal_json(KIND, &custom).unwrap())
                .unwrap();
        }
        std::fs::remove_file(users.join(file_name("m0"))).unwrap();
        std::fs::create_dir(users.join(file_name("m0"))).unwrap();
        assert!(read(&layout, "n").unwrap().keys().all(|name| name.starts_with('m')));
        (0..METRICS_MAX)
            .for_each(|number| set(dir.path(), "n", &format!("m{number}"), 2.0.into(), None).unwrap());
        assert!(
            set(dir.path(), "n", "more", 2.0.into(), None).unwrap_err().to_string().contains("the limit")
        );
        assert_eq!(
            Vec::from_iter(read(&layout, "n").unwrap().into_values()),
            vec![Reading::from(2.0); METRICS_MAX]
        );
    }
}
