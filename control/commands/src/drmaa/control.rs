//! `drmaa_control`: the commands of `qmod`, `qhold`, `qrls` and `qdel`, with DRMAA's errors.

use std::collections::BTreeMap;

use plan::{Command, JobId, Ranges, Refusal};

use super::jobs::TaskRef;
use super::protocol::{Code, Error};
use crate::job::change::Changes;

/// The constants `DRMAA_CONTROL_*`.
const SUSPEND: &str = "0";
const RESUME: &str = "1";
const HOLD: &str = "2";
const RELEASE: &str = "3";
const TERMINATE: &str = "4";

/// The command, and the error for a job to which it does not apply.
fn command(action: &str, job: JobId, tasks: Option<Ranges>) -> Result<(Command, Code), Error> {
    Ok(match action {
        SUSPEND => (Command::Suspend { job, tasks, on: true }, Code::CannotSuspend),
        RESUME => (Command::Suspend { job, tasks, on: false }, Code::CannotResume),
        HOLD => (Command::Hold { job, hold: true, system: false, tasks }, Code::CannotHold),
        RELEASE => (Command::Hold { job, hold: false, system: false, tasks }, Code::CannotRelease),
        TERMINATE => (Command::Delete { job, tasks, force: false }, Code::InvalidJob),
        _ => return Err(Error::new(Code::InvalidArgument, format!("there is no action {action}"))),
    })
}

/// With `is_session`, the ids are those of a whole session, and the action skips the jobs to which it does not apply.
pub(super) fn apply(action: &str, ids: &[TaskRef], is_session: bool) -> Result<(), Error> {
    let mut jobs: BTreeMap<JobId, Option<Ranges>> = BTreeMap::new();
    for id in ids {
        let tasks = jobs.entry(id.job).or_default();
        id.task.into_iter().for_each(|task| _ = tasks.get_or_insert_default().insert(task.0));
    }
    let mut changes = Changes::begin()?;
    for (job, tasks) in jobs {
        let ((command, code), id) = (command(action, job, tasks)?, TaskRef { job, task: None });
        let (code, text) = match changes.attempt(command) {
            Ok(()) => continue,
            Err(Refusal::NotPermitted) => (Code::NotPermitted, format!("you may not change job {job}")),
            Err(_) if is_session => continue,
            Err(Refusal::AlreadyDone) if action == RESUME => {
                (code, format!("job {job} is not suspended by its user"))
            }
            Err(Refusal::AlreadyDone) => continue,
            Err(Refusal::Invalid(why)) => (code, why),
            Err(Refusal::NoSuchJob) if !changes.view.queue.accepted.contains(job.0) => {
                return Err(id.unknown());
            }
            // A job may end at any moment, and the caller has what it wanted.
            Err(Refusal::NoSuchJob) if action == TERMINATE => continue,
            Err(Refusal::NoSuchJob) => (code, format!("job {job} has ended")),
        };
        changes.hand_in()?;
        return Err(Error::new(code, text));
    }
    Ok(changes.hand_in()?)
}
