//! QEMU's command line.
//!
//! | module | job |
//! |---|---|
//! | here | the machine, its sockets, and the start of the process |
//! | `accelerator` | the choice between KVM and emulation |
//! | `processor` | processor models |
//! | `firmware` | UEFI, and kernels that QEMU boots directly |
//! | `disk`, `card`, `devices` | disks, network cards, the display and CD drives |
//! | `survey` | what this host can offer a guest |
//!
//! 1. QEMU gets every file as an open descriptor. No path or other unchecked text of a user reaches an option in which a
//!    comma has a meaning.
//! 2. A VM keeps its hardware. PCI slots follow the order of the options, so a new device needs a new key in `vm.toml`,
//!    and a fixed slot or a place at the end. The test is `a_released_vm_keeps_its_hardware` in `vms_hardware`.

pub(crate) mod accelerator;
mod card;
mod devices;
mod disk;
pub(crate) mod firmware;
pub(crate) mod processor;
mod survey;

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use files::{At, Result};
use ha::stage::{self, Launch};
use plan::config::machines::{Accelerator, Hypervisor};
use plan::config::size::Size;
use rustix::fs::MemfdFlags;

pub use crate::image::Firmware;
pub(crate) use devices::CDROMS_MAX;
pub use survey::Surveyor;

const PROGRAM: &str = "qemu-system-x86_64";
/// Red Hat's family has QEMU only here, off the search path.
const RED_HAT_PROGRAM: &str = "/usr/libexec/qemu-kvm";
const KVM: &str = "/dev/kvm";
/// The name of the first disk, for QMP.
pub(crate) const ROOT_DISK: &str = "root";

fn this() -> &'static Path {
    Path::new("QEMU")
}

/// This process's search path with the system's directories.
pub(crate) fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    path
}

/// Where this host has QEMU's program.
fn program() -> Option<PathBuf> {
    let is_program =
        |path: &PathBuf| path.metadata().is_ok_and(|found| found.permissions().mode() & 0o111 != 0);
    let search = search_path();
    std::env::split_paths(&search)
        .map(|dir| dir.join(PROGRAM))
        .chain([RED_HAT_PROGRAM.into()])
        .find(is_program)
}

/// Whether a process of this name is a QEMU. The kernel keeps 15 bytes of a name.
pub(crate) fn is_process_name(name: &str) -> bool {
    name.starts_with("qemu-system") || name == "qemu-kvm"
}

/// Whether this host has QEMU's program.
pub fn is_installed() -> bool {
    program().is_some()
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
    fn bare(accelerator: &str, user: &str) -> Qemu {
        let is_red_hat = program().is_some_and(|path| path == Path::new(RED_HAT_PROGRAM));
        let program = if is_red_hat { RED_HAT_PROGRAM } else { PROGRAM };
        let mut qemu = Qemu { args: vec![program.into()], fds: Vec::new(), user: user.to_owned() };
        qemu.args(["-nodefaults", "-no-user-config", "-display", "none", "-accel", accelerator]);
        qemu.args(["-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny"]);
        qemu
    }

    /// A machine without disks and cards. `cpu` replaces the cluster's processor model, and `machine` is a versioned
    /// machine type.
    pub fn new(
        name: &str,
        (cpus, cpu): (u32, Option<&str>),
        memory: Size,
        machine: Option<&str>,
        hypervisor: &Hypervisor,
    ) -> Result<Qemu> {
        let has_kvm =
            accelerator::choose(hypervisor.accelerator, hypervisor.account())?.0 == Accelerator::Kvm;
        let mut qemu = Qemu::bare(if has_kvm { "kvm" } else { "tcg,tb-size=128" }, hypervisor.account());
        let cpu = cpu.map_or_else(|| hypervisor.cpu.clone(), |model| processor::option(model, has_kvm));
        let cpu = processor::with_address_bits(cpu, memory);
        qemu.args(["-name", &name.replace(',', ",,"), "-machine", machine.unwrap_or("q35"), "-cpu", &cpu]);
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

    /// Adds a QMP monitor.
    pub fn monitor(&mut self, socket: impl Into<OwnedFd>) -> Result<()> {
        let fd = self.keep(socket)?;
        let device = self.socket(fd);
        self.args(["-qmp", &format!("chardev:{device}")]);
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
