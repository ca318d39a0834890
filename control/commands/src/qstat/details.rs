//! `qstat -j`: the details of single jobs.

use std::io::Write;

use plan::config::settings::Settings;
use plan::{Job, JobId, NewJob, RunKey, planner};
use queue::submission::Spec;
use queue::view::View;
use queue::{local_time, usage};

use crate::Failure;
use crate::select::{self, Target};
use crate::xml::Xml;

/// Waiting jobs that get their reasons in one call. Each takes a planning pass.
const EXPLAINED_MAX: usize = 100;

/// Grid Engine's key, its XML element, and the value.
#[derive(Debug, Default)]
pub(super) struct Facts(Vec<(String, &'static str, String)>);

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
        self.some(
            key,
            element,
            Some(values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(",")),
        );
    }

    fn write(&self, out: &mut impl Write) -> std::io::Result<()> {
        for (key, _, value) in &self.0 {
            let key = if key.is_empty() { String::new() } else { format!("{key}:") };
            // A value must not be able to begin a line of its own.
            writeln!(out, "{key:<27} {}", value.replace('\n', "\\n").replace(char::is_control, " "))?;
        }
        Ok(())
    }
}

/// The facts of the jobs that exist, and the names of the others.
pub(super) fn gather(view: &View, targets: &[Target]) -> Result<(Vec<Facts>, Vec<String>), Failure> {
    let (mut jobs, mut missing) =
        (Vec::from_iter(view.queue.jobs.values().filter(|_| targets.is_empty())), Vec::new());
    for target in targets {
        let (found, name): (Vec<&Job>, String) = match target {
            Target::Job(id, _) => (view.queue.jobs.get(id).into_iter().collect(), id.to_string()),
            Target::Name(name) => (select::of_name(&view.queue, name).collect(), name.clone()),
        };
        missing.extend(found.is_empty().then_some(name));
        jobs.extend(found);
    }
    let any_waits = jobs.iter().any(|job| !job.waiting.is_empty());
    let (hosts, groups) = if any_waits {
        (view.hosts()?, view.groups_of(view.queue.counts().keys().copied()))
    } else {
        Default::default()
    };
    let (mut all, mut explained, mut usage) = (Vec::new(), 0, usage::Reader::default());
    for job in jobs {
        let mut facts = of_job(view, job, &mut usage)?;
        let mut reasons = Vec::from_iter(
            view.incoming.contains(&job.new.id).then(|| "submitted, not yet accepted by a master".to_owned()),
        );
        if !job.waiting.is_empty() && explained < EXPLAINED_MAX {
            explained += 1;
            reasons.extend(planner::explain(view.world(&hosts, &groups), job, local_time::short));
        }
        for (number, reason) in reasons.iter().enumerate() {
            facts.add(if number == 0 { "scheduling info" } else { "" }, "MES_message", reason);
        }
        all.push(facts);
    }
    Ok((all, missing))
}

pub(super) fn write(
    out: &mut impl Write,
    jobs: &[Facts],
    missing: &[String],
    as_xml: bool,
) -> Result<(), Failure> {
    if as_xml && jobs.is_empty() && !missing.is_empty() {
        Xml::document(&mut *out, "unknown_jobs", |xml| {
            missing.iter().try_for_each(|name| xml.element("element", &[], |xml| xml.text("ST_name", name)))
        })?;
    } else if as_xml {
        let job = |xml: &mut Xml<_>, facts: &Facts| {
            xml.element("element", &[], |xml| {
                facts.0.iter().try_for_each(|(_, element, value)| xml.text(element, value))
            })
        };
        Xml::document(&mut *out, "detailed_job_info", |xml| {
            xml.element("djob_info", &[], |xml| jobs.iter().try_for_each(|facts| job(xml, facts)))
        })?;
    } else {
        jobs.iter()
            .try_for_each(|facts| writeln!(out, "{}", "=".repeat(62)).and_then(|()| facts.write(out)))?;
    }
    if missing.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(format!("Following jobs do not exist: {}", missing.join(", "))))
    }
}

/// For `-verify`.
pub(crate) fn describe_submission(
    out: &mut impl Write,
    settings: &Settings,
    spec: &Spec,
) -> Result<(), Failure> {
    let mut facts = Facts::default();
    of_request(&mut facts, settings, &spec.job(0, Default::default(), String::new()));
    of_submission(&mut facts, spec);
    Ok(facts.write(out)?)
}

fn of_job(view: &View, job: &Job, usage: &mut usage::Reader) -> Result<Facts, Failure> {
    let (new, mut facts) = (&job.new, Facts::default());
    facts.add("job_number", "JB_job_number", new.id);
    facts.add("exec_file", "JB_exec_file", format!("job_scripts/{}", new.id));
    facts.add("submission_time", "JB_submission_time", local_time::long(new.submitted_ms / 1000));
    facts.add("owner", "JB_owner", &new.owner);
    facts.add("uid", "JB_uid", new.uid);
    facts.add("group", "JB_group", &new.group);
    of_request(&mut facts, &view.settings, new);
    view.submission(new)?.iter().for_each(|(spec, _)| of_submission(&mut facts, spec));
    let successors = view.queue.jobs.values().filter(|other| other.new.waits.jobs.contains(&new.id));
    facts.list("jid_successor_list", "JB_jid_successor_list", successors.map(|other| other.new.id));
    for (task, run) in &job.runs {
        let live = usage
            .of_run(&view.layout, RunKey { job: new.id, task: *task, run: run.run }, run)?
            .unwrap_or_default();
        let text = match crate::view::has_grid_engine_output(&view.settings) {
            true => live.to_string(),
            false => {
                format!("run {} on {} since {}, {live}", run.run, run.host, local_time::short(run.since_ms))
            }
        };
        facts.add(&format!("usage {task:>4}"), "JAT_usage", text);
        let shares = run.allocation.shares.iter();
        let shares = shares.map(|share| {
            format!("{}@{}={}", view.settings.queue_name(&share.queue), share.host, share.slots)
        });
        facts.list(&format!("exec_host_list {task:>4}"), "JAT_granted_destin_identifier_list", shares);
    }
    for (task, end) in &job.bad_ends {
        facts.some(&format!("ended_by {task:>4}"), "JAT_ended_by", end.limit.as_ref());
    }
    job.errors
        .iter()
        .for_each(|(task, reason)| facts.add(&format!("error reason {task:>4}"), "QIM_message", reason));
    Ok(facts)
}

/// What every user may see.
fn of_request(facts: &mut Facts, settings: &Settings, new: &NewJob) {
    let request = &new.request;
    facts.add("account", "JB_account", &new.account);
    facts.add("job_name", "JB_job_name", &new.name);
    facts.some("priority", "JB_priority", Some(new.priority).filter(|priority| *priority != 0));
    facts.some("project", "JB_project", request.project.as_ref());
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
