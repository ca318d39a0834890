//! `libdrmaa.so`: the C interface of DRMAA 1.0, as `drmaa.h` declares it.
//!
//! The library keeps the session and the job templates. For all else it runs `brickyard drmaa`. It therefore knows no file
//! format, and an application that stays up for months keeps working through upgrades.
//!
//! | module | job |
//! |---|---|
//! | `exports` | the C functions |
//! | `pointers` | reads and writes the caller's strings. It has all `unsafe` blocks. |
//! | `session` | the session's jobs, and the waits for them |
//! | `template` | the attributes of a job |
//! | `status` | how a job has ended, as one number |
//! | `program` | finds the program, and asks it |
//!
//! 1. The library starts no thread, installs no signal handler, and lets no panic reach its caller.
//! 2. Any thread may call any function. No lock is held while the program runs.
//! 3. A job's end is handed out once.
//!
//! The C program `control/scheduler/tests/drmaa.c` checks these rules on a cluster.

mod error;
mod exports;
mod pointers;
mod program;
mod session;
mod status;
mod template;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex. A caught panic leaves the maps and sets of this library usable.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
