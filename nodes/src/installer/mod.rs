//! The installer. It runs in an image's initramfs, and names the partition that the node is to boot.
//!
//! | the node's disks | action |
//! |---|---|
//! | empty | partition, write the image |
//! | initialised, same image | boot from disk |
//! | initialised, another image | rewrite the system partition only |
//! | hold something else | stop and report, unless the administrator has allowed a wipe |
//!
//! 1. It formats the data partition once, and never opens it afterwards.
//! 2. A disk's record names an image only while that image is complete and verified. So an interrupted installation
//!    is never booted, and the next boot repeats it.

mod choice;
mod client;
mod disk;
mod loader;
mod machine;
mod system;

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::boot::protocol::{self, Handover, Plan, Setting};
use crate::presence::Stage;
use choice::Step;
use client::Client;
use disk::{Disk, Partition, Record};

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
    let Some(handover) = Handover::from_options(&options)? else { return installed() };
    let card = machine::Card::bring_up(&handover)?;
    let client = Client::new(handover.server)?;
    match install(&client, &handover) {
        Ok(device) => card.bring_down().map(|()| device),
        Err(error) => {
            if let Err(unsent) = client.report(Stage::Stopped, &format!("{error:#}")) {
                eprintln!("brickyard: cannot report to the boot server: {unsent:#}");
            }
            Err(error)
        }
    }
}

/// After a boot from the disk.
fn installed() -> Result<PathBuf> {
    for path in machine::disks()? {
        let disk = Disk::open(&path)?;
        if disk.record()?.is_some_and(|record| record.image.is_some()) {
            return disk.device(Partition::System);
        }
    }
    anyhow::bail!("no disk has a complete system; boot this node from the network")
}

fn install(client: &Client, handover: &Handover) -> Result<PathBuf> {
    let plan: Plan = client.get_json(protocol::PLAN)?;
    if plan.image != handover.image {
        // The running kernel does not fit the modules of the image that was assigned since.
        machine::reboot()?;
    }
    let tell = |stage, message: String| {
        eprintln!("brickyard: {message}");
        client.report(stage, &message)
    };
    let paths = match &plan.disk {
        Some(name) => vec![PathBuf::from(format!("/dev/{name}"))],
        None => machine::disks()?,
    };
    let disks = paths.iter().map(|path| Disk::open(path)).collect::<Result<Vec<_>>>()?;
    let (disk, step) = choice::choose(&disks, &plan)?;
    if step == Step::Partition {
        tell(Stage::Installing, format!("partitioning {}", disk.path().display()))?;
        initialise(disk, &plan)?;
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
    let settings: Vec<Setting> = client.post_json(protocol::SETTINGS)?;
    let fetch = |path: &str, file: &mut _| client.download(path, file);
    let configured = system::configure(&device, &plan, &settings, fetch, step != Step::Boot);
    // A system that is damaged or full is written again at the next attempt.
    record.image = configured.is_ok().then(|| plan.system.blake3.clone());
    disk.set_record(&record).and(configured)?;
    tell(Stage::Booting, format!("booting {} from {}", plan.image, device.display()))?;
    Ok(device)
}

/// The record is written first, so that the disk counts as this node's if the rest is interrupted.
fn initialise(disk: &Disk, plan: &Plan) -> Result<()> {
    let (sizes, mut record) = (disk.sizes_for(plan)?, Record::new(plan));
    disk.set_record(&record)?;
    let table = disk.partition(&sizes)?;
    if plan.swap_mib > 0 {
        system::make_swap(&disk.device(Partition::Swap)?)?;
    }
    system::make_data(&disk.device(Partition::Data)?)?;
    record.table = Some(table);
    disk.set_record(&record)
}
