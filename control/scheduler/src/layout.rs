//! The whole control directory, `.cluster` on the mount.
//!
//! ```text
//! id                       which cluster this is: 32 hex digits, made once
//! bin/ARCH/qrsh            where Open MPI looks for `qrsh`
//! bin/slurm/               Slurm's commands, for a Slurm job on a host that has no links to them
//! clashes/HOST             empty: the host's own users clash with the cluster's accounts  (from its node daemon)
//! config/                  queues.toml, hosts.toml, users.toml, scheduler.toml, machines.toml: see `plan::config::settings`
//! config/failover.toml     timeouts and the notification command
//! daemons/HOST             empty: the host's node daemon locks it, and touches it at each scan
//! master/lock              0600: the active master's guarded lock
//! master/active            the identity of the active master; replaced by rename every few seconds
//! master/unsent/           0700: the mail about jobs that the mailer has not taken yet
//! master/processes/        HOST.PID and HOST.PID.vPROTOCOL: locked by each master process, active or standby
//! master/failover.accepted the last valid failover.toml
//! master/settings.accepted the last valid version of the other settings
//! master/settings.current  a short copy of those files for the commands, valid while the files are unchanged
//! master/require-proofs    requests need a proof of their sender: see `files::drop_box`
//! master/separate-quotas   the directories in steps/ have their quota: see `master::quotas`
//! master/step-down         the term that is asked to end
//! hosts/HOST/lock          0600: the guarded lock of the host's agent
//! hosts/HOST/usage         what its runs have used so far: see `queue::usage`
//! hosts/HOST/assign/       runs: the mailbox; ping: send a heartbeat                     (from the master)
//!                          down: its runs' leases are not renewed                        (from the master)
//!                          RUN.lock: the guarded lock of a rerunnable run                (from its shepherd)
//!                          RUN.series: that of a series of short runs                    (from its shepherd)
//! status/HOST              what the host has, and its heartbeat; replaced by rename
//! metrics/                 see `monitor`
//! nodes/                   0700: see the crate `nodes`
//! services/                see `services::directory`
//! images/, vms/, clusters/ 1777: see `vm::image`, `vm::client::create` and `vm::cluster`
//! machines/, hosts/HOST/vms/  see `vm::state` and `vm::messages`
//! streams/                 1777: see `ha::stream`
//! steps/                   1777: see `queue::steps`
//! jobs/reports/            UNIQUE@HOST.batch                                             (to the master)
//! jobs/ids/                1777: one file for each claimed job number, with the submission; owned by the submitter
//! jobs/keys/               1777: UID/key, with which that user signs submissions; UID/kept.*: see `queue::kept`
//! jobs/closed/             ranges, and an empty directory for each other number that no new claim may take
//! jobs/first-id            numbers below this are used up
//! jobs/incoming/           1777: cmd.UNIQUE commands, each with its proof
//! jobs/rejected/           the incoming files that the master has rejected
//! jobs/journal/TERM.PART   append-only log of the active master
//! jobs/state               snapshot of the queue, replaced by rename
//! jobs/spool/ID            the submission of a job that has outlasted its claim
//! jobs/variables/ID        0600: the variables of `qalter -v`
//! rollback.COUNT/          0700: the held jobs and the lost files of a rollback of the namespace
//! accounting               one line per finished run
//! ```
//!
//! A RUN is `JOB.TASK.N`: the Nth time that task of that job runs. No RUN is ever given out twice, so its name is what
//! makes assignments and reports idempotent.

use std::path::Path;

use files::{Result, layout};

/// Creates the control directory `root` with everything that a master, an agent and the job commands expect. It keeps
/// whatever exists, so it may be called at every start. It resets the modes of the directories that users write to.
///
/// # Errors
/// A directory or file cannot be created.
pub fn init(root: &Path) -> Result<()> {
    layout::create(root, &[queue::paths::create, services::paths::create, vm::paths::create])
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;
    use std::path::PathBuf;

    use files::layout::Layout;
    use queue::paths::QueuePaths;

    use super::*;

    #[test]
    fn a_second_init_changes_nothing_but_wrong_modes() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join(".cluster");
        init(&root).unwrap();
        let layout = Layout::new(&root);
        let id = layout.cluster_id().unwrap();
        let mode = |p: PathBuf| std::fs::metadata(p).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(layout.incoming()), 0o1777);
        assert_eq!(mode(layout.ids()), 0o1777);
        assert_eq!(mode(layout.spool()), 0o755);
        std::fs::write(layout.config().join("queues.toml"), "# mine\n").unwrap();
        std::fs::set_permissions(layout.incoming(), Permissions::from_mode(0o700)).unwrap();
        init(&root).unwrap();
        assert_eq!(layout.cluster_id().unwrap(), id);
        assert_eq!(mode(layout.incoming()), 0o1777);
        assert_eq!(std::fs::read(layout.config().join("queues.toml")).unwrap(), b"# mine\n");
    }

    #[test]
    fn the_stock_settings_are_valid_at_each_cluster_version() {
        for cluster_version in files::version::PREVIOUS..=files::version::PROGRAM {
            let dir = tempfile::tempdir().unwrap();
            files::version::simulate(dir.path(), cluster_version).unwrap();
            init(dir.path()).unwrap();
            let in_force = plan::config::settings::InForce::load(&Layout::new(dir.path())).unwrap();
            assert!(in_force.mistake.is_none(), "{:?}", in_force.mistake);
        }
    }

    #[test]
    fn a_directory_of_an_earlier_release_gets_what_it_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        init(dir.path()).unwrap();
        let script = layout.slurm_bin().join("sstat");
        std::fs::remove_dir(layout.steps()).unwrap();
        std::fs::remove_file(&script).unwrap();
        std::fs::remove_file(layout.config().join(plan::config::policy::FILE)).unwrap();
        init(dir.path()).unwrap();
        let policy = plan::config::settings::InForce::load(&layout).unwrap().settings.policy;
        assert!(policy.bind_cores && policy.confine_gpus && policy.find_gpus);
        let mode = |path: PathBuf| std::fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        assert_eq!([layout.steps(), script].map(mode), [0o1777, 0o755]);
    }
}
