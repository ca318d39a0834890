//! A host's status in `status/HOST`, which is also its agent's heartbeat.
//!
//! The agent replaces the file when a lasting fact changes, such as its slots. Any other heartbeat sets an extended
//! attribute of the file, which costs the namespace one log entry in place of five. The [`Repeater`] sets that
//! attribute while the agent waits for slow work.
//!
//! 1. The attribute, if there is one, is newer than the file's content (`reader_gets_the_last_heartbeat`).
//! 2. The content has the host's lasting facts (`only_a_lasting_fact_replaces_the_file`).

mod repeater;

use std::fs::File;

use files::disk::{Disk, is_on_fuse};
use files::layout::Layout;
use files::{At, Result, sealed};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use crate::message::{HOST, HostStatus};

pub use repeater::Repeater;

const ATTRIBUTE: &str = "user.host.status";
/// A larger status goes into the file.
const ATTRIBUTE_MAX: usize = 16 << 10;

/// The last status of a host. `None` if it has never had an agent.
///
/// # Errors
/// The status cannot be read, is damaged, or is from a later release.
pub fn read(layout: &Layout, host: &str) -> Result<Option<HostStatus>> {
    let (path, mut value) = (layout.status().join(host), vec![0; ATTRIBUTE_MAX]);
    match rustix::fs::lgetxattr(&path, ATTRIBUTE, &mut value[..]) {
        Ok(length) => sealed::open_json(HOST, &value[..length], &path).map(Some),
        Err(Errno::NOENT) => Ok(None),
        Err(Errno::NODATA | Errno::NOTSUP | Errno::RANGE) => sealed::read_json(HOST, &path),
        Err(error) => Err(error).at("read", &path),
    }
}

/// A status without the figures that change all the time.
fn lasting_facts(status: &HostStatus) -> HostStatus {
    let HostStatus { beat, load_avg, mem_available_bytes, swap_used_bytes, metrics, details, .. } =
        HostStatus::default();
    HostStatus { beat, load_avg, mem_available_bytes, swap_used_bytes, metrics, details, ..status.clone() }
}

/// Writes the heartbeats of one agent.
#[derive(Debug, Default)]
pub struct Writer {
    /// The lasting facts in the file, if further heartbeats may go into its attribute.
    published: Option<HostStatus>,
}

impl Writer {
    /// Publishes a status.
    ///
    /// # Errors
    /// The filesystem fails, or has fenced this process.
    pub fn write(&mut self, disk: &Disk, layout: &Layout, status: &HostStatus) -> Result<()> {
        // A watch on another filesystem reports no change of an attribute.
        let dir = layout.status();
        let is_watched = || is_on_fuse(&File::open(&dir).at("open", &dir)?).at("examine", &dir);
        self.write_if(disk, layout, status, is_watched)
    }

    fn write_if(
        &mut self,
        disk: &Disk,
        layout: &Layout,
        status: &HostStatus,
        is_watched: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        let (bytes, facts) = (sealed::seal_json(HOST, status)?, lasting_facts(status));
        if self.published.as_ref() == Some(&facts) && bytes.len() <= ATTRIBUTE_MAX {
            let path = layout.status().join(&status.host);
            match rustix::fs::lsetxattr(&path, ATTRIBUTE, &bytes, XattrFlags::empty()) {
                // The administrator has removed the host, or the attribute does not fit.
                Err(Errno::NOENT | Errno::NOSPC | Errno::TOOBIG | Errno::RANGE | Errno::NOTSUP) => {}
                written => return written.at("write the heartbeat of", &path),
            }
        }
        self.published = None;
        disk.publish_unsynced(&layout.status(), &status.host, &bytes, 0o644)?;
        self.published = is_watched()?.then_some(facts);
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    struct Host {
        _dir: tempfile::TempDir,
        layout: Layout,
        writer: Writer,
    }

    impl Host {
        fn new() -> Host {
            let dir = tempfile::tempdir().unwrap();
            let layout = Layout::new(dir.path());
            std::fs::create_dir(layout.status()).unwrap();
            Host { _dir: dir, layout, writer: Writer::default() }
        }

        /// Writes a heartbeat. Returns the numbers of the heartbeats that a reader gets, and that the file has.
        fn beat(&mut self, beat: u64, slots: u32) -> [u64; 2] {
            let status =
                HostStatus { host: "n".into(), beat, slots, load_avg: beat as f64, ..HostStatus::default() };
            self.writer.write_if(&Disk::default(), &self.layout, &status, || Ok(true)).unwrap();
            let content = sealed::read_json::<HostStatus>(HOST, &self.layout.status().join("n"));
            [read(&self.layout, "n"), content].map(|status| status.unwrap().unwrap().beat)
        }
    }

    #[test]
    fn reader_gets_the_last_heartbeat() {
        let mut host = Host::new();
        assert_eq!(read(&host.layout, "n").unwrap(), None);
        assert_eq!([1, 2].map(|beat| host.beat(beat, 4)[0]), [1, 2]);
        std::fs::remove_file(host.layout.status().join("n")).unwrap();
        assert_eq!([3, 4].map(|beat| host.beat(beat, 4)[0]), [3, 4]);
        host.writer = Writer::default();
        assert_eq!(host.beat(5, 4), [5, 5]);
    }

    #[test]
    fn only_a_lasting_fact_replaces_the_file() {
        let mut host = Host::new();
        let beats = [(1, 4), (2, 4), (3, 8), (4, 8)].map(|(beat, slots)| host.beat(beat, slots));
        assert_eq!(beats, [[1, 1], [2, 1], [3, 3], [4, 3]]);
    }
}
