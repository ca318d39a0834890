//! Who can read a file. A copy of it is then made no more public.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::access::Access;

/// Whether all users can read a regular file and each directory above it. An error means no.
pub(crate) fn is_public(path: &Path) -> bool {
    let is_open = |path: &Path| {
        path.metadata()
            .is_ok_and(|found| found.is_file() || (found.is_dir() && found.mode() & 0o011 == 0o011))
            && Access::of(path).is_ok_and(|access| access.is_public())
    };
    path != Path::new("/dev/stdin") && path.canonicalize().is_ok_and(|real| real.ancestors().all(is_open))
}

/// The bits of a mode, without those of the group and of other users if `mode` does not let them read.
pub(crate) fn readers(mode: u32) -> u32 {
    let of_class = |class: u32| if mode & class & 0o444 == 0 { 0 } else { class };
    0o7700 | of_class(0o070) | of_class(0o007)
}

/// This process's umask, or the strictest usual one without `/proc`.
pub(crate) fn umask() -> u32 {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    status.ok().and_then(|status| status.umask).unwrap_or(0o077)
}
