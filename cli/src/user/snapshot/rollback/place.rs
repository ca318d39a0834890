//! Opens the tree in the live volume and in snapshots. No symbolic link is followed.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use fs_client::volume::Volume;
use rustix::fs::CWD;
use rustix::process::geteuid;
use trees::compare::short_number;
use trees::{Node, Place};
use wire::meta::volume::SnapshotInfo;

use crate::user::snapshot::paths::unless_missing;
use crate::user::volume::shown;

pub(super) const MIRROR_WORKSPACE: &str = ".brickyard-mirror";
/// Root's directories with these names are not rolled back.
const OMITTED: [&str; 2] = [".trash", MIRROR_WORKSPACE];
pub(super) const CHANGED: &str = "it has changed since the rollback began, and is kept";

/// Whether an entry is not rolled back.
pub(super) fn is_omitted(Place { node, path }: &Place) -> bool {
    node.meta.is_dir() && node.meta.uid() == 0 && path.file_name().is_some_and(is_reserved)
}

/// The tree in one snapshot.
pub(super) struct Side {
    pub snapshot: SnapshotInfo,
    pub top: Place,
}

impl Side {
    /// Opens what `DIR/.snapshots/NAME` shows, even if a stored entry has the name `.snapshots`.
    pub fn open(volume: &Volume, below: &Path, snapshot: SnapshotInfo) -> Result<Side> {
        let root = Node::directory(volume.path())?;
        let name = &snapshot.name;
        // Only the raw view has the set-ID bits, the capabilities and the volume's inode numbers.
        let step = Volume::path_from_directory(name, geteuid().is_root());
        let node = unless_missing(open_below(&root, &below.join(step)))
            .with_context(|| format!("cannot open the snapshot {name:?}"))?
            .filter(|top| top.meta.is_dir() && top.meta.dev() == root.meta.dev())
            .with_context(|| format!("the snapshot {name:?} has no directory {}", printed(below)))?;
        Ok(Side { snapshot, top: Place::top(node) })
    }
}

/// Opens the top of the live tree.
pub(super) fn open_live(volume: &Volume, below: &Path) -> Result<Node> {
    const ADVICE: &str = "`brickyard snapshot restore` brings back a file or a removed directory";
    ensure!(!below.iter().any(is_reserved), "a trash and the workspace of a mirror are not rolled back");
    let live = match open_below(&Node::open(CWD, volume.path())?, below) {
        Err(error) if error.kind() == ErrorKind::NotFound => bail!("no such directory; {ADVICE}"),
        opened => opened?,
    };
    ensure!(live.meta.is_dir(), "not a directory; {ADVICE}");
    Ok(live)
}

pub(super) fn is_reserved(name: &OsStr) -> bool {
    OMITTED.iter().any(|omitted| name == *omitted)
}

/// Opens a relative path. The empty path names `top`.
pub(super) fn open_below(top: &Node, path: &Path) -> io::Result<Node> {
    path.iter().try_fold(Node::open(top, ".")?, Node::open)
}

/// A relative path for a message.
pub(super) fn printed(path: &Path) -> String {
    shown(&Path::new(".").join(path))
}

/// Refuses a live inode unless it is the one that the start has.
pub(super) fn require_same(live: &Metadata, start: &Metadata) -> Result<()> {
    ensure!(live.dev() == start.dev(), "another filesystem is mounted there");
    let is_same = short_number(live) == short_number(start) && live.file_type() == start.file_type();
    ensure!(is_same, CHANGED);
    Ok(())
}

/// Only root could create another user's inode again, or give it attributes.
pub(super) fn require_own(place: &Place) -> Result<()> {
    let user = geteuid();
    ensure!(
        user.is_root() || user.as_raw() == place.node.meta.uid(),
        "{} belongs to another user; ask root for the rollback",
        printed(&place.path)
    );
    Ok(())
}
