//! New images: from files, and from the disk of a stopped VM.

use std::fs::File;
use std::path::{Path, PathBuf};

use files::layout::{Layout, exists};
use files::staging::{self, Staging};
use files::user_dir::UserDir;
use files::{At, Error, Result, disk, refuse, text_file, users};

use super::copy::{Progress, copy};
use super::format::{Format, Head};
use super::{DESCRIPTION, DISK, Description, INITRD, Image, KERNEL, Part, VERSION, check_name};
use crate::paths::VmPaths;

/// The mode of an image's files. The directory's mode decides who reaches them.
const READ_ONLY: u32 = 0o444;
/// The command line of a kernel that is imported without one.
const DEFAULT_APPEND: &str = "console=ttyS0 root=/dev/vda";

/// What to import.
#[derive(Debug, Clone, Default)]
pub struct Import {
    /// The new image's name.
    pub name: String,
    /// A raw or qcow2 file, or a pipe.
    pub disk: PathBuf,
    /// A kernel that QEMU boots directly.
    pub kernel: Option<PathBuf>,
    /// That kernel's initramfs.
    pub initrd: Option<PathBuf>,
    /// That kernel's command line.
    pub append: Option<String>,
    /// What the files were made from, if they are temporary.
    pub origin: Option<String>,
    /// Only the owner can use the image.
    pub private: bool,
}

fn stage(layout: &Layout, name: &str) -> Result<Staging> {
    check_name(name)?;
    layout.cluster_id()?;
    if exists(&layout.images().join(name))? {
        return Err(staging::taken("image", name));
    }
    Staging::new(&layout.images())
}

fn describe(origin: String, format: Format, virtual_size: u64, disk: Part) -> Description {
    Description {
        version: VERSION,
        format,
        virtual_size,
        owner: users::label(rustix::process::geteuid().as_raw()),
        origin,
        created: format!("{:.0}", jiff::Timestamp::now()),
        append: None,
        disk,
        kernel: None,
        initrd: None,
    }
}

fn publish(
    root: &Path,
    staging: Staging,
    name: &str,
    description: &Description,
    private: bool,
) -> Result<Image> {
    staging.write(DESCRIPTION, text_file::to_toml(description)?.as_bytes(), READ_ONLY)?;
    staging.publish("image", name, if private { 0o700 } else { 0o755 })?;
    Image::find(root, name)
}

/// Copies files into the repository.
///
/// # Errors
/// The name is taken, a file cannot be read, the disk is damaged or names another file, or `progress` interrupts.
pub fn import(root: &Path, import: &Import, progress: &mut Progress<'_>) -> Result<Image> {
    let staging = stage(&Layout::new(root), &import.name)?;
    let mut add = |name: &str, path: &Path| {
        let (mut from, to) = (File::open(path).at("open", path)?, staging.create(name, READ_ONLY)?);
        copy(&mut from, path, Some(&to), progress).map(|part| (to, part))
    };
    // The small files come first, so that a misspelt name shows at once.
    let mut add_optional =
        |name, path: &Option<PathBuf>| path.as_ref().map(|path| add(name, path)).transpose();
    let [kernel, initrd] = [add_optional(KERNEL, &import.kernel)?, add_optional(INITRD, &import.initrd)?]
        .map(|added| added.map(|(_, part)| part));
    // The copy is checked and not the source, which could change afterwards.
    let (disk, part) = add(DISK, &import.disk)?;
    let head = Head::read(&disk).at("read the copy of", &import.disk)?;
    let checked = head.format().and_then(|format| {
        let virtual_size = head.virtual_size(format, part.size)?;
        head.check_whole(format, &disk, part.size).map(|()| (format, virtual_size))
    });
    let (format, virtual_size) =
        checked.map_err(|reason| Error::Format { path: import.disk.clone(), reason })?;
    let path = std::path::absolute(&import.disk).at("find", &import.disk)?;
    let origin = import.origin.clone().unwrap_or_else(|| path.display().to_string());
    let append = import.append.clone().or(kernel.as_ref().map(|_| DEFAULT_APPEND.into()));
    let description = Description { append, kernel, initrd, ..describe(origin, format, virtual_size, part) };
    publish(root, staging, &import.name, &description, import.private)
}

/// A directory with the files of an image: that of a stopped VM.
#[derive(Debug)]
pub(crate) struct Source<'a> {
    pub dir: &'a UserDir,
    pub format: Format,
    pub append: Option<String>,
    pub origin: String,
}

/// Makes an image that shares its blocks with its source. `confirm` is called before the image gets its name.
pub(crate) fn save(
    root: &Path,
    Source { dir, format, append, origin }: Source<'_>,
    (name, private): (&str, bool),
    progress: &mut Progress<'_>,
    confirm: impl FnOnce() -> Result<()>,
) -> Result<Image> {
    let staging = stage(&Layout::new(root), name)?;
    let mut add = |name: &str| {
        let Some(mut from) = disk::optional(dir.file(name))? else { return Ok(None) };
        let (path, mut to) = (staging.path().join(name), staging.create(name, READ_ONLY)?);
        std::io::copy(&mut from, &mut to).and_then(|_| to.sync_all()).at("clone", &dir.path().join(name))?;
        copy(&mut File::open(&path).at("open", &path)?, &path, None, progress).map(|part| Some((to, part)))
    };
    let [kernel, initrd] =
        [add(KERNEL)?, add(INITRD)?].map(|added: Option<(File, Part)>| added.map(|(_, part)| part));
    let Some((disk, part)) = add(DISK)? else { return refuse("the VM has no disk".into()) };
    confirm()?;
    let head = Head::read(&disk).at("read", staging.path())?;
    let virtual_size = head.virtual_size(format, part.size).map_err(Error::Refused)?;
    let description = Description { append, kernel, initrd, ..describe(origin, format, virtual_size, part) };
    publish(root, staging, name, &description, private)
}
