//! What a job finds in its environment: the documented variables and what was exported at submission, nothing of the agent's.

use std::collections::BTreeMap;
use std::path::Path;

use files::layout::Layout;
use plan::config::hosts::ARCH;
use queue::paths::QueuePaths;
use queue::variables::{self, RUN, SNAPSHOT};
use steps::CGROUPS_VARIABLE;

use super::{binding, dialects, gpus, scratch, slurm};
use crate::spool::Work;

/// Where programs are found when the job doesn't say otherwise.
pub(super) const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin";

/// The same in Grid Engine.
const GRID_ENGINE_PATH: &str = "/usr/local/bin:/bin:/usr/bin";

/// Names the run's directory in the agent's spool; by it the processes of a run are known.
pub(crate) const SPOOL_DIR: &str = "SGE_JOB_SPOOL_DIR";
/// The same in a Slurm job.
pub(crate) const SLURM_SPOOL_DIR: &str = variables::SLURM_SPOOL_DIR;

/// Paths that are known only when the job is about to begin.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobPaths {
    pub cwd: String,
    pub stdin: String,
    pub stdout: String,
    pub stderr: String,
    pub script: String,
    pub spool: String,
    pub tmpdir: String,
    /// The cgroups in which `srun` makes those of steps.
    pub step_cgroups: Vec<String>,
}

/// The whole environment, on top of the variables that the user has `exported`.
pub(crate) fn build(
    work: &Work,
    places: &JobPaths,
    exported: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut env = match slurm::options(work) {
        Some(options) => slurm::environment(work, options, places, exported),
        None => of_qsub(work, places, exported),
    };
    // Those of the job that has submitted this one would take its steps.
    env.remove(CGROUPS_VARIABLE);
    let cgroups =
        (!places.step_cgroups.is_empty()).then(|| (CGROUPS_VARIABLE, places.step_cgroups.join(":")));
    let cores = binding::variable(work).map(|cpus| ("SGE_BINDING", cpus));
    let of_host = gpus::variables(&work.grant).into_iter().chain(cgroups).chain(cores);
    // A guest has none of the host's devices.
    env.extend(
        of_host.filter(|_| work.grant.machine.is_none()).map(|(name, value)| (name.to_owned(), value)),
    );
    env
}

fn of_qsub(work: &Work, places: &JobPaths, exported: BTreeMap<String, String>) -> BTreeMap<String, String> {
    if !work.spec.is_for_grid_engine() || work.grant.machine.is_some() {
        return common(work, places, exported);
    }
    let defaults =
        [("PATH", GRID_ENGINE_PATH), ("TERM", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut env = common(work, places, defaults.into_iter().chain(exported).collect());
    // The start command of a parallel environment can put programs there.
    env.entry("PATH".into()).and_modify(|path| *path = format!("{}:{path}", places.tmpdir));
    env.extend(work.spec.stream.is_none().then(|| ("SHELL".to_owned(), super::script::shell(work))));
    env.extend(work.spec.written_last.map(|last| ("SGE_TASK_LAST".to_owned(), last.to_string())));
    env.remove("SGE_BINDING");
    env
}

/// The variables that every dialect has.
fn common(work: &Work, places: &JobPaths, exported: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let (spec, grant, hosts) = (&work.spec, &work.grant, work.hosts());
    // What the user exported comes first, so that it can't pretend to be another job.
    let mut env = exported;
    let is_stale = |name: &str| {
        matches!(name, "PE" | "PE_HOSTFILE" | "SGE_CKPT_ENV" | "SGE_CKPT_DIR" | SLURM_SPOOL_DIR | SNAPSHOT)
            || (spec.dialect.is_some() && dialects::PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
    };
    env.retain(|name, _| !is_stale(name));
    let path = env.entry("PATH".into()).or_insert_with(|| DEFAULT_PATH.into());
    if hosts.len() > 1 {
        *path = format!("{}:{path}", Layout::new(work.root.as_ref()).bin(ARCH).display());
    }
    env.extend(grant.variables.clone());
    let of_dialect = dialects::variables(work).into_iter().chain(slurm::granted(work));
    env.extend(of_dialect.map(|(name, value)| (name.to_owned(), value)));
    let mut set = |key: &str, value: &str| env.insert(key.to_owned(), value.to_owned());
    let person = &work.person;
    set("HOME", &person.home);
    set("SHELL", &person.shell);
    set("USER", &person.name);
    set("LOGNAME", &person.name);
    set("PWD", &places.cwd);
    set("TMPDIR", &places.tmpdir);
    set("TMP", &places.tmpdir);
    let id = work.key.job.to_string();
    set("JOB_ID", &id);
    set("JOB_NAME", &spec.name);
    set("REQUEST", &spec.name);
    set("REQNAME", &spec.name);
    set("JOB_SCRIPT", &places.script);
    set("ENVIRONMENT", if spec.stream.is_some() { "INTERACTIVE" } else { "BATCH" });
    set(RUN, &work.key.to_string());
    set("QUEUE", &work.queue.name);
    set("HOSTNAME", &work.host);
    set("SGE_ACCOUNT", &spec.account);
    let restarted = if grant.checkpoint.is_some() { "2" } else { "1" };
    set("RESTARTED", if work.restarts() > 0 { restarted } else { "0" });
    set("NSLOTS", &hosts.iter().map(|(_, slots)| slots).sum::<u32>().to_string());
    set("NHOSTS", &hosts.len().to_string());
    set("NQUEUES", &hosts.len().to_string());
    if let Some(name) = &grant.parallel {
        set("PE", name);
        set("PE_HOSTFILE", &scratch::host_file(work).to_string_lossy());
    }
    if let Some(saving) = &grant.checkpoint {
        set("SGE_CKPT_ENV", &saving.name);
        set("SGE_CKPT_DIR", &saving.directory.as_ref().map_or(places.cwd.clone(), |dir| expand(dir, work)));
    }
    if let Some(snapshot) = &spec.snapshot {
        set(SNAPSHOT, &snapshot.path);
    }
    set("SGE_BINDING", "");
    match &spec.array {
        Some(array) => {
            set("SGE_TASK_ID", &work.key.task.to_string());
            set("SGE_TASK_FIRST", &array.first.to_string());
            set("SGE_TASK_LAST", &array.last.to_string());
            set("SGE_TASK_STEPSIZE", &array.step.to_string());
        }
        None => {
            for key in ["SGE_TASK_ID", "SGE_TASK_FIRST", "SGE_TASK_LAST", "SGE_TASK_STEPSIZE"] {
                set(key, "undefined");
            }
        }
    }
    set("SGE_CWD_PATH", &places.cwd);
    set("SGE_STDIN_PATH", &places.stdin);
    set("SGE_STDOUT_PATH", &places.stdout);
    set("SGE_STDERR_PATH", &places.stderr);
    set(SPOOL_DIR, &places.spool);
    let origin = &spec.origin;
    for (key, value) in [
        ("SGE_O_HOME", &origin.home),
        ("SGE_O_HOST", &origin.host),
        ("SGE_O_LOGNAME", &origin.log_name),
        ("SGE_O_MAIL", &origin.mail),
        ("SGE_O_PATH", &origin.path),
        ("SGE_O_SHELL", &origin.shell),
        ("SGE_O_TZ", &origin.tz),
        ("SGE_O_TERM", &origin.term),
        ("SGE_O_WORKDIR", &origin.workdir),
    ] {
        if !value.is_empty() {
            set(key, value);
        }
    }
    set("SGE_ROOT", &work.root);
    set("SGE_CELL", "default");
    set("SGE_ARCH", ARCH);
    set("ARC", ARCH);
    let program = program();
    set("SGE_BINARY_PATH", &Path::new(&program).parent().unwrap_or(Path::new("/")).to_string_lossy());
    set("BRICKYARD_PROGRAM", &program);
    env
}

/// The path of this program.
pub(super) fn program() -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| "/usr/bin/brickyard".into());
    // The kernel adds these words after an upgrade has replaced the file.
    program.to_string_lossy().trim_end_matches(" (deleted)").to_owned()
}

/// The environment of an administrator's command. It has nothing that the user has exported, and the lower-case
/// variables that Grid Engine replaces in such commands.
pub(crate) fn for_hook(work: &Work, places: &JobPaths) -> BTreeMap<String, String> {
    let mut env = common(work, places, BTreeMap::new());
    for (name, same_as) in [
        ("host", "HOSTNAME"),
        ("job_owner", "USER"),
        ("job_id", "JOB_ID"),
        ("job_name", "JOB_NAME"),
        ("ja_task_id", "SGE_TASK_ID"),
        ("queue", "QUEUE"),
        ("pe", "PE"),
        ("pe_hostfile", "PE_HOSTFILE"),
        ("pe_slots", "NSLOTS"),
        ("ckpt_dir", "SGE_CKPT_DIR"),
        ("sge_root", "SGE_ROOT"),
        ("sge_cell", "SGE_CELL"),
        ("stdin_path", "SGE_STDIN_PATH"),
        ("stdout_path", "SGE_STDOUT_PATH"),
        ("stderr_path", "SGE_STDERR_PATH"),
    ] {
        env.extend(env.get(same_as).map(|value| (name.to_owned(), value.clone())));
    }
    env.insert("merge_stderr".into(), u8::from(work.spec.join).to_string());
    env
}

/// Replaces the [placeholders](variables::PLACEHOLDERS) and a leading `~` or `~USER` in a path.
pub(crate) fn expand(path: &str, work: &Work) -> String {
    let task = if work.spec.array.is_some() { work.key.task.0 } else { 0 };
    let (id, task) = (work.key.job.to_string(), task.to_string());
    let values = [work.person.home.as_str(), &work.person.name, &id, &work.spec.name, &work.host, &task];
    let (first, below) = path.split_at(path.find('/').unwrap_or(path.len()));
    let home = first.strip_prefix('~').and_then(|user| match user {
        "" => Some(work.person.home.clone()),
        // As in a shell, the name of an unknown user stays.
        _ => Some(files::users::by_name(user).ok()??.home),
    });
    let (mut out, mut rest) = home.map_or((String::new(), path), |home| (home, below));
    while let Some((before, tail)) = rest.split_once('$') {
        out.push_str(before);
        match variables::placeholder(tail, work.spec.is_for_grid_engine()) {
            Some(found) => {
                out.push_str(&format!("{:0>1$}", values[found.index], found.width));
                rest = found.rest;
            }
            None => {
                out.push('$');
                rest = tail;
            }
        }
    }
    out + rest
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use plan::config::queues::ShellStartMode;
    use plan::{JobId, RunKey, TaskId, TaskRange};
    use queue::message::QueueView;

    use super::*;
    use crate::spool::User;

    pub(crate) fn work() -> Work {
        Work {
            rerun: false,
            lease: None,
            grant: Default::default(),
            key: RunKey { job: JobId(7), task: TaskId(1), run: 1 },
            person: User {
                name: "ann".into(),
                uid: 1000,
                gid: 100,
                home: "/home/ann".into(),
                shell: "/bin/bash".into(),
            },
            queue: QueueView {
                name: "all.q".into(),
                shell: "/bin/sh".into(),
                shell_start_mode: ShellStartMode::PosixCompliant,
                tmpdir: "/tmp".into(),
            },
            host: "node1".into(),
            root: "/mnt/.cluster".into(),
            cluster: "0123456789abcdef0123456789abcdef".into(),
            spec: crate::testing::spec(7),
        }
    }

    #[test]
    fn placeholders_are_grid_engines() {
        let mut work = work();
        for (path, want) in [
            ("$HOME/x", "/home/ann/x"),
            ("~/x", "/home/ann/x"),
            ("~other/x", "~other/x"),
            ("$JOB_NAME.$JOB_ID.$TASK_ID.$HOSTNAME.log", "job.sh.7.0.node1.log"),
            ("${USER}s", "anns"),
            ("a$", "a$"),
            ("${USER", "${USER"),
            ("", ""),
        ] {
            assert_eq!(expand(path, &work), want);
        }
        work.spec.array = TaskRange::new(1, 9, 1);
        work.key.task = TaskId(4);
        assert_eq!(expand("$TASK_ID ${TASK_ID%3} ${TASK_ID%99}", &work), "4 004 ${TASK_ID%99}");
        assert_eq!(expand("$USERS_$JOB_ID_x", &work), "annS_7_x");
    }

    #[test]
    fn a_job_sees_the_documented_variables_and_none_of_the_agents() {
        let env = build(
            &work(),
            &JobPaths { cwd: "/home/ann".into(), tmpdir: "/tmp/7.1.all.q".into(), ..JobPaths::default() },
            BTreeMap::from([("MINE".into(), "1".into()), ("JOB_ID".into(), "999".into())]),
        );
        for (key, value) in [
            ("JOB_ID", "7"),
            ("MINE", "1"),
            ("SGE_TASK_ID", "undefined"),
            ("ENVIRONMENT", "BATCH"),
            ("RESTARTED", "0"),
            ("TMP", "/tmp/7.1.all.q"),
            ("QUEUE", "all.q"),
            ("HOME", "/home/ann"),
            ("NSLOTS", "1"),
        ] {
            assert_eq!(env.get(key).map(String::as_str), Some(value), "{key}");
        }
        assert!(!env.contains_key("CARGO"), "the environment of this process leaks");
    }
}
