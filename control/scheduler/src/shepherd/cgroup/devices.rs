//! Denies character devices to a cgroup: by the `devices` controller in version 1, and by a BPF program in version 2.
//!
//! The kernel knows a device by its numbers, so another file with the same numbers is denied too.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use nix::libc;
use rustix::process::{Resource, Rlimit};

const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// The programs of the cgroups above and below apply too, and each can deny.
const BPF_F_ALLOW_MULTI: u32 = 2;
const BPF_DEVCG_DEV_CHAR: u32 = 2;
/// The kernel's numbers have 12 bits for the major and 20 for the minor.
const MINOR_BITS: u32 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Device {
    major: u32,
    minor: u32,
}

impl Device {
    fn of(file: &str) -> io::Result<Device> {
        let meta = fs::metadata(file).map_err(|error| io::Error::other(format!("{file}: {error}")))?;
        if !meta.file_type().is_char_device() {
            return Err(io::Error::other(format!("{file} is no character device")));
        }
        Ok(Device { major: rustix::fs::major(meta.rdev()), minor: rustix::fs::minor(meta.rdev()) })
    }

    /// Whether a line of `devices.list`, such as `c 195:* rwm`, allows it.
    fn is_allowed_by(self, line: &str) -> bool {
        let is = |word: &str, number: u32| word == "*" || word.parse() == Ok(number);
        let words: Vec<&str> = line.split([' ', ':']).collect();
        matches!(words[..], ["c", major, minor, _] if is(major, self.major) && is(minor, self.minor))
    }
}

/// The devices of some files.
pub(super) fn of_files(files: &[String]) -> io::Result<BTreeSet<Device>> {
    files.iter().map(|file| Device::of(file)).collect()
}

pub(super) fn deny_in_v1(dir: &Path, devices: &BTreeSet<Device>) -> io::Result<()> {
    for Device { major, minor } in devices {
        fs::write(dir.join("devices.deny"), format!("c {major}:{minor} rwm"))?;
    }
    // Below a cgroup that lists what it allows, the kernel removes only an entry with exactly these numbers.
    let allowed = fs::read_to_string(dir.join("devices.list"))?;
    match allowed.lines().find(|line| devices.iter().any(|device| device.is_allowed_by(line))) {
        Some(line) => {
            Err(io::Error::other(format!("the agent's cgroup allows them with a wildcard: {line}")))
        }
        None => Ok(()),
    }
}

/// The kernel's `struct bpf_insn`, on a little-endian machine.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    value: u32,
}

/// A program that returns 0 for these devices, and 1 for all others. Its argument has three words: the kind of the device
/// and of the access, the major, and the minor.
fn program(devices: &BTreeSet<Device>) -> Vec<Instruction> {
    let with_value = |code, register, value| Instruction { code, registers: register, offset: 0, value };
    let load_word =
        |register: u8, offset| Instruction { code: 0x61, registers: 0x10 | register, offset, value: 0 };
    let set_result = |value| with_value(0xb7, 0, value);
    let and = |value| with_value(0x54, 2, value);
    let shift_left = |bits| with_value(0x64, 2, bits);
    let or_register_3 = with_value(0x4c, 0x32, 0);
    let skip_if_equal = |value, offset| Instruction { offset, ..with_value(0x16, 2, value) };
    let skip_unless_equal = |value, offset| Instruction { offset, ..with_value(0x56, 2, value) };
    let exit = with_value(0x95, 0, 0);
    let mut program = vec![
        set_result(1),
        load_word(2, 0),
        and(0xffff),
        skip_if_equal(BPF_DEVCG_DEV_CHAR, 1),
        exit,
        load_word(2, 4),
        shift_left(MINOR_BITS),
        load_word(3, 8),
        or_register_3,
    ];
    for Device { major, minor } in devices {
        program.extend([skip_unless_equal((major << MINOR_BITS) | minor, 2), set_result(0), exit]);
    }
    program.push(exit);
    program
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`. The kernel takes the rest as zeros.
#[repr(C)]
struct Load {
    program_type: u32,
    count: u32,
    instructions: u64,
    license: u64,
}

/// The start of `union bpf_attr` for `BPF_PROG_ATTACH`.
#[repr(C)]
struct Attach {
    cgroup: RawFd,
    program: RawFd,
    attach_type: u32,
    flags: u32,
}

/// The program stays attached until the cgroup is removed. Only a process with `CAP_SYS_ADMIN` or `CAP_BPF` can load it.
#[allow(unsafe_code)]
pub(super) fn deny_in_v2(dir: &Path, devices: &BTreeSet<Device>) -> io::Result<()> {
    // Before Linux 5.11, all programs of root count against this limit. If it stays too low, the load fails.
    let _ = rustix::process::setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None });
    let cgroup = File::open(dir)?;
    let instructions = program(devices);
    let load = Load {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        count: u32::try_from(instructions.len()).map_err(io::Error::other)?,
        instructions: instructions.as_ptr() as u64,
        license: c"MIT".as_ptr() as u64,
    };
    // SAFETY: the kernel only reads `load`, and the instructions and the text that it points to. All outlive the call.
    let loaded = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const load, size_of::<Load>()) };
    let loaded = RawFd::try_from(nix::Error::result(loaded)?).map_err(io::Error::other)?;
    // SAFETY: the kernel has just opened it, and nothing else knows of it.
    let loaded = unsafe { OwnedFd::from_raw_fd(loaded) };
    let attach = Attach {
        cgroup: cgroup.as_raw_fd(),
        program: loaded.as_raw_fd(),
        attach_type: BPF_CGROUP_DEVICE,
        flags: BPF_F_ALLOW_MULTI,
    };
    // SAFETY: the kernel only reads `attach`, which outlives the call.
    let attached =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, &raw const attach, size_of::<Attach>()) };
    Ok(nix::Error::result(attached).map(drop)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_wildcard_of_version_1_is_found() {
        let device = Device { major: 195, minor: 1 };
        let lines = ["c 195:* rwm", "c *:* r", "c 195:1 rw", "c 195:10 rwm", "b 195:1 rwm", "a *:* rwm"];
        assert_eq!(lines.map(|line| device.is_allowed_by(line)), [true, true, true, false, false, false]);
    }

    #[test]
    fn only_character_devices_can_be_denied() {
        for (file, is_ok) in [("/dev/null", true), ("/dev", false), ("/dev/no-such-gpu", false)] {
            assert_eq!(of_files(&[file.into()]).is_ok(), is_ok, "{file}");
        }
    }

    /// A host with version 1 has a hierarchy of version 2 without controllers, which is enough for a program.
    #[test]
    fn the_program_denies_its_devices_and_no_others() {
        let unified = Path::new("/sys/fs/cgroup/unified");
        if !rustix::process::geteuid().is_root() || !unified.join("cgroup.procs").exists() {
            return println!("skipped: needs root and {}", unified.display());
        }
        let dir = unified.join(format!("brickyard-test.{}", std::process::id()));
        fs::create_dir(&dir).unwrap();
        let unused = (0..300).map(|minor| Device { major: 4000, minor });
        let devices = unused.chain([Device::of("/dev/zero").unwrap()]).collect();
        let script = "echo 0 >cgroup.procs; for d in null zero full; do true </dev/$d && echo $d; done";
        let opened = deny_in_v2(&dir, &devices)
            .and_then(|()| Command::new("sh").args(["-c", script]).current_dir(&dir).output());
        ha::process_tree::remove_cgroup(&dir).unwrap();
        assert_eq!(String::from_utf8(opened.unwrap().stdout).unwrap(), "null\nfull\n");
    }
}
