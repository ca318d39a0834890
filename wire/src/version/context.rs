//! The version in which a thread is encoding or decoding. Serde passes no context to a field, so the codec sets the version
//! here, and [`Since`](super::Since) and [`Added`](super::Added) read it.

use std::cell::Cell;

use super::FORMAT_BASE;

thread_local! {
    /// The version of the value that this thread is encoding or decoding.
    static VERSION: Cell<u16> = const { Cell::new(FORMAT_BASE) };
    /// The version that the last failed field asked for.
    static REQUIRED: Cell<u16> = const { Cell::new(0) };
}

/// The version of the value that this thread is encoding or decoding.
pub(crate) fn version() -> u16 {
    VERSION.get()
}

/// The error with which a field ends an attempt to encode. The codec then starts again in `version`.
pub(crate) fn require<E: serde::ser::Error>(version: u16) -> E {
    REQUIRED.set(version);
    E::custom("the value needs a later protocol version")
}

/// The version that a field has asked for since the last call, or 0.
pub(crate) fn take_required() -> u16 {
    REQUIRED.take()
}

/// Runs `work` in a version. A deserializer that makes up values needs this to reach the fields of that version.
pub fn in_version<R>(version: u16, work: impl FnOnce() -> R) -> R {
    struct Restore(u16);
    impl Drop for Restore {
        fn drop(&mut self) {
            VERSION.set(self.0);
        }
    }
    let _restore = Restore(VERSION.replace(version));
    work()
}
