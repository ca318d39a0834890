//! Finds out which call a thread's lookup belongs to. The kernel's request does not say so.
//!
//! `/proc` shows the call only to a process that may trace the thread. Its files can wait for an `execve`, which may
//! wait for this mount, so a thread that serves requests must not read them.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use super::process;

/// `/proc` shows no call until the thread has gone to sleep. The mount asks so often.
const MAX_ATTEMPTS: u32 = 2000;
const PAUSE_BETWEEN_ATTEMPTS: Duration = Duration::from_micros(500);
const MAX_PATH_BYTES: usize = 4096;

/// A system call in progress.
#[derive(Debug, PartialEq, Eq)]
struct Call {
    number: libc::c_long,
    arguments: [u64; 4],
}

impl Call {
    fn of(thread: u32) -> Option<Call> {
        for _ in 0..MAX_ATTEMPTS {
            let text = process::read(thread, "syscall")?;
            if !text.starts_with("running") {
                return Call::parse(&text);
            }
            std::thread::sleep(PAUSE_BETWEEN_ATTEMPTS);
        }
        None
    }

    fn parse(text: &str) -> Option<Call> {
        let mut words = text.split_whitespace();
        let number = words.next()?.parse().ok()?;
        let mut arguments = [0; 4];
        for argument in &mut arguments {
            *argument = u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
        }
        Some(Call { number, arguments })
    }
}

/// The bytes at an address of a thread. They end early where its memory does.
fn memory(thread: u32, address: u64, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; len];
    let read = File::open(format!("/proc/{thread}/mem")).ok()?.read_at(&mut bytes, address).ok()?;
    bytes.truncate(read);
    Some(bytes)
}

/// What a call does with the last name of its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Create,
    /// It asks for the status, or opens something that need not be a directory.
    Look,
}

/// The path that a waiting thread creates or looks at. `None` for any other call, and if `/proc` does not show it.
pub(super) fn named_path(thread: u32) -> Option<(Purpose, PathBuf)> {
    use Purpose::{Create, Look};
    let Call { number, arguments } = Call::of(thread)?;
    let of_open = |flags: u64| match (flags & libc::O_CREAT as u64, flags & libc::O_DIRECTORY as u64) {
        (0, 0) => Some(Look),
        (0, _) => None,
        _ => Some(Create),
    };
    let flags_at = |address| Some(u64::from_ne_bytes(memory(thread, address, 8)?.try_into().ok()?));
    let (purpose, index) = match number {
        libc::SYS_mkdirat | libc::SYS_mknodat => (Create, 1),
        libc::SYS_openat => (of_open(arguments[2])?, 1),
        libc::SYS_openat2 => (of_open(flags_at(arguments[2])?)?, 1),
        libc::SYS_symlinkat => (Create, 2),
        libc::SYS_linkat | libc::SYS_renameat2 => (Create, 3),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_mkdir | libc::SYS_mknod | libc::SYS_creat => (Create, 0),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open => (of_open(arguments[1])?, 0),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_symlink | libc::SYS_link | libc::SYS_rename => (Create, 1),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_renameat => (Create, 3),
        // This is `renameat`, which the crate `libc` does not name there.
        #[cfg(target_arch = "aarch64")]
        38 => (Create, 3),
        libc::SYS_newfstatat | libc::SYS_statx => (Look, 1),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_stat | libc::SYS_lstat => (Look, 0),
        _ => return None,
    };
    let bytes = memory(thread, arguments[index], MAX_PATH_BYTES)?;
    Some((purpose, OsStr::from_bytes(bytes.split(|byte| *byte == 0).next()?).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_in_a_call_has_arguments() {
        let call = Call::parse("258 0xffffff9c 0x7f10 0x1ff 0x0 0x0 0x0 0x7ffc 0x7fc6\n");
        assert_eq!(call, Some(Call { number: 258, arguments: [0xffff_ff9c, 0x7f10, 0x1ff, 0] }));
        assert_eq!(Call::parse("-1 0x7ffc 0x7fc6\n"), None);
    }
}
