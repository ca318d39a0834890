//! Finds the disk below a directory, through partitions, encryption and volumes of one disk.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use crate::installer::identity::Identity;

/// The device file of the disk that holds `dir`, and its serial number if it reports one. A device that spans several disks
/// stands for itself.
pub fn disk_of(dir: &Path) -> Option<(PathBuf, Option<String>)> {
    let number = dir.metadata().ok()?.dev();
    describe(&Path::new("/sys/dev/block").join(format!("{}:{}", major(number), minor(number))))
}

/// `device` is a directory in sysfs.
fn describe(device: &Path) -> Option<(PathBuf, Option<String>)> {
    let device = device.canonicalize().ok()?;
    if device.join("partition").exists() {
        return describe(device.parent()?);
    }
    let below = Vec::from_iter(device.join("slaves").read_dir().into_iter().flatten().flatten());
    if let [only] = &below[..] {
        return describe(&only.path());
    }
    let Identity { serial, wwn, .. } = Identity::read(&device);
    Some((Path::new("/dev").join(device.file_name()?), serial.or(wwn)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_encrypted_partition_leads_to_its_disk() -> std::io::Result<()> {
        let sys = tempfile::tempdir()?;
        let path = |name: &str| sys.path().join(name);
        ["sdb/sdb1", "sdb/device", "dm-0/slaves"].map(path).iter().try_for_each(fs::create_dir_all)?;
        fs::write(path("sdb/device/serial"), " ZA1 B2 \n")?;
        fs::write(path("sdb/sdb1/partition"), "1")?;
        std::os::unix::fs::symlink(path("sdb/sdb1"), path("dm-0/slaves/sdb1"))?;
        assert_eq!(describe(&path("dm-0")), Some(("/dev/sdb".into(), Some("ZA1_B2".into()))));
        fs::create_dir(path("dm-0/slaves/sdc"))?;
        assert_eq!(describe(&path("dm-0")), Some(("/dev/dm-0".into(), None)));
        Ok(())
    }
}
