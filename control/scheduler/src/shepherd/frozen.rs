//! The view of a job with [frozen directories](queue::frozen): a mount namespace in which their snapshots lie over them.
//!
//! The shepherd makes the namespace, and the stages that run as the user enter it.
//!
//! 1. A host that cannot make the view refuses the run (`tests`: `a_job_without_its_view_does_not_run`).
//! 2. The user names the paths, so each is followed with the user's rights and without symbolic links. Only a mount's own
//!    snapshot of a directory can be put over that directory, so no program of root is shown a file of the user's making
//!    (`tests`: `only_a_snapshot_is_mounted`).
//! 3. The kernel takes a mount away when any host removes or moves the live directory under it. The run is then lost, and
//!    is no success (`tests`: `a_run_that_loses_its_view_runs_again`).
//! 4. Each path that the user has named leads to the same directory as at the submission, or else there is no view
//!    (`tests`: `a_changed_link_leads_no_job_to_live_files`).

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use files::{At, Error, Result, Stop, mounts, refuse};
use nix::sched::CloneFlags;
use nix::unistd::{Gid, Uid};
use queue::frozen::{Dir, Frozen};
use queue::job_snapshots::{SNAPSHOTS, is_snapshot_dir};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use rustix::thread::{CapabilitySet, CapabilitySets};

use super::stage::Login;
use crate::spool::Work;

/// How often a view is confirmed while its run lasts. The kernel has the answers in its cache.
const CONFIRM_EVERY: Duration = Duration::from_millis(100);

/// The device and the inode number of a directory.
type Identity = (u64, u64);

/// A mount namespace with a job's frozen directories.
#[derive(Debug)]
pub(super) struct View {
    namespace: File,
    root: OwnedFd,
    /// What each mount point, and each alias of one, has to lead to.
    mounts: Vec<(PathBuf, Identity)>,
    /// Why the view is no longer whole.
    loss: OnceLock<String>,
    lost: Stop,
}

fn follow(from: impl AsFd, path: &Path, how: ResolveFlags) -> rustix::io::Result<OwnedFd> {
    rustix::fs::openat2(from, path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), how)
}

fn open_dir(from: impl AsFd, path: &Path, how: ResolveFlags) -> rustix::io::Result<OwnedFd> {
    follow(from, path, how | ResolveFlags::NO_SYMLINKS)
}

fn identity(dir: &OwnedFd) -> rustix::io::Result<Identity> {
    rustix::fs::fstat(dir).map(|stat| (stat.st_dev, stat.st_ino))
}

fn path_of(dir: &OwnedFd) -> PathBuf {
    format!("/proc/thread-self/fd/{}", dir.as_raw_fd()).into()
}

/// A copy of a directory's mount that is attached nowhere yet.
struct Source {
    tree: OwnedFd,
    target: PathBuf,
    is_frozen: bool,
}

impl Source {
    /// Takes a directory from a snapshot, or else as it is. It makes the live one again if its user has removed that.
    fn of(dir: &Dir, snapshot: Option<&str>) -> Result<Source> {
        let top = open_dir(CWD, &dir.top, ResolveFlags::empty()).at("open", &dir.top)?;
        let (device, _) = identity(&top).at("examine", &dir.top)?;
        let is_ours = mounts::read()?.iter().any(|mount| mount.device == device && mount.is_brickyard());
        if !is_ours || !is_snapshot_dir(&path_of(&top).join(SNAPSHOTS)) {
            return refuse(format!("{} is no volume on this host", dir.top.display()));
        }
        let target = dir.live();
        std::fs::create_dir_all(&target).at("make the mount point", &target)?;
        let start = snapshot.map_or(".".into(), |name| Path::new(SNAPSHOTS).join(name));
        let path = start.join(&dir.below);
        let found = open_dir(&top, &path, ResolveFlags::BENEATH | ResolveFlags::NO_XDEV);
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = found.and_then(|found| rustix::mount::open_tree(found, "", flags));
        Ok(Source { tree: tree.at("open", &dir.top.join(path))?, target, is_frozen: snapshot.is_some() })
    }

    fn attach(&self) -> rustix::io::Result<Identity> {
        let target = open_dir(CWD, &self.target, ResolveFlags::empty())?;
        let own = identity(&self.tree)?;
        if identity(&target)?.0 != own.0 {
            return Err(Errno::XDEV);
        }
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        rustix::mount::move_mount(&self.tree, "", &target, "", flags)?;
        if self.is_frozen {
            // A snapshot takes no write anyway, but programs ask with `access` first.
            let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
            let before = rustix::fs::fstatvfs(&self.tree)?.f_flag;
            flags.set(MountFlags::NOEXEC, before.contains(StatVfsMountFlags::NOEXEC));
            rustix::mount::mount_remount(path_of(&self.tree), flags, "")?;
        }
        Ok(own)
    }
}

impl View {
    /// Makes the view. A thread of its own gets the namespace and the user's rights, and ends with them.
    pub fn make(work: &Work, frozen: &Frozen, group: u32) -> Result<View> {
        if !rustix::process::geteuid().is_root() {
            return refuse("the agent isn't root".into());
        }
        let groups = Login::read(&work.person)?.groups;
        std::thread::scope(|scope| {
            let make = || {
                detach_thread(work, group, &groups).at("make a mount namespace on", Path::new(&work.host))?;
                View::mount(frozen)
            };
            let thread = std::thread::Builder::new().spawn_scoped(scope, make);
            let thread = thread.map_err(|error| Error::Config(format!("no thread: {error}")))?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn mount(frozen: &Frozen) -> Result<View> {
        frozen.require_snapshots()?;
        let of_snapshot = frozen.dirs.iter().map(|dir| Source::of(dir, Some(&frozen.snapshot)));
        let live = frozen.except.iter().map(|dir| Source::of(dir, None));
        let mut sources: Vec<Source> = of_snapshot.chain(live).collect::<Result<_>>()?;
        // A directory comes before those below it.
        sources.sort_by(|one, other| one.target.cmp(&other.target));
        let attach =
            |source: &Source| Ok((source.target.clone(), source.attach().at("mount at", &source.target)?));
        let mut mounts: Vec<_> = sources.iter().map(attach).collect::<Result<_>>()?;
        for (alias, real) in &frozen.aliases {
            let found =
                follow(CWD, alias, ResolveFlags::empty()).and_then(|dir| identity(&dir)).at("open", alias)?;
            if !mounts.contains(&(real.clone(), found)) {
                return refuse(format!("{} no longer leads to {}", alias.display(), real.display()));
            }
            mounts.push((alias.clone(), found));
        }
        let namespace = Path::new("/proc/thread-self/ns/mnt");
        Ok(View {
            namespace: File::open(namespace).at("open", namespace)?,
            root: open_dir(CWD, Path::new("/"), ResolveFlags::empty()).at("open", Path::new("/"))?,
            mounts,
            loss: OnceLock::new(),
            lost: Stop::new(),
        })
    }

    /// The path by which a stage finds the namespace.
    pub fn path_for_children(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd()).into()
    }

    /// Why the view is no longer whole, as far as that is known.
    pub fn loss(&self) -> Option<&str> {
        self.loss.get().map(String::as_str)
    }

    /// A descriptor that becomes readable at the loss of a view that is still whole.
    pub fn loss_notice(&self) -> Option<BorrowedFd<'_>> {
        self.lost.fd().filter(|_| self.loss().is_none())
    }

    /// Why the view is no longer whole, after a look at each mount point. An outage is no loss, because the job gets its errors too.
    pub fn confirm(&self) -> Option<&str> {
        let is_lost =
            |(path, expected): &&(PathBuf, Identity)| match follow(&self.root, path, ResolveFlags::IN_ROOT)
                .and_then(|dir| identity(&dir))
            {
                Ok(found) => found != *expected,
                Err(errno) => matches!(errno, Errno::NOENT | Errno::NOTDIR | Errno::LOOP),
            };
        if let Some((path, _)) = self.mounts.iter().find(is_lost) {
            self.loss.get_or_init(|| {
                format!("{} was removed or moved, which ended its frozen view", path.display())
            });
            self.lost.set();
        }
        self.loss()
    }

    /// Starts a thread that confirms the view for as long as it exists.
    pub fn keep_confirming(self: &Arc<View>) -> io::Result<()> {
        let view = Arc::downgrade(self);
        let confirm = move || {
            while view.upgrade().is_some_and(|view| view.confirm().is_none()) {
                std::thread::sleep(CONFIRM_EVERY);
            }
        };
        std::thread::Builder::new().name("view".into()).spawn(confirm).map(drop)
    }
}

/// Gives this thread a mount namespace of its own, and the user's rights to files. It keeps the right to mount.
fn detach_thread(work: &Work, group: u32, groups: &[u32]) -> io::Result<()> {
    nix::sched::unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
    rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    rustix::process::umask(super::starter::umask(work).into());
    rustix::thread::set_thread_groups(&Vec::from_iter(
        groups.iter().copied().map(rustix::fs::Gid::from_raw),
    ))?;
    nix::unistd::setfsgid(Gid::from_raw(group));
    nix::unistd::setfsuid(Uid::from_raw(work.person.uid));
    // These two calls report no failure, but return the value before them.
    let is_user = nix::unistd::setfsuid(Uid::from_raw(work.person.uid)).as_raw() == work.person.uid;
    if is_user { Ok(()) } else { Err(Errno::PERM.into()) }
}

/// A stage's way into the view, which stays open across its change of user.
pub(super) struct Entrance(File);

impl Entrance {
    /// Call this as root.
    pub fn open(namespace: &Path) -> io::Result<Entrance> {
        rustix::thread::set_keep_capabilities(true)?;
        File::open(namespace).map(Entrance)
    }

    /// Enters the view, whose root becomes the working directory. A user other than root has no capability afterwards.
    pub fn enter(self) -> io::Result<()> {
        let before = rustix::thread::capabilities(None)?;
        let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_CHROOT;
        rustix::thread::set_capabilities(
            None,
            CapabilitySets { effective: before.effective | needed, ..before },
        )?;
        nix::sched::setns(self.0, CloneFlags::CLONE_NEWNS)?;
        Ok(rustix::thread::set_capabilities(None, CapabilitySets { permitted: before.effective, ..before })?)
    }
}
