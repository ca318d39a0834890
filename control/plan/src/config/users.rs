//! `config/users.toml`: operators, users, access lists, projects and QOS.

use serde::Deserialize;

use super::qos::Qos;

/// The file's name in `config/`.
pub const FILE: &str = "users.toml";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct UsersFile {
    pub operators: Vec<String>,
    pub user: Vec<UserConfig>,
    pub access_list: Vec<AccessList>,
    pub project: Vec<Project>,
    pub qos: Vec<Qos>,
}

/// What differs for one user from `scheduler.toml`. A user needs no entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UserConfig {
    /// The login name.
    pub name: String,
    pub(crate) fshare: Option<u32>,
    /// The user's weight in the fair-share policy.
    pub shares: Option<u32>,
    /// The project of jobs that name none.
    pub default_project: Option<String>,
    /// The QOS of jobs that name none.
    pub default_qos: Option<String>,
    /// The QOS that the user may use. Empty means those of the job's project.
    pub qos: Vec<String>,
    /// Replaces `max_jobs_per_user`.
    pub max_jobs: Option<u32>,
    /// Replaces `max_running_per_user`.
    pub max_running: Option<u32>,
    /// Replaces `max_slots_per_user`.
    pub max_slots: Option<u32>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct AccessList {
    pub name: String,
    /// User names, and Unix groups as `@group`.
    pub entries: Vec<String>,
}

/// A project, which `qsub -P` names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Project {
    /// Its name.
    pub name: String,
    pub(crate) fshare: u32,
    /// Its weight in the fair-share policy. With 0, its users compete as if they were in its parent.
    pub shares: u32,
    /// The project whose part of the fair share, and whose budget, it shares.
    pub parent: Option<String>,
    /// Its budget in each period, with the projects below it.
    pub gpu_hours: Option<u32>,
    /// The access lists that may use it. Empty means all users.
    pub user_lists: Vec<String>,
    /// The access lists that may not use it.
    pub xuser_lists: Vec<String>,
    /// The QOS of jobs that name none, and whose user has no default.
    pub default_qos: Option<String>,
    /// The QOS that its jobs may use. Empty means all.
    pub qos: Vec<String>,
}
