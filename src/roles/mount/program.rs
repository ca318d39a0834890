//! The program that replaces a mount's process: the file that is now at the path from which the mount was started.
//!
//! 1. A mount of root runs no program that another user can change or replace (`only_roots_own_paths_are_trusted`).

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cli::launch::mount::PROGRAM;
use rustix::fs::StatVfsMountFlags;

const RUNNING: &str = "/proc/self/exe";
/// Passes the path to a process that is started through [`RUNNING`].
const VARIABLE: &str = "BRICKYARD_MOUNT_PROGRAM";
/// As in the kernel.
const MAX_LINKS: u32 = 40;
const FUSE_SUPER_MAGIC: rustix::fs::FsWord = 0x6573_5546;
const STICKY: u32 = 0o1000;
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// The path from which this process was started, with its symbolic links. It depends on the working directory.
pub(super) fn path() -> PathBuf {
    let executed = Path::new(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    if let Some(passed) = std::env::var_os(VARIABLE).filter(|_| executed == Path::new(RUNNING)) {
        return passed.into();
    }
    let is_descriptor = executed.starts_with("/proc") || executed.starts_with("/dev/fd");
    let found = if is_descriptor { std::env::current_exe() } else { std::path::absolute(executed) };
    // A mount works without the path. Only a handover then fails, and names this one.
    found.unwrap_or_else(|_| executed.to_owned())
}

/// Starts the running program again as the mount helper.
pub(super) fn again() -> Command {
    let mut command = Command::new(RUNNING);
    command.arg0(PROGRAM).env(VARIABLE, path());
    command
}

/// Rule 1.
pub(super) fn ensure_trusted(program: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    ensure!(program.is_absolute(), "the path of the program {} is not known", program.display());
    check_directories(program, MAX_LINKS)?;
    let file = program.canonicalize().with_context(|| format!("cannot find {}", program.display()))?;
    ensure_roots(&file, &file.metadata()?, false)
}

/// Checks each directory through which a path leads, from the top. No user can redirect the path afterwards.
fn check_directories(path: &Path, links_left: u32) -> Result<()> {
    let Some(dir) = path.parent() else { return Ok(()) };
    check_directories(dir, links_left)?;
    let entry = path.symlink_metadata().with_context(|| format!("cannot find {}", path.display()))?;
    // A user could have linked one of root's files into a sticky directory, but not one of its directories.
    ensure_roots(dir, &dir.metadata()?, entry.is_dir() && entry.uid() == 0)?;
    if entry.is_symlink() {
        let links_left =
            links_left.checked_sub(1).context("the program's path has too many symbolic links")?;
        check_directories(&dir.join(path.read_link()?), links_left)?;
    }
    Ok(())
}

fn ensure_roots(path: &Path, metadata: &Metadata, is_sticky_enough: bool) -> Result<()> {
    let is_closed =
        metadata.mode() & WRITABLE_BY_OTHERS == 0 || (is_sticky_enough && metadata.mode() & STICKY != 0);
    // A user's FUSE filesystem, which is always nosuid, can show any owner.
    let may_be_users = rustix::fs::statfs(path)?.f_type == FUSE_SUPER_MAGIC
        && rustix::fs::statvfs(path)?.f_flag.contains(StatVfsMountFlags::NOSUID);
    ensure!(
        metadata.uid() == 0 && is_closed && !may_be_users,
        "a user other than root can change {}, so a mount of root does not run the program there; let only root own and \
         write it",
        path.display()
    );
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    #[test]
    fn only_roots_own_paths_are_trusted() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        let set_mode =
            |name: &str, mode| std::fs::set_permissions(at(name), PermissionsExt::from_mode(mode)).unwrap();
        for (dir, mode) in
            [("bin", 0o755), ("group", 0o775), ("user", 0o755), ("tmp", 0o1777), ("tmp/bin", 0o755)]
        {
            std::fs::create_dir(at(dir)).unwrap();
            set_mode(dir, mode);
            std::fs::write(at(dir).join("program"), "").unwrap();
            set_mode(&format!("{dir}/program"), 0o755);
        }
        for name in ["bin/writable", "bin/users"] {
            std::fs::copy(at("bin/program"), at(name)).unwrap();
        }
        set_mode("bin/writable", 0o757);
        for name in ["user", "bin/users"] {
            chown(at(name), Some(1000), None).unwrap();
        }
        for (link, target) in [
            ("bin/link", "../bin/program"),
            ("bin/to-user", "../user/program"),
            ("user/link", "../bin/program"),
            ("bin/through-user", "../user/link"),
            ("bin/loop", "loop"),
        ] {
            symlink(target, at(link)).unwrap();
        }
        for trusted in ["bin/program", "bin/link", "tmp/bin/program"] {
            ensure_trusted(&at(trusted)).unwrap();
        }
        let in_bin = ["writable", "users", "to-user", "through-user", "loop", "missing"]
            .map(|name| at("bin").join(name));
        for refused in
            ["group/program", "user/program", "user/link", "tmp/program"].map(at).iter().chain(&in_bin)
        {
            assert!(ensure_trusted(refused).is_err(), "{}", refused.display());
        }
    }
}
