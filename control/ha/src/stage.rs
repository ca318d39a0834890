//! The short-lived process between a supervisor and its command: `brickyard ha-stage SETUP COMMAND...`.
//!
//! It joins the command's cgroup and guard, becomes the user and executes the command. These steps are not safe
//! between `fork` and `exec` in a process with threads.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use files::{At, Error, Result, users};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::attributes::{self, Reach};
use crate::{inherited, oom};

/// The hidden subcommand that runs [`main`].
pub const NAME: &str = "ha-stage";
/// The exit code if the command cannot be executed, as in a shell.
const CANNOT_EXECUTE: u8 = 127;

/// What to run, and as whom.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Launch {
    /// The program and its arguments.
    pub words: Vec<OsString>,
    /// The account to run as; `None` keeps the caller's.
    pub user: Option<String>,
    /// A group that the user gets beside the own ones.
    pub group: Option<u32>,
    /// The working directory, if one is prescribed.
    pub directory: Option<PathBuf>,
}

/// The first argument, as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct Setup {
    supervisor: u32,
    lock: Option<PathBuf>,
    cgroup: Option<PathBuf>,
    user: Option<String>,
    group: Option<u32>,
    directory: Option<PathBuf>,
}

/// The command that runs `launch` through a stage, under the guard of `lock` and in `cgroup`.
pub fn command(launch: &Launch, lock: Option<PathBuf>, cgroup: Option<&Path>) -> Result<Command> {
    let Launch { words, user, group, directory } = launch.clone();
    let setup = Setup {
        supervisor: std::process::id(),
        lock,
        cgroup: cgroup.map(Path::to_owned),
        user,
        group,
        directory,
    };
    let setup = serde_json::to_string(&setup).map_err(|error| Error::Config(error.to_string()))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("brickyard").args([NAME, &setup]).args(words);
    Ok(command)
}

/// Runs the stage. It returns only if the command cannot be executed.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let Err(error) = execute(&args);
    eprintln!("brickyard: {error}");
    ExitCode::from(CANNOT_EXECUTE)
}

fn execute(args: &[OsString]) -> Result<Infallible> {
    let misused = || Error::Config(format!("{NAME} is started by `brickyard ha run` and by services"));
    let [setup, program, args @ ..] = args else { return Err(misused()) };
    let setup: Setup = serde_json::from_slice(setup.as_encoded_bytes()).map_err(|_| misused())?;
    let name = Path::new(program);
    rustix::process::setsid().at("start a session for", name)?;
    if let Some(cgroup) = &setup.cgroup {
        std::fs::write(cgroup.join("cgroup.procs"), "0").at("join", cgroup)?;
    }
    if let Some(lock) = &setup.lock {
        let reach = if setup.cgroup.is_some() { Reach::Cgroup } else { Reach::Descendants };
        attributes::join_guard(lock, reach).at("guard", name)?;
    }
    oom::drop_protection().at("set oom_score_adj for", name)?;
    let mut command = Command::new(program);
    if let Some(user) = &setup.user {
        let person = users::to_become(user)?;
        users::become_user(&person.name, person.uid, person.gid, setup.group).map_err(Error::Config)?;
        command.env("HOME", &person.home).env("USER", &person.name).env("LOGNAME", &person.name);
    }
    if let Some(directory) = &setup.directory {
        std::env::set_current_dir(directory).at("change to", directory)?;
    }
    // Changing the user clears this, so it comes afterwards.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).at("tie its supervisor to", name)?;
    if std::os::unix::process::parent_id() != setup.supervisor {
        return Err(Error::Config("the supervisor has ended".into()));
    }
    inherited::reset_signals().at("reset the signals of", name)?;
    Err(command.args(args).exec()).at("execute", name)
}
