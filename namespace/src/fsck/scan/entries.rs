//! Checks every directory entry against its directory, its inode and the listing.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use wire::id::{DirCookie, Ino};
use wire::meta::{FileKind, Name};

use super::names::Names;
use super::prefetch::Prefetched;
use super::sums::Sums;
use super::{Found, Report, each, find, ino_of, inode, record};
use crate::command::inconsistency::{Inconsistency, LostDir};
use crate::error::Error;
use crate::store::records::{BackLink, Entry, Inode, Listed, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::FIRST_COOKIE;

/// The name in the key of an entry.
pub(super) fn name_of(key: &[u8]) -> Option<Name> {
    Name::new(Bytes::copy_from_slice(keys::rest(key))).ok()
}

struct Scan<'a, 'r> {
    names: Names<'a>,
    /// The missing directories that contain an entry, or that an entry points to.
    missing: BTreeMap<Ino, LostDir>,
    report: &'r mut Report,
    sums: &'r mut Sums,
}

/// Prefetches what the checks of so many entries look up.
fn prefetch(state: &Prefetched<'_>, from: &[u8], entries: u64) -> Result<(), Error> {
    let mut wanted = Vec::new();
    let mut left = entries;
    state.scan(from, &keys::after(b"D"), &mut |key, value| {
        if let Ok(Entry { ino, cookie, .. }) = decode(key, value) {
            wanted.extend([keys::inode(ino), keys::back_link(ino), keys::listed(ino_of(key), cookie)]);
        }
        left -= 1;
        Ok(if left > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    state.clear();
    state.fetch(wanted)
}

/// Scans all entries, `size` at a time.
pub(super) fn check<'a>(
    state: &'a Prefetched<'a>,
    size: usize,
    report: &mut Report,
    sums: &mut Sums,
) -> Result<Names<'a>, Error> {
    let names = Names { state, without_back_link: BTreeMap::new(), highest: Ino(0), is_incomplete: false };
    let mut scan = Scan { names, missing: BTreeMap::new(), report, sums };
    let mut dir = (Ino::ROOT, inode(state, Ino::ROOT)?);
    match &dir.1 {
        Found::Record(Inode { kind: FileKind::Directory, .. }) | Found::Unreadable => {}
        root => {
            scan.report.add_problem("there is no root directory".to_owned());
            if !root.exists() {
                scan.miss(Ino::ROOT);
            }
        }
    }
    let size = size.max(1) as u64;
    each(state, b"D", |key, value| {
        if scan.report.entries.is_multiple_of(size) {
            prefetch(state, key, size)?;
        }
        let parent = ino_of(key);
        if dir.0 != parent {
            dir = (parent, inode(state, parent)?);
        }
        scan.entry(key, value, &dir.1)
    })?;
    scan.sums.end_directory(state)?;
    for missing in scan.missing.into_values() {
        scan.report.add_inconsistency(Inconsistency::Dir(missing));
    }
    Ok(scan.names)
}

impl Scan<'_, '_> {
    fn miss(&mut self, ino: Ino) -> &mut LostDir {
        self.missing.entry(ino).or_insert_with(|| LostDir {
            ino,
            next_cookie: FIRST_COOKIE,
            ..LostDir::default()
        })
    }

    fn entry(&mut self, key: &[u8], value: &[u8], dir: &Found<Inode>) -> Result<(), Error> {
        let (state, parent) = (self.names.state, ino_of(key));
        let path = || format!("{parent}/{}", keys::rest(key).escape_ascii());
        self.report.entries += 1;
        let (Some(entry), name) = (record::<Entry>(self.report, key, value), name_of(key)) else {
            self.names.is_incomplete = true;
            return Ok(());
        };
        let Some(name) = name else {
            self.report.add_problem(format!("{}: invalid name", path()));
            self.names.is_incomplete = true;
            return Ok(());
        };
        let inconsistency = || Inconsistency::Entry { parent, name: name.clone() };
        let Entry { ino, kind, cookie } = entry;
        self.names.highest = self.names.highest.max(ino);

        let found = inode(state, ino)?;
        match &found {
            Found::Record(inode) => self.report.check_repairable(inode.kind == kind, || {
                (
                    format!("{}: is {kind:?} in the entry and {:?} in the inode", path(), inode.kind),
                    inconsistency(),
                )
            }),
            Found::Unreadable => {}
            Found::Missing => {
                self.report.add_problem(format!("{}: inode {ino} does not exist", path()));
                if kind == FileKind::Directory {
                    self.miss(ino).named.get_or_insert_with(|| (parent, name.clone()));
                } else {
                    self.report.add_inconsistency(inconsistency());
                }
            }
        }
        match dir {
            Found::Record(dir @ Inode { kind: FileKind::Directory, .. }) => {
                self.report.check_repairable((FIRST_COOKIE..dir.next_cookie).contains(&cookie), || {
                    (format!("{}: cookie {cookie} was never issued", path()), inconsistency())
                });
            }
            Found::Unreadable => {}
            dir => {
                self.report.add_problem(format!("{}: {parent} is not a directory", path()));
                if !dir.exists() {
                    let missing = self.miss(parent);
                    missing.entries += 1;
                    missing.subdirs += u32::from(kind == FileKind::Directory);
                    missing.next_cookie = missing.next_cookie.max(DirCookie(cookie.0.saturating_add(1)));
                }
            }
        }

        let listed = state.get(&keys::listed(parent, cookie))?;
        let listed = listed.and_then(|value| record::<Listed>(self.report, key, &value));
        let agrees =
            listed.is_some_and(|listed| (listed.ino, listed.kind, &listed.name) == (ino, kind, &name));
        self.report.check_repairable(agrees, || {
            (format!("{}: is missing from the listing", path()), inconsistency())
        });

        let back_link = BackLink { parent, cookie };
        let is_newest = find(state, &keys::back_link(ino))?.readable() == Some(back_link);
        if !(agrees && (is_newest || state.get(&keys::other_back_link(ino, back_link))?.is_some())) {
            self.names.without_back_link.entry(ino).or_default().push((parent, name));
            self.sums.wrong_back_link(ino, back_link);
        }
        self.sums.add_entry(state, parent, found.readable().filter(|_| is_newest).map(|inode| (ino, inode)))
    }
}
