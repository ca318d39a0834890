//! The stage of a job that runs in a VM. It has the job's user and limits.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::Path;

use queue::grant::JobVm;
use vm::job::{Booting, Job, SCRIPT};

use super::environment::{self, JobPaths};
use super::script;
use super::starter::{Refusal, before, umask};
use crate::spool::Work;

/// The exit status of a job whose VM has failed.
const VM_FAILED: i32 = 255;

pub(super) fn boot(
    work: &Work,
    machine: &JobVm,
    mut places: JobPaths,
    file: Option<File>,
    stdin: File,
) -> Result<Booting, Refusal> {
    let mut script = Vec::new();
    if let Some(mut file) = file.as_ref() {
        file.read_to_end(&mut script)
            .and_then(|_| file.rewind())
            .map_err(|e| before(format!("can't read the script: {e}")))?;
    }
    let path = super::script_path(Path::new(&places.spool));
    let has_script = file.is_some();
    let (program, args, name) = script::command_line(work, has_script.then_some(&path), file)?;
    let in_guest = |word: String| if has_script && word == name { SCRIPT.to_owned() } else { word };
    // The files that the job makes return from the guest with their modes.
    let set_umask = format!("umask {:03o}; exec \"$@\"", umask(work));
    let shell = ["/bin/sh", "-c", &set_umask, "sh"].map(str::to_owned);
    let words = shell.into_iter().chain([program]).chain(args).map(in_guest).collect();
    places.script = in_guest(name.clone());
    let job = Job {
        root: Path::new(&work.root),
        machine,
        hostname: format!("job-{}-{}", work.key.job, work.key.task),
        scratch: Path::new(&places.tmpdir),
        directory: Path::new(&places.cwd),
        // Without -cwd or -wd, the directory is the whole home.
        has_input: work.spec.cwd.is_some(),
        script,
        stdin,
        words,
        environment: environment::build(work, &places, work.spec.environment.clone()),
    };
    job.boot().map_err(|error| before(error.to_string()))
}

/// Returns the job's exit status.
pub(super) fn finish(booting: Booting, stdout: &File, mut stderr: &File) -> i32 {
    booting.finish(stdout, stderr).unwrap_or_else(|error| {
        // The exit status remains if this cannot be written either.
        let _ = writeln!(stderr, "brickyard: {error}");
        VM_FAILED
    })
}
