//! Checks the inodes against the records that are keyed by their numbers, one page of inodes at a time.
//!
//! The pages cover all numbers without a gap, so the records of a missing inode belong to a page too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use wire::id::{DirCookie, Ino};
use wire::meta::{FileKind, Usage};

use super::entries::name_of;
use super::names::{Names, named_in, other_place};
use super::sums::Sums;
use super::tree::{Climber, has_extra_names};
use super::{Found, Report, each, find, ino_of, inode, record};
use crate::command::inconsistency::{Count, Flaw, Named};
use crate::error::Error;
use crate::store::records::{Content, Entry, Inode, Listed, Place, Tree, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::FIRST_COOKIE;

/// What was counted over all inodes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub orphans: u64,
    pub highest: Ino,
}

/// An inode, and what the other records say of it.
struct Node {
    inode: Inode,
    found: Facts,
}

#[derive(Default)]
struct Facts {
    is_orphan: bool,
    has_content: bool,
    entries: u64,
    subdirs: u32,
    xattrs: u32,
    xattr_list_bytes: u32,
    place: Option<Place>,
    has_other_places: bool,
    tree: Option<Tree>,
}

impl Node {
    fn is_dir(&self) -> bool {
        self.inode.kind == FileKind::Directory
    }
}

/// The keys of one page, without their tag.
#[derive(Clone, Default)]
struct Bounds {
    from: Vec<u8>,
    /// `None` for the last page.
    to: Option<Vec<u8>>,
}

impl Bounds {
    fn each(
        &self,
        state: &dyn Read,
        tag: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let to = self.to.as_ref().map_or_else(|| keys::after(tag), |to| [tag, to].concat());
        state.scan(&[tag, &self.from].concat(), &to, &mut |key, value| {
            visit(key, value).map(ControlFlow::Continue)
        })
    }
}

struct Page<'a> {
    names: &'a Names<'a>,
    state: &'a dyn Read,
    bounds: Bounds,
    nodes: BTreeMap<Ino, Node>,
    unreadable: BTreeSet<Ino>,
}

/// Checks all inodes, `size` at a time.
pub(super) fn check(
    names: &Names<'_>,
    size: usize,
    report: &mut Report,
    sums: &mut Sums,
) -> Result<Totals, Error> {
    let (mut totals, mut climber) = (Totals::default(), Climber::new(names));
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let mut page = Page::read(names, from, size, report)?;
        page.listings(report)?;
        page.xattrs(report)?;
        page.contents_and_orphans(report)?;
        page.places(report, sums)?;
        for (ino, node) in &page.nodes {
            let found = &node.found;
            let own = if found.has_other_places { names.of(*ino)? } else { names.at(*ino, found.place)? };
            check_fields(*ino, node, report);
            check_links(*ino, node, &own, names.is_blind, report);
            if node.is_dir() && !found.is_orphan {
                climber.check_reached(*ino, report)?;
            }
            if has_extra_names(*ino, &node.inode, &own) && !names.is_blind {
                climber.drop_extra_names(*ino, &node.inode, &own, report)?;
            }
            check_usage(*ino, node, &own, sums);
            totals = Totals { orphans: totals.orphans + u64::from(found.is_orphan), highest: *ino };
        }
        next = page.bounds.to;
    }
    Ok(totals)
}

impl<'a> Page<'a> {
    fn read(names: &'a Names<'a>, from: Vec<u8>, size: usize, report: &mut Report) -> Result<Self, Error> {
        let (mut nodes, mut unreadable, mut to) = (BTreeMap::new(), BTreeSet::new(), None);
        names.state.scan(&[b"I", &from[..]].concat(), &keys::after(b"I"), &mut |key, value| {
            if nodes.len() + unreadable.len() >= size.max(1) {
                to = Some(key[1..].to_vec());
                return Ok(ControlFlow::Break(()));
            }
            report.inodes += 1;
            match record(report, key, value) {
                Some(inode) => _ = nodes.insert(ino_of(key), Node { inode, found: Facts::default() }),
                None => _ = unreadable.insert(ino_of(key)),
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(Page { names, state: names.state, bounds: Bounds { from, to }, nodes, unreadable })
    }

    fn exists(&self, ino: Ino) -> bool {
        self.nodes.contains_key(&ino) || self.unreadable.contains(&ino)
    }

    fn facts(&mut self, ino: Ino) -> Option<&mut Facts> {
        self.nodes.get_mut(&ino).map(|node| &mut node.found)
    }

    /// Counts the entries of each directory. Every entry is listed, so an equal count means that nothing else is.
    fn listings(&mut self, report: &mut Report) -> Result<(), Error> {
        let (mut entries, mut listed) = (BTreeMap::<Ino, u64>::new(), BTreeMap::<Ino, u64>::new());
        self.bounds.clone().each(self.state, b"D", |key, value| {
            let (Ok(entry), Some(_)) = (decode::<Entry>(key, value), name_of(key)) else { return Ok(()) };
            match self.nodes.get_mut(&ino_of(key)) {
                Some(node) if !node.is_dir() => return Ok(()),
                Some(Node { found, .. }) => {
                    found.entries += 1;
                    found.subdirs += u32::from(entry.kind == FileKind::Directory);
                }
                None => {}
            }
            *entries.entry(ino_of(key)).or_default() += 1;
            Ok(())
        })?;
        self.bounds.each(self.state, b"R", |key, _| {
            *listed.entry(ino_of(key)).or_default() += 1;
            Ok(())
        })?;
        for (dir, count) in listed {
            let entries = entries.get(&dir).copied().unwrap_or(0);
            if count != entries && !self.unreadable.contains(&dir) {
                report.wrong(format!("directory {dir}: lists {count}, has {entries} entries"));
                self.stray_listings(dir, report)?;
            }
        }
        Ok(())
    }

    fn stray_listings(&self, parent: Ino, report: &mut Report) -> Result<(), Error> {
        each(self.state, &keys::listing(parent), |key, value| {
            let Some(listed) = record::<Listed>(report, key, value) else { return Ok(()) };
            let cookie = DirCookie(keys::second(key).unwrap_or_default());
            match find::<Entry>(self.state, &keys::entry(parent, &listed.name))? {
                Found::Record(entry) if entry.cookie == cookie => return Ok(()),
                Found::Unreadable => return Ok(()),
                _ => {}
            }
            let names = self.names.of(listed.ino)?.len();
            let lacks_a_name =
                |inode: &Inode| inode.kind != FileKind::Directory && inode.nlink as usize > names;
            let short = inode(self.state, listed.ino)?
                .readable()
                .filter(|_| !self.names.is_blind)
                .filter(lacks_a_name);
            report.flaw(Flaw::Listed { parent, cookie, short: short.map(|inode| inode.ctime) });
            Ok(())
        })
    }

    fn xattrs(&mut self, report: &mut Report) -> Result<(), Error> {
        let mut reported = None;
        self.bounds.clone().each(self.state, b"X", |key, _| {
            let ino = ino_of(key);
            if let Some(found) = self.facts(ino) {
                found.xattrs = found.xattrs.saturating_add(1);
                found.xattr_list_bytes =
                    found.xattr_list_bytes.saturating_add(keys::rest(key).len() as u32 + 1);
            } else if !self.exists(ino) && reported.replace(ino) != Some(ino) {
                report.wrong(format!("extended attributes of inode {ino}, which does not exist"));
                report.flaw(Flaw::Xattrs(ino));
            }
            Ok(())
        })
    }

    fn contents_and_orphans(&mut self, report: &mut Report) -> Result<(), Error> {
        let bounds = self.bounds.clone();
        bounds.each(self.state, b"N", |key, value| {
            let ino = ino_of(key);
            record::<Content>(report, key, value);
            match self.nodes.get_mut(&ino).filter(|node| node.inode.is_kept()) {
                Some(node) => node.found.has_content = true,
                None => report.should(self.unreadable.contains(&ino), || {
                    (
                        format!("content without a file: inode {ino} is not kept as it says"),
                        Flaw::Content(ino),
                    )
                }),
            }
            Ok(())
        })?;
        bounds.each(self.state, b"O", |key, _| {
            let ino = ino_of(key);
            report.should(self.exists(ino), || (format!("orphan {ino} does not exist"), Flaw::Orphan(ino)));
            if let Some(found) = self.facts(ino) {
                found.is_orphan = true;
            }
            Ok(())
        })
    }

    /// Reads the place records, and the usage records of the directories.
    fn places(&mut self, report: &mut Report, sums: &mut Sums) -> Result<(), Error> {
        let bounds = self.bounds.clone();
        bounds.each(self.state, b"P", |key, value| {
            let ino = ino_of(key);
            let Some(place) = record::<Place>(report, key, value) else { return Ok(()) };
            if let Some(found) = self.facts(ino) {
                found.place = Some(place);
            }
            let is_there = match self.state.get(&keys::listed(place.parent, place.cookie))? {
                None => false,
                Some(value) => match record::<Listed>(report, key, &value) {
                    Some(listed) => listed.ino == ino,
                    None => return Ok(()),
                },
            };
            if !is_there || !self.exists(ino) {
                let Place { parent, cookie } = place;
                report.wrong(format!("inode {ino}: has no name at place {cookie} of directory {parent}"));
                report.flaw(Flaw::Place { ino, named: self.names.of(ino)?.into_iter().next() });
            }
            Ok(())
        })?;
        bounds.each(self.state, b"Y", |key, _| {
            let (ino, place) = (ino_of(key), other_place(key));
            let is_other = self.facts(ino).is_some_and(|found| {
                found.has_other_places = true;
                found.place != Some(place)
            });
            if !is_other || self.names.name_at(ino, place)?.is_none() {
                sums.misplaced(ino);
            }
            Ok(())
        })?;
        bounds.each(self.state, b"G", |key, value| {
            let tree = record::<Tree>(report, key, value);
            match self.facts(ino_of(key)) {
                Some(found) => found.tree = tree,
                None => sums.miscounted(ino_of(key)),
            }
            Ok(())
        })
    }
}

/// The fields that need no names to be judged.
fn check_fields(ino: Ino, node: &Node, report: &mut Report) {
    let Node { inode, found } = node;
    report.should(inode.mtime_set.is_some() || inode.mtime <= inode.ctime, || {
        (format!("inode {ino}: mtime is beyond ctime"), Flaw::Inode(ino))
    });
    report.should(!node.is_dir() || inode.next_cookie >= FIRST_COOKIE, || {
        let next = inode.next_cookie;
        (format!("directory {ino}: its listing goes on with {next}, which is none of its"), Flaw::Inode(ino))
    });
    report.should((found.xattrs, found.xattr_list_bytes) == (inode.xattrs, inode.xattr_list_bytes), || {
        (
            format!("inode {ino}: counts {} extended attributes, has {}", inode.xattrs, found.xattrs),
            Flaw::Inode(ino),
        )
    });
    report.should(found.has_content || !inode.is_kept(), || {
        (format!("the content of inode {ino} is not kept as it says"), Flaw::Content(ino))
    });
}

fn check_links(ino: Ino, node: &Node, own: &[Named], is_blind: bool, report: &mut Report) {
    let Inode { nlink, size, parent, ctime, .. } = node.inode;
    let Facts { is_orphan, entries, subdirs, .. } = node.found;
    let (names, named_in, is_root) = (own.len() as u32, named_in(own), ino == Ino::ROOT);
    let mut is_sound = true;
    let mut must = |holds: bool, problem: &dyn Fn() -> String| {
        is_sound &= holds;
        report.must(holds, problem);
    };
    must(is_orphan == (nlink == 0), &|| format!("inode {ino}: link count {nlink} and orphan: {is_orphan}"));
    if node.is_dir() {
        must(!is_root || !is_orphan, &|| "the root directory counts as removed".to_owned());
        must(size == entries, &|| format!("directory {ino}: size {size}, {entries} entries"));
        must(is_orphan || nlink == subdirs.saturating_add(2), &|| {
            format!("directory {ino}: link count {nlink}, {subdirs} subdirectories")
        });
        must(!is_orphan || entries == 0, &|| format!("directory {ino}: removed with entries"));
        must(names == u32::from(!is_orphan && !is_root), &|| format!("directory {ino}: {names} names"));
        must(is_root || is_orphan || names == 0 || parent == named_in, &|| {
            format!("directory {ino}: is in {named_in}, says {parent}")
        });
    } else {
        must(nlink == names, &|| format!("inode {ino}: link count {nlink}, {names} names"));
    }
    // The extra names of a directory have to go first.
    if !is_sound && !is_blind && !has_extra_names(ino, &node.inode, own) {
        report.flaw(Flaw::Names(Count { ino, ctime, names, entries, subdirs, parent: named_in }));
    }
}

/// The scan of the entries has compared the sums of the directories that have any.
fn check_usage(ino: Ino, node: &Node, own: &[Named], sums: &mut Sums) {
    let Facts { place, tree, entries, .. } = node.found;
    sums.add_inode(&node.inode);
    if place.is_none() && !own.is_empty() {
        sums.misplaced(ino);
    }
    let parent = place.map(|place| place.parent).or((ino == Ino::ROOT).then_some(Ino::ROOT));
    let has_too_much = entries == 0 && tree.is_some_and(|tree| tree.usage != Usage::default());
    if tree.map(|tree| tree.parent) != parent.filter(|_| node.is_dir()) || has_too_much {
        sums.miscounted(ino);
    }
}
