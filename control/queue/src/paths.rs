//! The scheduler's paths below the control directory. The crate `control` shows the whole tree.

use std::borrow::Borrow;
use std::path::PathBuf;

use files::Result;
use files::disk::Disk;
use files::layout::{DROP_BOX, Layout, OURS, create_once, make};
use ha::failover;
use plan::config::settings;
use plan::{JobId, RunKey};

/// Start of a submission's name in `incoming`, before its number.
pub const JOB_PREFIX: &str = "job.";
/// End of the name of a rerunnable run's lock file, after the run.
pub const LOCK_SUFFIX: &str = ".lock";
/// Follows the name of the first run of a series in the name of its lock.
pub const SERIES_SUFFIX: &str = ".series";

/// The paths of the scheduler.
pub trait QueuePaths: Borrow<Layout> {
    /// One locked file for each master process.
    fn master_processes(&self) -> PathBuf {
        self.borrow().master().join("processes")
    }

    /// One directory for each host that has had an agent.
    fn hosts(&self) -> PathBuf {
        self.borrow().root().join("hosts")
    }

    /// The directory of one host.
    fn host(&self, host: &str) -> PathBuf {
        self.hosts().join(host)
    }

    /// A host's mailbox, and the locks of its rerunnable runs.
    fn assign(&self, host: &str) -> PathBuf {
        self.host(host).join("assign")
    }

    /// The guarded lock of a rerunnable run.
    fn run_lock(&self, host: &str, key: RunKey) -> PathBuf {
        self.assign(host).join(format!("{key}{LOCK_SUFFIX}"))
    }

    /// The lock of a series of short runs, which one shepherd starts one after the other.
    fn series_lock(&self, host: &str, first: RunKey) -> PathBuf {
        self.assign(host).join(format!("{first}{SERIES_SUFFIX}"))
    }

    /// The streams of interactive jobs and of `qrsh -inherit`.
    fn streams(&self) -> PathBuf {
        self.borrow().root().join("streams")
    }

    /// The records of the steps of Slurm jobs, in one directory for each user.
    fn steps(&self) -> PathBuf {
        self.borrow().root().join("steps")
    }

    /// The master's files about VMs and elastic nodes.
    fn machines(&self) -> PathBuf {
        self.borrow().root().join("machines")
    }

    /// The directory in which Open MPI finds `qrsh`.
    fn bin(&self, arch: &str) -> PathBuf {
        self.borrow().root().join("bin").join(arch)
    }

    /// The directory in which a Slurm job finds Slurm's commands, if its host has them on no `PATH`.
    fn slurm_bin(&self) -> PathBuf {
        self.bin("slurm")
    }

    /// The parent of the queue's files.
    fn jobs(&self) -> PathBuf {
        self.borrow().root().join("jobs")
    }

    /// The agents' reports to the master.
    fn reports(&self) -> PathBuf {
        self.jobs().join("reports")
    }

    /// One file for each claimed job number.
    fn ids(&self) -> PathBuf {
        self.jobs().join("ids")
    }

    /// The claim of a job's number, which holds the submission.
    fn claim(&self, job: JobId) -> PathBuf {
        self.ids().join(job.to_string())
    }

    /// The keys with which users sign their submissions.
    fn keys(&self) -> PathBuf {
        self.jobs().join("keys")
    }

    /// The job numbers that no new claim may take.
    fn closed_ids(&self) -> PathBuf {
        self.jobs().join("closed")
    }

    /// The commands that the master has not taken yet.
    fn incoming(&self) -> PathBuf {
        self.jobs().join("incoming")
    }

    /// Where a stored control directory can have a submission, until the migration takes it.
    fn submitted(&self, job: JobId) -> PathBuf {
        self.incoming().join(format!("{JOB_PREFIX}{job}"))
    }

    /// The incoming files that the master has rejected.
    fn rejected(&self) -> PathBuf {
        self.jobs().join("rejected")
    }

    /// The parts of the journal.
    fn journal(&self) -> PathBuf {
        self.jobs().join("journal")
    }

    /// The submissions of accepted jobs.
    fn spool(&self) -> PathBuf {
        self.jobs().join("spool")
    }

    /// A job's submission once its claim is gone.
    fn spooled(&self, job: JobId) -> PathBuf {
        self.spool().join(job.to_string())
    }

    /// The variables that `qalter -v` has given to jobs.
    fn variables(&self) -> PathBuf {
        self.jobs().join("variables")
    }

    /// The accounting file.
    fn accounting(&self) -> PathBuf {
        self.borrow().root().join("accounting")
    }
}

impl QueuePaths for Layout {}

/// The architectures that get a `bin/ARCH/qrsh`.
const ARCHITECTURES: [&str; 3] = ["lx-amd64", "lx-arm64", "lx-other"];
/// The commands in [`QueuePaths::slurm_bin`].
pub const SLURM_COMMANDS: [&str; 15] = [
    "sacct", "sacctmgr", "salloc", "sbatch", "sbcast", "scancel", "scontrol", "seff", "sinfo", "sprio",
    "squeue", "sreport", "srun", "sshare", "sstat",
];

/// The program's path differs between hosts, so the script takes it from the job's `BRICKYARD_PROGRAM`.
fn script_for(command: &str) -> String {
    format!("#!/bin/sh\nexec \"${{BRICKYARD_PROGRAM:-brickyard}}\" {command} \"$@\"\n")
}

/// Creates the scheduler's directories and the stock configuration files. It also resets the modes of the directories
/// that users write to.
pub fn create(disk: &Disk, layout: &Layout) -> Result<()> {
    for dir in [
        layout.master_processes(),
        layout.hosts(),
        layout.status(),
        layout.jobs(),
        layout.closed_ids(),
        layout.reports(),
        layout.rejected(),
        layout.journal(),
        layout.spool(),
        layout.variables(),
        layout.machines(),
        layout.root().join("bin"),
    ] {
        make(disk, &dir, OURS, false)?;
    }
    for dir in [layout.ids(), layout.keys(), layout.incoming(), layout.streams(), layout.steps()] {
        make(disk, &dir, DROP_BOX, true)?;
    }
    for dir in ARCHITECTURES.map(|arch| layout.bin(arch)) {
        make(disk, &dir, OURS, false)?;
        create_once(disk, &dir, "qrsh", &script_for("qrsh"), 0o755)?;
    }
    make(disk, &layout.slurm_bin(), OURS, false)?;
    for name in SLURM_COMMANDS {
        create_once(disk, &layout.slurm_bin(), name, &script_for(name), 0o755)?;
    }
    settings::create(disk, layout)?;
    failover::create(disk, layout)?;
    disk.sync_dir(&layout.jobs())
}
