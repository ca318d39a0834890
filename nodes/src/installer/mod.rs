//! The installer. It runs in an image's initramfs, and names the partition that the node is to boot.
//!
//! | the node's disks | action |
//! |---|---|
//! | one is this node's, with the same image | boot from that disk |
//! | one is this node's, with another image | rewrite its system partition only |
//! | none is, and the node was installed before | wait for that disk, unless the administrator has allowed a wipe |
//! | empty | partition, write the image |
//! | hold something else | stop and report, unless the administrator has allowed a wipe |
//!
//! 1. It formats the data partition once, and never opens it afterwards.
//! 2. A disk's record names an image only while that image is complete and verified. So an interrupted installation
//!    is never booted, and the next boot repeats it.

mod binding;
mod choice;
mod client;
mod disk;
pub(crate) mod identity;
mod loader;
mod machine;
mod scan;
mod system;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::boot::protocol::{self, Handover, Plan, Setting};
use crate::presence::Stage;
use choice::{Step, Undecided};
use client::Client;
use disk::{Partition, Record};
use scan::Opened;

/// The list of disks must stay the same for this long before a boot.
const QUIET: Duration = Duration::from_secs(1);
/// The same before a disk is partitioned, because a late disk can change the choice.
const QUIET_TO_PARTITION: Duration = Duration::from_secs(10);

/// Prepares this machine's disk if it has booted from the network, and returns the device of its system partition.
///
/// # Errors
/// Why the node cannot boot now. The boot server gets a report if it is reachable. The caller retries.
pub fn run() -> Result<PathBuf> {
    let options =
        std::fs::read_to_string("/proc/cmdline").context("cannot read the kernel's command line")?;
    // On any other machine, a mistyped command must not reach the disks.
    ensure!(
        std::path::Path::new(loader::DIR).is_dir(),
        "this command runs only in the initramfs of a system image"
    );
    let Some(handover) = Handover::from_options(&options)? else { return installed(&options) };
    let card = machine::Card::bring_up(&handover)?;
    let client = Client::new(handover.server)?;
    match install(&client, &handover) {
        Ok(device) => card.bring_down().map(|()| device),
        Err(error) => {
            let described = error.downcast_ref::<Undecided>().map_or(&[][..], |stop| &stop.described[..]);
            if let Err(unsent) = client.report(Stage::Stopped, &format!("{error:#}"), described) {
                eprintln!("brickyard: cannot report to the boot server: {unsent:#}");
            }
            Err(error)
        }
    }
}

/// After a boot from the disk.
fn installed(options: &str) -> Result<PathBuf> {
    let disks = scan::disks(QUIET)?;
    let cards: Vec<_> = machine::cards()?.into_iter().map(|(_, mac)| mac).collect();
    binding::booted_disk(&disks, options, &cards)?.device(Partition::System)
}

fn install(client: &Client, handover: &Handover) -> Result<PathBuf> {
    let plan: Plan = client.get_json(protocol::PLAN)?;
    if plan.image != handover.image {
        // The running kernel does not fit the modules of the image that was assigned since.
        machine::reboot()?;
    }
    let tell = |stage, message: String| {
        eprintln!("brickyard: {message}");
        client.report(stage, &message, &[])
    };
    let mut disks = scan::disks(QUIET)?;
    if choice::choose(&disks, &plan)?.1 == Step::Partition {
        disks = scan::disks(QUIET_TO_PARTITION)?;
    }
    let (chosen, step) = choice::choose(&disks, &plan)?;
    let disk = &chosen.disk;
    if step == Step::Partition {
        tell(Stage::Installing, format!("partitioning {}", disk.path().display()))?;
        initialise(chosen, &plan)?;
    }
    let (device, mut record) =
        (disk.device(Partition::System)?, disk.record()?.context("the disk has lost its record")?);
    if step != Step::Boot {
        let room = disk.size_of(Partition::System)?;
        ensure!(
            plan.system.size <= room,
            "{} does not fit into the system partition of {} MiB",
            plan.image,
            room >> 20
        );
        tell(Stage::Installing, format!("writing {} to {}", plan.image, device.display()))?;
        record.image = None;
        disk.set_record(&record)?;
        system::write(&device, &plan, |file| client.download(protocol::DISK, file))?;
        system::grow(&device)?;
        loader::install(disk)?;
    }
    loader::set_boot_flag(disk, machine::is_uefi())?;
    let mut settings: Vec<Setting> = client.post_json(protocol::SETTINGS)?;
    binding::bind(&mut settings, disk, &handover.mac)?;
    let fetch = |path: &str, file: &mut _| client.download(path, file);
    let configured = system::configure(&device, &plan, &settings, fetch, step != Step::Boot);
    // A system that is damaged or full is written again at the next attempt.
    record.image = configured.is_ok().then(|| plan.system.blake3.clone());
    disk.set_record(&record).and(configured)?;
    tell(Stage::Booting, format!("booting {} from {}", plan.image, device.display()))?;
    Ok(device)
}

/// The record is written first, so that the disk counts as this node's if the rest is interrupted.
fn initialise(Opened { disk, fingerprint, .. }: &Opened, plan: &Plan) -> Result<()> {
    let (sizes, mut record) = (disk.sizes_for(plan)?, Record::new(plan));
    record.fingerprint = (plan.disk.as_deref() == Some(fingerprint.as_str())).then(|| fingerprint.clone());
    disk.set_record(&record)?;
    let table = disk.partition(&sizes)?;
    if plan.swap_mib > 0 {
        system::make_swap(&disk.device(Partition::Swap)?)?;
    }
    system::make_data(&disk.device(Partition::Data)?)?;
    record.table = Some(table);
    disk.set_record(&record)
}
