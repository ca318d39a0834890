//! `sbatch`: submits a script as a Slurm job.
//!
//! Later wins: the script's `#SBATCH` lines, the `SBATCH_*` variables, the command line.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{Read, Write};
use std::path::Path;
use std::process::ExitCode;

use files::layout::Layout;
use plan::JobId;
use plan::slurm::State;
use queue::accounting;
use queue::limits::SUBMISSION_MAX;

use super::submit::components;
use super::{USAGE_ERROR, VERSION, submit};
use crate::grid_engine::{qsub, wait};
use crate::job::options::getopt::{self, Given, Known, Takes};
use crate::job::options::slurm::OPTIONS;
use crate::job::options::text;
use crate::job::submit::Submitter;
use crate::{Failure, text_args, warn, warnings};

const HELP: &str = "\
usage: sbatch [options [: options]...] [script [arguments]]

Submits a job. Without a script or --wrap, it is read from standard input. Its #SBATCH lines hold options too, up to
its first command. Variables such as SBATCH_PARTITION win over those, and the command line wins over both.
A : between options, or a line #SBATCH hetjob, begins the next component of a heterogeneous job.

The job
  -J, --job-name NAME        (default: the script's)
  --wrap COMMAND             run a command line with sh
  -D, --chdir DIR            working directory (default: this one)
  -o, --output PATH          standard output and error (default: slurm-%j.out, or slurm-%A_%a.out)
  -e, --error PATH; -i, --input PATH
                             in these paths: %j job, %A array, %a task, %x name, %u user, %N node
  --open-mode append|truncate
  --export ALL|NONE|NAME[=VALUE],...    variables for the job (default: ALL); --get-user-env adds those of a login
  -a, --array LIST[%LIMIT]   tasks, such as 0-9, 1-20:2 or 1,5,9-12%2
  --comment TEXT; --wckey TEXT

Frozen directories and data
  --freeze DIR,...           the job sees these directories as they are now, read-only, at their usual paths
  --freeze-except DIR,...    directories below them that stay live, such as that of the output
  --freeze-from JOB          the frozen directories of that job of yours, in place of the two options above
  --retain TIME              keep the submission and its frozen directories for brickyard job rerun, such as 14d
  --warm DIR,...             the bricks read these directories ahead while the job is next in line

Resources
  -p, --partition QUEUE,...  (default: the one that sinfo marks with *)
  -A, --account PROJECT
  -t, --time TIME            MINUTES, M:S, H:M:S or D-H[:M[:S]]
  -q, --qos NAME; --reservation NAME; -M, --clusters NAME
  -N, --nodes N[-MAX]; -n, --ntasks N; --ntasks-per-node N; -c, --cpus-per-task N; --mincpus N
  -O, --overcommit           the tasks of a node share the CPUs of one
  --mem SIZE; --mem-per-cpu SIZE; --mem-per-gpu SIZE    in MiB, or with K, M, G or T; --mem=0 is all of a node
  --tmp SIZE                 the least size of a node's temporary disk
  --gres NAME[:TYPE][:N],...; -L, --licenses NAME[:N],...
  -G, --gpus [TYPE:]N; --gpus-per-node [TYPE:]N; --gpus-per-socket [TYPE:]N; --gpus-per-task [TYPE:]N
  --cpus-per-gpu N; --ntasks-per-gpu N; --gres-flags enforce-binding; --gpu-bind TYPE
  -B, --extra-node-info SOCKETS[:CORES[:THREADS]]    the least that a node must have; also:
  --sockets-per-node N; --cores-per-socket N; --threads-per-core N
  --ntasks-per-socket N; --ntasks-per-core N; --hint [no]multithread|compute_bound|memory_bound
  -C, --constraint FEATURES  boolean resources, with &, | and parentheses; --prefer FEATURES only prefers them
  -w, --nodelist HOSTS; -x, --exclude HOSTS; -F, --nodefile FILE    HOSTS with a / is a file
  --exclusive                share no host, and get all of its GPUs; --exclusive=user shares only with your jobs
  -m, --distribution block|cyclic    the order of the ranks in its steps
  --nice[=N]                 lower the priority

Control
  -d, --dependency KIND:JOB[:JOB],...   after, afterany, afterok, afternotok or aftercorr; or singleton
                             with ? in place of the commas, one of them is enough
  --kill-on-invalid-dep yes  cancel the job if that can never be met
  -H, --hold                 hold the job until scontrol release
  -b, --begin TIME           such as 2027-03-01T08:00, 16:00 or now+1hour
  --requeue, --no-requeue    whether it may run again (default: it may)
  --signal [B:]SIGNAL[@SECONDS]    before the time limit, to the tasks of srun, or with B: to the script
  --mail-type BEGIN,END,FAIL,REQUEUE,ALL,TIME_LIMIT[_50|_80|_90],ARRAY_TASKS; --mail-user ADDRESS

This command
  --parsable                 print only the number
  -Q, --quiet                print nothing; -v, --verbose lists the options in force
  -W, --wait                 wait for the end; the exit code is the job's
  --test-only                check the job, and do not submit it
  --ignore-pbs               submit a script that has only #PBS lines
  --help, --version
";

const OWN: &[Known] = &[
    ("help", Some('h'), Takes::Nothing),
    ("usage", None, Takes::Nothing),
    ("version", Some('V'), Takes::Nothing),
    ("wrap", None, Takes::Value),
    ("test-only", None, Takes::Nothing),
    ("ignore-pbs", None, Takes::Nothing),
];
const TABLES: &[&[Known]] = &[OPTIONS, OWN];

/// Runs `sbatch` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    super::finish("sbatch", sbatch(args))
}

fn last<'a>(given: &'a [Given], name: &str) -> Option<&'a str> {
    given.iter().rfind(|(option, _)| *option == name).map(|(_, value)| value.as_str())
}

fn sbatch(args: Vec<OsString>) -> Result<(), Failure> {
    let usage_error = |text| Failure { text, code: USAGE_ERROR };
    let (of_command_line, words) = components::parse(TABLES, text_args(args)?).map_err(usage_error)?;
    let command_line = of_command_line.concat();
    match ["help", "usage", "version"].into_iter().find(|name| last(&command_line, name).is_some()) {
        Some("version") => return Ok(writeln!(std::io::stdout(), "{VERSION}")?),
        Some(_) => return Ok(std::io::stdout().write_all(HELP.as_bytes())?),
        None => warnings::hold(),
    }
    let (submitter, path, wrapped) = (Submitter::find()?, words.first(), last(&command_line, "wrap"));
    let (name, script, mut given) = match (wrapped, path) {
        (Some(_), Some(_)) => return Err(Failure::new("Script arguments not permitted with --wrap option")),
        (Some(line), None) => ("wrap", format!("#!/bin/sh\n{line}\n").into_bytes(), vec![Vec::new()]),
        (None, _) => {
            let script = read_script(path)?;
            let given =
                directives(&String::from_utf8_lossy(&script), last(&command_line, "ignore-pbs").is_some())?;
            (path.and_then(|path| path.rsplit('/').next()).unwrap_or("sbatch"), script, given)
        }
    };
    given.iter().chain(&of_command_line).try_for_each(|source| submit::check_together(source))?;
    components::merge(&mut given, vec![submit::from_environment("SBATCH")]);
    components::merge(&mut given, of_command_line);
    let [is_test, is_quiet] = ["test-only", "quiet"].map(|name| last(&given[0], name).is_some());
    for own in &mut given {
        submit::show_options("sbatch", own);
        own.retain(|(name, _)| OWN.iter().all(|(known, ..)| known != name));
    }
    let file = path.map(|path| Path::new(&submitter.here).join(path).to_string_lossy().into_owned());
    let mut blank = submitter.blank(name.to_owned(), file.unwrap_or_default());
    blank.args = words.iter().skip(1).cloned().collect();
    let (mut spec, options) = submit::prepare(&submitter, blank, &given)?;
    if is_test {
        return Ok(writeln!(std::io::stderr(), "sbatch: the job would be accepted")?);
    }
    submit::store(&submitter, &mut spec, &script)?;
    let cluster = submitter.settings.cluster_name();
    warnings::around(options.terse, || match (options.terse, options.clusters.is_some(), spec.id) {
        (true, false, id) => writeln!(std::io::stdout(), "{id}"),
        (true, true, id) => writeln!(std::io::stdout(), "{id};{cluster}"),
        _ if is_quiet => Ok(()),
        (false, false, id) => writeln!(std::io::stdout(), "Submitted batch job {id}"),
        (false, true, id) => writeln!(std::io::stdout(), "Submitted batch job {id} on cluster {cluster}"),
    })?;
    if options.sync == Some(true) { wait_for(&submitter.layout, spec.id) } else { Ok(()) }
}

fn read_script(path: Option<&String>) -> Result<Vec<u8>, Failure> {
    let (mut bytes, mut notes) = (Vec::new(), Vec::new());
    let read = match path {
        Some(path) => {
            std::fs::File::open(path).and_then(|file| file.take(SUBMISSION_MAX + 1).read_to_end(&mut bytes))
        }
        None => std::io::stdin().take(SUBMISSION_MAX + 1).read_to_end(&mut bytes),
    };
    read.map_err(|error| {
        Failure::new(format!("Unable to open file {}: {error}", path.map_or("-", String::as_str)))
    })?;
    qsub::check_size(&bytes)?;
    if bytes.starts_with(b"\x7fELF") {
        return Err(Failure::new(
            "This does not look like a batch script. Submit a compiled program with --wrap.",
        ));
    }
    let script = text::clean_script(&bytes, &mut notes).map_err(Failure::new)?;
    if script.trim_ascii().is_empty() {
        return Err(Failure::new("Batch script is empty!"));
    }
    if !script.starts_with(b"#!") {
        return Err(Failure::new(
            "This does not look like a batch script. The first line must start with #! and the path of an interpreter, \
             such as #!/bin/sh",
        ));
    }
    notes.iter().for_each(|note| warn(note));
    Ok(script)
}

/// The options of each component in the `#SBATCH` lines before the script's first command.
fn directives(script: &str, ignores_pbs: bool) -> Result<Vec<Vec<Given>>, Failure> {
    let mut earlier = Vec::new();
    let (mut given, mut has_begun, mut pbs) = (Vec::new(), false, None);
    let mut lsf = None;
    for (line, number) in script.lines().zip(1..) {
        let is_directive =
            |rest: &&str| !rest.starts_with(|char: char| char.is_alphanumeric() || char == '_');
        let Some(body) = line.strip_prefix("#SBATCH").filter(is_directive) else {
            has_begun |= line.trim_start().chars().next().is_some_and(|first| first != '#');
            pbs = pbs.or((line.starts_with("#PBS ") && !has_begun && !ignores_pbs).then_some(number));
            lsf = lsf.or((line.starts_with("#BSUB ") && !has_begun && !ignores_pbs).then_some(number));
            continue;
        };
        if has_begun {
            // Those in a here-document are meant for another job.
            if !script.contains("<<") {
                warn(&format!(
                    "line {number} of the script is ignored: #SBATCH lines end at the first command"
                ));
            }
            break;
        }
        let wrong =
            |text| Failure { text: format!("line {number} of the script: {text}"), code: USAGE_ERROR };
        let (options, rest) =
            text::split(body).and_then(|words| getopt::parse(TABLES, words, true)).map_err(wrong)?;
        if matches!(&rest[..], [word] if word.eq_ignore_ascii_case("hetjob") || word.eq_ignore_ascii_case("packjob"))
        {
            given.extend(options);
            earlier.push(std::mem::take(&mut given));
            continue;
        }
        if let Some(word) = rest.first().map(String::as_str).or(last(&options, "wrap").map(|_| "--wrap")) {
            return Err(wrong(format!("Invalid directive found in batch script: {word}")));
        }
        for name in ["help", "usage", "version"].into_iter().filter(|name| last(&options, name).is_some()) {
            warn(&format!("line {number} of the script: --{name} has no effect inside a script"));
        }
        given.extend(options);
    }
    if let Some(number) = pbs.filter(|_| given.is_empty()) {
        return Err(Failure::new(format!(
            "line {number} of the script: #PBS lines cannot be honoured: submit it with qsub, or add --ignore-pbs"
        )));
    }
    // Slurm reads these lines too.
    if let Some(number) = pbs.or(lsf).filter(|_| last(&given, "ignore-pbs").is_none()) {
        warn(&format!("line {number} of the script is ignored: sbatch reads no #PBS or #BSUB lines"));
    }
    earlier.push(given);
    Ok(earlier)
}

/// Waits for the job's end. The exit code is the largest of its tasks; 1 for a task that has failed without one.
fn wait_for(layout: &Layout, id: JobId) -> Result<(), Failure> {
    let ends: Vec<(State, i32)> = match wait::until_over(layout, id, None)? {
        Some(finished) => {
            let status = |end: &plan::TaskEnd| if end.failed == 0 { end.exit_status } else { 0 };
            finished.bad_ends.values().map(|end| (State::of_end(end), status(end))).collect()
        }
        None => {
            let entries = accounting::entries_of(layout, &BTreeSet::from([id]))?;
            if entries.is_empty() {
                return Err(Failure::new(format!(
                    "job {id} was refused by the master, or its accounting is gone"
                )));
            }
            entries.iter().filter(|entry| entry.is_final).map(|entry| (entry.state, entry.code)).collect()
        }
    };
    let failures = ends.into_iter().filter(|(state, _)| *state != State::Completed);
    let worst = failures.map(|(_, status)| u8::try_from(status).unwrap_or(1).max(1)).max();
    worst.map_or(Ok(()), |code| Err(Failure::silent(code)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn directives_end_at_the_first_command() {
        let script = "#!/bin/sh\n#SBATCH -J \"a b\" -Ht 7 # why\n\n # note\n#$ -N x\n#SBATCH_X=1\ntrue\n#SBATCH -p late\n";
        let expected =
            [("job-name", "a b"), ("hold", ""), ("time", "7")].map(|(name, value)| (name, value.to_owned()));
        assert_eq!(directives(script, false).unwrap(), [expected]);
        for (line, cause) in
            [("#SBATCH --nosuch", "--nosuch"), ("#SBATCH nojob", "nojob"), ("#PBS -N x", "qsub")]
        {
            let text = directives(&format!("#!/bin/sh\n{line}\n"), false).unwrap_err().text;
            assert!(text.starts_with("line 2 of the script") && text.contains(cause), "{text}");
        }
        assert!(directives("#!/bin/sh\n#PBS -N x\n", true).unwrap()[0].is_empty());
    }
}
