//! The stored description of a job.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::config::ARRAY_TASKS_MAX;
use crate::ids::{JobId, TaskRange};
use crate::ranges::Ranges;
use crate::request::{Notes, Overrides, Request, Waits, is_default, name_fault};
use crate::slurm::{NO_ACCOUNT, SlurmJob};

/// What the queue knows of a job from its submission on. Script, arguments and environment stay in the submission
/// file; this is what is read to list ten thousand of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    /// Number.
    pub id: JobId,
    /// Name.
    pub name: String,
    /// The submission file's owner.
    pub owner: String,
    /// The owner's uid. All permission checks use it.
    pub uid: u32,
    /// His primary group.
    pub group: String,
    /// When it was submitted, ms since 1970 by the submitter's clock.
    pub submitted_ms: i64,
    /// Tasks; `None` for a job that isn't an array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<TaskRange>,
    /// The places in `array` that have no task, as in Slurm's `--array=1,5,9-12`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted: Ranges,
    /// Most tasks at once; 0 = no limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub task_limit: u32,
    /// -1023..=1024, the higher the sooner.
    #[serde(default)]
    pub priority: i32,
    /// Whether it is run again when a run of it was lost; `None`: as its queue says.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rerun: Option<bool>,
    /// Submitted in user hold.
    #[serde(default)]
    pub hold: bool,
    /// Accounting string.
    pub account: String,
    /// BLAKE3 of the submission file, hex: what is run is what was accepted.
    pub digest: String,
    /// A hold that only an operator can release.
    #[serde(default, skip_serializing_if = "is_default")]
    pub system_hold: bool,
    /// What it asks of the planner.
    #[serde(default, skip_serializing_if = "is_default")]
    pub request: Arc<Request>,
    /// What it waits for before it may start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits: Waits,
    /// Its mail options and context variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: Notes,
    /// The changes by `qalter` to how it is started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overrides: Option<Box<Overrides>>,
    /// Set for a job of `sbatch`, `srun` or `salloc`, which then follows Slurm's rules.
    #[serde(default, skip_serializing_if = "is_default")]
    pub slurm: Option<Box<SlurmJob>>,
    /// See [`NewJob::raw_id`]. Only the master sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub first_task_number: Option<u64>,
    /// Its script has lines of Slurm or PBS, so its exit status has no meaning for the queue. Format 4 lacks it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_dialect: bool,
    /// A command has changed `request` or `slurm`, so those of its submission are out of date.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_reshaped: bool,
}

/// What options can set, in a submission or in a job of the queue.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct Editable<'a> {
    pub id: JobId,
    pub uid: u32,
    pub array: Option<TaskRange>,
    pub name: &'a mut String,
    pub account: &'a mut String,
    pub priority: &'a mut i32,
    pub task_limit: &'a mut u32,
    pub rerun: &'a mut Option<bool>,
    pub request: &'a mut Request,
    pub waits: &'a mut Waits,
    pub notes: &'a mut Notes,
}

/// The most gaps in the list of an array's tasks.
const GAPS_MAX: usize = 1_024;

impl NewJob {
    /// A job without requests.
    #[must_use]
    pub fn plain(id: u64, uid: u32, owner: &str) -> NewJob {
        NewJob {
            id: JobId(id),
            name: format!("job{id}"),
            owner: owner.into(),
            uid,
            group: "staff".into(),
            submitted_ms: 0,
            array: None,
            omitted: Default::default(),
            task_limit: 0,
            priority: 0,
            rerun: None,
            hold: false,
            account: "sge".into(),
            digest: "0".repeat(64),
            system_hold: false,
            request: Default::default(),
            waits: Default::default(),
            notes: Default::default(),
            overrides: None,
            slurm: None,
            first_task_number: None,
            has_dialect: false,
            is_reshaped: false,
        }
    }

    /// The tasks, also of a job that isn't an array.
    #[must_use]
    pub fn tasks(&self) -> TaskRange {
        self.array.unwrap_or(TaskRange::SINGLE)
    }

    /// What a command can change.
    pub fn editable(&mut self) -> Editable<'_> {
        let NewJob {
            id, uid, array, name, account, priority, task_limit, rerun, request, waits, notes, ..
        } = self;
        let request = Arc::make_mut(request);
        Editable {
            id: *id,
            uid: *uid,
            array: *array,
            name,
            account,
            priority,
            task_limit,
            rerun,
            request,
            waits,
            notes,
        }
    }

    /// The number of its tasks.
    pub fn task_count(&self) -> u64 {
        self.tasks().count() - self.omitted.len()
    }

    /// Its name for Slurm's commands, which may hold any character.
    pub fn full_name(&self) -> &str {
        self.slurm.as_ref().map_or(&self.name, |slurm| slurm.full_name(&self.name))
    }

    /// Its account for Slurm's commands: its project, or else its account string.
    pub fn slurm_account(&self) -> Option<&str> {
        self.request.project.as_deref().or((self.account != NO_ACCOUNT).then_some(self.account.as_str()))
    }

    /// Whether it was accepted under a bare uid, and the user database has not named its owner since.
    pub fn is_nameless(&self) -> bool {
        self.owner.parse() == Ok(self.uid)
    }

    /// Whether it has a user hold or a system hold.
    pub fn is_held(&self) -> bool {
        self.hold || self.system_hold
    }

    /// What is wrong with it in any cluster.
    pub fn fault(&self) -> Option<String> {
        if let Some(array) = &self.array {
            if TaskRange::new(array.first, array.last, array.step).as_ref() != Some(array) {
                return Some(format!("{array} isn't a range of tasks"));
            }
            if array.last.max(array.step) > i32::MAX.cast_unsigned().into() || array.count() > ARRAY_TASKS_MAX
            {
                return Some(format!("an array job may have {ARRAY_TASKS_MAX} tasks"));
            }
        }
        let is_inside = |(first, last): (u64, u64)| first > 0 && last < self.tasks().count() - 1;
        if !self.omitted.intervals().all(is_inside) || self.omitted.intervals().count() > GAPS_MAX {
            return Some(format!(
                "a list of tasks may have {GAPS_MAX} gaps between its first task and its last"
            ));
        }
        if !(-1023..=1024).contains(&self.priority) {
            return Some("the priority must be from -1023 to 1024".into());
        }
        if !(1..=255).contains(&self.account.len())
            || self.account.chars().any(|c| c == ':' || c.is_control())
        {
            return Some("the account must have 1 to 255 bytes and no colon".into());
        }
        name_fault(&self.name)
            .or_else(|| self.request.fault())
            .or_else(|| self.waits.fault())
            .or_else(|| self.notes.fault())
            .or_else(|| self.overrides.as_ref()?.fault())
            .or_else(|| self.slurm.as_ref()?.fault())
    }
}
