//! The image repository.
//!
//! ```text
//! images/NAME/        0755, or 0700 for a private image
//!   image.toml        a [`Description`]
//!   disk              raw, qcow2 or an ISO
//!   kernel, initrd    optional
//!   uefi-code, uefi-vars    in the image of a VM that boots by UEFI
//! ```
//!
//! 1. An image appears by one rename, and no command changes its files afterwards.
//! 2. All of this runs with the caller's rights, and treats an image as another user's input.
//! 3. No copy is more public than its source, unless the user asks for that (`an_image_is_as_private_as_its_sources`).
//!
//! | module | job |
//! |---|---|
//! | `format` | raw and qcow2; refuses damaged and unsafe disks |
//! | `recognize` | tells what an imported file is |
//! | `unpack` | takes it apart, with `archive`, `ovf` and `convert` |
//! | `estimate` | tells early that a compressed file is too large |
//! | `tool` | runs the programs that parse it |
//! | `boot` | tells which firmware a disk or a CD needs |
//! | `cd` | the CDs of new VMs |
//! | `copy` | copies with holes, checksums and progress |
//! | `publish` | `import` and `save` |

mod archive;
mod boot;
mod cd;
mod convert;
mod copy;
mod estimate;
pub(crate) mod format;
#[cfg(test)]
mod import_tests;
mod ovf;
mod publish;
mod recognize;
mod tool;
mod unpack;

use std::fs::{File, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use plan::request::is_default;
use serde::{Deserialize, Serialize};

use crate::paths::VmPaths;

pub use boot::Firmware;
pub use cd::Cd;
pub use copy::Progress;
pub use format::Format;
pub use publish::{Import, import};
pub(crate) use publish::{Source, save};
pub use unpack::UNPACKED_MAX;

use files::disk::{self, Disk, UNFINISHED};
use files::layout::Layout;
use files::names::plain_name;
use files::user_dir::UserDir;
use files::{At, Error, Result, refuse, users};

/// The name of an image's disk, for [`Image::file`].
pub const DISK: &str = "disk";
/// The name of its kernel.
pub const KERNEL: &str = "kernel";
/// The name of its initramfs.
pub const INITRD: &str = "initrd";
/// The name of the UEFI code, which a VM gets at its first start and passes on to its images.
pub const UEFI_CODE: &str = "uefi-code";
/// The name of the UEFI variables, which hold the guest's boot entries.
pub const UEFI_VARS: &str = "uefi-vars";
const DESCRIPTION: &str = "image.toml";
/// The newest format version of `image.toml`. Only an ISO and an image that boots by UEFI have it.
const VERSION: u32 = 2;
/// The mode of an image's files. The directory's mode decides who reaches them.
const READ_ONLY: u32 = 0o444;

/// The size and checksum of one file of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// In bytes.
    pub size: u64,
    /// In hexadecimal, as `b3sum` prints it.
    pub blake3: String,
}

/// The content of `image.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    version: u32,
    /// The disk's format.
    pub format: Format,
    /// The disk is a CD. A VM gets it in a drive, beside an empty disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub iso: bool,
    /// What a guest boots with.
    #[serde(default, skip_serializing_if = "is_default")]
    pub firmware: Firmware,
    /// The bytes that a guest sees.
    pub virtual_size: u64,
    /// The name of its creator, for display. [`Image::owner`] is the authority.
    pub owner: String,
    /// The file or the VM that it was made from.
    pub origin: String,
    /// When it was made, in RFC 3339.
    pub created: String,
    /// The kernel's command line.
    pub append: Option<String>,
    /// The disk.
    pub disk: Part,
    /// A kernel that QEMU boots directly.
    pub kernel: Option<Part>,
    /// That kernel's initramfs.
    pub initrd: Option<Part>,
    /// The UEFI code of the VM that it was saved from.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uefi_code: Option<Part>,
    /// That VM's UEFI variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uefi_vars: Option<Part>,
}

impl Description {
    /// `raw`, `qcow2` or `iso`.
    #[must_use]
    pub fn kind(&self) -> String {
        if self.iso { "iso".into() } else { self.format.to_string() }
    }
}

/// An image that the caller can read.
#[derive(Debug, Serialize)]
pub struct Image {
    /// Its full name.
    pub name: String,
    /// The owner of its directory.
    pub owner: String,
    /// Whether other users can use it.
    pub public: bool,
    /// What it holds.
    pub description: Description,
    #[serde(skip)]
    dir: UserDir,
}

fn check_name(name: &str) -> Result<()> {
    if plain_name(name) {
        return Ok(());
    }
    refuse(format!("{name:?} is not an image name: use up to 64 letters, digits, \".\", \"_\" and \"-\""))
}

fn mode_of_directory(public: bool) -> u32 {
    if public { 0o755 } else { 0o700 }
}

/// The numbers in the version by which `name` is longer than `stem`.
fn version_of(name: &str, stem: &str) -> Option<Vec<u64>> {
    let version = name.strip_prefix(stem)?.strip_prefix('-')?;
    version.split(['.', '-']).map(|number| number.parse().ok()).collect()
}

impl Image {
    fn open(layout: &Layout, name: &str) -> Result<Option<Image>> {
        let Some(dir) = disk::optional(UserDir::open(&layout.images().join(name)))? else { return Ok(None) };
        let (owner, public) = (users::label(dir.uid), dir.mode & 0o001 != 0);
        match dir.toml(DESCRIPTION, VERSION) {
            Err(error) if error.is_denied() => refuse(format!("the image {name} is private to {owner}")),
            description => {
                Ok(Some(Image { name: name.to_owned(), owner, public, description: description?, dir }))
            }
        }
    }

    /// The image of this name, or else the newest version of it.
    ///
    /// Any user can take any free name, so the caller's and the administrator's images come first.
    ///
    /// # Errors
    /// There is none, or it is private or damaged.
    pub fn find(root: &Path, name: &str) -> Result<Image> {
        check_name(name)?;
        let layout = Layout::new(root);
        let (me, administrator) = (rustix::process::geteuid().as_raw(), layout.administrator()?);
        let is_trusted = |full: &&str| {
            let dir = UserDir::open(&layout.images().join(full));
            dir.is_ok_and(|dir| dir.uid == me || (dir.uid == administrator && dir.mode & 0o001 != 0))
        };
        let names = if is_trusted(&name) { None } else { disk::optional(disk::names(&layout.images()))? };
        let mut versions: Vec<_> = names
            .iter()
            .flatten()
            .filter_map(|full| Some((version_of(full, name)?, full.as_str())))
            .collect();
        versions.sort();
        let chosen = versions.iter().rev().map(|(_, full)| *full).find(is_trusted).unwrap_or(name);
        match (Image::open(&layout, chosen)?, versions.last()) {
            (Some(image), _) => Ok(image),
            (None, Some((_, full))) => {
                refuse(format!("{full} is another user's image: give its full name to use it"))
            }
            (None, None) => refuse(format!(
                "there is no image {name}; `brickyard image list` shows the images, and `brickyard image build` or `import` adds one"
            )),
        }
    }

    /// Tells it from a later image of the same name: its owner, and a checksum of its files' checksums.
    pub(crate) fn identity(&self) -> String {
        let checksums: String = self.parts().map(|(_, part)| part.blake3.as_str()).collect();
        format!("{}:{:.16}", self.dir.uid, blake3::hash(checksums.as_bytes()).to_hex().as_str())
    }

    /// The owner of its directory.
    #[must_use]
    pub fn uid(&self) -> u32 {
        self.dir.uid
    }

    fn parts(&self) -> impl Iterator<Item = (&'static str, &Part)> {
        let Description { disk, kernel, initrd, uefi_code, uefi_vars, .. } = &self.description;
        let optional = [(KERNEL, kernel), (INITRD, initrd), (UEFI_CODE, uefi_code), (UEFI_VARS, uefi_vars)];
        [(DISK, disk)]
            .into_iter()
            .chain(optional.into_iter().filter_map(|(name, part)| Some((name, part.as_ref()?))))
    }

    fn damaged<T>(&self, what: String) -> Result<T> {
        refuse(format!("the image {} is damaged: {what}; delete it and import it again", self.name))
    }

    /// Opens one of its files. `None` if the image has no such part.
    ///
    /// # Errors
    /// The file is missing or has the wrong size.
    pub fn file(&self, name: &str) -> Result<Option<File>> {
        let Some((_, part)) = self.parts().find(|(known, _)| *known == name) else { return Ok(None) };
        let Some(file) = disk::optional(self.dir.file(name))? else {
            return self.damaged(format!("its {name} is missing"));
        };
        match file.metadata().at("stat", &self.dir.path().join(name))?.len() {
            size if size == part.size => Ok(Some(file)),
            size => self.damaged(format!("its {name} has {size} bytes instead of {}", part.size)),
        }
    }

    /// Makes the empty file `to` a clone of one of its files. On a Brickyard mount they share their blocks.
    pub(crate) fn clone_file(&self, name: &str, to: &mut File) -> Result<()> {
        let Some(mut from) = self.file(name)? else { return self.damaged(format!("it has no {name}")) };
        // `io::copy` asks for half of what a mount shares in one step. It does the rest, and reports any error.
        while let Ok(1..) = rustix::fs::copy_file_range(&from, None, &*to, None, 2 << 30) {}
        std::io::copy(&mut from, to).map(drop).at("clone", &self.dir.path().join(name))
    }

    /// The names of its files.
    pub(crate) fn files(&self) -> impl Iterator<Item = &'static str> {
        self.parts().map(|(name, _)| name)
    }

    /// Reads one file, compares its checksum, and copies it to `to` if that is given.
    fn read(&self, name: &str, to: Option<&File>, progress: &mut Progress<'_>) -> Result<()> {
        let Some(mut file) = self.file(name)? else {
            return refuse(format!("the image {} has no {name}", self.name));
        };
        let found = copy::copy(&mut file, &self.dir.path().join(name), to, progress)?;
        if self.parts().any(|part| part == (name, &found)) {
            return Ok(());
        }
        self.damaged(format!("the checksum of its {name} is wrong"))
    }

    /// Reads all its files and compares their checksums.
    ///
    /// # Errors
    /// One differs or cannot be read.
    pub fn verify(&self, progress: &mut Progress<'_>) -> Result<()> {
        self.files().try_for_each(|name| self.read(name, None, progress))
    }

    /// Copies the disk, the kernel and the initramfs to those paths that are given. It overwrites nothing.
    /// The copies of a private image have mode 0600.
    ///
    /// # Errors
    /// A file exists or cannot be written, or the image is damaged. No file is left then.
    pub fn export(&self, paths: [Option<&Path>; 3], progress: &mut Progress<'_>) -> Result<()> {
        let (disk, mut made) = (Disk::default(), Vec::new());
        let mut wanted =
            [DISK, KERNEL, INITRD].into_iter().zip(paths).filter_map(|(name, to)| Some((name, to?)));
        let exported = wanted.try_for_each(|(name, path)| {
            let mode = if self.public { 0o666 } else { 0o600 };
            let file =
                File::options().write(true).create_new(true).mode(mode).open(path).at("create", path)?;
            made.push(path);
            self.read(name, Some(&file), progress)
        });
        exported.or_else(|error| made.iter().try_for_each(|path| disk.remove(path)).and(Err(error)))
    }
}

/// All images that the caller can read, and an error for each damaged one.
///
/// # Errors
/// The repository cannot be listed.
pub fn list(root: &Path) -> Result<(Vec<Image>, Vec<Error>)> {
    let (layout, mut images, mut damaged) = (Layout::new(root), Vec::new(), Vec::new());
    layout.cluster_id()?;
    for name in disk::optional(disk::names(&layout.images()))?.unwrap_or_default() {
        match Image::open(&layout, &name) {
            Ok(image) => images.extend(image),
            // It is private.
            Err(Error::Refused(_)) => {}
            Err(error) => damaged.push(error),
        }
    }
    Ok((images, damaged))
}

/// Makes the image of exactly this name public or private.
///
/// # Errors
/// There is none, or it is another user's.
pub fn set_public(root: &Path, name: &str, public: bool) -> Result<Image> {
    check_name(name)?;
    let Some(image) = Image::open(&Layout::new(root), name)? else {
        return refuse(format!("there is no image of exactly the name {name}"));
    };
    let dir = image.dir.path();
    match std::fs::set_permissions(&dir, Permissions::from_mode(mode_of_directory(public))).at("change", &dir)
    {
        Err(error) if error.is_denied() => refuse(format!("the image {name} belongs to another user")),
        other => other.and_then(|()| Disk::default().sync_dir(&dir)).map(|()| Image { public, ..image }),
    }
}

/// Deletes the image of exactly this name. VMs that were cloned from it keep their disks.
///
/// # Errors
/// There is none, or it is another user's.
pub fn delete(root: &Path, name: &str) -> Result<()> {
    check_name(name)?;
    let (disk, images) = (Disk::default(), Layout::new(root).images());
    let aside = images.join(format!("{UNFINISHED}{}", disk::unique()));
    match disk.rename(&images.join(name), &aside) {
        Err(error) if error.is_not_found() => refuse(format!("there is no image of exactly the name {name}")),
        Err(error) if error.is_denied() => refuse(format!("the image {name} belongs to another user")),
        other => other.and_then(|()| disk.sync_dir(&images)).and_then(|()| disk.remove_tree(&aside)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;
    use crate::testing::cluster;

    fn quiet(_: u64, _: u64) -> bool {
        true
    }

    /// Imports a sparse raw disk of 4 MiB.
    pub(crate) fn add(root: &Path, name: &str, progress: &mut Progress<'_>) -> Result<Image> {
        let source = tempfile::NamedTempFile::new().unwrap();
        source.as_file().write_all_at(name.as_bytes(), 3 << 20).unwrap();
        source.as_file().set_len(4 << 20).unwrap();
        import(root, &Import { name: name.into(), disk: source.path().into(), ..Import::default() }, progress)
    }

    #[test]
    fn an_export_has_the_imported_bytes_and_holes() {
        let (dir, _) = cluster();
        let (image, out) = (add(dir.path(), "a-1", &mut quiet).unwrap(), dir.path().join("out"));
        image.export([Some(&out), None, None], &mut quiet).unwrap();
        let bytes = std::fs::read(&out).unwrap();
        assert_eq!((bytes.len(), &bytes[3 << 20..][..3]), (4 << 20, &b"a-1"[..]));
        assert_eq!(image.description.disk.blake3, blake3::hash(&bytes).to_string());
        assert!(out.metadata().unwrap().blocks() * 512 < 1 << 20);
        assert!(image.export([Some(&out), None, None], &mut quiet).is_err() && out.exists());
    }

    #[test]
    fn a_private_image_has_private_exports_until_it_is_published() {
        let (dir, _) = cluster();
        let mode_of_export = |name: &str| {
            let out = dir.path().join(name);
            Image::find(dir.path(), "a").unwrap().export([Some(&out), None, None], &mut quiet).unwrap();
            out.metadata().unwrap().mode() & 0o777
        };
        add(dir.path(), "a-1", &mut quiet).unwrap();
        assert_eq!(mode_of_export("first"), 0o600);
        assert!(set_public(dir.path(), "a", true).is_err());
        assert!(set_public(dir.path(), "a-1", true).unwrap().public);
        assert_eq!(mode_of_export("second"), 0o666 & !crate::access::umask());
        set_public(dir.path(), "a-1", false).unwrap();
        assert_eq!(mode_of_export("third"), 0o600);
    }

    #[test]
    fn a_name_without_a_version_means_the_highest() {
        let (dir, _) = cluster();
        for name in ["debian-ext4-9", "debian-ext4-12", "debian-ext4-12.1", "debian-ext4-big-13"] {
            add(dir.path(), name, &mut quiet).unwrap();
        }
        assert_eq!(Image::find(dir.path(), "debian-ext4").unwrap().name, "debian-ext4-12.1");
        assert_eq!(Image::find(dir.path(), "debian-ext4-12").unwrap().name, "debian-ext4-12");
        assert!(Image::find(dir.path(), "debian").is_err() && delete(dir.path(), "debian-ext4").is_err());
    }

    #[test]
    fn damage_is_found_and_not_exported() {
        let (dir, layout) = cluster();
        let (image, out) = (add(dir.path(), "a", &mut quiet).unwrap(), dir.path().join("out"));
        let path = layout.images().join("a").join(DISK);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        let disk = File::options().write(true).open(path).unwrap();
        disk.write_all_at(b"x", 5).unwrap();
        assert!(image.verify(&mut quiet).unwrap_err().to_string().contains("checksum of its disk"));
        assert!(image.export([Some(&out), None, None], &mut quiet).is_err() && !out.exists());
        disk.set_len(512).unwrap();
        assert!(image.file(DISK).unwrap_err().to_string().contains("512 bytes instead of 4194304"));
    }

    #[test]
    fn an_interrupted_import_leaves_nothing() {
        let (dir, layout) = cluster();
        let error = add(dir.path(), "a", &mut |done, _| done < 2 << 20).unwrap_err();
        assert_eq!(error.to_string(), "interrupted");
        assert_eq!(std::fs::read_dir(layout.images()).unwrap().count(), 0);
    }
}
