//! Reading text files that people edit.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use crate::sealed::MESSAGE_MAX;
use crate::{At, Error, Result, shown, typography, units};

/// An error about a file, or about one of its lines.
pub fn refuse(path: &Path, line: Option<usize>, reason: &str) -> Error {
    let line = line.map(|line| format!(", line {line}")).unwrap_or_default();
    Error::Config(format!("{}{line}: {}", shown(path).display(), reason.trim_end().replace('\n', "; ")))
}

/// The number of the line that a byte is on.
fn line_of(bytes: &[u8], offset: usize) -> usize {
    1 + bytes.iter().take(offset).filter(|byte| **byte == b'\n').count()
}

/// Reads a file as UTF-8 text, without its byte order mark.
///
/// # Errors
/// [`Error::Config`] if it is something else; [`Error::Io`] if it cannot be read.
pub fn read(path: &Path) -> Result<String> {
    if path.is_dir() {
        return Err(refuse(path, None, "it is a directory"));
    }
    read_from(std::fs::File::open(path).at("read", path)?, path)
}

/// The same for a file that is open, or for its bytes.
pub(crate) fn read_from(file: impl Read, path: &Path) -> Result<String> {
    // Without spare capacity, `read_to_end` begins with many small reads.
    let mut bytes = Vec::with_capacity(8 << 10);
    file.take(MESSAGE_MAX + 1).read_to_end(&mut bytes).at("read", path)?;
    if bytes.len() as u64 > MESSAGE_MAX {
        return Err(refuse(path, None, "it is larger than 1 MiB"));
    }
    if !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0) {
        return Err(refuse(path, None, "it has lost its data, and reads as zeros: write it again"));
    }
    let text = std::str::from_utf8(&bytes).map_err(|error| {
        refuse(
            path,
            Some(line_of(&bytes, error.valid_up_to())),
            "it is not UTF-8 text; save it with that encoding",
        )
    })?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text).to_owned())
}

/// Parses the text of the file at `path`.
///
/// # Errors
/// [`Error::Config`] with the file, the line and the cause, in one line.
pub fn parse<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T> {
    toml::from_str(text).map_err(|error| {
        // A missing key has an empty span at the start of the file.
        let span = error.span().filter(|span| span.end > 0);
        let line = span.map(|span| line_of(text.as_bytes(), span.start));
        let source = line.and_then(|line| text.lines().nth(line - 1)).unwrap_or_default();
        refuse(path, line, &typography::explain(error.message().trim_end().to_owned(), source))
    })
}

/// Writes a value as TOML.
pub fn to_toml(value: &impl serde::Serialize) -> Result<String> {
    toml::to_string(value)
        .map_err(|error| Error::Config(format!("a value cannot be written as TOML: {error}")))
}

/// The text of the TOML file at `path` with the same values, and without comments.
pub fn without_comments(text: &str, path: &Path) -> Result<String> {
    to_toml(&parse::<toml::Table>(text, path)?)
}

/// For `deserialize_with`: a value as text, with or without quotes in the file. It serves dates and numbers with a unit.
///
/// # Errors
/// The value cannot be read.
pub fn as_text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(match toml::Value::deserialize(from)? {
        toml::Value::String(text) => text,
        toml::Value::Datetime(time) => time.to_string(),
        other => other.to_string(),
    })
}

/// For `deserialize_with`: a duration such as `"30s"` or `"10min"`, of at least `LEAST_MS` milliseconds.
///
/// # Errors
/// The value is something else.
pub fn duration<'de, const LEAST_MS: u64, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let least = Duration::from_millis(LEAST_MS);
    let value = toml::Value::deserialize(from)?;
    let parsed = value.as_str().and_then(|text| units::parse_duration(text).ok());
    parsed.filter(|time| *time >= least).ok_or_else(|| {
        D::Error::custom(format!(
            "{value} is not a duration between {} and a year: write a number and a unit in quotes, such as \"30s\"",
            humantime::format_duration(least)
        ))
    })
}
