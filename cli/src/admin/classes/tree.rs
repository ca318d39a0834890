//! `brickyard class status` and `brickyard class apply`. The leader walks the tree, one page for each request.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use files::units;
use health::protection::pool_name;
use rustix::io::Errno;
use serde_json::{Value, json};
use tokio::time::Instant;
use wire::id::Ino;
use wire::map::ClusterMap;
use wire::meta::conversion::{FileCount, ScanAction, ScanCounts, TreeCursor, TreeScan};
use wire::meta::{Class, ClusterReply, ClusterRequest, PoolReply, PoolRequest};
use wire::version::Added;

use crate::admin::bricks::{WAITS, background, print_result};
use crate::admin::pools::{ask, send};
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::progress::{Progress, ProgressLine};
use crate::term::show::{self, Table, counted};
use crate::user::volume::shown;
use crate::user::watch;

/// The pause between two walks, and before a page that could not begin is requested again.
const PAUSE: Duration = Duration::from_millis(500);
/// `apply` fails when files have waited for this long, and no conversion has run.
const STALL_LIMIT: Duration = Duration::from_secs(60);

/// The inode at a path on a mount of this cluster. The mount sends its pending creates and renames first.
pub(crate) async fn inode(admin: &Admin, path: &Path) -> Result<Ino> {
    let real = path.canonicalize().with_context(|| shown(path))?;
    let found = real.metadata().with_context(|| shown(path))?;
    ensure!(found.is_dir() || found.is_file(), "{} is neither a directory nor a regular file", shown(path));
    let dir = real.parent().filter(|_| found.is_file()).unwrap_or(&real);
    watch::ensure_same_cluster(admin, dir).await?;
    File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("cannot sync {}", shown(dir)))?;
    Ok(Ino(found.ino()))
}

/// The class of an inode, and the directory whose setting gives it.
pub(super) async fn class_of(admin: &Admin, ino: Ino) -> Result<(Class, Option<Ino>)> {
    match ask(admin, PoolRequest::ClassOf(ino)).await? {
        PoolReply::Class { class, from } => Ok((class, from)),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Walks a tree once. After each page, `progress` gets the counts so far.
async fn walk(
    admin: &Admin,
    mut scan: TreeScan,
    mut progress: impl FnMut(&ScanCounts),
) -> Result<ScanCounts> {
    let mut counts = ScanCounts::default();
    loop {
        let page = match send(admin, ClusterRequest::ScanTree(Added(scan.clone()))).await? {
            ClusterReply::TreeScanned(Added(page)) => *page,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        counts.add(page.counts);
        progress(&counts);
        match page.next {
            None => return Ok(counts),
            Some(next) if next == scan.cursor => tokio::time::sleep(PAUSE).await,
            Some(next) => scan.cursor = next,
        }
    }
}

/// The files whose conversion is still to come.
fn pending(counts: &ScanCounts) -> FileCount {
    let mut sum = counts.waiting;
    sum += counts.converting;
    sum
}

fn examined(counts: &ScanCounts) -> String {
    let files = counts.placed.files + counts.failed.files + pending(counts).files;
    format!("{} examined", counted(files, "file", "files"))
}

pub(super) async fn status(cluster: &ClusterOptions, path: &Path) -> Result<ExitCode> {
    let admin = Admin::of(cluster)?;
    let ino = inode(&admin, path).await?;
    let scan = TreeScan { cursor: TreeCursor::at(ino), action: ScanAction::Count, cold_until: None };
    let line = ProgressLine::new("counting");
    let counts = walk(&admin, scan, |counts| line.show_text(|| examined(counts))).await;
    drop(line);
    print(&admin, cluster, path, ino, &counts.with_context(|| shown(path))?).await
}

pub(super) async fn apply(cluster: &ClusterOptions, path: &Path, ignores_age: bool) -> Result<ExitCode> {
    let mut admin = Admin::of(cluster)?;
    let ino = inode(&admin, path).await?;
    // The leader knows a file's size and time only after its mount has sent them. Only root sees this attribute.
    match rustix::fs::getxattr(path, fs_client::SYNC_XATTR, &mut [0_u8; 0]) {
        Ok(_) | Err(Errno::NODATA) => {}
        Err(error) => eprintln!("brickyard: warning: the mount cannot write all its buffered data: {error}"),
    }
    // Files that change from now on stay warm, so the walks come to an end.
    let cold_until = match send(&admin, ClusterRequest::Clock(Added(None))).await? {
        ClusterReply::Clock(Added(reading)) => ignores_age.then_some(reading.time),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    };
    admin.wait_through_restarts();
    let first = TreeScan { cursor: TreeCursor::at(ino), action: ScanAction::Retry, cold_until };
    let counts = until_converted(&admin, first).await.with_context(|| shown(path))?;
    _ = print(&admin, cluster, path, ino, &counts).await?;
    ensure!(
        counts.failed.files == 0,
        "{} could not be converted; `brickyard class apply` tries again",
        counted(counts.failed.files, "file", "files")
    );
    ensure!(
        counts.waiting.files == 0,
        "no conversion of {} has begun for {} s: a writer, a truncation or a merge is in the way; see `brickyard \
         status`",
        counted(counts.waiting.files, "file", "files"),
        STALL_LIMIT.as_secs()
    );
    Ok(ExitCode::SUCCESS)
}

/// Repeats the walk until no conversion is pending or can begin. Returns the counts of the last walk.
async fn until_converted(admin: &Admin, mut scan: TreeScan) -> Result<ScanCounts> {
    let (line, begun) = (ProgressLine::new("converting"), Instant::now());
    let (mut progress, mut files_left, mut idle_since) = (Progress::default(), u64::MAX, None::<Instant>);
    loop {
        let show = |counts: &ScanCounts| {
            line.show_text(|| match progress.total {
                0 => format!("{}, {} to convert", examined(counts), units::size(pending(counts).bytes)),
                total => format!("{}  {progress}", show::bar(progress.done as usize, total as usize)),
            });
        };
        let counts = walk(admin, scan.clone(), show).await?;
        let left = pending(&counts);
        // A walk counts the conversions that it starts as waiting, and short ones end before the next walk.
        let is_idle = counts.converting.files == 0 && left.files >= files_left;
        // The time begins after a walk, because the walk may have waited for the namespace.
        idle_since = is_idle.then(|| idle_since.unwrap_or_else(Instant::now));
        files_left = left.files;
        if left.files == 0 || idle_since.is_some_and(|since| since.elapsed() >= STALL_LIMIT) {
            return Ok(counts);
        }
        background::require_running(&admin.map().await?).context(WAITS)?;
        let total = progress.total.max(left.bytes);
        let done = total - left.bytes.saturating_sub(counts.copied_bytes);
        progress = Progress { total, done, elapsed: begun.elapsed() };
        scan.action = ScanAction::Convert;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn print(
    admin: &Admin,
    cluster: &ClusterOptions,
    path: &Path,
    ino: Ino,
    counts: &ScanCounts,
) -> Result<ExitCode> {
    let ((class, from), map) = (class_of(admin, ino).await?, admin.map().await?);
    let paths = admin.paths(&Vec::from_iter(counts.failures.iter().map(|(ino, _)| *ino).chain(from))).await?;
    let path_of = |ino: &Ino| paths.get(ino).cloned().map_or_else(|| format!("inode {ino}"), super::absolute);
    let report = Report {
        path: shown(path),
        from: from.as_ref().map(path_of),
        failures: counts.failures.iter().map(|(ino, why)| (path_of(ino), show::plain(why))).collect(),
        class,
        map,
        counts,
    };
    print_result(cluster, report.as_json(), report.as_text().trim_end())
}

/// The result of a walk, with names in place of numbers.
struct Report<'a> {
    path: String,
    class: Class,
    /// The directory whose setting gives the class.
    from: Option<String>,
    /// The path and the reason of each listed failure.
    failures: Vec<(String, String)>,
    map: ClusterMap,
    counts: &'a ScanCounts,
}

impl Report<'_> {
    fn states(&self) -> [(&'static str, FileCount); 5] {
        let counts = self.counts;
        [
            ("placed", counts.placed),
            ("waiting", counts.waiting),
            ("converting", counts.converting),
            ("failed", counts.failed),
            ("underprotected", counts.underprotected),
        ]
    }

    fn pools(&self) -> impl Iterator<Item = (String, FileCount)> {
        self.counts.pools.iter().map(|(pool, count)| (pool_name(&self.map, *pool), *count))
    }

    fn as_json(&self) -> Value {
        let count = |count: FileCount| json!({ "files": count.files, "bytes": count.bytes });
        let failure = |(path, reason): &(String, String)| json!({ "path": path, "reason": reason });
        let mut value = json!({
            "path": self.path,
            "class": super::as_json(&self.map, &self.class),
            "set_on": self.from,
            "pools": BTreeMap::from_iter(self.pools().map(|(name, files)| (name, count(files)))),
            "failures": Vec::from_iter(self.failures.iter().map(failure)),
        });
        self.states().into_iter().for_each(|(state, files)| value[state] = count(files));
        value
    }

    fn as_text(&self) -> String {
        let from = self.from.as_ref().map(|dir| format!(", which is set on {dir}")).unwrap_or_default();
        let cold = self.class.cold.map(|cold| {
            format!(", and after {} to {}", units::duration(cold.after_s), pool_name(&self.map, cold.pool))
        });
        let kept = super::kept_size(&self.class)
            .map(|bytes| format!(" unless the file is below {}", units::size(bytes)));
        let mut table = Table::new(&["state", ">files", ">size"]);
        let states = self.states().map(|(state, count)| (state.to_owned(), count));
        let pools = self.pools().map(|(name, count)| (format!("in the pool {name}"), count));
        for (what, count) in states.into_iter().chain(pools) {
            table.row([what, count.files.to_string(), units::size(count.bytes)]);
        }
        let text = format!(
            "{} has the class {}{from}: data goes to the pool {}{}{}\n\n{table}",
            self.path,
            self.class.name,
            pool_name(&self.map, self.class.pool),
            cold.unwrap_or_default(),
            kept.unwrap_or_default()
        );
        self.failures.iter().fold(text, |text, (path, why)| format!("{text}failed: {path}: {why}\n"))
    }
}
