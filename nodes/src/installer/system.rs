//! The filesystems on a node's partitions.

use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::symlink;
use std::path::{Component, Path};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::fs::Advice;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::boot::protocol::{self, Content, DATA_LABEL, Plan, SWAP_LABEL, Setting};
use crate::boot::settings::STATE;
use crate::daemon::IMAGE_FILE;
use crate::{program, records};

/// Where the initramfs mounts the system.
const MOUNT_POINT: &str = "/mnt";
/// Where GRUB finds its configuration, the kernel and the initramfs.
const BOOT_DIR: &str = "boot/brickyard";

pub fn make_swap(device: &Path) -> Result<()> {
    program::run(Command::new("mkswap").args(["-L", SWAP_LABEL]).arg(device)).map(drop)
}

pub fn make_data(device: &Path) -> Result<()> {
    let content = tempfile::tempdir()?;
    std::fs::create_dir(content.path().join(STATE))?;
    let mut mke2fs = Command::new("mke2fs");
    mke2fs
        .args(["-qF", "-t", "ext4", "-b", "4096", "-m", "0", "-L", DATA_LABEL, "-d"])
        .arg(content.path())
        .arg(device);
    program::run(&mut mke2fs).map(drop)
}

/// Lets `fetch` write the image to a device, and compares the checksum of what the device then returns.
pub fn write(device: &Path, plan: &Plan, fetch: impl FnOnce(&mut File) -> Result<()>) -> Result<()> {
    let mut file = File::options()
        .write(true)
        .open(device)
        .with_context(|| format!("cannot open {}", device.display()))?;
    fetch(&mut file)?;
    file.sync_all()?;
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    let mut written = BufReader::with_capacity(1 << 20, File::open(device)?.take(plan.system.size));
    let mut hasher = blake3::Hasher::new();
    std::io::copy(&mut written, &mut hasher).with_context(|| format!("cannot read {}", device.display()))?;
    let (found, image) = (hasher.finalize().to_string(), &plan.image);
    ensure!(
        found == plan.system.blake3,
        "the BLAKE3 checksum of {image} is wrong on the disk; run `brickyard image verify {image}`"
    );
    Ok(())
}

/// Lets the filesystem fill its partition.
pub fn grow(device: &Path) -> Result<()> {
    program::run(Command::new("resize2fs").arg("-f").arg(device)).map(drop)
}

fn apply(root: &Path, Setting { path, content }: &Setting) -> Result<()> {
    ensure!(
        Path::new(path).components().all(|part| matches!(part, Component::Normal(_))),
        "it is outside the system"
    );
    let path = root.join(path);
    if *content != Content::Absent {
        path.parent().map(std::fs::create_dir_all).transpose()?;
    }
    match content {
        Content::File { text, mode } => Ok(files::publish(&path, text.as_bytes(), *mode)?),
        Content::Link { target } => records::remove(&path).and_then(|()| Ok(symlink(target, &path)?)),
        Content::Absent => records::remove(&path),
    }
}

/// Writes the settings. A new system also gets the kernel and the initramfs for GRUB, from `fetch`.
pub fn configure(
    device: &Path,
    plan: &Plan,
    settings: &[Setting],
    fetch: impl Fn(&str, &mut File) -> Result<()>,
    is_new: bool,
) -> Result<()> {
    let root = Path::new(MOUNT_POINT);
    rustix::mount::mount(device, root, "ext4", MountFlags::empty(), None)
        .with_context(|| format!("cannot mount {}", device.display()))?;
    let name = Setting {
        path: IMAGE_FILE.into(),
        content: Content::File { text: format!("{}\n", plan.image), mode: 0o644 },
    };
    let attempt = || {
        for setting in settings.iter().chain([&name]) {
            apply(root, setting).with_context(|| format!("cannot write /{}", setting.path))?;
        }
        for path in [protocol::KERNEL, protocol::INITRD].into_iter().filter(|_| is_new) {
            fetch(path, &mut File::create(root.join(format!("{BOOT_DIR}{path}")))?)?;
        }
        anyhow::Ok(rustix::fs::syncfs(File::open(root)?)?)
    };
    attempt().and(rustix::mount::unmount(root, UnmountFlags::empty()).context("cannot unmount the system"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::installer::choice::tests::plan;

    #[test]
    fn only_the_images_own_bytes_pass() {
        for (bytes, passes) in [("image", true), ("imag", false), ("imagE", false)] {
            let device = tempfile::NamedTempFile::new().unwrap();
            device.as_file().set_len(4096).unwrap();
            let written = write(device.path(), &plan(), |file| Ok(file.write_all(bytes.as_bytes())?));
            assert_eq!(written.is_ok(), passes, "{bytes}");
        }
    }
}
