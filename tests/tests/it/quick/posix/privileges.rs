//! Bits of a mode that programs get rights from go when somebody changes the file who must not keep them, and capabilities whoever changes it.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::run::{NOBODY, need};
use brickyard_tests::{HostCluster, Run, Shape, TestDir};
use rustix::fs::{FallocateFlags, OFlags, Uid, XattrFlags, fallocate, getxattr, setxattr};
use rustix::io::Errno;

/// A group that nobody is in.
const FOREIGN_GROUP: u32 = 4711;
/// The attribute that holds capabilities.
const NAME: &str = "security.capability";
/// What `setcap cap_sys_admin+ep` sets.
const CAPABILITIES: [u8; 20] = [1, 0, 0, 2, 0, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn mode(path: &Path) -> Result<u32> {
    Ok(std::fs::metadata(path)?.permissions().mode() & 0o7777)
}

/// Makes a file of that user with this mode.
fn file(path: &Path, mode: u32) -> Result<()> {
    std::fs::write(path, [1; 8192])?;
    std::os::unix::fs::chown(path, Some(NOBODY), Some(FOREIGN_GROUP))?;
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?)
}

#[test]
fn who_changes_the_content_takes_them_away() -> Result<()> {
    let place = TestDir::new()?;
    for order in [
        "dd if=/dev/zero of=\"$1\" bs=4096 count=1 conv=notrunc oflag=direct status=none",
        "dd if=/dev/zero of=\"$1\" bs=4096 count=1 conv=notrunc status=none",
        "truncate -s 100 \"$1\"",
        "fallocate -p -o 0 -l 4096 \"$1\"",
    ] {
        for (before, after) in
            [(0o6755, 0o755), (0o4755, 0o755), (0o2755, 0o755), (0o6644, 0o644), (0o755, 0o755)]
        {
            let path = place.join("file");
            file(&path, before)?;
            Run::as_user(NOBODY, "sh").args(["-c", order, "sh"]).arg(&path).cwd("/").ok()?;
            ensure!(mode(&path)? == after, "{order}: {before:o} is {:o} now", mode(&path)?);
            std::fs::remove_file(&path)?;
        }
    }
    // Who may keep them does.
    let path = place.join("kept");
    file(&path, 0o6755)?;
    let order = "dd if=/dev/zero of=\"$1\" bs=4096 count=1 conv=notrunc oflag=direct status=none";
    Run::bash(order).arg("sh").arg(&path).ok()?;
    ensure!(mode(&path)? == 0o6755);
    place.finish()
}

#[test]
fn who_changes_a_program_takes_its_capabilities_away() -> Result<()> {
    let place = TestDir::new()?;
    let path = place.join("program");
    std::fs::write(&path, [1; 8192])?;
    setxattr(&path, "user.other", b"stays", XattrFlags::empty())?;
    for flags in [OFlags::empty(), OFlags::DIRECT] {
        let program = File::options().write(true).custom_flags(flags.bits() as i32).open(&path)?;
        for _ in 0..3 {
            setxattr(&path, NAME, &CAPABILITIES, XattrFlags::empty())?;
            program.write_all_at(&[2; 4096], 0)?;
            let left = getxattr(&path, NAME, &mut [0_u8; 64]);
            ensure!(left == Err(Errno::NODATA), "written with {flags:?}: {left:?}");
            // From now on it is known that there are none, until the next time.
            program.write_all_at(&[3; 4096], 0)?;
        }
    }
    ensure!(getxattr(&path, "user.other", &mut [0_u8; 64]) == Ok(5), "others go, too");
    place.finish()
}

/// They are given on one machine while a user has the file open on another one.
#[test]
fn privileges_from_another_machine_go_too() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
    for how in ["write", "truncate", "fallocate"] {
        let path = here.join(how);
        file(&path, 0o755)?;
        let open = File::options().write(true).open(there.join(how))?;
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o6755))?;
        setxattr(&path, NAME, &CAPABILITIES, XattrFlags::empty())?;
        let user = std::thread::spawn(move || {
            rustix::thread::set_thread_uid(Uid::from_raw(NOBODY))?;
            match how {
                "write" => open.write_all_at(b"evil", 0),
                "truncate" => open.set_len(4),
                _ => Ok(fallocate(&open, FallocateFlags::ZERO_RANGE, 0, 4)?),
            }
        });
        user.join().map_err(|_| anyhow::anyhow!("it panicked"))??;
        let left = (mode(&path)?, getxattr(&path, NAME, &mut [0_u8; 64]));
        ensure!(left == (0o755, Err(Errno::NODATA)), "after {how}: {left:?}");
    }
    cluster.finish()
}

/// Attributes called `trusted.*` are root's: others hear neither their names nor what they say.
#[test]
fn trusted_attributes_are_shown_to_root_only() -> Result<()> {
    need(&[("getfattr", "attr")])?;
    let place = TestDir::new()?;
    let path = place.join("file");
    std::fs::write(&path, b"x")?;
    for name in ["trusted.secret", "user.open"] {
        setxattr(&path, name, b"word", XattrFlags::empty())?;
    }
    for (user, sees) in [(0, true), (NOBODY, false)] {
        let ask = |args: &[&str]| {
            Run::as_user(user, "getfattr").arg("--absolute-names").args(args).arg(&path).cwd("/").run()
        };
        let all = ask(&["-d", "-m", "-"])?.success()?;
        let told = all.text() + &all.error_text();
        ensure!(told.contains("user.open") && told.contains("trusted.") == sees, "user {user}: {told}");
        let one = ask(&["-n", "trusted.secret"])?;
        ensure!(one.status.success() == sees && one.text().contains("word") == sees, "user {user}: {one:?}");
    }
    place.finish()
}

#[test]
fn who_is_not_in_the_group_takes_its_bit_away_with_a_list() -> Result<()> {
    need(&[("setfacl", "acl")])?;
    let place = TestDir::new()?;
    let path = place.join("file");
    file(&path, 0o2755)?;
    Run::new("setfacl").args(["-m", "u:1001:rwx"]).arg(&path).ok()?;
    ensure!(mode(&path)? == 0o2775, "root keeps it");
    Run::as_user(NOBODY, "setfacl").args(["-m", "u:1002:rwx"]).arg(&path).cwd("/").ok()?;
    ensure!(mode(&path)? == 0o775, "{:o}", mode(&path)?);
    // Other attributes have nothing to do with it.
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o2775))?;
    Run::as_user(NOBODY, "setfattr").args(["-n", "user.a", "-v", "b"]).arg(&path).cwd("/").ok()?;
    ensure!(mode(&path)? == 0o2775);
    place.finish()
}
