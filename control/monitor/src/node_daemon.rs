//! The state of a host's node daemon, as any user can read it.

use std::os::unix::fs::MetadataExt;

use files::layout::Layout;
use files::names::short_name;
use files::{At, Result, disk};
use ha::presence;

/// A daemon touches its entry every 15 s. One whose entry is this old has missed two turns.
const HUNG_AFTER_S: i64 = 40;

/// Why a node daemon does no work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Its process has ended.
    Stopped,
    /// Its process makes no progress. This depends on two hosts' clocks.
    Hung,
}

/// `None` if the daemon works, or the host has never had one.
pub(crate) fn fault(layout: &Layout, host: &str) -> Result<Option<Fault>> {
    let entry = layout.node_daemons().join(short_name(host));
    if presence::is_alive(&entry)? == Some(false) {
        return Ok(Some(Fault::Stopped));
    }
    let touched = disk::optional(entry.metadata().at("stat", &entry))?;
    let age_s = touched.map_or(0, |meta| files::clock::now_ms() / 1000 - meta.mtime());
    Ok((age_s >= HUNG_AFTER_S).then_some(Fault::Hung))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use ha::presence::Presence;

    use super::*;

    #[test]
    fn a_daemon_is_absent_working_hung_or_stopped() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let layout = Layout::new(dir.path());
        let state = || fault(&layout, "n1.example.org");
        assert_eq!(state()?, None);

        std::fs::create_dir(layout.node_daemons())?;
        let path = layout.node_daemons().join("n1");
        let entry = Presence::enter(path.clone())?;
        assert_eq!(state()?, None);
        std::fs::File::open(&path)?.set_modified(SystemTime::now() - Duration::from_secs(60))?;
        assert_eq!(state()?, Some(Fault::Hung));
        entry.touch()?;
        assert_eq!(state()?, None);
        drop(entry);
        assert_eq!(state()?, Some(Fault::Stopped));
        Ok(())
    }
}
