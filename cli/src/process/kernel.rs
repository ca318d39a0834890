//! Refuses a kernel that is too old. The version of FUSE does not tell: RHEL 8 has a recent one in Linux 4.18.

use anyhow::{Context, Result, ensure};
use rustix::process::{PidfdFlags, getpid, pidfd_open};

const OLDEST_RELEASE: [u32; 2] = [5, 4];

fn release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

fn is_too_old(release: &str) -> bool {
    let numbers = release.split(|c: char| !c.is_ascii_digit()).take(2).map_while(|part| part.parse().ok());
    <[u32; 2]>::try_from(numbers.collect::<Vec<u32>>()).is_ok_and(|numbers| numbers < OLDEST_RELEASE)
}

/// The check for a mount.
///
/// # Errors
/// The kernel's release is too old.
pub fn check_release() -> Result<()> {
    let release = release();
    let [major, minor] = OLDEST_RELEASE;
    ensure!(!is_too_old(&release), "Linux {release} is too old: boot Linux {major}.{minor} or a later one");
    Ok(())
}

/// The check for a host that runs jobs or services. Fencing their processes needs `pidfd_open`.
///
/// # Errors
/// The kernel is too old, or a filter forbids the system call.
pub fn check() -> Result<()> {
    check_release()?;
    pidfd_open(getpid(), PidfdFlags::empty()).map(drop).with_context(|| {
        let release = release();
        format!("the kernel, Linux {release}, refuses pidfd_open: boot one that has it, or allow it in the container")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_as_numbers() {
        for old in ["4.18.0-513.el8.x86_64", "5.3.18-default", "3.10.0", "5.3-rc1"] {
            assert!(is_too_old(old), "{old}");
        }
        for new in ["5.4.0-216-generic", "5.10.0", "5.14.0-503.el9", "6.1", "10.0.1", "custom"] {
            assert!(!is_too_old(new), "{new}");
        }
    }
}
