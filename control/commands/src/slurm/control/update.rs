//! `scontrol update JobId=...`.

use std::sync::Arc;

use files::clock::now_ms;
use files::users;
use plan::config::resources::{QOS, RESERVATION, RESERVE_MEMORY, Value};
use plan::config::settings::Settings;
use plan::slurm::{NO_ACCOUNT, SlurmJob, clean_name};
use plan::{Command, NewJob, Ranges, Refusal, Request, RunKey};
use queue::lists::list;
use queue::view::View;

use super::each;
use crate::job::options::dependency;
use crate::job::options::getopt::Given;
use crate::job::options::slurm::{
    begin, bytes, for_job, mail_occasions, mails_each_task, priority, shape_of, time_limit,
};
use crate::job::request::{apply_request, for_previous_version};
use crate::job::{feasible, outcomes, view};
use crate::slurm::submit::{known_as, project_of};
use crate::{Failure, warn};

/// The keys. Of several that begin alike, an abbreviation means the first.
const KEYS: [&str; 30] = [
    "JobId",
    "JobName",
    "Name",
    "Account",
    "ArrayTaskThrottle",
    "Comment",
    "Dependency",
    "EligibleTime",
    "StartTime",
    "MailType",
    "MailUser",
    "MinMemoryNode",
    "MinMemoryCPU",
    "Nice",
    "Partition",
    "QOS",
    "Requeue",
    "ReservationName",
    "StdErr",
    "StdIn",
    "StdOut",
    "TimeLimit",
    "WCKey",
    "WorkDir",
    "ExcNodeList",
    "Features",
    "Gres",
    "NumNodes",
    "ReqNodeList",
    "TresPerNode",
];
/// The keys that change where a job runs, and the options of `sbatch` that they replace.
const OF_SHAPE: [(&str, &str); 6] = [
    ("ExcNodeList", "exclude"),
    ("Features", "constraint"),
    ("Gres", "gres"),
    ("NumNodes", "nodes"),
    ("ReqNodeList", "nodelist"),
    ("TresPerNode", "gres"),
];
/// The keys that also matter to a job which has no waiting task.
const OF_RUNNING_JOBS: [&str; 7] =
    ["TimeLimit", "JobName", "Name", "Comment", "MailType", "MailUser", "WCKey"];

/// The whole key, and the value. `TimeLimit+=5` is the same as `TimeLimit=+5`.
fn read((written, value): &(String, String)) -> Result<(&'static str, String), Failure> {
    let (start, sign) = written.split_at(written.trim_end_matches(['+', '-']).len());
    let begins = |key: &&str| {
        start.len() >= 3 && key.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start))
    };
    let key = KEYS.into_iter().find(begins).filter(|key| sign.is_empty() || *key == "TimeLimit");
    let unknown = || format!("Update of this parameter is not supported: {written}={value}\nRequest aborted");
    Ok((key.ok_or_else(|| Failure::verbatim(&unknown(), 1))?, format!("{sign}{value}")))
}

/// The limit after `TimeLimit=VALUE`. 0 means none.
fn changed_time(before: Option<u64>, value: &str) -> Option<u64> {
    let before = || before.filter(|limit| *limit > 0);
    match value.split_at_checked(1)? {
        ("+", more) => before()?.checked_add(time_limit(more)?),
        ("-", less) => before()?.checked_sub(time_limit(less)?).filter(|limit| *limit > 0),
        _ => time_limit(value),
    }
}

fn set_amount(new: &mut NewJob, name: &str, amount: u64, settings: &Settings) -> Result<(), String> {
    let (name, value): (String, Value) = settings.parse_request(name, &amount.to_string())?;
    Arc::make_mut(&mut new.request).hard.insert(name, value);
    Ok(())
}

/// The request without its `-l qos` or `-l reservation`, unless the site has a resource of that name.
fn without_name<'a>(new: &'a mut NewJob, name: &str, settings: &Settings) -> &'a mut Request {
    let request = Arc::make_mut(&mut new.request);
    if !settings.resources.contains_key(name) {
        request.hard.remove(name);
    }
    request
}

/// Gives a job the request that it would have got with another option.
fn reshape(new: &mut NewJob, option: Given, settings: &Settings) -> Result<(), String> {
    let job = new.slurm.as_mut().ok_or("qalter changes the hosts and resources of a job of qsub")?;
    if !job.components.is_empty() {
        return Err("the resources of a heterogeneous job cannot be changed".into());
    }
    let request_for = |given: &[Given]| {
        let mut options = for_job(given, "").map_err(|refused| refused.text)?;
        options.conflicts.pop().map_or(Ok(()), Err)?;
        let mut request = Request { queues: new.request.queues.clone(), ..Request::default() };
        apply_request(&options, &mut request, settings).map_err(|rejection| rejection.text)?;
        Ok::<_, String>((request, options.slurm.unwrap_or_default()))
    };
    let mut given = shape_of(job);
    let (before, _) = request_for(&given)?;
    given.retain(|(name, _)| option.0 != "gres" || !["gpus", "gpus-per-node"].contains(name));
    given.push(option);
    let (after, shown) = request_for(&given)?;
    let SlurmJob {
        features,
        gres,
        nodelist,
        exclude,
        nodes,
        tasks,
        tasks_per_node,
        cpus_per_task,
        options,
        ..
    } = *shown;
    **job = SlurmJob {
        features,
        gres,
        nodelist,
        exclude,
        nodes,
        tasks,
        tasks_per_node,
        cpus_per_task,
        options,
        ..SlurmJob::clone(job)
    };
    let request = Arc::make_mut(&mut new.request);
    request.hard.retain(|name, _| !before.hard.contains_key(name));
    request.per_host.retain(|name| !before.per_host.contains(name));
    let Request { hard, per_host, parallel, hosts, gpus, any_of, required_hosts, .. } = after;
    request.hard.extend(hard);
    request.per_host.extend(per_host);
    *request = Request { parallel, hosts, gpus, any_of, required_hosts, ..std::mem::take(request) };
    Ok(())
}

fn set(new: &mut NewJob, key: &str, value: &str, settings: &Settings) -> Result<(), String> {
    let (wrong, text) = (|| format!("Invalid {key} value: {value}"), value.to_owned());
    if let Some((_, option)) = OF_SHAPE.into_iter().find(|(known, _)| *known == key) {
        // Slurm 23.02 and later write `gres/gpu=2`.
        return reshape(
            new,
            (option, if option == "gres" { text.replace('=', ":") } else { text }),
            settings,
        );
    }
    match (key, &mut new.slurm) {
        ("JobName" | "Name", Some(slurm)) => (new.name, slurm.name) = (clean_name(value), text),
        ("JobName" | "Name", None) => new.name = text,
        ("Comment", Some(slurm)) => slurm.comment = text,
        ("WCKey", Some(slurm)) => slurm.wckey = text,
        ("Comment" | "WCKey", None) => _ = new.notes.context.insert(key.to_ascii_lowercase(), text),
        ("Account", _) if value.is_empty() => {
            (new.account, Arc::make_mut(&mut new.request).project) = (NO_ACCOUNT.into(), None)
        }
        ("Account", _) => {
            new.account = known_as(&settings.projects, value);
            Arc::make_mut(&mut new.request).project = project_of(&new.account, settings);
        }
        ("ArrayTaskThrottle", _) if new.array.is_none() => {
            warn("ArrayTaskThrottle has no effect: the job is no array")
        }
        ("ArrayTaskThrottle", _) => new.task_limit = value.parse().map_err(|_| wrong())?,
        ("Dependency", _) => {
            let (cancels, until_ms) = (new.waits.conditions.cancels, new.waits.until_ms);
            new.waits = Default::default();
            new.waits.conditions = dependency::parse(if value == "0" { "" } else { value })?;
            (new.waits.conditions.cancels, new.waits.until_ms) = (cancels, until_ms);
        }
        ("EligibleTime" | "StartTime", _) => {
            new.waits.until_ms = Some(begin(value, now_ms()).ok_or_else(wrong)?)
        }
        ("MailType", slurm) => {
            slurm.iter_mut().for_each(|slurm| slurm.mails_each_task = mails_each_task(value));
            let mut warnings = Vec::new();
            new.notes.mail_at = mail_occasions(value, &mut warnings)?;
            warnings.iter().for_each(|text| warn(text));
        }
        ("MailUser", _) => new.notes.mail_to = list(value),
        ("MinMemoryNode" | "MinMemoryCPU", slurm) => {
            slurm.iter_mut().for_each(|slurm| _ = slurm.options.remove("mem-per-gpu"));
            let amount = bytes(value).filter(|amount| *amount > 0).ok_or_else(wrong)?;
            let request = Arc::make_mut(&mut new.request);
            request.gpus.iter_mut().for_each(|gpus| gpus.bytes_per_gpu = None);
            request.hard.retain(|name, _| !RESERVE_MEMORY.contains(&name.as_str()));
            request.per_host.retain(|name| !RESERVE_MEMORY.contains(&name.as_str()));
            request.per_host.extend((key == "MinMemoryNode").then(|| "h_vmem".to_owned()));
            set_amount(new, "h_vmem", amount, settings)?;
        }
        ("Nice", _) => new.priority = priority(value)?,
        ("Partition", _) if !list(value).is_empty() => Arc::make_mut(&mut new.request).queues = list(value),
        ("QOS", _) => {
            let name = known_as(&settings.qos, value);
            if !name.is_empty() && !settings.qos.contains_key(&name) {
                return Err("Invalid qos specification".into());
            }
            without_name(new, QOS, settings).qos = Some(name).filter(|name| !name.is_empty());
        }
        ("ReservationName", _) if value.is_empty() || settings.booking(value).is_some() => {
            without_name(new, RESERVATION, settings).reservation = Some(text).filter(|name| !name.is_empty());
        }
        ("ReservationName", _) => return Err("Requested reservation is invalid".into()),
        ("Requeue", _) if ["0", "1"].contains(&value) => new.rerun = Some(value == "1"),
        ("StdErr", _) => {
            let overrides = new.overrides.get_or_insert_default();
            (overrides.stderr, overrides.join) = (Some(text), Some(false));
        }
        ("StdIn", _) => new.overrides.get_or_insert_default().stdin = Some(text),
        ("StdOut", _) => new.overrides.get_or_insert_default().stdout = Some(text),
        ("WorkDir", _) if value.starts_with('/') => new.overrides.get_or_insert_default().cwd = Some(text),
        ("TimeLimit", _) => {
            let limit = changed_time(new.request.amount("h_rt"), value).ok_or_else(wrong)?;
            set_amount(new, "h_rt", limit, settings)?;
        }
        _ => return Err(wrong()),
    }
    Ok(())
}

/// The checks of a submission, for what has changed. A job whose queue has been removed can still be renamed.
fn check(view: &View, old: &NewJob, new: &mut NewJob) -> Result<(), Failure> {
    if new.waits.conditions != old.waits.conditions && !new.waits.conditions.is_empty() {
        outcomes::note(view, new.editable())?.map_err(|rejection| Failure::new(rejection.text))?;
    }
    if new.notes.mail_at != old.notes.mail_at || new.notes.mail_to != old.notes.mail_to {
        view::warn_of_missing_mailer(&view.layout, &view.settings, &new.notes);
    }
    for_previous_version(Arc::make_mut(&mut new.request), view.layout.root())?;
    if let Some(owner) = users::by_uid(new.uid)?.filter(|_| new.request != old.request) {
        view::admit(&view.layout, &view.settings, new, &owner)?
            .map_err(|rejection| Failure::new(rejection.text))?;
        let reasons = feasible::obstacles(&view.layout, &view.settings, new, &owner)?;
        if !reasons.is_empty() {
            warn(&format!(
                "no node of the cluster can meet the job's request, so it waits: {}",
                reasons.join("; ")
            ));
        }
    }
    Ok(())
}

/// Changes the jobs that `JobId` names. The keys may have any case, and may be abbreviated.
pub(crate) fn update(pairs: &[(String, String)]) -> Result<(), Failure> {
    let pairs = pairs.iter().map(read).collect::<Result<Vec<_>, _>>()?;
    let (jobs, pairs): (Vec<_>, Vec<_>) = pairs.into_iter().partition(|(key, _)| *key == "JobId");
    if pairs.is_empty() {
        return Err(Failure::new("No changes specified"));
    }
    let words: Vec<String> = jobs.into_iter().map(|(_, list)| list).collect();
    let done = each(&words, |changes, id, tasks| {
        let job = changes.view.queue.jobs.get(&id).ok_or(Refusal::NoSuchJob)?;
        if tasks.is_some() {
            return Err(Refusal::Invalid("Single tasks of an array cannot be changed".into()));
        }
        let has_waiting = !job.waiting.is_empty() || !job.errors.is_empty();
        if let Some((key, _)) = pairs.iter().find(|(key, _)| !has_waiting && !OF_RUNNING_JOBS.contains(key)) {
            return Err(Refusal::Invalid(format!(
                "Job is no longer pending execution, so {key} cannot be changed"
            )));
        }
        let (mut new, mut commands) = (job.new.clone(), Vec::new());
        for (key, value) in &pairs {
            let running: Vec<_> = job.runs_among(None).filter(|_| *key == "TimeLimit").collect();
            for (RunKey { task, .. }, run) in &running {
                let limit_s = changed_time(run.allocation.duration_s, value);
                let limit_s =
                    limit_s.ok_or_else(|| Refusal::Invalid(format!("Invalid {key} value: {value}")))?;
                commands.push(Command::LimitTime {
                    job: id,
                    tasks: Some(Ranges::from_iter([task.0])),
                    limit_s,
                });
            }
            // A limit that only its queue has given stays with the run.
            if has_waiting || running.is_empty() || new.request.amount("h_rt").is_some() {
                set(&mut new, key, value, &changes.view.settings).map_err(Refusal::Invalid)?;
            }
        }
        check(&changes.view, &job.new, &mut new).map_err(|failure| Refusal::Invalid(failure.text))?;
        commands.push(Command::Alter(Box::new(new)));
        // All or nothing.
        let View { queue, settings, .. } = &changes.view;
        commands
            .iter()
            .try_for_each(|command| queue.decide(command, &changes.actor, settings, now_ms()).map(drop))?;
        commands.into_iter().try_for_each(|command| changes.attempt(command))
    });
    done.map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use plan::planner::testing::Bench;

    use super::*;
    use crate::job::options::slurm::OPTIONS;
    use crate::job::options::{getopt, text};

    #[test]
    fn a_changed_job_has_the_request_of_one_that_was_submitted_so() {
        let hosts = "[[resource]]\nname = 'ib'\ntype = 'bool'\n[[host]]\nname = 'a'\nresources = { gpu = 4 }";
        let bench = Bench::with_hosts(&[("hosts.toml", hosts)], &[]);
        let submitted = |line: &str| {
            let given = getopt::parse(&[OPTIONS], text::split(line).unwrap(), true).unwrap().0;
            let options = for_job(&given, "job").unwrap();
            let mut new = NewJob { slurm: options.slurm.clone(), ..bench.job(0, "") };
            apply_request(&options, new.editable().request, &bench.settings).unwrap();
            new
        };
        for (before, key, value, after) in [
            ("-t5 --mem=1G", "ExcNodeList", "a", "-t5 --mem=1G -x a"),
            ("-x a -C ib", "ExcNodeList", "", "-C ib"),
            ("-N2 -x b", "ReqNodeList", "a", "-N2 -x b -w a"),
            ("-c2 --exclusive", "Features", "ib", "-c2 --exclusive -C ib"),
            ("-C ib", "Features", "", ""),
            ("-N1 --ntasks-per-node=2", "NumNodes", "2-3", "-N2-3 --ntasks-per-node=2"),
            ("--gres=gpu:1 --cpus-per-gpu=2", "Gres", "gpu:3", "--gres=gpu:3 --cpus-per-gpu=2"),
            ("--gpus-per-node=1", "TresPerNode", "gres/gpu=2", "--gres=gpu:2"),
        ] {
            let mut new = submitted(before);
            set(&mut new, key, value, &bench.settings).unwrap();
            assert_eq!(new.request, submitted(after).request, "{before}");
        }
    }

    #[test]
    fn a_key_changes_only_its_own_part_of_the_job() {
        let bench = Bench::with_hosts(&[], &[]);
        let mut new = NewJob { slurm: Some(Box::default()), ..bench.job(0, "h_rt=600 h_rss=1G excl=true") };
        for (key, value) in [("name", "a/b"), ("timelimit+", "5"), ("TimeL", "-0:30"), ("MinMemoryNode", "2")]
        {
            let (key, value) = read(&(key.to_owned(), value.to_owned())).unwrap();
            set(&mut new, key, &value, &bench.settings).unwrap();
        }
        assert_eq!((new.full_name(), new.name.as_str()), ("a/b", "a_b"));
        assert_eq!(
            ["h_rt", "h_vmem", "h_rss"].map(|name| new.request.amount(name)),
            [Some(840), Some(2 << 20), None]
        );
        assert!(new.request.is_exclusive() && new.request.per_host.contains("h_vmem"));
        for (key, value) in [("TimeLimit", "-99"), ("WorkDir", "relative"), ("Requeue", "2")] {
            assert!(set(&mut new, key, value, &bench.settings).unwrap_err().contains(key));
        }
        set(&mut new, "QOS", "normal", &bench.settings).unwrap();
        assert_eq!(new.request.qos.as_deref(), Some("normal"));
        assert_eq!(set(&mut new, "QOS", "high", &bench.settings).unwrap_err(), "Invalid qos specification");
        assert!(set(&mut new, "ReservationName", "x", &bench.settings).unwrap_err().contains("reservation"));
    }
}
