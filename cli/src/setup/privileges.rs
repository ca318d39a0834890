//! The mount options `suid` and `dev`, which are off unless the administrator gives them.
//!
//! `mount(8)` takes both for the default, and so does not pass them to its helper. The helper therefore reads them where
//! `mount` has read them (`tests`: `set_id_programs_and_devices_work_only_on_request`).

use std::path::Path;

use anyhow::Result;

use super::fstab;

const NAMES: [&str; 2] = ["suid", "dev"];

/// Whether a list has the option, and does not take it back.
fn grants(options: &str, name: &str) -> bool {
    options.split(',').rfind(|option| option.trim_start_matches("no") == name) == Some(name)
}

/// Both options for a new line in `/etc/fstab`. Each is off, unless the old line's `options` grant it.
pub(super) fn kept(options: &str) -> [String; 2] {
    NAMES.map(|name| if grants(options, name) { name.to_owned() } else { format!("no{name}") })
}

/// The options that `mount(8)` has dropped. `command_line` is its own, with a zero byte after each argument.
///
/// # Errors
/// `/etc/fstab` cannot be read.
pub fn dropped_by_mount(command_line: &str, mountpoint: &Path) -> Result<Vec<&'static str>> {
    let lines = fstab::all()?;
    let is_for_it = |line: &&fstab::Line| line.kind.ends_with("brickyard") && line.target == mountpoint;
    let mut lists = Vec::from_iter(lines.iter().find(is_for_it).map(|line| line.options.as_str()));
    lists.extend(option_lists(command_line));
    Ok(NAMES.into_iter().filter(|name| grants(&lists.join(","), name)).collect())
}

fn option_lists(command_line: &str) -> Vec<&str> {
    let mut lists = Vec::new();
    let mut words = command_line.split('\0');
    while let Some(word) = words.next() {
        lists.extend(match word {
            "-o" | "--options" => words.next(),
            _ => word.strip_prefix("--options=").or(word.strip_prefix("-o")),
        });
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_administrators_last_word_stays() {
        assert_eq!(kept("_netdev,noatime"), ["nosuid", "nodev"]);
        assert_eq!(kept("nosuid,nodev,x-brickyard,suid"), ["suid", "nodev"]);
        assert_eq!(kept("suid,dev,nosuid"), ["nosuid", "dev"]);
    }

    #[test]
    fn only_options_count_in_a_command_line() {
        let line = "mount\0-t\0brickyard\0a:/\0dev\0-o\0ro,suid\0-osync\0--options=rw\0";
        assert_eq!(option_lists(line), ["ro,suid", "sync", "rw"]);
    }
}
