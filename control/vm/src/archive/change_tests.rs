//! Jobs whose guest is a second directory. GNU tar unpacks and packs it.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

use super::{Listing, Omissions, Packer, apply_changes, list};

const FILL: &str = "mkdir -p tree/deep empty shared; chmod 2775 shared; echo 1 >file; echo 2 >tree/deep/leaf
    echo 3 >one; ln one two; ln -s file symlink; find . -exec touch -h -d @1000 {} +";
const DESCRIBE: &str =
    "find . -printf '%p %y %m %l\\n' -type f -printf '%p %n %Ts\\n' | sort; grep -r . . | sort";

fn sh(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

struct Job {
    host: TempDir,
    guest: TempDir,
    before: Listing,
}

impl Job {
    fn start() -> Job {
        let host = tempfile::tempdir().unwrap();
        let guest = tempfile::tempdir().unwrap();
        sh(host.path(), FILL);
        let input = NamedTempFile::new().unwrap();
        let mut packer = Packer::new(input.as_file());
        packer.add_top_and_tree(host.path()).unwrap();
        packer.finish().unwrap();
        sh(guest.path(), &format!("tar --delay-directory-restore -xpf {}", input.path().display()));
        Job { host, guest, before: list(input.as_file()).unwrap() }
    }

    fn finish(&self, script: &str, may_delete: bool) -> Omissions {
        let output = NamedTempFile::new().unwrap();
        sh(self.guest.path(), &format!("{script}; tar -cf {} .", output.path().display()));
        let host = self.host.path();
        apply_changes(output.as_file(), &self.before, host, &host.join("kept"), may_delete).unwrap()
    }

    fn on_host(&self, script: &str) -> String {
        sh(self.host.path(), script)
    }
}

#[test]
fn the_directory_ends_as_the_job_has_left_its_copy() {
    for script in [
        "touch file; touch -d @5 one",
        "chmod 600 file two; chmod 750 . tree; chmod g-s shared",
        "rm -r file tree symlink one empty",
        "mv file renamed; mv tree empty/",
        "mv file swap; mv one file; mv swap one",
        "echo more >>one",
        "echo more >>two",
        "ln file a; ln file z; ln -f file tree/deep/leaf",
        "cp -p one copy; mv copy two",
        "ln -sfn tree symlink; mkdir -p new/empty shared/inherits",
        "rm -r tree empty; ln -s shared tree; ln file empty",
        "rm file symlink; mkdir file symlink; echo x >symlink/x",
    ] {
        let job = Job::start();
        let Omissions { failed, skipped, .. } = job.finish(script, true);
        assert!(failed.is_empty() && skipped.is_empty(), "{script}: {failed:?} {skipped:?}");
        assert_eq!(job.on_host(DESCRIBE), sh(job.guest.path(), DESCRIBE), "{script}");
    }
}

#[test]
fn directories_and_new_symbolic_links_get_their_times() {
    let job = Job::start();
    job.finish("mkdir new; ln -s .. new/up; rm tree/deep/leaf; touch -h -d @7 new/up new tree/deep .", true);
    assert_eq!(job.on_host("stat -c %Y new/up new tree/deep . tree"), "7\n7\n7\n7\n1000\n");
}

#[test]
fn only_changes_come_back_and_the_rest_is_named() {
    let job = Job::start();
    job.on_host("echo other >file; mkdir $(seq 30)");
    let script =
        "echo new >one; mkfifo pipe; chmod u+s tree/deep/leaf; for n in $(seq 30); do echo >$n; done";
    let Omissions { failed, skipped, .. } = job.finish(script, true);
    assert_eq!(job.on_host("cat file one; ls -A | wc -l; find . -perm -4000"), "other\nnew\n38\n");
    assert_eq!(failed.len(), 30, "{failed:?}");
    assert!(
        skipped.len() == 2 && skipped[0].contains("pipe") && skipped[1].contains("set-ID"),
        "{skipped:?}"
    );
}

#[test]
fn new_attributes_keep_the_data_of_other_jobs() {
    let job = Job::start();
    job.on_host("echo other >file");
    job.finish("chmod 700 file; touch -d @7 file", true);
    assert_eq!(job.on_host("cat file; stat -c '%a %Y' file"), "other\n700 7\n");
}

#[test]
fn a_deletion_keeps_the_data_of_other_jobs() {
    let job = Job::start();
    job.on_host("echo 9 >file; touch -d @1000 file; echo other >tree/other; rm one");
    let Omissions { failed, skipped, .. } = job.finish("rm -r file tree one", true);
    assert_eq!(job.on_host("cat file; ls tree"), "9\nother\n");
    assert!(failed.len() == 2 && skipped.is_empty(), "{failed:?} {skipped:?}");
}

#[test]
fn what_the_job_did_not_get_stays() {
    let describe = "find . -path ./kept -prune -o -printf '%p %y %m %l\\n' -type f -exec cat {} + | sort";
    for (on_host, in_guest, kept) in [
        ("echo host >new", "echo guest >new", "./new:guest\n"),
        ("echo same >new", "echo same >new", "./new:same\n"),
        ("echo host >>file", "echo guest >file", "./file:guest\n"),
        ("echo 9 >file; touch -d @1000 file", "echo guest >file", "./file:guest\n"),
        ("chmod 600 file", "echo guest >file", "./file:guest\n"),
        ("chmod 600 file", "chmod 755 file", "./file:1\n"),
        ("rm file", "echo guest >file", "./file:guest\n"),
        ("rm -r tree", "echo guest >tree/deep/new", "./tree/deep/new:guest\n"),
        ("mkfifo new", "echo guest >new", "./new:guest\n"),
        ("echo host >new", "mkdir -p new/a; echo guest >new/a/b", "./new/a/b:guest\n"),
        ("ln -s tree new", "mkdir new; echo guest >new/b", "./new/b:guest\n"),
        ("echo host >new", "ln file new", "./file:1\n./new:1\n"),
        ("echo host >new", "ln -s file new", ""),
        ("echo host >file", "rm file; mkdir file", ""),
        ("ln -sf one symlink", "ln -sf two symlink", ""),
        ("echo host >empty/new", "rmdir empty; echo guest >empty", "./empty:guest\n"),
        ("chmod 700 tree", "chmod 775 tree", ""),
        ("chmod 700 empty", "rmdir empty", ""),
        ("chmod 600 file", "rm file", ""),
        ("rm file; mkdir file", "rm file", ""),
    ] {
        let job = Job::start();
        job.on_host(on_host);
        let before = job.on_host(describe);
        let Omissions { failed, skipped, .. } = job.finish(in_guest, true);
        assert!(!failed.is_empty() && skipped.is_empty(), "{on_host}; {in_guest}: {skipped:?}");
        assert_eq!(job.on_host(describe), before, "{on_host}; {in_guest}");
        let found = job.on_host("cd kept || exit 0; test $(stat -c %a .) = 700; grep -r . . | sort");
        assert_eq!(found, kept, "{on_host}; {in_guest}");
    }
}

#[test]
fn a_job_without_input_adds_to_directories_and_replaces_nothing() {
    let job = Job { before: Listing::new(), ..Job::start() };
    let script = "rm -r *; mkdir -m 777 tree; echo new >tree/new; echo more >>file";
    assert_eq!(job.finish(script, true).failed, ["\"file\": it exists here, and the job did not get it"]);
    assert_eq!(job.on_host("cat file kept/file tree/new; find tree -perm 777"), "1\nmore\nnew\n");
}

#[test]
fn one_of_several_jobs_replaces_a_file() {
    let job = Job::start();
    let outputs = [(); 8].map(|()| NamedTempFile::new().unwrap());
    for output in &outputs {
        let path = output.path().display();
        sh(job.guest.path(), &format!("echo {path} | tee file >new; tar -cf {path} ."));
    }
    let start = std::sync::Barrier::new(outputs.len());
    let finish = |output: &NamedTempFile| {
        let kept = job.host.path().join(output.path().file_name().unwrap());
        start.wait();
        apply_changes(output.as_file(), &job.before, job.host.path(), &kept, true).unwrap().failed.len()
    };
    let failures: usize = std::thread::scope(|scope| {
        let threads = outputs.each_ref().map(|output| scope.spawn(|| finish(output)));
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(failures, 14);
    assert_eq!(
        job.on_host("for name in file new; do cat $name .tmp*/$name | sort -u | wc -l; done"),
        "8\n8\n"
    );
}

#[test]
fn a_replaced_file_keeps_its_group_and_its_acl() {
    let job = Job::start();
    let show = "stat -c %g file; getfacl -n file one";
    job.on_host("setfacl -m u:77:r,g::-,m::r file; setfacl -dm u:78:r .; [ $(id -u) != 0 ] || chgrp 79 file");
    let before = job.on_host(show);
    assert!(job.finish("echo new | tee file >one", true).failed.is_empty());
    assert_eq!(job.on_host(&format!("cat file; {show}")), format!("new\n{before}"));
}

#[test]
fn nothing_is_deleted_after_a_failure() {
    for (obstacle, may_delete) in [("mkdir renamed", true), ("true", false)] {
        let job = Job::start();
        job.on_host(obstacle);
        let Omissions { skipped, .. } = job.finish("mv file renamed; rm -r tree", may_delete);
        assert_eq!(job.on_host("cat file tree/deep/leaf"), "1\n2\n");
        assert_eq!(skipped.len(), 2, "{skipped:?}");
    }
}

#[test]
fn a_job_changes_nothing_through_a_link_that_leads_outside() {
    let job = Job::start();
    let outside = tempfile::tempdir().unwrap();
    let top = outside.path().display();
    job.on_host(&format!("mv tree {top}/; ln -s {top}/tree tree; ln file {top}/link"));
    let before = sh(outside.path(), "find . -printf '%p %m %Ts\\n'");
    job.finish("rm tree/deep/leaf; chmod 700 tree tree/deep file", true);
    assert_eq!(sh(outside.path(), "find . -printf '%p %m %Ts\\n'"), before);
}
