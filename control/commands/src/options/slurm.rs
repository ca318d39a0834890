//! `#SBATCH` lines.

use files::clock::now_ms;
use plan::config::ENTRIES_MAX;
use plan::config::queues::{ParallelEnvironment, signal_number};
use plan::config::resources::{Resource, scaled, whole};
use plan::request::Parallel;
use queue::lists::list;
use queue::local_time;
use queue::submission::{Dialect, Slurm};
use queue::variables::WIDTH_MAX;

use super::values::{self, count};
use super::{ContextEdit, Options, ResourceRequest, Translator};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Takes {
    Value,
    Nothing,
    /// A value only after `=`.
    Optional,
}

/// The options that are known, with their letters.
const OPTIONS: [(&str, Option<char>, Takes); 54] = [
    ("account", Some('A'), Takes::Value),
    ("array", Some('a'), Takes::Value),
    ("begin", Some('b'), Takes::Value),
    ("chdir", Some('D'), Takes::Value),
    ("comment", None, Takes::Value),
    ("constraint", Some('C'), Takes::Value),
    ("cpu-bind", None, Takes::Value),
    ("cpus-per-task", Some('c'), Takes::Value),
    ("dependency", Some('d'), Takes::Value),
    ("distribution", Some('m'), Takes::Value),
    ("error", Some('e'), Takes::Value),
    ("exclude", Some('x'), Takes::Value),
    ("exclusive", None, Takes::Optional),
    ("export", None, Takes::Value),
    ("get-user-env", None, Takes::Optional),
    ("gpus", Some('G'), Takes::Value),
    ("gpus-per-node", None, Takes::Value),
    ("gres", None, Takes::Value),
    ("hint", None, Takes::Value),
    ("hold", Some('H'), Takes::Nothing),
    ("input", Some('i'), Takes::Value),
    ("job-name", Some('J'), Takes::Value),
    ("kill-on-invalid-dep", None, Takes::Value),
    ("licenses", Some('L'), Takes::Value),
    ("mail-type", None, Takes::Value),
    ("mail-user", None, Takes::Value),
    ("mem", None, Takes::Value),
    ("mem-bind", None, Takes::Value),
    ("mem-per-cpu", None, Takes::Value),
    ("nice", None, Takes::Optional),
    ("no-kill", Some('k'), Takes::Optional),
    ("no-requeue", None, Takes::Nothing),
    ("nodelist", Some('w'), Takes::Value),
    ("nodes", Some('N'), Takes::Value),
    ("ntasks", Some('n'), Takes::Value),
    ("ntasks-per-core", None, Takes::Value),
    ("ntasks-per-node", None, Takes::Value),
    ("open-mode", None, Takes::Value),
    ("output", Some('o'), Takes::Value),
    ("oversubscribe", Some('s'), Takes::Nothing),
    ("parsable", None, Takes::Nothing),
    ("partition", Some('p'), Takes::Value),
    ("qos", Some('q'), Takes::Value),
    ("quiet", Some('Q'), Takes::Nothing),
    ("requeue", None, Takes::Nothing),
    ("signal", None, Takes::Value),
    ("tasks-per-node", None, Takes::Value),
    ("threads-per-core", None, Takes::Value),
    ("time", Some('t'), Takes::Value),
    ("time-min", None, Takes::Value),
    ("verbose", Some('v'), Takes::Nothing),
    ("wait", Some('W'), Takes::Nothing),
    ("wckey", None, Takes::Value),
    ("workdir", None, Takes::Value),
];

/// Follows the number of `%j` until it is known whether the job is an array.
const TASK_SUFFIX: &str = "${SLURM_TASK_SUFFIX}";

#[derive(Debug, Default)]
pub(super) struct SlurmScript {
    slurm: Slurm,
    nodes: Option<u32>,
    /// `--gpus` counts for the whole job.
    gpus: Option<u32>,
    hosts: Vec<String>,
    excluded: Vec<String>,
    /// `--export` has named the variables.
    exports_some: bool,
    /// `--no-kill`.
    outlives_hosts: bool,
}

/// Finds an option by its letter, its name or an unambiguous beginning of that, and takes its value.
fn split(word: &str, words: &mut dyn Iterator<Item = String>) -> Result<(&'static str, String), String> {
    let (written, found, attached) = if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        let begun: Vec<_> = OPTIONS.iter().filter(|(known, ..)| known.starts_with(name)).collect();
        let found = begun.iter().find(|(known, ..)| *known == name || begun.len() == 1).copied();
        (&word[..2 + name.len()], found, value)
    } else {
        let letter = word.strip_prefix('-').and_then(|short| short.chars().next());
        let letter = letter.ok_or_else(|| format!("{word:?} isn't an option"))?;
        let (written, value) = word.split_at(1 + letter.len_utf8());
        (
            written,
            OPTIONS.iter().find(|(_, known, _)| *known == Some(letter)),
            Some(value).filter(|value| !value.is_empty()),
        )
    };
    let (name, _, takes) =
        found.ok_or_else(|| format!("the Slurm option {written} is unknown or not supported"))?;
    let value = match (takes, attached) {
        (Takes::Nothing, Some(_)) => return Err(format!("{written} takes no value")),
        (Takes::Value, None) => words.next().unwrap_or_default(),
        (_, attached) => attached.unwrap_or_default().to_owned(),
    };
    Ok((name, if *takes == Takes::Value { values::filled(written, value)? } else { value }))
}

impl Translator for SlurmScript {
    fn option(
        &mut self,
        word: &str,
        words: &mut dyn Iterator<Item = String>,
        o: &mut Options,
    ) -> Result<(), String> {
        let (name, value) = split(word, words)?;
        let option = format!("--{name}");
        let wrong = || format!("{option}={value} cannot be honoured");
        match name {
            "job-name" => o.name = Some(value),
            "output" => o.stdout = Some(path(&value)?),
            "error" => o.stderr = Some(path(&value)?),
            "input" => o.stdin = Some(path(&value)?),
            "open-mode" if value == "append" || value == "truncate" => self.slurm.append = value == "append",
            "chdir" | "workdir" => o.directory = Some(value),
            "export" => self.export(&value, o)?,
            "array" => {
                (o.array, o.task_limit) =
                    values::foreign_tasks(&value).map(|(tasks, limit)| (Some(tasks), limit))?
            }
            "partition" => o.queues = Some(list(&value)),
            "account" => o.account = Some(value),
            "comment" | "wckey" => o.context.push(ContextEdit::Set(name.into(), value)),
            "no-kill" if value.is_empty() || value == "off" => self.outlives_hosts = value.is_empty(),
            // The dependencies that are accepted can always be met.
            "kill-on-invalid-dep" if value == "yes" || value == "no" => {}
            "mail-user" => o.mail_to = Some(values::mail_addresses(&value)?),
            "mail-type" => {
                o.mail_at.get_or_insert_default().push_str(&mail_occasions(&value, &mut o.warnings)?)
            }
            "hold" => o.hold = true,
            "begin" => o.start_ms = Some(begin(&value, now_ms()).ok_or_else(wrong)?),
            "dependency" => dependencies(&value, o)
                .ok_or_else(|| format!("{}: only afterany and singleton can", wrong()))?,
            "requeue" | "no-requeue" => o.rerun = Some(name == "requeue"),
            "nice" if value.is_empty() => o.priority = Some(-100),
            "nice" => {
                o.priority = Some(values::number::<i32>(&option, &value)?.saturating_neg().clamp(-1023, 1024))
            }
            "signal" => {
                (self.slurm.signal, self.slurm.signals_shell) =
                    (Some(signal(&value).ok_or_else(wrong)?), value.starts_with("B:"))
            }
            "wait" => o.sync = Some(true),
            "parsable" => o.terse = true,
            "qos" => return Err(format!("{}: choose a queue with --partition", wrong())),
            "cpu-bind" | "distribution" | "get-user-env" | "hint" | "mem-bind" | "ntasks-per-core"
            | "oversubscribe" | "quiet" | "threads-per-core" | "time-min" | "verbose" => {
                o.warnings.push(format!("{option} has no effect"))
            }
            _ => self.resource(name, &value, o)?.ok_or_else(wrong)?,
        }
        Ok(())
    }

    fn finish(self, o: &mut Options, outside: &Options, _here: &str) -> Result<(), String> {
        let nodes = self.nodes.or((self.hosts.len() > 1).then_some(self.hosts.len() as u32));
        if let Some(nodes) = nodes.filter(|nodes| (1..*nodes as usize).contains(&self.hosts.len())) {
            return Err(format!(
                "--nodelist with fewer hosts than --nodes={nodes} cannot be honoured: name all of them"
            ));
        }
        o.parallel = parallel(&self.slurm, nodes, self.gpus.is_some());
        if self.outlives_hosts
            && o.parallel.as_ref().is_some_and(|pe| pe.name != ParallelEnvironment::ONE_HOST)
        {
            return Err(
                "--no-kill cannot be honoured on several nodes: a job ends when one of them is lost".into()
            );
        }
        if let Some(gpus) = self.gpus {
            let nodes = o.parallel.as_ref().and_then(|pe| Some(pe.min / pe.per_host?)).unwrap_or(1).max(1);
            if gpus % nodes != 0 {
                return Err(format!("--gpus={gpus} cannot be divided among {nodes} nodes"));
            }
            o.hard.push(ResourceRequest::per_host(Resource::GPU, gpus / nodes));
        }
        let wanted = (!self.hosts.is_empty()).then(|| format!("({})", self.hosts.join("|")));
        let hosts: Vec<String> =
            wanted.into_iter().chain(self.excluded.iter().map(|host| format!("!{host}"))).collect();
        o.hard.extend((!hosts.is_empty()).then(|| ResourceRequest::new("hostname", hosts.join("&"))));

        let suffix = if o.array.is_some() || outside.array.is_some() { "_${TASK_ID}" } else { "" };
        o.stdout.get_or_insert_with(|| format!("slurm-${{JOB_ID}}{TASK_SUFFIX}.out"));
        for path in [&mut o.stdout, &mut o.stderr, &mut o.stdin].into_iter().flatten() {
            *path = path.replace(TASK_SUFFIX, suffix);
        }
        o.join = Some(o.stderr.is_none() && outside.stderr.is_none());
        o.directory.get_or_insert_with(|| ".".into());
        o.all_variables |= !self.exports_some;
        o.dialect = Some(Dialect::Slurm(self.slurm));
        Ok(())
    }
}

impl SlurmScript {
    /// `None` for a value that cannot be honoured.
    fn resource(&mut self, name: &str, value: &str, o: &mut Options) -> Result<Option<()>, String> {
        let number = |value: &str| count(&format!("--{name}"), value).map(Some);
        match name {
            // The least number of a range is enough.
            "nodes" => self.nodes = number(value.split('-').next().unwrap_or(value))?,
            "ntasks" => self.slurm.tasks = number(value)?,
            "ntasks-per-node" | "tasks-per-node" => self.slurm.tasks_per_node = number(value)?,
            "cpus-per-task" => self.slurm.cpus_per_task = number(value)?,
            "time" => {
                return Ok(seconds(value).map(|seconds| o.hard.push(ResourceRequest::new("h_rt", seconds))));
            }
            // All memory of the node.
            "mem" if bytes(value) == Some(0) => o.hard.push(ResourceRequest::new("excl", true)),
            "mem" => {
                return Ok(bytes(value).map(|bytes| o.hard.push(ResourceRequest::per_host("h_vmem", bytes))));
            }
            "mem-per-cpu" => {
                return Ok(bytes(value).map(|bytes| o.hard.push(ResourceRequest::new("h_vmem", bytes))));
            }
            "exclusive" => o.hard.push(ResourceRequest::new("excl", true)),
            "gres" => {
                list(value).iter().for_each(|entry| generic(entry.trim_start_matches("gres/"), true, o))
            }
            "licenses" => list(value).iter().for_each(|entry| generic(entry, false, o)),
            "gpus" | "gpus-per-node" => {
                self.gpus =
                    if name == "gpus" { number(value.rsplit(':').next().unwrap_or(value))? } else { None };
                generic(&format!("{}:{value}", Resource::GPU), true, o);
            }
            "constraint" if !value.contains(['|', '[', '*', '(']) => {
                o.hard.extend(value.split(['&', ',']).map(|feature| ResourceRequest::new(feature, true)));
            }
            "nodelist" => return Ok(host_list(value).map(|hosts| self.hosts = hosts)),
            "exclude" => return Ok(host_list(value).map(|hosts| self.excluded = hosts)),
            _ => return Ok(None),
        }
        Ok(Some(()))
    }

    fn export(&mut self, value: &str, o: &mut Options) -> Result<(), String> {
        let mut variables = values::variables(value)?;
        self.exports_some = !variables.keys().any(|name| name.eq_ignore_ascii_case("ALL"));
        variables
            .retain(|name, _| !["ALL", "NONE", "NIL"].iter().any(|word| name.eq_ignore_ascii_case(word)));
        o.variables.extend(variables);
        Ok(())
    }
}

/// The slots for the tasks. `keeps_together` puts tasks without a number of nodes on one host.
fn parallel(slurm: &Slurm, nodes: Option<u32>, keeps_together: bool) -> Option<Parallel> {
    let threads = slurm.cpus_per_task.unwrap_or(1);
    let sized =
        |name, tasks: u32| Parallel::new(name, tasks.saturating_mul(threads), tasks.saturating_mul(threads));
    let nodes =
        nodes.or_else(|| Some(slurm.tasks?.div_ceil(slurm.tasks_per_node?))).or(keeps_together.then_some(1));
    match (nodes, slurm.tasks) {
        (Some(nodes @ 2..), tasks) => {
            let per_node = slurm.tasks_per_node.unwrap_or(tasks.map_or(1, |tasks| tasks.div_ceil(nodes)));
            let per_host = Some(per_node.saturating_mul(threads));
            Some(Parallel {
                per_host,
                ..sized(ParallelEnvironment::SEVERAL_HOSTS, nodes.saturating_mul(per_node))
            })
        }
        (None, Some(tasks @ 2..)) => {
            Some(Parallel { multiple: threads, ..sized(ParallelEnvironment::SEVERAL_HOSTS, tasks) })
        }
        (_, tasks) => Some(sized(ParallelEnvironment::ONE_HOST, tasks.or(slurm.tasks_per_node).unwrap_or(1)))
            .filter(|pe| pe.min > 1),
    }
}

/// `NAME[:TYPE][:COUNT]`. A type becomes a request for the boolean resource of that name.
fn generic(entry: &str, per_host: bool, o: &mut Options) {
    let mut parts: Vec<&str> = entry.split(':').collect();
    let is_count =
        |part: &str| part.trim_end_matches(['K', 'M', 'G', 'T']).bytes().all(|byte| byte.is_ascii_digit());
    let amount = if parts.len() > 1 { parts.pop_if(|last| is_count(last)) } else { None };
    o.hard.push(ResourceRequest { per_host, ..ResourceRequest::new(parts[0], amount.unwrap_or("1")) });
    o.hard.extend(parts[1..].iter().map(|kind| ResourceRequest::new(kind, true)));
}

/// `M`, `M:S`, `H:M:S`, `D-H`, `D-H:M` or `D-H:M:S`. 0 means no limit.
fn seconds(value: &str) -> Option<u64> {
    if ["unlimited", "infinite"].iter().any(|word| value.eq_ignore_ascii_case(word)) {
        return Some(0);
    }
    let parts: Vec<&str> = value.split([':', '-']).collect();
    let units: &[u64] = match (value.find('-'), parts.len()) {
        (None, 1 | 2) => &[60, 1],
        (None, 3) => &[3600, 60, 1],
        (Some(at), 2..=4) if at == parts[0].len() && value.rfind('-') == Some(at) => &[86_400, 3600, 60, 1],
        _ => return None,
    };
    parts
        .iter()
        .zip(units)
        .try_fold(0u64, |sum, (part, unit)| sum.checked_add(whole(part)?.checked_mul(*unit)?))
}

/// A size whose unit is a power of 1024. The default is MiB.
fn bytes(value: &str) -> Option<u64> {
    let lower = value.to_ascii_lowercase();
    let number = lower.trim_end_matches(char::is_alphabetic);
    let shift = match &lower[number.len()..] {
        "k" | "kb" => 10,
        "" | "m" | "mb" => 20,
        "g" | "gb" => 30,
        "t" | "tb" => 40,
        _ => return None,
    };
    scaled(number, 1 << shift)
}

/// Turns the `%` patterns of a file name into placeholders.
fn path(value: &str) -> Result<String, String> {
    let (mut path, mut chars) = (String::new(), value.chars().peekable());
    while let Some(char) = chars.next() {
        if char != '%' {
            path.push(char);
            continue;
        }
        let digits: String = std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)).collect();
        let width = whole(&digits).map_or(0, |width| width.min(WIDTH_MAX as u64) as usize);
        let padding = if width > 0 { format!("%{width}") } else { String::new() };
        path += &match chars.next() {
            Some('%') => "%".to_owned(),
            Some('j' | 'J') => format!("${{JOB_ID{padding}}}{TASK_SUFFIX}"),
            Some('A') => format!("${{JOB_ID{padding}}}"),
            Some('a') => format!("${{TASK_ID{padding}}}"),
            Some('x') => "${JOB_NAME}".to_owned(),
            Some('u') => "${USER}".to_owned(),
            Some('N') => "${HOSTNAME}".to_owned(),
            Some('n' | 't') => "0".repeat(width.max(1)),
            Some('s') => "batch".to_owned(),
            other => {
                return Err(format!("the pattern %{} in {value} is not supported", String::from_iter(other)));
            }
        };
    }
    // Grid Engine's `HOST:PATH` with an empty host.
    Ok(if path.contains(':') { format!(":{path}") } else { path })
}

fn mail_occasions(value: &str, warnings: &mut Vec<String>) -> Result<String, String> {
    let letters = |kind: &String| match kind.as_str() {
        "NONE" | "ARRAY_TASKS" => Ok(""),
        "BEGIN" => Ok("b"),
        "END" => Ok("e"),
        "FAIL" | "TIME_LIMIT" => Ok("f"),
        "REQUEUE" => Ok("a"),
        "ALL" => Ok("bea"),
        "INVALID_DEPEND" | "STAGE_OUT" | "TIME_LIMIT_50" | "TIME_LIMIT_80" | "TIME_LIMIT_90" => {
            warnings.push(format!("--mail-type={kind} has no effect"));
            Ok("")
        }
        _ => Err(format!("--mail-type={kind} is unknown")),
    };
    list(&value.to_ascii_uppercase()).iter().map(letters).collect()
}

fn dependencies(value: &str, o: &mut Options) -> Option<()> {
    for entry in list(value) {
        if entry == "singleton" {
            o.singleton = true;
            continue;
        }
        let ids: Option<Vec<u64>> =
            entry.strip_prefix("afterany:").unwrap_or(&entry).split(':').map(whole).collect();
        o.after.extend(ids?.iter().map(u64::to_string));
    }
    Some(())
}

/// `now+TIME`, `tomorrow`, a date with or without a time, or a time of the next 24 hours.
fn begin(value: &str, now_ms: i64) -> Option<i64> {
    if let Some(delay) = value.strip_prefix("now") {
        let delay = if delay.is_empty() { "0" } else { delay.strip_prefix('+')? };
        let seconds = whole(delay).or_else(|| Some(humantime::parse_duration(delay).ok()?.as_secs()))?;
        return now_ms.checked_add(i64::try_from(seconds).ok()?.checked_mul(1000)?);
    }
    let on_day =
        |day_ms: i64| local_time::parse_iso(&format!("{}T{value}", local_time::iso(day_ms).get(..10)?));
    if value == "tomorrow" {
        return local_time::parse_iso(local_time::iso(now_ms + 86_400_000).get(..10)?);
    }
    local_time::parse_iso(value)
        .or_else(|| on_day(now_ms).filter(|at| *at >= now_ms))
        .or_else(|| on_day(now_ms + 86_400_000))
}

/// `[B:]SIGNAL[@SECONDS]`.
fn signal(value: &str) -> Option<(i32, u64)> {
    let value = value.strip_prefix("B:").unwrap_or(value);
    let (name, seconds) = value.split_once('@').unwrap_or((value, "60"));
    signal_number(name).zip(whole(seconds))
}

/// Expands `node[01-03,07],gpu1`.
fn host_list(value: &str) -> Option<Vec<String>> {
    let (mut hosts, mut rest) = (Vec::new(), value);
    while !rest.is_empty() {
        let (prefix, after) = rest.split_at(rest.find([',', '[']).unwrap_or(rest.len()));
        let (ranges, after) =
            after.strip_prefix('[').map_or(Some(("", after)), |inside| inside.split_once(']'))?;
        hosts.extend(ranges.is_empty().then(|| prefix.to_owned()));
        for range in list(ranges) {
            let (first, last) = range.split_once('-').unwrap_or((&range, &range));
            let numbers = (whole(first)?..=whole(last)?).take(ENTRIES_MAX + 1);
            hosts.extend(numbers.map(|number| format!("{prefix}{number:0width$}", width = first.len())));
        }
        rest = if after.is_empty() { after } else { after.strip_prefix(',')? };
    }
    (hosts.len() <= ENTRIES_MAX && hosts.iter().all(|host| files::names::plain_name(host))).then_some(hosts)
}
