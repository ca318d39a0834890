//! System images: what nodes boot.
//!
//! A system image is a private image of the repository. Its disk is one ext4 filesystem with Brickyard installed, and
//! its initramfs holds the installer. The scripts beside this file make the three parts.

mod programs;

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use files::layout::Layout;
pub use programs::Program;
pub(crate) use programs::check_accepted;
use serde::{Deserialize, Serialize};
use vm::image::{self, Image, Import, Progress};

use crate::Site;
use crate::records::{self, Version};
use crate::values::ImageName;

/// The kernel's command line in the description of a system image. It tells one from the image of a VM.
const MARK: &str = "brickyard.system=1";
const SCRIPTS: [(&str, &str); 5] = [
    ("debian.sh", include_str!("debian.sh")),
    ("capture.sh", include_str!("capture.sh")),
    ("pack.sh", include_str!("pack.sh")),
    ("firmware.sh", include_str!("firmware.sh")),
    ("init.sh", include_str!("init.sh")),
];
/// What the scripts need, each with its Debian package.
const NEEDS: [(&str, &str); 8] = [
    ("/bin/busybox", "busybox-static"),
    ("/sbin/mke2fs", "e2fsprogs"),
    ("/sbin/depmod", "kmod"),
    ("/usr/bin/zstd", "zstd"),
    ("/usr/bin/strip", "binutils"),
    ("/usr/bin/grub-mkimage", "grub-common"),
    ("/usr/lib/grub/i386-pc/boot.img", "grub-pc-bin"),
    ("/usr/lib/grub/x86_64-efi/linux.mod", "grub-efi-amd64-bin"),
];
const MMDEBSTRAP: (&str, &str) = ("/usr/bin/mmdebstrap", "mmdebstrap");

/// Where an image's files come from.
#[derive(Debug, Clone)]
pub enum Source {
    /// Debian's packages, from this machine's release and package sources.
    Debian {
        /// The kernel's package.
        kernel: String,
        /// Further packages.
        packages: Vec<String>,
    },
    /// The root directory of a reference system. It is not changed.
    Directory(PathBuf),
}

/// A system image, or the newest version of it.
///
/// # Errors
/// There is none, or the image of that name is not one.
pub fn find(site: &Site, name: &str) -> Result<Image> {
    let image = Image::find(site.root(), name)?;
    // Every user can add images, and the creator of a node's image is root on that node.
    let is_trusted = [0, Layout::new(site.root()).administrator()?].contains(&image.uid());
    ensure!(is_trusted, "the image {} belongs to {}, and nodes boot only root's", image.name, image.owner);
    let is_system = image.description.append.as_deref() == Some(MARK);
    ensure!(is_system, "{} is not a system image; `brickyard image build` makes those", image.name);
    Ok(image)
}

/// The full name of an image that a node is to get.
pub(crate) fn full_name(site: &Site, name: &str) -> Result<ImageName> {
    let full = find(site, name)?.name.parse()?;
    check_accepted(site, &full).map(|()| full)
}

/// The highest version that each name has had. Nodes know their system by its name, so no version is given twice.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Versions {
    version: Version,
    highest: BTreeMap<ImageName, u32>,
}

/// Whether `image build` has given out this name.
fn was_built(site: &Site, image: &ImageName) -> Result<bool> {
    let versions: Versions = records::load(&site.image_versions())?.unwrap_or_default();
    let Some((stem, Ok(number))) = image.rsplit_once('-').map(|(stem, number)| (stem, number.parse::<u32>()))
    else {
        return Ok(false);
    };
    Ok(versions.highest.iter().any(|(name, highest)| **name == *stem && number <= *highest))
}

fn take_version(site: &Site, name: &ImageName) -> Result<ImageName> {
    let _lock = site.lock_for_change()?;
    let mut versions: Versions = records::load(&site.image_versions())?.unwrap_or_default();
    let highest = versions.highest.entry(name.clone()).or_default();
    let full: ImageName = loop {
        *highest = highest.checked_add(1).context("the versions of this name are used up")?;
        let full = format!("{name}-{highest}");
        if !site.root().join("images").join(&full).exists() {
            break full.parse()?;
        }
    };
    records::store(&site.image_versions(), &versions)?;
    programs::record(site, &full).map(|()| full)
}

fn check_machine(source: &Source) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "this command needs root");
    ensure!(cfg!(target_arch = "x86_64"), "system images are only for x86-64");
    let needs = NEEDS.into_iter().chain(matches!(source, Source::Debian { .. }).then_some(MMDEBSTRAP));
    let missing: Vec<_> =
        needs.filter(|(path, _)| !Path::new(path).exists()).map(|(_, package)| package).collect();
    ensure!(missing.is_empty(), "this host lacks some tools: apt-get install {}", missing.join(" "));
    Ok(())
}

/// The parts of an image in a temporary directory.
#[derive(Debug)]
pub struct Built {
    work: tempfile::TempDir,
    origin: String,
}

impl Built {
    fn script(&self, name: &str, args: &[&std::ffi::OsStr]) -> Result<()> {
        let mut command = Command::new("bash");
        command.arg(self.work.path().join(name)).arg(self.work.path()).args(args);
        let status =
            command.stdin(Stdio::null()).stdout(std::io::stderr()).status().context("cannot run bash")?;
        ensure!(status.success(), "the image was not built; the reason is above");
        Ok(())
    }

    /// Makes the parts in `TMPDIR` or `/var/tmp`. The tools write their messages to standard error.
    ///
    /// # Errors
    /// A tool is missing or fails, or the system has no kernel or cannot run this program.
    pub fn from(source: &Source) -> Result<Built> {
        check_machine(source)?;
        let parent = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
        let work = tempfile::Builder::new()
            .prefix("brickyard-image.")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&parent);
        let work = work.with_context(|| format!("cannot write in {}", parent.display()))?;
        SCRIPTS.iter().try_for_each(|(name, text)| std::fs::write(work.path().join(name), text))?;
        let mut built = Built { work, origin: String::new() };
        match source {
            Source::Debian { kernel, packages } => {
                let list = [std::slice::from_ref(kernel), packages].concat().join(",");
                built.script("debian.sh", &[list.as_ref()])?;
                built.origin = format!("Debian with {list}");
            }
            Source::Directory(dir) => {
                let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
                ensure!(dir.join("etc").is_dir(), "{} is not the root directory of a system", dir.display());
                built.script("capture.sh", &[dir.as_ref()])?;
                built.origin = dir.display().to_string();
            }
        }
        let program = std::env::current_exe().context("cannot find this program")?;
        built.script("pack.sh", &[program.as_ref()]).map(|()| built)
    }

    /// Adds the parts to the repository, as the next version of `name`.
    ///
    /// # Errors
    /// The repository cannot be written.
    pub fn publish(self, site: &Site, name: &ImageName, progress: &mut Progress<'_>) -> Result<Image> {
        let part = |name| self.work.path().join(name);
        let import = Import {
            name: take_version(site, name)?.to_string(),
            disk: part(image::DISK),
            kernel: Some(part(image::KERNEL)),
            initrd: Some(part(image::INITRD)),
            append: Some(MARK.to_owned()),
            origin: Some(self.origin.clone()),
            public: Some(false),
            raw: true,
            ..Import::default()
        };
        Ok(image::import(site.root(), &import, progress)?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// Publishes the next version of the image `system`, and returns its full name.
    pub(crate) fn build(site: &Site) -> String {
        let built = Built { work: tempfile::tempdir().unwrap(), origin: "a test".into() };
        for part in [image::DISK, image::KERNEL, image::INITRD] {
            std::fs::write(built.work.path().join(part), vec![0; 1 << 20]).unwrap();
        }
        built.publish(site, &"system".parse().unwrap(), &mut |_, _| true).unwrap().name
    }

    #[test]
    fn compressed_firmware_reaches_the_initramfs_under_the_drivers_name() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("firmware.sh"), include_str!("firmware.sh")).unwrap();
        let script = "set -e; mkdir -p root/lib/firmware/card root/lib/firmware/updates/card
            (cd root/lib/firmware/card; echo plain >a; echo zstd | zstd >b.zst; echo xz | xz -0 >c.xz
             ln -s b.zst d.zst; echo old >e; echo new >../updates/card/e)
            printf 'card/%s\\n' a b c d e missing | bash firmware.sh root 6.8 tree
            cd tree/lib/firmware/card; grep . *";
        let found = crate::program::run(crate::program::shell(script).current_dir(dir.path())).unwrap();
        assert_eq!(found, "a:plain\nb:zstd\nc:xz\nd:zstd\ne:new\n");
    }
}
