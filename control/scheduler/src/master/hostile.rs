//! Tests of the master's rule 2: what a user does in the drop boxes acts for no other user, and harms none.
#![allow(clippy::unwrap_used)]

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::watch::Changes;
use files::{drop_box, sealed};
use plan::{Command, JobId};
use queue::paths::QueuePaths;
use queue::{claims, inbox, submission};
use vm::messages::{Action, REQUESTS, Request};
use vm::paths::VmPaths;
use vm::state::Machines;

use super::{Dir, Master};
use crate::config::{CLAIM_AGE_MAX_S, UNFINISHED_AGE_MAX_S};
use crate::testing::{cluster, signed, spec, submit, unsigned};

fn master_of(layout: &Layout) -> Master {
    Master::for_test(layout, Disk::default()).unwrap()
}

/// Runs rounds until no request waits.
fn settle(master: &mut Master) {
    while master.scan().unwrap() {}
}

/// Runs one whole pass of the sweeper at the time `now`.
fn sweep(master: &mut Master, now: Instant) {
    master.sweep(now).unwrap();
}

fn entries(dir: &Path) -> usize {
    disk::paths(dir).unwrap().len()
}

fn hold(layout: &Layout, job: JobId, hold: bool) {
    inbox::hand_in(layout, &[Command::Hold { job, hold, system: false, tasks: None }]).unwrap();
}

fn swap_for_a_directory(path: &Path) {
    fs::remove_file(path).unwrap();
    fs::create_dir_all(path.join("not/empty")).unwrap();
}

/// Writes a submission without a proof into `incoming`.
fn submit_without_proof(layout: &Layout) -> JobId {
    let id = claims::Claim::new(layout).unwrap().id;
    files::publish(&layout.submitted(id), &unsigned(id.0), 0o600).unwrap();
    id
}

#[test]
fn a_submission_without_a_proof_is_rejected() {
    let (_dir, layout) = cluster();
    submit_without_proof(&layout);
    let (honest, mut master) = (submit(&layout), master_of(&layout));
    settle(&mut master);
    assert_eq!(Vec::from_iter(master.queue.jobs.keys().copied()), [honest]);
    assert_eq!([layout.incoming(), layout.rejected()].map(|dir| entries(&dir)), [0, 1]);
}

#[test]
fn a_claim_counts_only_with_its_owners_signature_for_its_number() {
    let (_dir, layout) = cluster();
    let fill = |content: &dyn Fn(u64) -> Vec<u8>| {
        let claim = claims::Claim::new(&layout).unwrap();
        claim.fill(&Disk::default(), &layout, &content(claim.id.0)).unwrap();
        claim.id
    };
    let honest = submit(&layout);
    fill(&unsigned);
    fill(&|_| fs::read(layout.claim(honest)).unwrap());
    let borrowed = fill(&|id| signed(&layout, &spec(id)));
    chown(layout.claim(borrowed), Some(1), None).unwrap();
    let mut master = master_of(&layout);
    settle(&mut master);
    assert_eq!(Vec::from_iter(master.queue.jobs.keys().copied()), [honest]);
    assert_eq!((entries(&layout.rejected()), master.queue.accepted.first_gap(1)), (3, 5));
}

#[test]
fn an_incomplete_submission_is_a_claim() {
    let (_dir, layout) = cluster();
    let [finished, removed] = [(); 2].map(|()| claims::Claim::new(&layout).unwrap());
    let (bytes, disk) = (signed(&layout, &spec(finished.id.0)), Disk::default());
    [&finished, &removed].iter().for_each(|claim| claim.fill(&disk, &layout, &bytes[..99]).unwrap());
    let (mut master, start) = (master_of(&layout), Instant::now());
    settle(&mut master);
    assert!(master.queue.accepted.is_empty() && entries(&layout.rejected()) == 0);
    finished.fill(&disk, &layout, &bytes).unwrap();
    fs::remove_file(layout.claim(removed.id)).unwrap();
    settle(&mut master);
    assert!(master.queue.jobs.contains_key(&finished.id));
    for seconds in [0, CLAIM_AGE_MAX_S, CLAIM_AGE_MAX_S + 1] {
        sweep(&mut master, start + Duration::from_secs(seconds));
    }
    assert_eq!(claims::first_id(&layout).unwrap(), 3, "the closed number has expired");
}

#[test]
fn a_file_under_the_name_of_a_moved_claim_replaces_no_submission() {
    let (_dir, layout) = cluster();
    let (job, mut master) = (submit(&layout), master_of(&layout));
    settle(&mut master);
    (0..2).for_each(|_| sweep(&mut master, Instant::now()));
    fs::File::create_new(layout.claim(job)).unwrap();
    // As if the pass that has moved it had not told this master.
    master.cleanup.unspooled.insert(job);
    (0..3).for_each(|_| sweep(&mut master, Instant::now()));
    assert!(submission::find(&layout, job, &master.queue.jobs[&job].new.digest).unwrap().is_some());
    assert_eq!(entries(&layout.ids()), 0);
}

#[test]
fn a_command_cannot_be_replayed() {
    let (dir, layout) = cluster();
    let (job, mut master, kept) = (submit(&layout), master_of(&layout), dir.path().join("kept"));
    hold(&layout, job, true);
    let command = layout.incoming().join(&disk::names(&layout.incoming()).unwrap()[0]);
    fs::hard_link(&command, &kept).unwrap();
    settle(&mut master);
    assert!(master.queue.jobs[&job].new.hold);
    hold(&layout, job, false);
    settle(&mut master);
    fs::rename(&kept, &command).unwrap();
    settle(&mut master);
    assert!(!master.queue.jobs[&job].new.hold);
    assert_eq!(entries(&layout.incoming()), 0);
}

#[test]
fn a_command_finds_a_submission_that_the_master_has_not_seen() {
    let (_dir, layout) = cluster();
    let (job, mut master, mut changes) = (submit(&layout), master_of(&layout), Changes::default());
    hold(&layout, job, true);
    changes.note(Dir::Incoming, &disk::names(&layout.incoming()).unwrap()[0]);
    master.step(&changes).unwrap();
    assert!(master.queue.jobs[&job].new.hold);
}

#[test]
fn removing_a_claim_does_not_give_its_number_to_the_next_submitter() {
    let (_dir, layout) = cluster();
    let _keeps_first_id_back = claims::Claim::new(&layout).unwrap().id;
    let (first, mut master) = (submit(&layout), master_of(&layout));
    settle(&mut master);
    fs::remove_file(layout.ids().join(first.to_string())).unwrap();
    submit(&layout);
    settle(&mut master);
    assert_eq!(master.queue.jobs.len(), 2);
}

/// The user acts between the master's reading of a file and its next use of the name.
#[test]
fn files_swapped_for_directories_during_intake_stop_no_master() {
    let (_dir, layout) = cluster();
    let job = submit(&layout);
    let mut master = master_of(&layout);
    settle(&mut master);
    inbox::hand_in(&layout, &[Command::Delete { job, tasks: None, force: false }]).unwrap();
    master.take_in(&Changes::everything()).unwrap();
    fs::create_dir(master.handled[0].join("in the proof")).unwrap();
    swap_for_a_directory(&master.handled[1]);
    master.commit().unwrap();
    assert!(master.queue.jobs.is_empty());
    // As an earlier release has left it.
    fs::create_dir_all(layout.spool().join("9/full")).unwrap();
    settle(&mut master_of(&layout));
    assert_eq!([layout.spool(), layout.incoming()].map(|dir| entries(&dir)), [0, 0]);
}

/// A user can mount a FUSE filesystem over an entry of their own, and nobody can then rename or remove that entry.
#[test]
fn entries_that_cannot_be_moved_stop_no_master() {
    let (_dir, layout) = cluster();
    let (job, mut master) = (submit(&layout), master_of(&layout));
    hold(&layout, job, true);
    submit_without_proof(&layout);
    fs::write(layout.incoming().join("junk"), "").unwrap();
    let pinned = [layout.incoming(), layout.ids()].map(|dir| disk::paths(&dir).unwrap()).concat();
    pinned.iter().for_each(|path| rustix::mount::mount_bind(path, path).unwrap());
    submit(&layout);
    let rounds = [master.scan(), master.scan(), Master::for_test(&layout, Disk::default()).map(|_| false)];
    pinned.iter().for_each(|path| rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH).unwrap());
    assert!(rounds.iter().all(Result::is_ok), "{rounds:?}");
    assert_eq!(master.queue.jobs.len(), 2, "all but the one without a proof");
}

#[test]
fn a_vm_needs_a_proven_request_and_a_directory_that_only_its_owner_can_write() {
    let (_dir, layout) = cluster();
    let (dir, mut master) = (layout.vms().join("a"), master_of(&layout));
    fs::create_dir(&dir).and_then(|()| chown(&dir, Some(1), None)).unwrap();
    fs::set_permissions(&dir, Permissions::from_mode(0o770)).unwrap();
    let bytes = |action| sealed::seal_json(REQUESTS, &[Request { vm: "a".into(), action }]).unwrap();
    let send = |action| drop_box::send(&layout.vm_requests(), "", &bytes(action), |_| Ok(())).unwrap();
    files::publish(&layout.vm_requests().join("forged"), &bytes(Action::Delete), 0o600).unwrap();
    let start = send(Action::Start);
    settle(&mut master);
    let refusals = Machines::read(&layout).unwrap().refusals;
    for (name, reason) in [("forged", "nothing proves"), (start.as_str(), "other users can write")] {
        assert!(
            refusals.iter().any(|one| one.request == name && one.reasons[0].contains(reason)),
            "{refusals:?}"
        );
    }
    assert!(dir.exists());
    send(Action::Delete);
    settle(&mut master);
    assert!(!dir.exists() && entries(&layout.vm_requests()) == 0);
}

#[test]
fn a_claim_is_closed_after_half_an_hour_and_abandoned_after_an_hour() {
    let (_dir, layout) = cluster();
    let (id, mut master, start) =
        (claims::Claim::new(&layout).unwrap().id, master_of(&layout), Instant::now());
    let half = CLAIM_AGE_MAX_S / 2;
    for (seconds, closed, abandoned) in [
        (0, 0, false),
        (half, 0, false),
        (half + 1, 1, false),
        (half + 2, 1, false),
        (2 * half + 2, 1, false),
        (2 * half + 3, 1, false),
        (2 * half + 4, 0, true),
    ] {
        sweep(&mut master, start + Duration::from_secs(seconds));
        let found = (
            usize::from(layout.closed_ids().join(id.to_string()).exists()),
            master.queue.accepted.contains(id.0),
        );
        assert_eq!(found, (closed, abandoned), "after {seconds} s");
    }
}

#[test]
fn the_sweeper_removes_a_proof_only_without_its_request() {
    let (_dir, layout) = cluster();
    let (mut master, start) = (master_of(&layout), Instant::now());
    for dir in [layout.incoming(), layout.vm_requests()] {
        let [_waits, gone] = [(); 2].map(|()| drop_box::send(&dir, "cmd.", b"x", |_| Ok(())).unwrap());
        fs::remove_file(dir.join(gone)).unwrap();
    }
    for (seconds, left) in [(0, 3), (60, 3), (UNFINISHED_AGE_MAX_S + 1, 2)] {
        sweep(&mut master, start + Duration::from_secs(seconds));
        assert_eq!([layout.incoming(), layout.vm_requests()].map(|dir| entries(&dir)), [left; 2]);
    }
}
