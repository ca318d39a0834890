//! Each job is run and accounted once, with its I/O.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::wait;

use crate::quick::scheduler::jobs::{JOB_LIMIT, Lab, field};

/// The mount's counts reach `qacct`, `sacct` and `seff`, each for its own job.
#[test]
fn the_io_of_each_job_is_accounted_and_judged() -> Result<()> {
    let lab = Lab::start(2)?;
    let show = |line: String| -> Result<String> { Ok(lab.q("brickyard").args(line.split(' ')).ok()?.text()) };
    let flusher = lab.submit(&[], "dd if=/dev/zero of=log bs=100 count=500 oflag=dsync status=none")?;
    // The reader is an orphan in a session of its own.
    let healthy = lab.submit(
        &[],
        "dd if=/dev/zero of=data bs=1M count=8 oflag=direct status=none
         setsid -f sh -c 'sleep 0.1; dd if=data bs=1M count=3 iflag=direct status=none' | cat >/dev/null",
    )?;
    lab.wait_for(&healthy, 1)?;
    let reader = lab.submit(&[], "dd if=data of=/dev/null bs=512 count=1000 iflag=direct status=none")?;
    lab.wait_for(&reader, 1)?;
    let record = lab.wait_for(&flusher, 1)?.remove(0);
    ensure!(field(&record, "iow") != "0.000s" && field(&record, "category") == "NONE", "{record:?}");

    let disk = show(format!("sacct -nP -j {healthy}.batch -o MaxDiskRead,AveDiskWrite,TRESUsageOutTot"))?;
    ensure!(disk == "3.00M|8.00M|fs/disk=8388608", "{disk}");
    for (job, figure, advice) in [
        (healthy, "Filesystem Written: 8.00 MB", None),
        (reader, "Filesystem Read: 500.00 KB in 1000 requests", Some("tiny reads: 1000 of its 1000 reads")),
        (flusher, "Filesystem Written: 48.83 KB", Some("spent its time on flushes")),
    ] {
        let shown = show(format!("seff {job}"))?;
        ensure!(shown.contains(figure) && advice.is_none_or(|advice| shown.contains(advice)), "{shown}");
        ensure!(shown.matches("Advice: ").count() == usize::from(advice.is_some()), "{shown}");
    }
    lab.finish()
}

/// kill -9 with jobs running and waiting: after the restart every accepted job comes to one accounted
/// end, none runs twice.
#[test]
fn no_accepted_job_is_lost_or_run_twice() -> Result<()> {
    const JOBS: usize = 12;
    let mut lab = Lab::start(2)?;
    lab.cluster.allow_log("lost");
    // Starts are noted on the local disk, which lives on.
    let notes = lab.cluster.workshop().dir("notes")?;
    std::fs::set_permissions(&notes, PermissionsExt::from_mode(0o1777))?;
    let mut ids = Vec::new();
    for number in 0..JOBS {
        let script = format!(
            "echo start >>{0}/{number}; sleep 0.{1}; echo end >>{0}/{number}\n",
            notes.display(),
            number % 10
        );
        ids.push((number, lab.submit(&["-N", &format!("j{number}")], &script)?));
        if number == 7 {
            // In the middle: some are done, some run, some wait.
            wait::until_true("two jobs have begun", JOB_LIMIT, || Ok(count_files(&notes)? >= 2))?;
            lab.cluster.kill9()?;
            lab.cluster.up()?;
        }
    }
    wait::until_true("two more jobs have begun", JOB_LIMIT, || Ok(count_files(&notes)? >= 9))?;
    lab.cluster.kill9()?;
    lab.cluster.up()?;
    let (mut ended, mut lost) = (0, 0);
    for (number, id) in &ids {
        let records = lab.wait_for(id, 1)?;
        let text = std::fs::read_to_string(notes.join(number.to_string())).unwrap_or_default();
        let starts = text.matches("start").count();
        ensure!(starts <= 1, "job {id} was run {starts} times");
        if field(&records[0], "failed").starts_with('0') {
            ended += 1;
            ensure!(text == "start\nend\n", "job {id} is accounted as run: {text:?}, {:?}", records[0]);
        } else {
            lost += 1;
        }
    }
    eprintln!("{JOBS} jobs over two crashes: {ended} ran, {lost} are accounted as lost");
    // Two slots, two crashes: no more than four can have been running.
    ensure!(lost <= 4, "{lost} jobs were lost");
    // A job that has outlived its mount stays in the error state.
    wait::until_true("no other job is listed", JOB_LIMIT, || {
        Ok(lab.q("qstat").ok()?.text().lines().skip(2).all(|line| line.contains(" Eqw ")))
    })?;
    for (_, id) in &ids {
        ensure!(lab.accounts(id)?.len() == 1, "job {id} is accounted again");
    }
    lab.finish()
}

fn count_files(dir: &Path) -> Result<usize> {
    Ok(std::fs::read_dir(dir)?.count())
}
