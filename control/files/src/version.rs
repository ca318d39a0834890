//! The cluster version, as the programs that work through a mount learn it.
//!
//! Until an upgrade is finalized, the previous release must be able to read every file of the control directory. To gate
//! a new format, value or name:
//!
//! 1. Give it a constant here.
//! 2. A daemon writes it only if [`allows`] says so, and the old form otherwise. A command calls [`require`].
//! 3. Readers accept both forms at every version, because old files stay and a shepherd can run for weeks.

use std::path::Path;

use rustix::io::Errno;

use crate::{At, Error, Result, shown};

/// The protocol version of this program. The crate `cli` checks that it equals the one in `wire`.
pub const PROGRAM: u16 = 6;
/// The version of the previous release. No cluster serves below it.
pub const PREVIOUS: u16 = 5;
/// The version of a stored host status or system image that states none.
pub const UNSTATED: u16 = 3;

/// A directory can have a separate quota for each user.
pub const SEPARATE_QUOTAS: u16 = 6;
/// The private file of `qalter -v`, the private revisions of services, the leases of runs, and `login_shells` in
/// `scheduler.toml`.
pub const SCHEDULER_6: u16 = 6;
/// IPv6 addresses of hosts and nodes, `autostart` of VMs, and the further groups and the lock of an account.
pub const HOSTS_6: u16 = 6;
/// Jobs with frozen directories or a data set to warm.
pub const JOB_DATA: u16 = 6;

/// The virtual extended attribute in which a mount shows the cluster version.
pub const ATTRIBUTE: &str = "user.brickyard.cluster_version";

/// The version of the cluster that `dir` is in. A directory outside Brickyard has no older programs beside it, so it has
/// [`PROGRAM`].
///
/// # Errors
/// The directory cannot be read.
pub fn of_cluster(dir: &Path) -> Result<u16> {
    let mut value = [0; 16];
    match rustix::fs::getxattr(dir, ATTRIBUTE, &mut value[..]) {
        Ok(length) => String::from_utf8_lossy(&value[..length]).parse().map_err(|_| Error::Format {
            path: shown(dir),
            reason: format!("its {ATTRIBUTE} isn't a number"),
        }),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(PROGRAM),
        Err(error) => Err(error).at("read the cluster version of", dir),
    }
}

/// Whether a feature may be used in the cluster that `dir` is in. Once true, it stays true.
///
/// # Errors
/// The directory cannot be read.
pub fn allows(dir: &Path, feature: u16) -> Result<bool> {
    Ok(of_cluster(dir)? >= feature)
}

/// Refuses a feature until the cluster has its version. `what` is the subject of the message.
///
/// # Errors
/// [`Error::Refused`], or the directory cannot be read.
pub fn require(dir: &Path, feature: u16, what: &str) -> Result<()> {
    match of_cluster(dir)? {
        version if version >= feature => Ok(()),
        version => Err(Error::Refused(format!(
            "{what} needs cluster version {feature}, because older programs cannot read it. The cluster has version \
             {version} until the administrator runs `brickyard upgrade finalize`"
        ))),
    }
}

/// Gives a directory on a local filesystem a cluster version. For tests.
///
/// # Errors
/// The filesystem has no extended attributes.
#[doc(hidden)]
pub fn simulate(dir: &Path, version: u16) -> Result<()> {
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(dir, ATTRIBUTE, version.to_string().as_bytes(), flags).at("set an attribute of", dir)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_refused_below_its_version() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(of_cluster(dir.path()).unwrap(), PROGRAM);
        simulate(dir.path(), 3).unwrap();
        assert_eq!([3, 4].map(|feature| allows(dir.path(), feature).unwrap()), [true, false]);
        let error = require(dir.path(), 4, "this").unwrap_err().to_string();
        assert!(error.starts_with("this needs cluster version 4") && error.contains("finalize"), "{error}");
        assert!(of_cluster(&dir.path().join("missing")).unwrap_err().is_not_found());
    }
}
