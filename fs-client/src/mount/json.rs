//! The JSON lines that special files and extended attributes return.
//!
//! Each object takes exactly one line, whatever bytes a name contains.

use std::io;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::ser::Formatter;
use wire::meta::MAX_XATTR_VALUE_BYTES;

/// Space reserved for the closing line `{"more":N}`.
const MORE_BYTES: usize = 32;

/// A JSON object whose fields keep the order in which they were added.
#[derive(Debug, Default)]
pub(super) struct Object(Vec<(String, Value)>);

impl Object {
    /// Adds a field.
    pub(super) fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.0.push((field.to_owned(), value.into()));
        self
    }

    /// Adds a file name or path. One that is not UTF-8 also gets its exact bytes in `FIELD_hex`.
    pub(super) fn with_name(self, field: &str, bytes: &[u8]) -> Self {
        let object = self.with(field, String::from_utf8_lossy(bytes));
        if std::str::from_utf8(bytes).is_ok() {
            return object;
        }
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        object.with(&format!("{field}_hex"), hex)
    }

    /// The object and a line feed.
    pub(super) fn line(&self) -> String {
        let mut bytes = Vec::new();
        match self.serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, OneLine)) {
            Ok(()) => String::from_utf8_lossy(&bytes).into_owned() + "\n",
            Err(error) => unreachable!("JSON values always serialize into memory: {error}"),
        }
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut map = to.serialize_map(Some(self.0.len()))?;
        self.0.iter().try_for_each(|(field, value)| map.serialize_entry(field, value))?;
        map.end()
    }
}

/// Also escapes the characters that JSON allows in strings but some programs treat as line ends.
struct OneLine;

impl Formatter for OneLine {
    fn write_string_fragment<W: io::Write + ?Sized>(&mut self, to: &mut W, text: &str) -> io::Result<()> {
        text.chars().try_for_each(|char| match char {
            '\x7f' | '\u{85}' | '\u{2028}' | '\u{2029}' => write!(to, "\\u{:04x}", u32::from(char)),
            char => write!(to, "{char}"),
        })
    }
}

/// As many objects as fit into an extended attribute. A last line `{"more":N}` counts the rest.
pub(super) fn fitting(objects: impl ExactSizeIterator<Item = Object>) -> String {
    let (all, mut text) = (objects.len(), String::new());
    for (written, object) in objects.enumerate() {
        let line = object.line();
        if text.len() + line.len() + MORE_BYTES > MAX_XATTR_VALUE_BYTES {
            text.push_str(&Object::default().with("more", all - written).line());
            break;
        }
        text.push_str(&line);
    }
    text
}
