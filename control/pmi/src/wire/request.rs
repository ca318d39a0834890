//! The text of PMI-1 and PMI-2.
//!
//! ```text
//! PMI-1   cmd=put kvsname=step key=k value=v, and a line end
//! PMI-2   a length of six characters, then cmd=kvs-put;key=k;value=v;      A semicolon in a value is doubled.
//! ```
//!
//! A value may have any bytes. Each byte is kept as the character of its number.

use std::collections::BTreeMap;
use std::io::{BufRead, Read};

use crate::link::printable;

/// The longest request. MPICH and libpmi2 send at most 64 KiB.
const REQUEST_BYTES_MAX: usize = 64 << 10;
const LENGTH_BYTES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    One,
    Two,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Request(BTreeMap<String, String>);

impl Request {
    /// Returns `None` when the task has disconnected.
    pub fn read(reader: &mut impl BufRead, version: Version) -> Result<Option<Request>, String> {
        let too_long = || format!("a PMI request has more than {REQUEST_BYTES_MAX} bytes");
        let mut bytes = Vec::new();
        if version == Version::One {
            return match reader.take(REQUEST_BYTES_MAX as u64).read_until(b'\n', &mut bytes) {
                Ok(_) if bytes.ends_with(b"\n") => Ok(Some(Request::from_line(&text(&bytes)))),
                Ok(REQUEST_BYTES_MAX) => Err(too_long()),
                _ => Ok(None),
            };
        }
        let mut length = [0; LENGTH_BYTES];
        if reader.read_exact(&mut length).is_err() {
            return Ok(None);
        }
        match text(&length).trim().parse() {
            Ok(length @ ..=REQUEST_BYTES_MAX) => bytes.resize(length, 0),
            Ok(_) => return Err(too_long()),
            Err(_) => return Err("a PMI-2 request does not begin with its length".into()),
        }
        Ok(reader.read_exact(&mut bytes).ok().map(|()| Request::from_fields(&text(&bytes))))
    }

    /// The value comes last, and may have spaces.
    fn from_line(line: &str) -> Request {
        let line = line.trim_ascii_end();
        let (words, value) = line.split_at(line.find(" value=").unwrap_or(line.len()));
        Request::from_pairs(words.split(' ').chain(value.strip_prefix(' ')))
    }

    fn from_fields(text: &str) -> Request {
        let mut fields = Vec::new();
        let mut field = String::new();
        let mut chars = text.chars().peekable();
        while let Some(char) = chars.next() {
            if char == ';' && chars.next_if_eq(&';').is_none() {
                fields.push(std::mem::take(&mut field));
            } else {
                field.push(char);
            }
        }
        Request::from_pairs(fields.iter().map(String::as_str))
    }

    fn from_pairs<'a>(pairs: impl Iterator<Item = &'a str>) -> Request {
        let pairs = pairs.filter_map(|pair| pair.split_once('='));
        Request(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// A command of several lines has the field `mcmd`.
    pub fn command(&self) -> &str {
        self.find("cmd").or(self.find("mcmd")).unwrap_or_default()
    }

    pub fn find(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn get(&self, name: &str) -> Result<&str, String> {
        self.find(name)
            .ok_or_else(|| format!("the PMI request '{}' lacks '{name}'", printable(self.command())))
    }

    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Result<T, String> {
        self.get(name)?.parse().map_err(|_| format!("'{name}' in a PMI request is no number"))
    }

    /// The answer in PMI-2. A field `rc` says whether the request has succeeded.
    pub fn response(&self, fields: &[(&str, &str)]) -> String {
        let thread = self.find("thrid").map(|id| ("thrid", id));
        let field = |(name, value): &(&str, &str)| format!("{name}={};", value.replace(';', ";;"));
        let rest: String = thread.iter().chain(fields).map(field).collect();
        let body = format!("cmd={}-response;{rest}", self.command());
        format!("{:<LENGTH_BYTES$}{body}", body.chars().count())
    }
}

fn text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

pub fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|char| char as u8).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn values_keep_their_bytes() {
        let line = Request::read(&mut &b"cmd=put key=k value=a key=b\n"[..], Version::One).unwrap().unwrap();
        assert_eq!(
            [line.command(), line.get("key").unwrap(), line.get("value").unwrap()],
            ["put", "k", "a key=b"]
        );
        let request =
            Request::read(&mut &b"27    cmd=x;thrid=7;value=;;\xff=;;;"[..], Version::Two).unwrap().unwrap();
        let response = request.response(&[("value", request.get("value").unwrap())]);
        assert_eq!(bytes(&response), b"36    cmd=x-response;thrid=7;value=;;\xff=;;;");
    }

    #[test]
    fn bad_requests_are_errors_and_a_truncated_one_is_a_disconnection() {
        assert!(Request::read(&mut &[b'c'; REQUEST_BYTES_MAX + 1][..], Version::One).is_err());
        for bad in ["999999", "-1    ", "cmd=x;"] {
            assert!(Request::read(&mut bad.as_bytes(), Version::Two).is_err(), "{bad}");
        }
        assert_eq!(Request::read(&mut &b"cmd=fin"[..], Version::One), Ok(None));
        assert_eq!(Request::read(&mut &b"20    cmd="[..], Version::Two), Ok(None));
    }
}
