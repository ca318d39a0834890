//! Serves check requests. The scans run on blocking threads, so that they delay no other request.

use std::ops::ControlFlow;
use std::sync::Arc;

use wire::id::Ino;
use wire::layout::FileLayout;
use wire::meta::{CheckReply, CheckRequest, FileKind, InodeSummary};
use wire::status::Status;

use crate::config::CHECK_FILES;
use crate::error::Error;
use crate::fsck::Fsck;
use crate::fsck::requests::long_checks::{LastPoll, WhileWanted};
use crate::fsck::scan::{Report, verify};
use crate::store::records::{Inode, PendingTruncation, decode};
use crate::store::{Read, keys};

impl Fsck {
    /// Serves one check request.
    pub(crate) async fn check(self: &Arc<Self>, request: CheckRequest) -> Result<CheckReply, Status> {
        if !matches!(request, CheckRequest::ScanLocal | CheckRequest::Await(_)) {
            self.ctx.log.read_barrier().await?;
        }
        let this = self.clone();
        match request {
            CheckRequest::Namespace => {
                self.start_check(|last_poll| async move {
                    let Report { inodes, entries, problems, .. } = this.scan(last_poll).await?;
                    Ok(CheckReply::Problems { inodes, entries, problems })
                })
                .await
            }
            CheckRequest::Scan | CheckRequest::ScanLocal => {
                self.start_check(|last_poll| async move {
                    let report = this.scan(last_poll).await?;
                    let mendable = report.repairable();
                    let Report { inodes, entries, problems, .. } = report;
                    Ok(CheckReply::Scanned { inodes, entries, problems, repairable: mendable })
                })
                .await
            }
            CheckRequest::Repair => {
                self.start_check(|last_poll| async move { this.repair(last_poll).await }).await
            }
            CheckRequest::Await(number) => self.await_check(number).await,
            CheckRequest::Files { after, max } => {
                self.ctx
                    .read_blocking(move |ctx| ctx.db.with_snapshot(|moment| files(moment, after, max)))
                    .await
            }
        }
    }

    /// Verifies a snapshot of this server's state.
    pub(super) async fn scan(self: &Arc<Self>, last_poll: LastPoll) -> Result<Report, Status> {
        self.ctx
            .read_blocking(move |ctx| {
                let is_wanted = || last_poll.is_recent() && !*ctx.stopping.borrow();
                ctx.db.with_snapshot(|moment| verify(&WhileWanted { state: moment, is_wanted: &is_wanted }))
            })
            .await
    }
}

/// One page of files. It includes deleted files whose chunks are still being freed.
fn files(state: &dyn Read, after: Ino, max: u32) -> Result<CheckReply, Error> {
    let max = max.clamp(1, CHECK_FILES) as usize;
    let Some(first) = after.0.checked_add(1).map(Ino) else {
        return Ok(CheckReply::Inodes { inodes: Vec::new(), end: true });
    };
    let mut inodes = Vec::new();
    let mut last = None;
    state.scan(&keys::inode(first), &keys::after(b"I"), &mut |key, value| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        let inode: Inode = decode(key, value)?;
        if inode.kind != FileKind::File {
            return Ok(ControlFlow::Continue(()));
        }
        if inodes.len() == max {
            return Ok(ControlFlow::Break(()));
        }
        inodes.push(InodeSummary {
            ino,
            kind: inode.kind,
            size: inode.size,
            // Inline data takes no space on bricks.
            allocated_bytes: if inode.is_inline() { 0 } else { inode.allocated_bytes },
            layout: inode.layout,
            open_for_write: inode.dirty_tail || state.any(&keys::writers(ino))?,
            truncating: state.get(&keys::pending_truncation(ino))?.is_some(),
        });
        if inodes.len() == max {
            last = Some(ino);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    // If a full page is the last one, the next page is empty.
    let end = last.is_none();
    let until =
        last.map_or_else(|| keys::after(b"T"), |ino| keys::pending_truncation(Ino(ino.0.saturating_add(1))));
    let mut deleted = Vec::new();
    state.scan(&keys::pending_truncation(first), &until, &mut |key, value| {
        let ino = Ino(keys::first(key).unwrap_or_default());
        if state.get(&keys::inode(ino))?.is_none() {
            let truncation: PendingTruncation = decode(key, value)?;
            let layout = FileLayout { chunk_bytes: truncation.chunk_bytes, ..FileLayout::default() };
            deleted.push(InodeSummary {
                ino,
                kind: FileKind::File,
                size: 0,
                allocated_bytes: 0,
                layout,
                open_for_write: false,
                truncating: true,
            });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    inodes.extend(deleted);
    inodes.sort_by_key(|i| i.ino);
    Ok(CheckReply::Inodes { inodes, end })
}
