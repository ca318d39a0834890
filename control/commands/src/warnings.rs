//! Warnings on standard error, and their place beside the number of a new job.
//!
//! Clients read both streams of `qsub` as one. Nextflow gives `-terse` and takes the last line for the job's number. The
//! clients without `-terse` take the first digits. So warnings come before a terse answer, and after any other (the rows
//! `warning-and-number` and `warning-and-terse-number` of the comparison).

use std::cell::RefCell;
use std::io::Write;

thread_local! {
    /// The warnings that wait for [`release`].
    static HELD: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Says something on standard error that does not stop the command.
pub(crate) fn warn(text: &str) {
    HELD.with_borrow_mut(|held| match held {
        Some(held) => held.push(text.to_owned()),
        // One write keeps the line whole beside those of other processes. A closed standard error is no reason to fail.
        None => _ = std::io::stderr().write_all(format!("warning: {text}\n").as_bytes()),
    });
}

/// Keeps all warnings back until [`release`].
pub(crate) fn hold() {
    HELD.with_borrow_mut(|held| _ = held.get_or_insert_default());
}

/// Prints the number of a new job, and the held warnings on the right side of it.
pub(crate) fn around<T>(terse: bool, announce: impl FnOnce() -> T) -> T {
    if terse {
        release();
    }
    let announced = announce();
    release();
    announced
}

pub(crate) fn release() {
    HELD.take().iter().flatten().for_each(|text| warn(text));
}
