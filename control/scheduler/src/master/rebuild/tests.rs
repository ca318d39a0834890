//! Tests of the rebuild, on a directory whose count of rollbacks is simulated.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use files::{sealed, version};
use plan::{JobId, RunKey};
use queue::mailbox::{Mailbox, State};
use queue::message::{HOST, HostStatus};
use queue::{claims, inbox, recover};
use vm::messages::{Report, RunFiles};
use vm::paths::VmPaths;
use vm::spec::Spec;
use vm::state::{Goal, Machines, Run, Vm};

use super::*;
use crate::testing::{cluster, submit};

fn begin_term(layout: &Layout) -> Result<Master> {
    Master::open_or_rebuild(
        MasterConfig::new(layout.root()),
        layout,
        Follower::default(),
        &Progress::default(),
    )
}

/// A round in which the host `n` has one slot.
fn round(master: &mut Master, beat: u64) {
    let protocol = Some(version::PROGRAM);
    let status =
        HostStatus { host: "n".into(), slots: 1, beat, accepting: true, protocol, ..Default::default() };
    files::publish(&master.layout.status().join("n"), &sealed::seal_json(HOST, &status).unwrap(), 0o644)
        .unwrap();
    master.scan().unwrap();
}

/// Job 1 is offered to the host, jobs 2 and 3 wait, and no master has seen job 4. A rollback has just happened.
fn restored() -> (tempfile::TempDir, Layout) {
    let (dir, layout) = cluster();
    fs::create_dir_all(layout.assign("n")).unwrap();
    rollback::simulate(layout.root(), 0).unwrap();
    let mut master = begin_term(&layout).unwrap();
    (1..=3).for_each(|_| _ = submit(&layout));
    round(&mut master, 1);
    master.sweep(Instant::now()).unwrap();
    master.close().unwrap();
    submit(&layout);
    rollback::simulate(layout.root(), 1).unwrap();
    (dir, layout)
}

fn lose(path: &Path) {
    fs::write(path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
}

fn submission_of(layout: &Layout, job: u64) -> PathBuf {
    [layout.claim(JobId(job)), layout.spooled(JobId(job))].into_iter().find(|path| path.exists()).unwrap()
}

fn spec(ha: bool) -> Spec {
    Spec { ha, memory: plan::config::size::Size::mib(64), ..Spec::default() }
}

fn held(layout: &Layout) -> String {
    fs::read_to_string(layout.root().join("rollback.1").join(jobs::HELD)).unwrap()
}

#[test]
fn jobs_of_the_backup_do_not_start() {
    let (_dir, layout) = restored();
    assert!(matches!(recover::view(&layout), Err(Error::Refused(_))));
    let mut waiter = Follower::from_now(&layout).unwrap();
    lose(&submission_of(&layout, 3));
    inbox::hand_in(&layout, &[plan::Command::Clear { job: JobId(2), tasks: None }]).unwrap();
    let mut master = begin_term(&layout).unwrap();
    assert!(disk::names(&layout.incoming()).unwrap().is_empty());
    round(&mut master, 2);

    let first: RunKey = "1.1.1".parse().unwrap();
    let runs = Mailbox::read(&layout.assign("n")).unwrap().runs;
    assert_eq!(
        Vec::from_iter(runs.iter().map(|(key, entry)| (*key, &entry.state))),
        [(first, &State::Taken)]
    );
    assert_eq!(held(&layout), "1\n2\n4\n");
    let found = waiter.catch_up(&layout).unwrap();
    assert!(found.queue.jobs.values().all(|job| job.new.hold));
    assert_eq!(found.fate_in_rollback(JobId(1)), None, "its host knows the outcome");
    for (job, fate) in [(2, "is held"), (3, "is lost"), (4, "is held"), (5, "is lost")] {
        assert!(found.fate_in_rollback(JobId(job)).unwrap().contains(fate), "job {job}");
    }
    assert_eq!(recover::view(&layout).unwrap().fate_in_rollback(JobId(2)), None);
}

#[test]
fn job_numbers_skip_the_lost_ones_once() {
    let (_dir, layout) = restored();
    drop(begin_term(&layout).unwrap());
    // As after a crash before the last step.
    rollback::note_rebuilt(layout.root(), 0).unwrap();
    let mut master = begin_term(&layout).unwrap();
    assert_eq!(held(&layout), "1\n2\n3\n4\n");
    let next = submit(&layout);
    assert_eq!(next, JobId(5 + jobs::SKIPPED_JOB_NUMBERS));
    round(&mut master, 2);
    assert!(!master.queue.jobs[&next].new.hold);
    drop(master);
    assert!(!begin_term(&layout).unwrap().queue.jobs[&next].new.hold, "a later term rebuilds nothing");
}

#[test]
fn lost_files_of_daemons_are_rebuilt() {
    let (_dir, layout) = restored();
    let others = ["accounting", "machines/state", "machines/elastic", "master/active", "status/n"];
    for path in others.map(|name| layout.root().join(name)) {
        fs::write(path, [0; 100]).unwrap();
    }
    for name in ["jobs/state", "jobs/first-id", "master/settings.accepted", "master/failover.accepted"] {
        lose(&layout.root().join(name));
    }
    disk::paths(&layout.journal()).unwrap().iter().for_each(|part| lose(part));
    let mut master = begin_term(&layout).unwrap();
    round(&mut master, 2);
    assert_eq!(held(&layout), "1\n2\n3\n4\n");
    assert_eq!(master.queue.all_runs().count(), 0);
    assert_eq!(claims::first_id(&layout).unwrap(), 5 + jobs::SKIPPED_JOB_NUMBERS);
    assert!(layout.root().join("rollback.1/jobs,state").exists());
}

#[test]
fn lost_configuration_is_named() {
    let (_dir, layout) = restored();
    let users = layout.config().join("users.toml");
    lose(&users);
    let failover = [layout.config().join("failover.toml"), layout.master().join("failover.accepted")];
    failover.iter().for_each(|path| lose(path));
    // A standby reads these before it has the lock.
    ha::failover::FailoverFile::default().reload(&layout).unwrap();
    fs::remove_file(&failover[0]).unwrap();
    let error = begin_term(&layout).unwrap_err();
    assert!(matches!(error, Error::Io { .. }) && error.to_string().contains("config/users.toml"), "{error}");
    assert!(rollback::is_pending(layout.root()).unwrap());
    fs::remove_file(&users).unwrap();
    begin_term(&layout).unwrap();
    assert!(users.exists() && !rollback::is_pending(layout.root()).unwrap());
}

#[test]
fn vms_keep_only_begun_runs() {
    let (_dir, layout) = restored();
    let run = |number| Some(Run { number, host: "n".into(), ..Run::default() });
    let vm = |run, incoming| Vm { spec: spec(false), goal: Goal::Running, run, incoming, ..Vm::default() };
    let vms = [("begun", vm(run(1), None)), ("assigned", vm(run(2), None)), ("moving", vm(run(3), run(4)))];
    let vms = vms.into_iter().map(|(name, vm)| (name.to_owned(), vm)).collect();
    Machines { vms, last_run: 4, ..Machines::default() }.write(&Disk::default(), &layout).unwrap();
    for number in [1, 3] {
        RunFiles { layout: &layout, number }.send(&Report::default()).unwrap();
    }
    begin_term(&layout).unwrap();
    let machines = Machines::read(&layout).unwrap();
    assert_eq!(Vec::from_iter(machines.vms.values().flat_map(Vm::runs).map(|run| run.number)), [1]);
    assert!(machines.vms["moving"].note.contains("rolled back") && machines.last_run > 1_000_000);
}

#[test]
fn lost_records_of_vms_come_from_their_assignments() {
    let (_dir, layout) = cluster();
    fs::create_dir_all(layout.vm_assignments("n")).unwrap();
    rollback::simulate(layout.root(), 0).unwrap();
    let mut machines = Machines { last_run: 2, ..Machines::default() };
    for (number, name) in [(1, "ha"), (2, "plain")] {
        fs::create_dir(layout.vms().join(name)).unwrap();
        let dir = layout.vms().join(name).metadata().unwrap();
        let vm = Vm {
            uid: dir.uid(),
            directory: dir.ino(),
            spec: spec(name == "ha"),
            goal: Goal::Running,
            run: Some(Run { number, host: "n".into(), since_ms: files::clock::now_ms(), ..Run::default() }),
            ..Vm::default()
        };
        machines.vms.insert(name.into(), vm);
    }
    machines.write(&Disk::default(), &layout).unwrap();
    begin_term(&layout).unwrap().scan().unwrap();
    lose(&layout.machines().join("state"));
    rollback::simulate(layout.root(), 1).unwrap();
    begin_term(&layout).unwrap().scan().unwrap();
    let vms = Machines::read(&layout).unwrap().vms;
    assert!(vms["ha"].is_waiting() && vms["plain"].failed, "{vms:?}");
    assert!(disk::names(&layout.vm_assignments("n")).unwrap().is_empty());
}
