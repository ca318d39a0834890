//! Checks that the directories form a tree: each has one name, and leads up to the root.

use std::collections::{HashMap, HashSet};

use wire::id::Ino;
use wire::meta::FileKind;

use super::names::{Names, named_in};
use super::{Found, Report, find, inode};
use crate::command::inconsistency::{EntryName, Inconsistency};
use crate::error::Error;
use crate::store::keys;
use crate::store::records::{BackLink, Entry, Inode};

/// Whether a directory has more names than it may.
pub(super) fn has_extra_names(ino: Ino, inode: &Inode, names: &[EntryName]) -> bool {
    inode.kind == FileKind::Directory && names.len() > usize::from(ino != Ino::ROOT)
}

/// Follows directories upwards, and caches whether they lead to the root.
pub(super) struct Climber<'a> {
    names: &'a Names<'a>,
    leads_to_root: HashMap<Ino, bool>,
    /// The cache is emptied when it has more directories.
    max_cached: usize,
}

impl<'a> Climber<'a> {
    pub fn new(names: &'a Names<'a>, max_cached: usize) -> Self {
        Climber { names, leads_to_root: HashMap::new(), max_cached }
    }

    /// Reports a directory that does not lead to the root, and the cycle that it leads to instead.
    pub fn check_reachable(&mut self, ino: Ino, report: &mut Report) -> Result<(), Error> {
        if self.leads_to_root.len() > self.max_cached {
            self.leads_to_root.clear();
        }
        let (mut path, mut on_path, mut at) = (Vec::new(), HashSet::new(), ino);
        let is_reached = loop {
            if let Some(known) = self.leads_to_root.get(&at).copied().or((at == Ino::ROOT).then_some(true)) {
                break known;
            }
            if !on_path.insert(at) {
                let first = path.iter().copied().skip_while(|ino| *ino != at).min().unwrap_or(at);
                self.break_cycle(first, report)?;
                break false;
            }
            path.push(at);
            match inode(self.names.state, at)? {
                Found::Record(_) => at = named_in(&self.names.of(at)?),
                // The ancestors of an unreadable directory are unknown, so it is not reported.
                found => break found.exists(),
            }
        };
        self.leads_to_root.extend(path.into_iter().map(|at| (at, is_reached)));
        report.check(is_reached, || format!("directory {ino} cannot be reached from the root"));
        Ok(())
    }

    fn break_cycle(&self, ino: Ino, report: &mut Report) -> Result<(), Error> {
        let names = self.names.of(ino)?;
        let has_extra =
            inode(self.names.state, ino)?.readable().is_some_and(|dir| has_extra_names(ino, &dir, &names));
        if let Some(name) = names.into_iter().next().filter(|_| !self.names.is_incomplete && !has_extra) {
            report.add_inconsistency(Inconsistency::Loop { ino, name });
        }
        Ok(())
    }

    /// Reports all names of a directory but the best one.
    pub fn drop_extra_names(
        &self,
        ino: Ino,
        dir: &Inode,
        names: &[EntryName],
        report: &mut Report,
    ) -> Result<(), Error> {
        let keep = if ino == Ino::ROOT { None } else { self.best_name(ino, dir, names)? };
        for name in names.iter().filter(|name| Some(*name) != keep) {
            report.add_inconsistency(Inconsistency::ExtraLink {
                ino,
                name: name.clone(),
                keep: keep.cloned(),
            });
        }
        Ok(())
    }

    /// Prefers a name that leads to the root, then the newest one, then one in the directory's recorded parent.
    fn best_name<'n>(
        &self,
        ino: Ino,
        dir: &Inode,
        names: &'n [EntryName],
    ) -> Result<Option<&'n EntryName>, Error> {
        let state = self.names.state;
        let newest: Option<BackLink> = find(state, &keys::back_link(ino))?.readable();
        let mut ranked = Vec::new();
        for named @ (parent, name) in names {
            let entry: Option<Entry> = find(state, &keys::entry(*parent, name))?.readable();
            let is_newest =
                entry.is_some_and(|entry| newest == Some(BackLink { parent: *parent, cookie: entry.cookie }));
            ranked.push(((self.leads_up(*parent, ino)?, is_newest, dir.parent == *parent), named));
        }
        // The first of equals wins.
        Ok(ranked.into_iter().rev().max_by_key(|(rank, _)| *rank).map(|(_, named)| named))
    }

    /// Whether a directory leads to the root, and not through `without`.
    fn leads_up(&self, mut at: Ino, without: Ino) -> Result<bool, Error> {
        let mut seen = HashSet::from([without]);
        while at != Ino::ROOT {
            if !seen.insert(at) || inode(self.names.state, at)?.readable().is_none() {
                return Ok(false);
            }
            at = named_in(&self.names.of(at)?);
        }
        Ok(true)
    }
}
