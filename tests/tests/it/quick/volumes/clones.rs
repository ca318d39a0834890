//! The command `brickyard clone`. `slow::volumes::clones` checks that its copies share blocks.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::{Done, NOBODY};
use brickyard_tests::{Cluster, Options, Run, tree};

/// A cluster with a shared mount, and a copy of the program that every user can run.
fn start() -> Result<Cluster> {
    let cluster = Cluster::start(Options { more: vec!["--shared".into()], ..Options::default() })?;
    link_binary(&cluster.workshop().path().join("brickyard"))?;
    Ok(cluster)
}

/// Runs the command as a user in the mount's top directory.
fn clone(cluster: &Cluster, uid: u32, from: &str, to: &str) -> Result<Done> {
    let run = Run::as_user(uid, cluster.workshop().path().join("brickyard"));
    run.args(["clone", from, to]).cwd(cluster.mount()).run()
}

fn sh(dir: &Path, script: &str) -> Result<String> {
    Ok(Run::bash(script).cwd(dir).ok()?.text())
}

fn ensure_refused(done: Done, words: &[&str]) -> Result<()> {
    let message = done.exited_with(&[1])?.error_text();
    ensure!(words.iter().all(|word| message.contains(word)), "{words:?} is not in {message:?}");
    Ok(())
}

#[test]
fn a_cloned_tree_equals_its_source_after_a_crash() -> Result<()> {
    let mut cluster = start()?;
    let root = cluster.mount().to_owned();
    let script = "mkdir -p tree/sub/empty tree/readonly into outside; echo secret > outside/file; cd tree
        seq 900000 > large; seq 3000 > sub/small; echo x > readonly/tiny; touch empty $'odd\\n\\xff'
        truncate -s 40M holes; seq 9999 | dd of=holes bs=1M seek=20 conv=notrunc status=none
        ln large sub/hard; ln -s ../outside directory-link; ln -s ../outside/file file-link; ln -s missing dangling
        mkfifo fifo; ln fifo sub/fifo; mknod device c 1 3
        chown -h 1234:5678 large sub file-link directory-link fifo; chmod 6755 large; chmod 1777 sub/empty
        setfattr -n user.note -v one large readonly; setfattr -n trusted.note -v two sub/small
        setfacl -m u:42:r sub/small fifo; setfacl -d -m g:43:rx sub; chmod 555 readonly
        touch -h -d '2001-02-03 04:05:06.789' large sub file-link fifo .
        setfacl -d -m u:44:rwx ../into";
    drop(UnixListener::bind(cluster.dir("tree")?.join("socket"))?);
    sh(&root, script)?;
    let attributes = "stat -c '%a %u %g %y' .; find . -printf '%p %n\\n' | sort
        find . -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex";
    let describe =
        |dir: &str| Ok::<_, anyhow::Error>((tree::list(&root.join(dir))?, sh(&root.join(dir), attributes)?));
    let (source, outside) = (describe("tree")?, describe("outside")?);

    clone(&cluster, 0, "tree", "into")?.success()?;
    clone(&cluster, 0, "tree/", "copy/")?.success()?;
    cluster.kill9()?;
    cluster.up()?;
    for (dir, expected) in [("copy", &source), ("into/tree", &source), ("outside", &outside)] {
        let found = describe(dir)?;
        tree::ensure_same(&expected.0, &found.0)?;
        ensure!(found.1 == expected.1, "{dir} has\n{}\ninstead of\n{}", found.1, expected.1);
    }
    let meta = |path: &str| root.join(path).metadata();
    ensure!(meta("copy/large")?.ino() == meta("copy/sub/hard")?.ino(), "the hard link was copied");
    ensure!(meta("copy/large")?.ino() != meta("tree/large")?.ino(), "the clone is a hard link");
    ensure!(meta("copy/holes")?.blocks() == meta("tree/holes")?.blocks(), "the holes were filled");

    clone(&cluster, 0, "tree/file-link", "link")?.success()?;
    ensure!(fs::read_link(root.join("link"))? == Path::new("../outside/file"), "the link was followed");
    cluster.check()?;
    cluster.finish()
}

#[test]
fn wrong_arguments_are_refused_and_change_nothing() -> Result<()> {
    let cluster = start()?;
    sh(
        cluster.mount(),
        "mkdir -p dir/sub; echo a > file; echo b > dir/file; ln -s new link; ln -s dir/sub down",
    )?;
    sh(cluster.mount(), "mkdir archive; chattr +a archive")?;
    let local = cluster.workshop().dir("local")?;
    fs::write(local.join("file"), "")?;
    let before = (tree::list(cluster.mount())?, tree::list(&local)?);
    for (from, to, words) in [
        ("missing", "new", "No such file"),
        ("file", "missing/new", "No such file"),
        ("file", "new/", "not a directory"),
        ("file", "dir/file", "already exists"),
        ("file", "dir", "already exists"),
        ("file", "link", "already exists"),
        ("dir", "file", "already exists"),
        ("dir", ".", "already exists"),
        ("file", "archive", "append-only"),
        ("dir", "dir", "into itself"),
        ("dir", "down/new", "into itself"),
        (".", "new", "into itself"),
        ("file", "../local/new", "not on the same Brickyard mount"),
        ("../local/file", "new", "not on a Brickyard mount"),
        ("../local/file", "../local/new", "not on a Brickyard mount"),
    ] {
        ensure_refused(clone(&cluster, 0, from, to)?, &[words])?;
    }
    cluster.command("clone")?.arg("file").run()?.exited_with(&[2])?;
    tree::ensure_same(&before.0, &tree::list(cluster.mount())?)?;
    tree::ensure_same(&before.1, &tree::list(&local)?)?;
    cluster.finish()
}

#[test]
fn a_user_gets_the_readable_entries_and_no_foreign_set_id_bit() -> Result<()> {
    let cluster = start()?;
    let script = "mkdir -m 1733 drop; mkdir -m 755 tree; cd tree; mkdir -m 700 closed; mknod device c 1 3
        echo a > private; chmod 600 private; echo b > program; setfattr -n user.note -v one program; chmod 6555 program";
    sh(cluster.mount(), script)?;
    let words =
        ["tree/closed", "tree/private", "only root can create a device", "3 entries could not be cloned"];
    ensure_refused(clone(&cluster, NOBODY, "tree", "drop")?, &words)?;
    let script = "ls -A; stat -c '%a %u' . program; cat program; getfattr --only-values -n user.note program";
    let found = sh(&cluster.mount().join("drop/tree"), script)?;
    ensure!(found == format!("program\n755 {NOBODY}\n555 {NOBODY}\nb\none"), "{found}");
    cluster.finish()
}

/// A clone that took a step for each 256 MiB would need a million of them, and exceed the time limit of the command.
#[test]
fn a_clone_skips_holes() -> Result<()> {
    let cluster = start()?;
    let script =
        "head -c 1M /dev/urandom > data; echo small > image; truncate -s 100T image; cat data >> image
        truncate -s 256T image";
    sh(cluster.mount(), script)?;
    clone(&cluster, 0, "image", "copy")?.success()?;
    let script =
        "cmp -n 1M image copy; cmp -n 1M -i 0:100T data copy; stat -c '%s %b' image copy | uniq | wc -l";
    ensure!(sh(cluster.mount(), script)? == "1", "the copy has another size, or takes other space");
    cluster.finish()
}

/// The quota stops the copy after its first step of 256 MiB.
#[test]
fn a_failed_clone_leaves_no_partial_file() -> Result<()> {
    let cluster = start()?;
    let script = "mkdir home; for at in 0 300 600; do
        dd if=/dev/urandom of=source bs=1M count=2 seek=$at conv=notrunc,fsync status=none; done";
    sh(cluster.mount(), script)?;
    cluster.command("quota")?.args(["set", "--size", "1M"]).arg(cluster.mount().join("home")).ok()?;
    ensure_refused(clone(&cluster, 0, "source", "home")?, &["quota exceeded"])?;
    let left = sh(cluster.mount(), "ls -A home")?;
    ensure!(left.is_empty(), "the failed clone has left {left}");
    cluster.check()?;
    cluster.finish()
}
