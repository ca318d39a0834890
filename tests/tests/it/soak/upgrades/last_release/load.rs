//! A verifying writer and a stream of jobs, which run on one machine at a time.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::{ROOT, WORK, drained};
use brickyard_tests::managed::{LIMIT, Managed};
use brickyard_tests::{kernel, seed, still, wait};

/// Submits one job, and notes its number. The job leaves one line for each time that it runs.
pub fn submit(program: &str) -> String {
    format!(
        "cd {WORK}; echo 'sleep 1; echo ran >>ran.$JOB_ID' | {program} qsub -terse -cwd -j y -o /dev/null >>ids"
    )
}

/// Files of the first size are stored in the namespace, and the others on the bricks.
fn content(number: u64) -> Vec<u8> {
    seed::bytes(number, 0, [2_000, 70_000][number as usize % 2])
}

fn verify(dir: &Path, number: u64) -> Result<()> {
    let found = fs::read(dir.join(format!("file.{number}"))).with_context(|| format!("file {number}"))?;
    ensure!(found == content(number), "file {number} has wrong bytes");
    Ok(())
}

#[derive(Debug, Default)]
struct Shared {
    is_stopping: AtomicBool,
    /// The files that are complete.
    files: AtomicU64,
    longest_step_us: AtomicU64,
}

/// Each step publishes a file, appends its number to a file that stays open, and reads an earlier file.
fn write(dir: &Path, shared: &Shared) -> Result<()> {
    kernel::own_files()?;
    let mut journal = File::options().append(true).create(true).open(dir.join("journal"))?;
    while !shared.is_stopping.load(Relaxed) {
        let (number, begun) = (shared.files.load(Relaxed), Instant::now());
        let mut file = File::create_new(dir.join("new"))?;
        file.write_all(&content(number))?;
        file.sync_all()?;
        fs::rename(dir.join("new"), dir.join(format!("file.{number}")))?;
        journal.write_all(format!("{number}\n").as_bytes())?;
        verify(dir, number / 2)?;
        shared.longest_step_us.fetch_max(still::waited(begun).as_micros() as u64, Relaxed);
        shared.files.fetch_add(1, Relaxed);
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(journal.sync_all()?)
}

/// See the module.
#[derive(Debug, Default)]
pub struct Load {
    /// Where it runs.
    pub machine: String,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Load {
    /// Starts it on a machine, after it has stopped on the previous one.
    pub fn move_to(&mut self, cluster: &Managed, machine: &str) -> Result<()> {
        self.stop(cluster)?;
        let (dir, shared) = (cluster.machine(machine)?.path(WORK), self.shared.clone());
        let stop = cluster.local("stop");
        let stream =
            format!("until [ -e {0} ]; do {1}; sleep 2; done; rm {0}", stop.display(), submit("brickyard"));
        let stream = cluster.script(machine, &stream)?.limit(20 * LIMIT);
        self.threads = vec![
            std::thread::spawn(move || write(&dir, &shared).context("the writer")),
            std::thread::spawn(|| stream.ok().map(drop).context("the stream of jobs")),
        ];
        machine.clone_into(&mut self.machine);
        self.advance()
    }

    fn stop(&mut self, cluster: &Managed) -> Result<()> {
        if !self.threads.is_empty() {
            self.shared.is_stopping.store(true, Relaxed);
            fs::write(cluster.local("stop"), "")?;
            self.threads.drain(..).try_for_each(|thread| thread.join().ok().context("a panic")?)?;
            self.shared.is_stopping.store(false, Relaxed);
        }
        Ok(())
    }

    /// Waits for some more steps of the writer. It fails if a call of the writer or a `qsub` has failed.
    pub fn advance(&mut self) -> Result<()> {
        let goal = self.shared.files.load(Relaxed) + 3;
        wait::until_true("the writer goes on", LIMIT, || {
            if let Some(ended) = self.threads.iter().position(JoinHandle::is_finished) {
                self.threads.remove(ended).join().ok().context("a panic")??;
                anyhow::bail!("the load has ended early");
            }
            Ok(self.shared.files.load(Relaxed) >= goal)
        })
    }

    /// The writer's longest step since the last call.
    pub fn take_longest_step(&self) -> Duration {
        Duration::from_micros(self.shared.longest_step_us.swap(0, Relaxed))
    }

    /// Stops it. Another mount must then have every file, and every job must have succeeded exactly once.
    pub fn finish(mut self, cluster: &Managed) -> Result<()> {
        self.stop(cluster)?;
        cluster.until("server2", &drained(), "no jobs")?;
        let (machine, files) = (cluster.machine("server2")?, self.shared.files.load(Relaxed));
        let dir = machine.path(WORK);
        (0..files).try_for_each(|number| verify(&dir, number))?;
        let numbers: String = (0..files).map(|number| format!("{number}\n")).collect();
        ensure!(fs::read_to_string(dir.join("journal"))? == numbers, "the appended lines differ");
        let accounting = fs::read_to_string(machine.path(&format!("{ROOT}/accounting")))?;
        let records = accounting.lines().filter(|line| !line.starts_with('#'));
        let records: Vec<Vec<&str>> = records.map(|line| line.split(':').collect()).collect();
        // The load's jobs have no name of their own.
        let records = Vec::from_iter(records.into_iter().filter(|fields| fields[4] == "STDIN"));
        let ids = fs::read_to_string(dir.join("ids"))?;
        for id in ids.lines() {
            let runs =
                fs::read_to_string(dir.join(format!("ran.{id}"))).with_context(|| format!("job {id}"))?;
            let ends: Vec<_> =
                records.iter().filter(|fields| fields[5] == id).map(|fields| &fields[11..13]).collect();
            ensure!(runs == "ran\n" && ends == [["0", "0"]], "job {id}: {runs:?}, {ends:?}");
        }
        ensure!(ids.lines().count() >= 5 && ids.lines().count() == records.len(), "{ids}\n{accounting}");
        eprintln!("{files} files and {} jobs are whole", records.len());
        Ok(())
    }
}
