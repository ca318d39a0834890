//! Text that has been checked. No value of these types can end a line or a field in a generated file.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Defines a string type. `$check` returns the spelling to keep, or `None` to refuse the text.
macro_rules! checked_text {
    ($(#[$doc:meta])* $name:ident, $rule:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl FromStr for $name {
            type Err = anyhow::Error;

            fn from_str(text: &str) -> Result<Self> {
                let check: fn(&str) -> Option<String> = $check;
                check(text).map($name).ok_or_else(|| anyhow::anyhow!("{text:?} is not {}", $rule))
            }
        }

        impl TryFrom<String> for $name {
            type Error = anyhow::Error;

            fn try_from(text: String) -> Result<Self> {
                text.parse()
            }
        }

        impl Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

/// Whether text has from 1 to `most` ASCII letters, digits and `others`.
fn consists_of(text: &str, others: &str, most: usize) -> bool {
    (1..=most).contains(&text.len())
        && text.chars().all(|char| char.is_ascii_alphanumeric() || others.contains(char))
}

/// Words that mean something else to `node exec`, to the scheduler, to `/etc/hosts` or to dnsmasq.
const RESERVED: [&str; 5] = ["all", "allhosts", "localhost", "ignore", "infinite"];

checked_text!(
    /// The name of a node, a group or a failure domain: one DNS label in lower case.
    Label,
    "a name: use up to 61 letters, digits and inner hyphens, begin with a letter, and avoid all, allhosts, localhost, ignore and infinite",
    |text| {
        let text = text.to_ascii_lowercase();
        // 61 leaves room for the `.q` of a group's queue.
        let is_label =
            consists_of(&text, "-", 61) && text.starts_with(char::is_alphabetic) && !text.ends_with('-');
        (is_label && !RESERVED.contains(&text.as_str())).then_some(text)
    }
);

checked_text!(
    /// The MAC address of one network card, as `52:54:00:ab:cd:ef`.
    Mac,
    "the MAC address of a network card, such as 52:54:00:ab:cd:ef",
    |text| {
        let bytes = mac_bytes(text).filter(|bytes| bytes[0] & 1 == 0 && *bytes != [0; 6])?;
        Some(bytes.map(|byte| format!("{byte:02x}")).join(":"))
    }
);

/// Reads six bytes in groups of one, two, three or six.
fn mac_bytes(text: &str) -> Option<[u8; 6]> {
    let groups: Vec<&str> = text.split([':', '-', '.', ' ']).collect();
    let width = [1, 2, 3, 6].contains(&groups.len()).then(|| 12 / groups.len())?;
    // Only single bytes are written without their leading zero.
    let is_group = |group: &&str| {
        (group.len() == width || (width, group.len()) == (2, 1))
            && group.chars().all(|char| char.is_ascii_hexdigit())
    };
    let digits: String = groups.iter().map(|group| format!("{group:0>width$}")).collect();
    let [_, _, bytes @ ..] = u64::from_str_radix(&digits, 16).ok()?.to_be_bytes();
    groups.iter().all(is_group).then_some(bytes)
}

impl Mac {
    pub(crate) fn bytes(&self) -> [u8; 6] {
        mac_bytes(self).unwrap_or_default()
    }
}

checked_text!(
    /// The name of an image in the repository.
    ImageName,
    "an image name: use up to 64 letters, digits, \".\", \"_\" and \"-\"",
    |text| (consists_of(text, "._-", 64) && !text.starts_with(['.', '-'])).then(|| text.to_owned())
);

checked_text!(
    /// A disk, by its serial number, its WWN, its link in `/dev/disk/by-id`, or the kernel's name for it.
    DiskName,
    "a disk: use its serial number, its WWN, its link in /dev/disk/by-id, or a name such as sda",
    |text| {
        let name =
            ["/dev/disk/by-id/", "/dev/"].iter().find_map(|dir| text.strip_prefix(dir)).unwrap_or(text);
        // udev spells the blanks of a serial number in this way.
        let name = name.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join("_");
        consists_of(&name, "._:+=@-", 255).then_some(name)
    }
);

impl DiskName {
    /// Whether it means the same disk at every boot. The kernel gives its names in the order in which disks answer.
    #[must_use]
    pub fn is_stable(&self) -> bool {
        let after = |prefixes: &[&str], is_index: fn(&str) -> bool| {
            prefixes.iter().any(|prefix| self.strip_prefix(prefix).is_some_and(is_index))
        };
        let letters =
            |rest: &str| (1..=3).contains(&rest.len()) && rest.bytes().all(|byte| byte.is_ascii_lowercase());
        let numbers = |rest: &str| rest.split('n').all(|number| number.parse::<u32>().is_ok());
        !after(&["sd", "vd", "xvd", "hd", "rssd"], letters)
            && !after(&["nvme", "mmcblk", "pmem", "skd"], numbers)
    }
}

checked_text!(
    /// The host name or address of a baseboard management controller.
    Bmc,
    "a host name or an address",
    |text| (consists_of(text, ".:-", 253) && !text.starts_with('-')).then(|| text.to_owned())
);

checked_text!(
    /// Options for the kernel, without the characters that iPXE or GRUB would interpret.
    KernelOptions,
    "a list of kernel options: use up to 1024 letters, digits, blanks and _ . , : = / + @ -",
    |text| consists_of(text, " _.,:=/+@-", 1024).then(|| text.to_owned())
);

checked_text!(
    /// The name of a Unix user or group.
    AccountName,
    "a user or group name: use up to 32 letters, digits, \".\", \"_\" and \"-\", and begin with a letter",
    |text| (consists_of(text, "._-", 32) && text.starts_with(char::is_alphabetic)).then(|| text.to_owned())
);

checked_text!(
    /// A person's name in `/etc/passwd`.
    FullName,
    "a full name: use up to 128 bytes, without colons and control characters",
    |text| (text.len() <= 128 && !text.contains(|char: char| char == ':' || char.is_control()))
        .then(|| text.to_owned())
);

checked_text!(
    /// A login shell.
    Shell,
    "the absolute path of a shell",
    |text| (consists_of(text, "/._+-", 128) && text.starts_with('/')).then(|| text.to_owned())
);

/// The most nodes of one cluster, and so the most values of a [`List`].
pub(crate) const LIST_MAX: usize = 2000;

/// Several values, with commas between them. Brackets hold ranges, as in `n[01-64]` or `10.0.0.[1-64]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct List<T>(pub Vec<T>);

impl<T: FromStr<Err: fmt::Display>> FromStr for List<T> {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // Without brackets a blank does not separate, because a MAC address can have some.
        let words = match text.contains('[') {
            true => files::host_list::expand(text)?,
            false => text.split(',').map(|word| word.trim().to_owned()).collect(),
        };
        ensure!(words.len() <= LIST_MAX, "a list has at most {LIST_MAX} values");
        let parse = |word: &String| word.parse::<T>().map_err(|error| anyhow::anyhow!("{error}"));
        words.iter().map(parse).collect::<Result<Vec<T>>>().map(List)
    }
}

/// Refuses an address that no machine can have.
pub(crate) fn check_address(address: std::net::IpAddr) -> Result<()> {
    let is_special =
        address.is_unspecified() || address.is_multicast() || address == std::net::Ipv4Addr::BROADCAST;
    ensure!(!is_special, "{address} cannot be the address of a host");
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_gives_the_same_mac_address() {
        let spellings = [
            "52:54:00:0A:BC:de",
            "52-54-00-0a-bc-de",
            "5254.000a.bcde",
            "525400-0abcde",
            "5254000ABCDE",
            "52:54:0:a:bc:de",
        ];
        for text in spellings {
            assert_eq!(&*text.parse::<Mac>().unwrap(), "52:54:00:0a:bc:de", "{text}");
        }
        for text in [
            "",
            "52:54:00:0a:bc",
            "5254000abcd",
            "+254000abcde",
            "5.25E+11",
            "01:00:5e:00:00:01",
            "0:0:0:0:0:0",
        ] {
            assert!(text.parse::<Mac>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_disk_has_a_kernel_name_or_a_stable_one() {
        let read =
            |text: &str| text.parse::<DiskName>().ok().map(|name| (name.to_string(), name.is_stable()));
        for name in ["sda", "sdab", "vdb", "xvda", "nvme10n1", "mmcblk0"] {
            assert_eq!(read(&format!("/dev/{name}")), Some((name.into(), false)));
        }
        for name in ["WD-WCC7K1", "0x5000c500a1b2c3d4", "nvme-eui.0025", "usb-A_B_1-0:0", "sd1234", "SDA"] {
            assert_eq!(read(&format!("/dev/disk/by-id/{name}")), Some((name.into(), true)));
        }
        assert_eq!(read(" QM  1 "), Some(("QM_1".into(), true)));
        for text in ["", " ", "/dev/", "/dev/disk/by-path/pci-0", "../sda", "a\nb", "a;b"] {
            assert_eq!(read(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_list_has_ranges_and_checked_values() {
        let names = |text: &str| text.parse::<List<Label>>().ok().map(|list| list.0.len());
        assert_eq!(["n1", "N[01-04], x", "n[1-2000]"].map(names), [Some(1), Some(5), Some(2000)]);
        assert_eq!(["", "a,", "a b", "all", "[1-2]", "n[1-2001]"].map(names), [None; 6]);
        let addresses: List<std::net::Ipv4Addr> = "10.0.0.[9-10]".parse().unwrap();
        assert_eq!(addresses.0, [9, 10].map(|last| std::net::Ipv4Addr::new(10, 0, 0, last)));
        assert_eq!("52 54 00 00 00 01,5254.0000.0002".parse::<List<Mac>>().unwrap().0.len(), 2);
    }

    #[test]
    fn no_value_can_end_a_line_or_a_field() {
        for bad in ["\n", "\r", "\0", "#", ";", "&&", "||", "$", "\"", "'", "\\", "\u{2028}"] {
            let text = format!("a{bad}b");
            assert!(text.parse::<Label>().is_err() && text.parse::<ImageName>().is_err(), "{text:?}");
            assert!(
                text.parse::<KernelOptions>().is_err() && text.parse::<AccountName>().is_err(),
                "{text:?}"
            );
            assert!(text.parse::<Bmc>().is_err() && format!("/{text}").parse::<Shell>().is_err(), "{text:?}");
        }
        for text in ["a,b", "a b", "a.b", "-a", "a-", "12h", "ignore", "ALL"] {
            assert!(text.parse::<Label>().is_err(), "{text}");
        }
        assert!("Ann:0:0".parse::<FullName>().is_err() && "Ann\nroot".parse::<FullName>().is_err());
        assert!("Zoë O'Neil, Room 2".parse::<FullName>().is_ok());
    }
}
