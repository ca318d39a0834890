//! The lines that `qacct` reads: those of the accounting file, of its rotated files, and of the journal's tail.
//!
//! 1. A line that two files have comes once, and that takes no memory for each line (`line_of_two_files_comes_once`).
//! 2. A search for a job's number gives the lines that a read of both whole files gives
//!    (`backward_search_gives_the_same_lines`).

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use files::layout::Layout;
use plan::JobId;
use plan::accounting::{FIELDS, FROM_ZERO};
use queue::accounting::{JobSearch, LINE_MAX};
use queue::paths::QueuePaths;
use queue::recover::{self, Recovered};
use queue::{ledger, local_time};

use crate::Failure;

/// How many lines at the end of a file are recognised in a later file that is no copy of it.
const REMEMBERED_MAX: usize = 1_000;
/// The endings of compressed files, and the programs that read them.
const DECOMPRESSORS: [(&str, &str); 4] = [("gz", "gzip"), ("xz", "xz"), ("zst", "zstd"), ("bz2", "bzip2")];

/// One line of the accounting file.
pub(super) struct Line<'a>(Vec<&'a str>, &'a str);

impl Line<'_> {
    fn parse(text: &str) -> Option<Line<'_>> {
        let fields: Vec<&str> = text.trim_end_matches('\n').split(':').collect();
        (fields.len() >= FIELDS && !text.starts_with('#')).then_some(Line(fields, text))
    }

    pub fn text(&self) -> &str {
        self.1
    }

    /// Field by its number in accounting(5), from 1.
    pub fn field(&self, n: usize) -> &str {
        self.0.get(n - 1).copied().unwrap_or_default()
    }

    pub fn number(&self, n: usize) -> f64 {
        self.field(n).parse().unwrap_or(0.0)
    }

    /// `None` for a job that is no array.
    pub fn task(&self) -> Option<u64> {
        self.field(36).parse().ok().filter(|task| *task > 0 || self.field(40).ends_with(FROM_ZERO))
    }

    pub fn time(&self, n: usize) -> String {
        match self.field(n).parse() {
            Ok(0) | Err(_) => "-/-".into(),
            Ok(seconds) => local_time::long(seconds),
        }
    }
}

/// Lines with their newlines, the oldest first.
type Texts = Box<dyn Iterator<Item = Result<String, Failure>>>;

fn in_memory(texts: Vec<String>) -> Texts {
    Box::new(texts.into_iter().map(Ok))
}

/// `None` if the file is missing.
fn open(path: &Path) -> Result<Option<Texts>, Failure> {
    let name = path.display().to_string();
    let cannot = move |error: std::io::Error| Failure::new(format!("can't read {name}: {error}"));
    let file = match File::open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        other => other.map_err(&cannot)?,
    };
    let decompressor =
        DECOMPRESSORS.iter().find(|(ending, _)| path.extension().is_some_and(|own| own == *ending));
    let (text, mut child): (Box<dyn Read>, _) = match decompressor {
        None => (Box::new(file), None),
        Some((_, program)) => {
            let (text, input) = std::io::pipe().map_err(&cannot)?;
            let child =
                Command::new(program).arg("-dc").stdin(file).stdout(input).stderr(Stdio::null()).spawn();
            (
                Box::new(text),
                Some(child.map_err(|error| cannot(std::io::Error::other(format!("{program}: {error}"))))?),
            )
        }
    };
    let mut file = BufReader::with_capacity(1 << 18, text);
    let next = move || {
        let mut bytes = Vec::new();
        match file.by_ref().take(LINE_MAX).read_until(b'\n', &mut bytes) {
            Ok(0) => match child.take()?.wait() {
                Ok(status) if status.success() => None,
                Ok(_) => Some(Err(cannot(std::io::Error::other("it is damaged")))),
                Err(error) => Some(Err(cannot(error))),
            },
            Ok(_) => Some(Ok(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) => Some(Err(cannot(error))),
        }
    };
    Ok(Some(Box::new(std::iter::from_fn(next))))
}

/// A missing file has no lines.
fn whole(path: &Path) -> Result<Texts, Failure> {
    Ok(open(path)?.unwrap_or_else(|| in_memory(Vec::new())))
}

/// The lines that the journal has and no file has yet. Their jobs have left `qstat` already.
pub(super) fn unwritten(layout: &Layout) -> Result<Vec<String>, Failure> {
    unwritten_of(layout, &recover::view(layout)?)
}

fn unwritten_of(layout: &Layout, recovered: &Recovered) -> Result<Vec<String>, Failure> {
    let unwritten = ledger::unwritten(layout, recovered.ledgers.iter().map(|(_, ledger)| ledger).collect())?;
    Ok(unwritten.into_iter().map(|ledger| ledger.line.clone()).collect())
}

/// Gives the lines to `take`, and returns the `unwritten` ones that were not among them. The beginning of such a line
/// is left out, because the master is still writing it.
fn read(
    texts: Texts,
    unwritten: &[String],
    mut take: impl FnMut(&Line<'_>) -> Result<(), Failure>,
) -> Result<Vec<String>, Failure> {
    let mut missing: BTreeSet<&str> = unwritten.iter().map(String::as_str).collect();
    for text in texts {
        let text = text?;
        if text.ends_with('\n') || !missing.iter().any(|line| line.starts_with(text.as_str())) {
            missing.remove(text.as_str());
            Line::parse(&text).iter().try_for_each(&mut take)?;
        }
    }
    Ok(unwritten.iter().filter(|line| missing.contains(line.as_str())).cloned().collect())
}

/// Gives every line of a file to `take`, and then the `unwritten` ones that the file has not gained meanwhile. Returns
/// whether the file exists.
pub(super) fn each(
    path: &Path,
    unwritten: &[String],
    mut take: impl FnMut(&Line<'_>) -> Result<(), Failure>,
) -> Result<bool, Failure> {
    let texts = open(path)?;
    let exists = texts.is_some();
    let missing = read(texts.unwrap_or_else(|| in_memory(Vec::new())), unwritten, &mut take)?;
    read(in_memory(missing), &[], take)?;
    Ok(exists)
}

/// A rotated file. Its inode or its size changes with the next rotation.
#[derive(PartialEq)]
pub(super) struct Rotated {
    pub path: PathBuf,
    inode: u64,
    size: u64,
}

/// The last rotated file, if this user may read it.
pub(super) fn last_rotated(layout: &Layout) -> Result<Option<Rotated>, Failure> {
    let last = ledger::rotated(layout)?.into_iter().next();
    let readable = last.filter(|(path, _)| File::open(path).is_ok());
    Ok(readable.map(|(path, meta)| Rotated { path, inode: meta.ino(), size: meta.len() }))
}

/// Recognises the lines that earlier files have had. A rotation makes a copy that begins with the same line as its
/// original, so a count stands for those lines. The hashes cover a file that begins with the end of another.
#[derive(Default)]
struct Seen {
    hasher: RandomState,
    /// The number of lines of the earlier files, by the hash of the first.
    counts: BTreeMap<u64, usize>,
    /// The hashes of the last lines of the earlier files.
    ends: HashSet<u64>,
    present: Reading,
}

/// The lines of one file so far.
#[derive(Default)]
struct Reading {
    first: Option<u64>,
    count: usize,
    last: VecDeque<u64>,
}

impl Seen {
    /// Notes the next line of the present file.
    fn is_new(&mut self, line: &Line<'_>) -> bool {
        let hash = self.hasher.hash_one(&line.0);
        let present = &mut self.present;
        let first = *present.first.get_or_insert(hash);
        present.count += 1;
        if present.last.len() == REMEMBERED_MAX {
            present.last.pop_front();
        }
        present.last.push_back(hash);
        present.count > self.counts.get(&first).copied().unwrap_or(0) && !self.ends.contains(&hash)
    }

    fn end_file(&mut self) {
        let Reading { first, count, last } = std::mem::take(&mut self.present);
        let Some(first) = first else { return };
        let known = self.counts.entry(first).or_default();
        *known = count.max(*known);
        self.ends.extend(last);
    }
}

/// Gives the wanted lines of the last rotated file and of the present one to `take`, because a job's runs may have ended
/// on both sides of a rotation. `job` is the job of all wanted lines, if they have one. Returns whether there was any.
pub(super) fn search(
    layout: &Layout,
    job: Option<JobId>,
    wants: impl Fn(&Line<'_>) -> bool,
    mut take: impl FnMut(&Line<'_>) -> Result<(), Failure>,
) -> Result<bool, Failure> {
    let before = last_rotated(layout)?;
    let recovered = recover::view(layout)?;
    let unwritten = unwritten_of(layout, &recovered)?;
    let texts_of = |path: &Path, search: Option<&mut JobSearch>| -> Result<Texts, Failure> {
        let Some(search) = search else { return whole(path) };
        Ok(in_memory(search.read(path, |text| Line::parse(text).is_some_and(|line| wants(&line)))?))
    };
    let new_search = || job.map(|job| JobSearch::new(&recovered.queue, job));
    let mut backward = new_search();
    let present = texts_of(&layout.accounting(), backward.as_mut())?;
    let earlier = before.as_ref().map(|before| texts_of(&before.path, backward.as_mut())).transpose()?;

    let mut seen = Seen::default();
    let mut give = |texts: Texts, unwritten: &[String]| {
        let missing =
            read(texts, unwritten, |line| if wants(line) && seen.is_new(line) { take(line) } else { Ok(()) });
        seen.end_file();
        missing
    };
    if let Some(earlier) = earlier {
        give(earlier, &[])?;
    }
    let missing = give(present, &unwritten)?;
    give(in_memory(missing), &[])?;
    // The file may have been rotated meanwhile.
    if let Some(after) = last_rotated(layout)?.filter(|after| Some(after) != before.as_ref()) {
        give(texts_of(&after.path, new_search().as_mut())?, &[])?;
    }
    Ok(!seen.counts.is_empty())
}

/// Gives `take` the wanted lines of the present file, and of those rotated files that can have an end from `since_s` on.
pub(super) fn since(
    layout: &Layout,
    since_s: i64,
    wants: impl Fn(&Line<'_>) -> bool,
    mut take: impl FnMut(&Line<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let unwritten = unwritten(layout)?;
    // The present file is opened first. If it is rotated meanwhile, it is then read twice, and not missed.
    let present = whole(&layout.accounting())?;
    let mut seen = Seen::default();
    let mut give = |texts: Texts, unwritten: &[String]| {
        let missing =
            read(texts, unwritten, |line| if wants(line) && seen.is_new(line) { take(line) } else { Ok(()) });
        seen.end_file();
        missing
    };
    for (path, _) in ledger::rotated(layout)?.into_iter().rev().filter(|(_, meta)| meta.mtime() >= since_s) {
        give(whole(&path)?, &[])?;
    }
    let missing = give(present, &unwritten)?;
    give(in_memory(missing), &[]).map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    /// A run that has ended at `at_s`. Its name is that time.
    fn line(job: u64, submitted_s: u64, at_s: u64) -> String {
        format!("q:n:g:ann:{at_s}:{job}:sge:0:{submitted_s}:{at_s}:{at_s}{}\n", ":0".repeat(34))
    }

    /// Jobs that are submitted and end a minute apart.
    fn lines(jobs: RangeInclusive<u64>) -> String {
        jobs.map(|job| line(job, job * 60, job * 60)).collect()
    }

    fn cluster(rotated: &str, present: &str) -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[queue::paths::create]).unwrap();
        let layout = Layout::new(dir.path());
        std::fs::write(dir.path().join("accounting.1"), rotated).unwrap();
        std::fs::write(layout.accounting(), present).unwrap();
        (dir, layout)
    }

    /// The ends of the wanted runs.
    fn ends(layout: &Layout, job: Option<JobId>, wants: impl Fn(&Line<'_>) -> bool) -> Vec<u64> {
        let mut found = Vec::new();
        let take = |line: &Line<'_>| {
            found.push(line.number(11) as u64);
            Ok(())
        };
        let has_any = search(layout, job, wants, take).unwrap();
        assert_eq!(has_any, !found.is_empty());
        found
    }

    #[test]
    fn line_of_two_files_comes_once() {
        let many = 2 * REMEMBERED_MAX as u64;
        // The present file continues the rotated one, is its original, or repeats its last lines.
        for first in [many + 1, 1, many - 5] {
            let (_dir, layout) = cluster(&lines(1..=many), &lines(first..=many + 9));
            assert_eq!(ends(&layout, None, |_| true), Vec::from_iter((1..=many + 9).map(|job| job * 60)));
        }
    }

    #[test]
    fn backward_search_gives_the_same_lines() {
        // The runs of job 9,000 are far apart, and the last one has no newline.
        let run = |at_s| line(9_000, 6_000, at_s);
        let rotated = lines(1..=100) + &run(6_001) + &lines(101..=1_300);
        let present = run(78_001) + "damaged\n" + &lines(1_301..=2_500) + run(150_001).trim_end();
        let (_dir, layout) = cluster(&rotated, &present);
        for (job, expected) in
            [(9_000, vec![6_001, 78_001, 150_001]), (2_500, vec![150_000]), (1, vec![60]), (7_777, vec![])]
        {
            let wants = |line: &Line<'_>| line.field(6) == job.to_string();
            assert_eq!(ends(&layout, None, wants), expected);
            assert_eq!(ends(&layout, Some(JobId(job)), wants), expected);
        }
    }
}
