//! New images: from files, and from the disk of a stopped VM.

use std::fs::File;
use std::path::{Path, PathBuf};

use files::disk::Disk;
use files::layout::{Layout, exists};
use files::staging::{self, Staging};
use files::user_dir::UserDir;
use files::{At, Error, Result, disk, refuse, text_file, users};

use super::boot::{self, Firmware, TABLE_BYTES};
use super::copy::{Progress, copy, open_source};
use super::format::{Bytes, Format, Head};
use super::unpack::{Layer, Unpacked, Unpacker};
use super::{
    DESCRIPTION, DISK, Description, INITRD, Image, KERNEL, Part, READ_ONLY, UEFI_CODE, UEFI_VARS, VERSION,
    check_name, mode_of_directory,
};
use crate::access;
use crate::paths::VmPaths;

/// The command line of a kernel that is imported without one.
const DEFAULT_APPEND: &str = "console=ttyS0 root=/dev/vda";

/// What to import.
#[derive(Debug, Clone, Default)]
pub struct Import {
    /// The new image's name.
    pub name: String,
    /// A file or a pipe with a disk or an ISO, which may be packed.
    pub disk: PathBuf,
    /// The file is a raw disk, whatever it looks like.
    pub raw: bool,
    /// The file to take from an archive with several.
    pub member: Option<String>,
    /// Replaces [`UNPACKED_MAX`](super::UNPACKED_MAX).
    pub size_max: Option<u64>,
    /// Replaces the firmware that the disk appears to need.
    pub firmware: Option<Firmware>,
    /// A kernel that QEMU boots directly.
    pub kernel: Option<PathBuf>,
    /// That kernel's initramfs.
    pub initrd: Option<PathBuf>,
    /// That kernel's command line.
    pub append: Option<String>,
    /// What the files were made from, if they are temporary.
    pub origin: Option<String>,
    /// Whether other users can use the image. By default they can if they can read all its sources.
    pub public: Option<bool>,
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
        version: 1,
        format,
        iso: false,
        firmware: Firmware::Bios,
        virtual_size,
        owner: users::label(rustix::process::geteuid().as_raw()),
        origin,
        created: format!("{:.0}", jiff::Timestamp::now()),
        append: None,
        disk,
        kernel: None,
        initrd: None,
        uefi_code: None,
        uefi_vars: None,
    }
}

fn publish(
    root: &Path,
    staging: Staging,
    name: &str,
    mut description: Description,
    private: bool,
) -> Result<Image> {
    if description.iso || description.firmware == Firmware::Uefi {
        description.version = VERSION;
    }
    staging.write(DESCRIPTION, text_file::to_toml(&description)?.as_bytes(), READ_ONLY)?;
    staging.publish("image", name, mode_of_directory(!private))?;
    Image::find(root, name)
}

/// Checks the unpacked disk, and gives it its name.
fn add_disk(mut unpacker: Unpacker<'_, '_>) -> Result<Description> {
    let (import, source) = (unpacker.import, unpacker.source());
    let Unpacked { layer: Layer { file, path, part }, format, is_iso } = unpacker.unpack()?;
    // A kernel that QEMU boots may have its root on an ISO.
    let is_iso = is_iso && import.kernel.is_none();
    let head = Head::read(&file).at("read the copy of", source)?;
    let virtual_size = head.virtual_size(format, part.size).or_else(|reason| unpacker.refuse(reason))?;
    match format {
        Format::Qcow2 => unpacker.check_tables(&file, "qcow2")?,
        Format::Raw if is_iso => {}
        Format::Raw => head.check_whole(part.size).or_else(|reason| unpacker.refuse(reason))?,
    }
    let firmware = match (import.firmware.or(unpacker.firmware), format) {
        (Some(firmware), _) => firmware,
        _ if import.kernel.is_some() => Firmware::Bios,
        _ if is_iso => boot::of_cd(&file).at("read the copy of", source)?,
        (None, Format::Raw) => {
            boot::of_disk(&Bytes::read(&file, 0, TABLE_BYTES).at("read the copy of", source)?)
        }
        (None, Format::Qcow2) => boot::of_disk(&unpacker.start_of_qcow2(&file)?),
    };
    Disk::default().rename(&path, &path.with_file_name(DISK))?;
    let absolute = std::path::absolute(source).at("find", source)?;
    let origin = import.origin.clone().unwrap_or_else(|| absolute.display().to_string());
    Ok(Description { iso: is_iso, firmware, ..describe(origin, format, virtual_size, part) })
}

/// Copies files into the repository. It unpacks the disk, and converts it to qcow2 unless it is raw.
///
/// # Errors
/// The name is taken, a file cannot be read, the disk is damaged, too large or names another file, or `progress`
/// interrupts.
pub fn import(root: &Path, import: &Import, progress: &mut Progress<'_>) -> Result<Image> {
    let staging = stage(&Layout::new(root), &import.name)?;
    let mut sources = [&import.disk].into_iter().chain(&import.kernel).chain(&import.initrd);
    let public = import.public.unwrap_or_else(|| sources.all(|path| access::is_public(path)));
    let mut add = |name: &str, path: &Option<PathBuf>| {
        let Some(path) = path else { return Ok(None) };
        let (mut from, to) = (open_source(path)?, staging.create(name, READ_ONLY)?);
        copy(&mut from, path, Some(&to), progress).map(Some)
    };
    // The small files come first, so that a misspelt name shows at once.
    let (kernel, initrd) = (add(KERNEL, &import.kernel)?, add(INITRD, &import.initrd)?);
    let append = import.append.clone().or(kernel.as_ref().map(|_| DEFAULT_APPEND.into()));
    let description =
        Description { append, kernel, initrd, ..add_disk(Unpacker::new(&staging, import, progress))? };
    publish(root, staging, &import.name, description, !public)
}

/// A directory with the files of an image: that of a stopped VM.
#[derive(Debug)]
pub(crate) struct Source<'a> {
    pub dir: &'a UserDir,
    pub format: Format,
    pub firmware: Firmware,
    pub append: Option<String>,
    pub origin: String,
}

/// Makes an image that shares its blocks with its source. `confirm` is called before the image gets its name.
pub(crate) fn save(
    root: &Path,
    Source { dir, format, firmware, append, origin }: Source<'_>,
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
    // Many installers leave their loader where only a boot entry in the variables finds it.
    let uefi = if firmware == Firmware::Uefi { [add(UEFI_CODE)?, add(UEFI_VARS)?] } else { [None, None] };
    let [uefi_code, uefi_vars] = uefi.map(|added| added.map(|(_, part)| part));
    let Some((disk, part)) = add(DISK)? else { return refuse("the VM has no disk".into()) };
    confirm()?;
    let head = Head::read(&disk).at("read", staging.path())?;
    let virtual_size = head.virtual_size(format, part.size).map_err(Error::Refused)?;
    let plain = describe(origin, format, virtual_size, part);
    publish(
        root,
        staging,
        name,
        Description { firmware, append, kernel, initrd, uefi_code, uefi_vars, ..plain },
        private,
    )
}
