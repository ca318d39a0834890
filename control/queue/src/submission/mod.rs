//! A submission: one sealed file with everything that the job needs, so later edits of the script have no effect.
//!
//! It holds one line of JSON ([`Spec`]), and then the script (none for `-b y`). The submitter is the
//! file's owner, whatever the content says. From format 4 on, a line `KEY SIGNATURE` comes first, by which the owner [signs](files::user_key) the rest.
//!
//! 1. A signature holds for one content and one owner (`a_signature_holds_for_one_content_and_one_owner`). The content has
//!    the job's number, which the master accepts once.

mod shell_rules;

pub use shell_rules::ShellRules;

use std::collections::BTreeMap;
use std::path::Path;

use files::disk::{self, Found};
use files::layout::Layout;
use files::sealed::{self, Kind};
use files::user_key::UserKey;
use files::{Error, Result, shown, users};
use plan::record::Editable;
use plan::request::{Notes, Overrides, Waits, is_default};
use plan::slurm::{SlurmJob, TASK_NUMBER_MAX};
use plan::{JobId, NewJob, Ranges, Request, TaskRange};
use serde::{Deserialize, Serialize};

use crate::formats;
use crate::frozen::{DIRS_MAX, Frozen};
use crate::job_snapshots::JobSnapshot;
use crate::limits::SUBMISSION_MAX;
use crate::paths::QueuePaths;

/// Version 2 adds the fields from `request` on, version 4 the signature, version 5 further fields of the request, and version 6
/// `frozen` and `warm`.
const KIND: Kind = Kind { name: "submission", version: 6 };

/// The least umask of a job, unless Slurm's commands have submitted it.
pub const UMASK: u32 = 0o022;

/// Where the job was submitted; becomes the `SGE_O_*` variables.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// `SGE_O_HOME`.
    pub home: String,
    /// `SGE_O_HOST`.
    pub host: String,
    /// `SGE_O_LOGNAME`.
    pub log_name: String,
    /// `SGE_O_MAIL`.
    pub mail: String,
    /// `SGE_O_PATH`.
    pub path: String,
    /// `SGE_O_SHELL`.
    pub shell: String,
    /// `SGE_O_TZ`.
    pub tz: String,
    /// `SGE_O_TERM`.
    pub term: String,
    /// `SGE_O_WORKDIR`.
    pub workdir: String,
}

/// Everything about a job but its script.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The number that the submitter has claimed.
    pub id: JobId,
    /// `-N`.
    pub name: String,
    /// Milliseconds since 1970, by the submitter's clock.
    pub submitted_ms: i64,
    /// `-t`.
    pub array: Option<TaskRange>,
    /// `-tc`; 0 means no limit.
    pub task_limit: u32,
    /// `-p`.
    pub priority: i32,
    /// `-r`; `None`: as the queue says.
    pub rerun: Option<bool>,
    /// `-h`.
    pub hold: bool,
    /// `-A`.
    pub account: String,
    /// `-b y`: this command instead of a script.
    pub command: Option<String>,
    /// `-shell n`: the command directly, without a shell.
    pub no_shell: bool,
    /// `-S`.
    pub interpreter: Option<String>,
    /// The script's file name, for `qstat -j`.
    pub script_file: String,
    /// The arguments of the script or command.
    pub args: Vec<String>,
    /// `-cwd`, `-wd`; `None`: home.
    pub cwd: Option<String>,
    /// `-i`.
    pub stdin: Option<String>,
    /// `-o`.
    pub stdout: Option<String>,
    /// `-e`.
    pub stderr: Option<String>,
    /// `-j y`.
    pub join: bool,
    /// The variables of `-v` and `-V`.
    pub environment: BTreeMap<String, String>,
    /// Where it was submitted.
    pub origin: Origin,
    /// What it asks of the planner.
    #[serde(default, skip_serializing_if = "is_default")]
    pub request: Request,
    /// What it waits for before it may start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub waits: Waits,
    /// Its mail options and context variables.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: Notes,
    /// `-notify`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notify: bool,
    /// Set if the script has the directives of Slurm or PBS.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dialect: Option<Dialect>,
    /// An interactive job gets its command from the stream `ID.TOKEN`. This is the token.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stream: Option<String>,
    /// See [`NewJob::omitted`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted: Ranges,
    /// The end of `-t` as it was written, if that is no task: 20 in `1-20:2`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub written_last: Option<u64>,
    /// How its shell starts, by the cluster's settings at the time of the submission.
    #[serde(default, rename = "compatibility")]
    pub shell_rules: ShellRules,
    /// See [`NewJob::slurm`]. The paths of such a job are [Slurm's patterns](crate::slurm::file_name).
    #[serde(default, skip_serializing_if = "is_default")]
    pub slurm: Option<Box<SlurmJob>>,
    /// `-snapshot`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshot: Option<JobSnapshot>,
    /// `--freeze`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub frozen: Option<Box<Frozen>>,
    /// `--warm`: the absolute paths of the directories that the bricks read ahead.
    #[serde(default, skip_serializing_if = "is_default")]
    pub warm: Vec<String>,
    /// The bits of the submitter's umask that [`UMASK`] lacks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub extra_umask: u32,
    /// What the submitter's host calls the submitter. Release 0.4.0 neither writes nor reads it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub submitter: String,
    /// The group to which the submitter had changed, as with `newgrp`. Each host checks that the user belongs to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub group: Option<String>,
}

/// The other scheduler whose directives a script has, and what its variables need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dialect {
    /// `#SBATCH`.
    Slurm(Slurm),
    /// `#PBS`.
    Pbs(Pbs),
}

/// The options of a Slurm script that its variables and signals depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slurm {
    /// `--ntasks`.
    pub tasks: Option<u32>,
    /// `--ntasks-per-node`.
    pub tasks_per_node: Option<u32>,
    /// `--cpus-per-task`.
    pub cpus_per_task: Option<u32>,
    /// `--open-mode=append`.
    pub append: bool,
    /// `--signal`: the signal, and the seconds before the time limit.
    pub signal: Option<(i32, u64)>,
    /// Its `B:`: the signal is for the script's shell, and not for the programs that it runs.
    pub signals_shell: bool,
    /// The job begins with the variables of a login, as after `--export=NONE`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_login_environment: bool,
    /// The umask of `sbatch`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub umask: Option<u32>,
    /// `--distribution=cyclic`, which its steps inherit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_cyclic: bool,
}

impl Slurm {
    /// The same with the numbers of tasks and CPUs of other options.
    pub fn shaped_like(&self, job: &SlurmJob) -> Slurm {
        Slurm {
            tasks: job.tasks,
            tasks_per_node: job.tasks_per_node,
            cpus_per_task: job.cpus_per_task,
            ..self.clone()
        }
    }
}

/// The options of a PBS script that its variables depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pbs {
    /// `mpiprocs`: the lines of `PBS_NODEFILE` for each host, if not its slots.
    pub ranks_per_host: Option<u32>,
    /// `ompthreads`.
    pub threads: Option<u32>,
    /// The processors of one chunk.
    pub cpus: Option<u32>,
}

impl Spec {
    /// The tasks, also of a job that isn't an array.
    pub fn tasks(&self) -> TaskRange {
        self.array.unwrap_or(TaskRange::SINGLE)
    }

    /// Whether the job gets the variables and the placeholders of Grid Engine. A script for Slurm or PBS does not.
    pub fn is_for_grid_engine(&self) -> bool {
        self.dialect.is_none()
    }

    /// The array with the end that its user wrote. Scripts that work in steps stop there.
    pub fn written_array(&self) -> Option<TaskRange> {
        self.array.map(|array| TaskRange { last: self.written_last.unwrap_or(array.last), ..array })
    }

    /// See [`NewJob::full_name`].
    pub fn full_name(&self) -> &str {
        self.slurm.as_ref().map_or(&self.name, |slurm| slurm.full_name(&self.name))
    }

    /// What options can set.
    pub fn editable(&mut self, uid: u32) -> Editable<'_> {
        let Spec { id, array, name, account, priority, task_limit, rerun, request, waits, notes, .. } = self;
        Editable {
            id: *id,
            uid,
            array: *array,
            name,
            account,
            priority,
            task_limit,
            rerun,
            request,
            waits,
            notes,
        }
    }

    /// The reverse of [`Spec::job`], for what `qalter` can change.
    pub fn take_over(&mut self, new: &NewJob) {
        let NewJob { name, task_limit, priority, rerun, account, request, waits, notes, overrides, .. } =
            new.clone();
        (self.name, self.task_limit, self.priority, self.rerun, self.account) =
            (name, task_limit, priority, rerun, account);
        (self.request, self.waits, self.notes) = (Request::clone(&request), waits, notes);
        self.slurm.clone_from(&new.slurm);
        overrides.iter().for_each(|overrides| self.apply(overrides));
    }

    /// Takes over the changes to how the job is started.
    pub fn apply(&mut self, overrides: &Overrides) {
        let Overrides {
            cwd,
            stdin,
            stdout,
            stderr,
            join,
            interpreter,
            notify,
            environment,
            is_whole_environment,
            has_stored_environment: _,
        } = overrides.clone();
        self.cwd = cwd.or(self.cwd.take());
        self.stdin = stdin.or(self.stdin.take());
        self.stdout = stdout.or(self.stdout.take());
        self.stderr = stderr.or(self.stderr.take());
        self.interpreter = interpreter.or(self.interpreter.take());
        self.join = join.unwrap_or(self.join);
        self.notify = notify.unwrap_or(self.notify);
        self.environment.retain(|_, _| !is_whole_environment);
        self.environment.extend(environment);
    }

    /// Describes why it is invalid. It may come from an untrusted writer.
    pub fn fault(&self) -> Option<String> {
        if let Some(fault) = self.job(0, Default::default(), String::new()).fault() {
            return Some(fault);
        }
        let is_token = |token: &String| files::names::plain_name(token) && self.array.is_none();
        if self.stream.as_ref().is_some_and(is_token) != self.request.interactive
            || self.stream.is_some() != self.request.interactive
        {
            return Some("an interactive job needs a stream, and cannot be an array".into());
        }
        if self.slurm.is_some() && self.tasks().last > TASK_NUMBER_MAX {
            return Some(format!("the tasks of a Slurm job may have numbers up to {TASK_NUMBER_MAX}"));
        }
        if self
            .group
            .as_ref()
            .is_some_and(|name| !(1..=256).contains(&name.len()) || name.contains(char::is_control))
        {
            return Some("the name of its group must have 1 to 256 bytes, and no control character".into());
        }
        if self.command.as_ref().is_some_and(String::is_empty) {
            return Some("the command is empty".into());
        }
        if self.frozen.is_some() && self.request.image().is_some() {
            return Some("a job in a VM cannot have frozen directories".into());
        }
        if self.warm.len() > DIRS_MAX {
            return Some(format!("a job may warm {DIRS_MAX} directories"));
        }
        let texts = [&self.command, &self.interpreter, &self.cwd, &self.stdin, &self.stdout, &self.stderr];
        let nul = texts
            .into_iter()
            .flatten()
            .chain(&self.args)
            .chain(self.snapshot.iter().map(|snapshot| &snapshot.path))
            .chain(&self.warm)
            .chain(self.environment.values())
            .any(|t| t.contains('\0'));
        if nul || self.environment.keys().any(|k| k.is_empty() || k.contains(['\0', '='])) {
            return Some("there is a NUL in it".into());
        }
        self.frozen.as_ref()?.fault()
    }
}

fn content(spec: &Spec, script: &[u8]) -> Result<Vec<u8>> {
    let mut content = serde_json::to_vec(spec)
        .map_err(|e| Error::Config(format!("the job can't be written as JSON: {e}")))?;
    content.push(b'\n');
    content.extend_from_slice(script);
    Ok(content)
}

/// The file's bytes.
pub fn encode(spec: &Spec, script: &[u8], key: &UserKey) -> Result<Vec<u8>> {
    let content = content(spec, script)?;
    let line = format!("{} {}\n", key.name, key.sign(&content));
    // The previous release can read all other submissions.
    let version = if spec.frozen.is_some() || !spec.warm.is_empty() { KIND.version } else { formats::NEWEST };
    Ok(sealed::seal(Kind { version, ..KIND }, &[line.as_bytes(), &content].concat()))
}

/// The line with the signature, which is empty if there is none, and the rest.
fn split_signature(content: &[u8]) -> (&[u8], &[u8]) {
    match content.iter().position(|byte| *byte == b'\n') {
        Some(end) if !content.starts_with(b"{") => (&content[..end], &content[end + 1..]),
        _ => (&[], content),
    }
}

/// Whether its writer has finished the file. A file of a newer release counts as finished.
pub fn is_complete(file: &Found) -> bool {
    !matches!(sealed::open(KIND, &file.bytes, Path::new("")), Err(Error::Format { .. }))
}

/// The keys that a reader has looked up, by uid and name.
#[derive(Debug, Default)]
pub struct Keys(BTreeMap<(u32, String), UserKey>);

impl Keys {
    /// Checks that a file's owner has signed it.
    ///
    /// # Errors
    /// [`Error::Format`] if nothing proves that, and [`Error::Io`] if the key cannot be read.
    pub fn authenticate(&mut self, layout: &Layout, file: &Found, path: &Path) -> Result<()> {
        let unproven = || Error::Format {
            path: shown(path),
            reason: format!(
                "nothing proves that uid {} has sent it: its signature is missing or wrong",
                file.uid
            ),
        };
        let (line, content) = split_signature(sealed::open(KIND, &file.bytes, path)?);
        let words = std::str::from_utf8(line).ok().and_then(|line| line.split_once(' '));
        let (name, signature) = words.ok_or_else(unproven)?;
        let signature = blake3::Hash::from_hex(signature).map_err(|_| unproven())?;
        let id = (file.uid, name.to_owned());
        if !self.0.contains_key(&id) {
            let key = disk::optional(UserKey::read(&layout.keys(), name, file.uid))?;
            self.0.extend(key.map(|key| (id.clone(), key)));
        }
        let is_signed = self.0.get(&id).is_some_and(|key| key.sign(content) == signature);
        if is_signed { Ok(()) } else { Err(unproven()) }
    }
}

/// Reads a job's submission with this digest, wherever it is. `None` if it is missing or has changed.
///
/// # Errors
/// The file in the spool cannot be read, or the mount has an outage.
pub fn find(layout: &Layout, job: JobId, wanted: &str) -> Result<Option<Found>> {
    // In the order in which the file moves. Any user can take the name of a claim that is gone.
    for (path, is_public) in [(layout.claim(job), true), (layout.spooled(job), false)] {
        match disk::read_bounded(&path, SUBMISSION_MAX) {
            Ok(found) if digest(&found.bytes) == wanted => return Ok(Some(found)),
            Ok(_) | Err(Error::Format { .. }) => {}
            Err(error) if error.is_not_found() || (is_public && error.is_denied()) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Reads a file's bytes and checks all they say.
pub fn decode(bytes: &[u8], path: &Path) -> Result<(Spec, Vec<u8>)> {
    let refuse = |reason: String| Error::Format { path: shown(path), reason };
    let (_, content) = split_signature(sealed::open(KIND, bytes, path)?);
    let end =
        content.iter().position(|b| *b == b'\n').ok_or_else(|| refuse("it has no script part".into()))?;
    let mut spec: Spec = serde_json::from_slice(&content[..end]).map_err(|e| refuse(e.to_string()))?;
    if let Some(fault) = spec.fault() {
        return Err(refuse(fault));
    }
    shell_rules::convert(&mut spec);
    Ok((spec, content[end + 1..].to_vec()))
}

/// What the queue remembers to know the file again.
pub fn digest(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}

impl Spec {
    /// What the queue keeps of this submission.
    pub fn job(&self, uid: u32, (owner, group): (String, String), digest: String) -> NewJob {
        NewJob {
            id: self.id,
            name: self.name.clone(),
            owner,
            uid,
            group: self.group.clone().unwrap_or(group),
            submitted_ms: self.submitted_ms,
            array: self.array,
            omitted: self.omitted.clone(),
            task_limit: self.task_limit,
            priority: self.priority,
            rerun: self.rerun,
            hold: self.hold,
            account: self.account.clone(),
            digest,
            system_hold: false,
            request: self.request.clone().into(),
            waits: self.waits.clone(),
            notes: self.notes.clone(),
            overrides: None,
            slurm: self.slurm.clone(),
            first_task_number: None,
            has_dialect: self.dialect.is_some(),
            is_reshaped: false,
        }
    }
}

/// The job in a submission file, for a reader other than the master.
pub fn describe(file: &Found, path: &Path) -> Result<NewJob> {
    let person = users::by_uid(file.uid).ok().flatten();
    let names =
        person.map_or_else(|| (file.uid.to_string(), String::new()), |person| (person.name, person.group));
    Ok(decode(&file.bytes, path)?.0.job(file.uid, names, digest(&file.bytes)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn spec(id: u64) -> Spec {
        Spec {
            id: JobId(id),
            name: "job.sh".into(),
            submitted_ms: 5,
            account: "sge".into(),
            script_file: "job.sh".into(),
            ..Spec::default()
        }
    }

    /// A file in format 1.
    fn unsigned(spec: &Spec, script: &[u8]) -> Vec<u8> {
        sealed::seal(Kind { version: 1, ..KIND }, &content(spec, script).unwrap())
    }

    #[test]
    fn a_file_of_format_1_is_read() {
        let golden: &[u8] = b"brickyard submission 1 cd20cfc3 410\n{\"id\":7,\"name\":\"job.sh\",\"submitted_ms\":5,\"array\":null,\"task_limit\":0,\
            \"priority\":0,\"rerun\":null,\"hold\":false,\"account\":\"sge\",\"command\":null,\"no_shell\":false,\"interpreter\":null,\
            \"script_file\":\"job.sh\",\"args\":[],\"cwd\":null,\"stdin\":null,\"stdout\":null,\"stderr\":null,\"join\":false,\
            \"environment\":{},\"origin\":{\"home\":\"\",\"host\":\"\",\"log_name\":\"\",\"mail\":\"\",\"path\":\"\",\"shell\":\"\",\"tz\":\"\",\
            \"term\":\"\",\"workdir\":\"\"}}\n#!/bin/sh\n\xff\n";
        let (again, script) = decode(golden, Path::new("f")).unwrap();
        assert_eq!((again, script.as_slice()), (spec(7), b"#!/bin/sh\n\xff\n".as_slice()));
    }

    #[test]
    fn a_signature_holds_for_one_content_and_one_owner() {
        let (_dir, layout) = crate::testing::cluster();
        let (key, me) = (UserKey::own(&layout.keys()).unwrap(), rustix::process::geteuid().as_raw());
        let is_proven = |bytes: &[u8], uid| {
            let file = Found { bytes: bytes.to_vec(), uid, mode: 0o600, links: 1, mtime_s: 0 };
            Keys::default().authenticate(&layout, &file, Path::new("f")).is_ok()
        };
        let signed = encode(&spec(7), b"true\n", &key).unwrap();
        assert!(signed.starts_with(b"brickyard submission 5 "));
        assert_eq!(decode(&signed, Path::new("f")).unwrap(), (spec(7), b"true\n".to_vec()));
        assert!(is_proven(&signed, me) && !is_proven(&signed, me + 1));
        let content =
            String::from_utf8_lossy(sealed::open(KIND, &signed, Path::new("f")).unwrap()).into_owned();
        for (old, new) in [("\"id\":7", "\"id\":8"), ("true\n", "evil\n")] {
            assert!(!is_proven(&sealed::seal(KIND, content.replace(old, new).as_bytes()), me), "{new}");
        }
        assert!(!is_proven(&unsigned(&spec(7), b"true\n"), me));
    }

    #[test]
    fn impossible_jobs_are_refused_whoever_wrote_them() {
        let changes: [fn(&mut Spec); 12] = [
            |s| s.omitted = Ranges::from(vec![(0, 0)]),
            |s| s.stream = Some("../x".into()),
            |s| s.notes.mail_to = vec!["-oQ/tmp".into()],
            |s| s.request.parallel = Some(plan::request::Parallel::new("mpi", 0, 0)),
            |s| s.name = "../x".into(),
            |s| s.name = "7.1".into(),
            |s| s.name = "a\nb".into(),
            |s| s.array = Some(TaskRange { first: 1, last: 0, step: 1 }),
            |s| s.array = Some(TaskRange { first: 1, last: 100_000, step: 1 }),
            |s| s.priority = 5000,
            |s| s.account = "a:b".into(),
            |s| s.command = Some(String::new()),
        ];
        for change in changes {
            let mut bad = spec(1);
            change(&mut bad);
            assert!(decode(&unsigned(&bad, b""), Path::new("f")).is_err(), "{bad:?}");
        }
    }
}
