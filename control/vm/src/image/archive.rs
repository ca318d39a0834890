//! Takes the disk out of a tar archive, an OVA or a zip archive.
//!
//! Only regular files count as members. A name serves to choose among them, and for nothing else.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use files::{At, Result};

use super::ovf::Appliance;
use super::tool::INPUT;
use super::unpack::{Expected, Layer, Unpacker};

const MEMBERS_MAX: usize = 1000;
/// The most bytes of a tar archive's headers and OVF descriptor, which are read into memory.
const HEADERS_MAX: u64 = 16 << 20;
/// The endings of the members that may be a disk, before that of a compression.
const DISKS: [&str; 10] = ["raw", "img", "qcow2", "vmdk", "vhd", "vhdx", "vdi", "iso", "ova", "tar"];

#[derive(Debug)]
struct Member {
    /// Its position among all entries.
    index: usize,
    name: String,
    size: u64,
}

impl Member {
    fn may_be_disk(&self) -> bool {
        let name = self.name.to_lowercase();
        let mut endings = name.rsplit('.').skip_while(|ending| ["gz", "xz", "zst", "bz2"].contains(ending));
        // macOS adds a file `._NAME` for each member.
        endings.next().is_some_and(|ending| DISKS.contains(&ending)) && !base(&name).starts_with("._")
    }
}

fn base(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// Fails once it has read `left` bytes. Seeking is free.
struct Metered<'a> {
    file: &'a File,
    left: &'a Cell<u64>,
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(buffer)?;
        let left = self.left.get().checked_sub(length as u64);
        self.left
            .set(left.ok_or_else(|| io::Error::other("its headers and descriptor have more than 16 MiB"))?);
        Ok(length)
    }
}

impl Seek for Metered<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

/// The members of a tar archive, and the text of its OVF descriptor.
fn list_tar(mut file: &File) -> io::Result<(Vec<Member>, Option<String>)> {
    let (left, mut members, mut descriptor) = (Cell::new(HEADERS_MAX), Vec::new(), None);
    file.rewind()?;
    let mut archive = tar::Archive::new(Metered { file, left: &left });
    for (index, entry) in archive.entries_with_seek()?.enumerate() {
        let mut entry = entry?;
        if index >= MEMBERS_MAX {
            return Err(io::Error::other(format!(
                "it has more than {MEMBERS_MAX} entries, so it is no packed disk"
            )));
        }
        let kind = entry.header().entry_type();
        if !(kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse()) {
            continue;
        }
        // The library would return the map of the holes as the start of the file.
        let mut extensions = entry.pax_extensions()?.into_iter().flatten().flatten();
        if extensions.any(|extension| extension.key_bytes().starts_with(b"GNU.sparse.")) {
            return Err(io::Error::other(
                "it has a sparse file in the PAX format: extract the disk with tar",
            ));
        }
        let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
        if name.to_lowercase().ends_with(".ovf") && !base(&name).starts_with("._") && descriptor.is_none() {
            let mut bytes = Vec::new();
            entry.by_ref().take(HEADERS_MAX).read_to_end(&mut bytes)?;
            descriptor = Some(String::from_utf8_lossy(&bytes).into_owned());
        }
        members.push(Member { index, name, size: entry.size() });
    }
    Ok((members, descriptor))
}

/// A line of `unzip -l`: the size, the date, the time and the name.
fn zip_member((index, line): (usize, &str)) -> Option<Member> {
    let (size, rest) = line.trim_start().split_once(' ')?;
    let name = rest.split_once(':')?.1.split_once("   ")?.1;
    (!name.ends_with('/')).then_some(Member { index, name: name.to_owned(), size: size.parse().ok()? })
}

fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    Vec::from_iter(
        members.into_iter().take(10).map(|member| format!("{:?}", format!("{:.100}", member.name))),
    )
    .join(", ")
}

impl Unpacker<'_, '_> {
    /// The user's member, or else the only one of those that `is_disk` selects.
    fn choose<'m>(&mut self, members: &'m [Member], is_disk: impl Fn(&Member) -> bool) -> Result<&'m Member> {
        let wanted = self.member.take();
        let is_meant = |member: &&Member| wanted.map_or_else(|| is_disk(member), |name| member.name == name);
        match (&Vec::from_iter(members.iter().filter(is_meant))[..], wanted) {
            ([member], _) => Ok(*member),
            ([], _) if members.is_empty() => self.refuse("it is an archive without a regular file".into()),
            ([], Some(name)) => self.refuse(format!("it has no file {name:?}, but {}", names(members))),
            ([], None) => self.refuse(format!(
                "it is an archive, and none of its files looks like a disk: {}; --member chooses one",
                names(members)
            )),
            (several, _) => self.refuse(format!(
                "it has several disks: {}; --member chooses one",
                names(several.iter().copied())
            )),
        }
    }

    /// Checks that an OVA has its disks, with the sizes that its descriptor states.
    fn check_appliance(&self, appliance: &Appliance, members: &[Member]) -> Result<()> {
        for (name, stated) in &appliance.disks {
            match (members.iter().find(|member| member.name == *name), stated) {
                (None, _) => {
                    let name = format!("{name:.100}");
                    return self.refuse(format!(
                        "its descriptor names the disk {name:?}, which is not a file in the OVA"
                    ));
                }
                (Some(member), Some(stated)) if member.size != *stated => {
                    return self.refuse(format!(
                        "its descriptor states {stated} bytes for {}, which has {}",
                        names([member]),
                        member.size
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub fn untar(&mut self, mut file: &File) -> Result<Layer> {
        let (members, descriptor) = list_tar(file).or_else(|error| {
            let cause = format!("{:.200}", error.to_string()).replace(char::is_control, " ");
            self.refuse(format!("it is a tar archive, and {cause}"))
        })?;
        let member = match descriptor {
            None => self.choose(&members, |member| members.len() == 1 || member.may_be_disk())?,
            Some(text) => {
                let mut appliance = Appliance::parse(&text).or_else(|reason| self.refuse(reason))?;
                appliance.decode_names(|name| members.iter().any(|member| member.name == name));
                self.check_appliance(&appliance, &members)?;
                self.firmware = appliance.firmware;
                self.choose(&members, |member| appliance.disks.iter().any(|(name, _)| *name == member.name))?
            }
        };
        let source = self.source();
        file.rewind().at("read the copy of", source)?;
        let mut archive = tar::Archive::new(file);
        match archive.entries_with_seek().at("unpack", source)?.nth(member.index) {
            Some(entry) => self.fill_from(member.size, entry.at("unpack", source)?),
            None => self.refuse("it is truncated".into()),
        }
    }

    pub fn unzip(&mut self, file: &File) -> Result<Layer> {
        let (outcome, list) = self.ask("unzip", &["-qq", "-l", INPUT], file)?;
        self.check_outcome(&outcome)?;
        let list = String::from_utf8_lossy(&list);
        if list.lines().count() > MEMBERS_MAX {
            return self.refuse(format!(
                "it is a zip archive with more than {MEMBERS_MAX} entries, so it is no packed disk"
            ));
        }
        let members = Vec::from_iter(list.lines().enumerate().filter_map(zip_member));
        let member = self.choose(&members, |member| members.len() == 1 || member.may_be_disk())?;
        // Escaped, the name is neither a pattern nor an option. The empty password prevents a prompt.
        let name: String =
            member.name.chars().flat_map(|c| c.is_ascii().then_some('\\').into_iter().chain([c])).collect();
        self.fill_by("unzip", &["-p", "-P", "", INPUT, &name], file, Expected::Exactly(member.size))
    }
}
