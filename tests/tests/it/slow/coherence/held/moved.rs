//! Working directories that another machine moves.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::expected::{EVICTION, OUTAGE};
use brickyard_tests::held::Held;
use brickyard_tests::{HostCluster, status, wait};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::{Dirs, LIMIT, await_path};

/// Every case begins in this directory.
const START: &str = "top/run/out";

enum Step {
    Rename(&'static str, &'static str),
    Exchange(&'static str, &'static str),
    Create(&'static str),
}

impl Step {
    fn apply(&self, dir: &Path) -> Result<()> {
        match *self {
            Step::Rename(from, to) => fs::rename(dir.join(from), dir.join(to))?,
            Step::Exchange(from, to) => {
                renameat_with(CWD, dir.join(from), CWD, dir.join(to), RenameFlags::EXCHANGE)?;
            }
            Step::Create(path) => fs::create_dir_all(dir.join(path))?,
        }
        Ok(())
    }
}

struct Case {
    name: &'static str,
    steps: &'static [Step],
    /// The new path of the working directory.
    end: &'static str,
}

const CASES: [Case; 7] = [
    Case { name: "renamed", steps: &[Step::Rename(START, "top/run/old")], end: "top/run/old" },
    Case { name: "new-parent", steps: &[Step::Rename(START, "other/moved")], end: "other/moved" },
    Case { name: "ancestor", steps: &[Step::Rename("top", "other/top")], end: "other/top/run/out" },
    Case {
        name: "new-run",
        steps: &[Step::Rename("top/run", "top/run.1"), Step::Create(START)],
        end: "top/run.1/out",
    },
    Case { name: "exchanged", steps: &[Step::Exchange(START, "other/out")], end: "other/out" },
    Case { name: "exchanged-ancestor", steps: &[Step::Exchange("other", "top/run")], end: "other/out" },
    Case {
        name: "parent-and-child-swapped",
        steps: &[Step::Rename(START, "top/out"), Step::Rename("top/run", "top/out/run")],
        end: "top/out",
    },
];

/// `local` has a file `marker`, and is mounted below the working directory.
fn follow(dirs: &Dirs, local: &Path, case: &Case) -> Result<()> {
    fs::create_dir_all(dirs.there.join(START).join("point"))?;
    fs::create_dir_all(dirs.there.join("other/out"))?;
    let held = Held::enter(&dirs.here.join(START))?;
    mount_bind(local, "point")?;
    case.steps.iter().try_for_each(|step| step.apply(&dirs.there))?;

    let end = dirs.here.join(case.end);
    await_path(&held, Some(&end))?;
    let parent = dirs.there.join(case.end).join("..").metadata()?.ino();
    ensure!(held.parent()? == parent, ".. is not the new parent");
    for entry in fs::read_dir(".")? {
        let name = entry?.file_name();
        fs::metadata(&name).with_context(|| format!("stat of {name:?}"))?;
    }
    // A lookup of the old path must not detach the directory or the mount below it.
    let has_old_path = dirs.there.join(START).try_exists()?;
    ensure!(dirs.here.join(START).try_exists()? == has_old_path, "the mounts disagree about the old path");
    ensure!(held.path()?.as_ref() == Some(&end), "the lookup of the old path has changed getcwd");
    ensure!(end.join("point/marker").try_exists()?, "the mount below the directory is gone");
    Ok(unmount("point", UnmountFlags::empty())?)
}

pub(super) fn a_working_directory_follows(workshop: &Workshop, dirs: &Dirs) -> Result<()> {
    let local = workshop.dir("local")?;
    fs::write(local.join("marker"), "")?;
    CASES.iter().try_for_each(|case| follow(&dirs.below(case.name)?, &local, case).context(case.name))
}

/// `exported.here` is the root of a subdirectory mount. `outside` is a directory that this mount does not show.
pub(super) fn a_directory_outside_the_mount_has_no_path(exported: &Dirs, outside: &Path) -> Result<()> {
    let job = exported.below("job")?;
    let held = Held::enter(&job.here)?;
    fs::rename(&job.there, outside.join("job"))?;
    fs::create_dir(&job.there)?;
    wait::until_true("getcwd no longer gives the old path", LIMIT, || {
        Ok(held.path()?.as_ref() != Some(&job.here))
    })?;
    let path = held.path()?;
    ensure!(!path.as_deref().is_some_and(Path::exists), "{path:?} names an inode");
    Ok(())
}

/// The mount has given the directory an entry of its own, in a place that no report names.
pub(super) fn a_parked_directory_is_freed(
    cluster: &HostCluster,
    exported: &Dirs,
    outside: &Path,
) -> Result<()> {
    let orphans = || status::number(&cluster.status()?, "orphans");
    let before = orphans()?;
    let parked = exported.below("parked")?;
    let held = Held::enter(&parked.here)?;
    fs::rename(&parked.there, outside.join("parked"))?;
    wait::until_true("the directory has left", LIMIT, || Ok(held.path()?.as_ref() != Some(&parked.here)))?;
    fs::remove_dir(outside.join("parked"))?;
    drop(held);
    std::env::set_current_dir("/")?;
    wait::until_true("the directory is freed", LIMIT, || Ok(orphans()? <= before))
}

/// No report names the directory when it returns with a parent that the kernel has never had.
pub(super) fn a_directory_without_an_entry_gets_its_path_back(exported: &Dirs, outside: &Path) -> Result<()> {
    let run = exported.below("run")?;
    let held = Held::enter(&run.here)?;
    fs::create_dir(outside.join("project"))?;
    fs::rename(&run.there, outside.join("project/run"))?;
    wait::until_true("the directory has left", LIMIT, || Ok(held.path()?.as_ref() != Some(&run.here)))?;
    fs::rename(outside.join("project"), exported.there.join("project"))?;
    await_path(&held, Some(&exported.here.join("project/run")))
}

/// The new leader has never heard from the mount about this directory.
pub(super) fn a_new_leader_reports_moves(cluster: &mut HostCluster, dirs: &Dirs) -> Result<()> {
    fs::create_dir_all(dirs.there.join(START))?;
    let held = Held::enter(&dirs.here.join(START))?;
    cluster.allow_logs(&[OUTAGE, EVICTION]);
    let leader = cluster.leader()?;
    leader.kill9()?;
    fs::rename(dirs.there.join("top/run"), dirs.there.join("run"))?;
    await_path(&held, Some(&dirs.here.join("run/out"))).context("after a change of leader")?;
    leader.start().map(drop)
}
