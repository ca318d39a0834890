//! What a disk says about itself. The initramfs has no udev, so this reads sysfs.

use std::path::Path;

/// A disk's own description, spelled as in `/dev/disk/by-id`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity {
    /// For a SATA or SAS disk, the first 16 characters.
    pub model: Option<String>,
    pub serial: Option<String>,
    /// With its kind in front, such as `naa.5000c500a1b2c3d4` or `eui.002538b581b2c3d4`.
    pub wwn: Option<String>,
    /// The number of an NVMe namespace. All namespaces of a drive have the same serial number.
    namespace: Option<String>,
}

/// Joins the words with `_`, which also replaces each character that `--disk` does not take.
fn spelled(bytes: &[u8]) -> Option<String> {
    let plain = |byte: &u8| match byte.is_ascii_alphanumeric() || b".:+=@-".contains(byte) {
        true => char::from(*byte),
        false => '_',
    };
    let words = bytes.split(|byte| byte.is_ascii_whitespace() || *byte == 0).filter(|word| !word.is_empty());
    let words: Vec<String> = words.map(|word| word.iter().map(plain).collect()).collect();
    (!words.is_empty()).then(|| words.join("_"))
}

/// A driver fails the read of an attribute that the disk does not report, with one of several errors.
fn attribute(path: &Path) -> Option<String> {
    spelled(&std::fs::read(path).ok()?)
}

/// The SCSI page "unit serial number", which the kernel also provides for SATA disks. Its header has four bytes.
fn scsi_serial(device: &Path) -> Option<String> {
    let page = std::fs::read(device.join("vpd_pg80")).ok()?;
    let ([_, _, high, low], rest) = page.split_first_chunk::<4>()?;
    spelled(rest.get(..usize::from(u16::from_be_bytes([*high, *low])))?)
}

/// Most USB disks have no such page. The nearest USB device above the disk has the number.
fn usb_serial(device: &Path) -> Option<String> {
    let device = device.canonicalize().ok()?;
    attribute(&device.ancestors().find(|dir| dir.join("idVendor").exists())?.join("serial"))
}

impl Identity {
    /// Reads a disk's directory in `/sys/block`.
    pub fn read(block: &Path) -> Identity {
        let device = block.join("device");
        let first = |names: [&str; 2]| names.iter().find_map(|name| attribute(&block.join(name)));
        Identity {
            model: first(["device/model", "device/name"]),
            serial: first(["serial", "device/serial"])
                .or_else(|| scsi_serial(&device))
                .or_else(|| usb_serial(&device)),
            // The kind `t10` only repeats the model and the serial number.
            wwn: first(["wwid", "device/wwid"]).filter(|wwn| !wwn.starts_with("t10.")),
            namespace: attribute(&block.join("nsid")),
        }
    }

    /// Whether a name is the disk's serial number, its WWN, or one of its links in `/dev/disk/by-id`.
    pub fn has_name(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        self.has_wwn(&name) || self.has_serial(&name)
    }

    fn has_wwn(&self, name: &str) -> bool {
        let Some(wwn) = self.wwn.as_deref().map(str::to_ascii_lowercase) else { return false };
        let has_prefix = |rest: &str, prefixes: &[&str]| {
            name.strip_suffix(rest).is_some_and(|prefix| prefixes.contains(&prefix))
        };
        has_prefix(&wwn, &["", "wwn-", "nvme-"])
            || match wwn.split_once('.') {
                Some(("naa", digits)) => has_prefix(digits, &["", "0x", "wwn-0x", "scsi-3"]),
                Some(("eui", digits)) => has_prefix(digits, &["", "0x", "wwn-0x", "scsi-2"]),
                _ => false,
            }
    }

    fn has_serial(&self, name: &str) -> bool {
        let Some(serial) = self.serial.as_deref().map(str::to_ascii_lowercase) else { return false };
        // Such a link is BUS-MODEL_SERIAL, with a vendor or a longer model than sysfs has.
        let is_link = |suffix: &str| {
            let front =
                name.strip_suffix(&format!("_{serial}{suffix}")).and_then(|front| front.split_once('-'));
            front.zip(self.model.as_ref()).is_some_and(|((bus, product), model)| {
                ["ata", "scsi", "nvme", "usb", "mmc"].contains(&bus)
                    && product.contains(&model.to_ascii_lowercase())
            })
        };
        let is_plain = name == serial || name == format!("virtio-{serial}") || is_link("") || is_link("-0:0");
        match &self.namespace {
            Some(number) => is_link(&format!("_{number}")) || (is_plain && number == "1"),
            None => is_plain,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &[u8])]) -> Identity {
        let dir = tempfile::tempdir().unwrap();
        let block = dir.path().join("sda");
        std::fs::create_dir_all(block.join("device")).unwrap();
        files.iter().for_each(|(name, bytes)| std::fs::write(block.join(name), bytes).unwrap());
        Identity::read(&block)
    }

    fn nvme(namespace: &str) -> Identity {
        read(&[
            ("device/model", b"Samsung SSD 980 1TB                     \n"),
            ("device/serial", b"S649NX0T123456A     \n"),
            ("wwid", format!("eui.002538d00000000{namespace}\n").as_bytes()),
            ("nsid", namespace.as_bytes()),
        ])
    }

    #[test]
    fn each_name_means_its_own_disk_and_no_other() {
        let sata = read(&[
            ("device/model", b"WDC WD40EFRX-68N\n"),
            ("device/vpd_pg80", b"\0\x80\0\x14     WD-WCC7K1234567"),
            ("device/wwid", b"naa.50014ee2b1234567\n"),
        ]);
        let usb = read(&[
            ("device/model", b"Ultra Fit       \n"),
            ("../idVendor", b"0781\n"),
            ("../serial", b"4C53\n"),
        ]);
        let disks = [
            (
                sata,
                "WD-WCC7K1234567 wd-wcc7k1234567 ata-WDC_WD40EFRX-68N32N0_WD-WCC7K1234567 0x50014EE2B1234567 \
                 50014ee2b1234567 naa.50014ee2b1234567 wwn-0x50014ee2b1234567 scsi-350014ee2b1234567 \
                 scsi-SATA_WDC_WD40EFRX-68N_WD-WCC7K1234567",
            ),
            (
                nvme("1"),
                "S649NX0T123456A eui.002538d000000001 nvme-eui.002538d000000001 \
                 nvme-Samsung_SSD_980_1TB_S649NX0T123456A nvme-Samsung_SSD_980_1TB_S649NX0T123456A_1",
            ),
            (nvme("2"), "eui.002538d000000002 nvme-Samsung_SSD_980_1TB_S649NX0T123456A_2"),
            (read(&[("serial", b"1")]), "1 virtio-1"),
            (usb, "4C53 usb-SanDisk_Ultra_Fit_4C53-0:0"),
            (read(&[]), ""),
        ];
        for (owner, (_, names)) in disks.iter().enumerate() {
            for name in names.split_whitespace() {
                let meant: Vec<_> = (0..disks.len()).filter(|place| disks[*place].0.has_name(name)).collect();
                assert_eq!(meant, [owner], "{name}");
            }
        }
        for name in ["WCC7K1234567", "wwn-0x50014ee2b1234567-part1", "ata-Other_WD-WCC7K1234567", "4567"] {
            assert!(!disks.iter().any(|(disk, _)| disk.has_name(name)), "{name}");
        }
    }

    #[test]
    fn a_blank_or_short_answer_is_no_serial_number() {
        for page in [&b"\0\x80\0\x04    "[..], b"\0\x80\0\x10abc", b"\0"] {
            assert_eq!(read(&[("serial", b""), ("device/vpd_pg80", page)]), Identity::default());
        }
        assert_eq!(read(&[("serial", b"a  b;\x1b\xff\0\0")]).serial.as_deref(), Some("a_b___"));
    }
}
