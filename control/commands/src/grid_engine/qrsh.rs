//! `qrsh` and `qlogin`: a command or a shell on a host that the scheduler chooses, and the tasks of a parallel job.

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use files::disk;
use files::layout::Layout;
use files::names::find_host;
use ha::stream::terminal::{Raw, Size};
use ha::stream::{CHUNK_BYTES, Frame, Received, Receiver, Sender, Start, Stream};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use queue::paths::QueuePaths;
use queue::{streams, variables};
use rustix::event::{PollFd, PollFlags};
use steps::read_burst;

use crate::grid_engine::wait::{self, Progress};
use crate::grid_engine::{qstat, qsub};
use crate::job::exported::exported;
use crate::job::options::{self, Options, Tool};
use crate::job::request;
use crate::job::submit::Submitter;
use crate::{Failure, find, finish, text_args, warn};

/// How long another host of the job may take to answer.
pub(crate) const TASK_WITHIN: Duration = Duration::from_secs(120);
/// The exit code after the loss of the other end, as with ssh.
const LOST: u8 = 255;

const HELP: &str = "\
usage: qrsh [options] [command]
       qrsh -inherit [-nostdin] [-V] [-v NAME=VALUE] HOST command

Runs a command as a job, connected to this terminal or pipe. Without a command it starts your login shell.
The exit code is the command's. It takes the resource options of qsub, and:

  -now y|n        y (default): fail unless the job can start at once
  -pty y|n        give the command a terminal (default: only for the login shell)
  -noshell        run the command directly; otherwise your shell on the host reads it
  -nostdin        do not pass on standard input
  -verbose        say which job it is
  -inherit        inside a parallel job: run the command on one of the job's hosts
  --help          this text
";

const LOGIN_HELP: &str = "\
usage: qlogin [options]

Starts your login shell as a job, with a terminal. It takes the options of qrsh.
";

/// Runs `qrsh` with the arguments behind its name.
pub(crate) fn qrsh(args: Vec<OsString>) -> ExitCode {
    finish("qrsh", remote(args, false))
}

/// Runs `qlogin` with the arguments behind its name.
pub(crate) fn qlogin(args: Vec<OsString>) -> ExitCode {
    finish("qlogin", remote(args, true))
}

fn remote(args: Vec<OsString>, is_login: bool) -> Result<(), Failure> {
    let (mut options, words) = options::parse(Tool::Remote, text_args(args)?).map_err(Failure::new)?;
    if options.help {
        return Ok(std::io::stdout().write_all(if is_login { LOGIN_HELP } else { HELP }.as_bytes())?);
    }
    if is_login && !words.is_empty() {
        return Err(Failure::new("it takes no command: use qrsh"));
    }
    if options.binary == Some(false)
        || options.stdin.is_some()
        || options.stdout.is_some()
        || options.stderr.is_some()
    {
        return Err(Failure::new("-b n, -i, -o and -e are for batch jobs: use qsub"));
    }
    if options.notify.is_some() || options.checkpoint.is_some() || options.rerun == Some(true) {
        warn("-notify, -ckpt and -r have no effect on an interactive job");
    }
    options.verbose |= is_login;
    if options.inherit { inherit(&options, words) } else { as_job(options, words, is_login) }
}

fn start(options: &Options, words: Vec<String>) -> Start {
    let terminal = options.terminal.unwrap_or(words.is_empty()).then(Size::own);
    let term =
        std::env::var("TERM").ok().filter(|_| terminal.is_some()).map(|term| ("TERM".to_owned(), term));
    Start {
        words,
        no_shell: options.shell == Some(false),
        environment: term.into_iter().collect(),
        directory: None,
        terminal,
        step: None,
    }
}

fn as_job(command_line: Options, words: Vec<String>, is_login: bool) -> Result<(), Failure> {
    let submitter = Submitter::find()?;
    let mut options =
        options::defaults(&submitter.layout, &submitter.me.home, &submitter.here).map_err(Failure::new)?;
    options.merge(command_line);
    (options.array, options.checkpoint, options.occasions) = (None, None, None);
    let shell_name = if is_login { "QLOGIN" } else { "QRLOGIN" };
    let name = words.first().map(|command| qsub::name_of_command(command));
    let name = name.filter(|name| plan::request::name_fault(name).is_none()).unwrap_or(shell_name);
    let command = words.first().map_or(shell_name, String::as_str);
    let (mut spec, token) = (submitter.blank(name.to_owned(), command.to_owned()), disk::unique());
    (spec.command, spec.stream, spec.request.interactive) =
        (Some(command.to_owned()), Some(token.clone()), true);
    submitter.complete(&mut spec, &options)?;
    if options.verify {
        return qstat::describe_submission(&mut std::io::stdout().lock(), &submitter.settings, &spec);
    }
    if !submitter.validate(&spec, &options)? {
        return Ok(());
    }
    let (layout, signals) = (&submitter.layout, wait::interrupts()?);
    submitter.submit(&mut spec, b"")?;
    if options.verbose {
        eprintln!("Your job {} (\"{}\") has been submitted", spec.id, spec.name);
    }
    let mut job = wait::Start::new(layout, spec.id, options.now != Some(false));
    let check = || {
        if !job.is_check_due() {
            return Ok(());
        }
        match job.progress()? {
            Progress::Over => {
                Err(Failure::new(format!("job {} has ended before its command began", spec.id)))
            }
            Progress::Waiting | Progress::Dispatched => Ok(()),
        }
    };
    let name = streams::name_for_job(spec.id, &token);
    let status = connect(layout, &name, start(&options, words), options.no_stdin, &signals, check);
    if status.is_err() {
        wait::delete(layout, spec.id)?;
    }
    exit_with(status?)
}

fn inherit(options: &Options, mut words: Vec<String>) -> Result<(), Failure> {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| Failure::new("-inherit works only inside a parallel job"))
    };
    let (key, host_file) = (variable(variables::RUN)?, variable("PE_HOSTFILE")?);
    let key =
        key.parse().map_err(|()| Failure::new(format!("{}={key} does not name a run", variables::RUN)))?;
    options.warnings.iter().for_each(|warning| warn(warning));
    if words.len() < 2 {
        return Err(Failure::new("-inherit needs a host and a command"));
    }
    let wanted = words.remove(0);
    let hosts = std::fs::read_to_string(&host_file)
        .map_err(|error| Failure::new(format!("can't read {host_file}: {error}")))?;
    let host = find_host(&wanted, hosts.lines().filter_map(|line| line.split(' ').next()))?;
    let host = host.ok_or_else(|| Failure::new(format!("{wanted} is not one of this job's hosts")))?;
    let (mut start, here) = (start(options, words), find::working_directory()?);
    start.environment.extend(options.all_variables.then(exported).unwrap_or_default());
    start.environment.extend(request::overrides(options, &here).environment);
    if variable("HOSTNAME").is_ok_and(|own| own == host) {
        return Err(run_here(&start, options.no_stdin));
    }
    start.directory = Some(here);
    let (layout, signals, begun) = (find::layout()?, wait::interrupts()?, Instant::now());
    let check = || {
        if begun.elapsed() < TASK_WITHIN {
            Ok(())
        } else {
            Err(Failure::new(format!("{host} does not answer")))
        }
    };
    let name = streams::prefix_for_tasks(key, host) + &disk::unique();
    exit_with(connect(&layout, &name, start, options.no_stdin, &signals, check)?)
}

/// Becomes the command. This process is inside the job on the right host already.
fn run_here(start: &Start, no_stdin: bool) -> Failure {
    let shell = ["/bin/sh".to_owned(), "-c".to_owned(), start.words.join(" ")];
    let words = if start.no_shell { &start.words[..] } else { &shell };
    let stdin = if no_stdin { Stdio::null() } else { Stdio::inherit() };
    let error = Command::new(&words[0]).args(&words[1..]).envs(&start.environment).stdin(stdin).exec();
    Failure::new(format!("can't execute {}: {error}", words[0]))
}

fn exit_with(status: i32) -> Result<(), Failure> {
    if status == 0 { Ok(()) } else { Err(Failure::silent(u8::try_from(status).unwrap_or(LOST))) }
}

/// Runs a command through a new stream, and returns its exit status. `check` is called until the command has begun.
fn connect(
    layout: &Layout,
    name: &str,
    start: Start,
    no_stdin: bool,
    signals: &SignalFd,
    mut check: impl FnMut() -> Result<(), Failure>,
) -> Result<i32, Failure> {
    // Before the receiver starts a thread, which would otherwise get this signal.
    let resized = SigSet::from(Signal::SIGWINCH);
    let resizes = resized.thread_block().and_then(|()| SignalFd::with_flags(&resized, SfdFlags::SFD_CLOEXEC));
    let resizes = resizes.map_err(|error| Failure::new(format!("can't watch for signals: {error}")))?;
    let has_terminal = start.terminal.is_some();
    let (stream, sender) = Stream::create(&layout.streams(), name, start)?;
    let mut receiver = stream.receiver();
    let converse = || {
        while next(&mut receiver, signals)? != Some(Frame::Started) {
            check()?;
        }
        let _raw = if has_terminal && !no_stdin { Raw::enter()? } else { None };
        // If this fails, the stream is broken, and the receiver reports that.
        std::thread::Builder::new()
            .name("input".into())
            .spawn(move || _ = pass_input(sender, no_stdin, &resizes))?;
        loop {
            match next(&mut receiver, signals)? {
                Some(Frame::Output(data)) => {
                    std::io::stdout().write_all(&data).and_then(|()| std::io::stdout().flush())?
                }
                Some(Frame::Errors(data)) => std::io::stderr().write_all(&data)?,
                Some(Frame::Exit(status)) => return Ok(status),
                _ => {}
            }
        }
    };
    let status = converse();
    stream.remove();
    status
}

fn next(receiver: &mut Receiver, signals: &SignalFd) -> Result<Option<Frame>, Failure> {
    if let Ok(Some(signal)) = signals.read_signal() {
        return Err(Failure::silent(128 + signal.ssi_signo as u8));
    }
    match receiver.receive_unless(&[signals.as_fd()])? {
        Received::Frame(frame) => Ok(Some(frame)),
        Received::Nothing => Ok(None),
        Received::End => {
            Err(Failure { code: LOST, ..Failure::new("the job has been ended; qacct -j says why") })
        }
    }
}

/// Sends standard input and the changes of the terminal's size, until this process ends.
fn pass_input(mut sender: Sender, no_stdin: bool, resizes: &SignalFd) -> Result<(), Failure> {
    let (mut stdin, mut buffer) =
        (File::from(std::io::stdin().as_fd().try_clone_to_owned()?), vec![0; CHUNK_BYTES]);
    loop {
        let mut fds = [PollFd::new(&stdin, PollFlags::IN), PollFd::new(resizes, PollFlags::IN)];
        if !no_stdin {
            rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, None))
                .map_err(std::io::Error::from)?;
        }
        if !fds[1].revents().is_empty() && resizes.read_signal().is_ok() {
            sender.send(&Frame::Resize(Size::own()))?;
            continue;
        }
        match if no_stdin { 0 } else { read_burst(&mut stdin, &mut buffer) } {
            0 => return Ok(sender.send(&Frame::InputEnd)?),
            length => sender.send(&Frame::Input(buffer[..length].to_vec()))?,
        }
    }
}
