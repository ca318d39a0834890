//! The files of one mount that a process has mapped, as `/proc` shows them. FUSE does not report `mmap`.

use wire::id::Ino;

use crate::mount::process;

/// A file that a process has mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mapping {
    pub(super) ino: Ino,
    /// The mapping is shared and writable.
    pub(super) takes_stores: bool,
}

/// `device` is the mount's `major:minor`. `None` if the mount cannot see the thread.
pub(super) fn mappings(thread: u32, device: &str) -> Option<Vec<Mapping>> {
    // Reading `maps` waits for an `execve`, which waits for the `FLUSH` of each descriptor that it closes.
    if !process::has_code(thread)? {
        return Some(Vec::new());
    }
    Some(process::read(thread, "maps")?.lines().filter_map(|line| parse_mapping(line, device)).collect())
}

fn parse_mapping(line: &str, device: &str) -> Option<Mapping> {
    let mut fields = line.split_ascii_whitespace();
    let takes_stores = matches!(fields.nth(1)?.as_bytes(), [_, b'w', _, b's']);
    let (major, minor) = fields.nth(1)?.split_once(':')?;
    let ino = Ino(fields.next()?.parse().ok().filter(|number| *number != 0)?);
    let number = |hex| u32::from_str_radix(hex, 16).ok();
    (format!("{}:{}", number(major)?, number(minor)?) == device).then_some(Mapping { ino, takes_stores })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shared_writable_mapping_takes_stores() {
        let parsed =
            |rights: &str, file: &str| parse_mapping(&format!("1000-2000 {rights} 00000000 {file}"), "0:47");
        for (rights, takes_stores) in [("rw-s", true), ("r--s", false), ("rw-p", false)] {
            assert_eq!(parsed(rights, "00:2f 9   /mnt/a b"), Some(Mapping { ino: Ino(9), takes_stores }));
        }
        assert_eq!(parsed("rw-s", "00:47 9   /mnt/other"), None);
    }
}
