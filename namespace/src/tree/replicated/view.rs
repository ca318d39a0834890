//! The state as a snapshot shows it. The queries and access checks of the live tree run on it unchanged.
//!
//! 1. A view answers only for the inodes that had a link in its volume (`snapshot_shows_only_its_volume`).
//! 2. It shows no extended attribute that an orphan has got (`changes_of_an_orphan_reach_no_snapshot`).

use std::ops::ControlFlow;

use wire::id::Ino;
use wire::layer::Layer;
use wire::meta::volume::SnapshotRef;
use wire::meta::{Attr, FileKind};
use wire::status::FsError;

use crate::error::Error;
use crate::store::layers::stack;
use crate::store::overlay::Overlay;
use crate::store::records::{Inode, load};
use crate::store::volumes::visible;
use crate::store::{Changes, Read, Visit, keys};
use crate::tree::replicated::history::{decode_value, first_saved, inode_of, is_versioned, predates};
use crate::tree::replicated::{layers, volumes};
use crate::txn::TxnResult;

/// A scan reads the history of this many records at a time.
const PAGE_RECORDS: usize = 128;

/// A snapshot on top of the live state, which must not change while the view exists.
pub struct View<'a> {
    live: &'a dyn Read,
    snapshot: SnapshotRef,
}

impl<'a> View<'a> {
    /// The view of a snapshot. A deleted one is stale.
    pub fn open(live: &'a dyn Read, snapshot: SnapshotRef) -> TxnResult<Self> {
        visible(live, snapshot)?.ok_or(FsError::Stale)?;
        Ok(Self { live, snapshot })
    }

    /// The view of a snapshot that has this inode.
    pub fn with_inode(live: &'a dyn Read, snapshot: SnapshotRef, ino: Ino) -> TxnResult<Self> {
        let view = Self::open(live, snapshot)?;
        if volumes::of(&view, ino)? == Some(snapshot.volume) { Ok(view) } else { Err(FsError::Stale.into()) }
    }

    /// The layers of a regular file. One without chunks gets a data number that no chunk has.
    pub fn layers(&self, ino: Ino, inode: &Inode) -> TxnResult<Vec<Layer>> {
        if !inode.has_chunks() {
            return Ok(vec![Layer::base(Ino(self.snapshot.id.0), inode.layout)]);
        }
        // The inode's own flag and layout are those of another moment than the stack. Only the live stack has a top.
        let live: Option<Inode> = load(self.live, &keys::inode(ino))?;
        layers::list_below(self.live, stack(self, ino)?, live.as_ref().unwrap_or(inode), inode.size)
    }

    /// Whether a live record without a saved value was there at the snapshot. An orphan's records were all saved with its
    /// last link, so any other is newer. Only an extended attribute can be added to it and still be found.
    fn shows_live(&self, key: &[u8]) -> Result<bool, Error> {
        let ino = inode_of(key);
        Ok(!key.starts_with(&keys::xattr(ino, &[])) || self.live.get(&keys::back_link(ino))?.is_some())
    }

    /// The saved values of the first records in `from..to`, and the key at which those records end, if it is before
    /// `to`.
    fn saved_page(&self, from: &[u8], to: &[u8]) -> Result<(Changes, Option<Vec<u8>>), Error> {
        let (mut saved, mut end) = (Changes::new(), None);
        let (mut records, mut last) = (0, Vec::new());
        let (from, to) = ([keys::HISTORY, from].concat(), [keys::HISTORY, to].concat());
        self.live.scan(&from, &to, &mut |history_key, stored| {
            let Some((key, snapshot)) = keys::split_history(history_key) else {
                return Ok(ControlFlow::Continue(()));
            };
            if key != last {
                if records == PAGE_RECORDS {
                    end = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                (records, last) = (records + 1, key.to_vec());
            }
            if snapshot >= self.snapshot.id && !saved.contains_key(key) {
                saved.insert(key.to_vec(), decode_value(history_key, stored)?);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((saved, end))
    }
}

/// Makes attributes independent of the live file's layers. A client always asks for the layers of a snapshot's file.
pub fn normalize(attr: &mut Attr) {
    *attr.layered = attr.kind == FileKind::File;
}

impl Read for View<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if !is_versioned(key) {
            return self.live.get(key);
        }
        if !predates(inode_of(key), self.snapshot.id) {
            return Ok(None);
        }
        match first_saved(self.live, key, self.snapshot.id)? {
            Some((_, value)) => Ok(value),
            None if self.shows_live(key)? => self.live.get(key),
            None => Ok(None),
        }
    }

    /// The range must lie within one kind of record.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> Result<(), Error> {
        if !is_versioned(from) {
            return self.live.scan(from, to, visit);
        }
        let mut next = Some(from.to_vec());
        while let Some(start) = next.take() {
            let (saved, end) = self.saved_page(&start, to)?;
            let mut flow = ControlFlow::Continue(());
            let page = Overlay { base: self.live, changes: &saved };
            page.scan(&start, end.as_deref().unwrap_or(to), &mut |key, value| {
                if !predates(inode_of(key), self.snapshot.id) {
                    // The keys are sorted by inode, so all further ones belong to newer inodes too.
                    flow = ControlFlow::Break(());
                } else if saved.contains_key(key) || self.shows_live(key)? {
                    flow = visit(key, value)?;
                }
                Ok(flow)
            })?;
            next = end.filter(|_| flow.is_continue());
        }
        Ok(())
    }
}
