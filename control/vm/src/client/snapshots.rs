//! `vm snapshot` and `vm rollback`. The client clones the disks of a VM that does not run, and the runner those of one
//! that does.

use std::fs::File;
use std::time::Duration;

use files::user_dir::UserDir;
use files::{Result, disk, refuse};

use super::Client;
use super::owner::Owner;
use super::set::try_spec;
use crate::disks;
use crate::image::Progress;
use crate::messages::Action;
use crate::snapshot::{self, Draft, GuestState, Rollback, Snapshot};
use crate::state::Goal;
use crate::stream_kind::Kind;

/// The time that a VM that is starting has to run.
const START_WITHIN: Duration = Duration::from_secs(30);

impl Client {
    /// Calls `work` with a VM's directory, and with the rights of its owner.
    pub(crate) fn as_owner<T>(&self, vm: &str, work: impl FnOnce(&UserDir) -> Result<T>) -> Result<T> {
        let dir = self.directory(vm)?;
        Owner::of(&dir)?.act(|| work(&dir))
    }

    /// The number of a VM's last run, or `None` while it has one.
    pub(crate) fn last_run(&self, vm: &str) -> Result<Option<u64>> {
        Ok(self.machines()?.vms.get(vm).map_or(Some(0), |vm| vm.run.is_none().then_some(vm.last_run)))
    }

    /// Takes a snapshot of a VM's disks. A guest that runs is paused meanwhile. The default name is the time in UTC.
    ///
    /// # Errors
    /// The VM is another user's, is stopping or migrating, the name is taken, or `progress` interrupts.
    pub fn snapshot(&self, vm: &str, name: Option<&str>, progress: &mut Progress<'_>) -> Result<Snapshot> {
        let now = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S").to_string();
        let name = name.unwrap_or(&now);
        match self.last_run(vm)? {
            Some(before) => self.as_owner(vm, |dir| {
                let mut draft = Draft::new(dir, name)?;
                draft.fill(progress)?;
                match self.last_run(vm)? == Some(before) {
                    true => draft.publish(GuestState::Stopped),
                    false => refuse(format!("the VM {vm} was started during the snapshot")),
                }
            })?,
            None => self.snapshot_running(vm, name, progress)?,
        }
        self.as_owner(vm, |dir| snapshot::describe(dir, name))
    }

    fn snapshot_running(&self, vm: &str, name: &str, progress: &mut Progress<'_>) -> Result<()> {
        let (mut session, _) = self.open_session(vm, Kind::Snapshot, vec![name.to_owned()], START_WITHIN)?;
        let (mut errors, mut shown) = (Vec::new(), (0, 0));
        while let Some(output) = session.next_output(&mut errors)? {
            let text = String::from_utf8_lossy(&output);
            let numbers =
                text.split_once(' ').and_then(|(done, total)| done.parse().ok().zip(total.parse().ok()));
            shown = numbers.unwrap_or(shown);
            if !progress(shown.0, shown.1) {
                return refuse("interrupted".into());
            }
        }
        Ok(())
    }

    /// A VM's snapshots, oldest first.
    ///
    /// # Errors
    /// The VM is another user's.
    pub fn snapshots(&self, vm: &str) -> Result<Vec<Snapshot>> {
        self.as_owner(vm, snapshot::list)
    }

    /// Deletes a snapshot. The VM and its other snapshots do not depend on it.
    ///
    /// # Errors
    /// The VM is another user's, or has no such snapshot.
    pub fn delete_snapshot(&self, vm: &str, name: &str) -> Result<()> {
        self.as_owner(vm, |dir| snapshot::delete(dir, name))
    }

    /// The disks of a running VM at one moment, as open files without names. It returns none for any other VM.
    ///
    /// # Errors
    /// As for [`Client::snapshot`].
    pub fn frozen_disks(&self, vm: &str, progress: &mut Progress<'_>) -> Result<Vec<(String, File)>> {
        if self.last_run(vm)?.is_some() {
            return Ok(Vec::new());
        }
        let name = format!("backup-{}", disk::unique().replace('.', "-"));
        self.snapshot(vm, Some(&name), progress)?;
        self.as_owner(vm, |dir| {
            let files = snapshot::open(dir, &name).and_then(|snapshot| disks::open_all(&snapshot));
            snapshot::delete(dir, &name).and(files)
        })
    }

    /// Gives a VM the disks of a snapshot. A guest that runs loses its power, keeps its slots and boots from them.
    ///
    /// # Errors
    /// The VM is another user's or has no such snapshot, its restart is refused or fails, or `progress` interrupts.
    pub fn rollback(&self, vm: &str, name: &str, progress: &mut Progress<'_>) -> Result<()> {
        let dir = self.directory(vm)?;
        let owner = Owner::of(&dir)?;
        // All clones exist before the guest is stopped.
        let rollback = owner.act(|| Rollback::prepare(&dir, name, progress))?;
        let released = owner.act(|| snapshot::lock(&dir)).and_then(|lock| {
            let is_restarted = match rollback.changed_spec(&dir)? {
                Some(spec) => try_spec(&dir, &spec, || match self.release_disks(vm)? {
                    true => Ok(true),
                    // Only a start would bring the disks that come back into the record.
                    false => self.ask(&[vm.to_owned()], &Action::Define).map(|()| false),
                }),
                None => self.release_disks(vm),
            };
            Ok((lock, is_restarted?))
        });
        // The clones are also dropped as the owner.
        let is_restarted = owner.act(|| {
            let (_lock, is_restarted) = released?;
            rollback.commit(&dir).map(|()| is_restarted)
        })?;
        if !is_restarted {
            return Ok(());
        }
        self.wait_until_started(&[vm.to_owned()], false).or_else(|error| {
            refuse(format!("the disks are rolled back, but the VM has not started: {error}"))
        })
    }

    /// Ends a VM's run, and returns whether the master starts another in its place.
    ///
    /// The caller holds the VM's lock, so no later run opens the disks.
    fn release_disks(&self, vm: &str) -> Result<bool> {
        let Some(before) = self.machines()?.vms.remove(vm).filter(|record| record.run.is_some()) else {
            return Ok(false);
        };
        let is_restarted = before.goal == Goal::Running || before.restart;
        let action =
            if is_restarted { Action::Restart { force: true } } else { Action::Stop { force: true } };
        self.end_runs(&[vm.to_owned()], &action)?;
        match self.machines()?.vms.get(vm).is_some_and(|after| after.last_run != before.last_run) {
            true => Ok(is_restarted),
            false => {
                refuse(format!("the VM {vm} was started or deleted during the rollback, which is cancelled"))
            }
        }
    }
}
