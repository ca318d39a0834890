//! Slurm's options for a new job: the `#SBATCH` lines that `qsub` reads, and the options of `sbatch`, `srun` and `salloc`.
//!
//! Both read them alike, except where [`for_job`] follows Slurm more closely than a job of `qsub` can.

mod shape;
mod table;
mod values;

pub(crate) use table::OPTIONS;
pub(crate) use values::{begin, bytes, mail_occasions, mails_each_task, seconds, time_limit};

use files::clock::now_ms;
use plan::slurm::{CLUSTER, QOS, SlurmJob, clean_name};
use queue::lists::list;
use queue::submission::{Dialect, Slurm};

use super::getopt::{self, Given, Mistake, Takes};
use super::values::{filled, foreign_tasks, mail_addresses, number, variables};
use super::{ContextEdit, Options, ResourceRequest, Translator, dependency};
use shape::Shape;
use values::TASK_SUFFIX;

/// The options of which a job has at most one.
pub(crate) const MEMORY: [&str; 3] = ["mem", "mem-per-cpu", "mem-per-gpu"];
/// The options that cannot change a job's result.
const WITHOUT_EFFECT: [&str; 15] = [
    "cpu-bind",
    "distribution",
    "get-user-env",
    "gpu-bind",
    "gres-flags",
    "hint",
    "mem-bind",
    "ntasks-per-core",
    "oversubscribe",
    "quiet",
    "threads-per-core",
    "time-min",
    "use-min-nodes",
    "verbose",
    "wait-all-nodes",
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
        self.complete(o)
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
            "open-mode" if value == "append" || value == "truncate" => self.slurm.append = value == "append",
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
            "qos" if value == QOS => {}
            "qos" => return Err(format!("{}: choose a queue with --partition", wrong())),
            "clusters" | "cluster" => check_clusters(&value)?,
            "priority" => return Err(format!("{}: --nice changes the order of jobs", wrong())),
            _ if WITHOUT_EFFECT.contains(&name) => o.warnings.push(format!("{option} has no effect")),
            _ => self.shape.set(name, &value, &mut self.slurm, o)?.ok_or_else(wrong)?,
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
            "nodelist" => Some(&mut job.nodelist),
            "exclude" => Some(&mut job.exclude),
            _ => None,
        };
        let is_null = ["input", "output", "error"].contains(&name) && value.eq_ignore_ascii_case("none");
        let value = if is_null { "/dev/null".to_owned() } else { value };
        shown.into_iter().for_each(|shown| shown.clone_from(&value));
        match name {
            "job-name" => o.name = Some(clean_name(&value)),
            "input" => o.stdin = Some(value),
            "output" => o.stdout = Some(value),
            "error" => o.stderr = Some(value),
            "comment" | "wckey" | "quiet" | "verbose" => {}
            "get-user-env" => self.slurm.has_login_environment = true,
            // What follows the order of the nodes is about sockets and cores.
            "distribution" => match value.split([':', ',']).next() {
                Some("block" | "*") => {}
                Some("cyclic") => self.slurm.is_cyclic = true,
                _ => return Err(format!("--distribution={value} cannot be honoured")),
            },
            "nodes" if !values::is_node_range(&value) => {
                return Err(format!("--nodes={value} is no valid node count"));
            }
            "exclusive" if !["", "exclusive", "user", "mcs"].contains(&value.as_str()) => {
                return Err(format!("--exclusive={value} cannot be honoured"));
            }
            "gpus" | "gpus-per-node" | "gpus-per-task" if value == "0" => {}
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

    /// Adds what depends on several options.
    fn complete(&mut self, o: &mut Options) -> Result<(), String> {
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

/// Refuses a `--clusters` that does not mean this one.
pub(crate) fn check_clusters(value: &str) -> Result<(), String> {
    match list(value).iter().any(|name| name == CLUSTER || name.eq_ignore_ascii_case("all")) {
        true => Ok(()),
        false => Err(format!("--clusters={value} cannot be honoured: the only cluster is {CLUSTER}")),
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
        if given[index + 1..].iter().any(is_same) || (value.is_empty() && takes_value(option)) {
            continue;
        }
        script
            .set_for_job(option, value.clone(), &mut job, &mut o)
            .map_err(|text| Refused { option, text })?;
    }
    if let (Some(nodes), Some(tasks)) = (script.shape.nodes, script.slurm.tasks)
        && tasks < nodes
    {
        o.warnings.push(format!("can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}"));
        script.shape.nodes = Some(tasks);
    }
    if let (Some(nodes), Some(tasks), Some(each)) =
        (script.shape.nodes, script.slurm.tasks, script.slurm.tasks_per_node)
        && tasks > nodes.saturating_mul(each)
    {
        let text =
            format!("--ntasks={tasks} cannot be honoured on {nodes} nodes with --ntasks-per-node={each}");
        return Err(Refused { option: "", text });
    }
    script.complete(&mut o).map_err(|text| Refused { option: "", text })?;
    let Slurm { tasks, tasks_per_node, cpus_per_task, .. } = script.slurm;
    o.slurm =
        Some(Box::new(SlurmJob { nodes: script.shape.nodes, tasks, tasks_per_node, cpus_per_task, ..job }));
    o.join = Some(o.stderr.is_none());
    o.rerun.get_or_insert(true);
    Ok(o)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::options::text;

    fn job(line: &str) -> Result<Options, Refused> {
        for_job(&getopt::parse(&[OPTIONS], text::split(line).unwrap(), true).unwrap().0, "default")
    }

    /// The slots and the requests. `/host` marks what counts for each host.
    fn gist(line: &str) -> String {
        let o = job(line).unwrap();
        let asked = |asked: &ResourceRequest| {
            format!("{}={}{}", asked.name, asked.value, if asked.per_host { "/host" } else { "" })
        };
        let slots = o.parallel.iter().map(|pe| format!("{} {}", pe.name, pe.range()));
        slots.chain(o.hard.iter().map(asked)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_last_option_of_a_name_wins_whole() {
        assert_eq!(
            gist("--gres=a:1 --gres=b:2 --mem=1 --mem-per-cpu=2 -t 9 -t 0:30"),
            "b=2/host h_vmem=2097152 h_rt=60"
        );
        let o = job("-d afterok:1 --dependency= -J 'a/b' -o '%x:$HOME'").unwrap();
        assert_eq!(
            (o.conditions, o.name.as_deref(), o.stdout.as_deref()),
            (None, Some("a_b"), Some("%x:$HOME"))
        );
        assert_eq!(o.slurm.unwrap().name, "a/b");
    }

    #[test]
    fn cpus_memory_and_tasks_follow_from_gpus() {
        for (line, expected) in [
            ("-N2 --ntasks-per-node=2 --gpus-per-task=2", "mpi 4 gpu=2/host gpu=4/host"),
            ("--gres=gpu:2 --cpus-per-gpu=3 --mem-per-gpu=1K", "smp 6 gpu=2/host h_vmem=2048/host"),
            ("--gpus=2 --ntasks-per-gpu=2", "smp 4 gpu=2/host gpu=2/host"),
            ("-n4 --ntasks-per-gpu=2", "smp 4 gpu=2/host"),
            ("-N3 -n1", ""),
            ("--gpus-per-node=0", ""),
        ] {
            assert_eq!(gist(line), expected);
        }
        assert!(job("--cpus-per-gpu=2").unwrap_err().text.contains("--gpus"));
    }

    #[test]
    fn an_option_that_cannot_be_honoured_is_refused_by_name() {
        for line in [
            "--reservation=r",
            "--qos=high",
            "--clusters=other",
            "--priority=5",
            "--overcommit",
            "--tmp=1",
            "--distribution=plane=2",
        ] {
            assert!(job(line).unwrap_err().text.starts_with(&format!("{line} cannot be honoured")), "{line}");
        }
        for line in ["--nodes=2-1", "--nodes=1-x", "--exclusive=all", "--ntasks=4 -N2 --ntasks-per-node=1"] {
            assert!(job(line).unwrap_err().text.starts_with(line.split(' ').next().unwrap()), "{line}");
        }
        assert!(job("--qos=normal -M all").unwrap().warnings.is_empty());
        for list in ["n[1-65]", "n[1-99999999999]"] {
            assert_eq!(job(&format!("-x {list}")).unwrap_err().option, "exclude");
        }
    }

    #[test]
    fn dependencies_have_slurms_forms() {
        let read = |value: &str| {
            let conditions = dependency::parse(value)?;
            Ok::<_, String>(conditions.list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
        };
        assert_eq!(
            read("afterok:1:2_3,7,aftercorr:4_*").unwrap(),
            "afterok:1 afterok:2_3 afterany:7 aftercorr:4"
        );
        assert_eq!(read("afternotok:100001200003?singleton").unwrap(), "afternotok:12_3");
        for bad in ["afterok", "afterok:", "afterok:x", "after:1+5", "sometime:1", "1,2?3"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
