//! Checks that the tree fits into its quotas after the rollback. The cluster rejects none of the steps in between.
//!
//! 1. A quota refuses only a rollback that adds to its usage and ends above it (`a_rollback_needs_only_the_quota_that_it_adds`).
//! 2. Replaced files can count until the end, and the cluster lets only root exceed twice a limit. Another user's rollback is
//!    refused if it could get there (the same test).

use std::collections::{HashMap, HashSet};
use std::fs::Metadata;
use std::ops::{AddAssign, Sub};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use files::units;
use serde_json::Value;
use trees::{Cursor, Node, Place};

use super::plan::{Contents, Plan, Step};
use crate::user::snapshot::figures;
use crate::user::volume::shown;

/// The usage of a tree, or a change of it.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    bytes: i128,
    inodes: i128,
}

impl Usage {
    const DIRECTORY: Usage = Usage { bytes: 0, inodes: 1 };

    fn of(figures: &Value) -> Usage {
        let get = |key: &str| i128::from(figures[key].as_u64().unwrap_or(0));
        Usage { bytes: get("bytes"), inodes: get("files") + get("directories") }
    }

    /// Fails if this growth leaves a usage above its limits. `peak` is the most that the steps add meanwhile.
    fn check(self, usage: Usage, peak: Option<Usage>, most_bytes: &Value, most_inodes: &Value) -> Result<()> {
        let excess = |growth: i128, used: i128, most: &Value| {
            let excess = used + growth - i128::from(most.as_u64().filter(|_| growth > 0)?);
            u64::try_from(excess).ok().filter(|excess| *excess > 0)
        };
        let bytes = excess(self.bytes, usage.bytes, most_bytes).map(units::size);
        let lack = bytes
            .or_else(|| excess(self.inodes, usage.inodes, most_inodes).map(|files| format!("{files} files")));
        ensure!(lack.is_none(), "it would be exceeded by {}", lack.unwrap_or_default());
        let fits = |used: i128, most: &Value| most.as_u64().is_none_or(|most| used <= 2 * i128::from(most));
        ensure!(
            peak.is_none_or(|peak| {
                fits(usage.bytes + peak.bytes, most_bytes)
                    && fits(usage.inodes + peak.inodes + 1, most_inodes)
            }),
            "the old and the new files together need more than twice the limit; ask root for the rollback"
        );
        Ok(())
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
    }
}

impl Sub for Usage {
    type Output = Usage;

    fn sub(self, other: Usage) -> Usage {
        Usage { bytes: self.bytes - other.bytes, inodes: self.inodes - other.inodes }
    }
}

struct Forecast<'a> {
    top: &'a Path,
    live: Cursor,
    /// The paths of the entries that leave each directory of the start.
    departures: HashMap<&'a Path, Vec<&'a Path>>,
    /// The files with several links that are counted already.
    counted: HashSet<(u64, bool)>,
    /// The new entries so far.
    made: Usage,
    /// The entries so far that are deleted before those are made.
    deleted: Usage,
}

/// The most that a rollback adds to a usage meanwhile, if invariant 2 concerns it.
fn peak(made: Usage, deleted: Usage) -> Option<Usage> {
    (made.inodes > 0 && !rustix::process::geteuid().is_root()).then(|| made - deleted)
}

/// `top` is the path of the live tree.
pub(super) fn check(plan: &Plan, goal: &Place, live: &Node, top: &Path) -> Result<()> {
    let mut departures: HashMap<&Path, Vec<&Path>> = HashMap::new();
    for path in plan.departures.keys() {
        departures.entry(path.parent().context("the top cannot leave")?).or_default().push(path);
    }
    let mut forecast = Forecast {
        top,
        live: Cursor::new(live)?,
        departures,
        counted: HashSet::new(),
        made: Usage::default(),
        deleted: Usage::default(),
    };
    let growth = forecast.directory(&plan.top, goal, Some(Path::new("")))?;
    let peak = peak(forecast.made, forecast.deleted);
    for path in top.ancestors().skip(1) {
        let above = Node::directory(path)?;
        if above.meta.dev() != live.meta.dev() {
            break;
        }
        check_directory(&above, growth, peak).with_context(|| no_room(path))?;
    }
    // A user rolls back only own files.
    if !rustix::process::geteuid().is_root() {
        let own = figures(live, "quota.user")?;
        growth
            .check(Usage::of(&own), peak, &own["most_bytes"], &own["most_files"])
            .context("the files do not fit into your quota")?;
    }
    Ok(())
}

fn no_room(directory: &Path) -> String {
    format!("the files do not fit into the quota of {}", shown(directory))
}

fn check_directory(live: &Node, growth: Usage, peak: Option<Usage>) -> Result<()> {
    if growth.bytes <= 0 && growth.inodes <= 0 && peak.is_none() {
        return Ok(());
    }
    let limits = figures(live, "quota")?;
    growth.check(Usage::of(&figures(live, "usage")?), peak, &limits["bytes"], &limits["files"])
}

impl Forecast<'_> {
    /// The growth below a directory of the goal. `start` is the path of the live directory that it gets.
    fn directory(&mut self, contents: &Contents, goal: &Place, start: Option<&Path>) -> Result<Usage> {
        let mut growth = Usage::default();
        let made = self.made;
        let deleted = self.deleted;
        for path in start.and_then(|start| self.departures.remove(start)).unwrap_or_default() {
            let leaving = self.present(path)?;
            growth = growth - leaving;
            self.deleted += leaving;
        }
        for (name, step) in &contents.steps {
            let wanted = goal.child(name)?.context("the snapshot was deleted")?;
            match step {
                Step::Clone => growth += self.file(&wanted.node.meta, true),
                Step::Replace(path) => growth += self.file(&wanted.node.meta, true) - self.present(path)?,
                Step::Create(contents) => {
                    growth += Usage::DIRECTORY;
                    self.made += Usage::DIRECTORY;
                    growth += self.directory(contents, &wanted, None)?;
                }
                Step::Unpark(path, contents) => {
                    let parked = self.present(path)?;
                    growth += parked;
                    self.deleted = self.deleted - parked;
                    growth += self.directory(contents, &wanted, Some(path))?;
                }
                Step::Enter(_, contents) => {
                    growth +=
                        self.directory(contents, &wanted, start.map(|start| start.join(name)).as_deref())?;
                }
            }
        }
        if let Some(start) = start {
            let live = self.live.place(start)?;
            check_directory(&live.node, growth, peak(self.made - made, self.deleted - deleted))
                .with_context(|| no_room(&self.top.iter().chain(start).collect::<std::path::PathBuf>()))?;
        }
        Ok(growth)
    }

    /// The usage of a live entry, with everything below it. One that another process has removed has none.
    fn present(&mut self, path: &Path) -> Result<Usage> {
        let Ok(node) = self.live.open(path) else { return Ok(Usage::default()) };
        if !node.meta.is_dir() {
            return Ok(self.file(&node.meta, false));
        }
        let mut usage = Usage::of(&figures(&node, "usage")?);
        usage += Usage::DIRECTORY;
        Ok(usage)
    }

    fn file(&mut self, meta: &Metadata, is_in_goal: bool) -> Usage {
        if meta.nlink() > 1 && !self.counted.insert((meta.ino(), is_in_goal)) {
            return Usage::default();
        }
        let usage = Usage { bytes: i128::from(meta.blocks()) * 512, inodes: 1 };
        if is_in_goal {
            self.made += usage;
        }
        usage
    }
}
