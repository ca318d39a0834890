//! Walks the regular files of a tree in pages. The state can change between pages.
//!
//! 1. A walk visits every link that exists throughout it, in a directory that does not move, exactly once
//!    (`walk_visits_each_file_once`).

use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::conversion::TreeCursor;
use wire::meta::{FileKind, Name};
use wire::status::{FsError, Status};

use crate::store::records::{Entry, Inode, decode, load};
use crate::store::{Read, keys};
use crate::txn::TxnResult;

/// Visits the files among the next `max` entries. A file at which `visit` breaks is the first of the next page. Returns
/// the cursor of that page, unless the walk has ended.
pub fn page(
    state: &dyn Read,
    cursor: TreeCursor,
    max: usize,
    visit: &mut dyn FnMut(Ino) -> TxnResult<ControlFlow<()>>,
) -> TxnResult<Option<TreeCursor>> {
    if let [(root, None)] = cursor.0[..]
        && load::<Inode>(state, &keys::inode(root))?.ok_or(FsError::Stale)?.kind == FileKind::File
    {
        return Ok(visit(root)?.is_break().then_some(cursor));
    }
    let TreeCursor(mut path) = cursor;
    for _ in 0..max {
        let Some((dir, last)) = path.last_mut() else { break };
        let from = last.as_ref().map_or(keys::names(*dir), |last| keys::successor(&keys::entry(*dir, last)));
        let Some((key, value)) = state.page(&from, &keys::after(&keys::names(*dir)), 1)?.pop() else {
            path.pop();
            continue;
        };
        let entry: Entry = decode(&key, &value)?;
        if entry.kind == FileKind::File && visit(entry.ino)?.is_break() {
            break;
        }
        *last = Some(Name::new(keys::rest(&key).to_vec()).map_err(|_| Status::Malformed)?);
        // A damaged tree can have a cycle.
        if entry.kind == FileKind::Directory && path.iter().all(|(dir, _)| *dir != entry.ino) {
            path.push((entry.ino, None));
        }
    }
    Ok((!path.is_empty()).then_some(TreeCursor(path)))
}
