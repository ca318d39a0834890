//! Serves check requests. The scans run on blocking threads, so that they delay no other request.

use std::sync::Arc;

use wire::meta::{CheckReply, CheckRequest};
use wire::status::Status;
use wire::version::Added;

use crate::error::Error;
use crate::fsck::Fsck;
use crate::fsck::requests::long_checks::{LastPoll, WhileWanted};
use crate::fsck::requests::{files, readers};
use crate::fsck::scan::{Report, verify};
use crate::store::Read;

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
            CheckRequest::Readers(Added(query)) => {
                let page = self
                    .ctx
                    .read_blocking(move |ctx| ctx.db.with_snapshot(|moment| readers::page(moment, &query)));
                Ok(CheckReply::Readers(Added(page.await?)))
            }
            // The next file can lie behind any number of other inodes.
            CheckRequest::Files { after, max } => {
                self.start_check(|last_poll| async move {
                    this.read_while_polled(last_poll, move |state| files::page(state, after, max)).await
                })
                .await
            }
            CheckRequest::Tree { path: Added(path), cursor } => {
                let page = self.ctx.read_blocking(move |ctx| {
                    Ok(ctx.db.with_snapshot(|moment| files::of_tree(moment, &path, cursor)))
                });
                self.ctx.to_status(page.await?)
            }
        }
    }

    /// Verifies a snapshot of this server's state.
    pub(super) async fn scan(&self, last_poll: LastPoll) -> Result<Report, Status> {
        self.read_while_polled(last_poll, verify).await
    }

    /// Reads a snapshot of this server's state, until the client stops polling or the server stops.
    async fn read_while_polled<T: Send + 'static>(
        &self,
        last_poll: LastPoll,
        read: impl FnOnce(&dyn Read) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Status> {
        self.ctx
            .read_blocking(move |ctx| {
                let is_wanted = || last_poll.is_recent() && !*ctx.stopping.borrow();
                ctx.db.with_snapshot(|moment| read(&WhileWanted { state: moment, is_wanted: &is_wanted }))
            })
            .await
    }
}
