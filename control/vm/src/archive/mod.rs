//! The tar archives that carry a directory into a guest and back. All of this runs with the user's rights.
//!
//! 1. A guest's archive changes nothing outside the directory (`nothing_escapes`).
//! 2. A file is replaced whole or not at all (`a_file_that_arrives_in_part_keeps_its_old_content`).
//! 3. Each entry that does not come back is named (`only_changes_come_back_and_the_rest_is_named`).

mod extract;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use files::{At, Result, disk};
use tar::{Archive, Builder, Header};

pub(crate) use extract::{Omissions, extract, replace_file};

const SPECIAL: &str = "it is a device, a socket or a named pipe";

/// A checksum of the type, mode and content of each entry.
pub(crate) type Digests = HashMap<PathBuf, blake3::Hash>;

pub(crate) struct Packer<W: Write>(Builder<BufWriter<W>>);

impl<W: Write> Packer<W> {
    pub fn new(to: W) -> Packer<W> {
        Packer(Builder::new(BufWriter::new(to)))
    }

    /// Adds a file of exactly `size` bytes, even if its source grows or shrinks meanwhile.
    pub fn add(&mut self, name: &Path, mut header: Header, size: u64, content: impl Read) -> io::Result<()> {
        header.set_size(size);
        self.0.append_data(&mut header, name, content.chain(io::repeat(0)).take(size))
    }

    /// Adds the directories, regular files and symbolic links below `top`. Returns a line for each other entry.
    pub fn add_tree(&mut self, top: &Path) -> Result<Vec<String>> {
        let (mut open, mut skipped) = (vec![top.to_owned()], Vec::new());
        while let Some(dir) = open.pop() {
            for path in disk::optional(disk::paths(&dir))?.unwrap_or_default() {
                let name = path.strip_prefix(top).unwrap_or(&path);
                // Other jobs may be working in the same directory.
                match disk::optional(self.add_entry(&path, name).at("copy", &path))? {
                    Some(kind) if kind.is_dir() => open.push(path),
                    Some(kind) if !kind.is_file() && !kind.is_symlink() => {
                        skipped.push(format!("{name:?}: {SPECIAL}"))
                    }
                    _ => {}
                }
            }
        }
        Ok(skipped)
    }

    fn add_entry(&mut self, path: &Path, name: &Path) -> io::Result<std::fs::FileType> {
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
        Ok(found.file_type())
    }

    pub fn finish(self) -> io::Result<()> {
        self.0.into_inner()?.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
    }
}

fn from_start(mut file: &File) -> io::Result<BufReader<&File>> {
    file.rewind().map(|()| BufReader::new(file))
}

fn name_of(path: &Path) -> PathBuf {
    path.components().filter(|part| !matches!(part, Component::CurDir | Component::RootDir)).collect()
}

pub(crate) fn digests(archive: &File) -> io::Result<Digests> {
    let mut digests = Digests::new();
    for entry in Archive::new(from_start(archive)?).entries()? {
        let (mut entry, mut hasher) = (entry?, blake3::Hasher::new());
        let (kind, mode) = (entry.header().entry_type(), entry.header().mode()? & 0o777);
        hasher.update(&[kind.as_byte()]).update(&mode.to_le_bytes());
        hasher.update(entry.link_name()?.unwrap_or_default().as_os_str().as_bytes());
        io::copy(&mut entry, &mut hasher)?;
        digests.insert(name_of(&entry.path()?), hasher.finalize());
    }
    Ok(digests)
}

/// Extracts the entries that differ from `before`. It deletes nothing that the archive lacks.
pub(crate) fn extract_changes(archive: &File, before: &Digests, dir: &Path) -> io::Result<Omissions> {
    let after = digests(archive)?;
    let mut omissions = extract(from_start(archive)?, dir, |name| before.get(name) != after.get(name))?;
    let is_deleted = |name: &Path| before.contains_key(name) && !after.contains_key(name);
    let mut deleted: Vec<_> = before
        .keys()
        .filter(|name| is_deleted(name) && !name.parent().is_some_and(is_deleted))
        .map(|name| format!("{name:?}: it was deleted in the guest, and is kept here"))
        .collect();
    deleted.sort();
    omissions.skipped.extend(deleted);
    Ok(omissions)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tar::EntryType;

    use super::*;

    fn write(dir: &Path, name: &str, text: &str) {
        std::fs::write(dir.join(name), text).unwrap();
    }

    fn pack(dir: &Path) -> File {
        let file = tempfile::tempfile().unwrap();
        let mut packer = Packer::new(&file);
        packer.add_tree(dir).unwrap();
        packer.finish().unwrap();
        file
    }

    /// Each entry has a name, a type, and its content or the target of its link. The names are not checked.
    fn archive_of(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for (name, kind, text) in entries {
            let (mut header, content) = (Header::new_old(), if kind.is_file() { *text } else { "" });
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_link_name_literal(if kind.is_file() { "" } else { *text }).unwrap();
            header.set_entry_type(*kind);
            header.set_mode(0o755);
            header.set_mtime(0);
            header.set_size(content.len() as u64);
            header.set_cksum();
            builder.append(&header, content.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn only_changes_come_back_and_the_rest_is_named() {
        let [host, guest] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (host, guest) = (host.path(), guest.path());
        for dir in [host, guest] {
            ["kept", "changed"].into_iter().for_each(|name| write(dir, name, "old"));
        }
        write(host, "deleted", "old");
        let before = digests(&pack(host)).unwrap();
        write(host, "kept", "by another job");
        std::fs::create_dir(guest.join("sub")).unwrap();
        ["changed", "sub/new"].into_iter().for_each(|name| write(guest, name, "new"));
        for number in 0..30 {
            write(guest, &format!("{number}"), "a file");
            std::fs::create_dir(host.join(format!("{number}"))).unwrap();
        }
        rustix::fs::mkfifoat(rustix::fs::CWD, guest.join("pipe"), rustix::fs::Mode::RWXU).unwrap();
        let packed = tempfile::NamedTempFile::new().unwrap();
        let mut tar = std::process::Command::new("tar");
        assert!(tar.arg("-cf").arg(packed.path()).arg("-C").arg(guest).arg(".").status().unwrap().success());

        let Omissions { failed, skipped } = extract_changes(packed.as_file(), &before, host).unwrap();
        let read = |name| std::fs::read_to_string(host.join(name)).unwrap();
        assert_eq!(
            ["kept", "changed", "sub/new", "deleted"].map(read),
            ["by another job", "new", "new", "old"]
        );
        assert_eq!((failed.len(), disk::paths(host).unwrap().len()), (30, 34), "{failed:?}");
        assert!(skipped.len() == 2 && skipped[0].contains("pipe") && skipped[1].contains("deleted"));
    }

    #[test]
    fn a_file_that_arrives_in_part_keeps_its_old_content() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "results", "old");
        let whole = archive_of(&[("results", EntryType::Regular, &"new".repeat(1000))]);
        let outcome = extract(&whole[..2000], dir.path(), |_| true);
        assert!(!outcome.is_ok_and(|omissions| omissions.failed.is_empty()));
        assert_eq!(std::fs::read_to_string(dir.path().join("results")).unwrap(), "old");
        assert_eq!(disk::paths(dir.path()).unwrap().len(), 1);
    }

    #[test]
    fn nothing_escapes() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("inside");
        std::fs::create_dir(&dir).unwrap();
        write(top.path(), "secret", "old");
        let archive = archive_of(&[
            ("up", EntryType::Symlink, ".."),
            ("linked", EntryType::Link, "../secret"),
            ("linked", EntryType::Link, "up/secret"),
            ("up/secret", EntryType::Regular, "new"),
            ("../secret", EntryType::Regular, "new"),
            ("..", EntryType::Directory, ""),
            ("last", EntryType::Symlink, "../secret"),
            ("last", EntryType::Regular, "new"),
            ("twin", EntryType::Link, "last"),
        ]);
        let failed = extract(&archive[..], &dir, |_| true).unwrap().failed;
        assert!(failed.len() == 5 && failed.iter().all(|line| line.contains("outside")), "{failed:?}");
        assert_eq!(disk::names(&dir).unwrap(), ["last", "twin", "up"]);
        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!(["../secret", "last", "twin"].map(read), ["old", "new", "new"]);
    }
}
