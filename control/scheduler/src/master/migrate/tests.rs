#![allow(clippy::unwrap_used)]

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use files::disk::{Disk, Faults};
use files::layout::Layout;
use files::sealed::{self, Kind};
use plan::Command;
use plan::config::settings::InForce;
use plan::config::{login_shells, policy};
use plan::planner::testing::new_job;
use queue::mailbox::{self, Mailbox};

use super::*;
use crate::testing::{cluster, submit, unsigned};

const ANN: u32 = 60_001;

/// Allows this many acts on the disk.
struct CrashAfter(AtomicI64);

impl Faults for CrashAfter {
    fn crash(&self, _: &'static str, len: usize) -> Option<usize> {
        (self.0.fetch_sub(1, Ordering::SeqCst) <= 0).then_some(len / 2)
    }
}

/// A control directory that no master of 0.3.0 or later has used.
fn stored_cluster() -> (tempfile::TempDir, Layout) {
    let (dir, layout) = cluster();
    fs::remove_file(layout.proofs_marker()).unwrap();
    fs::write(layout.jobs().join("first-id"), "7\n").unwrap();
    (dir, layout)
}

fn submit_without_proof(layout: &Layout) -> JobId {
    let id = claims::Claim::new(layout).unwrap().id;
    files::publish(&layout.submitted(id), &unsigned(id.0), 0o600).unwrap();
    for path in [layout.claim(id), layout.submitted(id)] {
        chown(path, Some(ANN), None).unwrap();
    }
    id
}

fn hold_without_proof(layout: &Layout, job: JobId) -> std::path::PathBuf {
    let commands = [Command::Hold { job, hold: true, system: false, tasks: None }];
    let bytes = sealed::seal_json(Kind { name: "command", version: 2 }, &commands).unwrap();
    let path = layout.incoming().join(format!("{}{job}", queue::message::COMMAND_PREFIX));
    files::publish(&path, &bytes, 0o600).unwrap();
    chown(&path, Some(ANN), None).unwrap();
    path
}

fn run_master(layout: &Layout, disk: Disk) -> Result<Master> {
    let mut master = Master::for_test(layout, disk)?;
    while master.scan()? {}
    Ok(master)
}

fn holds(master: &Master) -> Vec<(JobId, bool)> {
    master.queue.jobs.iter().map(|(id, job)| (*id, job.new.hold)).collect()
}

#[test]
fn only_untouched_requests_are_migrated() {
    let (dir, layout) = stored_cluster();
    let [honest, linked, shared, linked_claim] = [(); 4].map(|()| submit_without_proof(&layout));
    fs::hard_link(layout.submitted(linked), dir.path().join("a")).unwrap();
    fs::set_permissions(layout.submitted(shared), Permissions::from_mode(0o660)).unwrap();
    fs::hard_link(layout.claim(linked_claim), dir.path().join("b")).unwrap();
    fs::hard_link(hold_without_proof(&layout, honest), dir.path().join("c")).unwrap();
    assert_eq!(holds(&run_master(&layout, Disk::default()).unwrap()), [(honest, false)]);
}

#[test]
fn no_request_without_a_proof_counts_after_the_migration() {
    let (_dir, layout) = stored_cluster();
    let stored = submit_without_proof(&layout);
    run_master(&layout, Disk::default()).unwrap();
    submit_without_proof(&layout);
    hold_without_proof(&layout, stored);
    let signed = submit(&layout);
    assert_eq!(holds(&run_master(&layout, Disk::default()).unwrap()), [(stored, false), (signed, false)]);
}

/// A job command of 0.4.0 follows other rules without that file, and fails at a new key in `scheduler.toml`.
#[test]
fn the_settings_of_0_4_0_stay_as_they_are() {
    let (_dir, layout) = stored_cluster();
    let old = layout.config().join(login_shells::OLD_FILE);
    let texts = || [&old, &layout.config().join(policy::FILE)].map(|path| fs::read_to_string(path).unwrap());
    fs::write(&old, "login_shells = ['zsh']").unwrap();
    files::saved::mark(&old, b"login_shells = ['zsh']");
    let before = texts();
    run_master(&layout, Disk::default()).unwrap().tick().unwrap();
    assert_eq!(texts(), before);
    assert_eq!(InForce::load(&layout).unwrap().settings.login_shells, ["zsh"]);
}

#[test]
fn an_assigned_run_moves_into_the_mailbox() {
    let (_dir, layout) = cluster();
    fs::create_dir_all(layout.assign("n")).unwrap();
    let mut master = Master::for_test(&layout, Disk::default()).unwrap();
    let key = "1.1.1".parse().unwrap();
    let delivery = Delivery::Assigned;
    let assigned =
        Record::Dispatched { key, host: "n".into(), allocation: Default::default(), at_ms: 0, delivery };
    master.journal.append(&[Record::Submitted(new_job(1, None)), assigned]).unwrap();
    fs::write(layout.assign("n").join("1.1.1"), "").unwrap();

    let master = Master::for_test(&layout, Disk::default()).unwrap();
    assert_eq!(Mailbox::read(&layout.assign("n")).unwrap().runs[&key].state, mailbox::State::Taken);
    assert_eq!(disk::names(&layout.assign("n")).unwrap(), [mailbox::NAME]);
    assert_eq!(queue::recover::view(&layout).unwrap().queue.jobs, master.queue.jobs);
}

mod slow {
    use super::*;

    #[test]
    fn a_migration_that_crashes_anywhere_loses_nothing() {
        for steps in 0.. {
            let (_dir, layout) = stored_cluster();
            let held = submit_without_proof(&layout);
            let free = submit_without_proof(&layout);
            hold_without_proof(&layout, held);
            let has_ended =
                run_master(&layout, Disk::faulty(Arc::new(CrashAfter(AtomicI64::new(steps))))).is_ok();

            let master = run_master(&layout, Disk::default()).unwrap();
            assert_eq!(holds(&master), [(held, true), (free, false)], "after {steps} steps");
            for job in master.queue.jobs.values() {
                assert!(submission::find(&layout, job.new.id, &job.new.digest).unwrap().is_some());
            }
            assert!(layout.proofs_marker().exists());
            assert!(fs::read_to_string(layout.jobs().join("first-id")).unwrap().ends_with("format 2\n"));
            if has_ended {
                assert!(steps > 10, "the disk has counted no steps");
                return;
            }
        }
    }
}
