//! Nodes for tests: daemons on made-up root directories, and QEMU machines that boot from the network.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::fleet::{Fleet, ROOT};
use crate::hosts::Process;
use crate::machine::Machine;
use crate::wait;

/// A node's daemon. Its `systemctl` only notes what it is asked, and the test acts on that.
#[derive(Debug)]
pub struct Daemon {
    /// The daemon.
    pub process: Process,
    sysroot: PathBuf,
    boots: u32,
}

impl Daemon {
    /// Starts the daemon of the node `name` on one of a fleet's machines.
    pub fn start(fleet: &Fleet, machine: usize, name: &str) -> Result<Daemon> {
        let sysroot = fleet.storage.workshop().dir(&format!("root-{name}"))?;
        let (node, dir) = (&fleet.nodes[machine], sysroot.display());
        node.sh(&format!(
            "cd {dir}; mkdir -p etc proc/sys/kernel/random var/log
             echo root:x:0:0::/root:/bin/sh >etc/passwd; printf 'root:x:0:\\nusers:x:100:\\n' >etc/group
             echo 127.0.0.1 localhost >etc/hosts; : >asked
             printf '#!/bin/sh\\necho $1 >>{dir}/asked\\n' >systemctl; chmod +x systemctl"
        ))?;
        let args =
            format!("node daemon --root {ROOT} --host {name} --sysroot {dir} --systemctl {dir}/systemctl");
        let mut daemon = Daemon { process: node.machine.process(&args), sysroot, boots: 0 };
        daemon.boot().map(|()| daemon)
    }

    /// Starts it as after a reboot.
    pub fn boot(&mut self) -> Result<()> {
        self.boots += 1;
        std::fs::write(self.path("proc/sys/kernel/random/boot_id"), self.boots.to_string())?;
        std::fs::write(self.path("asked"), "")?;
        self.process.start().map(drop)
    }

    /// A path in its root directory.
    pub fn path(&self, path: &str) -> PathBuf {
        self.sysroot.join(path)
    }

    /// The verbs that `systemctl` has got since the last boot.
    pub fn asked(&self) -> Result<Vec<String>> {
        Ok(std::fs::read_to_string(self.path("asked"))?.lines().map(str::to_owned).collect())
    }

    /// Waits until `systemctl` has got a verb.
    pub fn until_asked(&self, verb: &str) -> Result<()> {
        let what = format!("{} is asked to {verb}", self.sysroot.display());
        wait::until_true(&what, crate::fleet::LIMIT, || Ok(self.asked()?.iter().any(|asked| asked == verb)))
    }
}

/// The MAC address of [`Bare`].
pub const MAC: &str = "52:54:00:00:00:f0";

/// How a disk of [`Bare`] is attached.
#[derive(Debug, Clone, Copy)]
pub enum Bus {
    /// As `vda`.
    Virtio,
    /// As `sda`.
    Scsi,
    /// As `nvme0n1`.
    Nvme,
}

/// An emulated machine whose card is on the fleet's network, which has no route out.
#[derive(Debug)]
pub struct Bare {
    qemu: Option<Process>,
    machine: Machine,
    dir: PathBuf,
    /// Its memory in MiB, and whether its firmware is UEFI.
    hardware: (u32, bool),
    /// The serial number and the bus of each disk, in the order of their insertion.
    disks: Vec<(&'static str, Bus)>,
}

impl Bare {
    /// A machine without a disk, switched off.
    pub fn new(fleet: &mut Fleet, memory_mib: u32, is_uefi: bool) -> Result<Bare> {
        let dir = fleet.storage.workshop().dir("bare")?;
        let mut machine = Machine::new("bare", &fleet.storage.new_host()?, &dir)?;
        machine.shell(
            "ip address flush dev eth0; ip link add br0 type bridge; ip tuntap add tap0 mode tap
             for card in eth0 tap0; do ip link set $card master br0 up; done; ip link set br0 up",
        )?;
        Ok(Bare { qemu: None, machine, dir, hardware: (memory_mib, is_uefi), disks: Vec::new() })
    }

    /// The file of the disk with a serial number.
    pub fn disk(&self, serial: &str) -> PathBuf {
        self.dir.join(serial)
    }

    /// Adds an empty disk. The firmware boots the disk that was inserted first, and the kernel names it last.
    pub fn insert_disk(&mut self, serial: &'static str, bus: Bus, mib: u64) -> Result<()> {
        self.disks.push((serial, bus));
        Ok(std::fs::File::create(self.disk(serial))?.set_len(mib << 20)?)
    }

    /// Takes all its disks out.
    pub fn remove_disks(&mut self) {
        self.disks.clear();
    }

    fn disk_args(&self, boot_order: u8) -> String {
        let args = self.disks.iter().enumerate().rev().map(|(place, (serial, bus))| {
            let device = match bus {
                Bus::Virtio => "virtio-blk-pci",
                Bus::Scsi => "virtio-scsi-pci -device scsi-hd",
                Bus::Nvme => "nvme",
            };
            let boot = if place == 0 { format!(",bootindex={boot_order}") } else { String::new() };
            format!(
                "-drive if=none,id={serial},format=raw,cache=unsafe,file={} -device {device},drive={serial},serial={serial}{boot}",
                self.disk(serial).display()
            )
        });
        args.collect::<Vec<_>>().join(" ")
    }

    /// Switches it on. It boots from the network, or else from its disk.
    pub fn start(&mut self, from_network: bool) -> Result<()> {
        let (dir, (memory, is_uefi)) = (self.dir.display(), self.hardware);
        let (card_order, disk_order) = if from_network { (1, 2) } else { (2, 1) };
        // Without its ROM, the card boots as a real one does: the firmware fetches iPXE by TFTP.
        let (mut firmware, rom) = (String::new(), if is_uefi { ",romfile=" } else { "" });
        if is_uefi {
            std::fs::copy("/usr/share/OVMF/OVMF_VARS_4M.fd", self.dir.join("vars"))?;
            firmware = format!(
                "-drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd -drive if=pflash,format=raw,file={dir}/vars"
            );
        }
        let args = format!(
            "-M q35 -cpu Westmere -accel tcg -m {memory} -nodefaults -display none -serial file:{dir}/console -device virtio-rng-pci {firmware} \
             -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,mac={MAC},bootindex={card_order}{rom} \
             {}",
            self.disk_args(disk_order)
        );
        self.qemu.insert(self.machine.program("/usr/bin/qemu-system-x86_64", &args)).spawn().map(drop)
    }

    /// What it has written to its serial port since it was switched on.
    pub fn console(&self) -> String {
        read_lossy(&self.dir.join("console"))
    }

    /// Cuts its power.
    pub fn cut_power(&mut self) -> Result<()> {
        self.qemu.take().context("it is off")?.kill9()
    }

    /// Waits until it has switched itself off.
    pub fn until_off(&mut self, limit: Duration) -> Result<()> {
        let qemu = self.qemu.as_mut().context("it is off")?;
        wait::until("the machine is off", limit, || qemu.try_end()).map(drop)
    }
}

fn read_lossy(path: &Path) -> String {
    std::fs::read(path)
        .map_or_else(|error| error.to_string(), |bytes| String::from_utf8_lossy(&bytes).into_owned())
}

impl Drop for Bare {
    fn drop(&mut self) {
        // The test runner shows this only if the test has failed.
        eprintln!("-- the console, last lines:\n{}", crate::run::last_lines(&self.console(), 60));
    }
}
