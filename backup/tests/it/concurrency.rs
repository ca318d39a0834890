//! Sources that change during a backup.

use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_backup::{BackupReport, Journal, Monitor, backup, restore, versions};

use crate::fixture::{DAY, Fixture, LiveJournal, hook, lock};
use crate::random::perform;
use crate::snapshot;

/// How a run learns of changes.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Mode {
    Journal,
    Scan,
    NoJournal,
    /// The journal drops the events of the run.
    ShortJournal,
}

fn run(fixture: &Mutex<Fixture>, mode: Mode, monitor: &mut dyn Monitor) -> Result<BackupReport> {
    let options = {
        let options = &mut lock(fixture).options;
        options.now = jiff::Timestamp::from_second(options.now.as_second() + DAY)?;
        options.full = mode == Mode::Scan;
        options.clone()
    };
    let journal = LiveJournal(fixture);
    backup(&options, (mode != Mode::NoJournal).then_some(&journal as &dyn Journal), monitor)
}

/// A backup of three directories, each of which has changed since.
fn three_directories() -> Result<Mutex<Fixture>> {
    let mut fixture = Fixture::new()?;
    for name in ["a", "m", "z"] {
        fixture.journal.mkdir(&fixture.path(name))?;
        fixture.journal.mkdir(&fixture.path(name).join("sub"))?;
        fixture.journal.write(&fixture.path(name).join("sub/old"), &format!("old {name}"))?;
    }
    fixture.backup()?;
    for name in ["a", "m", "z"] {
        fixture.journal.write(&fixture.path(name).join("sub/new"), &format!("new {name}"))?;
    }
    Ok(Mutex::new(fixture))
}

type Move = fn(&mut Fixture) -> Result<()>;

const MOVES: [Move; 6] = [
    |fixture| fixture.journal.rename(&fixture.path("z"), &fixture.path("renamed")),
    |fixture| fixture.journal.rename(&fixture.path("z/sub"), &fixture.path("a/moved")),
    |fixture| fixture.journal.rename(&fixture.path("z/sub/old"), &fixture.path("a/file")),
    |fixture| fixture.journal.exchange(&fixture.path("a"), &fixture.path("z")),
    |fixture| {
        fixture.journal.link(&fixture.path("z/sub/old"), &fixture.path("a/link"))?;
        fixture.journal.remove(&fixture.path("z/sub/old"))
    },
    |fixture| {
        fixture.journal.mkdir(&fixture.path("b"))?;
        fixture.journal.rename(&fixture.path("z/sub"), &fixture.path("b/sub"))?;
        fixture.journal.remove(&fixture.path("z"))?;
        fixture.journal.rename(&fixture.path("b"), &fixture.path("a/b"))
    },
];

#[test]
fn a_directory_that_moves_during_a_run_is_in_its_version() -> Result<()> {
    for mode in [Mode::Journal, Mode::Scan, Mode::NoJournal, Mode::ShortJournal] {
        for (number, perform) in MOVES.iter().enumerate() {
            for checkpoint in [1, 3, 5, 8, 9, 11, 13] {
                move_at(checkpoint, *perform, mode)
                    .with_context(|| format!("{mode:?}, move {number}, checkpoint {checkpoint}"))?;
            }
        }
    }
    Ok(())
}

fn move_at(checkpoint: u32, perform: Move, mode: Mode) -> Result<()> {
    let fixture = three_directories()?;
    let expected = snapshot::contents(&snapshot::take(&lock(&fixture).options.source)?);
    let mut passed = 0;
    let mut monitor = hook(|| {
        passed += 1;
        if passed == checkpoint {
            let mut fixture = lock(&fixture);
            perform(&mut fixture)?;
            if mode == Mode::ShortJournal {
                fixture.journal.dropped = fixture.journal.events.len() as u64;
            }
        }
        Ok(())
    });
    let report = run(&fixture, mode, &mut monitor)?;
    ensure!(monitor.failures.is_empty(), "{:?}", monitor.failures);

    let mut fixture = lock(&fixture);
    let found = snapshot::contents(&fixture.restored(None)?);
    ensure!(found == expected, "the version has {found:?}");
    let listed = versions(&fixture.options.destination)?;
    ensure!(listed == [fixture.history[0].0, report.version], "one run has added {listed:?}");
    fixture.backup()?;
    fixture.verify_except(Some(report.version))?;
    fixture.options.keep = Some(Duration::ZERO);
    ensure!(fixture.backup()?.expired == 3, "the count includes a partial version");
    Ok(())
}

#[test]
fn a_directory_that_keeps_moving_is_reported() -> Result<()> {
    for mode in [Mode::Journal, Mode::NoJournal] {
        let fixture = three_directories()?;
        let (mut name, mut moves) = ("z".to_owned(), 0);
        let mut monitor = hook(|| {
            let (mut fixture, from) = (lock(&fixture), name.clone());
            moves += 1;
            name = format!("z{moves}");
            let (from, to) = (fixture.path(from), fixture.path(&name));
            fixture.journal.rename(&from, &to)
        });
        assert_eq!(run(&fixture, mode, &mut monitor)?.failed, 1, "{mode:?}");
        let failures = monitor.failures;
        assert!(failures[0].starts_with(&format!("{name}: it kept moving")), "{failures:?}");
        let mut fixture = lock(&fixture);
        fixture.backup()?;
        snapshot::ensure_equal(&snapshot::take(&fixture.options.source)?, &fixture.restored(None)?)?;
    }
    Ok(())
}

/// A busy tree is no reason for further passes, or for a failure.
#[test]
fn files_that_are_saved_by_rename_cause_no_further_pass() -> Result<()> {
    let fixture = three_directories()?;
    let mut monitor = hook(|| {
        let mut fixture = lock(&fixture);
        let (temporary, saved) = (fixture.path("m/sub/temporary"), fixture.path("m/sub/new"));
        fixture.journal.write(&temporary, "saved")?;
        fixture.journal.rename(&temporary, &saved)
    });
    let report = run(&fixture, Mode::Journal, &mut monitor)?;
    assert_eq!((report.failed, report.examined, report.version.time().as_second()), (0, 9, 2 * DAY));
    Ok(())
}

#[test]
fn a_link_that_is_made_during_a_run_joins_the_others() -> Result<()> {
    let kinds: [Move; 3] = [
        |fixture| fixture.journal.fifo(&fixture.path("a/first")),
        |fixture| fixture.journal.symlink(Path::new("target"), &fixture.path("a/first")),
        |fixture| fixture.journal.write(&fixture.path("a/first"), "content"),
    ];
    for mode in [Mode::Journal, Mode::Scan, Mode::NoJournal] {
        for (number, create) in kinds.iter().enumerate() {
            link_during_run(*create, mode).with_context(|| format!("{mode:?}, kind {number}"))?;
        }
    }
    Ok(())
}

/// The run copies `a/first` while it has one link, and then finds the second.
fn link_during_run(create: Move, mode: Mode) -> Result<()> {
    let mut fixture = Fixture::new()?;
    fixture.backup()?;
    for name in ["a", "z"] {
        fixture.journal.mkdir(&fixture.path(name))?;
    }
    create(&mut fixture)?;
    let fixture = Mutex::new(fixture);
    let mut passed = 0;
    let mut monitor = hook(|| {
        passed += 1;
        // The first three checkpoints precede `a`, `a/first` and `z`.
        if passed == 3 {
            let mut fixture = lock(&fixture);
            let (first, second) = (fixture.path("a/first"), fixture.path("z/second"));
            fixture.journal.link(&first, &second)?;
        }
        Ok(())
    });
    let report = run(&fixture, mode, &mut monitor)?;
    ensure!(monitor.failures.is_empty(), "{:?}", monitor.failures);

    let mut fixture = lock(&fixture);
    fixture.options.full = false;
    fixture.backup()?;
    fixture.verify_except(Some(report.version))
}

fn setting(name: &str, default: u64) -> Result<u64> {
    std::env::var(name)
        .map_or(Ok(default), |text| text.parse().with_context(|| format!("{name} is not a number")))
}

/// `BRICKYARD_SEED` repeats the operations, though not their timing. `BRICKYARD_BACKUP_ROUNDS` sets the length.
#[test]
fn one_quiet_run_makes_up_for_concurrent_changes() -> Result<()> {
    let first = setting("BRICKYARD_SEED", SystemTime::UNIX_EPOCH.elapsed()?.subsec_nanos().into())?;
    for seed in (first..).take(3 * setting("BRICKYARD_BACKUP_ROUNDS", 2)? as usize) {
        change_during_backups(seed).with_context(|| format!("BRICKYARD_SEED={seed}"))?;
    }
    Ok(())
}

fn change_during_backups(seed: u64) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(seed);
    let fixture = Mutex::new(Fixture::new()?);
    for _ in 0..100 {
        perform(&mut lock(&fixture), random.u32(..).to_le_bytes())?;
    }
    for round in 0..3 {
        let (is_done, mut operations) = (AtomicBool::new(false), random.fork());
        std::thread::scope(|scope| {
            let backups = scope.spawn(|| {
                let mut backups = Ok(());
                while backups.is_ok() && !is_done.load(Ordering::SeqCst) {
                    let mode = [Mode::NoJournal, Mode::Scan].get(random.usize(..10)).copied();
                    backups = run_beside_changes(&fixture, mode.unwrap_or(Mode::Journal));
                }
                backups
            });
            let changes = (0..150).try_for_each(|_| {
                // The pause lets the backup read the journal.
                std::thread::sleep(Duration::from_micros(operations.u64(..300)));
                perform(&mut lock(&fixture), operations.u32(..).to_le_bytes())
            });
            is_done.store(true, Ordering::SeqCst);
            changes.and(backups.join().map_err(|_| anyhow!("a backup has panicked"))?)
        })?;
        let mut fixture = lock(&fixture);
        fixture.options.full = false;
        fixture.backup()?;
        let options = fixture.restore_options(&format!("round{round}"));
        ensure!(restore(&options, &mut hook(|| Ok(())))?.failed == 0);
        ensure_rsync_finds_no_difference(&fixture.options.source, &options.target)?;
    }
    let fixture = lock(&fixture);
    fixture.history.iter().try_for_each(|(version, expected)| {
        snapshot::ensure_equal(expected, &fixture.restored(Some(*version))?).context(*version)
    })
}

fn run_beside_changes(fixture: &Mutex<Fixture>, mode: Mode) -> Result<()> {
    // The pause lets changes fall between any two steps.
    let mut monitor = hook(|| {
        std::thread::sleep(Duration::from_micros(50));
        Ok(())
    });
    run(fixture, mode, &mut monitor)?;
    ensure!(monitor.failures.iter().all(|failure| failure.contains("kept moving")), "{:?}", monitor.failures);
    Ok(())
}

/// It compares in both directions, because `rsync` does not see a surplus hard link in the destination.
fn ensure_rsync_finds_no_difference(one: &Path, other: &Path) -> Result<()> {
    for (from, to) in [(one, other), (other, one)] {
        let mut rsync = Command::new("rsync");
        rsync.args(["-naHAXci", "--delete", "--modify-window=-1"]).arg(from.join("")).arg(to);
        let output = rsync.output().context("cannot run rsync")?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success() && text.is_empty(), "rsync from {from:?} says:\n{text}");
    }
    Ok(())
}
