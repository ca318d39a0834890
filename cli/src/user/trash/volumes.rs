//! A volume has a trash of its own, also if its rule is that of a directory above it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use fs_client::volume::Volume;

use crate::user::volume::relative;

/// The directory that has the trash of `dir`, whose rule is that of `ruling`.
pub(super) fn top(dir: &Path, ruling: &Path) -> PathBuf {
    let volume = Volume::containing(dir).ok().flatten().filter(Volume::is_whole);
    let volume = volume.map(|volume| volume.path().to_owned());
    volume.filter(|root| root.starts_with(ruling)).unwrap_or_else(|| ruling.to_owned())
}

/// The roots of the volumes below a directory. Only root on an unrestricted mount can list them, and others get none.
pub(super) fn below(dir: &Path) -> Vec<PathBuf> {
    let (Ok(volumes), Ok(top)) = (Volume::all(dir), dir.metadata()) else { return Vec::new() };
    let located = volumes.iter().filter_map(|volume| {
        // The mount may show only a part of the filesystem, so any end of the volume's path can lead to it.
        let path = relative(&volume.path);
        let mut candidates = (0..path.iter().count())
            .map(|skipped| dir.iter().chain(path.iter().skip(skipped)).collect::<PathBuf>());
        candidates.find(|root| {
            root.symlink_metadata()
                .is_ok_and(|found| (found.dev(), found.ino()) == (top.dev(), volume.root.0))
        })
    });
    located.collect()
}
