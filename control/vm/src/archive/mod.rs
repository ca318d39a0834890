//! The tar archives that carry a directory into a guest and back. All of this runs with the user's rights.
//!
//! 1. A guest's archive changes nothing outside the directory (`nothing_escapes`).
//! 2. A file is replaced whole or not at all (`a_file_that_arrives_in_part_keeps_its_old_content`).
//! 3. Each entry that does not come back is named (`only_changes_come_back_and_the_rest_is_named`).

#[cfg(test)]
mod change_tests;
mod changes;
mod extract;
mod listing;
mod replace;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use files::{At, Result, disk};
use tar::{Builder, EntryType, Header};

pub(crate) use changes::apply_changes;
pub(crate) use extract::{Omissions, Rule, extract};
pub(crate) use listing::{Listing, list};
pub(crate) use replace::{Old, replace_file};

const SPECIAL: &str = "it is a device, a socket or a named pipe";

#[derive(PartialEq, Eq, Hash)]
struct Inode {
    device: u64,
    number: u64,
}

pub(crate) struct Packer<W: Write> {
    builder: Builder<BufWriter<W>>,
    /// The name under which each file with several links was added.
    first_links: HashMap<Inode, PathBuf>,
}

impl<W: Write> Packer<W> {
    pub fn new(to: W) -> Packer<W> {
        Packer { builder: Builder::new(BufWriter::new(to)), first_links: HashMap::new() }
    }

    /// Adds a file of exactly `size` bytes, even if its source grows or shrinks meanwhile.
    pub fn add(&mut self, name: &Path, mut header: Header, size: u64, content: impl Read) -> io::Result<()> {
        header.set_size(size);
        self.builder.append_data(&mut header, name, content.chain(io::repeat(0)).take(size))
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

    /// Adds `top` itself and its tree, so that the archive has the attributes of `top` too.
    pub fn add_top_and_tree(&mut self, top: &Path) -> Result<()> {
        self.add_entry(&top.join("."), Path::new(".")).at("copy", top)?;
        self.add_tree(top).map(drop)
    }

    /// Adds the directories of another archive below `top`, without their entries. BusyBox's tar sets the time of a
    /// directory before it creates those entries. Extracted afterwards, this archive corrects the times.
    pub fn add_directories(&mut self, top: &Path, listing: &Listing) -> io::Result<()> {
        for (name, item) in listing.iter().filter(|(_, item)| item.kind.is_dir()) {
            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::Directory);
            header.set_mode(item.mode);
            header.set_mtime(item.mtime);
            self.add(&top.join(name), header, 0, io::empty())?;
        }
        Ok(())
    }

    fn add_entry(&mut self, path: &Path, name: &Path) -> io::Result<std::fs::FileType> {
        let (found, mut header) = (path.symlink_metadata()?, Header::new_gnu());
        header.set_metadata(&found);
        header.set_uid(0);
        header.set_gid(0);
        // Not every tar reads a time before 1970.
        header.set_mtime(found.mtime().try_into().unwrap_or(0));
        let inode = Inode { device: found.dev(), number: found.ino() };
        if let Some(first) = self.first_links.get(&inode).filter(|_| found.nlink() > 1) {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            self.builder.append_link(&mut header, name, first)?;
        } else if found.is_file() {
            self.add(name, header, found.len(), File::open(path)?)?;
            if found.nlink() > 1 {
                self.first_links.insert(inode, name.to_owned());
            }
        } else if found.is_symlink() {
            self.builder.append_link(&mut header, name, path.read_link()?)?;
        } else if found.is_dir() {
            self.add(name, header, 0, io::empty())?;
        }
        Ok(found.file_type())
    }

    pub fn finish(self) -> io::Result<()> {
        self.builder.into_inner()?.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
    }
}

fn from_start(mut file: &File) -> io::Result<BufReader<&File>> {
    file.rewind().map(|()| BufReader::new(file))
}

fn name_of(path: &Path) -> PathBuf {
    path.components().filter(|part| !matches!(part, Component::CurDir | Component::RootDir)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn copy(archive: &[u8], dir: &Path) -> io::Result<Omissions> {
        let mut omissions = Omissions::default();
        extract(archive, dir, Rule::Copy { allowed: !0 }, |_| true, &mut omissions).map(|()| omissions)
    }

    fn write(dir: &Path, name: &str, text: &str) {
        std::fs::write(dir.join(name), text).unwrap();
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
    fn a_file_that_arrives_in_part_keeps_its_old_content() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "results", "old");
        let whole = archive_of(&[("results", EntryType::Regular, &"new".repeat(1000))]);
        let outcome = copy(&whole[..2000], dir.path());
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
        let failed = copy(&archive, &dir).unwrap().failed;
        assert!(failed.len() == 5 && failed.iter().all(|line| line.contains("outside")), "{failed:?}");
        assert_eq!(disk::names(&dir).unwrap(), ["last", "twin", "up"]);
        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!(["../secret", "last", "twin"].map(read), ["old", "new", "new"]);
    }
}
