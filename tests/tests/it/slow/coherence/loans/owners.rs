//! After another machine has changed an owner, a group or a mode, each call of a user has the result that it has on the
//! local disk.

use std::fs::{self, File, FileTimes, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use brickyard_tests::run::NOBODY;
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Shape, metrics, wait};
use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags, Timespec, Timestamps, UTIME_NOW, XattrFlags};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::{LIMIT, ensure_requests, until_cached};
use crate::slow::coherence::reads::two_mounts;

/// The user's second group.
const GROUP: u32 = 4712;

/// An owner, a group and a mode.
type State = (u32, u32, u32);

/// Changes after which the user may do less.
const LOSSES: [(State, State); 4] = [
    ((NOBODY, NOBODY, 0o755), (0, 0, 0o755)),
    ((NOBODY, NOBODY, 0o1777), (0, 0, 0o1777)),
    ((NOBODY, GROUP, 0o2755), (NOBODY, 0, 0o2755)),
    ((0, 0, 0o777), (0, 0, 0o7777)),
];

/// Gives the calling thread to the user.
fn become_user() -> Result<()> {
    let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    set_thread_groups(&[Gid::from_raw(GROUP)])?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

fn as_user<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    wait::together(vec![|| become_user().and_then(|()| work())])?.pop().context("no result")
}

fn state(path: &Path) -> Option<State> {
    path.metadata().ok().map(|found| (found.uid(), found.gid(), found.mode() & 0o7777))
}

fn set_state(path: &Path, (uid, gid, mode): State) -> io::Result<()> {
    chown(path, Some(uid), Some(gid))?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// What a call works on.
struct Subject {
    /// For a descriptor, its link in `/proc`. That causes no lookup.
    path: PathBuf,
    file: Option<File>,
    /// An unused name.
    other: PathBuf,
}

impl Subject {
    fn open(&self) -> io::Result<File> {
        self.file.as_ref().map_or_else(|| File::open(&self.path), File::try_clone)
    }

    fn set_xattr(&self, name: &str, value: &[u8]) -> io::Result<()> {
        Ok(rustix::fs::setxattr(&self.path, name, value, XattrFlags::empty())?)
    }
}

/// An ACL that gives the user all rights.
fn acl() -> Vec<u8> {
    acl_with(7)
}

fn acl_with(rights: u16) -> Vec<u8> {
    let entries = [
        (1_u16, 7_u16, u32::MAX),
        (2, rights, NOBODY),
        (4, 5, u32::MAX),
        (16, 7, u32::MAX),
        (32, 5, u32::MAX),
    ];
    let entries = entries
        .map(|(tag, rights, id)| [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    [vec![2, 0, 0, 0], entries.concat()].concat()
}

#[allow(unsafe_code)]
fn take_lease(file: &File) -> io::Result<()> {
    for kind in [libc::F_RDLCK, libc::F_UNLCK] {
        // SAFETY: the call takes no pointers.
        if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

type Call = (&'static str, fn(&Subject) -> io::Result<()>);

/// Calls that send a request unless the kernel rejects them.
const REQUESTS: [Call; 12] = [
    ("chmod", |it| fs::set_permissions(&it.path, Permissions::from_mode(0o6750))),
    ("chown", |it| chown(&it.path, Some(NOBODY), None)),
    ("chgrp", |it| chown(&it.path, None, Some(GROUP))),
    ("utimes", |it| set_times(&it.path, 1)),
    ("futimens", |it| it.open()?.set_times(FileTimes::new().set_modified(UNIX_EPOCH))),
    ("touch", |it| set_times(&it.path, UTIME_NOW)),
    ("ACL", |it| it.set_xattr("system.posix_acl_access", &acl())),
    ("default ACL", |it| it.set_xattr("system.posix_acl_default", &acl())),
    ("user attribute", |it| it.set_xattr("user.note", b"text")),
    ("flags", |it| {
        let file = it.open()?;
        Ok(rustix::fs::ioctl_setflags(&file, rustix::fs::ioctl_getflags(&file)?)?)
    }),
    ("link", |it| Ok(rustix::fs::linkat(CWD, &it.path, CWD, &it.other, AtFlags::SYMLINK_FOLLOW)?)),
    ("open with O_NOATIME", |it| {
        File::options().read(true).custom_flags(libc::O_NOATIME).open(&it.path).map(drop)
    }),
];
/// Calls that the kernel answers alone.
const LOCAL: [Call; 2] = [
    ("lease", |it| take_lease(&it.open()?)),
    ("fcntl with O_NOATIME", |it| Ok(rustix::fs::fcntl_setfl(it.open()?, OFlags::NOATIME)?)),
];
/// Calls on the entry, which is in a sticky directory.
const REMOVALS: [Call; 2] =
    [("unlink", |it| fs::remove_file(&it.path)), ("rename", |it| fs::rename(&it.path, &it.other))];

fn set_times(path: &Path, tv_nsec: rustix::fs::Nsecs) -> io::Result<()> {
    let time = Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    /// By a name that is lent.
    Path,
    Descriptor,
    /// Through a descriptor, as soon as the kernel shows the change without a request.
    RefreshedDescriptor,
}

/// The error of a call, and the state after it.
type Outcome = (Option<i32>, Option<State>);

#[derive(Clone, Copy)]
struct Case {
    call: Call,
    is_dir: bool,
    before: State,
    after: State,
}

impl Case {
    fn prepare(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o1777))?;
        let path = dir.join("it");
        let made = if self.is_dir { fs::create_dir(&path) } else { fs::write(&path, b"") };
        made.and_then(|()| set_state(&path, self.before))
    }

    /// Root makes the change in `here`, and the user makes the call in `there`.
    fn run(&self, route: Route, here: &Path, there: &Path) -> Result<Outcome> {
        let (path, other) = (there.join("it"), there.join("other"));
        let subject = if route == Route::Path {
            let dir = File::open(there)?;
            as_user(|| until_cached(|| rustix::fs::statat(&dir, "it", AtFlags::empty())))?;
            Subject { path, file: None, other }
        } else {
            let file = File::open(path)?;
            Subject { path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(), file: Some(file), other }
        };
        set_state(&here.join("it"), self.after)?;
        if let Some(file) = subject.file.as_ref().filter(|_| route == Route::RefreshedDescriptor) {
            wait::until_true("the kernel has the change", LIMIT, || {
                let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
                let kept = rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS)?;
                Ok((kept.stx_uid, kept.stx_gid, u32::from(kept.stx_mode) & 0o7777) == self.after)
            })?;
        }
        let error = as_user(|| Ok((self.call.1)(&subject).err()))?;
        Ok((error.and_then(|error| error.raw_os_error()), state(&here.join("it"))))
    }
}

/// Runs the calls after the changes, on the local disk and on two mounts. Only a descriptor that was not refreshed also
/// gets the calls to which a change makes no difference.
fn compare(route: Route, changes: &[(State, State)], calls: &[Call], kinds: &[bool]) -> Result<()> {
    let (cluster, [first, second]) = two_mounts()?;
    let (model, mut cases) = (cluster.workshop().dir("model")?, Vec::new());
    let on_disk = |case: Case| {
        let dir = model.join("case");
        case.prepare(&dir)?;
        let outcome = case.run(route, &dir, &dir)?;
        fs::remove_dir_all(&dir)?;
        anyhow::Ok(outcome)
    };
    for (&(before, after), &is_dir) in
        changes.iter().flat_map(|change| kinds.iter().map(move |kind| (change, kind)))
    {
        for case in calls.iter().map(|&call| Case { call, is_dir, before, after }) {
            let (right, unchanged) = (on_disk(case)?, on_disk(Case { after: before, ..case })?);
            let group_id = |outcome: Outcome| outcome.1.map(|state| state.2 & 0o2000);
            if route == Route::Descriptor || right.0 != unchanged.0 || group_id(right) != group_id(unchanged)
            {
                case.prepare(&first.join(cases.len().to_string()))?;
                cases.push((case, right));
            }
        }
    }
    let mut wrong = Vec::new();
    for (number, (case, right)) in cases.iter().enumerate() {
        let Case { call: (name, _), is_dir, before, after } = case;
        let what = format!("{name}, directory {is_dir}, {before:?} to {after:?}");
        let [here, there] = [&first, &second].map(|mount| mount.join(number.to_string()));
        let seen = case.run(route, &here, &there).context(what.clone())?;
        if seen != *right {
            wrong.push(format!("{what}: {seen:?} instead of {right:?}"));
        }
    }
    ensure!(wrong.is_empty() && !cases.is_empty(), "{} of {} cases: {wrong:#?}", wrong.len(), cases.len());
    cluster.finish()
}

fn both_ways(changes: &[(State, State)]) -> Vec<(State, State)> {
    changes.iter().flat_map(|&(before, after)| [(before, after), (after, before)]).collect()
}

#[test]
fn calls_by_path_follow_the_present_owner() -> Result<()> {
    compare(Route::Path, &both_ways(&LOSSES), &[&REQUESTS[..], &LOCAL, &REMOVALS].concat(), &[false, true])
}

#[test]
fn a_descriptor_keeps_no_right_of_a_former_owner() -> Result<()> {
    compare(Route::Descriptor, &LOSSES, &REQUESTS, &[false, true])
}

#[test]
fn calls_through_an_open_file_come_to_follow_its_new_owner() -> Result<()> {
    let changes = both_ways(&[LOSSES[0], ((NOBODY, GROUP, 0o755), (NOBODY, 0, 0o755))]);
    compare(Route::RefreshedDescriptor, &changes, &[&REQUESTS[..], &LOCAL].concat(), &[false])
}

/// The changes of the ACL leave the mode as it is.
#[test]
fn the_acl_of_a_bound_root_is_cached_and_current() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
    let first = cluster.mountpoint().to_owned();
    let file = cluster.add_mount_with(&format!("{},bindroot", metrics::MOUNT_OPTION))?.join("file");
    fs::write(first.join("file"), b"")?;
    let grant = |rights| {
        rustix::fs::setxattr(&first, "system.posix_acl_access", &acl_with(rights), XattrFlags::empty())
    };
    let stats = || as_user(|| Ok((0..2000).try_for_each(|_| file.metadata().map(drop))?));
    ensure_requests(&cluster, "2,000 stat calls of a user", (1, 100), stats)?;
    for _ in 0..3 {
        grant(0)?;
        let error = as_user(|| Ok(file.metadata().err().map(|error| error.kind())))?;
        ensure!(error == Some(io::ErrorKind::PermissionDenied), "{error:?}");
        grant(7)?;
        ensure_requests(&cluster, "the same with an ACL", (1, 100), stats)?;
    }
    cluster.finish()
}

/// The user makes a call again and again, while root takes the file and then sets its mode.
#[test]
fn a_racing_call_of_the_former_owner_has_no_effect() -> Result<()> {
    let (cluster, mounts) = two_mounts()?;
    let model = cluster.workshop().dir("model")?;
    let calls: [fn(&File, u64) -> io::Result<()>; 4] = [
        |file, _| file.set_permissions(Permissions::from_mode(0o6755)),
        |file, number| file.set_permissions(Permissions::from_mode([0o6755, 0o755][number as usize % 2])),
        |file, _| fchown(file, Some(NOBODY), Some(GROUP)),
        |file, _| Ok(rustix::fs::fsetxattr(file, "system.posix_acl_access", &acl(), XattrFlags::empty())?),
    ];
    for (here, there) in [(&model, &model), (&mounts[0], &mounts[1])] {
        for (round, call) in calls.repeat(6).into_iter().enumerate() {
            let path = here.join(round.to_string());
            fs::write(&path, b"")?;
            set_state(&path, (NOBODY, NOBODY, 0o755))?;
            let file = File::open(there.join(round.to_string()))?;
            let (made, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
            let user = || {
                become_user()?;
                while !is_over.load(SeqCst) {
                    let error = call(&file, made.fetch_add(1, SeqCst)).err();
                    ensure!(
                        error.as_ref().is_none_or(|error| error.raw_os_error() == Some(libc::EPERM)),
                        "{error:?}"
                    );
                }
                Ok(())
            };
            let take = || {
                wait::until_true("the user has begun", LIMIT, || Ok(made.load(SeqCst) > 2))?;
                chown(&path, Some(0), Some(0))?;
                let taken = state(&path);
                ensure!(matches!(taken, Some((0, 0, 0o755 | 0o775))), "round {round}: {taken:?}");
                Ok(fs::set_permissions(&path, Permissions::from_mode(0o700))?)
            };
            let root = || {
                let taken = take();
                is_over.store(true, SeqCst);
                taken
            };
            wait::together(vec![&user as &(dyn Fn() -> Result<()> + Sync), &root])?;
            ensure!(state(&path) == Some((0, 0, 0o700)), "round {round}: {:?}", state(&path));
        }
    }
    cluster.finish()
}

/// Root gives and withdraws a right in turn, while six threads use it. A call counts if no `chmod` overlaps it.
#[test]
fn a_new_mode_applies_to_every_later_call() -> Result<()> {
    let (cluster, mounts) = two_mounts()?;
    let (model, changes) = (cluster.workshop().dir("model")?, setting("BRICKYARD_CHMODS", 100)?);
    for (here, there, changes) in [(&model, &model, 10), (&mounts[0], &mounts[1], changes)] {
        fs::create_dir(here.join("dir"))?;
        fs::write(here.join("dir/file"), b"")?;
        for changed in ["dir/file", "dir"] {
            // Twice the number of changes that have returned, and one more during a change.
            let (phase, counted, is_over) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
            let user = || {
                become_user()?;
                while !is_over.load(SeqCst) {
                    let (begun, opened) = (phase.load(SeqCst), File::open(there.join("dir/file")).map(drop));
                    if begun.is_multiple_of(2) && phase.load(SeqCst) == begun {
                        let right = if begun.is_multiple_of(4) {
                            Ok(())
                        } else {
                            Err(io::ErrorKind::PermissionDenied)
                        };
                        let opened = opened.map_err(|error| error.kind());
                        is_over.fetch_or(opened != right, SeqCst);
                        ensure!(opened == right, "{changed}, after change {}: {opened:?}", begun / 2);
                        counted.fetch_add(1, SeqCst);
                    }
                    std::thread::sleep(Duration::from_micros(200));
                }
                Ok(())
            };
            let change = |number: u64| {
                let (mode, before) =
                    (if number.is_multiple_of(2) { 0o700 } else { 0o755 }, counted.load(SeqCst));
                phase.fetch_add(1, SeqCst);
                fs::set_permissions(here.join(changed), Permissions::from_mode(mode))?;
                phase.fetch_add(1, SeqCst);
                wait::until_true("calls follow", LIMIT, || {
                    Ok(is_over.load(SeqCst) || counted.load(SeqCst) > before + 6)
                })
            };
            let root = || {
                let done = (0..u64::next_multiple_of(changes, 2)).try_for_each(change);
                is_over.store(true, SeqCst);
                done
            };
            let mut threads = vec![&user as &(dyn Fn() -> Result<()> + Sync); 6];
            threads.push(&root);
            wait::together(threads)?;
        }
    }
    cluster.finish()
}
