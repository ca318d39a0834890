//! Decides whether the result of one query was right. It does no I/O.
//!
//! A call is not atomic. Each step of its path, and each field of its result, may come from any state between the last
//! change that had returned at its start, and the last one that had begun at its end.
//!
//! 1. No result comes from an earlier state (`tests::a_result_that_misses_a_returned_change_is_wrong`).
//! 2. A name that is replaced is never absent (`tests::a_replaced_name_is_never_absent`).

use std::collections::{BTreeMap, BTreeSet};

use rustix::fs::FileType;
use rustix::io::Errno;

use super::model::{Change, Id, Node, State, target};

const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Query {
    Stat,
    ReadLink,
    /// `access` for reading, by a user who owns nothing.
    Access,
    List,
    /// Opens a file, and reads all of it in one call.
    Read,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    pub ino: u64,
    pub kind: FileType,
    pub mode: u32,
    pub uid: u32,
    pub nlink: u64,
    pub size: u64,
    pub mtime: i128,
    pub ctime: i128,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Attributes(Attributes),
    Target(String),
    Allowed,
    /// The names, each with its inode number.
    Entries(BTreeMap<String, u64>),
    Length(u64),
}

/// The states that one call may have seen.
#[derive(Debug, Clone, Copy)]
pub struct Window<'a> {
    pub states: &'a [State],
}

fn versions(states: &[State], id: Id) -> impl Iterator<Item = &Node> + Clone {
    states.iter().filter_map(move |state| state.nodes.get(&id))
}

impl Window<'_> {
    /// The results of a check of the rights of others.
    fn grants(&self, id: Id, right: u32) -> BTreeSet<bool> {
        versions(self.states, id).map(|node| node.mode & right != 0).collect()
    }

    /// The nodes to which a path may lead, and the errors that it may give.
    fn walk(&self, (start, path): (Id, &str), is_user: bool) -> (BTreeSet<Id>, Vec<Errno>) {
        let (mut found, mut errors) = (BTreeSet::from([start]), Vec::new());
        for name in path.split('/').filter(|name| !name.is_empty()) {
            for id in std::mem::take(&mut found) {
                let grants = if is_user { self.grants(id, SEARCH) } else { [true].into() };
                for node in versions(self.states, id) {
                    errors.extend((node.nlink == 0 && id != start).then_some(Errno::STALE));
                    errors.extend((node.is_directory() && grants.contains(&false)).then_some(Errno::ACCESS));
                    match node.entries.get(name) {
                        _ if node.kind == FileType::RegularFile => errors.push(Errno::NOTDIR),
                        _ if !grants.contains(&true) => {}
                        Some(child) => found.extend([*child]),
                        None => errors.push(Errno::NOENT),
                    }
                }
            }
        }
        (found, errors)
    }

    fn has_number(&self, id: Id, ino: u64) -> bool {
        versions(self.states, id).all(|node| node.ino.is_none_or(|known| known == ino))
    }

    fn has_attributes(&self, id: Id, seen: &Attributes) -> bool {
        let any = |fits: &dyn Fn(&Node) -> bool| versions(self.states, id).any(fits);
        // ext4 lowers and then raises the count of a directory in which it renames a subdirectory.
        let is_renaming = seen.kind == FileType::Directory
            && self.states[1..].iter().any(|state| matches!(state.change, Some(Change::Rename(..))));
        self.has_number(id, seen.ino)
            && any(&|node| node.kind == seen.kind)
            && any(&|node| node.mode == seen.mode)
            && any(&|node| node.uid == seen.uid)
            && any(&|node| node.nlink == seen.nlink || (is_renaming && node.nlink == seen.nlink + 1))
            && any(&|node| node.size == seen.size || node.is_directory())
            && any(&|node| node.mtime.contains(&seen.mtime))
            && any(&|node| node.ctime <= seen.ctime)
    }

    fn has_entries(&self, id: Id, seen: &BTreeMap<String, u64>) -> bool {
        let directories = versions(self.states, id);
        let mut names = directories.clone().flat_map(|node| node.entries.keys()).chain(seen.keys());
        names.all(|name| {
            directories.clone().any(|node| match (node.entries.get(name), seen.get(name)) {
                (Some(child), Some(ino)) => self.has_number(*child, *ino),
                (stored, listed) => stored.is_none() && listed.is_none(),
            })
        })
    }

    /// Whether a query that has reached this node may have this result.
    fn explains(&self, id: Id, query: Query, result: &Result<Answer, Errno>) -> bool {
        let any = |fits: &dyn Fn(&Node) -> bool| versions(self.states, id).any(fits);
        let is = |kind| any(&|node| node.kind == kind);
        match (query, result) {
            (_, Ok(Answer::Attributes(seen))) => self.has_attributes(id, seen),
            (_, Ok(Answer::Target(seen))) => is(FileType::Symlink) && *seen == target(id),
            (_, Ok(Answer::Allowed)) => self.grants(id, READ).contains(&true),
            (_, Ok(Answer::Entries(seen))) => is(FileType::Directory) && self.has_entries(id, seen),
            // A read that overlaps a change can end at any page.
            (_, Ok(Answer::Length(len))) => {
                is(FileType::RegularFile) && any(&|node| node.size <= *len) && any(&|node| node.size >= *len)
            }
            (_, Err(Errno::STALE)) => any(&|node| node.nlink == 0),
            (Query::Access, Err(Errno::ACCESS)) => self.grants(id, READ).contains(&false),
            (Query::ReadLink, Err(Errno::INVAL)) => !is(FileType::Symlink),
            (Query::List, Err(Errno::NOTDIR)) => !is(FileType::Directory),
            (Query::List, Err(Errno::NOENT)) => is(FileType::Directory) && any(&|node| node.nlink == 0),
            (Query::Read, Err(Errno::ISDIR)) => is(FileType::Directory),
            (Query::Read, Err(Errno::LOOP)) => is(FileType::Symlink),
            _ => false,
        }
    }

    /// Whether a query about a path below a node may have this result.
    pub fn allows(&self, place: (Id, &str), query: Query, result: &Result<Answer, Errno>) -> bool {
        // A removed node lives as long as it is open.
        if place.1.is_empty() && matches!(result, Err(Errno::STALE)) {
            return false;
        }
        let (found, errors) = self.walk(place, query == Query::Access);
        found.into_iter().any(|id| self.explains(id, query, result))
            || result.as_ref().is_err_and(|error| errors.contains(error))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::model::{SECOND, TOP};
    use super::*;

    /// `a` is a directory, `a/x` and `b` are files, and `c` is a symbolic link. Returns that state and the next.
    fn around(change: Change) -> [State; 2] {
        let setup = [
            Change::Mkdir("a".into()),
            Change::Create("a/x".into()),
            Change::Create("b".into()),
            Change::Symlink("c".into()),
            Change::Touch("b".into(), 5),
        ];
        let before = setup.iter().try_fold(State::empty(), |state, change| state.after(change)).unwrap();
        [before.clone(), before.after(&change).unwrap()]
    }

    fn is_right(states: &[State], path: &str, query: Query, result: &Result<Answer, Errno>) -> bool {
        Window { states }.allows((TOP, path), query, result)
    }

    /// Rule 1.
    #[test]
    fn a_result_that_misses_a_returned_change_is_wrong() {
        let (kind, mtime) = (FileType::RegularFile, 5 * SECOND);
        let b = Attributes { ino: 9, kind, mode: 0o644, uid: 0, nlink: 1, size: 0, mtime, ctime: 0 };
        let stat = || ("b", Query::Stat, Ok(Answer::Attributes(b)));
        let list = || ("a", Query::List, Ok(Answer::Entries([("x".into(), 9)].into())));
        for (change, (path, query, old)) in [
            (Change::Create("a/y".into()), ("a/y", Query::Stat, Err(Errno::NOENT))),
            (Change::Create("a/y".into()), list()),
            (Change::Unlink("a/x".into()), list()),
            (Change::Unlink("b".into()), stat()),
            (Change::Link("b".into(), "a/y".into()), stat()),
            (Change::Chmod("b".into(), 0o700), stat()),
            (Change::Chown("b".into(), 1), stat()),
            (Change::Touch("b".into(), 6), stat()),
            (Change::Append("b".into()), stat()),
            (Change::Truncate("b".into(), 7), ("b", Query::Read, Ok(Answer::Length(0)))),
            (Change::Exchange("b".into(), "c".into()), ("c", Query::ReadLink, Ok(Answer::Target(target(4))))),
            (Change::Chmod("a".into(), 0o700), ("a/x", Query::Access, Ok(Answer::Allowed))),
            (Change::Chmod("a/x".into(), 0o711), ("a/x", Query::Access, Ok(Answer::Allowed))),
        ] {
            let states = around(change.clone());
            let verdicts =
                [&states[..1], &states, &states[1..]].map(|states| is_right(states, path, query, &old));
            assert_eq!(verdicts, [true, true, false], "{change:?}");
        }
    }

    /// Rule 2.
    #[test]
    fn a_replaced_name_is_never_absent() {
        let states = around(Change::Rename("c".into(), "b".into()));
        assert_eq!(
            ["b", "c"].map(|path| is_right(&states, path, Query::Stat, &Err(Errno::NOENT))),
            [false, true]
        );
    }
}
