//! Which firmware a disk or a CD needs.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// What a guest boots with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firmware {
    /// SeaBIOS, which comes with QEMU.
    #[default]
    Bios,
    /// OVMF, without Secure Boot.
    Uefi,
}

impl fmt::Display for Firmware {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Firmware::Bios { "bios" } else { "uefi" })
    }
}

impl FromStr for Firmware {
    type Err = String;

    fn from_str(text: &str) -> Result<Firmware, String> {
        match text.to_ascii_lowercase().as_str() {
            "bios" => Ok(Firmware::Bios),
            "uefi" | "efi" => Ok(Firmware::Uefi),
            _ => Err("the firmware is bios or uefi".into()),
        }
    }
}
