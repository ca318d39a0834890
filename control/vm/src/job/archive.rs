//! The tar archives that carry a job's directory into its VM and back. All of this runs with the user's rights.

use std::collections::HashMap;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, BufReader, BufWriter, Read, Seek};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use files::{At, Result, disk};
use tar::{Archive, Builder, EntryType, Header};

/// The failures that are reported.
const FAILURES_MAX: usize = 20;

/// A checksum of the type, mode and content of each entry.
pub(super) type Digests = HashMap<PathBuf, blake3::Hash>;

pub(super) struct Packer<'a>(Builder<BufWriter<&'a File>>);

impl<'a> Packer<'a> {
    pub fn new(to: &'a File) -> Packer<'a> {
        Packer(Builder::new(BufWriter::new(to)))
    }

    /// Adds a file of exactly `size` bytes, even if its source grows or shrinks meanwhile.
    pub fn add(&mut self, name: &Path, mut header: Header, size: u64, content: impl Read) -> io::Result<()> {
        header.set_size(size);
        self.0.append_data(&mut header, name, content.chain(io::repeat(0)).take(size))
    }

    /// Adds the directories, regular files and symbolic links below `top`.
    pub fn add_tree(&mut self, top: &Path) -> Result<()> {
        let mut open = vec![top.to_owned()];
        while let Some(dir) = open.pop() {
            for path in disk::optional(disk::paths(&dir))?.unwrap_or_default() {
                // Other jobs may be working in the same directory.
                let is_dir = disk::optional(
                    self.add_entry(&path, path.strip_prefix(top).unwrap_or(&path)).at("read", &path),
                )?;
                open.extend(is_dir.filter(|is_dir| *is_dir).map(|_| path));
            }
        }
        Ok(())
    }

    /// Returns whether it is a directory.
    fn add_entry(&mut self, path: &Path, name: &Path) -> io::Result<bool> {
        let (found, mut header) = (path.symlink_metadata()?, Header::new_gnu());
        header.set_metadata(&found);
        header.set_uid(0);
        header.set_gid(0);
        if found.is_file() {
            self.add(name, header, found.len(), File::open(path)?)?;
        } else if found.is_symlink() {
            self.0.append_link(&mut header, name, path.read_link()?)?;
        } else if found.is_dir() {
            self.add(name, header, 0, io::empty())?;
        }
        Ok(found.is_dir())
    }

    pub fn finish(self) -> io::Result<()> {
        self.0.into_inner()?.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
    }
}

fn from_start(mut file: &File) -> io::Result<Archive<BufReader<&File>>> {
    file.rewind().map(|()| Archive::new(BufReader::new(file)))
}

fn name_of(path: &Path) -> PathBuf {
    path.components().filter(|part| !matches!(part, Component::CurDir | Component::RootDir)).collect()
}

pub(super) fn digests(archive: &File) -> io::Result<Digests> {
    let mut digests = Digests::new();
    for entry in from_start(archive)?.entries()? {
        let (mut entry, mut hasher) = (entry?, blake3::Hasher::new());
        let (kind, mode) = (entry.header().entry_type(), entry.header().mode()? & 0o777);
        hasher.update(&[kind.as_byte()]).update(&mode.to_le_bytes());
        hasher.update(entry.link_name()?.unwrap_or_default().as_os_str().as_bytes());
        io::copy(&mut entry, &mut hasher)?;
        digests.insert(name_of(&entry.path()?), hasher.finalize());
    }
    Ok(digests)
}

/// Extracts the entries that differ from `before`, and returns why some could not be extracted.
///
/// The guest is not trusted, so nothing is changed outside `dir`.
pub(super) fn extract_changes(archive: &File, before: &Digests, dir: &Path) -> io::Result<Vec<String>> {
    let (after, dir) = (digests(archive)?, dir.canonicalize()?);
    let (mut failures, mut directories) = (Vec::new(), Vec::new());
    let mut note = |name: &Path, result: io::Result<()>| {
        let Err(error) = result else { return };
        // The archive's own message names only the file.
        let cause =
            std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source()).last();
        let cause = cause.map(ToString::to_string).unwrap_or_default();
        failures.extend((failures.len() < FAILURES_MAX).then(|| format!("{name:?}: {cause}")));
    };
    for entry in from_start(archive)?.entries()? {
        let mut entry = entry?;
        let (name, kind) = (name_of(&entry.path()?), entry.header().entry_type());
        let is_wanted =
            matches!(kind, EntryType::Regular | EntryType::Symlink | EntryType::Link | EntryType::Directory);
        let (path, is_dir) = (dir.join(&name), kind == EntryType::Directory);
        let found = path.symlink_metadata().ok();
        if !is_wanted
            || before.get(&name) == after.get(&name)
            || (is_dir && found.as_ref().is_some_and(Metadata::is_dir))
        {
            continue;
        }
        let mut extract = || {
            if !path
                .parent()
                .map_or(Ok(false), |parent| parent.canonicalize().map(|parent| parent.starts_with(&dir)))?
            {
                return Err(io::Error::other("it is outside the job's directory"));
            }
            found.as_ref().map_or(Ok(()), |_| std::fs::remove_file(&path))?;
            if !is_dir {
                return entry.unpack_in(&dir).map(drop);
            }
            // It gets its mode when it has been filled.
            std::fs::create_dir(&path)?;
            directories.push((name.clone(), entry.header().mode()? & 0o777));
            Ok(())
        };
        note(&name, extract());
    }
    for (name, mode) in directories.into_iter().rev() {
        note(&name, std::fs::set_permissions(dir.join(&name), Permissions::from_mode(mode)));
    }
    Ok(failures)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn pack(dir: &Path) -> File {
        let file = tempfile::tempfile().unwrap();
        let mut packer = Packer::new(&file);
        packer.add_tree(dir).unwrap();
        packer.finish().unwrap();
        file
    }

    #[test]
    fn only_what_the_guest_has_changed_comes_back_and_nothing_escapes() {
        let [host, guest, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let write = |dir: &Path, name: &str, text: &str| std::fs::write(dir.join(name), text).unwrap();
        for dir in [host.path(), guest.path()] {
            ["kept", "changed"].into_iter().for_each(|name| write(dir, name, "old"));
        }
        let before = digests(&pack(host.path())).unwrap();
        write(host.path(), "kept", "by another job");
        std::fs::create_dir(guest.path().join("sub")).unwrap();
        ["changed", "sub/new"].into_iter().for_each(|name| write(guest.path(), name, "new"));
        extract_changes(&pack(guest.path()), &before, host.path()).unwrap();
        let read = |name| std::fs::read_to_string(host.path().join(name)).unwrap();
        assert_eq!(["kept", "changed", "sub/new"].map(read), ["by another job", "new", "new"]);

        std::fs::remove_dir_all(host.path().join("sub")).unwrap();
        std::os::unix::fs::symlink(outside.path(), host.path().join("sub")).unwrap();
        let file = tempfile::tempfile().unwrap();
        let (mut packer, mut header) = (Packer::new(&file), Header::new_gnu());
        header.set_mode(0o644);
        for name in ["sub/new", "last"] {
            packer.add(Path::new(name), header.clone(), 1, &b"x"[..]).unwrap();
        }
        packer.finish().unwrap();
        let failures = extract_changes(&file, &before, host.path()).unwrap();
        assert_eq!(failures, ["\"sub/new\": it is outside the job's directory"]);
        assert_eq!((std::fs::read_dir(outside.path()).unwrap().count(), read("last")), (0, "x".into()));
    }
}
