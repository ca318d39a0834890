//! What a job finds in its environment: the documented variables and what was exported at submission, nothing of the agent's.

use std::collections::BTreeMap;

use files::layout::Layout;
use plan::config::hosts::ARCH;
use queue::paths::QueuePaths;
use queue::variables::{PLACEHOLDERS, RUN};

use super::{dialects, scratch};
use crate::spool::Work;

/// Where programs are found when the job doesn't say otherwise.
pub(super) const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/local/sbin:/usr/sbin:/sbin";

/// Names the run's directory in the agent's spool; by it the processes of a run are known.
pub(crate) const SPOOL_DIR: &str = "SGE_JOB_SPOOL_DIR";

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
}

/// The whole environment, on top of the variables that the user has `exported`.
pub(crate) fn build(
    work: &Work,
    places: &JobPaths,
    exported: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let (spec, grant, hosts) = (&work.spec, &work.grant, work.hosts());
    // What the user exported comes first, so that it can't pretend to be another job.
    let mut env = exported;
    let is_stale = |name: &str| {
        matches!(name, "PE" | "PE_HOSTFILE" | "SGE_CKPT_ENV" | "SGE_CKPT_DIR")
            || (spec.dialect.is_some() && dialects::PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
    };
    env.retain(|name, _| !is_stale(name));
    let path = env.entry("PATH".into()).or_insert_with(|| DEFAULT_PATH.into());
    if hosts.len() > 1 {
        *path = format!("{}:{path}", Layout::new(work.root.as_ref()).bin(ARCH).display());
    }
    env.extend(grant.variables.clone());
    env.extend(dialects::variables(work).into_iter().map(|(name, value)| (name.to_owned(), value)));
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
    set("RESTARTED", if work.key.run > 1 { restarted } else { "0" });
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
    let program = std::env::current_exe().unwrap_or_else(|_| "/usr/bin/brickyard".into());
    set("SGE_BINARY_PATH", &program.parent().unwrap_or(&program).to_string_lossy());
    // The kernel adds these words after an upgrade has replaced the file.
    set("BRICKYARD_PROGRAM", program.to_string_lossy().trim_end_matches(" (deleted)"));
    env
}

/// The environment of an administrator's command. It has nothing that the user has exported, and the lower-case
/// variables that Grid Engine replaces in such commands.
pub(crate) fn for_hook(work: &Work, places: &JobPaths) -> BTreeMap<String, String> {
    let mut env = build(work, places, BTreeMap::new());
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
    ] {
        env.extend(env.get(same_as).map(|value| (name.to_owned(), value.clone())));
    }
    env
}

/// Replaces the [`PLACEHOLDERS`] and a leading `~` in a path.
pub(crate) fn expand(path: &str, work: &Work) -> String {
    let task = if work.spec.array.is_some() { work.key.task.0 } else { 0 };
    let (id, task) = (work.key.job.to_string(), task.to_string());
    let values = [work.person.home.as_str(), &work.person.name, &id, &work.spec.name, &work.host, &task];
    let mut out = String::new();
    let mut rest = path;
    if let Some(after) = path.strip_prefix('~')
        && (after.is_empty() || after.starts_with('/'))
    {
        out.push_str(&work.person.home);
        rest = after;
    }
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let tail = &rest[at + 1..];
        let braced = tail.starts_with('{');
        let name_start = &tail[usize::from(braced)..];
        let len =
            name_start.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(name_start.len());
        let name = &name_start[..len];
        let closed = !braced || name_start[len..].starts_with('}');
        match PLACEHOLDERS.into_iter().zip(values).find(|(known, _)| *known == name).filter(|_| closed) {
            Some((_, value)) => {
                out.push_str(value);
                rest = &name_start[len + usize::from(braced)..];
            }
            None => {
                out.push('$');
                rest = tail;
            }
        }
    }
    out.push_str(rest);
    out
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
            ("$USERS", "$USERS"),
            ("a$", "a$"),
            ("${USER", "${USER"),
            ("", ""),
        ] {
            assert_eq!(expand(path, &work), want);
        }
        work.spec.array = TaskRange::new(1, 9, 1);
        work.key.task = TaskId(4);
        assert_eq!(expand("$TASK_ID", &work), "4");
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
