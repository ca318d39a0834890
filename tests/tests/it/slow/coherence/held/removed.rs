//! Inodes that are held after their last name is gone.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::held::{self, Held, KINDS};
use brickyard_tests::space::Space;
use brickyard_tests::test_dir::sized;
use brickyard_tests::{HostCluster, wait};
use rustix::fs::FileType;
use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::{Dirs, LIMIT, await_path};

/// A file of this size has one chunk.
const FILE_BYTES: usize = 100_000;
const REPLICAS: u64 = 2;
/// In the soak tier the holders are idle for so long. The leader forgets unused leases after a minute.
const IDLE_FOR: Duration = Duration::from_secs(75);

/// How an inode loses its name.
#[derive(Debug, Clone, Copy)]
struct Removal {
    is_remote: bool,
    is_rename: bool,
}

const REMOVALS: [Removal; 4] = [
    Removal { is_remote: false, is_rename: false },
    Removal { is_remote: false, is_rename: true },
    Removal { is_remote: true, is_rename: true },
    Removal { is_remote: true, is_rename: false },
];

impl Removal {
    fn apply(self, dirs: &Dirs, name: &str, kind: FileType) -> Result<()> {
        let dir = if self.is_remote { &dirs.there } else { &dirs.here };
        let path = dir.join(name);
        if self.is_rename {
            // The new file is inline data, so it adds no chunk.
            held::create(&dir.join("new"), kind, 1)?;
            fs::rename(dir.join("new"), path)?;
        } else if kind == FileType::Directory {
            fs::remove_dir(path)?;
        } else {
            fs::remove_file(path)?;
        }
        Ok(())
    }
}

enum Holder {
    Process(Held),
    /// The mount point of a regular file.
    BindMount(PathBuf),
}

impl Holder {
    fn kind(&self) -> FileType {
        match self {
            Holder::Process(held) => held.kind(),
            Holder::BindMount(_) => FileType::RegularFile,
        }
    }

    fn ensure_removed(&self) -> Result<()> {
        match self {
            Holder::Process(held) => held.ensure_removed(),
            Holder::BindMount(point) => {
                ensure!(point.metadata()?.nlink() == 0, "the link count is not 0");
                held::ensure_content(point)
            }
        }
    }
}

struct Case {
    name: String,
    removal: Removal,
    holder: Holder,
}

/// Holds inodes in every way, for each kind of removal. The other machine creates them, so this kernel has no pages.
fn hold_inodes(dirs: &Dirs, mount_points: &Path) -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    let create = |name: &str, kind: FileType| -> Result<PathBuf> {
        held::create(&dirs.there.join(name), kind, FILE_BYTES)?;
        Ok(dirs.here.join(name))
    };
    for (number, removal) in REMOVALS.into_iter().enumerate() {
        for kind in KINDS {
            let name = format!("path-of-{kind:?}-{number}");
            let holder = Holder::Process(Held::open_path(&create(&name, kind)?)?);
            cases.push(Case { name, removal, holder });
        }
        let name = format!("pipe-{number}");
        let holder = Holder::Process(Held::open_pipe(&create(&name, FileType::Fifo)?)?);
        cases.push(Case { name, removal, holder });

        let name = format!("bound-{number}");
        let point = mount_points.join(&name);
        fs::write(&point, "")?;
        mount_bind(create(&name, FileType::RegularFile)?, &point)?;
        cases.push(Case { name, removal, holder: Holder::BindMount(point) });
    }
    let name = "working-directory".to_owned();
    let holder = Holder::Process(Held::enter(&create(&name, FileType::Directory)?)?);
    cases.push(Case { name, removal: Removal { is_remote: true, is_rename: false }, holder });
    Ok(cases)
}

fn await_chunks(cluster: &HostCluster, what: &str, fits: impl Fn(u64) -> bool) -> Result<()> {
    wait::until_true(what, LIMIT, || Ok(fits(Space::of(cluster)?.chunks)))
}

/// The cluster must have no chunks yet. A file without a holder is removed last, and shows when the bricks free data.
pub(super) fn held_inodes_stay_usable(cluster: &HostCluster, dirs: &Dirs) -> Result<()> {
    let cases = hold_inodes(dirs, &cluster.workshop().dir("bound")?)?;
    let unheld = dirs.there.join("unheld");
    held::create(&unheld, FileType::RegularFile, FILE_BYTES)?;
    let files = cases.iter().filter(|case| case.holder.kind() == FileType::RegularFile).count();
    let held_chunks = files as u64 * REPLICAS;
    await_chunks(cluster, "the bricks report all files", |chunks| chunks == held_chunks + REPLICAS)?;

    std::thread::sleep(sized(Duration::ZERO, IDLE_FOR)?);
    for case in &cases {
        case.removal.apply(dirs, &case.name, case.holder.kind())?;
    }
    fs::remove_file(unheld)?;
    await_chunks(cluster, "the file without a holder is freed", |chunks| chunks <= held_chunks)?;
    std::thread::sleep(sized(Duration::ZERO, IDLE_FOR)?);

    for case in &cases {
        case.holder.ensure_removed().with_context(|| format!("{} after {:?}", case.name, case.removal))?;
    }
    for case in cases {
        if let Holder::BindMount(point) = case.holder {
            unmount(point, UnmountFlags::empty())?;
        }
    }
    Ok(std::env::set_current_dir("/")?)
}

/// Waits until the files of [`held_inodes_stay_usable`] are freed.
pub(super) fn await_free_space(cluster: &HostCluster) -> Result<()> {
    await_chunks(cluster, "the files are freed after their holders have gone", |chunks| chunks == 0)
}

/// This kernel has only looked the files up, each by two names. The cluster must have no chunks.
pub(super) fn a_cached_entry_keeps_no_removed_file(cluster: &HostCluster, dirs: &Dirs) -> Result<()> {
    let names = |number: usize| ["first", "second"].map(|link| format!("{link}-{number}"));
    for [first, second] in (0..REMOVALS.len()).map(names) {
        held::create(&dirs.there.join(&first), FileType::RegularFile, FILE_BYTES)?;
        fs::hard_link(dirs.there.join(&first), dirs.there.join(&second))?;
        ensure!(fs::read(dirs.here.join(first))? == fs::read(dirs.here.join(second))?);
    }
    await_chunks(cluster, "the bricks report all files", |chunks| {
        chunks == REMOVALS.len() as u64 * REPLICAS
    })?;
    for (number, removal) in REMOVALS.into_iter().enumerate() {
        let [first, second] = names(number);
        fs::remove_file(dirs.there.join(first))?;
        removal.apply(dirs, &second, FileType::RegularFile)?;
    }
    await_chunks(cluster, "the files that a kernel has only cached are freed", |chunks| chunks == 0)
}

fn remove_working_directory(dirs: &Dirs, removal: Removal) -> Result<()> {
    let path = dirs.here.join("job");
    fs::create_dir(dirs.there.join("job"))?;
    let held = Held::enter(&path)?;
    removal.apply(dirs, "job", FileType::Directory)?;
    fs::create_dir_all(dirs.there.join("job/a"))?;
    await_path(&held, None)?;
    ensure!(path.join("a").is_dir(), "the new directory is missing");
    ensure!(held.path()?.is_none(), "getcwd names the new directory");
    held.ensure_removed()?;
    std::env::set_current_dir("..").context("cd ..")?;
    let parent = std::env::current_dir()?;
    ensure!(parent == dirs.here, "cd .. has led to {}", parent.display());
    Ok(())
}

/// A new directory takes the name of the removed one.
pub(super) fn a_working_directory_loses_its_path(dirs: &Dirs) -> Result<()> {
    for (number, removal) in REMOVALS.into_iter().enumerate() {
        remove_working_directory(&dirs.below(&number.to_string())?, removal)
            .with_context(|| format!("{removal:?}"))?;
    }
    Ok(())
}
