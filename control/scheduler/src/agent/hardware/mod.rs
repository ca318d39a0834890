//! Finds this host's CPUs, GPUs and scratch space, for the agent's heartbeat.
//!
//! 1. Each search has a thread, so a hanging driver or filesystem delays neither the agent nor another search
//!    (`a_hanging_search_delays_one_call_and_starts_no_second_thread`).
//! 2. The place of a GPU in the list is its number in the allocations. So the list stays while the host has runs, and when a
//!    search fails (`gpus_keep_their_numbers_while_the_host_has_runs`).
//! 3. The GPUs count as unknown until a search has succeeded (`gpus_are_unknown_until_a_search_succeeds`).
//! 4. A GPU that stays in the list although the last search has not found it working counts as failed. The list also stays
//!    if all have vanished, because the host's settings may count them (`a_gpu_that_vanishes_has_failed`).

mod amd;
mod nvidia;
mod sysfs;
mod topology;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::{At, Error, Result, WarnOnce};
use monitor::nvidia_smi::NvidiaSmi;
use plan::config::settings::Settings;
use plan::hardware::{GPUS_MAX, Gpu, Hardware, Topology};

/// The pause between two searches for the same thing.
const SEARCH_EVERY: Duration = Duration::from_secs(60);
/// How long the agent's first heartbeat waits for each search.
const FIRST_RESULT_WITHIN: Duration = Duration::from_secs(1);

/// The hardware in a host's last heartbeat. It stands until this agent has found its own.
pub(super) fn last_reported(layout: &Layout, host: &str) -> Result<Hardware> {
    match queue::heartbeat::read(layout, host) {
        // A status is not synced, so a crash can damage it.
        Err(Error::Format { .. } | Error::Newer { .. }) => Ok(Hardware::default()),
        read => Ok(read?.map(|status| status.hardware).unwrap_or_default()),
    }
}

/// One thing that is searched for again and again.
#[derive(Debug)]
struct Search<T> {
    running: Option<Receiver<Result<T>>>,
    /// `None` before the first search.
    due: Option<Instant>,
    warn_once: WarnOnce,
}

impl<T> Default for Search<T> {
    fn default() -> Self {
        Search { running: None, due: None, warn_once: WarnOnce::default() }
    }
}

impl<T: Send + 'static> Search<T> {
    /// Starts `find` if that is due, and returns a result that has arrived. Only the first call waits for one.
    fn poll(&mut self, what: &str, find: impl FnOnce() -> Result<T> + Send + 'static) -> Option<T> {
        let wait = if self.due.is_none() { FIRST_RESULT_WITHIN } else { Duration::ZERO };
        if self.running.is_none() && self.due.is_none_or(|due| Instant::now() >= due) {
            self.due = Some(Instant::now() + SEARCH_EVERY);
            let (sender, receiver) = mpsc::channel();
            // The receiver is gone only when the agent ends.
            match std::thread::Builder::new().name("hardware".into()).spawn(move || _ = sender.send(find())) {
                Ok(_) => self.running = Some(receiver),
                Err(error) => self.warn_once.warn(&format!("no thread can look for {what}"), &error),
            }
        }
        let found = match self.running.as_ref()?.recv_timeout(wait) {
            Err(RecvTimeoutError::Timeout) => return None,
            // A panic of the thread is in the log.
            received => received.ok(),
        };
        self.running = None;
        found?.inspect_err(|error| self.warn_once.warn(&format!("the agent cannot find {what}"), error)).ok()
    }

    /// Makes the next search due at once.
    fn repeat(&mut self) {
        self.due = self.due.map(|_| Instant::now());
    }
}

/// The result of a search for GPUs.
#[derive(Debug, Default, PartialEq)]
struct Found {
    all: Vec<Gpu>,
    /// Those among them that answer.
    working: Vec<Gpu>,
}

impl From<Vec<Gpu>> for Found {
    fn from(all: Vec<Gpu>) -> Found {
        Found { working: all.clone(), all }
    }
}

/// Keeps a [`Hardware`] up to date.
#[derive(Debug)]
pub(super) struct Finder {
    /// The directory that has `proc`, `sys` and `dev`.
    root: PathBuf,
    /// The parents of `TMPDIR` in this host's queues.
    tmpdirs: BTreeSet<PathBuf>,
    topology: Search<Topology>,
    gpus: Search<Found>,
    tmp_bytes: Search<u64>,
    /// Its list replaces the one in use when the host has no runs.
    last_gpus: Option<Found>,
}

impl Finder {
    pub fn new(root: &Path) -> Finder {
        Finder {
            root: root.to_owned(),
            tmpdirs: BTreeSet::new(),
            topology: Search::default(),
            gpus: Search::default(),
            tmp_bytes: Search::default(),
            last_gpus: None,
        }
    }

    /// Takes the directories for `TMPDIR` from the queues of `host`.
    pub fn configure(&mut self, settings: &Settings, host: &str) {
        let queues = (0..settings.queues.len()).filter(|queue| settings.queue_hosts[*queue].contains(host));
        let tmpdirs = queues.map(|queue| PathBuf::from(&settings.queue_on(queue, host).tmpdir)).collect();
        if self.tmpdirs != tmpdirs {
            self.tmpdirs = tmpdirs;
            self.tmp_bytes.repeat();
        }
    }

    /// Puts what was found since the last call into `hardware`. Returns whether that has changed it.
    pub fn update(&mut self, hardware: &mut Hardware, has_runs: bool) -> bool {
        // The host is new.
        if *hardware == Hardware::default() {
            hardware.are_gpus_unknown = true;
            self.last_gpus = None;
            self.gpus.repeat();
        }
        let root = self.root.clone();
        let topology = self.topology.poll("the CPUs", move || topology::find(&root));
        let tmpdirs = self.tmpdirs.clone();
        let tmp_bytes = self.tmp_bytes.poll("the size of TMPDIR", move || smallest_filesystem(&tmpdirs));
        let root = self.root.clone();
        let gpus = self.gpus.poll("the GPUs", move || find_gpus(&root, NvidiaSmi::find().as_ref()));
        self.last_gpus = gpus.or(self.last_gpus.take());
        let found = self.last_gpus.as_ref();
        let gpus = found.filter(|found| !found.all.is_empty() && (!has_runs || hardware.gpus.is_empty()));
        let gpus = gpus.filter(|found| found.all != hardware.gpus).map(|found| found.all.clone());
        let failed = found.map(|found| {
            let listed = (0..).zip(gpus.as_ref().unwrap_or(&hardware.gpus));
            listed
                .filter_map(|(place, gpu)| gpu.place_among(&found.working).is_none().then_some(place))
                .collect()
        });
        let changes = [
            replace(&mut hardware.topology, topology),
            replace(&mut hardware.tmp_bytes, tmp_bytes),
            replace(&mut hardware.are_gpus_unknown, found.map(|_| false)),
            replace(&mut hardware.gpus, gpus),
            replace(&mut hardware.failed_gpus, failed),
        ];
        changes.contains(&true)
    }
}

/// Returns whether `known` has changed.
fn replace<T: PartialEq>(known: &mut T, found: Option<T>) -> bool {
    let Some(found) = found.filter(|found| *found != *known) else { return false };
    *known = found;
    true
}

/// The GPUs of one maker, because each maker's programs count only their own. Beside NVIDIA's cards, one of AMD is usually a
/// part of the processor.
fn find_gpus(root: &Path, program: Option<&NvidiaSmi>) -> Result<Found> {
    let mut found = nvidia::find(root, program)?;
    if found.all.is_empty() {
        found = amd::find(root)?.into();
    }
    found.all.truncate(GPUS_MAX);
    Ok(found)
}

/// The size of the smallest filesystem of some directories, or 0 without any. A missing directory is left out.
fn smallest_filesystem(dirs: &BTreeSet<PathBuf>) -> Result<u64> {
    let mut sizes = Vec::new();
    for dir in dirs {
        let found = files::disk::optional(rustix::fs::statvfs(dir).at("measure", dir))?;
        sizes.extend(found.map(|found| found.f_blocks.saturating_mul(found.f_frsize)));
    }
    Ok(sizes.into_iter().min().unwrap_or(0))
}

/// The type for a product's name: `a100` for "NVIDIA A100-SXM4-40GB", and `rtx_3080_ti` for "GeForce RTX 3080 Ti".
fn short_kind(product: &str) -> String {
    const BRANDS: [&str; 9] =
        ["nvidia", "tesla", "geforce", "quadro", "grid", "amd", "instinct", "radeon", "unknown"];
    const VARIANTS: [&str; 5] = ["ti", "super", "ada", "xt", "xtx"];
    let product = product.to_ascii_lowercase();
    let words = product.split(|c: char| !c.is_ascii_alphanumeric());
    let mut has_number = false;
    let is_part = |word: &&str| {
        let is_part = !has_number || VARIANTS.contains(word);
        has_number |= word.contains(|c: char| c.is_ascii_digit());
        is_part
    };
    let words = words.filter(|word| !word.is_empty() && !BRANDS.contains(word)).take_while(is_part);
    format!("{:.32}", Vec::from_iter(words).join("_"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::sysfs::tests::Tree;
    use super::*;

    #[test]
    fn a_type_is_the_model_without_brand_and_packaging() {
        for (product, kind) in [
            ("NVIDIA A100-SXM4-40GB", "a100"),
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("Tesla V100S-PCIE-32GB", "v100s"),
            ("NVIDIA GeForce RTX 3080 Ti", "rtx_3080_ti"),
            ("NVIDIA RTX 6000 Ada Generation", "rtx_6000_ada"),
            ("GeForce GTX TITAN X", "gtx_titan_x"),
            ("AMD Instinct MI300X OAM", "mi300x"),
            ("Unknown", ""),
            ("a:b,c\n", "a_b_c"),
        ] {
            assert_eq!(short_kind(product), kind);
        }
    }

    #[test]
    fn a_hanging_search_delays_one_call_and_starts_no_second_thread() {
        let mut search = Search::default();
        let (release, released) = mpsc::channel();
        assert_eq!(search.poll("it", move || Ok(released.recv().unwrap())), None);
        search.repeat();
        assert_eq!(search.poll("it", || Ok(2)), None);
        release.send(1).unwrap();
        assert_eq!(std::iter::repeat_with(|| search.poll("it", || Ok(3))).flatten().next(), Some(1));
    }

    #[test]
    fn gpus_keep_their_numbers_while_the_host_has_runs() {
        let tree = Tree::new();
        let mut finder = Finder::new(tree.path());
        let mut hardware = Hardware::default();
        let mut after = |found: Result<usize>, has_runs| {
            let (sender, receiver) = mpsc::channel();
            sender.send(found.map(|count| vec![Gpu::default(); count].into())).unwrap();
            finder.gpus.running = Some(receiver);
            finder.update(&mut hardware, has_runs);
            hardware.gpus.len()
        };
        let failure = || Err(Error::Config("no answer".into()));
        assert_eq!([after(Ok(2), true), after(failure(), false), after(Ok(7), true)], [2, 2, 2]);
        assert_eq!(after(failure(), false), 7);
    }

    #[test]
    fn a_gpu_that_vanishes_has_failed() {
        let tree = Tree::new();
        let mut finder = Finder::new(tree.path());
        let mut hardware = Hardware::default();
        let mut after = |numbers: &[u32], has_runs| {
            let gpu = |number: &u32| Gpu { files: vec![format!("/dev/g{number}")], ..Gpu::default() };
            let (sender, receiver) = mpsc::channel();
            sender.send(Ok(Vec::from_iter(numbers.iter().map(gpu)).into())).unwrap();
            finder.gpus.running = Some(receiver);
            finder.update(&mut hardware, has_runs);
            (hardware.gpus.len(), hardware.failed_gpus.clone())
        };
        assert_eq!(after(&[0, 1, 2], true), (3, vec![]));
        assert_eq!(after(&[0, 2], true), (3, vec![1]));
        assert_eq!(after(&[0, 2], false), (2, vec![]));
        assert_eq!(after(&[], false), (2, vec![0, 1]));
        assert_eq!(after(&[0, 2], true), (2, vec![]));
    }

    #[test]
    fn gpus_are_unknown_until_a_search_succeeds() {
        let tree = Tree::new();
        let mut finder = Finder::new(tree.path());
        let mut hardware = Hardware::default();
        let mut is_unknown_after = |found: Option<Result<Vec<Gpu>>>| {
            let (sender, receiver) = mpsc::channel();
            found.into_iter().for_each(|found| sender.send(found.map(Found::from)).unwrap());
            finder.gpus.running = Some(receiver);
            finder.update(&mut hardware, false);
            hardware.are_gpus_unknown
        };
        assert!(is_unknown_after(None));
        assert!(is_unknown_after(Some(Err(Error::Config("no answer".into())))));
        assert!(!is_unknown_after(Some(Ok(Vec::new()))));
    }

    #[test]
    fn the_smallest_existing_filesystem_counts() {
        let tree = Tree::new();
        let size = |dirs: &[&Path]| smallest_filesystem(&dirs.iter().map(PathBuf::from).collect()).unwrap();
        let missing = tree.path().join("missing");
        assert!(size(&[tree.path(), &missing]) > 1 << 20);
        assert_eq!([size(&[tree.path(), Path::new("/proc")]), size(&[&missing]), size(&[])], [0; 3]);
    }
}
