//! A directory of namespace backups.
//!
//! ```text
//! DEST/namespace-CLUSTER-YYYYMMDDTHHMMSS.mmmZ.backup    a whole backup; CLUSTER is the start of the cluster's id
//! DEST/.namespace-CLUSTER.partial                       the backup in progress, or the remains of a killed one
//! ```
//!
//! 1. A backup gets its name by a rename, when it is durable and verified (`only_a_published_draft_is_a_backup`).
//! 2. Pruning removes only backups of this cluster, and never the one that was just made, whatever the clock says
//!    (`pruning_keeps_the_new_backup_and_foreign_files`).
//! 3. One backup at a time uses a directory, and no other user can read or replace its files
//!    (`busy_or_public_directory_is_rejected`).

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{FlockOperation, flock};
use wire::id::ClusterId;

use crate::dirs;

/// The digits of the cluster's id in a name.
const CLUSTER_DIGITS: usize = 8;
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// A locked directory of backups.
pub struct Destination {
    path: PathBuf,
    dir: File,
    cluster: String,
}

/// A backup in progress. Dropping it removes the file.
pub struct Draft(PathBuf);

impl Draft {
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A published draft is gone already. The next backup removes one that stays, or reports why it cannot.
        let _ = fs::remove_file(&self.0);
    }
}

impl Destination {
    /// Creates the directory if it is missing, and locks it.
    pub fn lock(path: &Path, cluster: ClusterId) -> Result<Self> {
        let shown = path.display();
        ensure!(
            fs_client::mount_that_has(path).is_none(),
            "{shown} is on a Brickyard filesystem, which cannot be read when its namespace is lost: give a directory on \
             another filesystem"
        );
        dirs::create_durably(path)?;
        let dir = File::open(path).with_context(|| format!("cannot open {shown}"))?;
        ensure!(
            dir.metadata()?.mode() & 0o002 == 0,
            "every user may write to {shown}, and could replace the backups: give a new directory inside it"
        );
        match flock(&dir, FlockOperation::NonBlockingLockExclusive) {
            Err(rustix::io::Errno::WOULDBLOCK) => {
                bail!("another backup is writing to {shown}: wait until it has ended")
            }
            locked => locked.with_context(|| format!("cannot lock {shown}"))?,
        }
        Ok(Self {
            path: path.to_owned(),
            dir,
            cluster: cluster.to_string().chars().take(CLUSTER_DIGITS).collect(),
        })
    }

    /// Creates an empty file in place of any earlier draft.
    pub fn draft(&self) -> Result<(Draft, File)> {
        let path = self.path.join(format!(".namespace-{}.partial", self.cluster));
        let failed = || format!("cannot create {}", path.display());
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error).with_context(failed),
            _ => {}
        }
        let file =
            File::options().write(true).create_new(true).mode(0o600).open(&path).with_context(failed)?;
        let draft = Draft(path);
        ensure!(
            file.metadata()?.mode() & 0o077 == 0,
            "the filesystem of {} lets other users read its files, and a backup contains the cluster's keys: mount it \
             with private modes, or give another directory",
            self.path.display()
        );
        Ok((draft, file))
    }

    /// Gives a durable draft its name.
    pub fn publish(&self, draft: Draft, began: jiff::Timestamp) -> Result<PathBuf> {
        let path =
            self.path.join(format!("namespace-{}-{}.backup", self.cluster, began.strftime(TIME_FORMAT)));
        let published = fs::rename(draft.path(), &path).and_then(|()| self.dir.sync_all());
        published.with_context(|| format!("cannot create {}", path.display()))?;
        Ok(path)
    }

    /// Removes all backups of the cluster except `new` and the newest others, `keep` in all. Returns their paths.
    pub fn prune(&self, new: &Path, keep: u32) -> Result<Vec<PathBuf>> {
        let own =
            list(&self.path)?.into_iter().filter(|(cluster, path)| *cluster == self.cluster && path != new);
        let mut old: Vec<PathBuf> = own.map(|(_, path)| path).collect();
        old.truncate(old.len().saturating_sub(keep.saturating_sub(1) as usize));
        for path in &old {
            fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(old)
    }
}

/// The cluster in the name of a backup.
fn cluster_in(name: &str) -> Option<&str> {
    let (cluster, time) = name.strip_prefix("namespace-")?.strip_suffix(".backup")?.split_once('-')?;
    let shape: String = time.chars().map(|char| if char.is_ascii_digit() { '0' } else { char }).collect();
    (cluster.len() == CLUSTER_DIGITS && shape == "00000000T000000.000Z").then_some(cluster)
}

/// The backups in a directory with their clusters, by cluster and then oldest first.
fn list(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let (failed, mut backups) = (|| format!("cannot read {}", dir.display()), Vec::new());
    for entry in fs::read_dir(dir).with_context(failed)? {
        let entry = entry.with_context(failed)?;
        backups.extend(
            entry.file_name().to_str().and_then(cluster_in).map(|cluster| (cluster.to_owned(), entry.path())),
        );
    }
    backups.sort();
    Ok(backups)
}

/// The backup that an argument means: the file itself, or the newest backup in a directory.
pub fn select(path: &Path) -> Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let mut backups = list(path)?;
    let (cluster, newest) =
        backups.pop().with_context(|| format!("{} has no namespace backup", path.display()))?;
    ensure!(
        backups.iter().all(|(other, _)| *other == cluster),
        "{} has backups of several clusters: give one file",
        path.display()
    );
    Ok(newest)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn back_up(destination: &Destination, second: i64) -> PathBuf {
        destination
            .publish(destination.draft().unwrap().0, jiff::Timestamp::from_second(second).unwrap())
            .unwrap()
    }

    #[test]
    fn only_a_published_draft_is_a_backup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        let destination = Destination::lock(&path, CLUSTER).unwrap();
        drop(destination.draft().unwrap());
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
        // A killed process runs no destructor.
        std::mem::forget(destination.draft().unwrap().0);
        assert!(select(&path).is_err());
        let backup = back_up(&destination, 86_400);
        assert!(backup.ends_with("namespace-01010101-19700102T000000.000Z.backup"), "{backup:?}");
        assert_eq!((fs::read_dir(&path).unwrap().count(), select(&path).unwrap()), (1, backup.clone()));
        assert_eq!([&path, &backup].map(|path| path.metadata().unwrap().mode() & 0o777), [0o700, 0o600]);
    }

    #[test]
    fn pruning_keeps_the_new_backup_and_foreign_files() {
        let dir = tempfile::tempdir().unwrap();
        let foreign = back_up(&Destination::lock(dir.path(), ClusterId([2; 16])).unwrap(), 1);
        let renamed = dir.path().join("namespace-01010101-before-the-upgrade.backup");
        fs::write(&renamed, "").unwrap();
        let destination = Destination::lock(dir.path(), CLUSTER).unwrap();
        // The clock was set back before the last one.
        let [first, second, third, new] = [100, 200, 300, 50].map(|second| back_up(&destination, second));
        assert!(destination.prune(&new, 4).unwrap().is_empty());
        assert_eq!(destination.prune(&new, 2).unwrap(), [first, second]);
        assert!([foreign, renamed, third, new].iter().all(|path| path.exists()));
        assert!(select(dir.path()).unwrap_err().to_string().contains("several clusters"));
    }

    #[test]
    fn busy_or_public_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let error = || Destination::lock(dir.path(), CLUSTER).err().unwrap().to_string();
        let first = Destination::lock(dir.path(), CLUSTER).unwrap();
        assert!(error().contains("another backup"));
        drop(first);
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(error().contains("every user"));
    }
}
