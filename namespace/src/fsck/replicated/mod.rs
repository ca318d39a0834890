//! Repairs the inconsistencies that [`crate::fsck::scan`] found, while the filesystem is in use. It touches no chunk.
//!
//! 1. A repair depends on the current state, and never on the scan's. An inconsistency only names the records to
//!    examine. If it carries a count that a command cannot redo, it also carries proof that the count still holds
//!    (`outdated_inconsistency_changes_nothing`).
//! 2. One command repairs an inconsistency completely or not at all, in the same way on every server
//!    (`each_inconsistency_is_repaired`).
//! 3. A repair deletes no inode, and changes no file's data, size, layout, owner or mode. It links an inode without a
//!    name into [`LOST_FOUND`], and leaves ambiguous cases unchanged (`repair_of_random_damage_loses_no_file`).
//! 4. A repair never overwrites an unreadable record, and changes nothing that depends on one
//!    (`unreadable_record_is_left_alone`).
//! 5. Every change of an inode's names or entries strictly increases its `ctime`, in a repair as in any other command
//!    (`outdated_inconsistency_changes_nothing`).

mod counts;
mod entries;
mod layers;
mod numbers;
mod sessions;

use wire::id::{DirCookie, Ino};
use wire::meta::{FileKind, Name, What};
use wire::status::{FsError, Status};

use crate::command::Outcome;
use crate::command::inconsistency::{Inconsistency, RepairAction};
use crate::store::records::{Entry, Inode, Listed};
use crate::store::{Read, keys};
use crate::tree::replicated::files::{touch_ctime, touch_mtime};
use crate::tree::replicated::lost_found::{LOST_FOUND, lost_found, make_lost_found, of_volume};
use crate::tree::replicated::{dirs, journal};
use crate::txn::{Txn, TxnResult};

/// No cookie from this value on was ever issued. The kernel's cookies have 63 bits.
pub const MAX_COOKIE: u64 = 1 << 62;
/// A number that is further than this beyond the last issued one is garbage, and does not move its counter.
pub const MAX_AHEAD: u64 = 1 << 44;
/// How many names are tried for an inode in [`LOST_FOUND`].
const NAMES_TRIED: u32 = 16;

/// The repairs that the current command has made.
type Repairs = Vec<RepairAction>;

/// Records a repair that is reported with the path of inode `at`.
fn report(repairs: &mut Repairs, at: Ino, description: String) {
    repairs.push(RepairAction { description, at: Some(at) });
}

/// Records a repair that concerns no path.
fn report_without_path(repairs: &mut Repairs, description: String) {
    repairs.push(RepairAction { description, at: None });
}

/// Repairs an inconsistency if it still exists. It is not an error if there is nothing to repair.
pub fn repair(txn: &mut Txn<'_>, inconsistency: &Inconsistency) -> TxnResult<Outcome> {
    let mut repairs = Repairs::new();
    let result = match inconsistency {
        Inconsistency::LostFound => make_lost_found(txn).map(|made| {
            if let Some(ino) = made {
                report(
                    &mut repairs,
                    ino,
                    "created a directory for inodes that have lost their names".to_owned(),
                );
            }
        }),
        Inconsistency::NextIno(ino) => numbers::next_ino(txn, *ino, &mut repairs),
        Inconsistency::Dir(lost) => entries::recreate_dir(txn, lost, &mut repairs),
        Inconsistency::Entry { parent, name } => entries::entry(txn, *parent, name, &mut repairs),
        Inconsistency::Listed { parent, cookie, missing_link_at: short } => {
            entries::listed(txn, *parent, *cookie, *short, &mut repairs)
        }
        Inconsistency::BackLink { ino, named } => entries::back_link(txn, *ino, named.as_ref(), &mut repairs),
        Inconsistency::Orphan(ino) => counts::orphan(txn, *ino, &mut repairs),
        Inconsistency::InlineData(ino) => counts::inline_data(txn, *ino, &mut repairs),
        Inconsistency::Xattrs(ino) => counts::xattrs(txn, *ino, &mut repairs),
        Inconsistency::Inode(ino) => counts::inode(txn, *ino, &mut repairs),
        Inconsistency::ExtraLink { ino, name, keep } => {
            counts::extra(txn, *ino, name, keep.as_ref(), &mut repairs)
        }
        Inconsistency::LinkCounts(count) => counts::names(txn, count, &mut repairs),
        Inconsistency::Loop { ino, name } => counts::cycle(txn, *ino, name, &mut repairs),
        Inconsistency::LockIndex { session, ino } => sessions::holds(txn, *session, *ino, &mut repairs),
        Inconsistency::Locks(ino) => sessions::locks(txn, *ino, &mut repairs),
        Inconsistency::LockGeneration(ino) => sessions::generation(txn, *ino, &mut repairs),
        Inconsistency::Recalled { session, ino } => sessions::recalled(txn, *session, *ino, &mut repairs),
        Inconsistency::Session(session) => sessions::session(txn, *session, &mut repairs),
        Inconsistency::Writer { ino, session } => sessions::writer(txn, *ino, *session, &mut repairs),
        Inconsistency::LegacyTruncation(ino) => sessions::stale_file_records(txn, *ino, &mut repairs),
        Inconsistency::PendingTruncation(ino) => numbers::truncation(txn, *ino, &mut repairs),
        Inconsistency::Journal { first, next } => numbers::journal(txn, *first, *next, &mut repairs),
        Inconsistency::OldChanges(_) => numbers::old_changes(txn, &mut repairs),
        Inconsistency::Change { dir, index } => numbers::change(txn, *dir, *index, &mut repairs),
        Inconsistency::Counters(tally) => numbers::tally(txn, tally, &mut repairs),
        Inconsistency::Usage => numbers::usage(txn, &mut repairs),
        Inconsistency::EntryLink(link) => numbers::entry_link(txn, link.0, &mut repairs),
        Inconsistency::UsageRecord(ino) => numbers::usage_record(txn, ino.0, &mut repairs),
        Inconsistency::UsageTotals(correction) => numbers::usage_totals(txn, &correction.0, &mut repairs),
        Inconsistency::MissingIndex(key) => layers::missing_index(txn, &key.0, &mut repairs),
        Inconsistency::Leftover(key) => layers::leftover(txn, &key.0, &mut repairs),
    };
    result.map(|()| Outcome::Repaired(repairs))
}

/// Links an inode without a name into [`LOST_FOUND`]. The caller sets a directory's counts, and writes the inode.
fn link_into_lost_found(
    txn: &mut Txn<'_>,
    ino: Ino,
    inode: &mut Inode,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let parent = match of_volume(txn, inode.parent)? {
        Some(parent) => parent,
        None => lost_found(txn)?.ok_or(FsError::NotFound)?,
    };
    let mut dir = txn.live_dir(parent)?;
    let mut name = None;
    for number in 1..=NAMES_TRIED {
        let text = if number == 1 { format!("#{ino}") } else { format!("#{ino}-{number}") };
        let free = Name::new(text.into_bytes()).map_err(|_| Status::Malformed)?;
        if txn.get(&keys::entry(parent, &free))?.is_none() {
            name = Some(free);
            break;
        }
    }
    let name = name.ok_or(FsError::Exists)?;
    let what = if inode.kind == FileKind::Directory {
        if dir.nlink == dirs::MAX_DIR_LINKS {
            return Err(FsError::TooManyLinks.into());
        }
        dir.nlink += 1;
        inode.parent = parent;
        What::Mkdir
    } else {
        inode.nlink = 1;
        What::Link
    };
    unmark_orphan(txn, ino)?;
    ensure_free_cookie(txn, parent, &mut dir)?;
    dirs::add_entry(txn, parent, &mut dir, &name, ino, inode.kind)?;
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    touch_ctime(inode, txn.at);
    journal::record(txn, parent, &name, (ino, inode.kind), what)?;
    report(
        repairs,
        ino,
        format!("inode {ino} had no name, and was linked into {}", String::from_utf8_lossy(LOST_FOUND)),
    );
    Ok(())
}

/// Deletes an inode's orphan record, so that the inode is not freed. Returns whether it had one.
fn unmark_orphan(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<bool> {
    if txn.get(&keys::orphan(ino))?.is_none() {
        return Ok(false);
    }
    txn.delete(keys::orphan(ino));
    txn.counters.orphans = txn.counters.orphans.saturating_sub(1);
    Ok(true)
}

/// Advances a directory's next cookie to an unused one.
fn ensure_free_cookie(txn: &Txn<'_>, parent: Ino, dir: &mut Inode) -> TxnResult<()> {
    dir.next_cookie = dir.next_cookie.max(crate::tree::replicated::dirs::FIRST_COOKIE);
    while dir.next_cookie.0 < MAX_COOKIE && txn.get(&keys::listed(parent, dir.next_cookie))?.is_some() {
        dir.next_cookie = DirCookie(dir.next_cookie.0 + 1);
    }
    if dir.next_cookie.0 >= MAX_COOKIE { Err(FsError::NoSpace.into()) } else { Ok(()) }
}

/// Removes an entry, and its listing record if that has the same name. The caller writes the directory.
fn remove_entry(
    txn: &mut Txn<'_>,
    parent: Ino,
    dir: &mut Inode,
    name: &Name,
    entry: &Entry,
) -> TxnResult<()> {
    txn.delete(keys::entry(parent, name));
    let listed: Option<Listed> = txn.load(&keys::listed(parent, entry.cookie))?;
    if listed.is_some_and(|listed| listed.name == *name) {
        txn.delete(keys::listed(parent, entry.cookie));
    }
    dir.size = dir.size.saturating_sub(1);
    if entry.kind == FileKind::Directory && dir.nlink > 2 {
        dir.nlink -= 1;
    }
    dirs::remove_back_link(txn, parent, entry)
}
