//! `config/users.toml`: operators, users, access lists and projects.

use serde::Deserialize;

pub(crate) const FILE: &str = "users.toml";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct UsersFile {
    pub operators: Vec<String>,
    pub user: Vec<UserConfig>,
    pub access_list: Vec<AccessList>,
    pub project: Vec<Project>,
}

/// What differs for one user from `scheduler.toml`. A user needs no entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UserConfig {
    pub name: String,
    pub fshare: Option<u32>,
    pub shares: Option<u32>,
    pub default_project: Option<String>,
    pub max_jobs: Option<u32>,
    pub max_running: Option<u32>,
    pub max_slots: Option<u32>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct AccessList {
    pub name: String,
    /// User names, and Unix groups as `@group`.
    pub entries: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Project {
    pub name: String,
    pub fshare: u32,
    pub shares: u32,
    pub user_lists: Vec<String>,
    pub xuser_lists: Vec<String>,
}
