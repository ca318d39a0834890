//! Checks the recorded usage of directories and users, and the back links by which it is counted.
//!
//! A directory's sum is compared with its own entries and the recorded sums of its subdirectories. If that holds for
//! every directory, every sum is right. The differences are the [`UsageCorrection`].

use std::collections::{BTreeMap, BTreeSet};

use wire::id::Ino;
use wire::meta::{FileKind, Limits, Usage};
use wire::version::Added;

use super::{Report, each, find, record};
use crate::command::inconsistency::{EntryLink, Inconsistency, UsageCorrection};
use crate::config::{CHECK_INCONSISTENCIES, CHECK_PROBLEMS};
use crate::error::Error;
use crate::store::records::{BackLink, Inode, TreeUsage, UserUsage};
use crate::store::usage::Delta;
use crate::store::{Read, keys};

/// The running sums, and the problems of the finished ones.
#[derive(Default)]
pub(super) struct Sums {
    /// The directory whose entries are being added.
    directory: Option<(Ino, Usage)>,
    users: BTreeMap<u64, Usage>,
    problems: BTreeSet<String>,
    /// The back links and usage records that are missing, superfluous or misplaced.
    wrong_records: BTreeSet<Inconsistency>,
    correction: UsageCorrection,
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

    fn add_wrong_record(&mut self, inconsistency: Inconsistency) {
        if self.wrong_records.len() < CHECK_INCONSISTENCIES {
            self.wrong_records.insert(inconsistency);
        }
    }

    /// Reports that an inode lacks this back link, or should not have it in this form.
    pub fn wrong_back_link(&mut self, ino: Ino, BackLink { parent, cookie }: BackLink) {
        self.add_problem(format!("inode {ino}: its back links do not match its names"));
        self.add_wrong_record(Inconsistency::EntryLink(Added(EntryLink { ino, parent, cookie })));
    }

    /// Reports that a directory's usage record is missing or superfluous, or has the wrong parent.
    pub fn wrong_usage_record(&mut self, dir: Ino) {
        self.add_problem(format!("directory {dir}: its recorded usage is wrong"));
        self.add_wrong_record(Inconsistency::UsageRecord(Added(dir)));
    }

    /// Reports a directory whose recorded total differs from the one that was found.
    pub fn compare_directory(&mut self, dir: Ino, recorded: &Usage, found: &Usage) {
        if recorded == found {
            return;
        }
        self.add_problem(format!("directory {dir}: its recorded usage is wrong"));
        if self.correction.trees.len() < CHECK_INCONSISTENCIES {
            self.correction.trees.insert(dir, Delta::between(recorded, found));
        }
    }

    fn miscounted_user(&mut self, number: u64, recorded: &Usage, found: &Usage) {
        self.add_problem(format!("user {number}: the recorded usage is wrong"));
        if self.correction.users.len() < CHECK_INCONSISTENCIES {
            self.correction.users.insert(number, Delta::between(recorded, found));
        }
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
        if let Some((dir, sum)) = self.directory.take() {
            self.compare_directory(dir, &recorded(state, dir)?, &sum);
        }
        Ok(())
    }

    /// Counts an inode for its owner.
    pub fn add_inode(&mut self, inode: &Inode) {
        add(self.users.entry(inode.account().number()).or_default(), usage_of(inode));
    }

    fn compare_users(&mut self, state: &dyn Read, report: &mut Report) -> Result<(), Error> {
        let mut users = std::mem::take(&mut self.users);
        each(state, b"Z", |key, value| {
            let number = keys::first(key).unwrap_or_default();
            let counted = users.remove(&number);
            let Some(owned) = record::<UserUsage>(report, key, value) else { return Ok(()) };
            let found = counted.unwrap_or_default();
            // A user who owns nothing has a record only for limits.
            if owned.usage != found || (counted.is_none() && owned.limits == Limits::NONE) {
                self.miscounted_user(number, &owned.usage, &found);
            }
            Ok(())
        })?;
        for (number, found) in users {
            self.miscounted_user(number, &Usage::default(), &found);
        }
        Ok(())
    }

    /// Compares the users' sums, and reports everything with its repair.
    pub fn report(mut self, state: &dyn Read, report: &mut Report) -> Result<(), Error> {
        self.compare_users(state, report)?;
        if self.problems.is_empty() {
            return Ok(());
        }
        if self.wrong_records.is_empty() {
            let earlier_corrections = find::<u64>(state, keys::TALLIES)?.readable().unwrap_or_default();
            let correction = UsageCorrection { earlier_corrections, ..self.correction };
            report.add_inconsistency(Inconsistency::UsageTotals(Added(correction)));
        } else {
            // Commands update the totals along these records, so the differences stay valid only if the records are right.
            for inconsistency in self.wrong_records {
                report.add_inconsistency(inconsistency);
            }
        }
        for problem in self.problems {
            report.add_problem(problem);
        }
        Ok(())
    }
}
