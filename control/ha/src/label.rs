//! The label by which a mount knows the job or VM of a process's descendants (`fs-client/src/mount/workload.rs`).
//!
//! The label is the name of an empty memory file, which becomes the standard input. It ends with its process, and needs
//! neither cgroups nor a request to a mount.

use std::time::Duration;

use rustix::fs::{MemfdFlags, SealFlags, Timespec, Timestamps};

/// Labels this process as the shepherd of a task.
pub fn set_job(number: u64, task: u64) {
    set(&format!("brickyard job {number} {task}"));
}

/// Labels this process as one whose descendants read ahead for the job with this number.
pub fn set_warming(job: &str) {
    set(&format!("brickyard warm {job}"));
}

/// Labels this process as the supervisor of a VM.
pub fn set_vm(name: &str) {
    set(&format!("brickyard vm {name}"));
}

/// Makes the mounts refuse the changes of this shepherd's descendants from a time since boot on
/// (`fs-client/src/mount/workload.rs`). The label's mtime holds its milliseconds as negative seconds, which no clock gives.
pub fn set_deadline(deadline: Duration) -> std::io::Result<()> {
    // This fails if the standard input is no label.
    rustix::fs::fcntl_get_seals(std::io::stdin())?;
    let time = Timespec { tv_sec: -i64::try_from(deadline.as_millis()).unwrap_or(i64::MAX), tv_nsec: 0 };
    Ok(rustix::fs::futimens(std::io::stdin(), &Timestamps { last_access: time, last_modification: time })?)
}

fn set(label: &str) {
    let replace_stdin = || -> std::io::Result<()> {
        let file = rustix::fs::memfd_create(label, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        // A child that inherits the file finds it as empty as `/dev/null`.
        rustix::fs::fcntl_add_seals(&file, SealFlags::GROW | SealFlags::SEAL)?;
        Ok(nix::unistd::dup2_stdin(&file)?)
    };
    if let Err(error) = replace_stdin() {
        tracing::warn!(%error, label, "the mounts count this I/O only for its user");
    }
}
