//! The details with Grid Engine's elements, in its order. The elements of features that Brickyard lacks hold 0.

use std::collections::BTreeMap;
use std::io::{self, Write};

use plan::config::resources::{Kind, Value};
use plan::config::settings::Settings;
use plan::{JobId, Phase, TaskRange};
use queue::submission::Spec;

use super::{Details, most_slots, paths, recipients, special_qos};
use crate::grid_engine::xml::Xml;

/// The bit of each letter in `JB_mail_options`.
const MAIL_BITS: [(char, u32); 4] = [('a', 1 << 18), ('b', 1 << 19), ('e', 1 << 20), ('s', 1 << 22)];
/// The bits of `JB_type`.
const BINARY: u32 = 64;
const ARRAY: u32 = 128;
const NO_SHELL: u32 = 256;
/// The values of `JAT_status`.
const IDLE: u32 = 0;
const RUNNING: u32 = 128;
const TRANSFERRING: u32 = 512;

/// An element's name, and its text or its children.
#[derive(Debug)]
enum Node {
    Text(&'static str, String),
    Parent(&'static str, Vec<Node>),
    Absent,
}

impl Node {
    fn write<W: Write>(&self, xml: &mut Xml<W>) -> io::Result<()> {
        match self {
            Node::Text(name, text) => xml.text(name, text),
            Node::Parent(name, children) => {
                xml.element(name, &[], |xml| children.iter().try_for_each(|child| child.write(xml)))
            }
            Node::Absent => Ok(()),
        }
    }
}

fn text(name: &'static str, value: impl ToString) -> Node {
    Node::Text(name, value.to_string())
}

fn some(name: &'static str, value: Option<impl ToString>) -> Node {
    value.map_or(Node::Absent, |value| text(name, value))
}

/// A list whose entries are elements named `entry`. An empty list is left out.
fn list(name: &'static str, entry: &'static str, entries: impl IntoIterator<Item = Vec<Node>>) -> Node {
    let entries: Vec<Node> = entries.into_iter().map(|fields| Node::Parent(entry, fields)).collect();
    if entries.is_empty() { Node::Absent } else { Node::Parent(name, entries) }
}

fn path_list(name: &'static str, written: Option<&String>) -> Node {
    let entry = |(host, path): (&str, &str)| {
        vec![
            text("PN_path", path),
            text("PN_host", host),
            text("PN_file_host", ""),
            text("PN_file_staging", false),
        ]
    };
    list(name, "path_list", written.into_iter().flat_map(|written| paths(written)).map(entry))
}

fn queue_list(name: &'static str, queues: &[String]) -> Node {
    list(name, "destin_ident_list", queues.iter().map(|queue| vec![text("QR_name", queue)]))
}

fn job_list(name: &'static str, entry: &'static str, jobs: &[JobId]) -> Node {
    list(name, entry, jobs.iter().map(|id| vec![text("JRE_job_number", id)]))
}

fn range(min: u64, max: u64, step: u64) -> Vec<Node> {
    vec![text("RN_min", min), text("RN_max", max), text("RN_step", step)]
}

fn variable(name: &str, value: &str) -> Vec<Node> {
    vec![text("VA_variable", name), text("VA_value", value)]
}

fn resource_list(name: &'static str, settings: &Settings, requests: &BTreeMap<String, Value>) -> Node {
    let entry = |(name, value): (&String, &Value)| {
        let kind = settings.resource(name).map_or(Kind::String, |(_, kind)| kind);
        let number = match kind {
            Kind::Int => 1,
            Kind::Time => 3,
            Kind::Memory => 4,
            Kind::Bool => 5,
            _ => 2,
        };
        let amount = value.amount().unwrap_or(u64::from(*value == Value::Flag(true)));
        vec![
            text("CE_name", name),
            text("CE_valtype", number),
            text("CE_stringval", kind.show(value)),
            text("CE_doubleval", format!("{amount}.000000")),
            text("CE_relop", 0),
            text("CE_consumable", 0),
            text("CE_dominant", 0),
            text("CE_pj_doubleval", "0.000000"),
            text("CE_pj_dominant", 0),
            text("CE_requestable", 0),
            text("CE_tagged", 0),
        ]
    };
    list(name, "qstat_l_requests", requests.iter().map(entry))
}

/// The origin of the submission, and the exported variables.
fn environment(spec: &Spec) -> Vec<Vec<Node>> {
    let origin = &spec.origin;
    let of_origin = [
        ("HOME", &origin.home),
        ("LOGNAME", &origin.log_name),
        ("PATH", &origin.path),
        ("SHELL", &origin.shell),
        ("TZ", &origin.tz),
        ("MAIL", &origin.mail),
        ("HOST", &origin.host),
        ("WORKDIR", &origin.workdir),
    ];
    let of_origin = of_origin.into_iter().filter(|(_, value)| !value.is_empty());
    let of_origin = of_origin.map(|(name, value)| variable(&format!("__SGE_PREFIX__O_{name}"), value));
    of_origin.chain(spec.environment.iter().map(|(name, value)| variable(name, value))).collect()
}

/// The tasks that run or are in error state. Clients take this list for a sign that the job has started.
fn tasks(details: &Details<'_>) -> Node {
    let running = details.runs.iter().map(|(task, run, live)| {
        let usage = [
            ("cpu", live.cpu_s),
            ("mem", live.memory_gib_s),
            ("io", live.io_gib()),
            ("vmem", live.memory_bytes as f64),
            ("maxvmem", live.peak_bytes as f64),
        ];
        let usage =
            usage.map(|(name, value)| vec![text("UA_name", name), text("UA_value", format!("{value:.6}"))]);
        vec![
            text("JAT_status", if run.phase == Phase::Running { RUNNING } else { TRANSFERRING }),
            text("JAT_task_number", task),
            list("JAT_scaled_usage_list", "scaled", usage),
            text("JAT_start_time", run.since_ms / 1000),
        ]
    });
    let errors = details.job.errors.iter().map(|(task, reason)| {
        let message = vec![text("QIM_type", 1), text("QIM_message", reason)];
        vec![
            text("JAT_status", IDLE),
            text("JAT_task_number", task),
            list("JAT_message_list", "ulong_sublist", [message]),
        ]
    });
    list("JB_ja_tasks", "ulong_sublist", running.chain(errors))
}

fn job(settings: &Settings, details: &Details<'_>) -> Vec<Node> {
    let (new, spec) = (&details.job.new, details.spec());
    let (request, notes) = (&new.request, &new.notes);
    let recipient = |address: String| {
        let (user, host) = address.split_once('@').unwrap_or((&address, ""));
        vec![text("MR_user", user), text("MR_host", host)]
    };
    let mail = MAIL_BITS.iter().filter(|(letter, _)| notes.mail_at.contains(*letter)).map(|(_, bit)| bit);
    let kinds = [
        (spec.is_some_and(|spec| spec.command.is_some()), BINARY),
        (new.array.is_some(), ARRAY),
        (spec.is_some_and(|spec| spec.no_shell), NO_SHELL),
    ];
    let array = spec.map_or(new.array, Spec::written_array).unwrap_or(TaskRange::SINGLE);
    let binding = request.cores.binding.as_ref().map(ToString::to_string).unwrap_or_default();
    vec![
        text("JB_job_number", new.id),
        text("JB_ar", 0),
        text("JB_exec_file", format!("job_scripts/{}", new.id)),
        text("JB_submission_time", new.submitted_ms / 1000),
        text("JB_owner", &new.owner),
        text("JB_uid", new.uid),
        text("JB_group", &new.group),
        some("JB_gid", details.gid),
        text("JB_account", &new.account),
        some("JB_merge_stderr", spec.map(|spec| spec.join)),
        list("JB_mail_list", "mail_list", recipients(new, spec).into_iter().map(recipient)),
        some("JB_project", request.project.as_ref()),
        some("JB_notify", spec.map(|spec| spec.notify)),
        text("JB_job_name", &new.name),
        path_list("JB_stdout_path_list", spec.and_then(|spec| spec.stdout.as_ref())),
        text("JB_jobshare", notes.job_share),
        resource_list("JB_hard_resource_list", settings, &request.hard),
        resource_list("JB_soft_resource_list", settings, &request.soft),
        queue_list("JB_hard_queue_list", &request.queues),
        queue_list("JB_soft_queue_list", &request.soft_queues),
        path_list("JB_shell_list", spec.and_then(|spec| spec.interpreter.as_ref())),
        list("JB_env_list", "job_sublist", spec.into_iter().flat_map(environment)),
        list(
            "JB_job_args",
            "element",
            spec.into_iter().flat_map(|spec| &spec.args).map(|arg| vec![text("ST_name", arg)]),
        ),
        some("JB_script_file", spec.map(|spec| &spec.script_file)),
        tasks(details),
        list("JB_context", "context_list", notes.context.iter().map(|(name, value)| variable(name, value))),
        some("JB_cwd", spec.and_then(|spec| spec.cwd.as_ref())),
        path_list("JB_stderr_path_list", spec.and_then(|spec| spec.stderr.as_ref())),
        job_list("JB_jid_predecessor_list", "job_predecessors", &details.predecessors),
        job_list("JB_jid_successor_list", "ulong_sublist", &details.successors),
        job_list("JB_ja_ad_predecessor_list", "job_predecessors", &new.waits.arrays),
        text("JB_deadline", 0),
        text("JB_execution_time", new.waits.until_ms.unwrap_or(0) / 1000),
        some("JB_checkpoint_name", request.checkpoint.as_ref().map(|ckpt| &ckpt.name)),
        text("JB_checkpoint_attr", 0),
        text(
            "JB_checkpoint_interval",
            request.checkpoint.as_ref().and_then(|ckpt| ckpt.interval_s).unwrap_or(0),
        ),
        text("JB_reserve", notes.reserve),
        text("JB_mail_options", mail.sum::<u32>()),
        path_list("JB_stdin_path_list", spec.and_then(|spec| spec.stdin.as_ref())),
        text("JB_priority", new.priority + 1024),
        text("JB_restart", new.rerun.map_or(0, |rerun| if rerun { 1 } else { 2 })),
        text("JB_verify", 0),
        queue_list("JB_master_hard_queue_list", &request.master_queues),
        some("JB_script_size", details.submission.as_ref().map(|(_, size)| size)),
        some("JB_pe", request.parallel.as_ref().map(|pe| &pe.name)),
        list(
            "JB_pe_range",
            "ranges",
            request.parallel.iter().map(|pe| range(pe.min.into(), most_slots(pe).into(), 1)),
        ),
        text("JB_verify_suitable_queues", 0),
        text("JB_soft_wallclock_gmt", 0),
        text("JB_hard_wallclock_gmt", 0),
        text("JB_override_tickets", 0),
        text("JB_version", 0),
        list("JB_ja_structure", "task_id_range", [range(array.first, array.last, array.step)]),
        text("JB_type", kinds.iter().filter(|(is_set, _)| *is_set).map(|(_, bit)| bit).sum::<u32>()),
        some("JB_binding", details.shows_binding.then_some(binding)),
        text("JB_ja_task_concurrency", new.task_limit),
        text("JB_nurg", "0.000000"),
        some("JB_qos", special_qos(settings, new)),
        some("JB_reservation", settings.reservation_name(request)),
    ]
}

pub(super) fn write(out: impl Write, settings: &Settings, jobs: &[Details<'_>]) -> io::Result<()> {
    let messages = jobs.iter().flat_map(|details| {
        details.reasons.iter().map(|reason| {
            let jobs =
                list("MES_job_number_list", "ulong_sublist", [vec![text("ULNG_value", details.job.new.id)]]);
            vec![jobs, text("MES_message_number", 0), text("MES_message", reason)]
        })
    });
    Xml::document(out, "detailed_job_info", |xml| {
        xml.element("djob_info", &[], |xml| {
            jobs.iter().try_for_each(|details| Node::Parent("element", job(settings, details)).write(xml))
        })?;
        list("messages", "element", [vec![list("SME_message_list", "element", messages)]]).write(xml)
    })
}
