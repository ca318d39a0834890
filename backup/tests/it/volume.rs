//! A directory that stands for a volume. A snapshot is a copy by `cp -a`, and a diff compares two listings.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use brickyard_backup::{Change, Diff, Snapshot, Volume};
use rustix::fs::{Mode, OFlags};

use crate::snapshot::{self, Entry};

pub const BLOCK: usize = 4096;

/// Counts the steps that a run may still take.
#[derive(Default)]
pub struct Fuse(Cell<Option<u32>>);

impl Fuse {
    pub fn set(&self, steps: Option<u32>) {
        self.0.set(steps);
    }

    pub fn step(&self) -> Result<()> {
        ensure!(self.0.get() != Some(0), "interrupted");
        self.0.set(self.0.get().map(|steps| steps - 1));
        Ok(())
    }
}

#[derive(PartialEq)]
struct Inode {
    entry: Entry,
    /// The directory and the name of each link.
    links: BTreeSet<(u64, OsString)>,
    entries: BTreeMap<OsString, u64>,
}

struct Taken {
    snapshot: Snapshot,
    is_temporary: bool,
    /// Each inode with the path of its last link.
    inodes: BTreeMap<u64, (Inode, PathBuf)>,
}

pub type Race<'a> = &'a dyn Fn() -> Result<()>;

/// A volume in which something else happens just before the first new snapshot or hold.
pub struct Raced<'a> {
    pub volume: &'a dyn Volume,
    pub race: Cell<Option<Race<'a>>>,
}

impl Volume for Raced<'_> {
    fn root(&self) -> &Path {
        self.volume.root()
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        self.volume.snapshots()
    }

    fn take(&self, name: &str, hold: Option<&str>) -> Result<Snapshot> {
        self.race.take().map(|race| race()).transpose()?;
        self.volume.take(name, hold)
    }

    fn hold(&self, snapshot: &Snapshot, tag: &str) -> Result<()> {
        self.race.take().map(|race| race()).transpose()?;
        self.volume.hold(snapshot, tag)
    }

    fn release(&self, snapshot: &Snapshot, tag: &str) -> Result<()> {
        self.volume.release(snapshot, tag)
    }

    fn path(&self, snapshot: &Snapshot) -> Result<PathBuf> {
        self.volume.path(snapshot)
    }

    fn inode(&self, entry: &Metadata) -> u64 {
        self.volume.inode(entry)
    }

    fn diff(&self, old: &Snapshot, new: &Snapshot) -> Result<Diff> {
        self.volume.diff(old, new)
    }

    fn links(&self, snapshot: &Snapshot, inode: u64) -> Result<Vec<PathBuf>> {
        self.volume.links(snapshot, inode)
    }

    fn changed_ranges(
        &self,
        old: &Snapshot,
        new: &Snapshot,
        inode: u64,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>> {
        self.volume.changed_ranges(old, new, inode, bytes)
    }
}

pub struct FakeVolume<'a> {
    root: PathBuf,
    copies: PathBuf,
    fuse: &'a Fuse,
    taken: RefCell<Vec<Taken>>,
    last_id: Cell<u64>,
    /// The original of each inode in a copy. The copies are never removed.
    originals: RefCell<HashMap<u64, u64>>,
    /// Open inodes keep their numbers from being reused, as on Brickyard.
    pinned: RefCell<HashMap<u64, File>>,
}

impl<'a> FakeVolume<'a> {
    /// `copies` is a new directory.
    pub fn new(root: &Path, copies: PathBuf, fuse: &'a Fuse) -> Result<FakeVolume<'a>> {
        fs::create_dir(&copies)?;
        let (taken, last_id, originals, pinned) = Default::default();
        Ok(FakeVolume { root: root.to_owned(), copies, fuse, taken, last_id, originals, pinned })
    }

    fn list(&self, copy: &Path) -> Result<BTreeMap<u64, (Inode, PathBuf)>> {
        let mut inodes = BTreeMap::<u64, (Inode, PathBuf)>::new();
        for (path, entry) in snapshot::take(&self.root)? {
            let live = self.root.join(&path);
            let node = File::from(rustix::fs::open(
                &live,
                OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            )?);
            let number = node.metadata()?.ino();
            self.pinned.borrow_mut().insert(number, node);
            self.originals.borrow_mut().insert(copy.join(&path).symlink_metadata()?.ino(), number);
            let entry = Entry { first_link: PathBuf::new(), ..entry };
            let blank = Inode { entry, links: BTreeSet::new(), entries: BTreeMap::new() };
            inodes.entry(number).or_insert((blank, PathBuf::new())).1.clone_from(&path);
            if let Some((parent, name)) = path.parent().zip(path.file_name()) {
                let parent = self.root.join(parent).metadata()?.ino();
                inodes
                    .entry(parent)
                    .and_modify(|(inode, _)| _ = inode.entries.insert(name.to_owned(), number));
                inodes
                    .entry(number)
                    .and_modify(|(inode, _)| _ = inode.links.insert((parent, name.to_owned())));
            }
        }
        Ok(inodes)
    }

    /// Changes the holds of a snapshot. The run can end before that.
    fn change(&self, snapshot: &Snapshot, change: impl FnOnce(&mut BTreeSet<String>)) -> Result<()> {
        self.fuse.step()?;
        let mut all = self.taken.borrow_mut();
        let at = position(&all, snapshot)?;
        change(&mut all[at].snapshot.holds);
        all.retain(|taken| !taken.is_temporary || !taken.snapshot.holds.is_empty());
        Ok(())
    }
}

fn position(all: &[Taken], snapshot: &Snapshot) -> Result<usize> {
    all.iter().position(|taken| taken.snapshot.id == snapshot.id).context("no such snapshot")
}

impl Volume for FakeVolume<'_> {
    fn root(&self) -> &Path {
        &self.root
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.taken.borrow().iter().map(|taken| taken.snapshot.clone()).collect())
    }

    fn take(&self, name: &str, hold: Option<&str>) -> Result<Snapshot> {
        self.fuse.step()?;
        ensure!(
            name.len() <= 64 && self.snapshots()?.iter().all(|other| other.name != name),
            "bad name {name}"
        );
        self.last_id.set(self.last_id.get() + 1);
        let holds = hold.map(str::to_owned).into_iter().collect();
        let snapshot = Snapshot { id: self.last_id.get(), name: name.to_owned(), holds };
        let copy = self.path(&snapshot)?;
        ensure!(Command::new("cp").arg("-a").arg(&self.root).arg(&copy).status()?.success(), "cp has failed");
        let taken =
            Taken { snapshot: snapshot.clone(), is_temporary: hold.is_some(), inodes: self.list(&copy)? };
        self.taken.borrow_mut().push(taken);
        Ok(snapshot)
    }

    fn hold(&self, snapshot: &Snapshot, tag: &str) -> Result<()> {
        self.change(snapshot, |holds| _ = holds.insert(tag.to_owned()))
    }

    fn release(&self, snapshot: &Snapshot, tag: &str) -> Result<()> {
        self.change(snapshot, |holds| _ = holds.remove(tag))
    }

    fn path(&self, snapshot: &Snapshot) -> Result<PathBuf> {
        Ok(self.copies.join(snapshot.id.to_string()))
    }

    fn inode(&self, entry: &Metadata) -> u64 {
        self.originals.borrow()[&entry.ino()]
    }

    fn diff(&self, old: &Snapshot, new: &Snapshot) -> Result<Diff> {
        let (all, mut diff) = (self.taken.borrow(), Diff::default());
        let (old, new) = (&all[position(&all, old)?].inodes, &all[position(&all, new)?].inodes);
        for (number, (before, old_path)) in old {
            let after = new.get(number);
            if after.is_none_or(|(after, _)| !before.links.is_subset(&after.links)) {
                diff.detached.insert(*number);
            }
            let Some((after, new_path)) = after.filter(|(after, _)| after != before) else { continue };
            diff.created.extend(after.entries.values().filter(|child| !old.contains_key(child)));
            let names = before.entries.keys().chain(after.entries.keys());
            let (was, is) = (&before.entry.content, &after.entry.content);
            let change = Change {
                old_path: old_path.clone(),
                new_path: new_path.clone(),
                is_directory: before.entry.mode & 0o170_000 == 0o040_000,
                names: names
                    .filter(|name| before.entries.get(*name) != after.entries.get(*name))
                    .cloned()
                    .collect(),
                sizes: (was != is).then_some((was.len() as u64, is.len() as u64)),
            };
            diff.changed.insert(*number, change);
        }
        Ok(diff)
    }

    fn links(&self, snapshot: &Snapshot, inode: u64) -> Result<Vec<PathBuf>> {
        let all = self.taken.borrow();
        let inodes = &all[position(&all, snapshot)?].inodes;
        let links = inodes.get(&inode).into_iter().flat_map(|(inode, _)| &inode.links);
        Ok(links.map(|(parent, name)| inodes[parent].1.join(name)).collect())
    }

    fn changed_ranges(
        &self,
        old: &Snapshot,
        new: &Snapshot,
        inode: u64,
        bytes: Range<u64>,
    ) -> Result<Vec<Range<u64>>> {
        let all = self.taken.borrow();
        let content = |snapshot| position(&all, snapshot).map(|at| &all[at].inodes[&inode].0.entry.content);
        let (mut was, is) = (content(old)?.clone(), content(new)?);
        was.resize(is.len(), 0);
        let blocks = (0..).step_by(BLOCK).zip(was.chunks(BLOCK).zip(is.chunks(BLOCK)));
        let changed = blocks.filter(|(start, (was, is))| was != is && bytes.contains(start));
        Ok(changed.map(|(start, (_, is))| start..start + is.len() as u64).collect())
    }
}
