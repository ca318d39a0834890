//! Names and directories.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, Result, ensure};
use brickyard_tests::TestDir;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// Names of 255 bytes and of any bytes but `/` and NUL are kept exactly; 256 bytes are refused.
#[test]
fn names_are_bytes() -> Result<()> {
    let mut place = TestDir::new()?;
    let long = "n".repeat(255);
    let mut all: Vec<u8> = (1..=255).filter(|byte| *byte != b'/').collect();
    all.truncate(250);
    let names: Vec<&[u8]> = vec![
        long.as_bytes(),
        &all,
        b"\xff\xfe\x80",
        b" ",
        b"\n",
        b"...",
        "Ma\u{df}e \u{1f600}".as_bytes(),
        b"-rf",
        b"a\\b",
        b"\x01",
    ];
    for (number, name) in names.iter().enumerate() {
        std::fs::write(place.join(OsStr::from_bytes(name)), format!("{number}"))?;
    }
    for cold in [false, true] {
        if cold {
            place.cool()?;
        }
        let mut listed: Vec<Vec<u8>> = Vec::new();
        for entry in std::fs::read_dir(place.path())? {
            listed.push(entry?.file_name().as_bytes().to_vec());
        }
        let mut wanted: Vec<Vec<u8>> = names.iter().map(|name| name.to_vec()).collect();
        listed.sort();
        wanted.sort();
        ensure!(listed == wanted, "the directory lists other names");
        for (number, name) in names.iter().enumerate() {
            ensure!(std::fs::read_to_string(place.join(OsStr::from_bytes(name)))? == format!("{number}"));
        }
    }
    let error = File::create(place.join("n".repeat(256))).err().context("a name of 256 bytes was taken")?;
    ensure!(error.raw_os_error() == Some(Errno::NAMETOOLONG.raw_os_error()), "{error}");
    // A path of many components, near the kernel's limit of 4096 bytes.
    let mut deep = place.path().to_path_buf();
    while deep.as_os_str().len() < 3700 {
        deep.push("d".repeat(200));
        std::fs::create_dir(&deep)?;
    }
    std::fs::write(deep.join("bottom"), "deep")?;
    ensure!(std::fs::read(deep.join("bottom"))? == b"deep");
    place.finish()
}

/// rename: over files and empty directories, with no-replace and exchange, never into itself.
#[test]
fn rename_keeps_its_promises() -> Result<()> {
    let mut place = TestDir::new()?;
    let path = |name: &str| place.join(name);
    let (a, b) = (path("a"), path("b"));
    std::fs::write(&a, "a")?;
    std::fs::write(&b, "b")?;
    let refused = renameat_with(CWD, &a, CWD, &b, RenameFlags::NOREPLACE);
    ensure!(refused == Err(Errno::EXIST), "no-replace replaced: {refused:?}");
    renameat_with(CWD, &a, CWD, &b, RenameFlags::EXCHANGE)?;
    ensure!(std::fs::read(&a)? == b"b" && std::fs::read(&b)? == b"a", "exchange did not exchange");
    renameat_with(CWD, &a, CWD, path("away"), RenameFlags::WHITEOUT)?;
    let left = std::fs::metadata(&a)?;
    ensure!(
        (left.mode() & 0o170_000, left.rdev()) == (0o020_000, 0),
        "a whiteout is {:o}, {}",
        left.mode(),
        left.rdev()
    );
    ensure!(std::fs::read(path("away"))? == b"b");
    let both = RenameFlags::NOREPLACE | RenameFlags::WHITEOUT;
    let refused = renameat_with(CWD, path("away"), CWD, &b, both);
    ensure!(refused == Err(Errno::EXIST), "no-replace with a whiteout replaced: {refused:?}");
    renameat_with(CWD, path("away"), CWD, path("further"), both)?;
    ensure!(std::fs::metadata(path("away"))?.mode() & 0o170_000 == 0o020_000, "no whiteout was left");
    for flags in [RenameFlags::NOREPLACE, RenameFlags::WHITEOUT] {
        let refused = renameat_with(CWD, path("further"), CWD, &b, flags | RenameFlags::EXCHANGE);
        ensure!(refused == Err(Errno::INVAL), "exchange with {flags:?}: {refused:?}");
    }
    std::fs::remove_file(path("away"))?;
    std::fs::rename(path("further"), &a)?;
    std::fs::create_dir_all(path("d/e/f"))?;
    std::fs::create_dir(path("empty"))?;
    std::fs::write(path("d/e/f/file"), "inside")?;
    renameat_with(CWD, &a, CWD, path("d"), RenameFlags::EXCHANGE)?;
    ensure!(std::fs::read(path("a/e/f/file"))? == b"inside" && std::fs::read(path("d"))? == b"b");
    let into_itself = rustix::fs::rename(path("a"), path("a/e/f/g"));
    ensure!(into_itself == Err(Errno::INVAL), "a directory moved into itself: {into_itself:?}");
    ensure!(rustix::fs::rename(path("empty"), path("a")) == Err(Errno::NOTEMPTY));
    rustix::fs::rename(path("a/e"), path("empty"))?;
    ensure!(std::fs::read(path("empty/f/file"))? == b"inside");
    ensure!(
        std::fs::metadata(path("a"))?.nlink() == 2,
        "the link count of a directory without subdirectories"
    );
    // Both names of one file: POSIX says nothing happens.
    std::fs::hard_link(&b, path("b2"))?;
    std::fs::rename(&b, path("b2"))?;
    ensure!(b.exists() && path("b2").exists() && std::fs::metadata(&b)?.nlink() == 2);
    let listed = names(place.path())?;
    place.cool()?;
    ensure!(names(place.path())? == listed, "a restart changed the names");
    place.finish()
}

pub fn names(dir: &std::path::Path) -> Result<Vec<std::ffi::OsString>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        names.push(entry?.file_name());
    }
    names.sort();
    Ok(names)
}
