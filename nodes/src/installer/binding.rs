//! Ties an installed system to its own disk and its own machine.
//!
//! All nodes have the same filesystem labels, and a machine can have another node's disk plugged in. So `/etc/fstab`
//! names each partition by its GUID, and GRUB tells the initramfs which disk it has booted. GRUB itself reads only the
//! disk that the firmware has loaded it from.

use anyhow::{Context, Result, bail, ensure};

use super::disk::{Disk, Partition};
use super::scan::Found;
use crate::boot::protocol::{
    self, Content, DATA_LABEL, FSTAB, GRUB_CONFIG, SWAP_LABEL, SYSTEM_LABEL, Setting,
};
use crate::values::Mac;

const LABELS: [(&str, Partition); 3] =
    [(SYSTEM_LABEL, Partition::System), (DATA_LABEL, Partition::Data), (SWAP_LABEL, Partition::Swap)];

/// Replaces the labels. The line of a partition that the disk does not have is left out.
fn fstab(text: &str, disk: &Disk) -> Result<String> {
    let mut bound = String::new();
    for line in text.lines() {
        let labelled = LABELS.iter().find_map(|(label, partition)| {
            Some((*partition, line.strip_prefix(&format!("LABEL={label} "))?))
        });
        bound += &match labelled {
            Some((partition, rest)) => {
                disk.guid_of(partition)?.map(|guid| format!("PARTUUID={guid} {rest}\n")).unwrap_or_default()
            }
            None => format!("{line}\n"),
        };
    }
    Ok(bound)
}

fn grub_config(text: &str, table: &str, mac: &Mac) -> String {
    let bind = |line: &str| match line.starts_with("linux ") {
        true => format!("{line} brickyard.table={table} brickyard.mac={mac}\n"),
        false => format!("{line}\n"),
    };
    text.lines().map(bind).collect()
}

/// Completes the boot server's settings, which fit any disk.
pub fn bind(settings: &mut [Setting], disk: &Disk, mac: &Mac) -> Result<()> {
    let table = disk.record()?.and_then(|record| record.table).context("the disk has lost its record")?;
    for Setting { path, content } in settings {
        match (path.as_str(), content) {
            (FSTAB, Content::File { text, .. }) => *text = fstab(text, disk)?,
            (GRUB_CONFIG, Content::File { text, .. }) => *text = grub_config(text, &table, mac),
            _ => {}
        }
    }
    Ok(())
}

/// The disk that GRUB has booted, by the kernel's command line. `cards` has the addresses of this machine's cards.
pub fn booted_disk<'a>(disks: &'a [Found], options: &str, cards: &[String]) -> Result<&'a Disk> {
    let table = protocol::option(options, "table");
    let mut systems = disks.iter().filter_map(|found| {
        let record = found.record().filter(|record| record.image.is_some())?;
        let is_booted = table.is_none() || record.table.as_deref() == table;
        is_booted.then_some((&found.opened.as_ref().ok()?.disk, record))
    });
    let (disk, record) = match (systems.next(), systems.next()) {
        (Some(only), None) => only,
        (None, _) => {
            bail!("the disk with this system is missing or incomplete; boot this node from the network")
        }
        (Some(_), Some(_)) => bail!("several disks could hold this system; boot this node from the network"),
    };
    if let Some(mac) = protocol::option(options, "mac") {
        ensure!(
            cards.iter().any(|card| card == mac),
            "the firmware has booted the disk of the node {}, whose card {mac} is not in this machine; \
             boot from the network or from another disk",
            record.node
        );
    }
    Ok(disk)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::boot::protocol::Plan;
    use crate::installer::choice::tests::{Drive, initialised, plan, plug_in};
    use crate::program;

    const MAC: &str = "02:00:00:00:00:01";

    fn bound(drive: &Drive, path: &str, text: &str) -> String {
        let content = Content::File { text: text.into(), mode: 0o644 };
        let mut settings = [Setting { path: path.into(), content }];
        bind(&mut settings, &drive.disk(), &MAC.parse().unwrap()).unwrap();
        let [Setting { content: Content::File { text, .. }, .. }] = settings else { panic!("it is no file") };
        text
    }

    #[test]
    fn fstab_has_the_guids_that_util_linux_reads_and_no_label() {
        let text =
            "LABEL=brickyard-system / ext4\nLABEL=brickyard-data /srv ext4\nLABEL=brickyard-swap none swap\n";
        for swap_mib in [0, 4] {
            let drive = initialised(&Plan { swap_mib, ..plan() }, None);
            let guids =
                program::run(Command::new("partx").args(["-gr", "-oUUID"]).arg(drive.disk().path())).unwrap();
            let lines = guids.lines().skip(2).zip(["/ ext4", "/srv ext4", "none swap"]);
            let expected = lines.map(|(guid, rest)| format!("PARTUUID={guid} {rest}\n")).collect::<Vec<_>>();
            assert_eq!(expected.len(), if swap_mib == 0 { 2 } else { 3 });
            assert_eq!(bound(&drive, FSTAB, &format!("{text}a:/ /mnt\n")), expected.concat() + "a:/ /mnt\n");
        }
    }

    #[test]
    fn a_boot_from_disk_takes_the_booted_disk_and_only_in_its_own_machine() {
        let other = initialised(&Plan { node: "other".parse().unwrap(), ..plan() }, Some("image"));
        let own = initialised(&plan(), Some("image"));
        let config = bound(&own, GRUB_CONFIG, "linux $prefix/kernel quiet\nboot\n");
        let boot = |drives: &[&Drive], options: &str, card: &str| {
            let disks = plug_in(drives);
            let disk = booted_disk(&disks, options, &[card.to_owned()]).map_err(|error| error.to_string())?;
            Ok::<_, String>(disk.path() == own.disk().path())
        };
        let options = config.lines().next().unwrap();
        assert_eq!(boot(&[&other, &own], options, MAC), Ok(true));
        assert!(boot(&[&other], options, MAC).unwrap_err().contains("is missing"));
        assert!(
            boot(&[&other, &own], options, "02:00:00:00:00:02").unwrap_err().contains("not in this machine")
        );
        assert_eq!(boot(&[&own], "quiet", MAC), Ok(true));
        assert!(boot(&[&other, &own], "quiet", MAC).unwrap_err().contains("several disks"));
    }
}
