//! `salloc`: runs a shell or a command on this host while a job holds an allocation for its `srun`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode};

use files::watch::fallback;
use files::{At, disk};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use plan::config::queues::signal_number;
use queue::variables::{RUN, STEPS};

use super::allocation::{Allocation, End, Request, Voice, X11, take, take_patience, take_x11};
use super::signals::Signals;
use super::submit::components;
use super::{USAGE_ERROR, VERSION, submit};
use crate::job::options::getopt::{Known, Takes};
use crate::job::options::slurm::OPTIONS;
use crate::{Failure, text_args};

const HELP: &str = "\
usage: salloc [options [: options]...] [command [arguments]]

Gets an allocation, and runs the command or your shell on this host. srun in it starts tasks on the allocated hosts.
The allocation ends with the command, whose exit code is that of salloc. It takes the resource options of sbatch, and:

  -I, --immediate[=SECONDS]     fail unless the job starts at once, or in this time
  -K, --kill-command[=SIGNAL]   signal the command when the job is cancelled or out of time (default: TERM)
  --x11[=all|first|last]        give the tasks of each step your X display
  --no-shell                    run nothing, and leave the job until scancel or its time limit; srun --jobid uses it
  --bell                        ring the terminal's bell when the job starts
  -Q, --quiet                   print only errors
  --help                        this text
";

const OWN: &[Known] = &[
    ("immediate", Some('I'), Takes::Optional),
    ("kill-command", Some('K'), Takes::Optional),
    ("bell", None, Takes::Nothing),
    ("no-bell", None, Takes::Nothing),
    ("no-shell", None, Takes::Nothing),
    ("x11", None, Takes::Optional),
    ("help", Some('h'), Takes::Nothing),
    ("usage", None, Takes::Nothing),
    ("version", Some('V'), Takes::Nothing),
];
/// The options that are refused, besides those that no job can have.
const REFUSED: [&str; 4] = ["input", "output", "error", "export"];
/// The job's variables that describe a process on its first host.
const OF_A_TASK: [&str; 8] = [
    "SLURM_PROCID",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_GTIDS",
    "SLURM_TASK_PID",
    "SLURM_CPUS_ON_NODE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_JOB_GPUS",
];

/// Runs `salloc` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    super::finish("salloc", salloc(args))
}

fn salloc(args: Vec<OsString>) -> Result<(), Failure> {
    let typed = &text_args(args)?;
    let (mut all, mut words) = components::parse(&[&[OWN, OPTIONS].concat()], typed.clone())
        .map_err(|text| Failure { text, code: USAGE_ERROR })?;
    all.iter().try_for_each(|own| submit::check_together(own))?;
    let mut given = [submit::from_environment("SALLOC"), all.remove(0)].concat();
    submit::show_options("salloc", &given);
    if take(&mut given, "help").or(take(&mut given, "usage")).is_some() {
        return Ok(std::io::stdout().write_all(HELP.as_bytes())?);
    }
    if take(&mut given, "version").is_some() {
        return Ok(writeln!(std::io::stdout(), "{VERSION}")?);
    }
    if let Some((name, _)) = given.iter().find(|(name, _)| REFUSED.contains(name)) {
        return Err(Failure::new(format!("--{name} cannot be honoured")));
    }
    let has_no_shell = take(&mut given, "no-shell").is_some();
    let bell = given.extract_if(.., |(name, _)| name.ends_with("bell")).last();
    let x11 = take_x11(&mut given)?;
    let voice = Voice { command: "salloc", is_quiet: take(&mut given, "quiet").is_some() };
    let (patience, warning) =
        (take_patience(&mut given)?, take(&mut given, "kill-command").map(signal).transpose()?);
    all.insert(0, given);
    if has_no_shell {
        let id = Request { voice, name: "no-shell", words: &[], typed, given: &all, patience }.hold()?;
        voice.info(&format!("Granted job allocation {id}"));
        return Ok(());
    }
    if words.is_empty() {
        let shell = std::env::var("SHELL").ok().filter(|shell| !shell.is_empty());
        words.push(shell.unwrap_or_else(|| "/bin/sh".into()));
    }

    let (allocation, signals) = Allocation::request(&Request {
        voice,
        name: "interactive",
        words: &words,
        typed,
        given: &all,
        patience,
    })?;
    voice.info(&format!("Granted job allocation {}", allocation.id));
    if bell.is_some_and(|(name, _)| name == "bell") && std::io::stderr().is_terminal() {
        let _closed_is_fine = std::io::stderr().write_all(b"\x07");
    }
    let steps = std::env::temp_dir().join(format!("salloc.{}", disk::unique()));
    let end = start(&words, &allocation, &steps, x11, &signals)
        .and_then(|child| attend(child, &allocation, voice, warning, &signals));
    // The command may have removed it.
    let _ = std::fs::remove_file(steps);
    if !allocation.is_revoked() {
        voice.info(&format!("Relinquishing job allocation {}", allocation.id));
    }
    allocation.release(*end.as_ref().unwrap_or(&End::Exited(1)));
    end.map(End::status).and_then(|code| if code == 0 { Ok(()) } else { Err(Failure::silent(code)) })
}

fn signal(name: String) -> Result<Signal, Failure> {
    let found = if name.is_empty() { Some(Signal::SIGTERM as i32) } else { signal_number(&name) };
    let found = found.and_then(|number| Signal::try_from(number).ok());
    found.ok_or_else(|| Failure::new(format!("--kill-command takes a signal, not {name:?}")))
}

fn start(
    words: &[String],
    allocation: &Allocation,
    steps: &Path,
    x11: Option<String>,
    signals: &Signals,
) -> Result<Child, Failure> {
    File::options().write(true).create_new(true).mode(0o600).open(steps).at("create", steps)?;
    let mut command = Command::new(&words[0]);
    // The command is outside the job, even if `salloc` runs in another one.
    for name in OF_A_TASK.into_iter().chain([RUN, "SLURMD_NODENAME", "SLURM_STEP_ID", "SLURM_STEPID", X11]) {
        command.env_remove(name);
    }
    let is_shown =
        |(name, _): &(&String, &String)| name.starts_with("SLURM_") && !OF_A_TASK.contains(&name.as_str());
    command.args(&words[1..]).envs(allocation.variables.iter().filter(is_shown));
    command.envs(x11.map(|hosts| (X11, hosts)));
    command.env(STEPS, steps).env("BRICKYARD_ROOT", allocation.layout.root());
    let child = signals.released(|| command.spawn())?;
    child.map_err(|error| Failure::new(format!("Unable to run command {:?}: {error}", words[0])))
}

/// Waits for the command. The terminal sends SIGINT and SIGQUIT to the command itself.
fn attend(
    mut child: Child,
    allocation: &Allocation,
    voice: Voice,
    warning: Option<Signal>,
    signals: &Signals,
) -> Result<End, Failure> {
    let (pid, mut has_told) = (Pid::from_raw(child.id().cast_signed()), false);
    loop {
        let ended =
            child.try_wait().map_err(|error| Failure::new(format!("can't wait for the command: {error}")))?;
        if let Some(status) = ended {
            return Ok(status.signal().map_or(End::Exited(status.code().unwrap_or(1)), End::Killed));
        }
        let mut passed = signals.next(fallback()).map(|(signal, _)| signal);
        passed.take_if(|signal| !matches!(signal, Signal::SIGTERM | Signal::SIGHUP));
        if allocation.is_revoked() && !std::mem::replace(&mut has_told, true) {
            voice.info(&format!("Job allocation {} has been revoked.", allocation.id));
            passed = passed.or(warning);
        }
        // This fails only for a command that has changed its user.
        passed.into_iter().for_each(|signal| _ = kill(pid, signal));
    }
}
