//! Byte strings in JSON. `%` and every byte outside printable ASCII are written as `%XX`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A path, or the name or value of an extended attribute. It need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Bytes(pub Vec<u8>);

impl Bytes {
    /// The bytes as a path.
    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    /// Turns the bytes into a path.
    pub fn into_path(self) -> PathBuf {
        OsString::from_vec(self.0).into()
    }
}

impl From<&Path> for Bytes {
    fn from(path: &Path) -> Self {
        Bytes(path.as_os_str().to_owned().into_vec())
    }
}

impl From<Bytes> for String {
    fn from(bytes: Bytes) -> Self {
        let mut text = String::with_capacity(bytes.0.len());
        for byte in bytes.0 {
            match byte {
                b' '..=b'~' if byte != b'%' => text.push(char::from(byte)),
                _ => text.push_str(&format!("%{byte:02X}")),
            }
        }
        text
    }
}

impl TryFrom<String> for Bytes {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let mut bytes = Vec::with_capacity(text.len());
        let mut rest = text.bytes();
        while let Some(byte) = rest.next() {
            let mut digit = || {
                let value = rest.next().and_then(|digit| char::from(digit).to_digit(16));
                value.map(|value| value as u8).ok_or("two hexadecimal digits must follow a %")
            };
            bytes.push(if byte == b'%' { digit()? * 16 + digit()? } else { byte });
        }
        Ok(Bytes(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn any_bytes_survive(bytes: Vec<u8>) {
            assert_eq!(Bytes::try_from(String::from(Bytes(bytes.clone()))), Ok(Bytes(bytes)));
        }
    }

    #[test]
    fn an_incomplete_escape_is_refused() {
        for text in ["%", "%4", "%zz", "%é"] {
            assert!(Bytes::try_from(text.to_owned()).is_err(), "{text}");
        }
    }
}
