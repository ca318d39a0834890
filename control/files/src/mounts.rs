//! The kernel's mount table. Its paths need not be UTF-8, and the `procfs` crate rejects a table that has such a path.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::{At, Result};

/// The file with the table.
pub const TABLE: &str = "/proc/self/mountinfo";

/// One line of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    /// The mount point.
    pub path: PathBuf,
    /// The device number of its files.
    pub device: u64,
    /// The type, such as `ext4` or `fuse.brickyard`.
    pub fs_type: String,
    /// The block device, or a name that the filesystem chooses.
    pub source: PathBuf,
    /// Whether neither the mount nor its filesystem is read-only.
    pub is_writable: bool,
}

impl Mount {
    /// Whether this is a Brickyard mount.
    pub fn is_brickyard(&self) -> bool {
        self.fs_type == "fuse.brickyard" || (self.fs_type == "fuse" && self.source == Path::new("brickyard"))
    }
}

/// The mounts of this process, the oldest first.
pub fn read() -> Result<Vec<Mount>> {
    let path = Path::new(TABLE);
    Ok(std::fs::read(path).at("read", path)?.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

fn parse(line: &[u8]) -> Option<Mount> {
    let fields: Vec<_> = line.split(|byte| *byte == b' ').collect();
    let (mount, filesystem) = fields.split_at(fields.iter().position(|field| *field == b"-")?);
    let ([_, _, device, _, path, options, ..], [_, fs_type, source, fs_options, ..]) = (mount, filesystem)
    else {
        return None;
    };
    let (major, minor) = str::from_utf8(device).ok()?.split_once(':')?;
    Some(Mount {
        path: unescape(path),
        device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
        fs_type: String::from_utf8_lossy(fs_type).into_owned(),
        source: unescape(source),
        is_writable: options.starts_with(b"rw") && fs_options.starts_with(b"rw"),
    })
}

/// Undoes the table's escapes: a backslash and three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let code = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        path.push(code.unwrap_or(*first));
        field = if code.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_escapes_optional_fields_and_any_bytes() {
        let expected = Mount {
            path: OsString::from_vec(b"/mnt/a b\xff".to_vec()).into(),
            device: rustix::fs::makedev(8, 45),
            fs_type: "ext4".into(),
            source: "/dev/sda".into(),
            is_writable: false,
        };
        let line = b"36 35 8:45 / /mnt/a\\040b\xff rw,noatime master:1 shared:2 - ext4 /dev/sda ro,a=b c";
        assert_eq!(parse(line), Some(expected));
        assert_eq!(parse(b"nonsense"), None);
    }

    #[test]
    fn brickyard_mounts_are_told_from_others() {
        for (filesystem, expected) in [
            ("fuse.brickyard h1,h2:/", true),
            ("fuse brickyard", true),
            ("fuse.sshfs brickyard", false),
            ("fuse other", false),
            ("proc proc", false),
        ] {
            let mount = parse(format!("36 35 0:45 / /mnt rw - {filesystem} rw").as_bytes());
            assert_eq!(mount.map(|mount| (mount.is_brickyard(), mount.is_writable)), Some((expected, true)));
        }
    }
}
