//! Threads that hold pipes, `O_PATH` descriptors and working directories, while all mounts move and remove their names.
//!
//! | module | job |
//! |---|---|
//! | `model` | a tree, and what each change does to it |
//! | `judge` | decides whether a link count or a path was right |
//!
//! One thread changes each tree, so the tree has one sequence of states. In each step the thread holds further nodes,
//! and makes a few changes, each on a random mount. It then waits until every held directory has its new path, and uses
//! every held node. In half of the steps, a second thread calls `fstat` during the changes.

mod judge;
mod model;

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::{ScopedJoinHandle, sleep};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::fs::{CWD, FileType, RenameFlags, renameat_with};

use super::Plan;
use crate::held::{self, Held};
use crate::seed::Rng;
use crate::{kernel, wait};
use model::{Change, Id, State};

const LIMIT: Duration = Duration::from_secs(60);
/// The longest pause between two steps, in milliseconds. A removed node stays held for seconds.
const LONGEST_REST_MS: u64 = 300;
/// The most references of one thread.
const MAX_HOLDS: usize = 12;
/// The sizes of regular files: inline data, and a chunk.
const FILE_SIZES: [usize; 2] = [100, 20_000];
/// A failure prints so many of the changes before it.
const SHOWN_CHANGES: usize = 12;

/// Repeats a call with a path after `ESTALE`. The kernel cannot move its entry of a directory while another thread is in
/// a `rename`, and fails the lookup. No call on a held node is repeated.
fn with_lookups<T>(call: impl Fn() -> io::Result<T>) -> Result<T> {
    wait::until("a lookup without ESTALE", LIMIT, || match call() {
        Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => Ok(None),
        result => Ok(Some(result?)),
    })
}

fn apply(top: &str, change: &Change, size: usize) -> io::Result<()> {
    let full = |path: &str| PathBuf::from(format!("{top}{path}"));
    match change {
        Change::Create(path, kind) => held::create(&full(path), *kind, size),
        Change::Unlink(path) => fs::remove_file(full(path)),
        Change::Rmdir(path) => fs::remove_dir(full(path)),
        Change::Rename(from, to) => fs::rename(full(from), full(to)),
        Change::Exchange(from, to) => {
            Ok(renameat_with(CWD, full(from), CWD, full(to), RenameFlags::EXCHANGE)?)
        }
    }
}

fn join(thread: ScopedJoinHandle<'_, Result<()>>) -> Result<()> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

#[derive(Debug)]
struct Hold {
    id: Id,
    mount: usize,
    held: Held,
}

#[derive(Debug)]
struct Tree {
    /// The tree's directory on each mount.
    tops: Vec<String>,
    states: Vec<State>,
    /// The mount that has made each change.
    makers: Vec<usize>,
    holds: Vec<Hold>,
}

impl Tree {
    fn new(number: u64, dirs: &[PathBuf]) -> Result<Tree> {
        fs::create_dir(dirs[0].join(number.to_string()))?;
        let mut tops = Vec::new();
        for dir in dirs {
            tops.push(format!("{}/{number}", dir.canonicalize()?.display()));
        }
        Ok(Tree { tops, states: vec![State::empty()], makers: Vec::new(), holds: Vec::new() })
    }

    fn state(&self) -> &State {
        &self.states[self.states.len() - 1]
    }

    fn run(mut self, steps: u64, mut rng: Rng) -> Result<()> {
        kernel::own_working_directory()?;
        let result = (0..steps).try_for_each(|_| self.step(&mut rng));
        std::env::set_current_dir("/")?;
        result.with_context(|| self.describe())
    }

    fn describe(&self) -> String {
        let line = |(state, maker): (&State, &usize)| format!("mount {maker}: {:?}", state.change);
        let lines: Vec<String> = self.states[1..].iter().zip(&self.makers).map(line).collect();
        let shown = &lines[lines.len().saturating_sub(SHOWN_CHANGES)..];
        format!("{}, after these changes:\n{}", self.tops[0], shown.join("\n"))
    }

    fn step(&mut self, rng: &mut Rng) -> Result<()> {
        for _ in 0..3 {
            self.hold(rng)?;
        }
        sleep(Duration::from_millis(rng.below(LONGEST_REST_MS)));
        let first = self.states.len() - 1;
        for _ in 0..rng.between(1, 5) {
            let next = self.state().choose(rng);
            self.states.push(next);
            self.makers.push(rng.below(self.tops.len() as u64) as usize);
        }
        self.change(first, rng.chance(50))?;
        // The paths come first, because the mounts must correct them without a request.
        for hold in self.holds.iter().filter(|hold| hold.held.kind() == FileType::Directory) {
            self.await_path(hold, first).with_context(|| format!("{hold:?}"))?;
        }
        self.holds.iter().try_for_each(|hold| self.check(hold).with_context(|| format!("{hold:?}")))
    }

    /// Holds a random node on a random mount.
    fn hold(&mut self, rng: &mut Rng) -> Result<()> {
        let state = self.state();
        let live: Vec<Id> = (1..state.nodes.len()).filter(|id| state.path(*id).is_some()).collect();
        let Some(&id) = rng.pick(&live) else { return Ok(()) };
        let mount = rng.below(self.tops.len() as u64) as usize;
        let path = format!("{}{}", self.tops[mount], state.path(id).context("no path")?);
        let kind = state.nodes[id].kind;
        let open: fn(&Path) -> io::Result<Held> = match kind {
            FileType::Directory if rng.chance(40) => Held::enter,
            FileType::Fifo if rng.chance(70) => Held::open_pipe,
            _ => Held::open_path,
        };
        let held = with_lookups(|| open(Path::new(&path))).with_context(|| format!("cannot hold {path}"))?;
        ensure!(held.kind() == kind, "{path} is a {:?}", held.kind());
        if held.is_working_directory() {
            self.holds.retain(|hold| !hold.held.is_working_directory());
        }
        if self.holds.len() == MAX_HOLDS {
            self.holds.swap_remove(rng.below(MAX_HOLDS as u64) as usize);
        }
        self.holds.push(Hold { id, mount, held });
        Ok(())
    }

    /// Makes the changes that follow state `first`.
    fn change(&self, first: usize, is_watched: bool) -> Result<()> {
        let returned = AtomicUsize::new(first);
        let is_watching = AtomicBool::new(is_watched);
        std::thread::scope(|scope| {
            let watcher = scope.spawn(|| self.watch(&returned, &is_watching));
            let changed = (first + 1..self.states.len()).try_for_each(|version| -> Result<()> {
                let change = self.states[version].change.as_ref().context("no change")?;
                let top = &self.tops[self.makers[version - 1]];
                let size = FILE_SIZES[version % FILE_SIZES.len()] + version;
                with_lookups(|| apply(top, change, size)).with_context(|| format!("{change:?}"))?;
                returned.store(version, SeqCst);
                Ok(())
            });
            is_watching.store(false, SeqCst);
            changed.and(join(watcher))
        })
    }

    /// Judges link counts while the tree changes. `returned` is the state after the last change that has returned.
    fn watch(&self, returned: &AtomicUsize, is_watching: &AtomicBool) -> Result<()> {
        while is_watching.load(SeqCst) {
            for hold in &self.holds {
                let first = returned.load(SeqCst);
                let is_linked = hold.held.is_linked().with_context(|| format!("{hold:?}"))?;
                let last = (returned.load(SeqCst) + 1).min(self.states.len() - 1);
                ensure!(
                    judge::allows_links(&self.states[first..=last], hold.id, is_linked),
                    "{hold:?} has links: {is_linked}, when {} changes were left",
                    self.states.len() - 1 - first
                );
            }
            sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Waits until a directory has its present path, or none if it is removed. It had the path of state `first`.
    fn await_path(&self, hold: &Hold, first: usize) -> Result<()> {
        let top = &self.tops[hold.mount];
        let expected = self.state().path(hold.id).map(|path| PathBuf::from(format!("{top}{path}")));
        let mut seen = None;
        let waited = wait::until_true("the kernel follows the directory", LIMIT, || {
            seen = hold.held.path()?;
            if let Some(path) = &seen {
                let is_allowed = match path.to_string_lossy().strip_prefix(top.as_str()) {
                    Some(below) => judge::allows_path(&self.states[first..], hold.id, below),
                    None => !path.exists(),
                };
                ensure!(is_allowed, "the path names another inode");
            }
            Ok(seen == expected)
        });
        waited.with_context(|| format!("the path is {seen:?} instead of {expected:?}"))
    }

    /// Uses a node while the tree does not change.
    fn check(&self, hold: &Hold) -> Result<()> {
        let Some(path) = self.state().path(hold.id) else { return hold.held.ensure_removed() };
        ensure!(hold.held.is_linked()?, "{path} has no links");
        if hold.held.kind() == FileType::Directory {
            let (parent, _) = path.rsplit_once('/').context("no parent")?;
            let expected = with_lookups(|| fs::metadata(format!("{}{parent}", self.tops[hold.mount])))?.ino();
            // A new parent can have the path of the old one, so the right path does not end the wait.
            wait::until_true(".. is the present parent", LIMIT, || Ok(hold.held.parent()? == expected))?;
        }
        hold.held.ensure_usable()
    }
}

/// Runs one race, and fails with the first wrong result.
///
/// `dirs` has the path of one empty directory on each mount. [`Plan::workers`] counts the trees.
/// `disturb` is called again and again meanwhile.
pub fn run(dirs: &[PathBuf], plan: Plan, mut disturb: impl FnMut() -> Result<()>) -> Result<()> {
    let trees: Vec<Tree> = (0..plan.workers).map(|number| Tree::new(number, dirs)).collect::<Result<_>>()?;
    let mut seeds = Rng::new(plan.seed);
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for tree in trees {
            let rng = Rng::new(seeds.bits());
            threads.push(scope.spawn(move || tree.run(plan.steps, rng)));
        }
        let mut disturbed = Ok(());
        while disturbed.is_ok() && !threads.iter().all(ScopedJoinHandle::is_finished) {
            disturbed = disturb();
        }
        threads.into_iter().try_for_each(join).and(disturbed)
    })
}
