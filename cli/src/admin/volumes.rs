//! A volume on a mount, as backups and mirrors use it.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use backup::{Change, Diff, Snapshot};
use fs_client::volume::Volume;
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::{Difference, EntryChange, InodeChange};
use wire::meta::{FileKind, Name};

use crate::user::volume::{relative, snapshots_of_root, to_snapshot};

pub(super) struct MountedVolume(pub Volume);

fn name(text: &str) -> Result<Name> {
    Ok(Name::new(text.to_owned())?)
}

impl backup::Volume for MountedVolume {
    fn root(&self) -> &Path {
        self.0.path()
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        snapshots_of_root(&self.0)
    }

    fn take(&self, text: &str, hold: Option<&str>) -> Result<Snapshot> {
        let (name, hold) = (name(text)?, hold.map(name).transpose()?);
        let info = hold
            .as_ref()
            .map_or_else(|| self.0.take(&name, None), |hold| self.0.take_temporary(&name, hold))?;
        // The cluster has given it to nobody, so no later run would find it.
        if info.uid != 0 {
            hold.as_ref().map_or_else(|| self.0.delete(info.id), |hold| self.0.release(info.id, hold))?;
            anyhow::bail!("the credential of this mount has --no-root or --dir");
        }
        Ok(to_snapshot(&info))
    }

    fn hold(&self, snapshot: &Snapshot, tag: &str) -> Result<()> {
        Ok(self.0.hold(SnapshotId(snapshot.id), &name(tag)?)?)
    }

    fn release(&self, snapshot: &Snapshot, tag: &str) -> Result<()> {
        Ok(self.0.release(SnapshotId(snapshot.id), &name(tag)?)?)
    }

    fn path(&self, snapshot: &Snapshot) -> Result<PathBuf> {
        Ok(self.0.raw_path(&name(&snapshot.name)?))
    }

    fn diff(&self, old: &Snapshot, new: &Snapshot) -> Result<Diff> {
        let mut diff = Diff::default();
        for difference in self.0.diff(SnapshotId(old.id), SnapshotId(new.id)) {
            match difference? {
                Difference::Entry(entry) => add_entry(&mut diff, entry),
                Difference::Inode(inode) => add_inode(&mut diff, &inode),
            }
        }
        Ok(diff)
    }

    fn links(&self, snapshot: &Snapshot, inode: u64) -> Result<Vec<PathBuf>> {
        Ok(self.0.paths(SnapshotId(snapshot.id), Ino(inode))?.iter().map(|path| relative(path)).collect())
    }

    fn changed_ranges(
        &self,
        old: &Snapshot,
        new: &Snapshot,
        inode: u64,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>> {
        Ok(self.0.changed_ranges(SnapshotId(old.id), SnapshotId(new.id), Ino(inode), bytes)?)
    }
}

fn add_entry(diff: &mut Diff, entry: EntryChange) {
    diff.detached.extend(entry.before.map(|before| before.ino.0));
    diff.created.extend(entry.after.filter(|_| entry.is_new).map(|after| after.ino.0));
    let Some(new_path) = &entry.new_dir_path else { return };
    let directory = diff.changed.entry(entry.dir.0).or_insert_with(|| Change {
        old_path: relative(&entry.old_dir_path),
        new_path: relative(new_path),
        is_directory: true,
        ..Change::default()
    });
    directory.names.insert(OsStr::from_bytes(entry.name.as_bytes()).to_owned());
}

fn add_inode(diff: &mut Diff, InodeChange { old_path, new_path, before, after, has_new_data }: &InodeChange) {
    // The estimate of a file's space can change by itself.
    if before.ctime == after.ctime && !has_new_data {
        return;
    }
    diff.changed.entry(after.ino.0).or_insert_with(|| Change {
        old_path: relative(old_path),
        new_path: relative(new_path),
        is_directory: after.kind == FileKind::Directory,
        sizes: has_new_data.then_some((before.size, after.size)),
        ..Change::default()
    });
}
