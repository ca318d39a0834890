//! The call that reads the load of the cluster.
//!
//! 1. Only root gets the directories of other users. The mount names the user, and the call cannot (`tests`:
//!    `top_names_the_job_that_creates_files`).

use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use wire::meta::load::ClusterLoad;

use super::messages::{Answer, Call, Outcome};
use super::space::refusal;
use super::{Dir, User, VolumeError, invalid_reply};

/// How long a read of the load waits for the leader.
const DEADLINE: Duration = Duration::from_secs(5);

/// The present load of the cluster that `dir` belongs to. Blocks.
///
/// # Errors
/// The directory is on no Brickyard mount, or the leader does not answer
/// within 5 s (`ETIMEDOUT`).
pub fn cluster_load(dir: &Path) -> Result<ClusterLoad, VolumeError> {
    match Dir::open(dir)?.call(&Call::Load)? {
        Answer::Load(load) => Ok(*load),
        other => Err(invalid_reply(other)),
    }
}

pub(super) async fn read(user: User<'_>) -> Outcome {
    let paths_of = (user.uid != 0).then_some(user.uid);
    match tokio::time::timeout(DEADLINE, user.client.cluster_load(paths_of)).await {
        Ok(load) => Ok(Answer::Load(load?)),
        Err(_) => Err(refusal(Errno::TIMEDOUT, "the leader does not answer; see `brickyard status`")),
    }
}
