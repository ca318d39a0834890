//! `config/failover.toml`: the timeouts of failover, and the notification command.

use std::path::Path;
use std::time::Duration;

use files::access::Access;
use files::disk::{self, Disk};
use files::layout::{Layout, create_once};
use files::text_file::{self, duration};
use files::{Error, Result, WarnOnce, saved};
use serde::{Deserialize, Serialize};

/// Its name in `config/`.
pub(crate) const FILE: &str = "failover.toml";

/// The name in `master/` of the last valid version.
const ACCEPTED: &str = "failover.accepted";

/// The file of a new cluster.
pub(crate) const DEFAULT: &str = "\
# Failover of masters, hosts and services. Changes apply without a restart.

# A master or a service loses its lock after this long without a heartbeat.
lock_timeout = \"5s\"
# A host is down after this long without a heartbeat. Its rerunnable jobs are then queued again.
host_timeout = \"30s\"
# The other jobs of a host are fenced and accounted as lost after it has been down for this long.
lost_after = \"10min\"
# A shell command that runs at each failover. BRICKYARD_EVENT and BRICKYARD_MESSAGE say what happened.
#notify = 'echo \"$BRICKYARD_MESSAGE\" | mail -s \"$BRICKYARD_EVENT\" root'
";

/// The settings.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Failover {
    /// A master or a service loses its lock after this long without a heartbeat.
    #[serde(deserialize_with = "duration::<2000, _>")]
    pub lock_timeout: Duration,
    /// A host is down after this long without a heartbeat.
    #[serde(deserialize_with = "duration::<3000, _>")]
    pub host_timeout: Duration,
    /// The jobs of a host that are not rerunnable count as lost after this long without a heartbeat.
    #[serde(deserialize_with = "duration::<3000, _>")]
    pub lost_after: Duration,
    /// A shell command that runs at each failover.
    pub notify: Option<String>,
}

impl Default for Failover {
    fn default() -> Self {
        Failover {
            lock_timeout: Duration::from_secs(5),
            host_timeout: Duration::from_secs(30),
            lost_after: Duration::from_secs(600),
            notify: None,
        }
    }
}

/// The time in which a run that is not rerunnable may change the filesystem. Both fields count from the host's boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// When its renewal is due.
    pub renew_at: Duration,
    /// When it ends.
    pub until: Duration,
}

impl Failover {
    fn lease_period(&self) -> Duration {
        (self.lost_after / 60).max(Duration::from_secs(1))
    }

    /// A lease that outlasts an outage of `lost_after`, with a period to spare before it and one after it.
    pub fn lease_from_now(&self) -> Lease {
        let renew_at = files::clock::uptime() + self.lease_period();
        Lease { renew_at, until: renew_at + self.lost_after + self.lease_period() }
    }

    /// The time after which a lease has ended by any host's clock.
    pub fn lease_is_over_after(&self) -> Duration {
        self.lost_after + 3 * self.lease_period()
    }

    /// The time between two heartbeats of an agent. A host without jobs sends fewer, if the timeout leaves room for that.
    pub fn host_heartbeat(&self, is_idle: bool) -> Duration {
        const BUSY: Duration = Duration::from_secs(5);
        const IDLE: Duration = Duration::from_secs(10);
        if is_idle && self.host_timeout >= 3 * IDLE { IDLE } else { (self.host_timeout / 6).min(BUSY) }
    }

    /// Reads the file. A missing one means the defaults.
    pub fn load(layout: &Layout) -> Result<Failover> {
        Ok(read_saved(layout)?.0)
    }
}

/// The settings in the file as it was last saved, and its text.
fn read_saved(layout: &Layout) -> Result<(Failover, String)> {
    let accepted = || disk::optional(text_file::read(&layout.master().join(ACCEPTED)));
    read(&layout.config().join(FILE), |path| saved::read_or_accepted(path, accepted))
}

/// The settings in a file, and its text.
fn read(path: &Path, text_of: impl FnOnce(&Path) -> Result<String>) -> Result<(Failover, String)> {
    let text = disk::optional(text_of(path))?.unwrap_or_default();
    Ok((text_file::parse(&text, path)?, text))
}

/// The settings in force: those of the file, or the last valid ones while it has a mistake.
#[derive(Debug, Default)]
pub struct FailoverFile {
    /// The settings as of the last [`reload`](Self::reload).
    pub now: Failover,
    text: String,
    warn_once: WarnOnce,
}

impl FailoverFile {
    /// Reads the file again. A mistake is logged once.
    pub fn reload(&mut self, layout: &Layout) -> Result<()> {
        let is_unusable = |error: &Error| matches!(error, Error::Config(_)) || error.is_unreadable();
        (self.now, self.text) = match read_saved(layout) {
            Err(error) if is_unusable(&error) => {
                self.warn_once.warn("the previous settings stay in force", &error);
                match read(&layout.master().join(ACCEPTED), text_file::read) {
                    // A rollback of the namespace can lose the data of both files.
                    Err(error) if is_unusable(&error) => return Ok(()),
                    other => other?,
                }
            }
            other => other.inspect(|_| self.warn_once.clear())?,
        };
        Ok(())
    }

    /// Keeps the settings in force for all processes, for the time when the file has a mistake. For the active master.
    pub fn accept(&self, layout: &Layout) -> Result<()> {
        // Only daemons read the copy, and the notification command may hold a secret.
        Access::private().update(&layout.master().join(ACCEPTED), &self.text)
    }
}

/// Creates the file of a new cluster if it is missing.
pub fn create(disk: &Disk, layout: &Layout) -> Result<()> {
    create_once(disk, &layout.config(), FILE, DEFAULT, 0o644)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A new control directory.
    fn cluster() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[create]).unwrap();
        let layout = Layout::new(dir.path());
        (dir, layout)
    }

    #[test]
    fn a_new_clusters_file_has_the_defaults() {
        assert_eq!(Failover::load(&cluster().1).unwrap(), Failover::default());
    }

    #[test]
    fn the_last_valid_version_is_private_even_if_an_earlier_release_wrote_it() {
        let (_dir, layout) = cluster();
        let (copy, mut settings) = (layout.master().join(ACCEPTED), FailoverFile::default());
        files::publish(&copy, DEFAULT.as_bytes(), 0o644).unwrap();
        settings.reload(&layout).and_then(|()| settings.accept(&layout)).unwrap();
        assert_eq!(Access::with_text(&copy).unwrap(), (Access::private(), DEFAULT.to_owned()));
    }

    #[test]
    fn a_file_that_is_being_saved_does_not_apply() {
        let (_dir, layout) = cluster();
        let (path, mut settings) = (layout.config().join(FILE), FailoverFile::default());
        std::fs::write(&path, "host_timeout = '1h'").unwrap();
        settings.reload(&layout).unwrap();
        let _saving = std::fs::File::create(&path).unwrap();
        settings.reload(&layout).unwrap();
        assert_eq!(settings.now.host_timeout, Duration::from_secs(3600));
    }

    #[test]
    fn a_new_process_does_not_apply_an_emptied_file() {
        let (_dir, layout) = cluster();
        let (path, mut settings) = (layout.config().join(FILE), FailoverFile::default());
        files::publish(&layout.master().join(ACCEPTED), b"host_timeout = '1h'", 0o600).unwrap();
        std::fs::write(&path, "").unwrap();
        settings.reload(&layout).unwrap();
        assert_eq!(settings.now.host_timeout, Duration::from_secs(3600));
    }

    #[test]
    fn a_bad_file_is_refused_with_its_line_and_the_previous_one_stays() {
        let (_dir, layout) = cluster();
        let path = layout.config().join(FILE);
        let mut settings = FailoverFile::default();
        std::fs::write(&path, "\u{feff}# saved on Windows\r\nhost_timeout = '1 min'\r\n").unwrap();
        settings.reload(&layout).and_then(|()| settings.accept(&layout)).unwrap();
        for (text, cause) in [
            (&b"\nhost_timeout = 30"[..], "line 2: 30 is not a duration between 3s and a year"),
            (b"lock_timeout = '1s'", "line 1: \"1s\" is not a duration between 2s"),
            (b"\n\nhost_timout = '5s'", "line 3: unknown field `host_timout`"),
            (b"\n# caf\xe9", "line 2: it is not UTF-8 text"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = Failover::load(&layout).unwrap_err().to_string();
            assert!(error.contains(&format!("failover.toml, {cause}")), "{error}");
            // As a master that takes over.
            let mut settings = FailoverFile::default();
            settings.reload(&layout).unwrap();
            assert_eq!(settings.now.host_timeout, Duration::from_secs(60));
        }
    }
}
