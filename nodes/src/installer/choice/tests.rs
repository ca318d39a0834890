#![allow(clippy::unwrap_used)]

use tempfile::NamedTempFile;
use vm::image::Part;

use super::*;
use crate::installer::disk::{Disk, Partition};
use crate::installer::identity::Identity;

const SIZE: u64 = 128 << 20;

pub fn plan() -> Plan {
    Plan {
        cluster: "c".repeat(32),
        node: "n".repeat(61).parse().unwrap(),
        image: "debian-1".parse().unwrap(),
        system: Part { size: 5, blake3: blake3::hash(b"image").to_string() },
        disk: None,
        wipe: false,
        system_mib: 8,
        swap_mib: 0,
        was_installed: false,
        described: Vec::new(),
    }
}

/// A disk that can be plugged in under any name.
pub struct Drive {
    file: NamedTempFile,
    serial: Option<&'static str>,
}

impl Drive {
    pub fn disk(&self) -> Disk {
        Disk::open(self.file.path()).unwrap()
    }

    fn with_serial(self, serial: &'static str) -> Drive {
        Drive { serial: Some(serial), ..self }
    }
}

fn empty() -> Drive {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(SIZE).unwrap();
    Drive { file, serial: None }
}

fn foreign(offset: u64) -> Drive {
    let drive = empty();
    drive.disk().write(offset, b"x").unwrap();
    drive
}

pub fn initialised(plan: &Plan, image: Option<&str>) -> Drive {
    let drive = empty();
    let (disk, mut record) = (drive.disk(), Record::new(plan));
    record.table = Some(disk.partition(&disk.sizes_for(plan).unwrap()).unwrap());
    record.image = image.map(str::to_owned);
    disk.set_record(&record).unwrap();
    drive
}

/// The drives as `sda`, `sdb` and so on.
pub fn plug_in(drives: &[&Drive]) -> Vec<Found> {
    let examine = |(drive, letter): (&&Drive, char)| {
        let mut identity = Identity::default();
        identity.serial = drive.serial.map(str::to_owned);
        let found = Found::examine(drive.file.path().to_owned(), true, identity);
        Found { path: format!("/dev/sd{letter}").into(), ..found }
    };
    drives.iter().zip('a'..).map(examine).collect()
}

/// The place of the chosen disk in the list, and its step.
fn step(drives: &[&Drive], plan: &Plan) -> Result<(usize, Step), String> {
    let disks = plug_in(drives);
    let (chosen, step) = choose(&disks, plan).map_err(|error| error.to_string())?;
    Ok((drives.iter().position(|drive| drive.file.path() == chosen.disk.path()).unwrap(), step))
}

fn with(disk: &str, wipe: bool) -> Plan {
    Plan { disk: disk.parse().ok(), wipe, ..plan() }
}

fn described(drives: &[&Drive]) -> Vec<DiskName> {
    choose(&plug_in(drives), &Plan { was_installed: true, ..plan() }).unwrap_err().described
}

#[test]
fn an_own_disk_is_found_under_any_name_and_never_partitioned_again() {
    let (other, spare, current) = (foreign(0), empty(), plan().system.blake3);
    let own = initialised(&plan(), Some(&current)).with_serial("OWN");
    for (disk, wipe) in
        [("", false), ("", true), ("sda", true), ("sdb", false), ("sdz", false), ("OWN", true)]
    {
        assert_eq!(step(&[&other, &spare, &own], &with(disk, wipe)), Ok((2, Step::Boot)), "{disk}");
    }
    for image in [Some("another"), None] {
        assert_eq!(step(&[&initialised(&plan(), image)], &with("", true)), Ok((0, Step::WriteImage)));
    }
    assert_eq!(own.disk().size_of(Partition::Data).unwrap(), 85 << 20);
}

#[test]
fn an_empty_disk_and_an_interrupted_one_are_partitioned() {
    assert_eq!(step(&[&empty(), &empty()], &plan()), Ok((0, Step::Partition)));
    assert_eq!(step(&[&foreign(0), &empty()], &with("sdb", false)), Ok((1, Step::Partition)));
    assert_eq!(step(&[&empty(), &empty().with_serial("B")], &with("B", false)), Ok((1, Step::Partition)));
    let interrupted = foreign(0);
    interrupted.disk().set_record(&Record::new(&plan())).unwrap();
    assert_eq!(step(&[&empty(), &interrupted], &with("sda", false)), Ok((1, Step::Partition)));
    let error = empty().disk().sizes_for(&Plan { swap_mib: 32, ..plan() }).unwrap_err();
    assert!(error.to_string().contains("has 128 MiB"));
}

#[test]
fn an_installed_node_waits_for_its_disk() {
    let spare = empty().with_serial("NEW");
    let installed = |disk, wipe| Plan { was_installed: true, ..with(disk, wipe) };
    for (disk, wipe) in [("", false), ("", true), ("sda", false), ("NEW", false)] {
        assert!(step(&[&spare], &installed(disk, wipe)).unwrap_err().starts_with("waiting for the disk"));
    }
    assert_eq!(step(&[&spare], &installed("NEW", true)), Ok((0, Step::Partition)));
    let plan = Plan { described: described(&[&spare]), ..installed("", true) };
    assert_eq!(step(&[&spare], &plan), Ok((0, Step::Partition)));
}

#[test]
fn foreign_data_needs_a_wipe() {
    let repartitioned = initialised(&plan(), None);
    repartitioned.disk().partition(&[(Partition::Data, 8)]).unwrap();
    let drives = [
        foreign(65536),
        foreign(SIZE - 4096),
        initialised(&Plan { cluster: "d".repeat(32), ..plan() }, None),
        initialised(&Plan { node: "other".parse().unwrap(), ..plan() }, None),
        repartitioned,
    ];
    for drive in drives {
        let drive = drive.with_serial("WD-1");
        let message = step(&[&drive], &plan()).unwrap_err();
        assert!(message.starts_with("/dev/sda (128.0 MiB, serial number WD-1;"), "{message}");
        assert!(message.ends_with("--disk WD-1 --wipe"), "{message}");
        assert_eq!(step(&[&drive], &with("", true)), Ok((0, Step::Partition)));
    }
}

#[test]
fn a_wipe_hits_only_the_disk_that_was_described() {
    let serials = (foreign(0).with_serial("A"), foreign(1).with_serial("B"));
    for (meant, other) in [serials, (foreign(0), foreign(1))] {
        let seen = described(&[&meant]);
        let advised = with(&seen[0], true);
        assert_eq!(step(&[&other, &meant], &advised), Ok((1, Step::Partition)));
        assert!(step(&[&other], &advised).unwrap_err().starts_with("the node has no disk"));
        for disk in ["", "sda"] {
            assert!(step(&[&other, &meant], &with(disk, true)).unwrap_err().starts_with("it is not certain"));
            let unnamed = Plan { described: seen.clone(), ..with(disk, true) };
            assert!(step(&[&other], &unnamed).is_err());
            assert_eq!(step(&[&meant], &unnamed), Ok((0, Step::Partition)));
            assert!(step(&[&meant], &Plan { described: described(&[&meant, &other]), ..unnamed }).is_err());
        }
    }
    assert!(
        step(&[&foreign(0)], &plan())
            .unwrap_err()
            .contains("(128.0 MiB, reports no serial number; --disk content")
    );
}

#[test]
fn a_serial_number_that_two_disks_report_erases_neither() {
    let (first, second) = (foreign(0).with_serial("0000"), foreign(1).with_serial("0000"));
    assert!(step(&[&first, &second], &with("0000", true)).unwrap_err().contains("fits several disks"));
    let names = described(&[&first, &second]);
    assert_eq!(step(&[&first, &second], &with(&names[1], true)), Ok((1, Step::Partition)));
}

#[test]
fn a_node_moves_only_with_a_wipe_and_then_boots_only_the_named_disk() {
    let (old, spare) = (initialised(&plan(), None), empty().with_serial("NEW"));
    assert_eq!(step(&[&old, &spare], &with("NEW", false)), Ok((0, Step::WriteImage)));
    assert_eq!(step(&[&old, &spare], &with("NEW", true)), Ok((1, Step::Partition)));
    let new = initialised(&plan(), None).with_serial("NEW");
    assert_eq!(step(&[&old, &new], &with("NEW", false)), Ok((1, Step::WriteImage)));
    for (drives, disk) in [(&[&old, &new][..], "sdb"), (&[&old][..], "NEW")] {
        let message = step(drives, &with(disk, false)).unwrap_err();
        assert!(message.contains("choose the disk to boot") && !message.contains("--wipe"), "{message}");
    }
}

#[test]
fn an_unreadable_disk_stops_only_a_node_that_has_not_found_its_own() {
    let beside_a_bad_disk = |drive: &Drive| {
        let mut disks = plug_in(&[drive]);
        disks.push(Found::examine("/nowhere/sdb".into(), true, Identity::default()));
        choose(&disks, &plan()).map(|(_, step)| step).map_err(|error| error.to_string())
    };
    assert_eq!(beside_a_bad_disk(&initialised(&plan(), None)), Ok(Step::WriteImage));
    assert!(beside_a_bad_disk(&empty()).unwrap_err().contains("is unusable: cannot open /nowhere/sdb"));
}
