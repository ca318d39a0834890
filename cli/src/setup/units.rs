//! The steps that start systemd's units, and that point them at another mount point.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::step::{self, Step, shell_line};

use crate::dirs::DEFAULT_MOUNT;

pub const NAMESPACE: &str = "brickyard-namespace.service";

/// A unit whose command names the control directory.
pub struct Daemon {
    pub unit: &'static str,
    text: &'static str,
}

macro_rules! daemon {
    ($unit:literal) => {
        Daemon { unit: $unit, text: include_str!(concat!("../../../dist/systemd/", $unit)) }
    };
}

pub const MASTER: Daemon = daemon!("brickyard-master.service");
pub const NODE: Daemon = daemon!("brickyard-node.service");
pub const AGENT: Daemon = daemon!("brickyard-agent.service");
pub const DASHBOARD: Daemon = daemon!("brickyard-dashboard.service");

/// The unit of the brick in `/srv/brickyard/NAME`.
pub fn brick(name: &str) -> String {
    format!("brickyard-brick@{name}.service")
}

pub fn is_active(unit: &str) -> bool {
    step::output(["systemctl", "is-active", "--quiet", unit]).is_ok()
}

pub fn is_enabled(unit: &str) -> bool {
    step::output(["systemctl", "is-enabled", "--quiet", unit]).is_ok()
}

pub fn is_in_use(unit: &str) -> bool {
    is_enabled(unit) || is_active(unit)
}

/// Enables a unit, and waits until it is ready.
pub fn enable(unit: &str) -> Step {
    enable_with(unit, &[])
}

pub fn enable_with(unit: &str, options: &[&str]) -> Step {
    let name = unit.to_owned();
    Step::command([&["systemctl", "enable", "--now"], options, &[unit]].concat())
        .unless(move || Ok(is_enabled(&name) && is_active(&name)))
}

/// Stops a unit, and keeps it from starting at boot.
pub fn disable(unit: &str) -> Step {
    let name = unit.to_owned();
    Step::command(["systemctl", "disable", "--now", unit]).unless(move || Ok(!is_in_use(&name)))
}

pub fn start_in_background(unit: &str) -> Step {
    Step::command(["systemctl", "start", "--no-block", unit])
}

pub fn stop(unit: &str) -> Step {
    Step::command(["systemctl", "stop", unit])
}

impl Daemon {
    /// Enables it, and waits until it is ready. A start that has begun without the mount would fail, so that is ended first.
    pub fn enable(&self) -> [Step; 2] {
        let unit = self.unit;
        [stop(unit).unless(move || Ok(is_active(unit) || !is_enabled(unit))), enable(unit)]
    }

    /// Writes a drop-in with the unit's command for another mount point.
    pub fn use_mount(&self, mount: &str) -> Result<Step> {
        let dir = PathBuf::from(format!("/etc/systemd/system/{}.d", self.unit));
        let file = dir.join("setup.conf");
        let text = self.drop_in(&std::env::current_exe().context("cannot find this program")?, mount)?;
        let print = shell_line(["printf", r"%s\n"].into_iter().chain(text.lines()));
        let shown = format!("mkdir -p {} && {print} >{}", dir.display(), file.display());
        // The administrator may have edited it.
        let existing = file.clone();
        let write = move || {
            std::fs::create_dir_all(&dir)?;
            Ok(files::access::replace(&file, text.as_bytes(), 0o644)?)
        };
        Ok(Step::call(shown, write).unless(move || Ok(existing.exists())))
    }

    fn drop_in(&self, program: &Path, mount: &str) -> Result<String> {
        let command = self.text.lines().find_map(|line| line.strip_prefix("ExecStart=")?.split_once(' '));
        let (_, args) = command.with_context(|| format!("{} has no command", self.unit))?;
        let args = args.replace(DEFAULT_MOUNT, mount);
        Ok(format!("[Service]\nExecStart=\nExecStart={} {args}\n", program.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_daemon_follows_the_mount_point() -> Result<()> {
        for daemon in [MASTER, NODE, AGENT, DASHBOARD] {
            let text = daemon.drop_in(Path::new("/usr/bin/brickyard"), "/data")?;
            assert!(text.starts_with("[Service]\nExecStart=\nExecStart=/usr/bin/brickyard "), "{text}");
            assert!(text.contains(" --root /data/.cluster") && !text.contains(DEFAULT_MOUNT), "{text}");
        }
        Ok(())
    }
}
