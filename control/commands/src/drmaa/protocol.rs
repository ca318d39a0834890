//! The messages between the library and the program: fields that each end with NUL. The first is the number of the others.
//! A reply begins with DRMAA's error code.

use std::io::BufRead;

use crate::Failure;

/// The constants `DRMAA_ERRNO_*` that the program gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Code {
    Internal = 1,
    Unreachable = 2,
    NotPermitted = 3,
    InvalidArgument = 4,
    InvalidFormat = 13,
    InvalidValue = 14,
    Conflict = 15,
    TryLater = 16,
    Denied = 17,
    InvalidJob = 18,
    CannotResume = 19,
    CannotSuspend = 20,
    CannotHold = 21,
    CannotRelease = 22,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Error {
    pub code: Code,
    pub text: String,
}

impl Error {
    pub fn new(code: Code, text: impl Into<String>) -> Error {
        Error { code, text: text.into() }
    }
}

/// A failure that has no code of its own comes from the cluster's files.
impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::new(Code::Unreachable, failure.text)
    }
}

impl From<files::Error> for Error {
    fn from(error: files::Error) -> Error {
        Failure::from(error).into()
    }
}

/// `None` unless the input has a whole message.
pub(super) fn read(input: &mut impl BufRead) -> Option<Vec<String>> {
    let mut field = || {
        let mut bytes = Vec::new();
        input.read_until(0, &mut bytes).ok()?;
        bytes.pop().filter(|last| *last == 0).and_then(|_| String::from_utf8(bytes).ok())
    };
    let count: usize = field()?.parse().ok()?;
    (0..count).map(|_| field()).collect()
}

pub(super) fn encode(reply: Result<Vec<String>, Error>) -> Vec<u8> {
    let (code, fields) =
        reply.map_or_else(|error| (error.code as u8, vec![error.text]), |fields| (0, fields));
    let all = [(fields.len() + 1).to_string(), code.to_string()].into_iter().chain(fields);
    all.flat_map(|field| (field.replace('\0', " ") + "\0").into_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_of_a_request_is_none() {
        let bytes = encode(Ok(vec![String::new(), "a b".into()]));
        assert_eq!(bytes, b"3\x000\0\0a b\0");
        assert_eq!(read(&mut &bytes[..]), Some(["0", "", "a b"].map(str::to_owned).to_vec()));
        assert!((0..bytes.len()).all(|length| read(&mut &bytes[..length]).is_none()));
    }
}
