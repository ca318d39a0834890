//! `sstat`: what the steps that run have used so far.

use std::ffi::OsString;
use std::process::ExitCode;

use files::clock::now_ms;

use super::listing::Arguments;
use super::listing::forms::Units;
use super::listing::jobs::{Listing, Selection};
use super::listing::steps::StepReader;
use super::sacct::columns::{self, Columns};
use super::sacct::fields::{self, Field, Line};
use crate::job::options::getopt::{Known, Takes};
use crate::{Failure, Output};

const HELP: &str = "\
usage: sstat [options] -j JOB[.STEP],...

Shows what the steps that run have used so far. Without a step, it shows the job's first call of srun.
JOB.batch is the script. The figures are up to 30 seconds old.

  -j, --jobs=JOB[.STEP],...  these jobs or steps
  -a, --allsteps             all steps of the jobs
  -o, --format=FIELD,...     the columns; FIELD%WIDTH sets a width
  -e, --helpformat           list the fields
  -P, --parsable2            separate the columns by |; -p, --parsable adds one at the end
  -n, --noheader             no header
  --noconvert                memory in KiB
  --help                     this text
";

const OPTIONS: [Known; 11] = [
    ("allsteps", Some('a'), Takes::Nothing),
    ("fields", None, Takes::Value),
    ("format", Some('o'), Takes::Value),
    ("helpformat", Some('e'), Takes::Nothing),
    ("jobs", Some('j'), Takes::Value),
    ("noconvert", None, Takes::Nothing),
    ("noheader", Some('n'), Takes::Nothing),
    ("parsable", Some('p'), Takes::Nothing),
    ("parsable2", Some('P'), Takes::Nothing),
    ("pidformat", Some('i'), Takes::Nothing),
    ("verbose", Some('v'), Takes::Nothing),
];

/// Slurm's columns in its order, because programs count them.
const DEFAULT_FORMAT: &str = "JobID,MaxVMSize,MaxVMSizeNode,MaxVMSizeTask,AveVMSize,MaxRSS,MaxRSSNode,MaxRSSTask,AveRSS,\
    MaxPages,MaxPagesNode,MaxPagesTask,AvePages,MinCPU,MinCPUNode,MinCPUTask,AveCPU,NTasks,AveCPUFreq,ReqCPUFreqMin,\
    ReqCPUFreqMax,ReqCPUFreqGov,ConsumedEnergy,MaxDiskRead,MaxDiskReadNode,MaxDiskReadTask,AveDiskRead,MaxDiskWrite,\
    MaxDiskWriteNode,MaxDiskWriteTask,AveDiskWrite,TRESUsageInAve,TRESUsageInMax,TRESUsageInMaxNode,TRESUsageInMaxTask,\
    TRESUsageInMin,TRESUsageInMinNode,TRESUsageInMinTask,TRESUsageInTot,TRESUsageOutAve,TRESUsageOutMax,\
    TRESUsageOutMaxNode,TRESUsageOutMaxTask,TRESUsageOutMin,TRESUsageOutMinNode,TRESUsageOutMinTask,TRESUsageOutTot";

/// Runs `sstat` with the arguments behind its name.
pub(super) fn main(args: Vec<OsString>) -> ExitCode {
    super::run("sstat", args, HELP, sstat)
}

/// The fields of `sacct` that `sstat` has.
fn known_fields() -> Vec<Field> {
    let starts = ["Ave", "Consumed", "Max", "Min", "ReqCPUFreq", "TRESUsage"];
    let own = |field: &Field| match field.name {
        "JobID" | "NTasks" => Some(*field),
        "NodeList" => Some(Field { name: "Nodelist", width: 20, ..*field }),
        "AveDiskRead" | "AveDiskWrite" => Some(Field { width: 12, ..*field }),
        name => starts.iter().any(|start| name.starts_with(start)).then_some(*field),
    };
    fields::ALL.iter().filter_map(own).collect()
}

fn sstat(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let asked = Arguments::parse(&OPTIONS, &[], args)?;
    let known = known_fields();
    if asked.has("helpformat") {
        return columns::list_fields(out, &known);
    }
    if asked.has("pidformat") {
        return Err(Failure::new("--pidformat cannot be honoured: the processes of a step are not recorded"));
    }
    let mut formats = asked.values(&["format", "fields"]);
    formats.extend(formats.is_empty().then_some(DEFAULT_FORMAT));
    let printer = Columns::new(&asked, &formats, &known)?;
    let mut lists = asked.values(&["jobs"]);
    lists.extend(asked.words.iter().map(String::as_str));
    let words = Selection::words(&lists)?;
    if words.is_empty() {
        return Err(Failure::new("You didn't give me any jobs to stat."));
    }
    let units = if asked.has("noconvert") { Units::Own } else { Units::Fitting };
    let listing = Listing::new(asked.view()?, None, units)?;
    let mut reader = StepReader::with_live_usage(&listing);
    if !asked.has("noheader") {
        printer.header(out)?;
    }
    let mut complaints = Vec::new();
    for word in &words {
        let jobs = Selection::new(std::slice::from_ref(word), &listing.view, now_ms() / 1000)?;
        let rows = listing.rows(&jobs, false);
        let mut steps = reader.running(&rows)?;
        steps.retain(|step| word.step.as_ref().is_none_or(|wanted| *wanted == step.suffix()));
        match &word.step {
            None if steps.is_empty() => complaints.push(format!("No steps running for job {}", word.job)),
            Some(step) if steps.is_empty() => {
                complaints.push(format!("StepId={}.{step} not found running.", word.job));
            }
            None if !asked.has("allsteps") => {
                steps.retain(|step| step.number.is_some());
                steps.dedup_by_key(|step| step.job.task());
            }
            _ => {}
        }
        steps.iter().try_for_each(|step| printer.row(out, &Line::of_step(step, true)))?;
    }
    // Slurm's exit code is 0 here, too.
    if complaints.is_empty() { Ok(()) } else { Err(Failure { text: complaints.join("\n"), code: 0 }) }
}
