//! The inodes of one mount that processes use, as `/proc` shows them. `device` is the mount's `major:minor`.
//!
//! Only [`held_by_all`] can send a request to a filesystem.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, statx};
use wire::id::Ino;
use wire::meta::MAX_NAME_BYTES;

use super::{process, table};

/// A file that a process has mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mapping {
    pub(super) ino: Ino,
    /// The mapping is shared and writable.
    pub(super) takes_stores: bool,
}

/// An inode that a descriptor, a working directory or a bind mount holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Holding {
    pub(super) ino: Ino,
    pub(super) is_dir: bool,
    is_file: bool,
    /// It is a directory that the kernel takes for removed, or has in the private directory.
    pub(super) lacks_path: bool,
}

/// `None` if the mount cannot see the thread.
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

/// The inodes that a thread has open or mapped. `None` if the mount cannot see the thread.
pub(super) fn open_or_mapped(thread: u32, device: &str) -> Option<HashSet<Ino>> {
    let mapped = mappings(thread, device)?.into_iter().map(|mapping| mapping.ino);
    let links = descriptors(Path::new(&format!("/proc/{thread}")));
    Some(links.filter_map(|link| holding(&link, device)).map(|held| held.ino).chain(mapped).collect())
}

/// The inodes that any process holds without an open regular file.
pub(super) fn held_by_all(device: &str) -> HashSet<Holding> {
    let mut held = HashSet::new();
    let mut mount_namespaces = HashSet::new();
    let is_process =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes()[0].is_ascii_digit());
    for process in entries(Path::new("/proc")).filter(is_process) {
        // A thread can have a working directory of its own.
        let working_dirs = entries(&process.join("task")).map(|thread| thread.join("cwd"));
        held.extend(working_dirs.chain([process.join("root")]).filter_map(|link| holding(&link, device)));
        for link in descriptors(&process) {
            held.extend(holding(&link, device).filter(|held| !held.is_file || is_path_only(&link)));
        }
        // A process sees only the mounts below its root. The link's text is `/` for several roots, such as the kernel's own.
        let root = identify(&process.join("root"))
            .map(|root| (root.stx_dev_major, root.stx_dev_minor, root.stx_ino));
        let view = (std::fs::read_link(process.join("ns/mnt")).ok(), root);
        if mount_namespaces.insert(view) {
            let bound = table::read_at(&process).into_iter().filter(|mount| mount.device == device);
            let in_root = |path: &Path| process.join("root").join(path.strip_prefix("/").unwrap_or(path));
            held.extend(
                bound
                    .filter(|mount| !mount.is_whole)
                    .filter_map(|mount| holding(&in_root(&mount.path), device)),
            );
        }
    }
    held
}

/// A process can end at any time, and its directories are empty then.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn descriptors(process: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(&process.join("fd"))
}

/// The mode of a descriptor's link shows whether it is open for reading and writing. `O_PATH` gives neither.
fn is_path_only(link: &Path) -> bool {
    rustix::fs::lstat(link).is_ok_and(|link| link.st_mode & 0o777 == 0)
}

fn identify(path: &Path) -> Option<Statx> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    statx(CWD, path, flags, StatxFlags::INO | StatxFlags::TYPE).ok()
}

fn holding(path: &Path, device: &str) -> Option<Holding> {
    let found = identify(path)
        .filter(|found| format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) == device)?;
    let kind = FileType::from_raw_mode(found.stx_mode.into());
    Some(Holding {
        ino: Ino(found.stx_ino),
        is_dir: kind.is_dir(),
        is_file: kind.is_file(),
        lacks_path: kind.is_dir() && std::fs::read_link(path).is_ok_and(|target| names_nothing(&target)),
    })
}

/// Only the private directory has a name above the limit.
fn names_nothing(target: &Path) -> bool {
    target.as_os_str().as_encoded_bytes().ends_with(b" (deleted)")
        || target.iter().any(|name| name.len() > MAX_NAME_BYTES)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{Mode, OFlags};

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

    /// The kernel's threads can be in the same mount namespace, with a root that shows no mount.
    #[test]
    fn bind_mount_holds_its_source() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("skipped: only root can mount");
        }
        let [source, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let meta = source.path().metadata().unwrap();
        let device = format!("{}:{}", rustix::fs::major(meta.dev()), rustix::fs::minor(meta.dev()));
        rustix::mount::mount_bind(source.path(), target.path()).unwrap();
        let held = held_by_all(&device);
        rustix::mount::unmount(target.path(), rustix::mount::UnmountFlags::DETACH).unwrap();
        assert!(held.iter().any(|held| held.ino == Ino(meta.ino())));
    }

    #[test]
    fn open_regular_file_is_used_but_not_held() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str, flags| {
            let path = dir.path().join(name);
            std::fs::write(&path, "").unwrap();
            (Ino(path.metadata().unwrap().ino()), rustix::fs::open(&path, flags, Mode::empty()).unwrap())
        };
        let (plain, _plain) = open("plain", OFlags::RDONLY);
        let (by_path, _by_path) = open("by-path", OFlags::PATH);
        let number = dir.path().metadata().unwrap().dev();
        let device = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));

        assert!(open_or_mapped(std::process::id(), &device).unwrap().contains(&plain));
        let held: Vec<Ino> = held_by_all(&device).iter().map(|held| held.ino).collect();
        assert!(held.contains(&by_path) && !held.contains(&plain));
        assert_eq!(open_or_mapped(0, &device), None);
    }
}
