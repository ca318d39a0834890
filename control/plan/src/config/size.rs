//! The memory and disk sizes of virtual machines.

use std::fmt;
use std::str::FromStr;

use files::units;
use serde::{Deserialize, Serialize};

use super::resources::Value;

const MIB: u64 = 1 << 20;
/// The largest size. It leaves room for rounding and for sums.
const BYTES_MAX: u64 = 1 << 60;

/// A whole number of MiB, written as `512M` or `1.5G`. The unit is required, because `512` could mean bytes or MiB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "String")]
pub struct Size(u64);

impl Size {
    /// A size in mebibytes.
    pub const fn mib(mib: u64) -> Size {
        Size(mib * MIB)
    }

    /// Rounds up.
    pub fn of_bytes(bytes: u64) -> Size {
        Size(bytes.div_ceil(MIB).saturating_mul(MIB))
    }

    /// The size in bytes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.0
    }
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Size, String> {
        if !text.trim_end().ends_with(char::is_alphabetic) {
            return Err(format!("{text:?} is not a size: give a number and M, G or T, such as 512M"));
        }
        match units::parse_size(text)? {
            0 => Err(format!("{text} is too small: the size cannot be zero")),
            bytes @ 1..=BYTES_MAX => Ok(Size::of_bytes(bytes)),
            _ => Err(format!("{text} is too large")),
        }
    }
}

impl TryFrom<Value> for Size {
    type Error = String;

    fn try_from(value: Value) -> Result<Size, String> {
        value.to_string().parse()
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 / MIB {
            mib if mib.is_multiple_of(1024) => write!(f, "{}G", mib / 1024),
            mib => write!(f, "{mib}M"),
        }
    }
}

impl From<Size> for String {
    fn from(size: Size) -> String {
        size.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_spellings_are_read_and_a_bare_number_is_not() {
        for text in ["1536M", "1536m", "1.5G", "1.5 GiB", "1536MB"] {
            assert_eq!(text.parse(), Ok(Size::mib(1536)), "{text}");
        }
        for text in ["512", "", "G", "0M", "-1G", "1,5G", "2000P", "99999999999T"] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
        assert_eq!([Size::mib(2048), Size::mib(1536)].map(String::from), ["2G", "1536M"]);
    }
}
