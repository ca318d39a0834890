//! The integration tests of the scheduler: real masters, agents and supervisors as processes of their own, in a temporary
//! directory, running real jobs.
//!
//! One binary plays every part, so that the tests need no other program: called as `qsub`, `master`, `shepherd`, ... by its first
//! argument it is that, otherwise it runs the tests.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cases;
mod cluster;
mod commands;
mod confinement;
mod crash;
mod department;
mod drmaa;
mod growth;
mod hostile;
mod job_control;
mod jobs;
mod limits;
mod login;
mod moving_in;
mod options;
mod parallel;
mod reference;
mod requests;
mod sbatch;
mod short_tasks;
mod shutdown;
mod slurm_views;
mod srun;
mod ssh_rule;
mod steps;
mod usage;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use brickyard_scheduler::{AgentConfig, MasterConfig, agent, master, shepherd};
use files::Stop;
use libtest_mimic::{Arguments, Trial};

fn tests() -> Vec<(&'static str, fn())> {
    let features =
        [cases::TESTS, commands::TESTS, job_control::TESTS, limits::TESTS, parallel::TESTS, reference::TESTS];
    [
        jobs::TESTS,
        hostile::TESTS,
        requests::TESTS,
        crash::TESTS,
        drmaa::TESTS,
        srun::TESTS,
        login::TESTS,
        sbatch::TESTS,
        short_tasks::TESTS,
        shutdown::TESTS,
        slurm_views::TESTS,
        steps::TESTS,
        options::TESTS,
        confinement::TESTS,
        ssh_rule::TESTS,
    ]
    .into_iter()
    .chain(features)
    .chain([department::TESTS, growth::TESTS, moving_in::TESTS, usage::TESTS])
    .flatten()
    .copied()
    .collect()
}

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    let first = args.next().unwrap_or_default();
    let rest: Vec<OsString> = args.collect();
    if let Some(command) = ::commands::called(&first) {
        return command(rest);
    }
    match first.to_str().unwrap_or_default() {
        "shepherd" => shepherd::main(rest),
        ::commands::drmaa::NAME => ::commands::drmaa::main(rest),
        "ssh-rule" => ssh_rule::command(&rest),
        growth::COUNTED => growth::counted(rest),
        "init" => daemon(brickyard_scheduler::init(&PathBuf::from(&rest[0]))),
        "master" => logged(|| master::run(&MasterConfig::new(&PathBuf::from(&rest[0])), &Stop::new())),
        "end-jobs" => {
            let grace = std::time::Duration::from_secs(rest[1].to_str().unwrap().parse().unwrap());
            logged(|| agent::end_jobs(&PathBuf::from(&rest[0]), grace))
        }
        "agent" => {
            let mut config = AgentConfig::new(&PathBuf::from(&rest[0]), &PathBuf::from(&rest[1]));
            config.hostname = rest.get(3).map_or("node1".into(), |name| name.to_string_lossy().into_owned());
            config.slots = rest.get(2).and_then(|s| s.to_str()?.parse().ok());
            logged(|| agent::run(&config, &Stop::new()))
        }
        _ => run_tests(),
    }
}

/// As [`daemon`], with a log on stderr, which the tests read.
fn logged(run: impl FnOnce() -> files::Result<()>) -> ExitCode {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_max_level(tracing::Level::INFO)
        .init();
    daemon(run())
}

fn daemon(result: files::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run_tests() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Each test runs a cluster of processes. Under nextest, its configuration sets how many run at once.
    arguments.test_threads.get_or_insert(1);
    let trial = |(name, test): (&str, fn())| {
        Trial::test(name, move || {
            test();
            Ok(())
        })
    };
    libtest_mimic::run(&arguments, tests().into_iter().map(trial).collect()).exit_code()
}
