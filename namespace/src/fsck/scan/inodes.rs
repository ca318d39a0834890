//! Checks the inodes against the records that are keyed by their numbers, one page of inodes at a time.
//!
//! The pages cover all numbers without a gap, so the records of a missing inode belong to a page too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use wire::id::{DirCookie, Ino};
use wire::meta::{FileKind, Usage};

use super::entries::name_of;
use super::names::{Names, named_in, other_back_link};
use super::sums::Sums;
use super::tree::{Climber, has_extra_names};
use super::{Found, Report, each, find, ino_of, inode, record};
use crate::command::inconsistency::{EntryName, Inconsistency, InodeCounts};
use crate::error::Error;
use crate::store::records::{BackLink, Entry, InlineRecord, Inode, Listed, TreeUsage, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::FIRST_COOKIE;

/// The totals over all inodes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub orphans: u64,
    pub highest: Ino,
}

/// An inode, with the facts that the other records give about it.
struct Node {
    inode: Inode,
    found: Facts,
}

#[derive(Default)]
struct Facts {
    is_orphan: bool,
    has_inline_data: bool,
    entries: u64,
    subdirs: u32,
    xattrs: u32,
    xattr_list_bytes: u32,
    back_link: Option<BackLink>,
    has_other_back_links: bool,
    tree: Option<TreeUsage>,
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
    let mut totals = Totals::default();
    let mut climber = Climber::new(names, size);
    let mut next = Some(Vec::new());
    while let Some(from) = next {
        let mut page = Page::read(names, from, size, report)?;
        page.prefetch_names()?;
        page.listings(report)?;
        page.xattrs(report)?;
        page.inline_data_and_orphans(report)?;
        page.back_links(report, sums)?;
        for (ino, node) in &page.nodes {
            let found = &node.found;
            let own =
                if found.has_other_back_links { names.of(*ino)? } else { names.at(*ino, found.back_link)? };
            check_fields(*ino, node, report);
            check_links(*ino, node, &own, names.is_incomplete, report);
            if node.is_dir() && !found.is_orphan {
                climber.check_reachable(*ino, report)?;
            }
            if has_extra_names(*ino, &node.inode, &own) && !names.is_incomplete {
                climber.drop_extra_names(*ino, &node.inode, &own, report)?;
            }
            check_usage(*ino, node, sums);
            check_markers(names.state, *ino, &node.inode, report)?;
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

    /// Prefetches the listing records and the entries that the back links lead to.
    fn prefetch_names(&self) -> Result<(), Error> {
        let state = self.names.state;
        let mut listed = Vec::new();
        self.bounds.each(state, b"P", |key, value| {
            let back_link = decode::<BackLink>(key, value);
            listed.extend(back_link.map(|BackLink { parent, cookie }| keys::listed(parent, cookie)));
            Ok(())
        })?;
        state.clear();
        state.fetch(listed.clone())?;
        let mut entries = Vec::new();
        for key in listed {
            let found = find::<Listed>(state, &key)?.readable();
            entries.extend(found.map(|listed| keys::entry(ino_of(&key), &listed.name)));
        }
        state.fetch(entries)
    }

    fn exists(&self, ino: Ino) -> bool {
        self.nodes.contains_key(&ino) || self.unreadable.contains(&ino)
    }

    fn facts(&mut self, ino: Ino) -> Option<&mut Facts> {
        self.nodes.get_mut(&ino).map(|node| &mut node.found)
    }

    /// Counts the entries of each directory. Every entry is listed, so equal counts mean that no listing record is stray.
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
                report.add_problem(format!("directory {dir}: lists {count}, has {entries} entries"));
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
                .filter(|_| !self.names.is_incomplete)
                .filter(lacks_a_name);
            report.add_inconsistency(Inconsistency::Listed {
                parent,
                cookie,
                missing_link_at: short.map(|inode| inode.ctime),
            });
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
                report.add_problem(format!("extended attributes of inode {ino}, which does not exist"));
                report.add_inconsistency(Inconsistency::Xattrs(ino));
            }
            Ok(())
        })
    }

    fn inline_data_and_orphans(&mut self, report: &mut Report) -> Result<(), Error> {
        let bounds = self.bounds.clone();
        bounds.each(self.state, b"N", |key, value| {
            let ino = ino_of(key);
            record::<InlineRecord>(report, key, value);
            match self.nodes.get_mut(&ino).filter(|node| node.inode.is_inline()) {
                Some(node) => node.found.has_inline_data = true,
                None => report.check_repairable(self.unreadable.contains(&ino), || {
                    (
                        format!("stray inline data: inode {ino} is not an inline file"),
                        Inconsistency::InlineData(ino),
                    )
                }),
            }
            Ok(())
        })?;
        bounds.each(self.state, b"O", |key, _| {
            let ino = ino_of(key);
            report.check_repairable(self.exists(ino), || {
                (format!("orphan {ino} does not exist"), Inconsistency::Orphan(ino))
            });
            if let Some(found) = self.facts(ino) {
                found.is_orphan = true;
            }
            Ok(())
        })
    }

    /// Reads the back links, and the usage records of the directories.
    fn back_links(&mut self, report: &mut Report, sums: &mut Sums) -> Result<(), Error> {
        let bounds = self.bounds.clone();
        bounds.each(self.state, b"P", |key, value| {
            let ino = ino_of(key);
            let Some(back_link) = record::<BackLink>(report, key, value) else { return Ok(()) };
            if let Some(found) = self.facts(ino) {
                found.back_link = Some(back_link);
            }
            let is_there = match self.state.get(&keys::listed(back_link.parent, back_link.cookie))? {
                None => false,
                Some(value) => match record::<Listed>(report, key, &value) {
                    Some(listed) => listed.ino == ino,
                    None => return Ok(()),
                },
            };
            if !is_there || !self.exists(ino) {
                let BackLink { parent, cookie } = back_link;
                report.add_problem(format!(
                    "inode {ino}: its back link to cookie {cookie} of directory {parent} is stale"
                ));
                report.add_inconsistency(Inconsistency::BackLink {
                    ino,
                    named: self.names.of(ino)?.into_iter().next(),
                });
            }
            Ok(())
        })?;
        bounds.each(self.state, b"Y", |key, _| {
            let (ino, back_link) = (ino_of(key), other_back_link(key));
            let is_other = self.facts(ino).is_some_and(|found| {
                found.has_other_back_links = true;
                found.back_link.is_some_and(|newest| newest != back_link)
            });
            if !is_other || self.names.name_at(ino, back_link)?.is_none() {
                sums.wrong_back_link(ino, back_link);
            }
            Ok(())
        })?;
        bounds.each(self.state, b"G", |key, value| {
            let tree = record::<TreeUsage>(report, key, value);
            match self.facts(ino_of(key)) {
                Some(found) => found.tree = tree,
                None => sums.wrong_usage_record(ino_of(key)),
            }
            Ok(())
        })
    }
}

/// Checks the fields that do not depend on the inode's names.
fn check_fields(ino: Ino, node: &Node, report: &mut Report) {
    let Node { inode, found } = node;
    report.check_repairable(inode.mtime_set.is_some() || inode.mtime <= inode.ctime, || {
        (format!("inode {ino}: mtime is later than ctime"), Inconsistency::Inode(ino))
    });
    report.check_repairable(!node.is_dir() || inode.next_cookie >= FIRST_COOKIE, || {
        let next = inode.next_cookie;
        (format!("directory {ino}: its next cookie {next} is invalid"), Inconsistency::Inode(ino))
    });
    report.check_repairable(
        (found.xattrs, found.xattr_list_bytes) == (inode.xattrs, inode.xattr_list_bytes),
        || {
            (
                format!("inode {ino}: counts {} extended attributes, has {}", inode.xattrs, found.xattrs),
                Inconsistency::Inode(ino),
            )
        },
    );
    report.check_repairable(found.has_inline_data || !inode.is_inline(), || {
        (format!("the inline data of inode {ino} is missing"), Inconsistency::InlineData(ino))
    });
}

fn check_links(ino: Ino, node: &Node, own: &[EntryName], is_incomplete: bool, report: &mut Report) {
    let Inode { nlink, size, parent, ctime, .. } = node.inode;
    let Facts { is_orphan, entries, subdirs, .. } = node.found;
    let (names, named_in, is_root) = (own.len() as u32, named_in(own), ino == Ino::ROOT);
    let mut is_consistent = true;
    let mut check = |holds: bool, problem: &dyn Fn() -> String| {
        is_consistent &= holds;
        report.check(holds, problem);
    };
    check(is_orphan == (nlink == 0), &|| format!("inode {ino}: link count {nlink} and orphan: {is_orphan}"));
    if node.is_dir() {
        check(!is_root || !is_orphan, &|| "the root directory is marked as an orphan".to_owned());
        check(size == entries, &|| format!("directory {ino}: size {size}, {entries} entries"));
        check(is_orphan || nlink == subdirs.saturating_add(2), &|| {
            format!("directory {ino}: link count {nlink}, {subdirs} subdirectories")
        });
        check(!is_orphan || entries == 0, &|| format!("directory {ino}: removed with entries"));
        check(names == u32::from(!is_orphan && !is_root), &|| format!("directory {ino}: {names} names"));
        check(is_root || is_orphan || names == 0 || parent == named_in, &|| {
            format!("directory {ino}: is in {named_in}, but its recorded parent is {parent}")
        });
    } else {
        check(nlink == names, &|| format!("inode {ino}: link count {nlink}, {names} names"));
    }
    // The extra names of a directory must be removed first.
    if !is_consistent && !is_incomplete && !has_extra_names(ino, &node.inode, own) {
        report.add_inconsistency(Inconsistency::LinkCounts(InodeCounts {
            ino,
            ctime,
            links: names,
            entries,
            subdirs,
            parent: named_in,
        }));
    }
}

/// Checks an inode's usage records. The scan of the entries has already compared the sums of non-empty directories.
fn check_usage(ino: Ino, node: &Node, sums: &mut Sums) {
    let Facts { back_link, tree, entries, .. } = node.found;
    sums.add_inode(&node.inode);
    let parent = back_link.map(|back_link| back_link.parent).or((ino == Ino::ROOT).then_some(Ino::ROOT));
    if tree.map(|tree| tree.parent) != parent.filter(|_| node.is_dir()) {
        sums.wrong_usage_record(ino);
    }
    if let Some(tree) = tree.filter(|_| entries == 0) {
        sums.compare_directory(ino, &tree.usage, &Usage::default());
    }
}

/// Checks that an inode has the records that its flags announce. The scans of those records check the reverse.
fn check_markers(state: &dyn Read, ino: Ino, inode: &Inode, report: &mut Report) -> Result<(), Error> {
    if *inode.layered && state.get(&keys::stack(ino))?.is_none() {
        report.add_problem(format!("file {ino} has lost the record of its layers"));
    }
    if *inode.is_volume && state.get(&keys::volume(ino))?.is_none() {
        report.add_problem(format!("directory {ino} has lost the record of its volume"));
    }
    Ok(())
}
