//! Disks on loop devices and in temporary directories. The devices need root.
#![allow(clippy::unwrap_used)]

use std::process::{Command, Stdio};

use rustix::fs::OFlags;
use tempfile::TempDir;
use wire::id::BrickId;

use super::*;

/// A loop device on a sparse file.
struct Loop {
    dir: TempDir,
    path: PathBuf,
}

impl Loop {
    fn new(size: &str) -> Loop {
        let dir = tempfile::tempdir().unwrap();
        let script = "truncate -s $0 $1/image; losetup --find --show --partscan $1/image";
        let path = step::output(["sh", "-ec", script, size, dir.path().to_str().unwrap()]).unwrap();
        Loop { dir, path: path.trim().into() }
    }

    /// Runs a script that has the device as `$0`.
    fn sh(&self, script: &str) -> String {
        let script = format!("cd \"$1\"; {script}");
        step::output([Path::new("sh"), Path::new("-ec"), script.as_ref(), &self.path, self.dir.path()])
            .unwrap()
    }

    fn inspect(&self, table: &[Line], may_format: bool) -> Result<Disk> {
        Ok(inspect_in(self.dir.path(), table, std::slice::from_ref(&self.path), may_format)?.remove(0))
    }

    fn device(&self) -> Device {
        self.inspect(&[], true).unwrap().device.unwrap()
    }

    #[track_caller]
    fn is_refused_and_unchanged(&self, words: &str) {
        self.sh("sync $0; cp --sparse=always image before");
        let error = self.inspect(&[], true).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
        self.sh("sync $0; cmp image before");
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        self.sh("blockdev --setrw $0; losetup --detach $0");
    }
}

fn lacks_root() -> bool {
    let lacks = !rustix::process::geteuid().is_root();
    if lacks {
        println!("skipped: needs root");
    }
    lacks
}

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn inspect_in(dir: &Path, table: &[Line], paths: &[PathBuf], may_format: bool) -> Result<Vec<Disk>> {
    let host = Host { root: dir.join("srv"), table: table.to_vec() };
    let formatting = Formatting { format: may_format, ..Formatting::default() };
    let wanted = Wanted { paths, formatting, cluster: Some(CLUSTER), mount: &dir.join("mnt") };
    let mut problems = Problems::default();
    let disks = host.inspect(&wanted, &mut problems);
    problems.finish().map(|()| disks)
}

fn write_at(offset: u64) -> String {
    format!("printf x | dd of=$0 bs=1 seek={offset} conv=fsync")
}

#[test]
fn a_device_that_holds_anything_is_never_written() {
    if lacks_root() {
        return;
    }
    for (script, words) in [
        ("mkfs.ext4 -q $0", "signature of ext4"),
        ("mkswap $0", "signature of swap"),
        ("echo label: gpt | sfdisk $0", "signature of gpt"),
        ("echo label: dos | sfdisk $0", "signature of dos"),
        ("addpart $0 1 2048 2048", "has partitions"),
        ("mkfs.ext4 -q $0; wipefs --all $0", "data near byte 0"),
        ("head -c 1M /dev/urandom >$0", "data near byte 0"),
        (&write_at((33 << 20) + 4097), "data near byte 34607104"),
        (&write_at((64 << 20) - 1), "data near byte 67104768"),
        ("blockdev --setro $0", "read-only"),
    ] {
        let disk = Loop::new("64M");
        disk.sh(script);
        disk.is_refused_and_unchanged(words);
    }
}

#[test]
fn a_large_device_is_sampled_at_its_end() {
    if lacks_root() {
        return;
    }
    let disk = Loop::new("4T");
    disk.sh(&write_at((4 << 40) - (9 << 20)));
    assert!(disk.inspect(&[], true).unwrap_err().to_string().contains("has data"));
}

/// udev, `blkid`, `smartd` and `losetup` open a device for a moment. multipath's probe opens it exclusively.
#[test]
fn a_device_is_accepted_after_a_probe() {
    if lacks_root() {
        return;
    }
    let disk = Loop::new("64M");
    for flags in [OFlags::empty(), OFlags::EXCL] {
        let probe = || {
            let open = rustix::fs::open(&disk.path, flags | OFlags::CLOEXEC, 0.into()).unwrap();
            Command::new("sleep").arg("0.5").stdin(open).spawn().unwrap()
        };
        let mut before_check = probe();
        let device = disk.device();
        before_check.wait().unwrap();
        let mut before_format = probe();
        device.format().unwrap();
        before_format.wait().unwrap();
        disk.sh("dd if=/dev/zero of=$0 bs=1M count=64 conv=fsync");
    }
}

#[test]
fn a_finished_format_is_ours_by_its_claim_and_then_by_its_line() {
    if lacks_root() {
        return;
    }
    let disk = Loop::new("64M");
    let first = disk.inspect(&[], true).unwrap();
    let device = first.device.unwrap();
    assert!(!device.is_formatted().unwrap());
    device.format().unwrap();
    let second = disk.inspect(&[], false).unwrap();
    assert_eq!(second.line, first.line);
    assert!(second.device.unwrap().is_formatted().unwrap());

    device.remove_claim().unwrap();
    disk.sh("e2fsck -fn $0");
    assert_eq!(disk.inspect(first.line.as_slice(), false).unwrap().line, first.line);
    disk.is_refused_and_unchanged("signature of ext4");
}

#[test]
fn an_interrupted_format_is_repeated_unless_another_has_used_the_device() {
    if lacks_root() {
        return;
    }
    let interrupted = || {
        let disk = Loop::new("200M");
        disk.device().format().unwrap();
        disk.sh("dd if=/dev/zero of=$0 bs=4096 count=1 conv=fsync");
        disk
    };
    let disk = interrupted();
    assert!(disk.inspect(&[], false).is_err());
    disk.device().format().unwrap();
    disk.sh("e2fsck -fn $0");

    for (script, words) in [
        ("mkfs.ext4 -q $0 100m", "signature of ext4"),
        (&write_at(0), "has data"),
        (&write_at(100 << 20), "has data"),
    ] {
        let disk = interrupted();
        disk.sh(script);
        disk.is_refused_and_unchanged(words);
    }
}

#[test]
fn directories_keep_their_names() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    for name in ["a b", "c/d", "e", "mnt/in", "srv/disk2/other"] {
        std::fs::create_dir_all(at(name)).unwrap();
    }
    brick_server::format(&at("ours"), CLUSTER, BrickId(1)).unwrap();
    brick_server::format(&at("theirs"), ClusterId([8; 16]), BrickId(1)).unwrap();
    let run = |table: &[Line], names: &[&str]| {
        inspect_in(dir.path(), table, &names.iter().map(|name| at(name)).collect::<Vec<_>>(), false)
    };
    let names = |disks: &[Disk]| disks.iter().map(|disk| disk.name.clone()).collect::<Vec<_>>();

    let first = run(&[], &["a b", "srv/disk1", "ours"]).unwrap();
    assert_eq!(names(&first), ["disk3", "disk1", "disk4"]);
    let table: Vec<Line> = first.into_iter().filter_map(|disk| disk.line).collect();
    assert_eq!(
        names(&run(&table, &["e", "ours", "srv/disk1", "a b/"]).unwrap()),
        ["disk5", "disk4", "disk1", "disk3"]
    );

    for (given, words) in [
        (&["theirs"][..], "another cluster"),
        (&["c"], "holds no brick"),
        (&["sdz"], "does not exist"),
        (&["mnt/in"], "overlaps"),
        (&["srv/namespace"], "overlaps"),
        (&["srv"], "overlaps"),
        (&["e", "c/../e"], "each disk once"),
    ] {
        let error = run(&[], given).unwrap_err().to_string();
        assert!(error.contains(words), "{given:?}: {error}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn an_empty_device_needs_the_option_no_user_and_one_name() {
        if lacks_root() {
            return;
        }
        let disk = Loop::new("64M");
        assert!(disk.inspect(&[], false).unwrap_err().to_string().contains("add --format"));

        let exclusive = rustix::fs::open(&disk.path, OFlags::EXCL | OFlags::CLOEXEC, 0.into());
        disk.is_refused_and_unchanged("in use");
        drop(exclusive);
        let open = std::fs::File::open(&disk.path).unwrap();
        let mut user = Command::new("cat").stdin(Stdio::piped()).stderr(open).spawn().unwrap();
        disk.is_refused_and_unchanged("has it open");
        user.wait().unwrap();

        disk.sh("ln -s $0 link; cp -a $0 node");
        for alias in ["link", "node"] {
            let paths = [disk.path.clone(), disk.dir.path().join(alias)];
            let error = inspect_in(disk.dir.path(), &[], &paths, true).unwrap_err().to_string();
            assert!(error.contains("give each disk once"), "{error}");
        }

        let device = disk.device();
        disk.sh(&write_at(5 << 20));
        assert!(device.format().unwrap_err().to_string().contains("has data"), "data after the check");
    }
}
