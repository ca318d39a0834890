//! Whether someone is using this host, if it is a workstation.

use std::path::Path;
use std::time::{Duration, Instant};

use files::Stop;
use ha::hook;
use plan::config::hosts::HostConfig;
use plan::config::settings::Settings;

/// The time limit of `in_use_command`. The agent's heartbeat waits for it.
const COMMAND_LIMIT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Workstation {
    /// `None` for any other host.
    config: Option<HostConfig>,
    /// When `in_use_command` last succeeded.
    used: Option<Instant>,
}

impl Workstation {
    pub fn configure(&mut self, settings: &Settings, host: &str) {
        self.config = settings.host(host).filter(|host| host.workstation).cloned();
    }

    pub fn is_in_use(&mut self, stop: &Stop) -> bool {
        let Some(config) = &self.config else { return false };
        let Some(command) = &config.in_use_command else {
            return terminal_idle_time(Path::new("/dev")).is_some_and(|idle| idle < config.idle_after);
        };
        let is_used_now = hook::run(command, &[], COMMAND_LIMIT, stop).is_ok();
        if is_used_now {
            self.used = Some(Instant::now());
        }
        is_used_now || self.used.is_some_and(|used| used.elapsed() < config.idle_after)
    }
}

/// The time since the last input on a console or pseudo-terminal. The kernel keeps that as the device's access time.
fn terminal_idle_time(dev: &Path) -> Option<Duration> {
    let numbered = |dir: &Path, prefix: &'static str| {
        std::fs::read_dir(dir).into_iter().flatten().flatten().filter(move |entry| {
            entry
                .file_name()
                .to_str()
                .and_then(|name| name.strip_prefix(prefix)?.parse::<u32>().ok())
                .is_some()
        })
    };
    let terminals = numbered(dev, "tty").chain(numbered(&dev.join("pts"), ""));
    let last_input = terminals.filter_map(|terminal| terminal.metadata().ok()?.accessed().ok()).max()?;
    Some(last_input.elapsed().unwrap_or_default())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{File, FileTimes};
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_terminal_with_the_latest_input_counts() {
        let dev = tempfile::tempdir().unwrap();
        std::fs::create_dir(dev.path().join("pts")).unwrap();
        assert_eq!(terminal_idle_time(dev.path()), None);
        for (name, hours) in [("tty1", 5), ("pts/3", 2), ("pts/ptmx", 0), ("ttyS0", 0)] {
            let accessed = SystemTime::now() - Duration::from_secs(hours * 3600);
            File::create(dev.path().join(name))
                .unwrap()
                .set_times(FileTimes::new().set_accessed(accessed))
                .unwrap();
        }
        assert_eq!(terminal_idle_time(dev.path()).unwrap().as_secs() / 3600, 2);
    }
}
