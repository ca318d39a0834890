//! The second stage: a new single-threaded process that switches to the user and executes the job or one of its helpers.
//!
//! It is a separate process because a change of user is safe only without other threads. It also opens the output files,
//! enters the directory and finds the program with the user's rights, and not the agent's.

use std::convert::Infallible;
use std::fs::File;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use files::disk::Disk;
use files::users;
use ha::attributes::{self, Reach};
use ha::oom;
use plan::Exit;
use plan::config::queues::split_user;
use plan::record::failed;
use queue::submission::{Dialect, UMASK};

use super::environment::{self, DEFAULT_PATH, JobPaths};
use super::frozen::Entrance;
use super::mount::MountProbe;
use super::script::{self, Outputs};
use super::stage::{Login, Role, Stage};
use super::{binding, cgroup, in_vm, login_limits, remote, rlimits, scratch, slurm};
use crate::spool::{self, Membership, Work};

/// First word of a refusal's text.
const REFUSED: &str = "refused";
/// The same where the mount was away.
const AWAY: &str = "away";

/// Why a job couldn't be begun.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// Grid Engine's code.
    pub failed: u32,
    /// In words.
    pub reason: String,
    /// The mount was away: it isn't the job's fault.
    pub away: bool,
}

impl Refusal {
    pub fn new(failed: u32, reason: String) -> Refusal {
        Refusal { failed, reason, away: false }
    }

    pub fn into_exit(self) -> Exit {
        Exit {
            failed: self.failed,
            exit_status: 1,
            reason: self.reason,
            unbegun: self.away,
            ..Exit::default()
        }
    }

    fn text(&self) -> String {
        let word = if self.away { AWAY } else { REFUSED };
        format!("{word} {} {}\n", self.failed, self.reason.replace('\n', " "))
    }

    /// Reads what [`main`] wrote; `None` if that isn't one.
    pub fn parse(text: &str) -> Option<Refusal> {
        let (word, rest) = text.trim_end().split_once(' ')?;
        let away = match word {
            AWAY => true,
            REFUSED => false,
            _ => return None,
        };
        let (code, reason) = rest.split_once(' ')?;
        Some(Refusal { failed: code.parse().ok()?, reason: reason.to_owned(), away })
    }
}

pub(super) fn before(reason: String) -> Refusal {
    Refusal::new(failed::BEFORE_JOB, reason)
}

/// Takes on its role; returns only when that fails, after saying why on stderr.
pub(super) fn main(stage: files::Result<Stage<'_>>) -> u8 {
    // Kept aside, as stderr itself becomes the job's.
    let mut supervisor = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), 3).ok().map(File::from);
    let Err(refusal) =
        stage.map_err(|e| before(e.to_string())).and_then(|stage| enter(stage, &mut supervisor));
    let is_told = supervisor.is_some_and(|mut pipe| pipe.write_all(refusal.text().as_bytes()).is_ok());
    if is_told { 1 } else { 2 }
}

fn enter(stage: Stage<'_>, supervisor: &mut Option<File>) -> Result<Infallible, Refusal> {
    let Stage { role, dir, mut work, lock, view, login } = stage;
    let script = (role == Role::Job && work.spec.command.is_none()).then(|| super::script_path(dir));
    let script = script.map(|path| path.read_link().unwrap_or(path));
    // Opened while we still may: the spool's parents needn't be open to the user.
    let open =
        |path: &Path| File::open(path).map_err(|e| before(format!("can't open {}: {e}", path.display())));
    let script_file = script.as_deref().map(open).transpose()?;
    rustix::process::setsid().map_err(|e| before(format!("no session of its own: {e}")))?;
    ha::inherited::reset_signals().map_err(|e| before(format!("can't reset signals: {e}")))?;
    if let Some(lock) = lock {
        // The job's session stays fenced even if its shepherd is killed.
        attributes::join_guard(&lock, Reach::Descendants)
            .map_err(|e| Refusal { away: true, ..before(format!("can't join the run's guard: {e}")) })?;
    }
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let cwd = work.spec.cwd.clone().unwrap_or_else(|| work.person.home.clone());
    let mut places =
        JobPaths { cwd, spool: text(dir), tmpdir: text(&scratch::path(&work)), ..JobPaths::default() };
    let login = login.map_or_else(|| Login::read(&work.person), |known| Ok(known.clone()));
    let chosen = chosen_group(&work)?;
    chosen.into_iter().for_each(|gid| work.to_mut().person.gid = gid);
    let hook = role.hook(&work);
    let other_user = hook.and_then(split_user);
    let ranked = if other_user.is_some() { oom::drop_protection() } else { oom::set(oom::JOB) };
    ranked.map_err(|e| before(format!("can't set its oom_score_adj: {e}")))?;
    if let Some((user, line)) = other_user {
        return run_as(user, &work, dir, &places, role, line);
    }
    let is_job = matches!(role, Role::Job | Role::Tasks);
    let membership = if is_job { confine(dir, &work)? } else { Membership::default() };
    places.step_cgroups = membership.steps.iter().map(|dir| text(dir)).collect();
    if is_job && work.grant.nice != 0 {
        rustix::process::setpriority_process(None, work.grant.nice)
            .map_err(|e| before(format!("can't set nice: {e}")))?;
    }
    let Login { mut limits, groups } = login.map_err(|e| before(e.to_string()))?;
    if is_job {
        rlimits::add_grant(&mut limits, &work.grant, membership.has_limits, work.spec.slurm.is_some());
    }
    rlimits::raise(&limits).map_err(cant_limit)?;

    let cant_enter = |error: std::io::Error| before(format!("can't enter its frozen view: {error}"));
    let entrance = view.as_deref().map(Entrance::open).transpose().map_err(cant_enter)?;
    let machine = work.grant.machine.as_deref().filter(|_| role == Role::Job);
    let groups = groups.into_iter().chain(chosen).chain(machine.and_then(|_| vm::qemu::kvm_group()));
    users::become_member(&work.person.name, work.person.uid, work.person.gid, groups).map_err(before)?;
    // The job must die with its shepherd, or it would run without occupying a slot. A change of user clears this
    // setting, so it comes afterwards.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|e| before(format!("can't be tied to the supervisor: {e}")))?;

    rustix::process::umask(umask(&work).into());
    let mount = MountProbe::now(Path::new(&work.root));
    let limit = || rlimits::set(&limits).map_err(cant_limit);
    let begin = || {
        // The output files are live even in a frozen directory, where they are by default.
        let mut outputs = None;
        if let Some(entrance) = entrance {
            let has_files = role != Role::Tasks && work.spec.stream.is_none();
            outputs = has_files.then(|| open_outputs(&work, &mut places, role)).transpose()?;
            entrance.enter().map_err(cant_enter)?;
        }
        change_directory(&mut places, role)?;
        if role == Role::Job {
            require_snapshot(&work)?;
        }
        if let Role::Notice(interruption) = role {
            let line = format!("{}\n", interruption.notice(&work));
            let mut stderr = outputs.map_or_else(|| open_outputs(&work, &mut places, role), Ok)?.stderr;
            stderr
                .write_all(line.as_bytes())
                .map_err(|e| before(format!("can't write to {}: {e}", places.stderr)))?;
            std::process::exit(0);
        }
        if let Some(machine) = machine {
            let stdin = script::open_input(&work, &mut places, true)?;
            let files = open_outputs(&work, &mut places, role)?;
            remote::survive_failed_writes();
            let booting = limit().and_then(|()| in_vm::boot(&work, machine, places, script_file, stdin))?;
            detach(supervisor)?;
            std::process::exit(in_vm::finish(booting, &files.stdout, &files.stderr));
        }
        let mut command = match (role, hook, &work.spec.stream) {
            (_, Some(line), _) => hook_command(&work, &places, role, line),
            (Role::Tasks, ..) | (_, _, Some(_)) => {
                return limit().and_then(|()| serve(&work, &places, role, supervisor));
            }
            _ => batch_command(&work, &mut places, script.as_deref(), script_file)?,
        };
        redirect(&mut command, &work, &mut places, role, outputs)?;
        if hook.is_none() {
            let exported =
                slurm::exported(&work).map_err(|e| before(format!("can't run the login shell: {e}")))?;
            command.env_clear().envs(environment::build(&work, &places, exported));
        } else {
            // The paths of the job's files are known only now.
            command.envs(environment::for_hook(&work, &places));
        }
        limit()?;
        Err(exec(&mut command, supervisor.as_ref()))
    };
    begin().map_err(|refusal| Refusal { away: mount.was_interrupted(), ..refusal })
}

/// The group to which the user had changed at the submission. Nothing but this host's user database proves the right to it.
pub(super) fn chosen_group(work: &Work) -> Result<Option<u32>, Refusal> {
    let Some(group) = &work.spec.group else { return Ok(None) };
    let spool::User { name, uid, gid, .. } = &work.person;
    let chosen =
        users::number_of_group(group).filter(|chosen| *uid == 0 || users::is_in_group(name, *gid, *chosen));
    chosen
        .map(Some)
        .ok_or_else(|| before(format!("{name} does not belong to the group {group} on {}", work.host)))
}

/// The umask of the processes that run as the job's user.
pub(super) fn umask(work: &Work) -> u32 {
    let least = slurm::options(work).and_then(|options| options.umask).unwrap_or(UMASK);
    (least | work.spec.extra_umask) & 0o777
}

/// Joins the run's cgroups, and binds this process to the run's CPUs.
fn confine(dir: &Path, work: &Work) -> Result<Membership, Refusal> {
    let membership = spool::read_membership(dir).map_err(|e| before(e.to_string()))?;
    cgroup::join(&membership).map_err(|e| before(format!("can't join its cgroup: {e}")))?;
    binding::set_affinity(None, &work.grant.cpus)
        .map_err(|e| before(format!("can't bind to its CPUs: {e}")))?;
    Ok(membership)
}

fn cant_limit(error: impl std::fmt::Display) -> Refusal {
    before(format!("can't set its limits: {error}"))
}

/// Executes an administrator's command as the user that it names. For `root` that means the agent's rights. The command
/// gets no directory that the job's user can change.
fn run_as(
    user: &str,
    work: &Work,
    dir: &Path,
    places: &JobPaths,
    role: Role,
    line: &str,
) -> Result<Infallible, Refusal> {
    let tmpdir = dir.join("tmp");
    Disk::default().make_dir(&tmpdir, 0o700).map_err(|e| before(e.to_string()))?;
    // The fault is the queue's, as that of a command that fails.
    let code = if matches!(role, Role::Before(_)) { failed::PROLOG } else { failed::EPILOG };
    let refuse = |why: String| Refusal::new(code, format!("can't run `{line}` as {user}: {why}"));
    let person = if user == "root" { users::me().map(Some) } else { users::by_name(user) };
    let person =
        person.map_err(|e| refuse(e.to_string()))?.ok_or_else(|| refuse("there is no such user".into()))?;
    let person = spool::User::from(person);
    let limits = login_limits::read(&person).map_err(cant_limit)?;
    rlimits::raise(&limits).map_err(cant_limit)?;
    if user != "root" {
        super::own(&tmpdir, &person).map_err(|e| before(e.to_string()))?;
        users::become_user(&person.name, person.uid, person.gid, None).map_err(refuse)?;
    }
    rlimits::set(&limits).map_err(cant_limit)?;
    let mut command = hook_command(work, places, role, line);
    command.current_dir("/").envs([
        ("HOME", "/"),
        ("PWD", "/"),
        ("SHELL", "/bin/sh"),
        ("PATH", DEFAULT_PATH),
    ]);
    command.envs([("TMPDIR", &tmpdir), ("TMP", &tmpdir)]).env("job_tmpdir", &places.tmpdir);
    Err(exec(command.stderr(Stdio::null()), None))
}

fn change_directory(places: &mut JobPaths, role: Role) -> Result<(), Refusal> {
    match std::env::set_current_dir(&places.cwd) {
        // A job need not use its other hosts' files at all.
        Err(_) if role == Role::Tasks => places.cwd.clone_from(&places.tmpdir),
        Err(e) => {
            // Snakemake looks for Grid Engine's words.
            return Err(Refusal::new(failed::CHDIR, format!("can't chdir to {}: {e}", places.cwd)));
        }
        Ok(()) => {}
    }
    Ok(())
}

/// Refuses a job of `qsub -snapshot` whose snapshot is gone.
fn require_snapshot(work: &Work) -> Result<(), Refusal> {
    let Some(path) = work.spec.snapshot.as_ref().map(|snapshot| &snapshot.path) else { return Ok(()) };
    let reason = match Path::new(path).try_exists() {
        Ok(true) => return Ok(()),
        Ok(false) => format!("its snapshot {path} was deleted, or isn't on this host; submit the job again"),
        Err(e) => format!("can't reach its snapshot {path}: {e}"),
    };
    Err(Refusal::new(failed::CHDIR, reason))
}

fn hook_command(work: &Work, places: &JobPaths, role: Role, line: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).env_clear().envs(environment::for_hook(work, places));
    match role {
        Role::After { job_status, .. } => command.env("SGE_JOBEXIT_STAT", job_status.to_string()),
        Role::Checkpoint { job_pid } => command.env("job_pid", job_pid.to_string()),
        _ => &mut command,
    };
    command
}

fn batch_command(
    work: &Work,
    places: &mut JobPaths,
    script: Option<&Path>,
    file: Option<File>,
) -> Result<Command, Refusal> {
    let (program, args, script_name) = script::command_line(work, script, file)?;
    places.script = script_name;
    Ok(super::shell::command(&work.spec, program, args))
}

/// Connects a command to the job's files, whose `outputs` may be open already. An interactive job has none.
fn redirect(
    command: &mut Command,
    work: &Work,
    places: &mut JobPaths,
    role: Role,
    outputs: Option<Outputs>,
) -> Result<(), Refusal> {
    if work.spec.stream.is_some() {
        command.stderr(Stdio::null());
        return Ok(());
    }
    let stdin = script::open_input(work, places, role == Role::Job)?;
    let outputs = outputs.map_or_else(|| open_outputs(work, places, role), Ok)?;
    command.stdout(outputs.stdout).stderr(outputs.stderr);
    if role == Role::Job {
        command.stdin(stdin);
    }
    Ok(())
}

fn open_outputs(work: &Work, places: &mut JobPaths, role: Role) -> Result<Outputs, Refusal> {
    // Grid Engine appends to output files. The other two replace them, and a rerun of `qsub` keeps what is there.
    let replaces = work
        .spec
        .dialect
        .as_ref()
        .is_some_and(|dialect| !matches!(dialect, Dialect::Slurm(slurm) if slurm.append));
    let is_first_stage = role == if work.grant.before.is_empty() { Role::Job } else { Role::Before(0) };
    let is_fresh = work.restarts() == 0 || work.spec.slurm.is_some();
    Outputs::open(work, places, replaces && is_first_stage && is_fresh, role == Role::Job)
}

/// Closes the pipe to the shepherd, which takes that for the start of the job.
fn detach(supervisor: &mut Option<File>) -> Result<(), Refusal> {
    let null = File::options().write(true).open("/dev/null");
    null.and_then(|null| Ok(nix::unistd::dup2_stderr(null)?))
        .map_err(|e| before(format!("can't open /dev/null: {e}")))?;
    *supervisor = None;
    Ok(())
}

/// Returns only if that fails.
fn exec(command: &mut Command, supervisor: Option<&File>) -> Refusal {
    if let Some(supervisor) = supervisor {
        // It only makes the accounting of the job's memory exact.
        let _told = super::memory::report_stage(supervisor);
    }
    let error = command.exec();
    Refusal::new(failed::SHELL, format!("can't execute {}: {error}", command.get_program().to_string_lossy()))
}

/// Becomes the server of the run's streams.
fn serve(
    work: &Work,
    places: &JobPaths,
    role: Role,
    supervisor: &mut Option<File>,
) -> Result<Infallible, Refusal> {
    let token = work.spec.stream.as_ref().filter(|_| role == Role::Job);
    remote::survive_failed_writes();
    let ends =
        token.map(|token| remote::accept(work, token)).transpose().map_err(|e| before(e.to_string()))?;
    detach(supervisor)?;
    let Some(ends) = ends else { remote::serve_tasks(work, places) };
    // Without its client the session has ended as by a hangup.
    std::process::exit(
        remote::serve(work, places, ends).unwrap_or(128 + rustix::process::Signal::HUP.as_raw()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_survives_the_pipe() {
        let refusal = Refusal::new(26, "can't open /x: denied".into());
        assert_eq!(refusal.text(), "refused 26 can't open /x: denied\n");
        let away = Refusal { away: true, ..refusal.clone() };
        for refusal in [refusal, away] {
            assert_eq!(Refusal::parse(&refusal.text()), Some(refusal));
        }
        assert_eq!(Refusal::parse(""), None);
        assert_eq!(Refusal::parse("sh: something"), None);
    }
}
