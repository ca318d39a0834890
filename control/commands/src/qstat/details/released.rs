//! The details as release 0.2.0 prints them. Programs parse this form, so lines may only be added.

use std::io::Write;

use plan::config::settings::Settings;
use plan::{JobId, NewJob};
use queue::local_time;
use queue::submission::Spec;

use super::{Details, bound_cpus, joined, line, special_qos};
use crate::xml::Xml;

/// Grid Engine's key, its XML element, and the value.
#[derive(Debug, Default)]
struct Facts(Vec<(String, &'static str, String)>);

impl Facts {
    fn add(&mut self, key: &str, element: &'static str, value: impl ToString) {
        self.0.push((key.to_owned(), element, value.to_string()));
    }

    /// Only if there is a value.
    fn some(&mut self, key: &str, element: &'static str, value: Option<impl ToString>) {
        let value = value.map(|value| value.to_string()).filter(|value| !value.is_empty());
        value.into_iter().for_each(|value| self.add(key, element, value));
    }

    fn list<T: ToString>(&mut self, key: &str, element: &'static str, values: impl IntoIterator<Item = T>) {
        self.some(key, element, Some(joined(values)));
    }

    fn write(&self, out: &mut dyn Write) -> std::io::Result<()> {
        self.0.iter().try_for_each(|(key, _, value)| out.write_all(line(key, value).as_bytes()))
    }
}

pub(super) fn write_job(
    out: &mut dyn Write,
    settings: &Settings,
    details: &Details<'_>,
) -> std::io::Result<()> {
    of_job(settings, details).write(out)
}

pub(super) fn write_xml(out: impl Write, settings: &Settings, jobs: &[Details<'_>]) -> std::io::Result<()> {
    let job = |xml: &mut Xml<_>, facts: Facts| {
        xml.element("element", &[], |xml| {
            facts.0.iter().try_for_each(|(_, element, value)| xml.text(element, value))
        })
    };
    Xml::document(out, "detailed_job_info", |xml| {
        xml.element("djob_info", &[], |xml| {
            jobs.iter().try_for_each(|details| job(xml, of_job(settings, details)))
        })
    })
}

pub(super) fn write_submission(
    out: &mut dyn Write,
    settings: &Settings,
    new: &NewJob,
    spec: &Spec,
) -> std::io::Result<()> {
    let mut facts = Facts::default();
    of_request(&mut facts, settings, new);
    of_submission(&mut facts, spec);
    facts.some("binding", "JB_binding", new.request.cores.binding.as_ref());
    facts.write(out)
}

fn of_job(settings: &Settings, details: &Details<'_>) -> Facts {
    let (job, new, mut facts) = (details.job, &details.job.new, Facts::default());
    facts.add("job_number", "JB_job_number", new.id);
    facts.add("exec_file", "JB_exec_file", format!("job_scripts/{}", new.id));
    facts.add("submission_time", "JB_submission_time", local_time::long(new.submitted_ms / 1000));
    facts.add("owner", "JB_owner", &new.owner);
    facts.add("uid", "JB_uid", new.uid);
    facts.add("group", "JB_group", &new.group);
    of_request(&mut facts, settings, new);
    details.spec().into_iter().for_each(|spec| of_submission(&mut facts, spec));
    facts.some("binding", "JB_binding", new.request.cores.binding.as_ref().filter(|_| details.shows_binding));
    facts.list("jid_successor_list", "JB_jid_successor_list", &details.successors);
    for (task, run, live) in &details.runs {
        let text = format!(
            "run {} on {} since {}, {live}",
            run.restarts() + 1,
            run.host,
            local_time::short(run.since_ms)
        );
        facts.add(&format!("usage {task:>4}"), "JAT_usage", text);
        let shares = run.allocation.shares.iter();
        let shares = shares
            .map(|share| format!("{}@{}={}", settings.queue_name(&share.queue), share.host, share.slots));
        facts.list(&format!("exec_host_list {task:>4}"), "JAT_granted_destin_identifier_list", shares);
        facts.some(
            &format!("binding {task:>4}"),
            "JAT_binding",
            bound_cpus(run).filter(|_| details.shows_binding),
        );
    }
    for (task, end) in &job.bad_ends {
        facts.some(&format!("ended_by {task:>4}"), "JAT_ended_by", end.limit.as_ref());
    }
    for (task, reason) in &job.errors {
        facts.add(&format!("error reason {task:>4}"), "QIM_message", reason);
    }
    for (number, reason) in details.reasons.iter().enumerate() {
        facts.add(if number == 0 { "scheduling info" } else { "" }, "MES_message", reason);
    }
    facts
}

/// What every user may see.
fn of_request(facts: &mut Facts, settings: &Settings, new: &NewJob) {
    let request = &new.request;
    facts.add("account", "JB_account", &new.account);
    facts.add("job_name", "JB_job_name", &new.name);
    facts.some("priority", "JB_priority", Some(new.priority).filter(|priority| *priority != 0));
    facts.some("project", "JB_project", request.project.as_ref());
    facts.some("qos", "JB_qos", special_qos(settings, new));
    facts.some("reservation", "JB_reservation", settings.reservation_name(request));
    facts.some("hard resource_list", "JB_hard_resource_list", Some(settings.show_requests(&request.hard)));
    facts.list("counted per host", "JB_per_host_list", &request.per_host);
    facts.some("soft resource_list", "JB_soft_resource_list", Some(settings.show_requests(&request.soft)));
    facts.list("hard_queue_list", "JB_hard_queue_list", &request.queues);
    facts.list("soft_queue_list", "JB_soft_queue_list", &request.soft_queues);
    facts.list("master hard_queue_list", "JB_master_hard_queue_list", &request.master_queues);
    facts.some(
        "parallel environment",
        "JB_pe",
        request.parallel.as_ref().map(|pe| format!("{} range: {}", pe.name, pe.range())),
    );
    facts.some("checkpoint_object", "JB_checkpoint_name", request.checkpoint.as_ref().map(|ckpt| &ckpt.name));
    facts.some("restart", "JB_restart", new.rerun.map(|rerun| if rerun { "y" } else { "n" }));
    facts.some(
        "execution_time",
        "JB_execution_time",
        new.waits.until_ms.map(|ms| local_time::long(ms / 1000)),
    );
    facts.list::<&JobId>("jid_predecessor_list", "JB_jid_predecessor_list", &new.waits.jobs);
    facts.list::<&JobId>("ja_ad_predecessor_list", "JB_ja_ad_predecessor_list", &new.waits.arrays);
    facts.some("mail_options", "JB_mail_options", Some(&new.notes.mail_at));
    facts.list("mail_list", "JB_mail_list", &new.notes.mail_to);
    facts.list(
        "context",
        "JB_context",
        new.notes.context.iter().map(|(name, value)| format!("{name}={value}")),
    );
    facts.some("job-array tasks", "JB_ja_structure", new.array);
    facts.some(
        "task_concurrency",
        "JB_ja_task_concurrency",
        new.array.map(|_| new.task_limit).filter(|limit| *limit > 0),
    );
}

/// What only the owner and root may see.
fn of_submission(facts: &mut Facts, spec: &Spec) {
    let origin = &spec.origin;
    facts.add("sge_o_home", "JB_sge_o_home", &origin.home);
    facts.add("sge_o_log_name", "JB_sge_o_log_name", &origin.log_name);
    facts.add("sge_o_path", "JB_sge_o_path", &origin.path);
    facts.add("sge_o_shell", "JB_sge_o_shell", &origin.shell);
    facts.add("sge_o_workdir", "JB_sge_o_workdir", &origin.workdir);
    facts.add("sge_o_host", "JB_sge_o_host", &origin.host);
    facts.some("cwd", "JB_cwd", spec.cwd.as_ref());
    facts.some("merge", "JB_merge_stderr", spec.join.then_some("y"));
    facts.add("notify", "JB_notify", if spec.notify { "TRUE" } else { "FALSE" });
    let listed = |path: &Option<String>| path.as_ref().map(|path| format!("NONE:NONE:{path}"));
    facts.some("stdin_path_list", "JB_stdin_path_list", listed(&spec.stdin));
    facts.some("stdout_path_list", "JB_stdout_path_list", listed(&spec.stdout));
    facts.some("stderr_path_list", "JB_stderr_path_list", listed(&spec.stderr));
    facts.add("jobshare", "JB_jobshare", 0);
    let variables: Vec<String> =
        spec.environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
    facts.add("env_list", "JB_env_list", variables.join(","));
    facts.some("shell_list", "JB_shell_list", spec.interpreter.as_ref().map(|shell| format!("NONE:{shell}")));
    facts.list("job_args", "JB_job_args", &spec.args);
    facts.add("script_file", "JB_script_file", &spec.script_file);
    facts.some(
        "job_type",
        "JB_type",
        spec.command.as_ref().map(|_| if spec.stream.is_some() { "interactive" } else { "binary" }),
    );
}
