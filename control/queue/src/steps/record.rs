//! The files of a run's steps as `srun` writes them.
//!
//! The table has the next number in four bytes, and then the parts of the live steps in JSON. The lock on its first byte
//! gives a process its turn.
//!
//! 1. A step's resources are free once its `srun` has ended in any way (`a_killed_step_frees_its_parts`).
//! 2. Neither file grows with the number of steps (`the_files_stay_small`).

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::clock::now_ms;
use files::disk::{self, Disk};
use files::layout::{self, Layout, OURS};
use files::user_dir::UserDir;
use files::watch::Watch;
use files::{At, Result};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_UNLCK, F_WRLCK};
use plan::RunKey;
use plan::steps::{self, Capacity, Need, Part};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::log::{self, Known, LIVE_MAX, Line};
use super::{FIRST_STEP_BYTE, StepEnd, StepInfo, StepUsage, TABLE_SUFFIX, byte, open_dir};
use crate::paths::QueuePaths;

const TURN_BYTE: i64 = 0;
/// Steps that wait for the same resources line up for one byte from here on.
const FIRST_LINE_BYTE: i64 = 1 << 61;
const TABLE_MAX: u64 = 64 << 20;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Table {
    #[serde(skip)]
    next: u32,
    /// The size of the log after its last compaction.
    compacted_bytes: u64,
    live: BTreeMap<u32, Vec<Part>>,
}

/// One step's access to the files of its run. Its resources are free when this is dropped.
#[derive(Debug)]
pub struct Record {
    table: File,
    path: PathBuf,
    run: RunKey,
    /// The directory of the log. A local record has none.
    dir: Option<UserDir>,
    /// The job's local file, whose number is kept in step with that of a shared record.
    local: Option<File>,
    kept_bytes: u64,
}

/// See [`Record::watch`].
#[derive(Debug)]
pub struct TableWatch {
    watch: Watch<()>,
    name: String,
}

impl TableWatch {
    /// Returns when the table may have changed, or after `timeout`.
    pub fn wait(&mut self, timeout: Duration) {
        let begun = Instant::now();
        while let Some(left) = timeout.checked_sub(begun.elapsed())
            && !self.watch.wait(left, &[]).touches_name(&(), |name| name == self.name)
        {}
    }
}

/// A step that has got its resources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    /// `SLURM_STEP_ID`.
    pub number: u32,
    /// What it has on each of its hosts.
    pub parts: Vec<Part>,
}

fn open_local(path: &Path) -> Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .at("open", path)
}

fn step_byte(number: u32) -> i64 {
    FIRST_STEP_BYTE + i64::from(number)
}

fn line_byte(need: &Need) -> i64 {
    let mut hasher = DefaultHasher::new();
    need.hash(&mut hasher);
    FIRST_LINE_BYTE + i64::from(hasher.finish() as u32)
}

impl Record {
    /// The record on the mount. `local` is the job's file on this host, if it has one.
    ///
    /// # Errors
    /// The cluster has no directory of steps, another user has taken the name of this one's, or the mount fails.
    pub fn shared(layout: &Layout, run: RunKey, local: Option<&Path>) -> Result<Record> {
        let steps = layout.steps();
        let uid = rustix::process::geteuid().as_raw();
        let dir = match disk::optional(open_dir(&steps, uid))? {
            Some(dir) => dir,
            None => {
                layout::make(&Disk::default(), &steps.join(uid.to_string()), OURS, false)?;
                open_dir(&steps, uid)?
            }
        };
        let name = format!("{run}{TABLE_SUFFIX}");
        Ok(Record {
            table: dir.file_with(&name, OFlags::RDWR | OFlags::CREATE)?,
            path: dir.path().join(name),
            run,
            dir: Some(dir),
            // The job may have removed or filled its `TMPDIR`. The shared number is enough then.
            local: local.and_then(|path| open_local(path).ok()),
            kept_bytes: log::KEPT_BYTES,
        })
    }

    /// A record that only the steps of this host share, and that no listing shows.
    pub fn local(path: &Path, run: RunKey) -> Result<Record> {
        let table = open_local(path)?;
        Ok(Record { table, path: path.to_owned(), run, dir: None, local: None, kept_bytes: 0 })
    }

    /// False if another process has the lock.
    fn try_lock(&self, offset: i64) -> Result<bool> {
        match fcntl(&self.table, FcntlArg::F_OFD_SETLK(&byte(offset, F_WRLCK))) {
            Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
            locked => locked.map(|_| true).at("lock", &self.path),
        }
    }

    fn lock(&self, offset: i64) -> Result<()> {
        loop {
            match fcntl(&self.table, FcntlArg::F_OFD_SETLKW(&byte(offset, F_WRLCK))) {
                Err(Errno::EINTR) => {}
                locked => return locked.map(drop).at("lock", &self.path),
            }
        }
    }

    fn unlock(&self, offset: i64) -> Result<()> {
        fcntl(&self.table, FcntlArg::F_OFD_SETLK(&byte(offset, F_UNLCK))).map(drop).at("unlock", &self.path)
    }

    fn read(&self) -> io::Result<(Table, usize)> {
        let mut bytes = Vec::new();
        (&self.table).rewind()?;
        (&self.table).take(TABLE_MAX).read_to_end(&mut bytes)?;
        let Some((next, rest)) = bytes.split_first_chunk() else { return Ok((Table::default(), 0)) };
        // Only a host that dies in a write leaves a damaged table. Its steps are forgotten, and their numbers are not.
        let table = serde_json::Deserializer::from_slice(rest).into_iter::<Table>().next();
        let table = table.and_then(std::result::Result::ok).unwrap_or_default();
        Ok((Table { next: u32::from_le_bytes(*next), ..table }, bytes.len()))
    }

    fn write(&self, table: &Table, old_size: usize) -> io::Result<()> {
        let bytes = [&table.next.to_le_bytes()[..], &serde_json::to_vec(table)?].concat();
        self.table.write_all_at(&bytes, 0)?;
        // A short rest stays, which saves an operation.
        if old_size > bytes.len() + 4096 { self.table.set_len(bytes.len() as u64) } else { Ok(()) }
    }

    /// Changes the table and adds lines to the log, while no other step does.
    fn in_turn<T>(&self, change: impl FnOnce(&mut Table, &mut Vec<Line>) -> Result<T>) -> Result<T> {
        let work = || {
            let (before, size) = self.read().at("read", &self.path)?;
            let mut table = before.clone();
            let mut lines = Vec::new();
            let changed = change(&mut table, &mut lines)?;
            if let Some(dir) = self.dir.as_ref().filter(|_| !lines.is_empty())
                && log::append(dir, self.run, &lines)? > 2 * table.compacted_bytes.max(self.kept_bytes / 64)
            {
                table.compacted_bytes = log::compact(dir, self.run, self.kept_bytes)?;
            }
            if table != before {
                self.write(&table, size).at("write", &self.path)?;
            }
            Ok(changed)
        };
        self.lock(TURN_BYTE)?;
        let done: Result<T> = work();
        let unlocked = self.unlock(TURN_BYTE);
        done.and_then(|done| unlocked.map(|()| done))
    }

    /// Frees the resources of the steps whose `srun` was killed.
    ///
    /// A mount can delay the test of a held lock by a quarter of a second: each task that `srun` starts closes its copy of
    /// the table, which looks like the release of the lock. So the tests are outside the turn, and no admission waits for them.
    pub fn forget_killed(&self) -> Result<()> {
        let mut killed = Vec::new();
        for number in self.in_turn(|table, _| Ok(Vec::from_iter(table.live.keys().copied())))? {
            // Only a request for the lock makes the namespace end the session of a dead host.
            if self.try_lock(step_byte(number))? {
                self.unlock(step_byte(number))?;
                killed.push(number);
            }
        }
        if killed.is_empty() {
            return Ok(());
        }
        self.in_turn(|table, lines| {
            lines.extend(
                killed.into_iter().filter(|number| table.live.remove(number).is_some()).map(Line::Lost),
            );
            Ok(())
        })
    }

    /// Reports when the table has changed, as at the end of a step.
    pub fn watch(&self) -> TableWatch {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        TableWatch { watch: Watch::of(self.path.parent().unwrap_or(&self.path)), name }
    }

    /// Gives a step its number and its resources. `None` if other steps have too many of them.
    ///
    /// `describe` makes the step's entry in the log. Call it only until it has admitted a step.
    pub fn admit(
        &self,
        need: &Need,
        hosts: &[Capacity],
        describe: impl FnOnce(&Admitted) -> StepInfo,
    ) -> Result<Option<Admitted>> {
        self.in_turn(|table, lines| {
            let held: Vec<Part> = table.live.values().flatten().cloned().collect();
            let Some(parts) = steps::choose(need, hosts, &held).filter(|_| table.live.len() < LIVE_MAX)
            else {
                return Ok(None);
            };
            let admitted = Admitted { number: self.take_number(table)?, parts };
            table.live.insert(admitted.number, admitted.parts.clone());
            let info = describe(&admitted);
            lines.push(Line::Step(Known { at_ms: info.started_ms, info }));
            Ok(Some(admitted))
        })
    }

    /// Takes the next number that no step has had, and locks its byte.
    fn take_number(&self, table: &mut Table) -> Result<u32> {
        let mut local = [0; 4];
        let is_read = self.local.as_ref().is_some_and(|file| file.read_exact_at(&mut local, 0).is_ok());
        let mut number = table.next.max(if is_read { u32::from_le_bytes(local) } else { 0 });
        while !self.try_lock(step_byte(number))? {
            number = number.wrapping_add(1);
        }
        table.next = number.wrapping_add(1);
        let _may_be_full = self.local.as_ref().map(|file| file.write_all_at(&table.next.to_le_bytes(), 0));
        Ok(number)
    }

    /// Becomes the first of the steps that wait for the same resources, so that only one of them watches the table. Without `waits` it
    /// returns false if another is first.
    pub fn lead_line(&self, need: &Need, waits: bool) -> Result<bool> {
        if waits { self.lock(line_byte(need)).map(|()| true) } else { self.try_lock(line_byte(need)) }
    }

    /// Lets the next of those steps try.
    pub fn leave_line(&self, need: &Need) -> Result<()> {
        self.unlock(line_byte(need))
    }

    /// Notes what a step has used. Its `end` also frees its resources.
    pub fn report(&self, number: u32, usage: StepUsage, end: Option<StepEnd>) -> Result<()> {
        self.in_turn(|table, lines| {
            table.live.retain(|live, _| *live != number || end.is_none());
            lines.push(Line::Report { number, at_ms: now_ms(), usage, end });
            Ok(())
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::slurm::State;
    use plan::{JobId, TaskId};

    use super::super::{Steps, remove_old};
    use super::*;

    const RUN: RunKey = RunKey { job: JobId(7), task: TaskId(1), run: 1 };
    const DONE: StepEnd = StepEnd { at_ms: 1, state: State::Completed, code: 0, signal: 0 };

    struct Cluster {
        dir: tempfile::TempDir,
        layout: Layout,
    }

    impl Cluster {
        fn new() -> Cluster {
            let dir = tempfile::tempdir().unwrap();
            let layout = Layout::new(dir.path());
            std::fs::create_dir(layout.steps()).unwrap();
            Cluster { dir, layout }
        }

        fn record(&self) -> Record {
            Record::shared(&self.layout, RUN, Some(&self.dir.path().join("local"))).unwrap()
        }

        fn file(&self, name: &str) -> PathBuf {
            self.layout.steps().join(rustix::process::geteuid().as_raw().to_string()).join(name)
        }

        fn steps(&self) -> Vec<StepInfo> {
            Steps::new(&self.layout).of(rustix::process::geteuid().as_raw(), RUN.job, RUN.task).unwrap()
        }

        fn states(&self) -> Vec<Option<State>> {
            self.steps().iter().map(|step| step.end.map(|end| end.state)).collect()
        }
    }

    /// Asks for one of the job's two CPUs, and returns the step's number and that CPU.
    fn admit(record: &Record) -> Option<(u32, u64)> {
        let describe = |admitted: &Admitted| StepInfo {
            run: RUN,
            number: admitted.number,
            name: "two\nlines".into(),
            hosts: vec!["n1".into()],
            tasks: 1,
            cpus: 1,
            gpus: 0,
            memory_bytes: 0,
            time_limit_s: None,
            started_ms: 0,
            usage: StepUsage::default(),
            end: None,
        };
        let hosts = [Capacity { cpus: 2, ..Capacity::default() }];
        record.forget_killed().unwrap();
        let admitted = record.admit(&Need::new(1, 1, 1), &hosts, describe).unwrap()?;
        Some((admitted.number, admitted.parts[0].cpus.first().unwrap()))
    }

    #[test]
    fn a_killed_step_frees_its_parts() {
        let cluster = Cluster::new();
        let [first, second, third] = [(); 3].map(|()| cluster.record());
        assert_eq!([&first, &second, &third].map(admit), [Some((0, 0)), Some((1, 1)), None]);
        second.report(1, StepUsage { user_ms: 5, ..StepUsage::default() }, None).unwrap();
        second.unlock(step_byte(1)).unwrap();
        assert_eq!(cluster.states(), [None, Some(State::Cancelled)]);
        assert_eq!(admit(&third), Some((2, 1)));
        first.report(0, StepUsage::default(), Some(DONE)).unwrap();
        assert_eq!(cluster.states(), [Some(State::Completed), Some(State::Cancelled), None]);
        assert_eq!(cluster.steps()[1].usage.user_ms, 5);
    }

    #[test]
    fn the_local_and_the_shared_record_give_different_numbers() {
        let cluster = Cluster::new();
        let local = || Record::local(&cluster.dir.path().join("local"), RUN).unwrap();
        let numbers =
            [local(), cluster.record(), local(), cluster.record()].map(|record| admit(&record).unwrap().0);
        assert_eq!(numbers, [0, 1, 2, 3]);
    }

    #[test]
    fn the_files_stay_small() {
        let cluster = Cluster::new();
        let long = cluster.record();
        admit(&long).unwrap();
        for number in 1..=300 {
            let record = Record { kept_bytes: 8_000, ..cluster.record() };
            assert_eq!(admit(&record), Some((number, 1)));
            record.report(number, StepUsage::default(), Some(DONE)).unwrap();
        }
        let size = |name| cluster.file(name).metadata().unwrap().len();
        assert!(size("7.1.1") < 18_000 && size("7.1.1.table") < 500);
        let numbers = Vec::from_iter(cluster.steps().iter().map(|step| step.number));
        assert_eq!((numbers.first(), numbers.last()), (Some(&0), Some(&300)));
    }

    #[test]
    fn a_hostile_log_is_harmless() {
        let cluster = Cluster::new();
        let record = cluster.record();
        std::fs::write(cluster.file("7.1.1"), b"\xff\n{\"step\":{\"info\":").unwrap();
        std::fs::set_permissions(cluster.file("7.1.1"), std::os::unix::fs::PermissionsExt::from_mode(0o644))
            .unwrap();
        admit(&record).unwrap();
        std::os::unix::fs::symlink("7.1.1", cluster.file("7.1.2")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, cluster.file("7.1.3"), rustix::fs::Mode::RWXU).unwrap();
        assert_eq!(cluster.states(), [None]);
    }

    #[test]
    fn the_files_of_old_jobs_are_removed() {
        let cluster = Cluster::new();
        admit(&cluster.record()).unwrap();
        std::fs::write(cluster.layout.steps().join("4294967"), "").unwrap();
        let left_after = |days: i64, is_live: bool| {
            remove_old(&cluster.layout, |_| is_live, now_ms() + days * 86_400_000).unwrap();
            disk::names(&cluster.file("")).unwrap().join(" ")
        };
        assert_eq!([left_after(31, true), left_after(0, false)], ["7.1.1 7.1.1.table"; 2]);
        assert_eq!([left_after(1, false), left_after(31, false)], ["7.1.1", ""]);
        assert_eq!(disk::names(&cluster.layout.steps()).unwrap().len(), 1);
    }
}
