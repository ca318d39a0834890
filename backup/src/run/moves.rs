//! Finds the entries that a pass may have missed because they were moved meanwhile.
//!
//! A pass misses an entry that moves from a path that it has yet to visit to one that it has visited or will not visit.
//! Only moves that touch the selection of the pass can do that. Each further pass selects only moved entries, so it is
//! short, and a move rarely touches it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::Result;
use trees::Node;

use super::changes::{locate, newest};
use super::listings::Listings;
use super::selection::Selection;
use super::source;
use crate::{Action, Event, Journal};

/// What a further pass must compare.
#[derive(Default)]
pub(super) struct Missed {
    /// The old and new paths of moved entries.
    pub paths: BTreeSet<PathBuf>,
    /// The new paths of those that `current/` may have under no path.
    pub at_risk: BTreeSet<PathBuf>,
}

/// Where the entry of an event is now.
enum Place {
    Inside(PathBuf),
    /// Outside the source, or in a trash.
    Outside,
    /// Its directory was deleted.
    Unknown,
}

pub(super) struct Moves<'a> {
    source: &'a Node,
    /// The journal, and the last event that was read. `None` if the run has to list directories again instead.
    journal: Option<(&'a dyn Journal, u64)>,
    started: SystemTime,
    /// The inodes that are younger than the run. The version need not have them.
    created: HashSet<u64>,
    /// The paths that the last pass compared because of moves.
    followed: BTreeSet<PathBuf>,
}

impl<'a> Moves<'a> {
    /// `journal` comes with its end at the start of the run.
    pub fn new(source: &'a Node, journal: Option<(&'a dyn Journal, u64)>) -> Self {
        Moves {
            source,
            journal,
            started: SystemTime::now(),
            created: HashSet::new(),
            followed: BTreeSet::new(),
        }
    }

    /// What the last pass, which compared `selection`, may have missed. The source shows those moves on return.
    pub fn missed(
        &mut self,
        selection: &Selection,
        current: &Node,
        listings: &mut Listings,
    ) -> Result<Option<Missed>> {
        let Some((journal, after)) = self.journal else {
            return listings.missed(self.source, current, self.started);
        };
        let Some(events) = self.read(journal, after)? else {
            // The journal has dropped events of this run. Only the listings of a scan can stand in for them.
            self.journal = None;
            if matches!(selection, Selection::Subtree) {
                return listings.missed(self.source, current, self.started);
            }
            let top = BTreeSet::from([PathBuf::new()]);
            return Ok(Some(Missed { paths: top.clone(), at_risk: top }));
        };
        let missed = self.select(selection, events);
        if let Some(missed) = &missed {
            self.followed.clone_from(&missed.paths);
            journal.wait_until_visible();
        }
        Ok(missed)
    }

    /// The events since `after` that add or remove an entry of an existing inode. `None` if some were dropped.
    fn read(&mut self, journal: &'a dyn Journal, mut after: u64) -> Result<Option<Vec<(Event, Place)>>> {
        let mut found = Vec::new();
        // A directory can move before its events are located. The second round reads that move.
        for _ in 0..2 {
            let last = newest(journal, self.source)?;
            while after < last {
                let Some(mut events) = journal.read(after)?.filter(|events| !events.is_empty()) else {
                    return Ok(None);
                };
                after += events.len() as u64;
                let created = events.iter().filter(|event| event.action == Action::Create);
                self.created.extend(created.map(|event| event.inode));
                events.retain(|event| matches!(event.action, Action::Arrive | Action::Leave));
                let directories = locate(journal, self.source.meta.ino(), &events)?;
                for event in events {
                    let place = match directories.get(&event.directory) {
                        None => Place::Unknown,
                        Some(Some(directory)) if !source::is_in_trash(self.source, directory)? => {
                            Place::Inside(directory.join(&event.name))
                        }
                        Some(_) => Place::Outside,
                    };
                    found.push((event, place));
                }
            }
        }
        self.journal = Some((journal, after));
        Ok(Some(found))
    }

    /// If one move touches the selection, all moves are followed: an entry may have moved on from below that one.
    fn select(&self, selection: &Selection, mut events: Vec<(Event, Place)>) -> Option<Missed> {
        let arrivals = events
            .iter()
            .filter(|(event, place)| event.action == Action::Arrive && matches!(place, Place::Inside(_)));
        let mut moved: HashSet<u64> = arrivals.map(|(event, _)| event.inode).collect();
        events.retain(|(event, place)| {
            let is_kept = moved.contains(&event.inode);
            // `current/` may have the entry below a deleted directory. That deletion is a later event, and is kept too.
            if is_kept && matches!(place, Place::Unknown) {
                moved.insert(event.directory);
            }
            is_kept
        });
        let is_old = |event: &Event| !self.created.contains(&event.inode);
        let touches = |(event, place): &&(Event, Place)| match place {
            Place::Inside(path) if is_old(event) => selection.contains(path),
            // A new directory matters once an old entry has moved into it.
            Place::Inside(path) => {
                let next = self.followed.range::<PathBuf, _>(path..).find(|next| *next != path);
                next.is_some_and(|next| next.starts_with(path))
            }
            Place::Outside => false,
            Place::Unknown => is_old(event),
        };
        let at_risk: HashSet<u64> = events.iter().filter(touches).map(|(event, _)| event.inode).collect();
        let mut missed = Missed::default();
        let mut last_arrivals = HashMap::new();
        for (event, place) in events {
            let (Place::Inside(path), is_at_risk) = (place, at_risk.contains(&event.inode)) else { continue };
            if is_at_risk && event.action == Action::Arrive {
                last_arrivals.insert(event.inode, path.clone());
            }
            if is_at_risk || is_old(&event) {
                missed.paths.insert(path);
            }
        }
        missed.at_risk.extend(last_arrivals.into_values());
        (!at_risk.is_empty()).then_some(missed)
    }
}
