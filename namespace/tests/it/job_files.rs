//! The files that a job has created.

use wire::id::Ino;
use wire::meta::*;
use wire::version::Added;

use crate::harness::{ROOT, World, name, new};

fn create(world: &mut World, parent: Ino, text: &str, job: u64) -> Ino {
    let new = NewInode { creator: Some(Creator { job, task: 3 }).into(), ..new(0o644) };
    world.attr_of(FsRequest::Mknod { parent, name: name(text), new, kind: FileKind::File, rdev: 0 }).ino
}

fn listed(world: &mut World, job: u64, top: Ino) -> Vec<String> {
    let reply = world.fs(FsRequest::JobFiles(Added(JobFilesRequest { job, top, after: Ino(0) })));
    let Ok(FsReply::JobFiles(Added(page))) = reply else { panic!("{reply:?}") };
    assert!(page.next.is_none() && page.files.iter().all(|file| file.task == 3), "{page:?}");
    page.files.iter().map(|file| format!("{} {}", String::from_utf8_lossy(&file.path), file.size)).collect()
}

#[test]
fn a_jobs_files_follow_their_names() {
    let mut world = World::new();
    let [dir, other, cluster] = ["dir", "other", ".cluster"].map(|text| world.mkdir(ROOT, text));
    let first = create(&mut world, dir, "first", 7);
    create(&mut world, dir, "second", 7);
    create(&mut world, dir, "foreign", 8);
    create(&mut world, cluster, "record", 7);
    world.set_size(first, 5);
    assert_eq!(listed(&mut world, 7, ROOT), ["dir/first 5", "dir/second 0"]);

    world.rename((dir, "first"), (other, "best"), RenameMode::Replace).unwrap();
    world.rename((ROOT, "dir"), (ROOT, "moved"), RenameMode::Replace).unwrap();
    assert_eq!(listed(&mut world, 7, ROOT), ["other/best 5", "moved/second 0"]);
    assert_eq!(listed(&mut world, 7, other), ["best 5"]);

    world.rename((dir, "foreign"), (dir, "second"), RenameMode::Replace).unwrap();
    world.unlink(other, "best").unwrap();
    assert!(listed(&mut world, 7, ROOT).is_empty());
    assert_eq!(listed(&mut world, 8, ROOT), ["moved/second 0"]);
    world.assert_consistent();
}
