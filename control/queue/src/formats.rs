//! The two formats of submissions, commands, the journal and the snapshot.
//!
//! They have format 5 from cluster version [`SCHEDULER_5`] on. Below it they have format 4, which release 0.3.0 reads, and no
//! job has a field that this release has added (`a_new_feature_needs_cluster_version_5`).
//!
//! A command of release 0.3.0 may wait for a job during the finalization, and follows the journal and the snapshot for that.
//! These two therefore state [`READERS_NEED`] where that release looks for the format, and their own format beside it. Such a
//! reader ignores the new fields (`the_finalization_begins_a_part_in_format_5`). A master must not, and a file that
//! only masters read shuts out an older one.

use std::path::Path;

use files::layout::Layout;
use files::sealed::Kind;
use files::version::{self, SCHEDULER_5};
use files::{Error, Result, shown};
use plan::NewJob;

/// The newest format.
pub(crate) const NEWEST: u32 = 5;
const PREVIOUS: u32 = 4;
/// The format that a program has to know to follow the journal and the snapshot.
pub(crate) const READERS_NEED: u32 = PREVIOUS;

/// The format to write in a cluster of this version.
pub(crate) fn for_version(cluster: u16) -> u32 {
    if cluster >= SCHEDULER_5 { NEWEST } else { PREVIOUS }
}

/// The format of the journal and the snapshot in a cluster of this version, if it is later than [`READERS_NEED`].
pub(crate) fn beyond_readers(cluster: u16) -> Option<u32> {
    Some(for_version(cluster)).filter(|format| *format > READERS_NEED)
}

/// Refuses a file that has a format which this program does not know.
pub(crate) fn check_known(format: u32, path: &Path) -> Result<()> {
    if format > NEWEST {
        return Err(Error::Newer { path: shown(path), found: format, known: NEWEST });
    }
    Ok(())
}

/// A kind in the format to write in a cluster of this version.
pub(crate) fn kind_for_version(kind: Kind, cluster: u16) -> Kind {
    Kind { version: for_version(cluster), ..kind }
}

/// Gives a new or altered job a form that every program of the cluster can read.
///
/// # Errors
/// [`files::Error::Refused`] names a feature that has no such form.
pub fn fit_to_cluster(layout: &Layout, new: &mut NewJob) -> Result<()> {
    if version::allows(layout.root(), SCHEDULER_5)? {
        return Ok(());
    }
    new.for_version_4();
    new.needs_format_5().map_or(Ok(()), |feature| version::require(layout.root(), SCHEDULER_5, feature))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use plan::planner::testing::new_job;

    use super::*;
    use crate::testing::cluster;

    #[test]
    fn a_new_feature_needs_cluster_version_5() {
        let (_dir, layout) = cluster();
        let mut new = new_job(1, None);
        version::simulate(layout.root(), 4).unwrap();
        fit_to_cluster(&layout, &mut new).unwrap();
        Arc::make_mut(&mut new.request).reservation = Some("course".into());
        let error = fit_to_cluster(&layout, &mut new).unwrap_err().to_string();
        assert!(error.contains("needs cluster version 5"), "{error}");
        version::simulate(layout.root(), 5).unwrap();
        fit_to_cluster(&layout, &mut new).unwrap();
        assert_eq!(new.request.reservation.as_deref(), Some("course"));
    }
}
