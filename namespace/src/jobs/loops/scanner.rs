//! Finds the files that need a conversion. It examines the [list of misplaced inodes](misplaced) every `sweep`, and
//! walks the whole tree once a day, or once in the shortest age of a class.
//!
//! 1. An entry stays in the list until its file has all its conversions, or the walk of its tree has ended. A new leader
//!    begins the walks again (`moved_file_is_converted_by_a_worker`).
//! 2. The walks and the list take turns, so a large tree delays no other file.
//! 3. The scanner rests while background work is paused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use wire::id::Ino;
use wire::meta::FileKind;
use wire::meta::conversion::{ScanAction, TreeCursor, TreeScan};
use wire::rate_limit::BackgroundRate;
use wire::status::Status;

use crate::config::SCAN_STEPS;
use crate::context::stop::{Stop, stopped};
use crate::jobs::Jobs;
use crate::jobs::requests::scans::{Examined, Examiner, Findings};
use crate::store::records::{Inode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::{classes, misplaced};
use crate::txn::TxnResult;

/// The longest interval between two walks of the whole tree.
const SCAN_EVERY: Duration = Duration::from_secs(86_400);
/// The longest wait for the first such walk of a leader term.
const FIRST_SCAN: Duration = Duration::from_secs(600);
/// The pause after each page, which leaves the disk and the log to the clients.
const PAUSE: Duration = Duration::from_millis(50);
/// The most trees that are walked at the same time.
const MAX_WALKS: usize = 16;

/// A walk in progress.
struct Walk {
    cursor: TreeCursor,
    /// The mark of the tree's entry in the list. The periodic walk has none.
    mark: Option<u64>,
}

struct Scanner {
    jobs: Arc<Jobs>,
    /// The examination of the list continues at this inode.
    next: Ino,
    walks: BTreeMap<Ino, Walk>,
    began: Instant,
    /// When the last walk of the whole tree has ended.
    scanned: Option<Instant>,
}

/// Runs until the leader term ends.
pub async fn run(jobs: Arc<Jobs>, mut stop: Stop) {
    let (ctx, mut ended) = (jobs.ctx.clone(), jobs.ended.subscribe());
    let mut scanner =
        Scanner { jobs, next: Ino(0), walks: BTreeMap::new(), began: Instant::now(), scanned: None };
    let rounds = async {
        loop {
            ended.mark_unchanged();
            let is_paused = *ctx.map().background == BackgroundRate::Paused;
            let pass = if is_paused || ctx.is_rolled_back() { Ok(false) } else { scanner.pass().await };
            let has_more =
                pass.inspect_err(|status| warn!(%status, "could not scan for conversions; retrying"));
            if has_more != Ok(true) {
                // The end of a job makes room in a queue.
                let _ = timeout(ctx.config.sweep, ended.changed()).await;
            }
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        () = stopped(&mut stop) => {}
        () = rounds => {}
    }
}

impl Scanner {
    /// Handles one page of the list and of each walk. Returns whether the next pages can follow at once.
    async fn pass(&mut self) -> Result<bool, Status> {
        if self.is_scan_due()? {
            self.walks.entry(Ino::ROOT).or_insert(Walk { cursor: TreeCursor::at(Ino::ROOT), mark: None });
        }
        let mut has_more = self.examine_list().await?;
        for root in Vec::from_iter(self.walks.keys().copied()) {
            has_more |= self.walk(root).await?;
        }
        Ok(has_more)
    }

    fn is_scan_due(&self) -> Result<bool, Status> {
        let ctx = &self.jobs.ctx;
        if !ctx.map().has_pools() {
            return Ok(false);
        }
        let classes = classes::read(&*ctx.db).map_err(|error| ctx.store_failed(&error))?;
        let ages = classes.defined.values().filter_map(|class| class.cold).map(|cold| cold.after_s);
        let every = ages.map(Duration::from_secs).fold(SCAN_EVERY, Duration::min).max(ctx.config.sweep);
        Ok(self.scanned.map_or(self.began + every.min(FIRST_SCAN), |at| at + every) <= Instant::now())
    }

    async fn examine_list(&mut self) -> Result<bool, Status> {
        let ctx = self.jobs.ctx.clone();
        let entries =
            misplaced::page(&*ctx.db, self.next, SCAN_STEPS).map_err(|error| ctx.store_failed(&error))?;
        let has_more = entries.len() == SCAN_STEPS;
        self.next =
            entries.last().filter(|_| has_more).map_or(Ino(0), |(last, _)| Ino(last.0.saturating_add(1)));
        if entries.is_empty() {
            return Ok(false);
        }
        let page =
            move |state: &dyn Read, examiner: &mut Examiner<'_>| examine_entries(state, examiner, entries);
        let (trees, findings) = self.jobs.examine(ScanAction::Convert, None, page).await?;
        for (root, mark) in trees {
            // A periodic walk may have passed files before the change, so it starts again.
            if self.walks.get(&root).map_or(self.walks.len() < MAX_WALKS, |walk| walk.mark.is_none()) {
                self.walks.insert(root, Walk { cursor: TreeCursor::at(root), mark: Some(mark) });
            }
        }
        let is_stalled = findings.is_stalled;
        self.jobs.act(findings).await?;
        Ok(has_more && !is_stalled)
    }

    async fn walk(&mut self, root: Ino) -> Result<bool, Status> {
        let Some(walk) = self.walks.get_mut(&root) else { return Ok(false) };
        let scan = TreeScan { cursor: walk.cursor.clone(), action: ScanAction::Convert, cold_until: None };
        let (next, is_stalled) = match self.jobs.scan_page(scan).await {
            Ok((page, is_stalled)) => (page.next, is_stalled),
            // The directory has been removed.
            Err(Status::Fs(_)) => (None, false),
            Err(status) => return Err(status),
        };
        if let Some(cursor) = next {
            walk.cursor = cursor;
            return Ok(!is_stalled);
        }
        let mut findings = Findings::default();
        findings.placing.forgotten.extend(walk.mark.map(|mark| (root, mark)));
        self.jobs.act(findings).await?;
        self.walks.remove(&root);
        if root == Ino::ROOT {
            self.scanned = Some(Instant::now());
        }
        Ok(false)
    }
}

/// Examines the files among entries of the list. Returns the directories.
fn examine_entries(
    state: &dyn Read,
    examiner: &mut Examiner<'_>,
    entries: Vec<(Ino, u64)>,
) -> TxnResult<Vec<(Ino, u64)>> {
    let mut trees = Vec::new();
    for (ino, mark) in entries {
        if load::<Inode>(state, &keys::inode(ino))?.is_some_and(|inode| inode.kind == FileKind::Directory) {
            trees.push((ino, mark));
        } else if examiner.examine(ino)? == Examined::Settled {
            examiner.findings.placing.forgotten.push((ino, mark));
        }
    }
    Ok(trees)
}
