//! Putting options into a job, for its submission and for `qalter`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use files::pattern;
use files::version::{self, SCHEDULER_6};
use plan::admission::{Rejection, Subject};
use plan::config::resources::{self, RESERVE_MEMORY, Value};
use plan::config::settings::Settings;
use plan::ids::plain_number;
use plan::record::Editable;
use plan::request::{Checkpointing, Overrides};
use plan::slurm::SlurmJob;
use plan::{JobId, Queue, Request};
use queue::submission::ShellRules;
use queue::submission::Spec;
use queue::variables::{PLACEHOLDERS, placeholder};

use crate::job::options::{ContextEdit, Options, ResourceRequest, placement};
use crate::warn;

/// Nextflow writes the whole memory of a task under both names.
const MEMORY_PAIR: [&str; 2] = ["h_rss", "mem_free"];

fn set<T: Clone>(field: &mut T, given: Option<&T>) {
    if let Some(given) = given {
        field.clone_from(given);
    }
}

/// The options about how the job is started. `here` is the directory that relative ones begin in.
pub(crate) fn overrides(options: &Options, here: &str) -> Overrides {
    let directory = |dir: &String| {
        // No shell has seen a directive.
        let below_home =
            ["~", "$HOME", "${HOME}"].iter().find_map(|home| Path::new(dir).strip_prefix(home).ok());
        let path = match below_home.zip(std::env::home_dir()) {
            Some((rest, home)) => home.join(rest),
            None if dir == "." => here.into(),
            None => Path::new(here).join(dir),
        };
        path.to_string_lossy().into_owned()
    };
    let variable = |(name, value): (&String, &Option<String>)| {
        Some((name.clone(), value.clone().or_else(|| std::env::var(name).ok())?))
    };
    Overrides {
        cwd: options.directory.as_ref().map(directory),
        stdin: options.stdin.clone(),
        stdout: options.stdout.clone(),
        stderr: options.stderr.clone(),
        join: options.join,
        interpreter: options.interpreter.clone(),
        notify: options.notify,
        environment: options.variables.iter().filter_map(variable).collect(),
        ..Overrides::default()
    }
}

/// Puts the options that only a submission has into a job. Its `environment` is complete.
pub(crate) fn apply_to_submission(options: &Options, spec: &mut Spec, settings: &Settings) {
    if let Some(tasks) = options.array.clone() {
        (spec.array, spec.omitted, spec.written_last) =
            (Some(tasks.range), tasks.omitted, tasks.written_last);
    }
    if let Some(slurm) = &options.slurm {
        let (work_dir, submit_host) = (spec.cwd.clone().unwrap_or_default(), spec.origin.host.clone());
        spec.slurm = Some(Box::new(SlurmJob { work_dir, submit_host, ..SlurmJob::clone(slurm) }));
    }
    spec.shell_rules = ShellRules::new(spec, &settings.login_shells);
    if spec.is_for_grid_engine() {
        options.variables.keys().for_each(|name| _ = spec.environment.entry(name.clone()).or_default());
    }
}

/// All other options. Each one that is given replaces the job's value whole. `queue` is needed if
/// [`Options::needs_queue`].
pub(crate) fn apply(
    options: &Options,
    new: Editable<'_>,
    settings: &Settings,
    queue: Option<&Queue>,
) -> Result<(), Rejection> {
    set(new.name, options.name.as_ref());
    set(new.account, options.account.as_ref());
    set(new.priority, options.priority.as_ref());
    set(new.task_limit, options.task_limit.as_ref());
    *new.rerun = options.rerun.or(*new.rerun);
    apply_request(options, new.request, settings)?;
    set(&mut new.notes.job_share, options.job_share.as_ref());
    set(&mut new.notes.reserve, options.reserve.as_ref());
    set(&mut new.notes.mail_at, options.mail_at.as_ref());
    set(&mut new.notes.mail_to, options.mail_to.as_ref());
    for edit in options.context.iter().cloned() {
        match edit {
            ContextEdit::Set(name, value) => _ = new.notes.context.insert(name, value),
            ContextEdit::Delete(name) => _ = new.notes.context.remove(&name),
            ContextEdit::Clear => new.notes.context.clear(),
        }
    }
    new.waits.until_ms = options.start_ms.or(new.waits.until_ms);
    let after: Vec<String> =
        options.after.iter().chain(options.singleton.then_some(&*new.name)).cloned().collect();
    if !after.is_empty() {
        new.waits.jobs = resolve(&after, &new, queue);
    }
    set(&mut new.waits.conditions, options.conditions.as_ref());
    if !options.after_arrays.is_empty() {
        new.waits.arrays = resolve(&options.after_arrays, &new, queue);
        check_arrays(&new, queue)?;
    }
    Ok(())
}

pub(crate) fn apply_request(
    options: &Options,
    request: &mut Request,
    settings: &Settings,
) -> Result<(), Rejection> {
    if !options.hard.is_empty() {
        (request.hard, request.per_host) = requests(&options.hard, settings)?;
    }
    if !options.soft.is_empty() {
        request.soft = requests(&options.soft, settings)?.0;
    }
    set(&mut request.queues, options.queues.as_ref());
    set(&mut request.soft_queues, options.soft_queues.as_ref());
    set(&mut request.master_queues, options.master_queues.as_ref());
    request.parallel = options.parallel.clone().or(request.parallel.take());
    for component in &options.components {
        let mut own = Request::default();
        apply_request(component, &mut own, settings)?;
        request.components.push(own);
    }
    request.project = options.project.clone().or(request.project.take()).filter(|project| project != "NONE");
    request.no_reservation = options.reserve.map_or(request.no_reservation, |reserve| !reserve);
    let named =
        options.checkpoint.clone().map(|name| Checkpointing { name, movable: true, interval_s: None });
    request.checkpoint = named.or(request.checkpoint.take());
    match (&mut request.checkpoint, options.occasions) {
        (Some(checkpoint), Some(occasions)) => (checkpoint.movable, checkpoint.interval_s) = occasions,
        (None, Some(occasions)) if occasions != (false, Some(0)) => {
            return Err(Rejection {
                text: "option -c needs -ckpt".into(),
                subject: Subject::Other("-c".into()),
            });
        }
        _ => {}
    }
    placement::apply(options, request, settings)
}

/// While a master of the previous release may plan the job, it asks for what that master knows.
pub(crate) fn for_previous_version(request: &mut Request, root: &Path) -> files::Result<()> {
    let is_new =
        request.takes_all_memory() || request.excludes_other_users || !request.required_hosts.is_empty();
    if !request.components.is_empty() {
        return version::require(root, SCHEDULER_6, "a heterogeneous job");
    }
    if !is_new || version::allows(root, SCHEDULER_6)? {
        return Ok(());
    }
    if request.takes_all_memory() || request.excludes_other_users {
        request.hard.insert("excl".into(), Value::Flag(true));
    }
    if !request.required_hosts.is_empty() {
        let listed = format!("({})", std::mem::take(&mut request.required_hosts).join("|"));
        let hosts = request.text("hostname").map_or(listed.clone(), |others| format!("{listed}&{others}"));
        request.hard.insert("hostname".into(), Value::Text(hosts));
    }
    Ok(())
}

/// The requests by their proper names, and the names of those that count for each host. The last of a name wins.
fn requests(
    asked: &[ResourceRequest],
    settings: &Settings,
) -> Result<(BTreeMap<String, Value>, BTreeSet<String>), Rejection> {
    let mut all = BTreeMap::new();
    for asked in asked {
        let parsed = settings.parse_request(&asked.name, &asked.value);
        let subject = || Subject::Resource { name: asked.name.clone(), asked_as: asked.asked_as };
        let (name, value) = parsed.map_err(|text| Rejection { text, subject: subject() })?;
        all.insert(name, (value, asked.clone()));
    }
    let own_amount = |name: &str| all.get(name).filter(|(_, asked)| !asked.is_default)?.0.amount();
    let [limit, free] = MEMORY_PAIR.map(own_amount);
    if limit.is_some() && limit == free {
        let pair = all.iter_mut().filter(|(name, _)| MEMORY_PAIR.contains(&name.as_str()));
        pair.for_each(|(_, (_, asked))| asked.per_host = true);
    }
    // Memory has several names. What the job asks for under any of them replaces a default under another.
    let own = RESERVE_MEMORY.iter().filter_map(|name| all.get(*name)).filter(|(_, asked)| !asked.is_default);
    if let Some(largest) = own.max_by_key(|(value, _)| value.amount()).cloned() {
        let defaults = all
            .iter_mut()
            .filter(|(name, (_, asked))| asked.is_default && RESERVE_MEMORY.contains(&name.as_str()));
        defaults.for_each(|(_, default)| *default = largest.clone());
    }
    let per_host =
        all.iter().filter(|(_, (_, asked))| asked.per_host).map(|(name, _)| name.clone()).collect();
    Ok((all.into_iter().map(|(name, (value, _))| (name, value)).collect(), per_host))
}

/// Warns of the options that are taken, but do not do what their user probably expects.
pub(crate) fn warn_of_pitfalls(options: &Options, settings: &Settings) {
    options.warnings.iter().for_each(|warning| warn(warning));
    if options.slurm.is_some() {
        return;
    }
    for (name, _) in options.soft.iter().filter_map(|asked| settings.resource(&asked.name)) {
        let is_consumed = settings.resources.get(name).is_some_and(|resource| resource.per.is_some());
        if is_consumed || resources::builtin(name).is_some_and(|builtin| builtin.is_limit) {
            warn(&format!("{name} is neither reserved nor enforced after -soft: put -hard before it"));
        }
    }
    let is_unset =
        |(name, value): &(&String, &Option<String>)| value.is_none() && std::env::var(name).is_err();
    let like_grid_engine = options.dialect.is_none();
    for (name, _) in options.variables.iter().filter(is_unset) {
        let effect = if like_grid_engine { "gives an empty value" } else { "has no effect" };
        warn(&format!("-v {name} {effect}: it is not set here (a comma in a value is written \\,)"));
    }
    for path in [&options.stdin, &options.stdout, &options.stderr].into_iter().flatten() {
        let names =
            path.split('$').skip(1).filter(|rest| placeholder(rest, like_grid_engine).is_none()).filter_map(
                |rest| {
                    rest.trim_start_matches('{')
                        .split(|char: char| !char.is_ascii_alphanumeric() && char != '_')
                        .next()
                },
            );
        for name in names.filter(|name| !name.is_empty()) {
            warn(&format!(
                "${name} stays as it is in {path}; these are replaced: ${}",
                PLACEHOLDERS.join(" $")
            ));
        }
    }
}

/// The numbers in a list of jobs. A name or pattern means the owner's jobs that exist now.
fn resolve(list: &[String], new: &Editable<'_>, queue: Option<&Queue>) -> Vec<JobId> {
    // `qsub -terse` prints an array as `ID.FIRST-LAST:STEP`.
    let number = |entry: &str| {
        crate::job::select::split_job(entry).map(|(id, _)| id).or(plain_number(entry).map(JobId))
    };
    let (numbers, names): (Vec<&String>, Vec<&String>) =
        list.iter().partition(|entry| number(entry).is_some());
    let own = queue
        .iter()
        .flat_map(|queue| queue.jobs.values())
        .filter(|job| job.new.uid == new.uid && job.new.id != new.id);
    let named = own.filter(|job| {
        names.iter().any(|name| **name == job.new.name || pattern::matches(name, &job.new.name))
    });
    let all: BTreeSet<JobId> =
        numbers.iter().filter_map(|entry| number(entry)).chain(named.map(|job| job.new.id)).collect();
    all.into_iter().collect()
}

fn check_arrays(new: &Editable<'_>, queue: Option<&Queue>) -> Result<(), Rejection> {
    let reject = |text: String| Err(Rejection { text, subject: Subject::Other("-hold_jid_ad".into()) });
    let Some(own) = new.array else { return reject("option -hold_jid_ad needs an array job (-t)".into()) };
    let mut others = new.waits.arrays.iter().filter_map(|id| queue?.jobs.get(id)).map(|job| &job.new);
    // With different steps the last tasks differ, but each stands for the other's.
    let is_alike = |theirs: plan::TaskRange| {
        theirs.first == own.first && theirs.last < own.last + own.step && own.last < theirs.last + theirs.step
    };
    match others.find(|other| !other.array.is_some_and(is_alike)) {
        Some(other) => reject(format!(
            "option -hold_jid_ad: job {} is not an array with the same range of tasks",
            other.id
        )),
        None => Ok(()),
    }
}
