//! The process that opens a VM's files with its owner's rights and starts QEMU: `brickyard vm-runner SETUP`.

use std::ffi::OsString;
use std::os::fd::{AsFd, RawFd};
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::user_dir::UserDir;
use files::{At, Error, Result, refuse};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::console::Console;
use super::display::Display;
use super::pause::Pauser;
use super::streams::Server;
use crate::client::session::STREAMS;
use crate::cluster::members;
use crate::disks;
use crate::guest::Guest;
use crate::image::{DISK, Format, INITRD, KERNEL, UEFI_CODE, UEFI_VARS};
use crate::messages::{Assignment, Order};
use crate::paths::VmPaths;
use crate::qemu::{Firmware, Qemu, ROOT_DISK, firmware};
use crate::seed::{self, Seed};
use crate::snapshot;

/// The hidden subcommand that calls [`main`].
pub const NAME: &str = "vm-runner";

/// The argument, as JSON. The descriptors are inherited.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    pub root: PathBuf,
    pub assignment: Assignment,
    pub qmp: RawFd,
    pub taps: Vec<RawFd>,
}

/// Runs until QEMU ends. The last line on standard error says why it has failed.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let setup = args.first().and_then(|setup| serde_json::from_slice(setup.as_encoded_bytes()).ok());
    match setup.ok_or_else(|| Error::Config(format!("{NAME} is started by the agent"))).and_then(run) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn hardware(setup: &Setup, dir: &UserDir) -> Result<Qemu> {
    let Assignment { vm, spec, cards, hypervisor, machine, order, .. } = &setup.assignment;
    let mut qemu =
        Qemu::new(vm, (spec.cpus, spec.cpu.as_deref()), spec.memory, machine.as_deref(), hypervisor)?;
    let monitor = qemu.socket(setup.qmp);
    qemu.args(["-S", "-qmp", &format!("chardev:{monitor}")]);
    if let Order::Receive(_) = order {
        qemu.args(["-incoming", "defer"]);
    } else {
        // A command that is replacing the disks finishes first.
        let _lock = snapshot::lock(dir)?;
        if spec.format == Format::Raw {
            disks::pad(dir, DISK)?;
        }
        spec.data_disks.iter().try_for_each(|disk| disk.prepare(dir))?;
        let (disk, image) = (Disk::default(), Seed::read(dir, &spec.hostname, cards)?.image()?);
        disk.publish(&dir.path(), seed::FILE, &image, 0o600)?;
        disk.remove(&dir.path().join(members::OUTCOME))?;
        disk.remove_tree(&dir.path().join(STREAMS))?;
        disk.make_dir(&dir.path().join(STREAMS), 0o700)?;
    }
    // The guest has a cache of its own, and a second one on the host would only take memory.
    qemu.disk(ROOT_DISK, dir.file_with(DISK, OFlags::RDWR | OFlags::DIRECT)?, spec.format)?;
    qemu.disk(seed::DISK, dir.file(seed::FILE)?, Format::Raw)?;
    qemu.kernel(
        disk::optional(dir.file(KERNEL))?,
        disk::optional(dir.file(INITRD))?,
        spec.append.as_deref(),
    )?;
    cards.iter().zip(&setup.taps).for_each(|(card, tap)| qemu.card(card, *tap));
    // They follow the cards, whose names in the guest depend on their PCI slots.
    for disk in &spec.data_disks {
        qemu.disk(&disk.serial(), dir.file_with(&disk.file(), OFlags::RDWR | OFlags::DIRECT)?, Format::Raw)?;
    }
    if spec.firmware == Firmware::Uefi {
        if !matches!(order, Order::Receive(_)) {
            firmware::provide(&dir.path())?;
        }
        qemu.uefi(dir.file(UEFI_CODE)?, dir.file_with(UEFI_VARS, OFlags::RDWR | OFlags::DIRECT)?)?;
    }
    spec.cdroms.iter().enumerate().try_for_each(|(index, name)| qemu.cdrom(index, dir.file(name)?))?;
    Ok(qemu)
}

fn run(setup: Setup) -> Result<ExitCode> {
    let Assignment { vm, uid, directory, spec, .. } = &setup.assignment;
    let path = Layout::new(&setup.root).vms().join(vm);
    let dir = Arc::new(UserDir::open(&path)?);
    if (dir.uid, dir.inode) != (*uid, *directory) {
        return refuse("its directory has been replaced".into());
    }
    if *uid != 0 {
        ha::oom::set(ha::oom::VM).at("set oom_score_adj for", &path)?;
    }
    let mut qemu = hardware(&setup, &dir)?;
    let (guest, console) = (Arc::new(Guest::attach(&mut qemu)?), Arc::new(Console::attach(&mut qemu)?));
    let display = spec.display.then(|| Display::attach(&mut qemu)).transpose()?;
    let mut child = qemu.spawn(Stdio::inherit())?;
    let start = |name: &str, work: Box<dyn FnOnce() + Send>| {
        std::thread::Builder::new().name(name.into()).spawn(work).at("start a thread for", &path)
    };
    let recorder = start("console", {
        let (console, dir) = (console.clone(), dir.clone());
        Box::new(move || console.record(&dir))
    })?;
    let is_member = spec.cluster.is_some();
    let supervisor = std::io::stdin().as_fd().try_clone_to_owned().at("find the supervisor of", &path)?;
    let serve = move || {
        if let Ok(pauser) = Pauser::wait_for_guest(supervisor.into()) {
            std::thread::scope(|scope| {
                is_member.then(|| scope.spawn(|| members::keep_current(&dir, &guest)));
                Server {
                    dir: &dir,
                    guest: &guest,
                    console: &console,
                    display: display.as_ref(),
                    pauser: &pauser,
                }
                .serve();
            });
        }
    };
    start("streams", Box::new(serve))?;
    let status = child.wait().at("wait for the QEMU of", &path)?;
    if recorder.join().is_err() || status.code().is_none() {
        return refuse(format!("QEMU has ended with {status}"));
    }
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
