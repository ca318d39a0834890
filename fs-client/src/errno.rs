//! Maps errors to error numbers.

use rustix::io::Errno;
use wire::status::{FsError, Status};

use crate::error::{Error, MountProblem};

impl Error {
    /// The error number that a program sees.
    pub fn errno(&self) -> Errno {
        match self {
            Error::Fs(rule) => of_rule(*rule),
            Error::BadHandle(_) => Errno::BADF,
            Error::NoData => Errno::NXIO,
            Error::TooOld(_) => Errno::PROTONOSUPPORT,
            Error::Loop => Errno::LOOP,
            Error::Locked => Errno::AGAIN,
            Error::MountPoint { problem, .. } => match problem {
                MountProblem::Missing | MountProblem::RootMissing => Errno::NOENT,
                MountProblem::NotDirectory | MountProblem::RootNotDirectory => Errno::NOTDIR,
                MountProblem::NotEmpty => Errno::NOTEMPTY,
                MountProblem::AlreadyMounted | MountProblem::Busy => Errno::BUSY,
                MountProblem::NotMounted => Errno::INVAL,
                MountProblem::NotRoot => Errno::PERM,
                MountProblem::NoFuse => Errno::NODEV,
                MountProblem::DeadForeign(_) | MountProblem::System(_) => Errno::IO,
            },
            Error::Refused { status: Status::Revoked | Status::Denied, .. } => Errno::ACCESS,
            Error::Refused { .. }
            | Error::Net(_)
            | Error::Deadline { .. }
            | Error::Unwritten { .. }
            | Error::Corrupt { .. }
            | Error::Lost { .. }
            | Error::Protocol { .. }
            | Error::LockLost
            | Error::SessionOver
            | Error::ChainChanged
            | Error::LayersChanged
            | Error::Overtaken
            | Error::InDoubt
            | Error::Stopping => Errno::IO,
        }
    }

    /// The error number for a failed lookup. After `EIO` the kernel drops its cached entry, and detaches the mounts at
    /// and below it. It does so for every number but the one used here and, since Linux 6.5, `EINTR`. Many programs
    /// would retry `EINTR` for ever.
    pub(crate) fn errno_of_name(&self) -> Errno {
        match self.errno() {
            Errno::IO => Errno::NOMEM,
            said => said,
        }
    }
}

fn of_rule(rule: FsError) -> Errno {
    match rule {
        FsError::NotFound => Errno::NOENT,
        FsError::Exists => Errno::EXIST,
        FsError::NotDirectory => Errno::NOTDIR,
        FsError::IsDirectory => Errno::ISDIR,
        FsError::NotEmpty => Errno::NOTEMPTY,
        FsError::Stale | FsError::OwnershipChanged(_) => Errno::STALE,
        FsError::Invalid => Errno::INVAL,
        FsError::NameTooLong => Errno::NAMETOOLONG,
        FsError::TooManyLinks => Errno::MLINK,
        FsError::NoSpace => Errno::NOSPC,
        FsError::TooLarge => Errno::FBIG,
        FsError::NotPermitted => Errno::PERM,
        FsError::NoAttribute => Errno::NODATA,
        FsError::AttributeTooLarge => Errno::TOOBIG,
        FsError::NotSupported => Errno::OPNOTSUPP,
        FsError::ReadOnly => Errno::ROFS,
        FsError::NoLocks => Errno::NOLCK,
        FsError::Deadlock => Errno::DEADLK,
        FsError::QuotaExceeded => Errno::DQUOT,
        FsError::TextBusy => Errno::TXTBSY,
        FsError::CrossesVolume(_) => Errno::XDEV,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A full disk keeps its error number, and an unrecoverable error is `EIO`.
    #[test]
    fn numbers_programs_rely_on() {
        assert_eq!(Error::Fs(FsError::NoSpace).errno(), Errno::NOSPC);
        assert_eq!(Error::Fs(FsError::NotEmpty).errno(), Errno::NOTEMPTY);
        assert_eq!(Error::Fs(FsError::NoAttribute).errno(), Errno::NODATA);
        assert_eq!(Error::Stopping.errno(), Errno::IO);
        assert_eq!(Error::NoData.errno(), Errno::NXIO);
    }

    /// A lookup drops the kernel's entry only if the namespace says that it does not exist.
    #[test]
    fn a_name_that_nobody_knows_is_not_gone() {
        assert_eq!(Error::Fs(FsError::NotFound).errno_of_name(), Errno::NOENT);
        let late = Error::Deadline { what: String::new(), waited_ms: 60_000, last: String::new() };
        assert_eq!((late.errno(), late.errno_of_name()), (Errno::IO, Errno::NOMEM));
    }
}
