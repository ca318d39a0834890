//! Which disk to use, and what to do with it.

use anyhow::{Result, bail, ensure};

use super::disk::Disk;
use crate::boot::protocol::Plan;

/// The first step that a disk needs. Each is followed by the later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Partition,
    WriteImage,
    Boot,
}

/// The disk and its step. This writes nothing.
pub fn choose<'a>(disks: &'a [Disk], plan: &Plan) -> Result<(&'a Disk, Step)> {
    let mut foreign = Vec::new();
    for disk in disks {
        let (record, path) = (disk.record()?, disk.path().display());
        match record {
            Some(record) if record.cluster != plan.cluster => {
                foreign.push(format!("{path} belongs to another cluster"))
            }
            Some(record) if record.node != *plan.node => {
                foreign.push(format!("{path} belongs to the node {}", record.node))
            }
            Some(record) if record.table.is_none() => return Ok((disk, Step::Partition)),
            Some(record) if record.image.as_ref() == Some(&plan.system.blake3) => {
                return Ok((disk, Step::Boot));
            }
            Some(_) => return Ok((disk, Step::WriteImage)),
            None if disk.is_empty()? => {}
            None => foreign.push(format!("{path} holds foreign data")),
        }
    }
    ensure!(!disks.is_empty(), "the node has no disk");
    let (found, set) = (foreign.join(", and "), format!("brickyard node set {}", plan.node));
    match (foreign.is_empty(), disks.len()) {
        (true, _) => Ok((&disks[0], Step::Partition)),
        (false, 1) if plan.wipe => Ok((&disks[0], Step::Partition)),
        (false, 1) => bail!("{found}; to erase it: {set} --wipe"),
        (false, _) => {
            bail!("{found}; choose a disk with: {set} --disk DISK, and add --wipe to erase that disk")
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use vm::image::Part;

    use super::*;
    use crate::installer::disk::{Partition, Record};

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
        }
    }

    fn empty() -> Disk {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(SIZE).unwrap();
        Disk::open(file.path()).unwrap()
    }

    fn foreign(offset: u64) -> Disk {
        let disk = empty();
        disk.write(offset, b"x").unwrap();
        disk
    }

    fn initialised(plan: &Plan, image: Option<&str>) -> Disk {
        let disk = foreign(0);
        let table = Some(disk.partition(&disk.sizes_for(plan).unwrap()).unwrap());
        let mut record = Record::new(plan);
        (record.table, record.image) = (table, image.map(str::to_owned));
        disk.set_record(&record).unwrap();
        disk
    }

    /// The place of the chosen disk in the list, and its step.
    fn step(disks: Vec<Disk>, wipe: bool) -> Result<(usize, Step), String> {
        let (chosen, step) = choose(&disks, &Plan { wipe, ..plan() }).map_err(|error| error.to_string())?;
        Ok((disks.iter().position(|disk| disk.path() == chosen.path()).unwrap(), step))
    }

    #[test]
    fn an_own_disk_is_never_partitioned_again() {
        let plan = plan();
        for wipe in [false, true] {
            let with = |image| step(vec![foreign(0), empty(), initialised(&plan, image)], wipe);
            assert_eq!(with(Some(&plan.system.blake3)), Ok((2, Step::Boot)));
            assert_eq!(with(Some("another")), Ok((2, Step::WriteImage)));
            assert_eq!(with(None), Ok((2, Step::WriteImage)));
        }
        assert_eq!(initialised(&plan, None).size_of(Partition::Data).unwrap(), 85 << 20);
    }

    #[test]
    fn an_empty_disk_and_an_interrupted_one_are_partitioned() {
        assert_eq!(step(vec![empty(), empty()], false), Ok((0, Step::Partition)));
        let interrupted = foreign(0);
        interrupted.set_record(&Record::new(&plan())).unwrap();
        assert_eq!(step(vec![empty(), interrupted], false), Ok((1, Step::Partition)));
        assert!(
            empty()
                .sizes_for(&Plan { swap_mib: 32, ..plan() })
                .unwrap_err()
                .to_string()
                .contains("has 128 MiB")
        );
    }

    #[test]
    fn foreign_data_needs_a_wipe_of_one_named_disk() {
        let repartitioned = || {
            let disk = initialised(&plan(), None);
            disk.partition(&[(Partition::Data, 8)]).unwrap();
            disk
        };
        let disks: [&dyn Fn() -> Disk; 5] = [
            &|| foreign(65536),
            &|| foreign(SIZE - 4096),
            &|| initialised(&Plan { cluster: "d".repeat(32), ..plan() }, None),
            &|| initialised(&Plan { node: "other".parse().unwrap(), ..plan() }, None),
            &repartitioned,
        ];
        for disk in disks {
            assert!(step(vec![disk()], false).unwrap_err().ends_with("--wipe"));
            assert_eq!(step(vec![disk()], true), Ok((0, Step::Partition)));
            assert!(step(vec![empty(), disk()], true).unwrap_err().contains("--disk DISK"));
        }
    }
}
