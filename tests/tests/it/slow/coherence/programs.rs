//! Ordinary programs on two mounts get the right result or an error: HDF5, SQLite, mappings, `exec`, `ls` and `chattr`.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::kernel::Mapping;
use brickyard_tests::run::{self, Group, NOBODY};
use brickyard_tests::{Run, metrics, seed, wait};
use rustix::fs::{FallocateFlags, IFlags, XattrFlags, fallocate, ioctl_getflags, ioctl_setflags, setxattr};

use crate::slow::coherence::reads::{ensure_bytes, open, two_mounts};

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: usize = 4096;

#[track_caller]
fn ensure_errno<T>(what: &str, result: io::Result<T>, errno: i32) -> Result<()> {
    let found = result.map(drop);
    ensure!(found.as_ref().is_err_and(|error| error.raw_os_error() == Some(errno)), "{what}: {found:?}");
    Ok(())
}

/// The writer adds a record and then counts it in the header, as HDF5's single-writer mode does.
#[test]
fn a_header_is_never_ahead_of_its_records() -> Result<()> {
    const SIZE: usize = 2048;
    const RECORDS: usize = 200;
    let (cluster, [here, there]) = two_mounts()?;
    let writer = open(&here.join("file"))?;
    writer.write_all_at(&[0; SIZE], 0)?;
    let reader = File::open(there.join("file"))?;
    let records = seed::bytes(1, 0, RECORDS * SIZE);
    let look = || -> Result<usize> {
        let mut header = [0; 8];
        reader.read_exact_at(&mut header, 0)?;
        let count = usize::from_le_bytes(header);
        let mut found = vec![0; count * SIZE];
        reader
            .read_exact_at(&mut found, SIZE as u64)
            .with_context(|| format!("the header counts {count}"))?;
        ensure_bytes(&found, &records[..count * SIZE]).map(|()| count)
    };
    std::thread::scope(|scope| -> Result<()> {
        let writing = scope.spawn(|| -> io::Result<()> {
            for (count, record) in (1..).zip(records.chunks(SIZE)) {
                writer.write_all_at(record, (count * SIZE) as u64)?;
                writer.write_all_at(&usize::to_le_bytes(count), 0)?;
                // The pause spreads the writes over many of the reader's looks.
                std::thread::sleep(Duration::from_millis(5));
            }
            Ok(())
        });
        while !writing.is_finished() {
            look()?;
        }
        Ok(writing.join().map_err(|_| anyhow!("the writer panicked"))??)
    })?;
    ensure!(look()? == RECORDS, "the last header is not visible");
    drop((reader, writer));
    cluster.finish()
}

#[test]
fn sqlite_in_wal_mode_refuses_a_second_host() -> Result<()> {
    run::need(&[("sqlite3", "sqlite3")])?;
    let (mut cluster, [here, there]) = two_mounts()?;
    cluster.allow_log("the -shm file of an SQLite database");
    let sqlite =
        |root: &Path, script: &str| Run::new("sqlite3").arg("-bail").arg(root.join("db")).arg(script).run();
    sqlite(&here, "PRAGMA journal_mode=WAL; CREATE TABLE t(n);")?.success()?;
    let mut command = Command::new("sqlite3");
    command.args(["-batch", "-bail"]).arg(here.join("db")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut first = Group(command.spawn()?);
    let mut input = first.0.stdin.take().context("no standard input")?;
    let mut output = BufReader::new(first.0.stdout.take().context("no standard output")?).lines();
    for count in 1..=5 {
        writeln!(input, "INSERT INTO t VALUES(1); SELECT count(*) FROM t;")?;
        let rows = output.next().context("the first host's sqlite3 has failed")??;
        ensure!(rows == count.to_string(), "{rows} rows after {count} commits");
        let second = sqlite(&there, "INSERT INTO t VALUES(2);")?;
        ensure!(!second.status.success(), "the second host was not refused: {second:?}");
        // A reader there would see an outdated index of the log.
        let reader = sqlite(&there, "SELECT count(*) FROM t;")?;
        ensure!(!reader.status.success(), "a reader on the second host was not refused: {reader:?}");
    }
    ensure_errno("open of the -shm file", open(&there.join("db-shm")), libc::EBUSY)?;
    sqlite(&here, "INSERT INTO t VALUES(1);")?.success().context("another process on the first host")?;
    drop(input);
    ensure!(first.0.wait()?.success(), "the first host's sqlite3 has failed");
    sqlite(&there, "INSERT INTO t VALUES(2);")?.success().context("after the first host has closed")?;
    let found = sqlite(&here, "PRAGMA integrity_check; SELECT count(*), sum(n) FROM t;")?.success()?.text();
    ensure!(found == "ok\n7|8", "integrity, rows and sum: {found:?}");
    cluster.finish()
}

#[test]
fn an_open_database_can_be_copied_on_another_host() -> Result<()> {
    run::need(&[("sqlite3", "sqlite3"), ("rsync", "rsync")])?;
    let (cluster, [here, there]) = two_mounts()?;
    fs::create_dir(here.join("home"))?;
    let mut command = Command::new("sqlite3");
    command.args(["-batch", "-bail"]).arg(here.join("home/db")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut holder = Group(command.spawn()?);
    let mut input = holder.0.stdin.take().context("no standard input")?;
    let mut output = BufReader::new(holder.0.stdout.take().context("no standard output")?).lines();
    let mut ask = |script: &str| -> Result<String> {
        writeln!(input, "{script}")?;
        Ok(output.next().context("sqlite3 has failed")??)
    };
    ensure!(ask("PRAGMA journal_mode=WAL; CREATE TABLE t(n);")? == "wal");
    let copies = [
        r#"mkdir tar; tar -C "$SOURCE" -cf all.tar .; tar -C tar -xf all.tar"#,
        r#"rsync -a "$SOURCE/" rsync"#,
        r#"cp -a "$SOURCE" cp"#,
        r#""$PROGRAM" backup "$SOURCE" backup --cred "$CREDENTIAL"; "$PROGRAM" restore backup restored"#,
    ];
    let local = cluster.workshop().dir("local")?;
    for (rows, (script, copy)) in (1..).zip(copies.into_iter().zip(["tar", "rsync", "cp", "restored"])) {
        ensure!(ask("INSERT INTO t VALUES(1); SELECT count(*) FROM t;")? == rows.to_string());
        let run =
            cluster.client().run("sh").args(["-ec", script]).cwd(&local).env("SOURCE", there.join("home"));
        run.env("PROGRAM", binary()?).env("CREDENTIAL", cluster.admin_credential()).ok()?;
        ensure!(local.join(copy).join("db-shm").exists(), "{copy} lacks the -shm file");
        let check = Run::new("sqlite3").arg(local.join(copy).join("db"));
        let found = check.arg("PRAGMA integrity_check; SELECT count(*) FROM t;").ok()?.text();
        ensure!(found == format!("ok\n{rows}"), "{copy}: {found:?}");
    }
    ensure!(ask("PRAGMA integrity_check;")? == "ok");
    drop(input);
    ensure!(holder.0.wait()?.success(), "sqlite3 has failed");
    cluster.finish()
}

/// Both mounts map one file and fill alternate rows, the first with 1 and the second with 2. Returns the results of
/// their `msync` calls.
fn fill_alternate_rows(
    paths: &[impl AsRef<Path>; 2],
    row: usize,
    rows: usize,
) -> Result<[io::Result<()>; 2]> {
    fs::write(&paths[0], vec![0; row * rows])?;
    let files = [open(paths[0].as_ref())?, open(paths[1].as_ref())?];
    let mut mappings = [Mapping::shared(&files[0], row * rows)?, Mapping::shared(&files[1], row * rows)?];
    // Both kernels have all pages before the first store.
    for mapping in &mappings {
        ensure_bytes(&mapping.read(0, row * rows), &vec![0; row * rows])?;
    }
    for index in 0..rows {
        mappings[index % 2].write(index * row, &vec![1 + index as u8 % 2; row]);
    }
    Ok(mappings.each_ref().map(Mapping::sync))
}

#[test]
fn two_hosts_that_dirty_one_page_get_an_error() -> Result<()> {
    const ROW: usize = 800;
    let (mut cluster, mounts) = two_mounts()?;
    cluster.allow_log("another host has changed mapped pages");
    for (name, rows) in [("inline", 4), ("chunk", 64)] {
        let paths = mounts.each_ref().map(|mount| mount.join(name));
        let [first, second] = fill_alternate_rows(&paths, ROW, rows)?;
        first.context("the first msync")?;
        ensure_errno("the second msync", second, libc::EIO)?;
        let expected: Vec<u8> = (0..rows * ROW).map(|at| u8::from((at / ROW).is_multiple_of(2))).collect();
        for path in &paths {
            ensure_bytes(&fs::read(path)?, &expected).with_context(|| path.display().to_string())?;
        }
    }
    cluster.finish()
}

#[test]
fn two_hosts_can_dirty_disjoint_pages() -> Result<()> {
    const PAGES: usize = 64;
    let (cluster, mounts) = two_mounts()?;
    let paths = mounts.map(|mount| mount.join("file"));
    for synced in fill_alternate_rows(&paths, PAGE, PAGES)? {
        synced.context("msync")?;
    }
    let expected: Vec<u8> = (0..PAGES * PAGE).map(|at| 1 + (at / PAGE % 2) as u8).collect();
    for path in &paths {
        ensure_bytes(&fs::read(path)?, &expected).with_context(|| path.display().to_string())?;
    }
    cluster.finish()
}

#[test]
fn a_program_that_runs_on_another_host_cannot_be_overwritten() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    let (written, executed) = (here.join("sleep"), there.join("sleep"));
    fs::copy("/bin/sleep", &written)?;
    let mut running = Run::new(&executed).arg("600").start()?;
    let cp = || Run::new("cp").arg("/bin/true").arg(&written).env("LC_ALL", "C").run();
    let refused = cp()?;
    ensure!(refused.error_text().contains("Text file busy"), "{refused:?}");
    ensure_errno("open for writing", open(&written), libc::ETXTBSY)?;
    ensure_bytes(&fs::read(&written)?, &fs::read("/bin/sleep")?)?;
    ensure!(running.0.try_wait()?.is_none(), "the program has ended");
    drop(running);
    // The kernel releases the program's file after the process has exited.
    wait::until_true("cp succeeds after the program's end", LIMIT, || Ok(cp()?.status.success()))?;
    Run::new(&executed).ok().context("the new program")?;
    cluster.finish()
}

#[test]
fn a_repeated_long_listing_makes_no_call_per_file() -> Result<()> {
    const FILES: u64 = 1000;
    let (cluster, [here, there]) = two_mounts()?;
    fs::create_dir(here.join("dir"))?;
    for number in 0..FILES {
        File::create(here.join(format!("dir/{number}")))?;
    }
    let list = || -> Result<(u64, String)> {
        let meta_calls = || metrics::of_mount(cluster.mounts[0].host(), "meta_calls");
        let before = meta_calls()?;
        let listing = Run::new("ls").arg("-l").arg(there.join("dir")).ok()?.text();
        ensure!(listing.lines().count() as u64 == FILES + 1, "{listing}");
        Ok((meta_calls()? - before, listing))
    };
    ensure!(list()?.0 > 0, "the calls are not counted");
    // The namespace gives no lease on a directory for a second after it has recalled one.
    wait::until_true("ls -l makes fewer calls than a tenth of the files", LIMIT, || {
        Ok(list()?.0 < FILES / 10)
    })?;
    // The cached absence of an ACL ends when another mount sets one.
    Run::new("setfacl").args(["-m", "u:nobody:r"]).arg(here.join("dir/7")).ok()?;
    let (_, listing) = list()?;
    let marked: Vec<_> = listing.lines().filter(|line| line.contains("+ ")).collect();
    ensure!(matches!(marked[..], [line] if line.ends_with(" 7")), "files with an ACL: {marked:?}");
    cluster.finish()
}

/// Changes flags without starting a process, which would close its copies of the test's descriptors.
fn set_flags(path: &Path, flags: IFlags) -> Result<()> {
    Ok(ioctl_setflags(File::open(path)?, flags)?)
}

/// The changes of a file that both flags forbid.
fn ensure_protected(path: &Path) -> Result<()> {
    let other = path.with_file_name("other");
    fs::write(&other, "")?;
    for (what, result) in [
        ("open for writing", open(path).map(drop)),
        ("open with O_TRUNC", File::create(path).map(drop)),
        ("unlink", fs::remove_file(path)),
        ("rename", fs::rename(path, path.with_file_name("renamed"))),
        ("replace", fs::rename(&other, path)),
        ("link", fs::hard_link(path, path.with_file_name("link"))),
        ("chmod", fs::set_permissions(path, PermissionsExt::from_mode(0o600))),
        ("setxattr", setxattr(path, "user.a", b"b", XattrFlags::empty()).map_err(Into::into)),
    ] {
        ensure_errno(what, result, libc::EPERM).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    File::options().append(true).open(path)?.write_all(text.as_bytes())
}

#[test]
fn chattr_protects_a_file_on_every_mount() -> Result<()> {
    run::need(&[("chattr", "e2fsprogs")])?;
    let (cluster, mounts) = two_mounts()?;
    let paths = mounts.map(|mount| mount.join("file"));
    let chattr = |change: &str, mount: usize| Run::new("chattr").arg(change).arg(&paths[mount]).ok();
    fs::write(&paths[0], "a")?;
    std::os::unix::fs::chown(&paths[0], Some(NOBODY), None)?;
    chattr("+i", 0)?;
    for path in &paths {
        ensure!(ioctl_getflags(File::open(path)?)? == IFlags::IMMUTABLE, "{}", path.display());
        ensure_protected(path)?;
        ensure_errno("append", append(path, "x"), libc::EPERM)?;
        let by_owner = Run::as_user(NOBODY, "chattr").arg("-i").arg(path).run()?;
        ensure!(!by_owner.status.success(), "the owner has cleared the flag");
    }
    chattr("=a", 1)?;
    for path in &paths {
        ensure_protected(path)?;
        append(path, "b")?;
    }
    ensure_bytes(&fs::read(&paths[0])?, b"abb")?;
    chattr("-a", 0)?;
    fs::write(&paths[1], "c")?;
    fs::remove_file(&paths[1])?;
    cluster.check(true)?;
    cluster.finish()
}

#[test]
fn chattr_protects_a_directory_on_every_mount() -> Result<()> {
    let (cluster, mounts) = two_mounts()?;
    let dirs = mounts.map(|mount| mount.join("dir"));
    fs::create_dir(&dirs[0])?;
    fs::write(dirs[0].join("old"), "")?;
    for (setter, flags) in [(1, IFlags::IMMUTABLE), (0, IFlags::APPEND)] {
        set_flags(&dirs[setter], flags)?;
        for (mount, dir) in dirs.iter().enumerate() {
            let (old, name) = (dir.join("old"), |kind| dir.join(format!("{kind}{mount}")));
            let created = [("create", fs::write(name("file"), "")), ("mkdir", fs::create_dir(name("dir")))];
            for (what, result) in created {
                if flags == IFlags::APPEND { result? } else { ensure_errno(what, result, libc::EPERM)? }
            }
            ensure_errno("unlink", fs::remove_file(&old), libc::EPERM)?;
            ensure_errno("rename within", fs::rename(&old, name("renamed")), libc::EPERM)?;
            ensure_errno("rename out", fs::rename(&old, dir.with_file_name("out")), libc::EPERM)?;
            ensure_errno("rename the directory", fs::rename(dir, dir.with_file_name("moved")), libc::EPERM)?;
            fs::write(&old, "a directory's flag does not protect its files").context("write")?;
        }
    }
    set_flags(&dirs[1], IFlags::empty())?;
    fs::remove_dir_all(&dirs[0])?;
    cluster.check(true)?;
    cluster.finish()
}

/// The writes before the flag are kept, although they were still buffered.
#[test]
fn chattr_applies_to_a_file_that_is_already_open() -> Result<()> {
    let (cluster, mounts) = two_mounts()?;
    for (setter, flags) in [0, 1].into_iter().flat_map(|at| [(at, IFlags::IMMUTABLE), (at, IFlags::APPEND)]) {
        let name = format!("{setter}-{}", flags.bits());
        let paths = mounts.each_ref().map(|mount| mount.join(&name));
        let (file, mut appender) = (open(&paths[0])?, File::options().append(true).open(&paths[0])?);
        let mut expected = seed::bytes(1, 0, 5 * PAGE);
        file.write_all_at(&expected, 0)?;
        set_flags(&paths[setter], flags)?;
        let hole = fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 100);
        for (what, result) in [
            ("overwrite", file.write_all_at(b"changed", 0)),
            ("truncate", file.set_len(1)),
            ("punch", hole.map_err(Into::into)),
        ] {
            ensure_errno(what, result, libc::EPERM).context(name.clone())?;
        }
        let appended = appender.write_all(b"end");
        if flags == IFlags::APPEND {
            appended?;
            expected.extend(b"end");
        } else {
            ensure_errno("append", appended, libc::EPERM).context(name.clone())?;
        }
        for path in &paths {
            ensure_bytes(&fs::read(path)?, &expected).with_context(|| path.display().to_string())?;
        }
        set_flags(&paths[setter], IFlags::empty())?;
        file.write_all_at(b"changed", 0)
            .and_then(|()| file.sync_all())
            .context("after the flag was cleared")?;
    }
    cluster.check(true)?;
    cluster.finish()
}
