//! Who can read a file. A copy of it is then made no more public.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::io::Errno;

/// The extended attribute with a file's ACL.
pub(crate) const ACL: &str = "system.posix_acl_access";
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// A file's ACL, if it says more than its mode.
pub(crate) fn acl(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    match rustix::fs::getxattr(path, ACL, &mut value[..]) {
        Ok(length) => Ok(Some(value[..length].to_vec())),
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether all users can read a regular file and each directory above it. A doubt, such as an ACL, means no.
pub(crate) fn is_public(path: &Path) -> bool {
    let is_open = |path: &Path| {
        let has_mode = |found: std::fs::Metadata| match found.is_dir() {
            true => found.mode() & 0o555 == 0o555,
            false => found.is_file() && found.mode() & 0o444 == 0o444,
        };
        path.metadata().is_ok_and(has_mode) && matches!(acl(path), Ok(None))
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
