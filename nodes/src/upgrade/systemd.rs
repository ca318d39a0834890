//! The calls of `systemctl` that an upgrade makes.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::program;

fn systemctl() -> Command {
    let mut command = Command::new("systemctl");
    // Ctrl-C must not interrupt it between an unmount and the mount.
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    command
}

/// The names and main processes of Brickyard's running units.
pub fn running_units() -> Result<Vec<(String, u32)>> {
    program::run(systemctl().args(["show", "--property=Id,MainPID", "brickyard-*.service"]))
        .map(|text| parse(&text))
}

/// An empty line separates the units. The order of the properties is not fixed.
fn parse(text: &str) -> Vec<(String, u32)> {
    let unit = |block: &str| {
        let value = |key: &str| block.lines().find_map(|line| line.strip_prefix(key));
        Some((value("Id=")?.to_owned(), value("MainPID=")?.parse().ok().filter(|pid| *pid != 0)?))
    };
    text.split("\n\n").filter_map(unit).collect()
}

/// Whether a mount point has a unit file, or a line in `/etc/fstab`, from which systemd can mount it again.
pub fn can_mount(path: &Path) -> Result<bool> {
    let file = program::run(systemctl().args(["show", "--property=FragmentPath", "--value"]).arg(path))?;
    Ok(!file.trim().is_empty())
}

/// Starts, stops or restarts units, and waits for that. A mount point stands for its unit.
pub fn control(verb: &str, units: &[impl AsRef<OsStr>]) -> Result<()> {
    if units.is_empty() { Ok(()) } else { program::run(systemctl().arg(verb).args(units)).map(drop) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_units_are_listed() {
        let text = "MainPID=7\nId=a@1.service\n\nMainPID=0\nId=b.service\n\nId=c.service\nMainPID=9\n";
        assert_eq!(parse(text), [("a@1.service".to_owned(), 7), ("c.service".to_owned(), 9)]);
        assert_eq!(parse(""), []);
    }
}
