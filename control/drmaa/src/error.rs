//! DRMAA's error codes.

use std::ffi::{CStr, c_int};

pub(crate) const INTERNAL: c_int = 1;
pub(crate) const UNREACHABLE: c_int = 2;
pub(crate) const INVALID_ARGUMENT: c_int = 4;
pub(crate) const NO_SESSION: c_int = 5;
pub(crate) const INVALID_CONTACT: c_int = 7;
pub(crate) const ALREADY_ACTIVE: c_int = 11;
pub(crate) const INVALID_VALUE: c_int = 14;
pub(crate) const INVALID_JOB: c_int = 18;
pub(crate) const TIMEOUT: c_int = 23;
pub(crate) const NO_MORE_ELEMENTS: c_int = 25;

/// The meaning of each code, from 0 on.
const MEANINGS: [&CStr; 26] = [
    c"success",
    c"an internal error of the library",
    c"the scheduler cannot be reached",
    c"permission denied",
    c"an argument is invalid",
    c"there is no active session",
    c"out of memory",
    c"the contact string is invalid",
    c"the default contact string cannot be used",
    c"a contact string is needed",
    c"the session could not begin",
    c"a session is active already",
    c"the session could not end",
    c"an attribute has the wrong format",
    c"an attribute has an invalid value",
    c"two attributes conflict",
    c"the scheduler takes no more jobs now: try again later",
    c"the scheduler has rejected the job",
    c"there is no such job",
    c"the job is not suspended",
    c"the job is not running",
    c"the job cannot be held",
    c"the job cannot be released",
    c"the time is up",
    c"the job's usage is unknown",
    c"the list has no more elements",
];

/// A code, and the diagnosis for the caller's buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    pub code: c_int,
    pub text: String,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub fn new(code: c_int, text: impl Into<String>) -> Error {
        Error { code, text: text.into() }
    }

    /// The error that says no more than its code.
    pub fn of(code: c_int) -> Error {
        Error::new(code, meaning(code).to_string_lossy())
    }
}

pub(crate) fn meaning(code: c_int) -> &'static CStr {
    usize::try_from(code).ok().and_then(|index| MEANINGS.get(index)).unwrap_or(&c"an unknown error code")
}
