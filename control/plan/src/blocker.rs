//! Why a task takes no turn.

/// What keeps a task from its turn, whatever the hosts have free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocker {
    /// An operator holds it.
    AdminHold,
    /// Its user holds it.
    UserHold,
    /// It waits for another job.
    Dependency,
    /// Its dependency can never be met.
    FailedDependency,
    /// Its earliest start is to come.
    BeginTime,
    /// As many tasks of its array run as may.
    TaskLimit,
    /// It is in error state.
    Error,
}

impl Blocker {
    /// Slurm's word for it.
    pub fn reason(self) -> &'static str {
        match self {
            Blocker::AdminHold => "JobHeldAdmin",
            Blocker::UserHold => "JobHeldUser",
            Blocker::Dependency => "Dependency",
            Blocker::FailedDependency => "DependencyNeverSatisfied",
            Blocker::BeginTime => "BeginTime",
            Blocker::TaskLimit => "JobArrayTaskLimit",
            Blocker::Error => "ErrorState",
        }
    }
}
