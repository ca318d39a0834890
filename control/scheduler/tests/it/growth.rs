//! What the commands need as the accounting file grows. An allocator counts their memory, and the kernel their reads.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::cluster::Cluster;

pub const TESTS: &[(&str, fn())] =
    &[("growth::memory_does_not_grow_with_the_accounting", memory_does_not_grow_with_the_accounting)];

/// The first argument with which this program runs [`counted`].
pub const COUNTED: &str = "counted";
/// The smaller file is longer than the commands' buffers.
const JOBS: [u64; 2] = [2_500, 25_000];
/// Less than one byte for each line that the larger file adds.
const GROWTH_MAX: u64 = 4_096;
/// Job N is submitted and ends N minutes after this time, which is 2023-11-14T22:13:20 UTC.
const FIRST_S: u64 = 1_700_000_000;

static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn hold(bytes: usize) {
    PEAK_BYTES.fetch_max(HELD_BYTES.fetch_add(bytes, Relaxed) + bytes, Relaxed);
}

// SAFETY: each method passes its call on to the system's allocator unchanged.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        hold(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        hold(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        HELD_BYTES.fetch_sub(layout.size(), Relaxed);
        hold(size);
        unsafe { System.realloc(pointer, layout, size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        HELD_BYTES.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Runs a command, and then prints the peak of its heap and the bytes that it has read.
pub fn counted(mut words: Vec<OsString>) -> ExitCode {
    let command = ::commands::called(&words.remove(0)).unwrap();
    let code = command(words);
    let peak = PEAK_BYTES.load(Relaxed);
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    eprintln!("{peak} {}", io.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap());
    code
}

#[derive(Debug)]
struct Cost {
    heap_bytes: u64,
    read_bytes: u64,
    printed_lines: u64,
}

fn cost(c: &Cluster, words: &[&str]) -> Cost {
    let output = c.command(&[COUNTED]).args(words).env("TZ", "UTC").output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{words:?}: {errors}");
    let (heap, read) = errors.lines().last().unwrap().split_once(' ').unwrap();
    let printed_lines = String::from_utf8(output.stdout).unwrap().lines().count() as u64;
    Cost { heap_bytes: heap.parse().unwrap(), read_bytes: read.parse().unwrap(), printed_lines }
}

/// Half of the jobs are named `even`. Only job 7 has failed.
fn cluster_with(jobs: u64) -> Cluster {
    let line = |job: u64| {
        let name = if job.is_multiple_of(2) { "even" } else { "odd" };
        let at_s = FIRST_S + job * 60;
        let status = u8::from(job == 7);
        format!("all.q:n:g:ann:{name}:{job}:sge:0:{at_s}:{at_s}:{at_s}:0:{status}{}\n", ":0".repeat(32))
    };
    let c = Cluster::new(1);
    std::fs::write(c.root().join("accounting"), (1..=jobs).map(line).collect::<String>()).unwrap();
    c
}

fn memory_does_not_grow_with_the_accounting() {
    /// The lines that `qacct -j` prints for one run.
    const RUN: u64 = 45;
    let clusters = JOBS.map(cluster_with);
    for (words, printed_lines) in [
        ("sacct -anX -S 2023-11-14 -E 2023-11-14T22:23:30", [10, 10]),
        ("sacct -anX -S 2023-11-14 -E now -s F", [1, 1]),
        ("sacct -anX -S 2023-11-14 --name=none", [0, 0]),
        ("sacct -nX -j 7", [1, 1]),
        ("qacct -o", [3, 3]),
        ("qacct -j 7", [RUN, RUN]),
        ("qacct -j even", JOBS.map(|jobs| jobs / 2 * RUN)),
    ] {
        let words: Vec<&str> = words.split(' ').collect();
        let [small, large] = clusters.each_ref().map(|c| cost(c, &words));
        assert_eq!([small.printed_lines, large.printed_lines], printed_lines, "{words:?}");
        assert!(large.heap_bytes <= small.heap_bytes + GROWTH_MAX, "{words:?}: {small:?}, {large:?}");
    }
    // A question about the last job reads the same part of either file.
    for command in ["qacct", "sacct"] {
        let [small, large] = [0, 1].map(|at| cost(&clusters[at], &[command, "-j", &JOBS[at].to_string()]));
        assert!(large.read_bytes <= small.read_bytes + GROWTH_MAX, "{command}: {small:?}, {large:?}");
    }
}
