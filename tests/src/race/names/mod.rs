//! Threads that change and query the names and attributes of a few small trees, through all mounts at once.
//!
//! | module | job |
//! |---|---|
//! | `model` | a tree, and what each change does to it |
//! | `judge` | decides whether the result of a query was right |
//! | `calls` | the system calls |
//!
//! One thread changes each tree, on one mount after another, so the tree has one sequence of states. That thread
//! fills the caches before a change, and queries the other mounts at once after it. Further threads query all the time.
//! Two of the trees share a directory.

mod calls;
mod judge;
mod model;

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{ScopedJoinHandle, sleep};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::fs::{Mode, OFlags};

use super::Plan;
use crate::seed::Rng;
use judge::{Answer, Query, Window};
use model::{Id, State, TOP};

/// The directory of each tree.
const TOPS: [&str; 4] = ["shared", "shared", "second", "third"];
const QUERIES: [Query; 5] = [Query::Stat, Query::Access, Query::ReadLink, Query::Read, Query::List];
/// The longest pause between two steps, in milliseconds. A mount caches nothing that changes all the time.
const LONGEST_REST_MS: u64 = 700;
/// A failure prints so many of the changes before it.
const SHOWN_CHANGES: usize = 8;

#[derive(Debug)]
struct History {
    /// The last one is that of the last change that has begun.
    states: Vec<State>,
    /// The version of the last change that has returned.
    returned: usize,
}

/// Where a query starts: an open node on a mount.
#[derive(Debug, Clone, Copy)]
struct Start<'a> {
    mount: usize,
    id: Id,
    descriptor: &'a OwnedFd,
}

#[derive(Debug)]
struct Tree {
    prefix: String,
    paths: Vec<String>,
    /// The tree's directory on each mount.
    tops: Vec<OwnedFd>,
    history: Mutex<History>,
    queries: AtomicU64,
}

impl Tree {
    fn new(number: usize, dirs: &[PathBuf]) -> Result<Tree> {
        std::fs::create_dir_all(dirs[0].join(TOPS[number]))?;
        let open = |dir: &PathBuf| Ok(std::fs::File::open(dir.join(TOPS[number]))?.into());
        let (prefix, tops) = (format!("{number}-"), dirs.iter().map(open).collect::<Result<_>>()?);
        let history = Mutex::new(History { states: vec![State::empty()], returned: 0 });
        Ok(Tree { paths: model::paths(&prefix), prefix, tops, history, queries: AtomicU64::new(0) })
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn top(&self, mount: usize) -> Start<'_> {
        Start { mount, id: TOP, descriptor: &self.tops[mount] }
    }

    /// Runs a query and judges it. Returns its answer, unless that is an error.
    fn query(&self, start: Start<'_>, path: &str, query: Query) -> Result<Option<Answer>> {
        let first = self.history().returned;
        let mut result = calls::query(start.descriptor, path, query);
        if let (Ok(Answer::Entries(entries)), TOP, "") = (&mut result, start.id, path) {
            entries.retain(|name, _| name.starts_with(&self.prefix));
        }
        self.queries.fetch_add(1, Ordering::Relaxed);
        let History { states, .. } = &*self.history();
        let window = Window { states: &states[first..] };
        if !window.allows((start.id, path), query, &result) {
            let line = |state: &State| format!("\n{}: {:?}", state.version, state.change);
            let changes: String = states[first.saturating_sub(SHOWN_CHANGES)..].iter().map(line).collect();
            let live = states[first].nodes.iter().filter(|(id, node)| node.nlink > 0 || **id == start.id);
            let nodes: String = live.map(|node| format!("\n{node:?}")).collect();
            bail!(
                "{query:?} of {path:?} below node {} on mount {} gave {result:?}, after change {first} had returned:\
                 {changes}\nThe nodes after that change:{nodes}",
                start.id,
                start.mount
            );
        }
        Ok(result.ok())
    }

    /// Runs every query on these paths, and lists the top. The first query is a random one.
    fn survey(&self, mount: usize, paths: &[&str], rng: &mut Rng) -> Result<()> {
        let each = paths.iter().flat_map(|path| QUERIES.map(|query| (*path, query)));
        let mut all: Vec<_> = each.chain([("", Query::List)]).collect();
        let first = rng.below(all.len() as u64) as usize;
        all.rotate_left(first);
        all.into_iter().try_for_each(|(path, query)| self.query(self.top(mount), path, query).map(drop))
    }

    /// Adds what only the filesystem can choose to the last state: inode numbers and times.
    fn learn(&self, mount: usize, path: &str) -> Result<()> {
        let Some(Answer::Attributes(seen)) = self.query(self.top(mount), path, Query::Stat)? else {
            return Ok(());
        };
        let mut history = self.history();
        let state = history.states.last_mut().context("no state")?;
        let node = state.find(path).and_then(|id| state.nodes.get_mut(&id)).context("no node")?;
        (node.ino, node.ctime, node.mtime) = (Some(seen.ino), seen.ctime, seen.mtime..=*node.mtime.end());
        Ok(())
    }

    /// Makes one change. In a burst it leaves the other mounts alone, so that its mount can take delegations.
    fn change(&self, mount: usize, is_burst: bool, rng: &mut Rng) -> Result<()> {
        let (change, next) = self.history().states.last().context("no state")?.choose(&self.paths, rng);
        let (paths, version, mounts) =
            (change.paths(), next.version, if is_burst { 0 } else { self.tops.len() });
        for _ in 0..2 {
            (0..mounts).try_for_each(|mount| self.survey(mount, &paths, rng))?;
        }
        self.history().states.push(next);
        calls::change(&self.tops[mount], &change, version)
            .with_context(|| format!("change {version} on mount {mount}: {change:?}"))?;
        self.history().returned = version;
        (1..=mounts).try_for_each(|step| self.survey((mount + step) % mounts, &paths, rng))?;
        paths.iter().try_for_each(|path| self.learn(mount, path))
    }

    fn keep_changing(&self, steps: u64, mut rng: Rng, is_over: &AtomicBool) -> Result<()> {
        for _ in (0..steps).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            sleep(Duration::from_millis(rng.below(LONGEST_REST_MS)));
            let all: Vec<&str> = self.paths.iter().map(String::as_str).collect();
            (0..self.tops.len()).try_for_each(|mount| self.survey(mount, &all, &mut rng))?;
            for _ in 0..rng.between(1, 4) {
                let mount = rng.below(self.tops.len() as u64) as usize;
                if rng.chance(10) {
                    (0..6).try_for_each(|_| self.change(mount, true, &mut rng))?;
                }
                self.change(mount, false, &mut rng)?;
            }
        }
        Ok(())
    }

    /// Opens a file or a directory, if no change of the tree is in progress meanwhile.
    fn hold(&self, mount: usize, path: &str) -> Option<(Id, OwnedFd)> {
        let first = self.history().returned;
        let descriptor = calls::open(&self.tops[mount], path, OFlags::RDONLY).ok()?;
        let history = self.history();
        let [state] = &history.states[first..] else { return None };
        Some((state.find(path)?, descriptor))
    }

    /// Runs random queries, from the top or from a node that stays open meanwhile.
    fn watch(&self, mount: usize, rng: &mut Rng) -> Result<()> {
        let any_path = |rng: &mut Rng| self.paths[rng.below(self.paths.len() as u64) as usize].as_str();
        let held = self.hold(mount, any_path(rng));
        for _ in 0..40 {
            let query = QUERIES[rng.below(QUERIES.len() as u64) as usize];
            let (start, path) = match held.as_ref().filter(|_| rng.chance(40)) {
                None => (self.top(mount), any_path(rng)),
                Some((id, descriptor)) => {
                    let is_own = matches!(query, Query::Stat | Query::Read | Query::List) && rng.chance(70);
                    (Start { mount, id: *id, descriptor }, if is_own { "" } else { "x" })
                }
            };
            self.query(start, path, query)?;
            sleep(Duration::from_micros(rng.below(6000)));
        }
        Ok(())
    }
}

/// Runs one race, and fails with the first wrong result. It needs root.
///
/// `dirs` has the path of one empty directory on each mount. [`Plan::workers`] counts the threads that only query.
/// `disturb` is called again and again meanwhile.
pub fn run(dirs: &[PathBuf], plan: Plan, mut disturb: impl FnMut() -> Result<()>) -> Result<()> {
    rustix::process::umask(Mode::from(0o022));
    let trees: Vec<Tree> = (0..TOPS.len()).map(|number| Tree::new(number, dirs)).collect::<Result<_>>()?;
    let (mut seeds, is_over) = (Rng::new(plan.seed), &AtomicBool::new(false));
    let end = |result: Result<()>| result.inspect_err(|_| is_over.store(true, Ordering::Relaxed));
    std::thread::scope(|scope| {
        let (mut threads, trees) = (Vec::new(), &trees);
        for tree in trees {
            let rng = Rng::new(seeds.bits());
            threads.push(scope.spawn(move || end(tree.keep_changing(plan.steps, rng, is_over))));
        }
        for mount in (0..dirs.len()).cycle().take(plan.workers as usize * dirs.len()) {
            let mut rng = Rng::new(seeds.bits());
            threads.push(scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    end(trees[rng.below(trees.len() as u64) as usize].watch(mount, &mut rng))?;
                }
                Ok(())
            }));
        }
        let mut disturbed = Ok(());
        while disturbed.is_ok() && !threads[..trees.len()].iter().all(ScopedJoinHandle::is_finished) {
            disturbed = disturb();
        }
        is_over.store(true, Ordering::Relaxed);
        let join =
            |thread: ScopedJoinHandle<'_, _>| thread.join().map_err(|_| anyhow!("a thread panicked"))?;
        threads.into_iter().try_for_each(join).and(disturbed)
    })?;
    let changes: usize = trees.iter().map(|tree| tree.history().returned).sum();
    let queries: u64 = trees.iter().map(|tree| tree.queries.load(Ordering::Relaxed)).sum();
    eprintln!("{changes} changes and {queries} queries");
    ensure!(changes as u64 >= plan.steps * TOPS.len() as u64, "the race has ended early");
    Ok(())
}
