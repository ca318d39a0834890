//! QEMU's command line.
//!
//! QEMU gets every file as an open descriptor. No path or other text of a user reaches an option in which a comma has a
//! meaning.

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use files::{At, Error, Result, refuse};
use ha::stage::{self, Launch};
use plan::config::machines::{Accelerator, Hypervisor};
use plan::config::size::Size;
use rustix::fs::{MemfdFlags, OFlags};
use serde_json::json;

use crate::card::Card;
use crate::image::Format;
use crate::image::format::Head;

const PROGRAM: &str = "qemu-system-x86_64";
const KVM: &str = "/dev/kvm";
/// The name of the first disk, for QMP.
pub(crate) const ROOT_DISK: &str = "root";
/// The most bytes of a kernel or an initramfs.
const BOOT_FILE_MAX: u64 = 1 << 30;
const PROBE_WITHIN: Duration = Duration::from_secs(5);

fn this() -> &'static Path {
    Path::new("QEMU")
}

/// This process's search path with the system's directories.
pub(crate) fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    path
}

/// Whether this host has QEMU's program.
pub fn is_installed() -> bool {
    let is_program = |dir: std::path::PathBuf| {
        dir.join(PROGRAM).metadata().is_ok_and(|found| found.permissions().mode() & 0o111 != 0)
    };
    std::env::split_paths(&search_path()).any(is_program)
}

/// The group that a process needs for KVM, unless that is root's.
pub fn kvm_group() -> Option<u32> {
    std::fs::metadata(KVM).ok().map(|device| device.gid()).filter(|gid| *gid != 0)
}

/// Lets the programs that this process starts inherit a descriptor, and returns its number.
pub(crate) fn pass_on(fd: impl AsFd) -> Result<RawFd> {
    rustix::io::fcntl_setfd(&fd, rustix::io::FdFlags::empty()).at("pass a descriptor to", this())?;
    Ok(fd.as_fd().as_raw_fd())
}

pub(crate) fn memory_file() -> Result<File> {
    Ok(rustix::fs::memfd_create("qemu", MemfdFlags::CLOEXEC).at("make a file for", this())?.into())
}

/// A command line, with the descriptors that it names.
#[derive(Debug)]
pub(crate) struct Qemu {
    args: Vec<String>,
    fds: Vec<OwnedFd>,
    /// The account for the QEMU of root.
    user: String,
}

impl Qemu {
    fn bare(accelerator: &str, hypervisor: &Hypervisor) -> Qemu {
        let mut qemu = Qemu { args: vec![PROGRAM.into()], fds: Vec::new(), user: hypervisor.user.clone() };
        qemu.args(["-nodefaults", "-no-user-config", "-display", "none", "-accel", accelerator]);
        qemu.args(["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny"]);
        qemu
    }

    /// A machine without disks and cards. `machine` is a versioned machine type.
    pub fn new(
        name: &str,
        cpus: u32,
        memory: Size,
        machine: Option<&str>,
        hypervisor: &Hypervisor,
    ) -> Result<Qemu> {
        let has_kvm = match hypervisor.accelerator {
            Accelerator::Auto => Path::new(KVM).exists() && runs_code("kvm", hypervisor)?,
            forced => forced == Accelerator::Kvm,
        };
        let mut qemu = Qemu::bare(if has_kvm { "kvm" } else { "tcg,tb-size=128" }, hypervisor);
        qemu.args([
            "-name",
            &name.replace(',', ",,"),
            "-machine",
            machine.unwrap_or("q35"),
            "-cpu",
            &hypervisor.cpu,
        ]);
        qemu.args(["-smp", &cpus.to_string(), "-m", &memory.to_string()]);
        qemu.args(["-device", "virtio-serial-pci", "-device", "virtio-rng-pci"]);
        Ok(qemu)
    }

    pub fn args<const N: usize>(&mut self, args: [&str; N]) {
        self.args.extend(args.map(str::to_owned));
    }

    fn keep(&mut self, fd: impl Into<OwnedFd>) -> Result<RawFd> {
        let fd = fd.into();
        let number = pass_on(&fd)?;
        self.fds.push(fd);
        Ok(number)
    }

    /// Adds a disk, which the guest finds by `name` as its serial number. The file's flags decide how QEMU uses it.
    pub fn disk(&mut self, name: &str, file: File, format: Format) -> Result<()> {
        let (head, meta) = (
            Head::read(&file).at("read a disk for", this())?,
            file.metadata().at("stat a disk for", this())?,
        );
        head.virtual_size(format, meta.len())
            .map_err(|why| Error::Refused(format!("the disk is refused: {why}")))?;
        let (flags, fd) = (rustix::fs::fcntl_getfl(&file).at("stat a disk for", this())?, self.keep(file)?);
        let mut node = json!({
            "node-name": name,
            "driver": format,
            "read-only": !flags.contains(OFlags::RDWR),
            "discard": "unmap",
            "cache": { "direct": flags.contains(OFlags::DIRECT) },
            // The run's guarded lock is the exclusion. The locks of a hung QEMU would only delay a failover.
            "file": { "driver": "file", "filename": format!("/dev/fdset/{fd}"), "locking": "off" },
        });
        if format == Format::Qcow2 {
            node["backing"] = serde_json::Value::Null;
        }
        let boot = if name == ROOT_DISK { ",bootindex=1" } else { "" };
        self.args(["-add-fd", &format!("fd={fd},set={fd}"), "-blockdev", &node.to_string()]);
        self.args([
            "-device",
            &format!("virtio-blk-pci,drive={name},serial={name},werror=stop,rerror=stop{boot}"),
        ]);
        Ok(())
    }

    /// Boots a kernel directly. QEMU opens these files again, maybe as another user, so it gets copies in memory.
    pub fn kernel(&mut self, kernel: Option<File>, initrd: Option<File>, append: Option<&str>) -> Result<()> {
        for (option, file) in [("-kernel", kernel), ("-initrd", initrd)] {
            let Some(file) = file else { continue };
            let mut copy = memory_file()?;
            if std::io::copy(&mut std::io::Read::take(file, BOOT_FILE_MAX + 1), &mut copy)
                .at("read the kernel for", this())?
                > BOOT_FILE_MAX
            {
                return refuse("a kernel or an initramfs may have at most 1 GiB".into());
            }
            let fd = self.keep(copy)?;
            self.args([option, &format!("/proc/self/fd/{fd}")]);
        }
        append.into_iter().for_each(|append| self.args(["-append", append]));
        Ok(())
    }

    pub fn card(&mut self, card: &Card, tap: RawFd) {
        let (mac, mtu) = (card.mac(), card.network.mtu());
        self.args(["-netdev", &format!("tap,id=tap{tap},fd={tap}")]);
        // Without a boot ROM the card is the same under every QEMU package.
        self.args(["-device", &format!("virtio-net-pci,netdev=tap{tap},mac={mac},host_mtu={mtu},romfile=")]);
    }

    /// Adds a character device for a connected socket, and returns its name.
    pub fn socket(&mut self, fd: RawFd) -> String {
        self.args(["-chardev", &format!("socket,id=socket{fd},fd={fd}")]);
        format!("socket{fd}")
    }

    pub fn console(&mut self, socket: impl Into<OwnedFd>) -> Result<()> {
        let fd = self.keep(socket)?;
        let device = self.socket(fd);
        self.args(["-serial", &format!("chardev:{device}")]);
        Ok(())
    }

    /// Adds a virtio serial port.
    pub fn port(&mut self, name: &str, socket: impl Into<OwnedFd>) -> Result<()> {
        let fd = self.keep(socket)?;
        let device = self.socket(fd);
        self.args(["-device", &format!("virtserialport,chardev={device},name={name}")]);
        Ok(())
    }

    /// Starts QEMU. It is killed when the calling thread ends.
    pub fn spawn(self, errors: Stdio) -> Result<Child> {
        let user = rustix::process::geteuid().is_root().then_some(self.user);
        let words = self.args.into_iter().map(Into::into).collect();
        let mut command = stage::command(
            &Launch { words, user, group: kvm_group(), directory: Some("/".into()) },
            None,
            None,
        )?;
        command
            .env_clear()
            .env("PATH", search_path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors);
        command.spawn().at("start", this())
    }
}

/// Whether an accelerator runs a firmware of two instructions. Some virtual hosts have a `/dev/kvm` that runs nothing.
fn runs_code(accelerator: &str, hypervisor: &Hypervisor) -> Result<bool> {
    /// `mov al, 21; out 0xf4, al`, at the reset vector. QEMU then exits with twice that number plus one.
    const CODE: [u8; 4] = [0xb0, 21, 0xe6, 0xf4];
    let (mut qemu, mut firmware) = (Qemu::bare(accelerator, hypervisor), memory_file()?);
    firmware
        .write_all(&[0; 1 << 16])
        .and_then(|()| firmware.write_all_at(&CODE, 0xfff0))
        .at("write a probe for", this())?;
    let fd = qemu.keep(firmware)?;
    qemu.args([
        "-m",
        "16M",
        "-bios",
        &format!("/proc/self/fd/{fd}"),
        "-device",
        "isa-debug-exit,iobase=0xf4",
    ]);
    let (mut child, begun) = (qemu.spawn(Stdio::null())?, Instant::now());
    while child.try_wait().at("wait for", this())?.is_none() && begun.elapsed() < PROBE_WITHIN {
        std::thread::sleep(Duration::from_millis(5));
    }
    let status = child.kill().and_then(|()| child.wait()).at("end", this())?;
    Ok(status.code() == Some(43))
}
