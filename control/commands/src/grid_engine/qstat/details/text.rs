//! The details with Grid Engine's keys, in its order.

use std::io::{self, Write};

use plan::NewJob;
use plan::config::settings::Settings;
use queue::local_time;
use queue::submission::Spec;

use super::{Details, bound_cpus, joined, line, most_slots, one_line, paths, recipients, special_qos};

/// The lines of one job.
#[derive(Debug, Default)]
struct Sheet(String);

impl Sheet {
    fn add(&mut self, key: &str, value: impl ToString) {
        self.0 += &line(key, &value.to_string());
    }

    /// Only if there is a value.
    fn some(&mut self, key: &str, value: Option<impl ToString>) {
        let value = value.map(|value| value.to_string()).filter(|value| !value.is_empty());
        value.into_iter().for_each(|value| self.add(key, value));
    }

    fn list<T: ToString>(&mut self, key: &str, values: impl IntoIterator<Item = T>) {
        self.some(key, Some(joined(values)));
    }

    /// `between` stands between the host and the path of each entry.
    fn paths(&mut self, key: &str, between: &str, list: Option<&String>) {
        let entries = list.into_iter().flat_map(|list| paths(list));
        self.list(
            key,
            entries.map(|(host, path)| {
                format!("{}{between}{path}", if host.is_empty() { "NONE" } else { host })
            }),
        );
    }

    /// The lines up to the parallel environment.
    fn options(&mut self, settings: &Settings, new: &NewJob, spec: Option<&Spec>) {
        let (request, notes) = (&new.request, &new.notes);
        if let Some(origin) = spec.map(|spec| &spec.origin) {
            self.some("sge_o_home", Some(&origin.home));
            self.some("sge_o_log_name", Some(&origin.log_name));
            self.some("sge_o_path", Some(&origin.path));
            self.some("sge_o_shell", Some(&origin.shell));
            self.some("sge_o_tz", Some(&origin.tz));
            self.add("sge_o_workdir", &origin.workdir);
            self.add("sge_o_host", &origin.host);
        }
        self.some("execution_time", new.waits.until_ms.map(|ms| local_time::long(ms / 1000)));
        self.add("account", &new.account);
        self.some("checkpoint_object", request.checkpoint.as_ref().map(|ckpt| &ckpt.name));
        self.some("cwd", spec.and_then(|spec| spec.cwd.as_ref()));
        self.some("snapshot", spec.and_then(|spec| spec.snapshot.as_ref()).map(|snapshot| &snapshot.path));
        if let Some(frozen) = spec.and_then(|spec| spec.frozen.as_ref()) {
            self.list("freeze", frozen.dirs.iter().map(|dir| dir.live().display().to_string()));
            self.list("freeze_except", frozen.except.iter().map(|dir| dir.live().display().to_string()));
            self.some("freeze_snapshot", Some(&frozen.snapshot));
        }
        self.list("warm", spec.iter().flat_map(|spec| &spec.warm));
        self.paths("stderr_path_list", ":NONE:", spec.and_then(|spec| spec.stderr.as_ref()));
        self.some("reserve", notes.reserve.then_some("y"));
        self.some("merge", spec.and_then(|spec| spec.join.then_some("y")));
        self.some("hard resource_list", Some(settings.show_requests(&request.hard)));
        self.list("counted per host", &request.per_host);
        self.some("soft resource_list", Some(settings.show_requests(&request.soft)));
        self.some(
            "mail_options",
            Some(String::from_iter("abefs".chars().filter(|letter| notes.mail_at.contains(*letter)))),
        );
        self.list("mail_list", recipients(new, spec));
        self.some("notify", spec.map(|spec| if spec.notify { "TRUE" } else { "FALSE" }));
        self.add("job_name", &new.name);
        self.paths("stdout_path_list", ":NONE:", spec.and_then(|spec| spec.stdout.as_ref()));
        self.paths("stdin_path_list", ":NONE:", spec.and_then(|spec| spec.stdin.as_ref()));
        self.some("priority", Some(new.priority).filter(|priority| *priority != 0));
        self.add("jobshare", notes.job_share);
        self.list("hard_queue_list", &request.queues);
        self.list("soft_queue_list", &request.soft_queues);
        self.some("restart", new.rerun.map(|rerun| if rerun { "y" } else { "n" }));
        if let Some(spec) = spec {
            self.paths("shell_list", ":", spec.interpreter.as_ref());
            self.add(
                "env_list",
                joined(spec.environment.iter().map(|(name, value)| format!("{name}={value}"))),
            );
            self.list("job_args", &spec.args);
        }
        self.list("master hard queue_list", &request.master_queues);
        self.some("script_file", spec.map(|spec| &spec.script_file));
        if let Some(pe) = &request.parallel {
            let range =
                if pe.min == pe.max { pe.min.to_string() } else { format!("{}-{}", pe.min, most_slots(pe)) };
            self.0 += &format!("parallel environment:  {} range: {range}\n", one_line(&pe.name));
        }
        self.list("jid_predecessor_list (req)", &new.waits.jobs);
    }

    /// The lines after the dependencies.
    fn more_options(&mut self, settings: &Settings, new: &NewJob, spec: Option<&Spec>, shows_binding: bool) {
        self.list("ja_ad_predecessor_list", &new.waits.arrays);
        self.some("project", new.request.project.as_ref());
        self.some("job-array tasks", spec.map_or(new.array, Spec::written_array));
        self.some("maximum concurrency", new.array.map(|_| new.task_limit).filter(|limit| *limit > 0));
        self.list("context", new.notes.context.iter().map(|(name, value)| format!("{name}={value}")));
        self.some("qos", special_qos(settings, new));
        self.some("reservation", settings.reservation_name(&new.request));
        if shows_binding {
            self.add(
                "binding",
                new.request.cores.binding.as_ref().map_or("NONE".into(), ToString::to_string),
            );
        }
        self.some(
            "job_type",
            spec.map(|spec| match (&spec.command, &spec.stream) {
                (_, Some(_)) => "interactive",
                (Some(_), _) if spec.no_shell => "binary,noshell",
                (Some(_), _) => "binary",
                (None, _) => "NONE",
            }),
        );
    }
}

pub(super) fn write_submission(
    out: &mut dyn Write,
    settings: &Settings,
    new: &NewJob,
    spec: &Spec,
) -> io::Result<()> {
    let mut sheet = Sheet::default();
    sheet.add("job_number", "unassigned");
    sheet.options(settings, new, Some(spec));
    sheet.more_options(settings, new, Some(spec), true);
    out.write_all(sheet.0.as_bytes())
}

pub(super) fn write_job(out: &mut dyn Write, settings: &Settings, details: &Details<'_>) -> io::Result<()> {
    let (job, new, mut sheet) = (details.job, &details.job.new, Sheet::default());
    sheet.add("job_number", new.id);
    sheet.add("exec_file", format!("job_scripts/{}", new.id));
    sheet.add("submission_time", local_time::long(new.submitted_ms / 1000));
    sheet.add("owner", &new.owner);
    sheet.add("uid", new.uid);
    sheet.add("group", &new.group);
    sheet.some("gid", details.gid);
    sheet.options(settings, new, details.spec());
    sheet.list("jid_predecessor_list", &details.predecessors);
    sheet.list("jid_successor_list", &details.successors);
    sheet.more_options(settings, new, details.spec(), details.shows_binding);
    details.runs.iter().for_each(|(task, _, live)| sheet.add(&format!("usage {task:>9}"), live));
    for (task, run, _) in details.runs.iter().filter(|_| details.shows_binding) {
        sheet.add(&format!("binding {task:>7}"), bound_cpus(run).as_deref().unwrap_or("NONE"));
    }
    job.bad_ends
        .iter()
        .for_each(|(task, end)| sheet.some(&format!("ended_by {task:>6}"), end.limit.as_ref()));
    job.errors.iter().for_each(|(task, reason)| sheet.add(&format!("error reason {task:>10}"), reason));
    for (number, reason) in details.reasons.iter().enumerate() {
        sheet.add(if number == 0 { "scheduling info" } else { "" }, reason);
    }
    out.write_all(sheet.0.as_bytes())
}
