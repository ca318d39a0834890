//! Tells other readers of a target whether a run is changing it. The target then mixes two states of its source.
//!
//! 1. A snapshot is kept only if no run was unfinished before it, and none has changed the volume since. The reader takes
//!    no lock, so it never delays a run (`a_backup_of_a_target_shows_one_copy_while_runs_begin_and_end`).

use std::fmt;

use anyhow::{Context, Result};

use super::holds::{Hold, Role};
use crate::volume::{Snapshot, Volume};

/// A run or a promotion that has begun to change a target. It may have been interrupted.
#[derive(Debug, Clone)]
pub struct UnfinishedRun {
    /// The name of the mirror.
    pub mirror: String,
    /// The snapshot of its last finished run, unless this is the first one.
    pub last_copy: Option<Snapshot>,
}

impl UnfinishedRun {
    /// Looks for one in root's snapshots of a volume, which are listed oldest first. `taken` is the number of a new
    /// snapshot. A run that has finished after that snapshot counts too.
    pub fn find(snapshots: &[Snapshot], taken: Option<u64>) -> Option<UnfinishedRun> {
        let mut holds = Vec::new();
        for snapshot in snapshots {
            holds.extend(snapshot.holds.iter().filter_map(|tag| Some((snapshot, Hold::parse(tag)?))));
        }
        let is_copy = |hold: &Hold<'_>| matches!(hold.role, Role::Target | Role::Promoted);
        let (marked, newest) =
            holds.iter().rfind(|(_, hold)| is_copy(hold) || hold.role == Role::Receiving)?;
        let last_copy = holds.iter().rfind(|(_, hold)| is_copy(hold) && hold.mirror == newest.mirror);
        (newest.role == Role::Receiving || taken.is_some_and(|taken| taken < marked.id)).then(|| {
            UnfinishedRun {
                mirror: newest.mirror.to_owned(),
                last_copy: last_copy.map(|&(copy, _)| copy.clone()),
            }
        })
    }
}

impl fmt::Display for UnfinishedRun {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "the mirror `{}` has not finished its run into this volume, which mixes two states until then; try again \
             after the run",
            self.mirror
        )
    }
}

impl std::error::Error for UnfinishedRun {}

/// Takes a snapshot with a hold, unless it could mix two states of a mirror's source.
pub(crate) fn take_between_runs(
    volume: &dyn Volume,
    name: &str,
    tag: &str,
) -> Result<Result<Snapshot, UnfinishedRun>> {
    if let Some(run) = UnfinishedRun::find(&volume.snapshots()?, None) {
        return Ok(Err(run));
    }
    let taken = volume.take(name, Some(tag))?;
    let Some(run) = UnfinishedRun::find(&volume.snapshots()?, Some(taken.id)) else { return Ok(Ok(taken)) };
    volume.release(&taken, tag).with_context(|| format!("cannot release {name}"))?;
    Ok(Err(run))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The snapshots have the numbers 10, 20 and so on. The result has that of the last copy.
    fn find(tags: &[&str], taken: Option<u64>) -> Option<Option<u64>> {
        let snapshot = |(id, tag): (u64, &&str)| Snapshot {
            id: id * 10,
            name: id.to_string(),
            holds: [format!("mirror:{tag}")].into(),
        };
        let run = UnfinishedRun::find(&Vec::from_iter((1..).zip(tags).map(snapshot)), taken)?;
        Some(run.last_copy.map(|copy| copy.id))
    }

    #[test]
    fn a_run_counts_until_a_copy_is_older_than_the_snapshot() {
        assert_eq!(find(&["a:source", "a:sending"], Some(5)), None);
        assert_eq!(find(&["a:receiving"], None), Some(None));
        assert_eq!(find(&["a:fallback", "a:target@60", "a:receiving@60", "b:source"], None), Some(Some(20)));
        assert_eq!(find(&["a:promoted", "a:receiving"], None), Some(Some(10)));
        assert_eq!(find(&["a:target", "a:receiving", "a:target"], Some(25)), Some(Some(30)));
        assert_eq!(find(&["a:target", "a:receiving", "a:target"], Some(35)), None);
        // Another mirror has taken over the volume.
        assert_eq!(find(&["a:target", "b:receiving"], None), Some(None));
        assert_eq!(find(&["a:target", "a:receiving", "b:target"], None), None);
    }
}
