//! What other parts of the kernel lay over a mount, or hand on from it: overlays, and files by their handles, as NFS servers open them.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::kernel::Handle;
use brickyard_tests::{Run, TestDir};

/// An overlay, until it is dropped.
struct Overlay(PathBuf);

impl Overlay {
    fn mount(lower: &Path, upper: &Path, work: &Path, on: &Path) -> Result<Overlay> {
        let options =
            format!("lowerdir={},upperdir={},workdir={}", lower.display(), upper.display(), work.display());
        Run::new("mount").args(["-t", "overlay", "overlay", "-o", &options]).arg(on).ok()?;
        Ok(Overlay(on.to_owned()))
    }
}

impl Drop for Overlay {
    fn drop(&mut self) {
        if let Err(error) = Run::new("umount").arg("-l").arg(&self.0).ok() {
            eprintln!("{} stays mounted: {error:#}", self.0.display());
        }
    }
}

/// Containers write to such an upper layer: what is changed, removed and renamed lies on the mount, and is there in the next overlay.
#[test]
fn an_upper_layer_lies_on_the_mount() -> Result<()> {
    let place = TestDir::new()?;
    let local = brickyard_tests::cluster::Workshop::new()?;
    let (lower, merged) = (local.dir("lower")?, local.dir("merged")?);
    let (upper, work) = (place.join("upper"), place.join("work"));
    fs::create_dir_all(lower.join("dir"))?;
    for name in ["changed", "removed", "dir/inside"] {
        fs::write(lower.join(name), name)?;
    }
    fs::create_dir(&upper)?;
    fs::create_dir(&work)?;
    let names = |dir: &Path| -> Result<Vec<String>> {
        let mut names: Vec<String> = fs::read_dir(dir)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<Result<_>>()?;
        names.sort_unstable();
        Ok(names)
    };
    {
        let overlay = Overlay::mount(&lower, &upper, &work, &merged)?;
        let at = |name: &str| overlay.0.join(name);
        fs::write(at("new"), "new")?;
        fs::OpenOptions::new().append(true).open(at("changed")).and_then(|mut file| {
            use std::io::Write;
            file.write_all(b" here")
        })?;
        fs::remove_file(at("removed"))?;
        Run::new("mv").arg(at("dir")).arg(at("moved")).ok()?;
        fs::remove_file(at("new"))?;
        fs::create_dir(at("new"))?;
    }
    let whiteout = fs::symlink_metadata(upper.join("removed"))?;
    ensure!(whiteout.file_type().is_char_device() && whiteout.rdev() == 0, "{whiteout:?}");
    ensure!(fs::read_to_string(upper.join("changed"))? == "changed here");
    let overlay = Overlay::mount(&lower, &upper, &work, &merged)?;
    ensure!(names(&overlay.0)? == ["changed", "moved", "new"], "{:?}", names(&overlay.0)?);
    ensure!(fs::read_to_string(overlay.0.join("moved/inside"))? == "dir/inside");
    ensure!(fs::read_to_string(lower.join("changed"))? == "changed", "the lower layer has changed");
    drop(overlay);
    place.finish()
}

/// What an NFS server or a backup program does: a handle leads to its file whatever the kernel has forgotten and whatever it is called by now,
/// and to none when it is gone.
#[test]
fn files_are_found_by_their_handles() -> Result<()> {
    let place = TestDir::new()?;
    let dir = place.join("a/b");
    fs::create_dir_all(&dir)?;
    let file = dir.join("file");
    fs::write(&file, "content")?;
    let (of_file, of_dir) = (Handle::of(&file)?, Handle::of(&dir)?);
    let root = fs::File::open(place.path())?;
    fs::rename(place.join("a"), place.join("c"))?;
    for forget in [false, true] {
        if forget {
            fs::write("/proc/sys/vm/drop_caches", "3").context("the kernel's memory")?;
        }
        let found = of_file.open(&root)?;
        ensure!(std::io::read_to_string(found)? == "content");
        let found = of_dir.open(&root)?;
        ensure!(found.metadata()?.ino() == fs::metadata(place.join("c/b"))?.ino());
    }
    // The way up is found, too.
    let found = of_dir.open(&root)?;
    let link = fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found)))?;
    ensure!(link.file_name() == Some(OsStr::new("b")) && link.ends_with("c/b"), "{}", link.display());
    drop(found);
    fs::remove_file(place.join("c/b/file"))?;
    let Err(gone) = of_file.open(&root) else { bail!("a file that is gone was opened") };
    ensure!(gone.raw_os_error() == Some(libc::ESTALE), "{gone}");
    drop(root);
    place.finish()
}
