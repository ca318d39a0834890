//! An inode lives as long as a kernel holds it, and a kernel follows the directories that another machine moves.
//!
//! The checks share one cluster.

mod moved;
mod removed;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use brickyard_tests::held::Held;
use brickyard_tests::{HostCluster, Shape, kernel, wait};

const LIMIT: Duration = Duration::from_secs(120);

/// One directory on two machines.
struct Dirs {
    /// On the machine that holds the inodes.
    here: PathBuf,
    there: PathBuf,
}

impl Dirs {
    /// Creates a subdirectory.
    fn below(&self, name: &str) -> Result<Dirs> {
        std::fs::create_dir(self.there.join(name))?;
        Ok(Dirs { here: self.here.join(name), there: self.there.join(name) })
    }
}

/// Waits until the kernel has this path for a directory, or none. The mount gets no request meanwhile.
fn await_path(held: &Held, expected: Option<&Path>) -> Result<()> {
    wait::until_true("the kernel follows", LIMIT, || Ok(held.path()?.as_deref() == expected))
        .with_context(|| format!("the path is {:?} instead of {expected:?}", held.path()))
}

#[test]
fn held_inodes_outlive_their_names_and_follow_moves() -> Result<()> {
    kernel::own_working_directory()?;
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    let mounts = Dirs { here: cluster.mountpoint().canonicalize()?, there: cluster.add_mount()? };
    let exported = mounts.below("exported")?;
    let exported = Dirs { here: cluster.add_mount_of("/exported", "")?.canonicalize()?, ..exported };

    removed::held_inodes_stay_usable(&cluster, &mounts.below("inodes")?)?;
    // The space of those inodes returns during the next checks.
    removed::a_working_directory_loses_its_path(&mounts.below("removed")?)?;
    moved::a_working_directory_follows(cluster.workshop(), &mounts.below("moved")?)?;
    moved::a_directory_outside_the_mount_has_no_path(&exported, &mounts.there)?;
    moved::a_directory_without_an_entry_gets_its_path_back(&exported, &mounts.there)?;
    moved::a_new_leader_reports_moves(&mut cluster, &mounts.below("leader")?)?;
    std::env::set_current_dir("/")?;
    removed::await_free_space(&cluster)?;
    moved::a_parked_directory_is_freed(&cluster, &exported, &mounts.there)?;
    removed::a_cached_entry_keeps_no_removed_file(&cluster, &mounts.below("cached")?)?;
    cluster.check(true)?;
    cluster.finish()
}
