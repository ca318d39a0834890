//! The processes that the shepherd starts, and their roles.

use std::borrow::Cow;
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use files::{At, Error, Result, users};
use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use super::STAGE;
use super::login_limits::{self, Limit};
use super::rules::Interruption;
use crate::spool::{User, Work};

const ROLE_VARIABLE: &str = "BRICKYARD_STAGE";
/// Names the run's lock file, if it has a guarded one.
const LOCK_VARIABLE: &str = "BRICKYARD_RUN_LOCK";
/// Names the mount namespace of a run with frozen directories.
const VIEW_VARIABLE: &str = "BRICKYARD_RUN_VIEW";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    Job,
    /// The server of `qrsh -inherit` and `srun`.
    Tasks,
    /// A command of [`Grant::before`](queue::grant::Grant::before), by its place there.
    Before(usize),
    After {
        index: usize,
        job_status: i32,
    },
    Checkpoint {
        job_pid: i32,
    },
    /// Writes the cause of the job's end into its error file.
    Notice(Interruption),
}

impl Role {
    /// The administrator's command that it runs.
    pub fn hook(self, work: &Work) -> Option<&str> {
        let line = match self {
            Role::Job | Role::Tasks | Role::Notice(_) => None,
            Role::Before(index) => work.grant.before.get(index),
            Role::After { index, .. } => work.grant.after.get(index),
            Role::Checkpoint { .. } => work.grant.checkpoint.as_ref()?.command.as_ref(),
        };
        line.map(String::as_str)
    }
}

/// What this host says of a user.
#[derive(Debug, Clone)]
pub(super) struct Login {
    pub limits: Vec<Limit>,
    pub groups: Vec<u32>,
}

impl Login {
    pub fn read(user: &User) -> Result<Login> {
        let groups = users::gids_of(&user.name, user.gid).map_err(Error::Config)?;
        Ok(Login { limits: login_limits::read(user)?, groups })
    }
}

/// All that a new process needs to take on its role.
pub(super) struct Stage<'a> {
    pub role: Role,
    /// The run's directory.
    pub dir: &'a Path,
    pub work: Cow<'a, Work>,
    /// The run's lock file, if it has a guarded one.
    pub lock: Option<PathBuf>,
    /// The mount namespace of a run with frozen directories.
    pub view: Option<PathBuf>,
    /// `None` if the stage has to read it.
    pub login: Option<&'a Login>,
}

impl Stage<'_> {
    /// The stage that this process was executed for.
    pub fn own(dir: &Path) -> Result<Stage<'_>> {
        let role = serde_json::from_str(&std::env::var(ROLE_VARIABLE).unwrap_or_default());
        let role = role.map_err(|_| Error::Config("this stage has no role".into()))?;
        let (work, _) = super::read_work(dir)?;
        let lock = std::env::var_os(LOCK_VARIABLE).map(PathBuf::from);
        let view = std::env::var_os(VIEW_VARIABLE).map(PathBuf::from);
        Ok(Stage { role, dir, work: Cow::Owned(work), lock, view, login: None })
    }

    /// Starts its process. Its errors go to `errors`, or else to the run's log.
    pub fn start(self, errors: Option<OwnedFd>) -> Result<Pid> {
        let dir = self.dir;
        let stage = || {
            if errors.as_ref().is_some_and(|errors| nix::unistd::dup2_stderr(errors).is_err()) {
                return 1;
            }
            ha::inherited::close();
            let work = Cow::Borrowed(&*self.work);
            super::starter::main(Ok(Stage { work, lock: self.lock.clone(), view: self.view.clone(), ..self }))
                .into()
        };
        if let Some(pid) = ha::fork::fork(stage).at("start a stage of", dir)? {
            return Ok(pid);
        }
        let mut command = self.command()?;
        command.stderr(errors.map_or_else(Stdio::inherit, Stdio::from));
        Ok(Pid::from_child(&command.spawn().at("start a stage of", dir)?))
    }

    /// The command for a shepherd that has threads: this same program, even if its file was replaced meanwhile.
    fn command(&self) -> Result<Command> {
        let mut args: Vec<OsString> = std::env::args_os().skip(1).collect();
        args.pop();
        args.extend([STAGE.into(), self.dir.into()]);
        let role = serde_json::to_string(&self.role).map_err(|error| Error::Config(error.to_string()))?;
        let mut command = Command::new(Path::new("/proc/self/exe"));
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).env(ROLE_VARIABLE, role);
        command.env_remove(LOCK_VARIABLE).envs(self.lock.iter().map(|lock| (LOCK_VARIABLE, lock)));
        command.env_remove(VIEW_VARIABLE).envs(self.view.iter().map(|view| (VIEW_VARIABLE, view)));
        Ok(command)
    }
}
