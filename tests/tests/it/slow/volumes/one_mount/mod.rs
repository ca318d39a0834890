//! Snapshots on one mount: what they show, and what each user can do with them.

mod directories;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use brickyard_tests::cluster::{binary, link_binary};
use brickyard_tests::kernel::Mapping;
use brickyard_tests::snapshots::{self, Checksums};
use brickyard_tests::{Cluster, Options, Run, seed, uncached};
use rustix::fs::{Mode, OFlags, SeekFrom, XattrFlags};
use rustix::io::Errno;

use crate::slow::coherence::reads::{ensure_bytes, open};

const ROOT: u32 = 0;
/// The owner of the volume.
const ANN: u32 = 2001;
const BOB: u32 = 2002;
const MIB: u64 = 1 << 20;
const READ_ONLY: &str = "Read-only file system";
const DENIED: &str = "Permission denied";
const NOT_PERMITTED: &str = "Operation not permitted";

/// Python for the control file of the working directory. `call` makes a call in its encoding, and returns the reply.
const CONTROL: &str = r#"
import fcntl, os
NAME = "%" * 256
def number(n): return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + number(n >> 7)
def call(message, access=os.O_RDWR):
    control = os.open(NAME, access)
    fcntl.ioctl(control, 0x50004203, bytearray((len(message).to_bytes(2, "little") + message).ljust(4096, b"\0")))
    return list(os.read(control, 3))
here = number(os.stat(".").st_ino)
def take(name, volume=here): return b"\0\3" + volume + number(len(name)) + name + b"\0\0\0"
"#;

/// A new directory on the mount of a cluster, with a volume that belongs to [`ANN`].
struct Site<'a> {
    cluster: &'a mut Cluster,
    dir: PathBuf,
    volume: PathBuf,
}

type Case = fn(Site<'_>) -> Result<()>;

/// Runs all cases on one cluster, and reports each that fails.
fn run_cases(more: &[&str], cases: &[Case]) -> Result<()> {
    let more = more.iter().map(Into::into).collect();
    let mut cluster =
        Cluster::start(Options { bricks: Some(1), replicas: Some(1), more, ..Options::default() })?;
    let mut failures = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let dir = cluster.dir(&number.to_string())?;
        let volume = snapshots::new_volume(&dir, "volume")?;
        chown(&volume, Some(ANN), Some(ANN))?;
        if let Err(error) = case(Site { cluster: &mut cluster, dir, volume }) {
            failures.push(format!("case {number}: {error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    cluster.check()?;
    cluster.finish()
}

#[test]
fn snapshots_work_on_an_exclusive_mount() -> Result<()> {
    run_cases(
        &[],
        &[
            snapshot_equals_the_tree_of_its_time,
            snapshot_has_the_permissions_of_its_time,
            snapshot_grants_no_privileges,
            deleted_snapshot_is_stale_for_its_users,
            directories::every_directory_shows_its_snapshots,
            directories::the_name_is_reserved_until_a_volume_frees_it,
        ],
    )
}

#[test]
fn snapshots_work_on_a_shared_mount() -> Result<()> {
    run_cases(
        &["--shared"],
        &[
            // It needs a mount that has given out few handles.
            control_file_is_no_way_into_an_open_file,
            copies_from_a_snapshot_keep_their_own_bytes,
            nobody_changes_a_snapshot,
            snapshot_has_the_permissions_of_its_time,
            snapshot_grants_no_privileges,
            users_manage_only_their_own_snapshots,
            read_only_mount_takes_and_deletes_no_snapshot,
            no_inode_crosses_the_edge_of_a_volume,
            deleted_snapshot_is_stale_for_its_users,
            directories::every_directory_shows_its_snapshots,
            directories::snapshot_of_a_directory_needs_the_rights_of_its_ancestors,
            directories::the_name_is_reserved_until_a_volume_frees_it,
            directories::bind_mount_of_a_subdirectory_has_snapshots,
        ],
    )
}

impl Site<'_> {
    /// A path of the program that every user can run.
    fn program(&self) -> Result<PathBuf> {
        let path = self.cluster.workshop().path().join("brickyard");
        if !path.exists() {
            link_binary(&path)?;
        }
        Ok(path)
    }

    /// A script that starts in the volume. `python CODE` runs the code after [`CONTROL`].
    fn script(&self, uid: u32, script: &str) -> Run {
        let prelude = r#"umask 022; python() { /usr/bin/python3 -c "$CONTROL$1"; }"#;
        let bash = Run::as_user(uid, "bash").args(["-eo", "pipefail", "-c", &format!("{prelude}; {script}")]);
        bash.cwd(&self.volume).env("LC_ALL", "C").env("CONTROL", CONTROL)
    }

    fn run(&self, uid: u32, script: &str) -> Result<()> {
        self.script(uid, script).ok().map(drop)
    }

    fn prints(&self, uid: u32, script: &str, expected: &str) -> Result<()> {
        let output = self.script(uid, script).ok()?.text();
        ensure!(output == expected, "`{script}` of user {uid} printed {output:?} instead of {expected:?}");
        Ok(())
    }

    fn fails(&self, uid: u32, script: &str, message: &str) -> Result<()> {
        let done = self.script(uid, script).run()?;
        let is_expected = !done.status.success() && done.error_text().contains(message);
        ensure!(
            is_expected,
            "`{script}` of user {uid}: {}, {:?}; expected {message:?}",
            done.status,
            done.error_text()
        );
        Ok(())
    }
}

/// One entry of each kind, files of each kind of storage, and a directory of several pages.
const TREE: &str = "
    mkdir -p dir/empty many; echo inline >dir/small; : >dir/void; head -c 5000000 /dev/urandom >large
    ln large dir/hard; ln -s ../large dir/soft; mkfifo dir/fifo; mknod -m 0 dir/null c 1 3
    truncate -s 9M sparse; printf data | dd of=sparse bs=1M seek=8 conv=notrunc status=none
    setfattr -n user.note -v old large; setfacl -m u:2002:r dir/small; touch many/{1..300}";

/// The reference is a copy on the local disk, and `rsync` compares.
fn snapshot_equals_the_tree_of_its_time(site: Site<'_>) -> Result<()> {
    let copy = site.cluster.workshop().path().join("copy");
    site.run(ROOT, TREE)?;
    let mut unsynced = File::create(site.volume.join("unsynced"))?;
    unsynced.write_all(&seed::bytes(1, 0, 300_000))?;
    Run::new(binary()?).args(["snapshot", "create"]).arg(&site.volume).arg("old").ok()?;
    site.run(ROOT, &format!("cp -a . {}", copy.display()))?;
    unsynced.write_all_at(b"later", 100)?;
    drop(unsynced);
    site.run(
        ROOT,
        "printf new | dd of=large bs=1 seek=4194303 conv=notrunc status=none; setfattr -n user.note -v new large
         echo changed >dir/small; echo grown >dir/void; truncate -s 5 sparse; chmod 700 dir; mv dir moved
         rm -r many moved/{soft,fifo,hard}; touch new",
    )?;
    let live = Checksums::of(&site.volume)?;
    for is_restarted in [false, true] {
        if is_restarted {
            site.cluster.restart()?;
        }
        for snapshot in [".snapshots/old", ".snapshots/.raw/old"] {
            site.prints(ROOT, &format!("rsync -aHAXcni --delete {snapshot}/ {}/", copy.display()), "")?;
        }
        live.verify(&site.volume)?;
    }
    site.prints(
        ROOT,
        "ls -A | grep -c snapshots || true; ls -A .snapshots; ls -A .snapshots/.raw",
        "0\nold\nold",
    )?;
    site.run(ROOT, "test ! large -ef .snapshots/old/large; test large -ef .snapshots/.raw/old/large")?;
    site.run(
        ROOT,
        "test ! -e .snapshots/old/.snapshots; test -e moved/.snapshots/old/small; sync .snapshots/old{,/large}",
    )?;

    let sparse = File::open(snapshots::path(&site.volume, "old/sparse"))?;
    ensure!(rustix::fs::seek(&sparse, SeekFrom::Data(0))? == 8 * MIB);
    ensure!(Mapping::read_only(&sparse, 9 * MIB as usize)?.read(8 * MIB as usize, 5) == b"data\0");
    drop(sparse);
    Ok(())
}

/// The larger file shares its layers, and the smaller one its blocks.
fn copies_from_a_snapshot_keep_their_own_bytes(site: Site<'_>) -> Result<()> {
    for size in [2 * MIB, 65 * MIB] {
        let (name, end) = (size.to_string(), seed::bytes(size, 0, MIB as usize));
        let file = open(&site.volume.join(&name))?;
        file.write_all_at(&end, size - MIB)?;
        let old = snapshots::take(&site.volume, &name)?.join(&name);
        file.write_all_at(b"live", size - 10)?;
        // One copy leaves the volume.
        let copies = [site.volume.join("restored"), site.dir.join("outside")];
        for copy in &copies {
            Run::new(binary()?).arg("clone").arg(&old).arg(copy).ok()?;
        }
        open(&copies[0])?.write_all_at(b"copy", size - 20)?;
        let expect = |path: &Path, change: Option<(&[u8; 4], usize)>| {
            let (mut found, mut expected) = (vec![0; end.len()], end.clone());
            change
                .into_iter()
                .for_each(|(bytes, back)| expected[end.len() - back..][..4].copy_from_slice(bytes));
            uncached::open(path)?.read_exact_at(&mut found, size - MIB)?;
            ensure!(path.metadata()?.len() == size);
            ensure_bytes(&found, &expected)
        };
        expect(&old, None)?;
        snapshots::delete(&site.volume, &name)?;
        expect(&site.volume.join(&name), Some((b"live", 10)))?;
        expect(&copies[0], Some((b"copy", 20)))?;
        expect(&copies[1], None)?;
        copies.iter().try_for_each(fs::remove_file)?;
    }
    Ok(())
}

fn nobody_changes_a_snapshot(site: Site<'_>) -> Result<()> {
    site.run(
        ANN,
        "mkdir dir; head -c 9000 /dev/urandom >file; setfattr -n user.a -v 1 file; mkdir .snapshots/s",
    )?;
    let snapshot = snapshots::path(&site.volume, "s");
    let checksums = Checksums::of(&snapshot)?;
    for (uid, dir) in [(ANN, ".snapshots/s"), (ROOT, ".snapshots/s"), (ROOT, ".snapshots/.raw/s")] {
        let changes = [
            "echo x >>file",
            ": >file",
            "python 'os.truncate(\"file\", 1)'",
            "python 'os.open(\".\", os.O_TMPFILE | os.O_RDWR)'",
            "chmod 777 file",
            "chgrp 2001 file",
            "touch -h file",
            "setfattr -n user.b -v 2 file",
            "setfattr -x user.a file",
            "setfacl -m u:2002:rw file",
            "rm file",
            "rmdir dir",
            "mv file other",
            "mkdir new",
            "mkfifo new",
            "ln -s file new",
            "ln file new",
            ": >new",
        ];
        changes.iter().try_for_each(|change| site.fails(uid, &format!("cd {dir}; {change}"), READ_ONLY))?;
    }
    for change in [
        "chattr +i .snapshots/s/file",
        "mv file .snapshots/s",
        "ln file .snapshots/s/new",
        "mv .snapshots/s .snapshots/t",
        "mv .snapshots other",
        "rmdir .snapshots",
        "rmdir .snapshots/.raw/s",
        "chmod 700 .snapshots",
    ] {
        site.fails(ROOT, change, READ_ONLY)?;
    }
    site.fails(ROOT, "ln .snapshots/s/file link", "Invalid cross-device link")?;
    site.fails(ROOT, "flock .snapshots/s/file true", "No locks available")?;
    site.run(ANN, "flock -s .snapshots/s/file true; rm -r file dir")?;
    checksums.verify(&snapshot)?;
    Ok(())
}

fn snapshot_has_the_permissions_of_its_time(site: Site<'_>) -> Result<()> {
    site.run(
            ANN,
            "mkdir hidden unlisted; for file in public secret granted barred {hidden,unlisted}/file; do echo text >$file; done
         chmod 600 secret granted; chmod 700 hidden; chmod 711 unlisted
         setfacl -m u:2002:r granted; setfacl -m u:2002:- barred; setfattr -n user.a -v 1 secret
         mkdir .snapshots/s
         setfacl -Rb .; chmod -R a+rX .; chmod 600 public granted",
        )?;
    // Root has filled the kernel's caches before.
    site.run(ROOT, "getfacl -R .snapshots/s >/dev/null; cat .snapshots/s/{secret,barred,hidden/file}")?;
    site.run(BOB, "cat secret barred hidden/file")?;
    site.prints(BOB, "cd .snapshots/s; cat public granted unlisted/file", "text\ntext\ntext")?;
    for read in ["cat secret", "cat barred", "cat hidden/file", "ls unlisted", "getfattr -n user.a secret"] {
        site.fails(BOB, &format!("cd .snapshots/s; {read}"), DENIED)?;
    }
    site.fails(ANN, "cat .snapshots/.raw/s/public", DENIED)?;
    // The way to a snapshot leads through the live root.
    site.run(ANN, "chmod 700 .")?;
    site.fails(BOB, "cat .snapshots/s/public", DENIED)?;
    Ok(())
}

fn snapshot_grants_no_privileges(site: Site<'_>) -> Result<()> {
    /// What `setcap cap_sys_admin+ep` sets.
    const CAPABILITIES: [u8; 20] = [1, 0, 0, 2, 0, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    site.run(ROOT, "mount -i -o remount,bind,suid,dev $(findmnt -n -o TARGET -T .)")?;
    site.run(ROOT, "install -m 6755 /usr/bin/id id; install /usr/bin/grep grep; mkdir -m 2755 dir")?;
    site.run(ROOT, "mknod -m 666 null c 1 3; setfacl -m u:2002:rw null")?;
    rustix::fs::setxattr(
        site.volume.join("grep"),
        "security.capability",
        &CAPABILITIES,
        XattrFlags::empty(),
    )?;
    snapshots::take(&site.volume, "s")?;
    let privileges = "./id -u; ./id -g; ./grep -c 'CapEff:.0*$' /proc/self/status || true";
    let shown = "stat -c %a id dir null; getfattr -m security.cap grep | grep -c ^security || true";
    site.prints(BOB, privileges, "0\n0\n0")?;
    site.prints(ROOT, &format!("cd .snapshots/.raw/s; {shown}"), "6755\n2755\n666\n1")?;
    site.prints(ROOT, &format!("cd .snapshots/s; ls -l >/dev/null; {shown}"), "755\n2755\n0\n0")?;
    site.prints(BOB, &format!("cd .snapshots/s; {privileges}"), "2002\n2002\n1")?;
    site.run(BOB, "cat null")?;
    site.fails(BOB, "cat .snapshots/s/null", DENIED)
}

fn users_manage_only_their_own_snapshots(site: Site<'_>) -> Result<()> {
    site.run(ROOT, "mkdir .snapshots/root")?;
    site.run(ANN, "mkdir dir .snapshots/ann")?;
    site.run(BOB, "mkdir .snapshots/job-{1..32}")?;
    for (uid, script, message) in [
        (BOB, "mkdir .snapshots/bob", NOT_PERMITTED),
        (BOB, "mkdir .snapshots/job-33", "Disk quota exceeded"),
        (BOB, "rmdir .snapshots/ann", NOT_PERMITTED),
        (ANN, "rmdir .snapshots/root", NOT_PERMITTED),
        (ANN, "rmdir .snapshots/job-1", NOT_PERMITTED),
        (ANN, "mkdir .snapshots/daily-1", NOT_PERMITTED),
        (ANN, "mkdir .snapshots/ann", "File exists"),
        (ANN, "mkdir .snapshots/.hidden", "Invalid argument"),
        (ANN, "mkdir .snapshots/$(printf %065d 0)", "File name too long"),
        // A call names another directory than the one that has the control file.
        (ANN, r#"cd dir; python 'call(take(b"x", number(os.stat("..").st_ino)))'"#, "Invalid argument"),
    ] {
        site.fails(uid, script, message)?;
    }
    // Create, remove, schedule, list all volumes, diff, paths and changed ranges. The reply says "only root".
    let for_root = r#"python 'for message in [b"\0\0" + here, b"\0\1" + here, b"\0\2" + here + b"\0", b"\0\x08\0",
        b"\0\x0a" + here + b"\1\2\0", b"\1\1\2", b"\2\1\2\3\0\1"]: print(call(message))' | uniq -c | xargs"#;
    site.prints(ANN, for_root, "7 [1, 4, 0]")?;
    // The call claims to be root's, and the snapshot is Ann's all the same.
    site.run(ANN, r#"python 'assert call(take(b"claimed"))[0] == 0'; rmdir .snapshots/{claimed,ann}"#)?;
    site.run(BOB, "rmdir .snapshots/job-1; mkdir .snapshots/job-33")?;
    site.prints(ROOT, "rmdir .snapshots/job-*; ls .snapshots", "root")?;
    Ok(())
}

fn read_only_mount_takes_and_deletes_no_snapshot(site: Site<'_>) -> Result<()> {
    let bound = site.cluster.workshop().dir("bound")?;
    site.run(ROOT, &format!("mkdir .snapshots/s; mount -o bind,ro . {}", bound.display()))?;
    let there = |script: &str| format!("cd {}; {script}", bound.display());
    for (script, message) in [
        ("mkdir .snapshots/new", READ_ONLY),
        ("rmdir .snapshots/s", READ_ONLY),
        (r#"python 'call(take(b"new"))'"#, READ_ONLY),
        (r#"python 'call(take(b"new"), os.O_RDONLY)'"#, "Bad file descriptor"),
    ] {
        site.fails(ROOT, &there(script), message)?;
    }
    site.prints(ROOT, &there("ls .snapshots"), "s")?;
    let listed = Run::new(binary()?).args(["snapshot", "list", "--json"]).arg(&bound).ok()?.text();
    ensure!(listed.contains("\"s\""), "{listed}");
    Run::new("umount").arg(&bound).ok()?;
    Ok(())
}

/// The kernel names the destination of a copy only by its handle. The user tries every early number for it.
fn control_file_is_no_way_into_an_open_file(site: Site<'_>) -> Result<()> {
    let mut roots = File::create(site.volume.join("roots"))?;
    roots.write_all(b"unchanged")?;
    let copies = r#"echo forged >source; python '
import contextlib
source = os.open("source", os.O_RDONLY)
for _ in range(64):
    with contextlib.suppress(OSError):
        os.copy_file_range(source, os.open(NAME, os.O_RDWR), 6, 0, 0)
'"#;
    site.prints(ANN, &format!("{copies}; cat roots"), "unchanged")?;
    drop(roots);
    Ok(())
}

fn no_inode_crosses_the_edge_of_a_volume(site: Site<'_>) -> Result<()> {
    let (inside, outside) = (site.volume.join("dir"), site.dir.join("outside"));
    [&inside, &outside].into_iter().try_for_each(fs::create_dir)?;
    // The mount gets the delegations of both directories, and their files exist only there at first.
    for (from, to) in [(&inside, &outside), (&outside, &inside)].repeat(2) {
        (0..10).try_for_each(|number| fs::write(from.join(number.to_string()), "text"))?;
        ensure!(rustix::fs::rename(from.join("9"), to.join("moved")) == Err(Errno::XDEV));
        ensure!(rustix::fs::link(from.join("9"), to.join("linked")) == Err(Errno::XDEV));
        fs::rename(from.join("9"), from.join("renamed"))?;
    }
    ensure!(rustix::fs::rename(&outside, site.volume.join("outside")) == Err(Errno::XDEV));
    site.prints(ROOT, "mv ../outside/0 copied; cat copied", "text")?;

    // A directory becomes a volume while the mount holds its delegation, and knows that it has no `.snapshots`.
    let late = outside.join("late");
    fs::create_dir(&late)?;
    (0..10).try_for_each(|number| fs::write(late.join(number.to_string()), "text"))?;
    ensure!(!late.join(".snapshots").exists());
    Run::new(binary()?).args(["volume", "create"]).arg(&late).ok()?;
    ensure!(rustix::fs::rename(late.join("0"), outside.join("0")) == Err(Errno::XDEV));
    ensure!(snapshots::take(&late, "s")?.read_dir()?.count() == 10);
    fs::rename(&late, outside.join("elsewhere"))?;
    ensure!(fs::read(snapshots::path(&outside.join("elsewhere"), "s/9"))? == b"text");

    // Below a volume's root, a stored directory can have the name.
    Run::new(binary()?).args(["volume", "snapshots"]).arg(&site.volume).arg("root").ok()?;
    site.run(ROOT, "mkdir -p dir/.snapshots/s; touch dir/.snapshots/s/file; getfattr -n user.brickyard.snapshots .snapshots")?;
    site.fails(ROOT, "getfattr -n user.brickyard.snapshots dir/.snapshots", "No such attribute")?;
    Ok(())
}

fn deleted_snapshot_is_stale_for_its_users(site: Site<'_>) -> Result<()> {
    let (old, file) = (seed::bytes(1, 0, 100_000), site.volume.join("file"));
    fs::write(&file, &old)?;
    fs::write(site.volume.join("unseen"), "text")?;
    let snapshot = snapshots::take(&site.volume, "s")?;
    let (dir, reader) = (File::open(&snapshot)?, File::open(snapshot.join("file"))?);
    snapshots::delete(&site.volume, "s")?;
    ensure!(!snapshot.exists());

    fs::write(&file, "new")?;
    snapshots::take(&site.volume, "s")?;
    ensure!(fs::read(snapshot.join("file"))? == b"new");
    ensure!(snapshot.metadata()?.ino() != dir.metadata().map_or(0, |old| old.ino()));
    let unseen = rustix::fs::openat(&dir, "unseen", OFlags::RDONLY, Mode::empty());
    ensure!(matches!(unseen, Err(Errno::STALE | Errno::NOENT)), "{unseen:?}");
    // An open file may stay readable for a while, but never shows other bytes.
    let mut found = vec![0; old.len()];
    match reader.read_exact_at(&mut found, 0) {
        Ok(()) => ensure_bytes(&found, &old)?,
        Err(error) => ensure!(Errno::from_io_error(&error) == Some(Errno::STALE), "{error}"),
    }
    drop((dir, reader));
    Ok(())
}
