//! Slurm's options for a new job: the `#SBATCH` lines that `qsub` reads, and the options of `sbatch`, `srun` and `salloc`.
//!
//! Both read them alike, except where [`for_job`] follows Slurm more closely than a job of `qsub` can.

mod cores;
mod gpus;
mod shape;
mod table;
#[cfg(test)]
mod tests;
mod values;

pub(crate) use table::OPTIONS;
pub(crate) use values::{begin, bytes, host_list, mail_occasions, mails_each_task, seconds, time_limit};

use files::clock::now_ms;
use plan::slurm::{SlurmJob, clean_name};
use plan::steps::binding::{CpuBind, GpuBind};
use queue::lists::list;
use queue::submission::{Dialect, Slurm};

use super::getopt::{self, Given, Mistake, Takes};
use super::values::{filled, foreign_tasks, mail_addresses, number, variables};
use super::{ContextEdit, Options, ResourceRequest, Translator, data, dependency};
use shape::Shape;
use values::TASK_SUFFIX;

/// The options of which a job has at most one.
pub(crate) const MEMORY: [&str; 3] = ["mem", "mem-per-cpu", "mem-per-gpu"];
/// The options that cannot change a job's result. In a job of Slurm's commands, [`for_job`] gives some an effect.
const WITHOUT_EFFECT: [&str; 11] = [
    "cpu-bind",
    "distribution",
    "get-user-env",
    "gpu-bind",
    "mem-bind",
    "oversubscribe",
    "quiet",
    "spread-job",
    "time-min",
    "verbose",
    "wait-all-nodes",
];
/// Wishes about the hardware and about measurements. They give a warning in a job and in a step.
pub(crate) const HINTS: [&str; 13] = [
    "acctg-freq",
    "contiguous",
    "core-spec",
    "cpu-freq",
    "delay-boot",
    "gpu-freq",
    "mcs-label",
    "network",
    "power",
    "profile",
    "propagate",
    "switches",
    "thread-spec",
];
/// The options that a job keeps as they were written, for its variables, its steps and the listings.
const KEPT: [&str; 25] = [
    "cpu-bind",
    "cpus-per-gpu",
    "cpus-per-task",
    "distribution",
    "exclusive",
    "nodes",
    "ntasks",
    "ntasks-per-node",
    "gpu-bind",
    "gpus",
    "gpus-per-node",
    "gpus-per-socket",
    "gpus-per-task",
    "gres-flags",
    "hint",
    "mem-bind",
    "mem-per-gpu",
    "mincpus",
    "ntasks-per-core",
    "ntasks-per-gpu",
    "ntasks-per-socket",
    "overcommit",
    "prefer",
    "tmp",
    "x11",
];

#[derive(Debug, Default)]
pub(super) struct SlurmScript {
    slurm: Slurm,
    shape: Shape,
    /// `--export` has named the variables.
    exports_some: bool,
    /// `--kill-on-invalid-dep`.
    cancels: bool,
}

fn takes_value(name: &str) -> bool {
    OPTIONS.iter().any(|(known, _, takes)| *known == name && *takes == Takes::Value)
}

impl Translator for SlurmScript {
    fn option(
        &mut self,
        word: &str,
        words: &mut dyn Iterator<Item = String>,
        o: &mut Options,
    ) -> Result<(), String> {
        if word == "hetjob" {
            return Err("a heterogeneous job needs sbatch".into());
        }
        let (released, later) = OPTIONS.split_at(table::RELEASED);
        let given = getopt::read(&[released, later], word, words).map_err(|mistake| match mistake {
            Mistake::Unknown(option) | Mistake::Ambiguous(option, _) => {
                format!("the Slurm option {option} is unknown or not supported")
            }
            other => other.to_string(),
        })?;
        for (name, value) in given {
            self.set(name, if takes_value(name) { filled(&format!("--{name}"), value)? } else { value }, o)?;
        }
        Ok(())
    }

    fn finish(mut self, o: &mut Options, outside: &Options, _here: &str) -> Result<(), String> {
        let suffix = if o.array.is_some() || outside.array.is_some() { "_${TASK_ID}" } else { "" };
        o.stdout.get_or_insert_with(|| format!("slurm-${{JOB_ID}}{TASK_SUFFIX}.out"));
        for path in [&mut o.stdout, &mut o.stderr, &mut o.stdin].into_iter().flatten() {
            *path = path.replace(TASK_SUFFIX, suffix);
        }
        o.join = Some(o.stderr.is_none() && outside.stderr.is_none());
        self.complete(o).map_err(|refused| refused.text)
    }
}

impl SlurmScript {
    fn set(&mut self, name: &str, value: String, o: &mut Options) -> Result<(), String> {
        let option = format!("--{name}");
        let wrong =
            || format!("{option}{}{value} cannot be honoured", if value.is_empty() { "" } else { "=" });
        match name {
            "job-name" => o.name = Some(value),
            "output" => o.stdout = Some(values::path(&value)?),
            "error" => o.stderr = Some(values::path(&value)?),
            "input" => o.stdin = Some(values::path(&value)?),
            "open-mode" if ["append", "truncate", "a", "t"].contains(&value.as_str()) => {
                self.slurm.append = value.starts_with('a')
            }
            "chdir" | "workdir" => o.directory = Some(value),
            "export" => self.export(&value, o)?,
            "array" => {
                (o.array, o.task_limit) = foreign_tasks(&value).map(|(tasks, limit)| (Some(tasks), limit))?
            }
            "partition" => o.queues = Some(list(&value)),
            "account" => o.account = Some(value),
            "comment" | "wckey" => o.context.push(ContextEdit::Set(name.into(), value)),
            "no-kill" if value.is_empty() || value == "off" => self.shape.outlives_hosts = value.is_empty(),
            "kill-on-invalid-dep" if value == "yes" || value == "no" => self.cancels = value == "yes",
            "mail-user" => o.mail_to = Some(mail_addresses(&value)?),
            "mail-type" => {
                o.mail_at.get_or_insert_default().push_str(&mail_occasions(&value, &mut o.warnings)?)
            }
            "hold" => o.hold = true,
            "begin" => o.start_ms = Some(begin(&value, now_ms()).ok_or_else(wrong)?),
            "time" => o.hard.push(ResourceRequest::new("h_rt", seconds(&value).ok_or_else(wrong)?)),
            "dependency" => dependency::parse(&value)
                .and_then(|conditions| dependency::add(conditions, o))
                .map_err(|why| format!("{}: {why}", wrong()))?,
            "requeue" | "no-requeue" => o.rerun = Some(name == "requeue"),
            "nice" if value.is_empty() => o.priority = Some(-100),
            "nice" => o.priority = Some(priority(&value)?),
            "signal" => {
                (self.slurm.signal, self.slurm.signals_shell) =
                    (Some(values::signal(&value).ok_or_else(wrong)?), value.starts_with("B:"))
            }
            "wait" => o.sync = Some(true),
            "parsable" => o.terse = true,
            "qos" => o.qos = Some(value),
            "reservation" => o.reservation = Some(Some(value)),
            "clusters" | "cluster" => o.clusters = Some(value),
            "priority" => return Err(format!("{}: --nice changes the order of jobs", wrong())),
            _ if data::NAMES.contains(&name) => o.data.set(&option, &value)?,
            _ if WITHOUT_EFFECT.contains(&name) || HINTS.contains(&name) => {
                o.warnings.push(format!("{option} has no effect"))
            }
            _ => self.shape.set(name, &value, o)?.then_some(()).ok_or_else(wrong)?,
        }
        Ok(())
    }

    /// The same for a job that follows Slurm's rules.
    fn set_for_job(
        &mut self,
        name: &str,
        value: String,
        job: &mut SlurmJob,
        o: &mut Options,
    ) -> Result<(), String> {
        let shown = match name {
            "job-name" => Some(&mut job.name),
            "comment" => Some(&mut job.comment),
            "wckey" => Some(&mut job.wckey),
            "input" => Some(&mut job.stdin),
            "output" => Some(&mut job.stdout),
            "error" => Some(&mut job.stderr),
            "constraint" => Some(&mut job.features),
            "gres" => Some(&mut job.gres),
            "licenses" => Some(&mut job.licenses),
            "nodelist" | "nodefile" => Some(&mut job.nodelist),
            "exclude" => Some(&mut job.exclude),
            _ => None,
        };
        let is_null = ["input", "output", "error"].contains(&name) && value.eq_ignore_ascii_case("none");
        let name = if name == "tasks-per-node" { "ntasks-per-node" } else { name };
        let value = match name {
            _ if is_null => "/dev/null".to_owned(),
            "nodefile" => values::node_file(&value),
            _ => value,
        };
        shown.into_iter().for_each(|shown| shown.clone_from(&value));
        if KEPT.contains(&name) {
            job.options.insert(name.to_owned(), value.clone());
        }
        match name {
            "job-name" => o.name = Some(clean_name(&value)),
            "input" => o.stdin = Some(value),
            "output" => o.stdout = Some(value),
            "error" => o.stderr = Some(value),
            "comment" | "wckey" | "quiet" | "mem-bind" => {}
            "verbose" => o.verbose = true,
            "x11" if value.is_empty() => _ = job.options.insert(name.to_owned(), "all".into()),
            "x11" => {}
            "cpu-bind" | "gpu-bind" if is_binding(name, &value) => {}
            "cpu-bind" | "gpu-bind" => {
                job.options.remove(name);
                o.conflicts.push(format!("Invalid --{name} argument: {value}"));
            }
            "get-user-env" => self.slurm.has_login_environment = true,
            // What follows the order of the nodes is about sockets and cores.
            "distribution" => match value.split([':', ',']).next() {
                Some("block" | "*") => {}
                Some("cyclic") => self.slurm.is_cyclic = true,
                _ => return Err(format!("--distribution={value} cannot be honoured")),
            },
            "mail-type" => {
                job.mails_each_task = mails_each_task(&value);
                self.set(name, value, o)?;
            }
            "time" => {
                let limit =
                    time_limit(&value).ok_or_else(|| format!("Invalid --time specification: {value}"))?;
                o.hard.push(ResourceRequest::new("h_rt", limit));
            }
            "dependency" => {
                o.conditions = Some(dependency::parse(&value)?).filter(|conditions| !conditions.is_empty())
            }
            "export" => {
                self.export(&value, o)?;
                self.slurm.has_login_environment |= self.exports_some && !value.eq_ignore_ascii_case("NIL");
                o.variables.extend(
                    value
                        .eq_ignore_ascii_case("NONE")
                        .then(|| ("SLURM_GET_USER_ENV".to_owned(), Some("1".into()))),
                );
                // It tells `srun` what to pass on.
                o.variables.extend(self.exports_some.then(|| ("SLURM_EXPORT_ENV".to_owned(), Some(value))));
            }
            _ => self.set(name, value, o)?,
        }
        Ok(())
    }

    fn export(&mut self, value: &str, o: &mut Options) -> Result<(), String> {
        let mut variables = variables(value)?;
        self.exports_some = !variables.keys().any(|name| name.eq_ignore_ascii_case("ALL"));
        variables
            .retain(|name, _| !["ALL", "NONE", "NIL"].iter().any(|word| name.eq_ignore_ascii_case(word)));
        o.variables.extend(variables);
        Ok(())
    }

    /// Adds what the listings show of a complete job.
    fn describe(&self, job: &mut SlurmJob, o: &Options) {
        job.nodes = self.shape.counts.nodes.map(|range| range.min);
        job.tasks = self.slurm.tasks;
        job.tasks_per_node = self.slurm.tasks_per_node;
        job.cpus_per_task = self.slurm.cpus_per_task;
        if job.nodelist.contains('/') {
            job.nodelist = files::host_list::compress(&self.shape.hosts);
        }
        if job.exclude.contains('/') {
            job.exclude = files::host_list::compress(&self.shape.excluded);
        }
        job.options.retain(|name, _| name != "hint" || self.shape.cores.has_hint());
        let Some(cores) = &o.cores else { return };
        let of_nodes = [
            ("sockets-per-node", cores.sockets_per_host),
            ("cores-per-socket", cores.cores_per_socket),
            ("threads-per-core", cores.threads_per_core),
        ];
        job.options.extend(
            of_nodes.into_iter().filter_map(|(name, count)| Some((name.to_owned(), count?.to_string()))),
        );
    }

    /// Adds what depends on several options.
    fn complete(&mut self, o: &mut Options) -> Result<(), Refused> {
        self.shape.finish(&mut self.slurm, o)?;
        o.conditions.iter_mut().for_each(|conditions| conditions.cancels = self.cancels);
        o.directory.get_or_insert_with(|| ".".into());
        o.all_variables |= !self.exports_some;
        o.dialect = Some(Dialect::Slurm(self.slurm.clone()));
        Ok(())
    }
}

/// The priority for a value of `--nice`.
pub(crate) fn priority(nice: &str) -> Result<i32, String> {
    Ok(number::<i32>("--nice", nice)?.saturating_neg().clamp(-1023, 1024))
}

/// Whether the steps can read a value of `--cpu-bind` or `--gpu-bind`.
fn is_binding(name: &str, value: &str) -> bool {
    let words = value.split(',').filter(|word| !["v", "verbose", "q", "quiet"].contains(word));
    match words.collect::<Vec<_>>().join(",") {
        kind if kind.is_empty() => true,
        kind if name == "cpu-bind" => CpuBind::parse(&kind).is_some(),
        kind => GpuBind::parse(&kind).is_some(),
    }
}

/// Why [`for_job`] has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refused {
    /// The name of the option; empty if several do not go together.
    pub option: &'static str,
    pub text: String,
}

/// The options of a job of `sbatch`, `srun` or `salloc`. The last of a name wins, and an empty value takes it back. `name` is
/// the job's default name.
pub(crate) fn for_job(given: &[Given], name: &str) -> Result<Options, Refused> {
    let (mut script, mut o) = (SlurmScript::default(), Options::default());
    let mut job = SlurmJob { name: name.to_owned(), ..SlurmJob::default() };
    o.name = Some(clean_name(name));
    for (index, (option, value)) in given.iter().enumerate() {
        let is_same =
            |(later, _): &Given| later == option || (MEMORY.contains(later) && MEMORY.contains(option));
        let is_void = given[index + 1..].iter().any(is_same) || (value.is_empty() && takes_value(option));
        if is_void && !data::NAMES.contains(option) {
            continue;
        }
        script
            .set_for_job(option, value.clone(), &mut job, &mut o)
            .map_err(|text| Refused { option, text })?;
    }
    script.complete(&mut o)?;
    script.describe(&mut job, &o);
    o.slurm = Some(Box::new(job));
    o.join = Some(o.stderr.is_none());
    o.rerun.get_or_insert(true);
    Ok(o)
}

/// The options from which [`for_job`] makes the same nodes, tasks, CPUs and GPUs again.
pub(crate) fn shape_of(job: &SlurmJob) -> Vec<Given> {
    let counts = [
        ("nodes", job.nodes),
        ("ntasks", job.tasks),
        ("ntasks-per-node", job.tasks_per_node),
        ("cpus-per-task", job.cpus_per_task),
    ];
    // A job of an older release has only these, and they may follow from its options for GPUs.
    let is_derived = job.options.keys().any(|name| name.contains("gpu"));
    let counts = counts
        .into_iter()
        .filter_map(|(name, count)| Some((name, count.filter(|_| !is_derived)?.to_string())));
    let texts = [
        ("constraint", &job.features),
        ("gres", &job.gres),
        ("nodelist", &job.nodelist),
        ("exclude", &job.exclude),
    ];
    let kept = OPTIONS.iter().filter_map(|(name, ..)| Some((*name, job.options.get(*name)?.clone())));
    counts.chain(texts.map(|(name, text)| (name, text.clone()))).chain(kept).collect()
}
