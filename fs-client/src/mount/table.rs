//! The kernel's mount table. Its paths are bytes, and need not be UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The type of a Brickyard mount.
pub(super) const FS_TYPE: &str = "fuse.brickyard";

/// One mount.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) path: PathBuf,
    /// `major:minor`.
    pub(super) device: String,
    pub(super) fs_type: String,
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

fn parse(line: &[u8]) -> Option<Listed> {
    let text = |field| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|byte| *byte == b' ');
    let device = text(fields.nth(2)?);
    let path = unescape(fields.nth(1)?);
    let fs_type = text(fields.skip_while(|field| *field != b"-").nth(1)?);
    Some(Listed { path, device, fs_type })
}

/// All mounts, the oldest first. None where `/proc` is missing.
pub(super) fn read() -> Vec<Listed> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    table.split(|byte| *byte == b'\n').filter_map(parse).collect()
}

/// The topmost mount at a path.
pub(super) fn mounted_at(path: &Path) -> Option<Listed> {
    read().into_iter().rfind(|listed| listed.path == path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_escapes_optional_fields_and_any_bytes() {
        let line =
            b"36 35 0:45 / /mnt/a\\040b\xff rw,noatime master:1 shared:2 - fuse.brickyard brickyard rw";
        let path = OsString::from_vec(b"/mnt/a b\xff".to_vec()).into();
        assert_eq!(parse(line), Some(Listed { path, device: "0:45".into(), fs_type: FS_TYPE.into() }));
        assert_eq!(unescape(b"a\\134b\\0"), PathBuf::from("a\\b\\0"));
        assert_eq!(parse(b"nonsense"), None);
    }
}
