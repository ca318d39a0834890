//! Backups that stop at each of their steps, and sources that change at each step.

use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_backup::{backup, versions};

use crate::fixture::{DAY, Fixture, hook};
use crate::snapshot;

fn fill(fixture: &mut Fixture) -> Result<()> {
    let (top, journal) = (&fixture.options.source, &mut fixture.journal);
    for name in ["one", "two", "three"] {
        journal.mkdir(&top.join(name))?;
        journal.write(&top.join(name).join("file"), name)?;
    }
    journal.write(&top.join("plain"), "old")?;
    journal.link(&top.join("one/file"), &top.join("link"))
}

fn change(fixture: &mut Fixture) -> Result<()> {
    let (top, journal) = (&fixture.options.source, &mut fixture.journal);
    journal.write(&top.join("link"), "new")?;
    journal.exchange(&top.join("two"), &top.join("plain"))?;
    journal.rename(&top.join("three"), &top.join("one/three"))?;
    journal.chmod(&top.join("one"), 0o750)
}

fn change_again(fixture: &mut Fixture) -> Result<()> {
    let (top, journal) = (&fixture.options.source, &mut fixture.journal);
    journal.remove(&top.join("one"))?;
    journal.exchange(&top.join("two"), &top.join("plain"))?;
    journal.write(&top.join("one"), "now a file")
}

/// Stops a backup at a checkpoint. Returns false if the run has fewer checkpoints.
fn interrupt(fixture: &mut Fixture, checkpoint: u32) -> Result<bool> {
    let mut passed = 0;
    let result = fixture.run(&mut hook(|| {
        passed += 1;
        ensure!(passed <= checkpoint, "interrupted");
        Ok(())
    }));
    // The run may have committed, in which case its version must appear with this content.
    let version = fixture.options.now.to_string().try_into()?;
    fixture.history.push((version, snapshot::take(&fixture.options.source)?));
    match result {
        Err(error) if passed <= checkpoint => Err(error),
        result => Ok(result.is_err()),
    }
}

/// Interrupts the backup after `prepare` at each checkpoint, calls `between`, and runs the backup again.
fn at_every_step(
    prepare: fn(&mut Fixture) -> Result<()>,
    between: fn(&mut Fixture, u32) -> Result<()>,
) -> Result<()> {
    for checkpoint in 0.. {
        let mut fixture = Fixture::new()?;
        prepare(&mut fixture)?;
        if !interrupt(&mut fixture, checkpoint)? {
            assert!(checkpoint > 10);
            break;
        }
        between(&mut fixture, checkpoint)?;
        let newest = fixture.backup()?.version;
        assert_eq!(versions(&fixture.options.destination)?.last(), Some(&newest));
        fixture.verify()?;
    }
    Ok(())
}

fn second_backup(fixture: &mut Fixture) -> Result<()> {
    fill(fixture)?;
    fixture.backup()?;
    change(fixture)
}

fn scan_with_expiry(fixture: &mut Fixture) -> Result<()> {
    fixture.backup()?;
    second_backup(fixture)?;
    fixture.options.full = true;
    fixture.options.keep = Some(Duration::from_secs(DAY as u64));
    Ok(())
}

#[test]
fn a_second_run_succeeds() -> Result<()> {
    [fill, second_backup, scan_with_expiry]
        .into_iter()
        .try_for_each(|prepare| at_every_step(prepare, |_, _| Ok(())))
}

#[test]
fn a_second_run_succeeds_after_more_changes() -> Result<()> {
    [fill, second_backup, scan_with_expiry]
        .into_iter()
        .try_for_each(|prepare| at_every_step(prepare, |fixture, _| change_again(fixture)))
}

#[test]
fn a_third_run_succeeds_after_two_interruptions() -> Result<()> {
    at_every_step(second_backup, |fixture, checkpoint| interrupt(fixture, checkpoint / 2).map(drop))
}

#[test]
fn every_version_can_be_restored_after_an_interruption() -> Result<()> {
    at_every_step(second_backup, |fixture, _| fixture.verify())
}

#[test]
fn the_next_run_catches_changes_made_during_a_run() -> Result<()> {
    for checkpoint in 1..20 {
        let mut fixture = Fixture::new()?;
        second_backup(&mut fixture)?;
        let (options, journal) = (fixture.options.clone(), fixture.journal.copy());
        let mut passed = 0;
        let mut monitor = hook(|| {
            passed += 1;
            if passed == checkpoint { change_again(&mut fixture) } else { Ok(()) }
        });
        let mixed = backup(&options, Some(&journal), &mut monitor)?;
        assert_eq!(monitor.failures, [""; 0]);
        assert_eq!(fixture.backup()?.scan, None);
        fixture.verify_except(Some(mixed.version))?;
    }
    Ok(())
}
