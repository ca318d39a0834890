//! What users and groups have used lately, from the accounting file and its rotated files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use files::layout::Layout;
use files::{At, Result, disk};
use queue::ledger;
use queue::paths::QueuePaths;

/// How far the totals reach back.
pub const DAYS: u64 = 30;
const DAY_S: u64 = 86_400;
/// The bytes that one call reads.
const READ_MAX: u64 = 256 << 20;
/// The endings of compressed files, and the programs that read them.
const DECOMPRESSORS: [(&str, &str); 4] = [("gz", "gzip"), ("xz", "xz"), ("zst", "zstd"), ("bz2", "bzip2")];

/// The sum over some finished runs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Used {
    /// The runs.
    pub runs: u64,
    /// Their processor time, in seconds.
    pub cpu_s: f64,
    /// Their run time multiplied by their slots, in seconds.
    pub slot_s: f64,
}

impl std::ops::AddAssign for Used {
    fn add_assign(&mut self, more: Used) {
        *self = Used {
            runs: self.runs + more.runs,
            cpu_s: self.cpu_s + more.cpu_s,
            slot_s: self.slot_s + more.slot_s,
        };
    }
}

/// By user and group.
pub type Usage = BTreeMap<(String, String), Used>;

/// Follows the accounting file, and reads each line once.
#[derive(Debug, Default)]
pub struct Follower {
    /// The file's inode, and how much of it is read.
    position: (u64, u64),
    has_read_rotated: bool,
    days: BTreeMap<u64, Usage>,
}

/// The day, the user and group, and the usage of a line. See `plan::accounting` for the fields.
fn parse(line: &str) -> Option<(u64, (String, String), Used)> {
    let fields: Vec<&str> = line.split(':').collect();
    let number = |at: usize| fields.get(at)?.parse::<f64>().ok();
    let used = Used { runs: 1, cpu_s: number(36)?, slot_s: number(13)? * number(34)? };
    Some((number(10)? as u64 / DAY_S, (fields[3].to_owned(), fields[2].to_owned()), used))
}

impl Follower {
    /// The runs that ended in the last [`DAYS`] days. Those of a file that was rotated away stay counted.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn read(&mut self, root: &Path, now_s: u64) -> Result<Usage> {
        let layout = Layout::new(root);
        let path = layout.accounting();
        let first_day = (now_s / DAY_S + 1).saturating_sub(DAYS);
        if !self.has_read_rotated {
            *self = Follower::of_rotated(&layout, first_day)?;
        }
        if let Some(file) = disk::optional(File::open(&path).at("open", &path))? {
            self.read_lines(file, first_day).at("read", &path)?;
        }
        self.days.retain(|day, _| *day >= first_day);
        let mut total = Usage::new();
        self.days.values().flatten().for_each(|(who, used)| *total.entry(who.clone()).or_default() += *used);
        Ok(total)
    }

    /// Begins with the files that were rotated before this process started.
    fn of_rotated(layout: &Layout, first_day: u64) -> Result<Follower> {
        let mut follower = Follower { has_read_rotated: true, ..Follower::default() };
        for (path, meta) in ledger::rotated(layout)? {
            if meta.mtime() >= (first_day * DAY_S) as i64 {
                follower.read_rotated(&path, first_day).at("read", &path)?;
            }
        }
        Ok(Follower { position: (0, 0), ..follower })
    }

    fn read_rotated(&mut self, path: &Path, first_day: u64) -> std::io::Result<()> {
        let file = File::open(path)?;
        let known =
            DECOMPRESSORS.iter().find(|(ending, _)| path.extension().is_some_and(|own| own == *ending));
        let Some((_, program)) = known else { return self.add(file, first_day) };
        let failure = |why: String| std::io::Error::other(format!("{program} -dc: {why}"));
        let started = Command::new(program).arg("-dc").stdin(file).stdout(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| failure(error.to_string()))?;
        let added = child.stdout.take().map(|text| self.add(text, first_day)).transpose();
        let status = child.wait()?;
        if status.success() { added.map(drop) } else { Err(failure(status.to_string())) }
    }

    fn read_lines(&mut self, mut file: File, first_day: u64) -> std::io::Result<()> {
        let meta = file.metadata()?;
        if meta.ino() != self.position.0 || meta.len() < self.position.1 {
            self.position = (meta.ino(), 0);
        }
        file.seek(SeekFrom::Start(self.position.1))?;
        self.add(file.take(READ_MAX), first_day)
    }

    /// Counts the complete lines of a text, and advances the position past them.
    fn add(&mut self, text: impl Read, first_day: u64) -> std::io::Result<()> {
        let mut lines = BufReader::with_capacity(1 << 20, text);
        let mut line = Vec::new();
        while lines.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            self.position.1 += line.len() as u64;
            if let Some((day, who, used)) =
                parse(&String::from_utf8_lossy(&line)).filter(|(day, ..)| *day >= first_day)
            {
                *self.days.entry(day).or_default().entry(who).or_default() += used;
            }
            line.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn line(day: u64) -> String {
        let mut fields = vec!["0".to_owned(); 45];
        for (at, text) in
            [(2, "staff"), (3, "ann"), (10, &(day * DAY_S).to_string()), (13, "10"), (34, "4"), (36, "7.5")]
        {
            fields[at] = text.to_owned();
        }
        fields.join(":") + "\n"
    }

    #[test]
    fn a_new_follower_counts_the_rotated_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| std::fs::write(dir.path().join(name), text).unwrap();
        write("accounting.2", line(60) + &line(80));
        assert!(Command::new("gzip").arg(dir.path().join("accounting.2")).status().unwrap().success());
        write("accounting.1", line(90));
        write("accounting", line(100));
        let mut follower = Follower::default();
        let mut runs = || {
            let usage = follower.read(dir.path(), 100 * DAY_S).ok();
            usage.map(|usage| usage.values().map(|used| used.runs).sum::<u64>())
        };
        write("accounting.3.gz", "damaged".into());
        assert_eq!(runs(), None);
        std::fs::remove_file(dir.path().join("accounting.3.gz")).unwrap();
        assert_eq!([runs(), runs()], [Some(3); 2]);
    }

    #[test]
    fn each_recent_line_counts_once() {
        let (dir, mut follower) = (tempfile::tempdir().unwrap(), Follower::default());
        let mut runs_after = |text: &str, day: u64| {
            std::fs::write(dir.path().join("accounting"), text).unwrap();
            follower
                .read(dir.path(), day * DAY_S)
                .unwrap()
                .remove(&("ann".into(), "staff".into()))
                .unwrap_or_default()
        };
        let text = format!("# comment\n{}{}{}", line(60), line(90), line(100));
        assert_eq!(runs_after(&text[..text.len() - 9], 100), Used { runs: 1, cpu_s: 7.5, slot_s: 40.0 });
        assert_eq!(runs_after(&text, 100).runs, 2);
        assert_eq!(runs_after(&line(101), 101).runs, 3, "the file was rotated");
        assert_eq!(runs_after(&line(101), 125).runs, 2);
    }
}
