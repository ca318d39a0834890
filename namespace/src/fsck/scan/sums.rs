//! Checks the recorded usage of directories and users, and the back links by which it is counted.
//!
//! A directory's sum is compared with its own entries and the recorded sums of its subdirectories. If that holds for
//! every directory, every sum is right.

use std::collections::{BTreeMap, BTreeSet};

use wire::id::Ino;
use wire::meta::{FileKind, Limits, Usage};

use super::{Report, each, find, record};
use crate::command::inconsistency::Inconsistency;
use crate::config::CHECK_PROBLEMS;
use crate::error::Error;
use crate::store::records::{Inode, TreeUsage, UserUsage};
use crate::store::{Read, keys};

/// The running sums, and the problems of the finished ones.
#[derive(Default)]
pub(super) struct Sums {
    /// The directory whose entries are being added.
    directory: Option<(Ino, Usage)>,
    users: BTreeMap<u64, Usage>,
    problems: BTreeSet<String>,
}

fn usage_of(inode: &Inode) -> Usage {
    let is_dir = inode.kind == FileKind::Directory;
    Usage { bytes: inode.charged_bytes(), files: u64::from(!is_dir), dirs: u64::from(is_dir) }
}

fn add(sum: &mut Usage, more: Usage) {
    sum.bytes = sum.bytes.saturating_add(more.bytes);
    sum.files = sum.files.saturating_add(more.files);
    sum.dirs = sum.dirs.saturating_add(more.dirs);
}

fn recorded(state: &dyn Read, dir: Ino) -> Result<Usage, Error> {
    Ok(find::<TreeUsage>(state, &keys::tree_usage(dir))?.readable().unwrap_or_default().usage)
}

impl Sums {
    fn add_problem(&mut self, problem: String) {
        if self.problems.len() < CHECK_PROBLEMS {
            self.problems.insert(problem);
        }
    }

    /// Reports that the back links of an inode do not match its names.
    pub fn wrong_back_links(&mut self, ino: Ino) {
        self.add_problem(format!("inode {ino}: its back links do not match its names"));
    }

    /// Reports that a directory's usage record is wrong, missing or superfluous.
    pub fn miscounted(&mut self, dir: Ino) {
        self.add_problem(format!("directory {dir}: its recorded usage is wrong"));
    }

    /// Adds an entry, in the order of the directories. An inode counts only under its newest name.
    pub fn add_entry(
        &mut self,
        state: &dyn Read,
        dir: Ino,
        counted: Option<(Ino, Inode)>,
    ) -> Result<(), Error> {
        if self.directory.is_some_and(|(current, _)| current != dir) {
            self.end_directory(state)?;
        }
        let (_, sum) = self.directory.get_or_insert((dir, Usage::default()));
        if let Some((ino, inode)) = counted {
            add(sum, usage_of(&inode));
            if inode.kind == FileKind::Directory {
                add(sum, recorded(state, ino)?);
            }
        }
        Ok(())
    }

    /// Compares the sum of the current directory, whose last entry has been added.
    pub fn end_directory(&mut self, state: &dyn Read) -> Result<(), Error> {
        if let Some((dir, sum)) = self.directory.take()
            && recorded(state, dir)? != sum
        {
            self.miscounted(dir);
        }
        Ok(())
    }

    /// Counts an inode for its owner.
    pub fn add_inode(&mut self, inode: &Inode) {
        add(self.users.entry(inode.uid.into()).or_default(), usage_of(inode));
    }

    /// Compares the users' sums, and reports everything.
    pub fn report(mut self, state: &dyn Read, report: &mut Report) -> Result<(), Error> {
        let mut wrong = Vec::new();
        each(state, b"Z", |key, value| {
            let uid = keys::first(key).unwrap_or_default();
            let counted = self.users.remove(&uid);
            let Some(owned) = record::<UserUsage>(report, key, value) else { return Ok(()) };
            // A user who owns nothing has a record only for limits.
            if owned.usage != counted.unwrap_or_default()
                || (counted.is_none() && owned.limits == Limits::NONE)
            {
                wrong.push(uid);
            }
            Ok(())
        })?;
        let users = wrong.into_iter().chain(self.users.into_keys());
        let users = users.map(|uid| format!("user {uid}: the recorded usage is wrong"));
        for problem in self.problems.into_iter().chain(users) {
            report.add_problem(problem);
            report.add_inconsistency(Inconsistency::Usage);
        }
        Ok(())
    }
}
