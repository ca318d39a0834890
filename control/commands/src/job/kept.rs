//! Finds the [kept submission](queue::kept) of a job.

use plan::JobId;
use queue::kept::{self, Kept};
use queue::submission::Spec;

use super::submit::Submitter;
use crate::Failure;

pub(crate) fn pick(all: Vec<Kept>, job: JobId) -> Result<Kept, Failure> {
    match <[Kept; 1]>::try_from(Vec::from_iter(all.into_iter().filter(|kept| kept.job == job))) {
        Ok([only]) => Ok(only),
        Err(all) if all.is_empty() => Err(Failure::new(format!(
            "job {job} is not kept for you: it is another user's, has frozen no directory, or is over and its --retain has ended"
        ))),
        Err(_) => Err(Failure::new(format!("several users have a kept submission with the number {job}"))),
    }
}

/// A kept submission of the caller, and its script. Root must not run what another user has written.
pub(crate) fn own(submitter: &Submitter, job: JobId) -> Result<(Spec, Vec<u8>), Failure> {
    let (spec, script) = pick(kept::list(&submitter.layout, Some(submitter.me.uid))?, job)?.read()?;
    spec.frozen.iter().try_for_each(|frozen| frozen.require_snapshots())?;
    Ok((spec, script))
}
