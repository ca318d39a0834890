//! Submits a [kept submission](queue::kept) again, and describes one.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;

use files::clock::now_ms;
use files::{At, users};
use plan::JobId;
use queue::frozen::{Call, Frozen};
use queue::kept::{self, Kept};
use queue::submission::Spec;

use crate::grid_engine::qstat;
use crate::job::kept::{own, pick};
use crate::job::submit::{Submitter, announce};
use crate::{Failure, find, job::view};

/// What a job was submitted with.
#[derive(Debug)]
pub struct Submitted {
    /// One line for each option, as `qstat -j` shows it.
    pub options: String,
    /// One line for each variable.
    pub variables: String,
    /// The script. It is empty if the job has a command instead.
    pub script: Vec<u8>,
    /// The frozen directories.
    pub frozen: Frozen,
}

/// The kept submissions that the caller may read: the own ones, or for root all.
///
/// # Errors
/// The control directory cannot be read.
pub fn list() -> Result<Vec<Kept>, Failure> {
    let me = users::me()?.uid;
    Ok(kept::list(&find::layout()?, (me != 0).then_some(me))?)
}

/// The kept submission of a job, if the caller may read it.
///
/// # Errors
/// There is none.
pub fn find(job: JobId) -> Result<Kept, Failure> {
    pick(list()?, job)
}

/// Submits a job of the caller again, without its hold, its dependencies and its time to begin.
///
/// # Errors
/// The job is not kept, or the cluster no longer takes it.
pub fn rerun(job: JobId, is_terse: bool) -> Result<(), Failure> {
    let submitter = Submitter::find()?;
    let (spec, script) = own(&submitter, job)?;
    if let Some(call) = spec.frozen.as_ref().and_then(|frozen| frozen.call.as_ref()) {
        return call_again(&spec, call);
    }
    if spec.stream.is_some() {
        return Err(Failure::new(format!("job {job} was interactive: call qrsh -freeze_from {job}")));
    }
    let mut spec = Spec { submitted_ms: now_ms(), hold: false, waits: Default::default(), ..spec };
    submitter.check(&spec)?;
    submitter.submit(&mut spec, &script)?;
    if spec.slurm.is_none() {
        return announce(&spec, is_terse);
    }
    let words = if is_terse { "" } else { "Submitted batch job " };
    Ok(writeln!(std::io::stdout(), "{words}{}", spec.id)?)
}

/// Becomes the `srun` or `salloc` of a job. It returns only if that fails.
fn call_again(spec: &Spec, call: &Call) -> Result<(), Failure> {
    let (name, args) = call.words.split_first().ok_or(Failure::new("the kept command is empty"))?;
    let directory = std::path::Path::new(&spec.origin.workdir);
    std::env::set_current_dir(directory).at("change to", directory)?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name).arg(format!("--freeze-from={}", spec.id)).args(args);
    let error = command.env_clear().envs(&call.environment).exec();
    Err(Failure::new(format!("can't execute {name}: {error}")))
}

/// Describes a kept submission. The texts leave out what differs between any two jobs.
///
/// # Errors
/// The job is not kept.
pub fn describe(job: JobId) -> Result<Submitted, Failure> {
    let (mut spec, script) = find(job)?.read()?;
    let frozen = spec.frozen.as_deref().cloned().unwrap_or_default();
    let call = frozen.call.clone().unwrap_or_default();
    let environment = std::mem::take(&mut spec.environment).into_iter().chain(call.environment);
    let variables =
        environment.map(|(name, value)| format!("{name}={}\n", value.replace('\n', "\\n"))).collect();
    spec.frozen.iter_mut().for_each(|frozen| frozen.snapshot.clear());
    (spec.id, spec.submitted_ms) = Default::default();

    let mut options = Vec::new();
    qstat::describe_submission(&mut options, &view::settings(&find::layout()?)?, &spec)?;
    for (name, value) in spec.slurm.iter().flat_map(|slurm| &slurm.options) {
        writeln!(options, "--{name}={value}")?;
    }
    let typed = call.words.iter().filter(|word| !word.starts_with("--freeze-from="));
    typed.enumerate().try_for_each(|(place, word)| writeln!(options, "word {place}: {word}"))?;
    Ok(Submitted { options: String::from_utf8_lossy(&options).into_owned(), variables, script, frozen })
}
