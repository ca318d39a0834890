//! `qacct`: what finished jobs used, from the accounting file.

mod lines;
pub(crate) mod usage;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use files::clock::now_ms;
use files::layout::Layout;
use files::{names, pattern, users};
use nix::unistd::{Gid, Group};
use plan::accounting::{Category, Line};
use plan::ids::plain_number;
use plan::{JobId, TaskRange};
use queue::accounting::{self, Wanted};
use queue::paths::QueuePaths;
use queue::{ledger, local_time};

use crate::{Failure, Output, find, run, unknown_option, value_of, warn};
use lines::{each, search, unwritten};

const HELP: &str = "\
usage: qacct [options]

Shows what finished jobs used. Without -j: totals.

  -j [JOB]        details of the runs of a job: number, name or pattern
  -t N[-M[:S]]    only these tasks
  -o [USER]       only this user's; without a name: totals for each user
  -q [QUEUE]      likewise for queues; QUEUE@HOST also selects a host
  -h [HOST]       likewise for hosts
  -g [GROUP], -P [PROJECT], -A [ACCOUNT], -pe [NAME], -slots [N]    likewise
  -b TIME, -e TIME    only jobs begun from or up to [[CC]YY]MMDDhhmm[.SS]
  -E              -b, -e and -d mean the jobs' ends
  -d DAYS         only jobs begun in the last DAYS days, or in those after -b or before -e
  -f FILE         read FILE instead of the cluster's accounting file; - is the standard input
  --help          this text
";

/// Runs `qacct` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qacct", args, HELP, qacct)
}

/// The options that select by a field and give totals for each of its values: option, title and field number.
const KEYS: [(&str, &str, usize); 9] = [
    ("-o", "OWNER", 4),
    ("-q", "CLUSTER QUEUE", 1),
    ("-h", "HOST", 2),
    ("-g", "GROUP", 3),
    ("-P", "PROJECT", 32),
    ("-D", "DEPARTMENT", 33),
    ("-A", "ACCOUNT", 7),
    ("-pe", "PE", 34),
    ("-slots", "SLOTS", 35),
];

#[derive(Default)]
struct Args {
    job: Option<Option<String>>,
    tasks: Option<TaskRange>,
    /// By the place in [`KEYS`], each with its pattern.
    keys: BTreeMap<usize, Option<String>>,
    since_s: Option<i64>,
    until_s: Option<i64>,
    by_end: bool,
    file: Option<PathBuf>,
}

fn parse(args: Vec<String>) -> Result<Args, Failure> {
    let mut asked = Args::default();
    let mut args = args.into_iter().peekable();
    let mut span_s = None;
    let time = |text: String| {
        local_time::parse_compact(&text, now_ms()).map(|ms| Some(ms / 1000)).map_err(Failure::new)
    };
    while let Some(arg) = args.next() {
        let option = if arg == "-u" { "-o" } else { &arg };
        if KEYS.iter().any(|(known, ..)| *known == option) {
            asked.select(option, args.next_if(|a| !a.starts_with('-')));
            continue;
        }
        match option {
            "-j" => asked.job = Some(args.next_if(|a| !a.starts_with('-'))),
            "-t" => {
                asked.tasks = Some(queue::lists::tasks(&value_of(&arg, &mut args)?, 0).map_err(Failure::new)?)
            }
            "-d" => {
                let value = value_of(&arg, &mut args)?;
                let days: u32 = value
                    .parse()
                    .map_err(|_| Failure::new(format!("option -d takes a number of days, not {value:?}")))?;
                span_s = Some(i64::from(days) * 86_400);
            }
            "-b" => asked.since_s = time(value_of(&arg, &mut args)?)?,
            "-e" => asked.until_s = time(value_of(&arg, &mut args)?)?,
            "-E" => asked.by_end = true,
            "-f" => {
                let name = value_of(&arg, &mut args)?;
                asked.file = Some(if name == "-" { "/dev/stdin".into() } else { name.into() });
            }
            other => return Err(unknown_option("qacct", other)),
        }
    }
    match (span_s, asked.since_s, asked.until_s) {
        (None, ..) => {}
        (Some(_), Some(_), Some(_)) => warn("-d has no effect beside both -b and -e"),
        (Some(span_s), Some(since_s), None) => asked.until_s = Some(since_s + span_s),
        (Some(span_s), None, until_s) => asked.since_s = Some(until_s.unwrap_or(now_ms() / 1000) - span_s),
    }
    Ok(asked)
}

impl Args {
    /// Takes an option of [`KEYS`]. The lines have names, where a user may give a number or a queue instance.
    fn select(&mut self, option: &str, mut wanted: Option<String>) {
        let number = wanted.as_ref().and_then(|wanted| wanted.parse::<u32>().ok());
        let instance = wanted.as_ref().and_then(|wanted| wanted.split_once('@'));
        match (option, number, instance) {
            ("-o", Some(uid), _) => wanted = Some(users::label(uid)),
            ("-g", Some(gid), _) => {
                // The lines of a group that the database lacks have its number.
                let group = Group::from_gid(Gid::from_raw(gid)).ok().flatten();
                wanted = group.map(|group| group.name).or(wanted);
            }
            ("-q", _, Some((queue, host))) => {
                self.select("-h", Some(host.to_owned()));
                wanted = Some(queue.to_owned());
            }
            _ => {}
        }
        self.keys.extend(KEYS.iter().position(|(known, ..)| *known == option).map(|key| (key, wanted)));
    }

    fn wants(&self, line: &Line<'_>) -> bool {
        let is_meant = |(key, wanted): (&usize, &Option<String>)| {
            let (option, _, field) = KEYS[*key];
            let matches = if option == "-h" { names::host_matches } else { pattern::matches };
            wanted.as_ref().is_none_or(|wanted| matches(wanted, line.field(field)))
        };
        let job = self.job.as_ref().and_then(Option::as_ref).is_none_or(|job| match plain_number(job) {
            Some(_) => line.field(6) == job,
            None => line.field(5) == job || pattern::matches(job, line.field(5)),
        });
        let task =
            |range: &TaskRange| line.task().is_some_and(|task| range.index(plan::TaskId(task)).is_some());
        let time_s = line.number(if self.by_end { 11 } else { 10 }) as i64;
        job && self.keys.iter().all(is_meant)
            && self.tasks.as_ref().is_none_or(task)
            && (self.since_s.unwrap_or(i64::MIN)..=self.until_s.unwrap_or(i64::MAX)).contains(&time_s)
    }
}

/// For an accounting file that is missing. `rotated` is the last rotated one.
fn no_file(path: &Path, rotated: Option<&Path>) -> Failure {
    let why = rotated.map_or("no job has finished yet".to_owned(), |rotated| {
        format!("it has been rotated; qacct -f {} reads the earlier jobs", rotated.display())
    });
    Failure::new(format!("no accounting file {}: {why}", path.display()))
}

/// Exit statuses of a job's runs, for `qsub -sync y` when the queue forgot the job.
pub(crate) fn exit_statuses(layout: &Layout, id: JobId) -> Result<Vec<i32>, Failure> {
    let number = id.to_string();
    let mut found = Vec::new();
    let take = |line: &Line<'_>| {
        found.extend(line.field(13).parse::<i32>().ok());
        Ok(())
    };
    search(layout, Some(id), |line| line.field(6) == number, take)?;
    Ok(found)
}

fn qacct(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = parse(args)?;
    let Some(job) = &asked.job else {
        return totals(out, &asked);
    };
    let mut take = |line: &Line<'_>| {
        if asked.wants(line) { show(out, line).map(|()| true) } else { Ok(false) }
    };
    let mut found = false;
    match (&asked.file, job) {
        (Some(path), _) => {
            if !each(path, &[], |line| take(line).map(|is_wanted| found |= is_wanted))? {
                return Err(no_file(path, None));
            }
        }
        (None, Some(job)) => {
            let layout = find::layout()?;
            let number = plain_number(job).map(JobId);
            found = search(&layout, number, |line| asked.wants(line), |line| show(out, line))?;
        }
        (None, None) => {
            let layout = find::layout()?;
            each(&layout.accounting(), &unwritten(&layout)?, |line| take(line).map(drop))?;
        }
    }
    let Some(job) = job.as_ref().filter(|_| !found) else { return Ok(()) };
    let text =
        format!("error: job {} {job} not found", if plain_number(job).is_some() { "id" } else { "name" });
    writeln!(std::io::stderr(), "{text}")?;
    Err(Failure::silent(1))
}

fn failed_text(code: &str) -> &'static str {
    match code {
        "0" => "",
        "1" => " : before job",
        "8" => " : in prolog",
        "15" => " : in epilog",
        "19" => " : before writing exit_status",
        "24" => " : migrating",
        "25" => " : rescheduling",
        "26" => " : opening input/output file",
        "27" => " : searching requested shell",
        "28" => " : changing into working directory",
        "30" => " : rescheduling on application error",
        "37" => " : qmaster enforced h_rt, h_cpu, or h_vmem limit",
        "100" => " : assumedly after job",
        _ => " : unknown",
    }
}

fn kib(value: f64) -> String {
    match value {
        v if v >= 1024.0 * 1024.0 => format!("{:.3}GB", v / 1024.0 / 1024.0),
        v if v >= 1024.0 => format!("{:.3}MB", v / 1024.0),
        v => format!("{v:.3}KB"),
    }
}

/// The C library's description of the signal that an exit status stands for.
pub(crate) fn signal_text(status: &str) -> Option<&'static str> {
    const TEXTS: &str = "Hangup,Interrupt,Quit,Illegal instruction,Trace/breakpoint trap,Aborted,Bus error,\
        Floating point exception,Killed,User defined signal 1,Segmentation fault,User defined signal 2,Broken pipe,\
        Alarm clock,Terminated,Stack fault,Child exited,Continued,Stopped (signal),Stopped,Stopped (tty input),\
        Stopped (tty output),Urgent I/O condition,CPU time limit exceeded,File size limit exceeded";
    TEXTS.split(',').nth(status.parse::<usize>().ok()?.checked_sub(129)?)
}

fn show(out: &mut impl Write, line: &Line<'_>) -> Result<(), Failure> {
    writeln!(out, "{}", "=".repeat(62))?;
    let plain = |n: usize| line.field(n).to_owned();
    let seconds = |n: usize| format!("{:.3}s", line.number(n));
    let time = |n: usize| match line.field(n).parse() {
        Ok(0) | Err(_) => "-/-".into(),
        Ok(seconds) => local_time::long(seconds),
    };
    let task = line.task().map_or("undefined".to_owned(), |task| task.to_string());
    let failed = match line.field(12) {
        "30" => "30  : application error returned".to_owned(),
        code => format!("{code:<3}{}", failed_text(code)),
    };
    let signal = signal_text(line.field(13));
    let exit_status = signal.map_or(plain(13), |signal| format!("{:<20} ({signal})", line.field(13)));
    let category = Category::parse(line.field(40));
    let fields: [(&str, String); 44] = [
        ("qname", plain(1)),
        ("hostname", plain(2)),
        ("group", plain(3)),
        ("owner", plain(4)),
        ("project", plain(32)),
        ("department", plain(33)),
        ("jobname", plain(5)),
        ("jobnumber", plain(6)),
        ("taskid", task),
        ("account", plain(7)),
        ("priority", plain(8)),
        ("qsub_time", time(9)),
        ("start_time", time(10)),
        ("end_time", time(11)),
        ("granted_pe", plain(34)),
        ("slots", plain(35)),
        ("failed", failed.trim_end().to_owned()),
        ("exit_status", exit_status),
        ("ru_wallclock", format!("{}s", line.field(14))),
        ("ru_utime", seconds(15)),
        ("ru_stime", seconds(16)),
        ("ru_maxrss", kib(line.number(17))),
        ("ru_ixrss", kib(line.number(18))),
        ("ru_ismrss", kib(line.number(19))),
        ("ru_idrss", kib(line.number(20))),
        ("ru_isrss", kib(line.number(21))),
        ("ru_minflt", plain(22)),
        ("ru_majflt", plain(23)),
        ("ru_nswap", plain(24)),
        ("ru_inblock", format!("{:.0}", line.number(25))),
        ("ru_oublock", plain(26)),
        ("ru_msgsnd", plain(27)),
        ("ru_msgrcv", plain(28)),
        ("ru_nsignals", plain(29)),
        ("ru_nvcsw", plain(30)),
        ("ru_nivcsw", plain(31)),
        ("cpu", seconds(37)),
        ("mem", format!("{:.3}GBs", line.number(38))),
        ("io", format!("{:.3}GB", line.number(39))),
        ("iow", seconds(41)),
        ("maxvmem", if line.number(43) > 0.0 { kib(line.number(43) / 1024.0) } else { "0.000B".into() }),
        ("arid", if line.field(44) == "0" { "undefined".into() } else { plain(44) }),
        ("ar_sub_time", if line.field(45) == "0" { "undefined".into() } else { time(45) }),
        ("category", category.requests.to_owned()),
    ];
    let ended_by = category.ended_by.map(|limit| ("ended_by", limit.to_owned()));
    for (key, value) in fields.into_iter().chain(ended_by) {
        writeln!(out, "{key:<12} {value:<20}")?;
    }
    Ok(())
}

/// Gives `take` the lines that count for the totals. A period with a beginning reaches into the rotated files.
fn each_wanted(asked: &Args, mut take: impl FnMut(&Line<'_>)) -> Result<(), Failure> {
    let mut take = |line: &Line<'_>| {
        if asked.wants(line) {
            take(line)
        }
    };
    let (path, rotated, unwritten) = match (&asked.file, asked.since_s) {
        (Some(path), _) => (path.clone(), None, Vec::new()),
        (None, Some(since_s)) => {
            let layout = find::layout()?;
            let wanted = Wanted { since_s, is_exhaustive: true, ..Wanted::default() };
            let found = |_, text: &str| Line::parse(text).iter().for_each(&mut take);
            return Ok(accounting::search(&layout, &accounting::recent(&layout)?, &wanted, found)?);
        }
        (None, None) => {
            let layout = find::layout()?;
            (
                layout.accounting(),
                ledger::rotated(&layout)?.into_iter().next().map(|(path, _)| path),
                unwritten(&layout)?,
            )
        }
    };
    let exists = each(&path, &unwritten, |line| {
        take(line);
        Ok(())
    })?;
    if exists { Ok(()) } else { Err(no_file(&path, rotated.as_deref())) }
}

/// Adds up by the keys, or all together.
fn totals(out: &mut impl Write, asked: &Args) -> Result<(), Failure> {
    let keys: Vec<(&str, usize)> = asked.keys.keys().map(|key| (KEYS[*key].1, KEYS[*key].2)).collect();
    let mut sums: BTreeMap<Vec<String>, [f64; 7]> = BTreeMap::new();
    if keys.is_empty() {
        sums.insert(Vec::new(), [0.0; 7]);
    }
    each_wanted(asked, |line| {
        let key = keys.iter().map(|(_, n)| line.field(*n).to_owned()).collect();
        let sum = sums.entry(key).or_default();
        for (slot, n) in sum.iter_mut().zip([14, 15, 16, 37, 38, 39, 41]) {
            *slot += line.number(n);
        }
    })?;
    let mut head = String::new();
    for (title, _) in &keys {
        head.push_str(&format!("{title:<20} "));
    }
    head.push_str(&format!(
        "{:>13} {:>13} {:>13} {:>13} {:>18} {:>18} {:>18}",
        "WALLCLOCK", "UTIME", "STIME", "CPU", "MEMORY", "IO", "IOW"
    ));
    if keys.is_empty() {
        writeln!(out, "Total System Usage")?;
    }
    writeln!(out, "{head}")?;
    writeln!(out, "{}", "=".repeat(head.chars().count()))?;
    for (key, sum) in &sums {
        for part in key {
            write!(out, "{part:<20} ")?;
        }
        writeln!(
            out,
            "{:>13.0} {:>13.3} {:>13.3} {:>13.3} {:>18.3} {:>18.3} {:>18.3}",
            sum[0], sum[1], sum[2], sum[3], sum[4], sum[5], sum[6]
        )?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Args {
        parse(line.split(' ').map(str::to_owned).collect()).unwrap()
    }

    #[test]
    fn days_count_from_the_given_time() {
        for line in ["-b 202001100000 -d 2", "-d 2 -b 202001100000", "-d 2 -e 202001120000"] {
            let asked = parsed(line);
            assert_eq!(asked.since_s, parsed("-b 202001100000").since_s, "{line}");
            assert_eq!(asked.until_s, parsed("-e 202001120000").until_s, "{line}");
        }
    }

    #[test]
    fn numbers_and_queue_instances_select_by_name() {
        assert_eq!(parsed("-o 0 -g 0 -q all.q@n1").keys, parsed("-o root -g root -q all.q -h n1").keys);
    }
}
