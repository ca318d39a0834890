//! `qsub`: submits a batch job.

#[cfg(test)]
mod audit;

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;

use plan::config::queues::{QueueConfig, ShellStartMode};
use queue::limits::SUBMISSION_MAX;
use queue::submission::Spec;

use crate::grid_engine::qstat;
use crate::grid_engine::wait::{self, Progress};
use crate::job::feasible;
use crate::job::options::{self, Options, Tool, directives, ineffective, text};
use crate::job::submit::{Submitter, announce};
use crate::{Failure, UNABLE, finish, text_args, warn, warnings};

const HELP: &str = "\
usage: qsub [options] [script | command] [arguments]

Submits a job. Without a script, or with -, it is read from standard input.
Lines of the script that begin with #$, #SBATCH or #PBS hold options too; those given here win.

The job
  -N NAME         name of the job (default: the script's, or STDIN)
  -b y|n          y: a command instead of a script; nothing is copied or scanned
  -shell y|n      with -b y: n runs the command without a shell
  -S PATH         interpreter (default: the script's #! line, or the queue's shell)
  -cwd, -wd DIR   run in this directory, or in DIR (default: your home)
  -snapshot       give the job this directory, or that of -wd, as it is now: read-only at $BRICKYARD_SNAPSHOT
  -o PATH         standard output; a directory takes the default name (NAME.oID, NAME.oID.TASK)
  -e PATH         standard error, likewise (NAME.eID)
  -i PATH         standard input (default: /dev/null)
                  in these paths: $HOME $USER $JOB_ID $JOB_NAME $HOSTNAME $TASK_ID
  -j y|n          standard error goes into standard output
  -v NAME[=VALUE],...   put variables into the job's environment
  -V              put all variables of this environment into the job's
  -t N[-M[:S]]    an array of tasks N, N+S, ... up to M
  -tc N           at most N tasks of the array at once

Frozen directories and data
  -freeze DIR,...         the job sees these directories as they are now, read-only, at their usual paths
  -freeze_except DIR,...  directories below them that stay live, such as that of the output
  -freeze_from JOB        the frozen directories of that job of yours, in place of the two options above
  -retain TIME            keep the submission and its frozen directories for brickyard job rerun, such as 14d
  -warm DIR,...           the bricks read these directories ahead while the job is next in line

Resources
  -l NAME=VALUE,...     such as h_rt=1:00:00, h_vmem=2G (for each slot), gpu=1, excl=true; qconf -sc lists them
  -q QUEUE[@HOST],...   queues; HOST may be a pattern or @GROUP
  -hard, -soft    the following -l and -q are required, or only preferred
  -pe NAME N[-M]  N to M slots in a parallel environment: smp (one host), mpi (several)
  -masterq QUEUE@HOST   the first host of a parallel job
  -binding [set|env|pe] linear:N | striding:N:STEP | explicit:SOCKET,CORE[:...]    cores on each host
  -l qos=NAME     quality of service
  -ar NAME        run in this reservation; the same as -l reservation=NAME
  -P PROJECT      project
  -A ACCOUNT      string for the accounting
  -p N            priority, -1023 to 1024 (users: up to 0)
  -R y|n          n: reserve nothing for the job while it waits

Control
  -h              hold the job until qrls
  -hold_jid JOB,...     wait for these jobs: numbers, names or patterns
  -hold_jid_ad JOB,...  each task waits for the same task of these arrays
  -a [[CC]YY]MMDDhhmm[.SS]    do not start before this time
  -now y|n        y: start at once or fail
  -r y|n          run again if the host is lost while it runs
  -notify         send USR1 before the job is suspended, and USR2 before it is killed
  -ckpt NAME      the job can save its state, and is moved when its host is needed
  -c n|m|x|TIME   checkpoint never, periodically, before a move, or at this interval
  -m b|e|a|s|n    mail at the beginning, end, abort, suspension, or never
  -M ADDRESS,...  recipients (default: you)
  -ac, -sc NAME[=VALUE],... ; -dc NAME,...    add, set or delete context variables

This command
  -sync y|n       wait for the end; the exit code is the job's
  -terse          print only the number
  -w e|w|n|v|p    if the job could never start: refuse, warn (default) or say nothing;
                  v, p: only verify, for an idle cluster or now
  -verify         print what would be submitted
  -C PREFIX       begins lines with options, instead of #$
  -@ FILE         read options from FILE
  -clear          forget the options given so far, also those of .sge_request files
  --help          this text

Exit codes of a job: 99 runs it again, 100 puts it into error state (qmod -cj clears it).
";

/// Runs `qsub` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    finish("qsub", qsub(args))
}

/// Where the job's text comes from.
enum Source {
    Script { path: String, bytes: Vec<u8> },
    Command(String),
}

fn qsub(args: Vec<OsString>) -> Result<(), Failure> {
    let (command_line, rest) = options::parse(Tool::Submit, text_args(args)?).map_err(Failure::new)?;
    if command_line.help {
        return Ok(std::io::stdout().write_all(HELP.as_bytes())?);
    }
    warnings::hold();
    let submitter = Submitter::find()?;
    submit(&submitter, command_line, rest).map_err(|failure| match failure.text.starts_with(UNABLE) {
        true => Failure::verbatim(&format!("{}\nExiting.", failure.text), failure.code),
        false => failure,
    })
}

fn submit(submitter: &Submitter, command_line: Options, rest: Vec<String>) -> Result<(), Failure> {
    let (mut spec, script, options) = gather(submitter, command_line, rest)?;
    submitter.complete(&mut spec, &options)?;
    warn_of_ignored_first_line(submitter, &spec, &script);
    if options.verify {
        return qstat::describe_submission(&mut std::io::stdout().lock(), &submitter.settings, &spec);
    }
    if !submitter.validate(&spec, &options)? {
        return Ok(());
    }
    // From here on, Ctrl-C must not leave a job behind without the user's knowledge.
    let signals = (options.sync == Some(true)).then(wait::interrupts).transpose()?;
    submitter.submit(&mut spec, &script)?;
    warnings::around(options.terse, || announce(&spec, options.terse))?;
    let mut start = wait::Start::new(&submitter.layout, spec.id, true);
    while options.now == Some(true) && start.progress()? == Progress::Waiting {
        start.wait(&[]);
    }
    signals.map_or(Ok(()), |signals| wait::wait_for(&submitter.layout, &spec, &signals, options.terse))
}

/// Reads the script, and merges the options of all sources.
pub(crate) fn gather(
    submitter: &Submitter,
    command_line: Options,
    rest: Vec<String>,
) -> Result<(Spec, Vec<u8>, Options), Failure> {
    let mut options =
        options::defaults(&submitter.layout, &submitter.me.home, &submitter.here).map_err(Failure::new)?;
    let mut outside = options.clone();
    outside.merge(command_line.clone());
    let mut rest = rest.into_iter();
    let mut own = Options::default();
    let (mut spec, script) = match read_source(rest.next(), outside.binary == Some(true))? {
        Source::Script { path, bytes } => {
            let script = text::clean_script(&bytes, &mut options.warnings).map_err(Failure::new)?;
            own = directives::read(&script, &outside, &submitter.here).map_err(Failure::new)?;
            let name =
                Path::new(&path).file_name().map_or(path.clone(), |name| name.to_string_lossy().into_owned());
            (submitter.blank(name, path), script)
        }
        Source::Command(command) => {
            let spec = submitter.blank(name_of_command(&command).to_owned(), command.clone());
            (Spec { command: Some(command), ..spec }, Vec::new())
        }
    };
    spec.args = rest.collect();
    own.merge(command_line);
    options.merge(own.clone());
    options.warnings.extend(ineffective::in_batch_job(&own, &options));
    Ok((spec, script, options))
}

/// The file name of a command's first word. A job's name is public, so an assignment gives only its variable's name.
pub(crate) fn name_of_command(command: &str) -> &str {
    let word = command.split_whitespace().next().unwrap_or_default();
    match word.split_once('=') {
        Some((variable, _)) if !variable.contains('/') => variable,
        _ => word.rsplit('/').next().unwrap_or_default(),
    }
}

fn warn_of_ignored_first_line(submitter: &Submitter, spec: &Spec, script: &[u8]) {
    let line = script.split(|byte| *byte == b'\n').next().and_then(|line| line.strip_prefix(b"#!"));
    let Some(line) = line.filter(|_| spec.interpreter.is_none() && spec.dialect.is_none()) else { return };
    let ignores = |queue: &&QueueConfig| {
        queue.shell_start_mode == ShellStartMode::PosixCompliant
            && queue.shell.as_bytes() != line.trim_ascii()
            && feasible::may_use(&submitter.settings, queue, &spec.request, &submitter.me)
    };
    if let Some(QueueConfig { name, shell, .. }) = submitter.settings.queues.iter().find(ignores) {
        warn(&format!(
            "the queue {name} ignores the script's #! line and runs it with {shell}; -S names another interpreter"
        ));
    }
}

fn read_source(word: Option<String>, binary: bool) -> Result<Source, Failure> {
    if binary {
        let command = word.ok_or_else(|| Failure::new("-b y needs a command"))?;
        return Ok(Source::Command(command));
    }
    let limit = SUBMISSION_MAX;
    match word.as_deref() {
        None | Some("-") => {
            let mut bytes = Vec::new();
            std::io::stdin()
                .take(limit + 1)
                .read_to_end(&mut bytes)
                .map_err(|e| Failure::new(format!("can't read the script from standard input: {e}")))?;
            if bytes.is_empty() {
                return Err(Failure::new("the script on standard input is empty"));
            }
            check_size(&bytes)?;
            Ok(Source::Script { path: "STDIN".into(), bytes })
        }
        Some(path) => {
            let cant = |e: &dyn std::fmt::Display| Failure::new(format!("can't read script {path}: {e}"));
            let meta = std::fs::metadata(path).map_err(|e| cant(&e))?;
            if meta.is_dir() {
                return Err(cant(&"it is a directory"));
            }
            let mut bytes = Vec::new();
            File::open(path).and_then(|f| f.take(limit + 1).read_to_end(&mut bytes)).map_err(|e| cant(&e))?;
            check_size(&bytes)?;
            Ok(Source::Script { path: path.to_owned(), bytes })
        }
    }
}

pub(crate) fn check_size(bytes: &[u8]) -> Result<(), Failure> {
    if bytes.len() as u64 > SUBMISSION_MAX {
        return Err(Failure::new(format!("the script has more than {} MiB", SUBMISSION_MAX >> 20)));
    }
    Ok(())
}
