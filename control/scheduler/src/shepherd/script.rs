//! The files and the command line of a batch job. All of this runs with the user's rights.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use plan::config::queues::ShellStartMode;
use plan::record::failed;
use queue::submission::Dialect;
use rustix::fs::OFlags;
use rustix::io::FdFlags;

use super::environment::{JobPaths, expand};
use super::slurm;
use super::starter::Refusal;
use crate::spool::Work;

fn cant_open(path: &Path, error: &std::io::Error) -> Refusal {
    Refusal::new(failed::OUTPUT, format!("can't open {}: {error}", path.display()))
}

/// The path for this host in `[host:]path,[host:]path`.
fn local_part<'a>(list: &'a str, host: &str) -> &'a str {
    if !list.contains(':') {
        return list;
    }
    let entries = || list.split(',').map(|e| e.split_once(':').unwrap_or(("", e)));
    let named = entries().filter(|(h, _)| files::names::same_host(h, host)).min_by_key(|(h, _)| *h != host);
    let ours = named.or_else(|| entries().find(|(h, _)| h.is_empty()));
    ours.map_or(list, |(_, path)| path)
}

/// The path on this host that the text of an option stands for.
fn local_path(asked: &str, work: &Work) -> String {
    if work.spec.slurm.is_some() {
        slurm::path(work, asked)
    } else {
        expand(local_part(asked, &work.host), work)
    }
}

/// Opens the job's standard input as the user, and notes its path.
///
/// Only the job itself `waits` for the other end of a FIFO. A prolog that waited until its limit would close the queue.
pub(super) fn open_input(work: &Work, places: &mut JobPaths, waits: bool) -> Result<File, Refusal> {
    let asked = work.spec.stdin.as_ref().map_or("/dev/null".into(), |path| local_path(path, work));
    let path = Path::new(&places.cwd).join(asked);
    places.stdin = path.to_string_lossy().into_owned();
    open_file(OpenOptions::new().read(true), &path, waits)
}

/// The job's standard output and error.
pub(super) struct Outputs {
    pub stdout: File,
    pub stderr: File,
}

impl Outputs {
    /// Opens them as the user, and notes their paths. `replace` empties files that exist. `waits` is as for [`open_input`].
    pub fn open(work: &Work, places: &mut JobPaths, replace: bool, waits: bool) -> Result<Outputs, Refusal> {
        let (spec, cwd) = (&work.spec, PathBuf::from(&places.cwd));
        let (stdout_path, stdout) = open_output(work, spec.stdout.as_deref(), 'o', &cwd, waits)?;
        let (stderr_path, stderr) = if spec.join {
            (stdout_path.clone(), stdout.try_clone().map_err(|e| cant_open(&stdout_path, &e))?)
        } else {
            open_output(work, spec.stderr.as_deref(), 'e', &cwd, waits)?
        };
        for (path, file) in [(&stdout_path, &stdout), (&stderr_path, &stderr)] {
            if replace && file.metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
                file.set_len(0).map_err(|e| cant_open(path, &e))?;
            }
        }
        [places.stdout, places.stderr] =
            [stdout_path, stderr_path].map(|path| path.to_string_lossy().into_owned());
        Ok(Outputs { stdout, stderr })
    }
}

/// Opens an output file as the user, to append; `letter` is `o` or `e`.
fn open_output(
    work: &Work,
    asked: Option<&str>,
    letter: char,
    cwd: &Path,
    waits: bool,
) -> Result<(PathBuf, File), Refusal> {
    let spec = &work.spec;
    let mut default = format!("{}.{letter}{}", spec.name, work.key.job);
    if spec.array.is_some() {
        default = format!("{default}.{}", work.key.task);
    }
    let asked = asked.or(spec.slurm.as_ref().map(|_| queue::slurm::default_output(spec.array.is_some())));
    let mut path = cwd.join(asked.map_or(default.clone(), |asked| local_path(asked, work)));
    if spec.slurm.is_none() && (asked.is_some_and(|a| a.ends_with('/')) || path.is_dir()) {
        path.push(default);
    }
    let file = open_file(OpenOptions::new().append(true).create(true).mode(0o666), &path, waits)?;
    Ok((path, file))
}

fn open_file(options: &mut OpenOptions, path: &Path, waits: bool) -> Result<File, Refusal> {
    if waits {
        return options.open(path).map_err(|e| cant_open(path, &e));
    }
    let file = options.custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path);
    file.and_then(|file| Ok(rustix::io::ioctl_fionbio(&file, false).map(|()| file)?))
        .map_err(|e| cant_open(path, &e))
}

/// The interpreter of `-S`, or else the default one.
pub(super) fn shell(work: &Work) -> String {
    match (&work.spec.interpreter, &work.spec.dialect) {
        (Some(asked), _) => expand(local_part(asked, &work.host), work),
        (None, Some(Dialect::Pbs(_))) => work.login_shell().to_owned(),
        (None, _) => work.queue.shell.clone(),
    }
}

/// Program, arguments and what `JOB_SCRIPT` says.
pub(super) fn command_line(
    work: &Work,
    script: Option<&Path>,
    script_file: Option<File>,
) -> Result<(String, Vec<String>, String), Refusal> {
    let spec = &work.spec;
    let (Some(script), Some(file)) = (script, script_file) else {
        let command = spec.command.clone().unwrap_or_default();
        if spec.no_shell {
            return Ok((command.clone(), spec.args.clone(), command));
        }
        let (shell, line) = (shell(work), super::shell::line(&command, &spec.args));
        let exported = spec.environment.get("PATH").filter(|_| super::shell::is_login(spec, &shell));
        let before = exported.and_then(|path| super::shell::keeping_path(&shell, path)).unwrap_or_default();
        return Ok((shell, vec!["-c".to_owned(), before + &line], command));
    };
    let mut name = script.to_string_lossy().into_owned();
    if File::open(script).is_err() {
        // The spool is closed to the user, and the queue's `tmpdir` is no safe place. The open descriptor still leads there.
        name = pass_on(&file)
            .map_err(|e| Refusal::new(failed::BEFORE_JOB, format!("can't pass the script on: {e}")))?;
        // Lives on in the job.
        let _kept: i32 = std::os::fd::IntoRawFd::into_raw_fd(OwnedFd::from(file));
    }
    let reads_first_line =
        spec.dialect.is_some() || work.queue.shell_start_mode == ShellStartMode::UnixBehavior;
    let own = (spec.interpreter.is_none() && reads_first_line)
        .then(|| interpreter_of(&first_line(&name)?))
        .flatten();
    let (program, mut args) = own.unwrap_or_else(|| (shell(work), Vec::new()));
    args.push(name.clone());
    args.extend(spec.args.iter().cloned());
    Ok((program, args, name))
}

fn pass_on(file: &File) -> rustix::io::Result<String> {
    rustix::io::fcntl_setfd(file.as_fd(), FdFlags::empty())?;
    Ok(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn first_line(path: &str) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(4096).read_to_end(&mut bytes).ok()?;
    let line = bytes.split(|b| *b == b'\n').next()?;
    String::from_utf8(line.to_vec()).ok()
}

/// Interpreter and its one optional argument of a `#!` line.
fn interpreter_of(line: &str) -> Option<(String, Vec<String>)> {
    let rest = line.strip_prefix("#!")?.trim();
    let (program, arg) = rest.split_once([' ', '\t']).unwrap_or((rest, ""));
    let args = Some(arg.trim()).filter(|a| !a.is_empty()).map(str::to_owned);
    program.starts_with('/').then(|| (program.to_owned(), args.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_paths_may_name_hosts() {
        assert_eq!(local_part("/a", "n1"), "/a");
        assert_eq!(local_part("n2:/b,n1:/a", "n1"), "/a");
        assert_eq!(local_part("n2:/b,/c", "n1"), "/c");
        assert_eq!(local_part("a,b.log", "n1"), "a,b.log");
        assert_eq!(local_part(":/c", "n1"), "/c");
    }

    #[test]
    fn the_interpreter_line_is_split_as_the_kernel_does() {
        assert_eq!(interpreter_of("#!/bin/bash"), Some(("/bin/bash".into(), vec![])));
        assert_eq!(
            interpreter_of("#! /usr/bin/env python3 -u"),
            Some(("/usr/bin/env".into(), vec!["python3 -u".into()]))
        );
        assert_eq!(interpreter_of("echo"), None);
        assert_eq!(interpreter_of("#!bash"), None);
    }
}
