//! `#PBS` lines, in the forms of Torque and of PBS Professional.

use std::path::Path;

use files::clock::now_ms;
use plan::config::queues::ParallelEnvironment;
use plan::config::resources::{Resource, scaled, whole};
use plan::dependency::Conditions;
use plan::request::Parallel;
use queue::lists::list;
use queue::local_time;
use queue::submission::{Dialect, Pbs};

use super::values::{self, count, yes_no};
use super::{Options, ResourceRequest, Translator, dependency};

#[derive(Debug, Default)]
pub(super) struct PbsScript {
    pbs: Pbs,
    /// Nodes or chunks, and the processors of each.
    chunks: Option<u32>,
    cpus: Option<u32>,
    /// Each chunk needs a host of its own.
    scatter: bool,
    /// All chunks go to one host.
    pack: bool,
    chunk_gpus: Option<u32>,
    chunk_bytes: Option<u64>,
    job_bytes: Option<u64>,
    /// `-j eo`.
    join_into_errors: bool,
    /// `-t`: each task's number is added to the names of its output files.
    is_torque_array: bool,
}

impl Translator for PbsScript {
    fn option(
        &mut self,
        word: &str,
        words: &mut dyn Iterator<Item = String>,
        o: &mut Options,
    ) -> Result<(), String> {
        let split = word.split_at_checked(2).filter(|_| word.starts_with('-'));
        let (option, attached) = split.ok_or_else(|| format!("{word:?} isn't an option"))?;
        let mut value = || {
            values::filled(
                option,
                if attached.is_empty() { words.next().unwrap_or_default() } else { attached.into() },
            )
        };
        match option {
            "-V" if attached.is_empty() => o.all_variables = true,
            "-h" if attached.is_empty() => o.hold = true,
            "-n" if attached.is_empty() => o.hard.push(ResourceRequest::new("excl", true)),
            "-N" => o.name = Some(value()?),
            "-o" => o.stdout = Some(value()?),
            "-e" => o.stderr = Some(value()?),
            "-j" => match value()?.to_ascii_lowercase().as_str() {
                how @ ("oe" | "eo" | "n") => {
                    (o.join, self.join_into_errors) = (Some(how != "n"), how == "eo")
                }
                other => return Err(format!("option -j takes oe, eo or n, not {other:?}")),
            },
            "-d" | "-w" => o.directory = Some(value()?),
            "-S" => o.interpreter = Some(values::interpreter(&value()?)?),
            "-v" => o.variables.extend(values::variables(&value()?)?),
            "-q" => {
                o.queues = Some(
                    value()?.split('@').take(1).filter(|queue| !queue.is_empty()).map(Into::into).collect(),
                )
            }
            "-A" => o.account = Some(value()?),
            "-P" => o.project = Some(value()?),
            "-p" => o.priority = Some(values::priority(&value()?)?),
            "-r" => o.rerun = Some(yes_no(option, &value()?)?),
            "-a" => o.start_ms = Some(start_time(&value()?, now_ms())?),
            "-m" => o.mail_at = Some(values::mail_occasions(o.mail_at.as_deref(), &value()?)?),
            "-M" => o.mail_to = Some(values::mail_addresses(&value()?)?),
            "-t" | "-J" => {
                let (tasks, limit) = values::foreign_tasks(&value()?)?;
                (o.array, o.task_limit, self.is_torque_array) = (Some(tasks), limit, option == "-t");
            }
            "-l" => list(&value()?).iter().try_for_each(|entry| self.resource(entry, o))?,
            "-W" => list(&value()?).iter().try_for_each(|entry| attribute(entry, o))?,
            "-k" => {
                o.warnings.push(format!("-k {} has no effect: output goes straight to its files", value()?))
            }
            _ => return Err(format!("the PBS option {word} is unknown or not supported")),
        }
        Ok(())
    }

    fn finish(mut self, o: &mut Options, outside: &Options, here: &str) -> Result<(), String> {
        let (chunks, cpus) = (self.chunks.unwrap_or(1), self.cpus.unwrap_or(1));
        let slots = chunks.saturating_mul(cpus);
        o.parallel = (slots > 1).then(|| match chunks == 1 || self.pack {
            true => Parallel::new(ParallelEnvironment::ONE_HOST, slots, slots),
            false => Parallel {
                per_host: self.scatter.then_some(cpus),
                multiple: cpus,
                ..Parallel::new(ParallelEnvironment::SEVERAL_HOSTS, slots, slots)
            },
        });
        let on_host = |each: u32| each.saturating_mul(if self.pack { chunks } else { 1 });
        o.hard.extend(self.chunk_gpus.map(|gpus| ResourceRequest::per_host(Resource::GPU, on_host(gpus))));
        let ranks_per_host = self.pbs.ranks_per_host.map(on_host);
        // `NCPUS` is the processors of a chunk for each of its ranks.
        let cpus_for_ranks =
            self.cpus.map(|cpus| if ranks_per_host.is_some() { on_host(cpus) } else { cpus });
        self.pbs.ranks_per_host = ranks_per_host;
        let total = self.chunk_bytes.map(|bytes| bytes.saturating_mul(chunks.into())).or(self.job_bytes);
        o.hard.extend(total.map(|bytes| match chunks {
            1 => ResourceRequest::per_host("h_vmem", bytes),
            _ => ResourceRequest::new("h_vmem", bytes.div_ceil(slots.into())),
        }));
        for (name, forms) in [("h_vmem", "mem, vmem, pmem and pvmem"), ("h_cpu", "cput and pcput")] {
            let mut requests = o.hard.iter().filter(|asked| asked.name == name);
            if requests.next().is_some_and(|first| requests.any(|later| later != first)) {
                o.warnings.push(format!("-l {forms} set the same limit, so one of them has no effect"));
            }
        }

        let task = if o.array.is_some() || outside.array.is_some() { ".${TASK_ID}" } else { "" };
        if self.join_into_errors {
            o.stdout = o.stderr.take().or_else(|| Some(format!("${{JOB_NAME}}.e${{JOB_ID}}{task}")));
        }
        for path in [&mut o.stdout, &mut o.stderr] {
            *path = Some(self.output(path.as_deref().unwrap_or_default(), here));
        }
        o.dialect = Some(Dialect::Pbs(Pbs { cpus: cpus_for_ranks, ..self.pbs }));
        Ok(())
    }
}

impl PbsScript {
    /// An output file lies where the job was submitted, although the job runs in the home directory.
    fn output(&self, written: &str, here: &str) -> String {
        // `HOST:` names where PBS would copy the file to.
        let mut path = written
            .split_once(':')
            .filter(|(host, _)| !host.contains('/'))
            .map_or(written, |(_, path)| path)
            .to_owned();
        let placeholders = [
            ("PBS_JOBID", "${JOB_ID}"),
            ("PBS_JOBNAME", "${JOB_NAME}"),
            ("PBS_ARRAYID", "${TASK_ID}"),
            ("PBS_O_WORKDIR", here),
        ];
        for (name, ours) in placeholders {
            path = path.replace(&format!("${{{name}}}"), ours).replace(&format!("${name}"), ours);
        }
        path = path.replace("^array_index^", "${TASK_ID}");
        if !["/", "~", "$HOME", "${HOME}"].iter().any(|start| path.starts_with(start)) {
            path = format!("{}/{path}", here.trim_end_matches('/'));
        }
        if self.is_torque_array
            && !path.ends_with('/')
            && !path.contains("${TASK_ID}")
            && !Path::new(&path).is_dir()
        {
            path += "-${TASK_ID}";
        }
        path
    }

    fn resource(&mut self, entry: &str, o: &mut Options) -> Result<(), String> {
        let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
        let wrong = || format!("-l {entry} cannot be honoured");
        match name.to_ascii_lowercase().as_str() {
            "walltime" => o.hard.push(ResourceRequest::new("h_rt", seconds(value).ok_or_else(wrong)?)),
            "cput" | "pcput" => o.hard.push(ResourceRequest {
                per_host: name == "cput",
                ..ResourceRequest::new("h_cpu", seconds(value).ok_or_else(wrong)?)
            }),
            "mem" | "vmem" => self.job_bytes = self.job_bytes.max(Some(bytes(value).ok_or_else(wrong)?)),
            "pmem" | "pvmem" => o.hard.push(ResourceRequest::new("h_vmem", bytes(value).ok_or_else(wrong)?)),
            "file" => o.hard.push(ResourceRequest::new("h_fsize", bytes(value).ok_or_else(wrong)?)),
            "procs" => self.chunks = Some(count(name, value)?),
            "nodes" | "select" if value.contains('+') => {
                return Err(format!("{}: all nodes of a job are alike", wrong()));
            }
            "nodes" | "select" => {
                self.scatter |= name == "nodes";
                for (place, part) in value.split(':').enumerate() {
                    match (place, part.contains('=')) {
                        (0, false) if whole(part).is_some() => self.chunks = Some(count(name, part)?),
                        (0, false) => o.hard.push(ResourceRequest::new("hostname", part)),
                        _ => self.of_chunk(part, o)?,
                    }
                }
            }
            "place" | "naccesspolicy" => {
                value.split(':').try_for_each(|how| self.place(how, o).ok_or_else(wrong))?
            }
            _ => self.of_chunk(entry, o)?,
        }
        Ok(())
    }

    fn of_chunk(&mut self, entry: &str, o: &mut Options) -> Result<(), String> {
        let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
        match name.to_ascii_lowercase().as_str() {
            "ppn" | "ncpus" => self.cpus = Some(count(name, value)?),
            "ompthreads" => self.pbs.threads = Some(count(name, value)?),
            "mem" | "vmem" => {
                self.chunk_bytes = Some(bytes(value).ok_or_else(|| format!("{entry} is not a size"))?)
            }
            "host" => o.hard.push(ResourceRequest::new("hostname", value)),
            // These two are counted for each host, so chunks cannot share one.
            "mpiprocs" => (self.pbs.ranks_per_host, self.scatter) = (Some(count(name, value)?), true),
            "ngpus" | "gpus" => {
                self.chunk_gpus = Some(values::number(name, value)?);
                self.scatter = true;
            }
            _ => o.hard.push(ResourceRequest::new(name, value)),
        }
        Ok(())
    }

    fn place(&mut self, how: &str, o: &mut Options) -> Option<()> {
        match how {
            "excl" | "exclhost" | "singlejob" => o.hard.push(ResourceRequest::new("excl", true)),
            "scatter" | "vscatter" => self.scatter = true,
            "pack" => self.pack = true,
            "free" | "shared" => {}
            _ => return None,
        }
        Some(())
    }
}

/// One entry of `-W`. The dependencies after the first have no `depend=`.
fn attribute(entry: &str, o: &mut Options) -> Result<(), String> {
    let wrong = |why: String| format!("-W {entry} cannot be honoured: {why}");
    if let Some(block) = entry.strip_prefix("block=").filter(|block| ["true", "false"].contains(block)) {
        o.sync = Some(block == "true");
        return Ok(());
    }
    let list = entry.strip_prefix("depend=").unwrap_or(entry);
    if list.contains('=') {
        return Err(wrong("only depend and block can".into()));
    }
    // `7[].server` is an array, and Torque's `afterokarray` waits for one.
    let word = |word: &str| {
        let bare = word.split('.').next().unwrap_or(word).trim_end_matches("array");
        match bare.trim_end_matches(']').split_once('[') {
            Some((job, task)) if !task.is_empty() => {
                format!("{job}_{task}")
            }
            Some((job, _)) => job.to_owned(),
            None => bare.to_owned(),
        }
    };
    let conditions =
        dependency::parse(&list.split(':').map(word).collect::<Vec<_>>().join(":")).map_err(wrong)?;
    // PBS deletes a job whose dependency can never be met.
    dependency::add(Conditions { cancels: true, ..conditions }, o).map_err(wrong)
}

/// `hhmm[.SS]` within the next 24 hours, or Grid Engine's forms.
fn start_time(value: &str, now_ms: i64) -> Result<i64, String> {
    let on_day = |day_ms: i64| {
        let day = local_time::iso(day_ms).get(..10)?.replace('-', "");
        local_time::parse_compact(&format!("{day}{value}"), now_ms).ok().filter(|at| *at >= now_ms)
    };
    on_day(now_ms)
        .or_else(|| on_day(now_ms + 86_400_000))
        .map_or_else(|| local_time::parse_compact(value, now_ms), Ok)
}

/// `[[[D:]H:]M:]S`.
fn seconds(value: &str) -> Option<u64> {
    let mut units = [1, 60, 3600, 86_400].into_iter();
    value.rsplit(':').try_fold(0, |sum: u64, part| sum.checked_add(scaled(part, units.next()?)?))
}

/// A size whose unit is a power of 1024. The default is bytes.
fn bytes(value: &str) -> Option<u64> {
    let lower = value.to_ascii_lowercase();
    let number = lower.trim_end_matches(char::is_alphabetic);
    let unit = &lower[number.len()..];
    let power =
        ["", "k", "m", "g", "t"].iter().position(|known| *known == unit.strip_suffix('b').unwrap_or(unit))?;
    scaled(number, 1 << (10 * power))
}
