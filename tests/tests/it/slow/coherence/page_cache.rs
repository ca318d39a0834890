//! The kernel's cached pages follow a file's content where the kernel does not check them by itself.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::channel;
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::kernel::{Mapping, own_files};
use brickyard_tests::{Run, seed, wait};
use rustix::fs::{
    FallocateFlags, IFlags, OFlags, XattrFlags, fallocate, fcntl_setfl, ioctl_setflags, sendfile, setxattr,
};
use rustix::io::retry_on_intr;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;

use crate::slow::coherence::reads::{ensure_bytes, open, two_mounts};

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: usize = 4096;

/// The whole content of a small file, as `sendfile` delivers it.
fn sent(file: &File) -> Result<Vec<u8>> {
    let (sender, mut receiver) = UnixStream::pair()?;
    let mut offset = 0;
    while retry_on_intr(|| sendfile(&sender, file, Some(&mut offset), 8 * PAGE))? > 0 {}
    drop(sender);
    let mut bytes = Vec::new();
    receiver.read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[test]
fn sendfile_and_mappings_follow_another_hosts_writes() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    let writer = open(&here.join("file"))?;
    writer.write_all_at(&seed::bytes(0, 0, 2 * PAGE), 0)?;
    let reader = File::open(there.join("file"))?;
    let mapping = Mapping::read_only(&reader, PAGE)?;
    ensure_bytes(&sent(&reader)?, &seed::bytes(0, 0, 2 * PAGE))?;
    for (round, size) in [(1, 2 * PAGE), (2, 2 * PAGE), (3, PAGE + 10)] {
        let content = seed::bytes(round, 0, size);
        writer.write_all_at(&content, 0)?;
        writer.set_len(size as u64)?;
        wait::until_true("sendfile delivers the new content", LIMIT, || Ok(sent(&reader)? == content))?;
        ensure_bytes(&mapping.read(0, PAGE), &content[..PAGE]).context("the mapping")?;
    }
    // Only a request for attributes raises the kernel's size of a file.
    let content = seed::bytes(4, 0, 5 * PAGE);
    writer.write_all_at(&content, 0)?;
    ensure!(reader.metadata()?.len() == content.len() as u64, "stat shows the old size");
    ensure_bytes(&sent(&reader)?, &content).context("after stat")?;
    drop((mapping, reader, writer));
    cluster.finish()
}

/// The reader's kernel learns a larger size between two reads, and another host truncates the file back.
#[test]
fn a_size_that_returns_to_its_old_value_reaches_the_kernel() -> Result<()> {
    const SIZE: usize = 3 * PAGE;
    const LARGER: u64 = 600 * PAGE as u64;
    type Growth = fn(&File, &File) -> std::io::Result<()>;
    let growths: [(&str, Growth); 4] = [
        ("write", |reader, _| reader.write_all_at(&vec![1; LARGER as usize - SIZE], SIZE as u64)),
        ("truncate", |reader, _| reader.set_len(LARGER)),
        ("fallocate", |reader, _| Ok(fallocate(reader, FallocateFlags::empty(), 0, LARGER)?)),
        ("stat", |reader, other| other.set_len(LARGER).and_then(|()| reader.metadata().map(drop))),
    ];
    let (cluster, [here, there]) = two_mounts()?;
    for (name, grow) in growths {
        fs::write(here.join(name), [1; SIZE])?;
        let (reader, other) = (open(&here.join(name))?, open(&there.join(name))?);
        let mut bytes = vec![0; LARGER as usize];
        for _ in 0..2 {
            let read = reader.read_at(&mut bytes, 0)?;
            ensure!(read == SIZE, "{name}: {read} bytes instead of {SIZE}");
            grow(&reader, &other)?;
            other.set_len(SIZE as u64)?;
        }
    }
    cluster.finish()
}

/// Starts a thread with a real-time priority on one processor. The result lets it do its work, and waits until it sleeps
/// in the system call `call` or has ended. No program can start once the mount is stopped, because `exec` closes files.
fn prepare_call<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    (processor, priority): (usize, u32),
    call: libc::c_long,
    work: impl FnOnce() -> Result<T> + Send + 'scope,
) -> Result<impl FnOnce() -> Result<ScopedJoinHandle<'scope, Result<T>>>> {
    let ((started, start), (go, gone)) = (channel(), channel());
    let thread = scope.spawn(move || {
        started.send(rustix::thread::gettid().as_raw_nonzero())?;
        gone.recv()?;
        work()
    });
    let id = start.recv()?;
    Run::sh(&format!("taskset -cp {processor} {id}; chrt --fifo -p {priority} {id}")).ok()?;
    let (path, prefix) = (format!("/proc/self/task/{id}/syscall"), format!("{call} "));
    Ok(move || {
        go.send(())?;
        let sleeps = || fs::read_to_string(&path).is_ok_and(|text| text.starts_with(&prefix));
        wait::until_true("the call sleeps", LIMIT, || Ok(thread.is_finished() || sleeps()))?;
        Ok(thread)
    })
}

/// The kernel's size is too large after another host's truncation, and each append raises it. Recent kernels drop the
/// pages of an append after its reply, so the appender waits for the read. The priorities then run the appender before
/// the reader, and both before the mount.
#[test]
fn an_append_that_waits_for_a_read_shows_no_padding() -> Result<()> {
    const SIZE: usize = 2 * PAGE + 800;
    let (mut cluster, [here, there]) = two_mounts()?;
    cluster.allow_logs(&[OUTAGE]);
    let processor = rustix::thread::sched_getcpu();
    Run::sh(&format!("taskset -acp {processor} {}", cluster.mount.pid()?)).ok()?;
    for round in 0..3 {
        let path = here.join(round.to_string());
        fs::write(&path, [1; 3 * PAGE])?;
        let (reader, appender) = (File::open(&path)?, File::options().append(true).open(&path)?);
        open(&there.join(round.to_string()))?.set_len(SIZE as u64)?;
        let append = || Ok((&appender).write_all(&[1; 8])?);
        let found = std::thread::scope(|scope| -> Result<Vec<u8>> {
            let start_append = prepare_call(scope, (processor, 2), libc::SYS_write, append)?;
            let start_read = prepare_call(scope, (processor, 1), libc::SYS_sendfile, || sent(&reader))?;
            // The mount has the write lease again, so it answers the next append at once.
            append()?;
            cluster.mount.signal(Signal::STOP)?;
            let (appending, reading) = (start_append(), start_read());
            cluster.mount.signal(Signal::CONT)?;
            appending?.join().ok().context("the appender has panicked")??;
            reading?.join().ok().context("the reader has panicked")?
        })?;
        ensure_bytes(&found, &vec![1; found.len().clamp(SIZE + 8, SIZE + 16)])?;
        ensure_bytes(&fs::read(&path)?, &[1; SIZE + 16])?;
    }
    cluster.finish()
}

/// Saves a file as the shell's `>` does, while three threads read it through `read`.
fn save_and_read(saved: &Path, read: &Path) -> Result<()> {
    const TEXT: &[u8] = b"functional_tickets = 10000\n";
    fs::write(saved, TEXT)?;
    let is_over = AtomicBool::new(false);
    let work = |saves: bool| {
        own_files()?;
        if saves {
            let result = (0..60).try_for_each(|_| fs::write(saved, TEXT));
            is_over.store(true, SeqCst);
            result?;
        }
        while !is_over.load(SeqCst) {
            let found = fs::read(read)?;
            ensure!(found.is_empty() || found == TEXT, "a read returned {found:?}");
        }
        Ok(())
    };
    wait::together([true, false, false, false].map(|saves| move || work(saves)).into()).map(drop)
}

#[test]
fn a_file_that_is_saved_again_is_whole_or_empty() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    save_and_read(&here.join("file"), &here.join("file")).context("on one mount")?;
    save_and_read(&there.join("file"), &here.join("file")).context("on two mounts")?;
    cluster.finish()
}

/// Reads the end of a log here, while a thread on each mount appends to it. The kernel ignores a size that arrives
/// while another thread is writing.
fn append_and_read(here: &Path, there: &Path) -> Result<()> {
    const RECORD: [u8; 100] = [7; 100];
    fs::write(here.join("log"), "")?;
    let (appended, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let work = |role: usize| {
        own_files()?;
        let mut log = File::options().append(true).open(if role == 0 { there } else { here }.join("log"))?;
        while role < 2 && !is_over.load(SeqCst) {
            log.write_all(&RECORD)?;
            appended.fetch_add(RECORD.len() as u64, SeqCst);
        }
        let reader = File::open(here.join("log"))?;
        let result = (0..if role == 2 { 60 } else { 0 }).try_for_each(|_| {
            wait::until_true("the first append", LIMIT, || Ok(appended.load(SeqCst) > 0))?;
            let (at, mut found) = (appended.load(SeqCst) - RECORD.len() as u64, [0; 2 * PAGE]);
            let read = reader.read_at(&mut found, at)?;
            ensure!(read >= RECORD.len(), "the file ends {read} bytes after {at}");
            ensure!(found[..read].iter().all(|byte| *byte == 7), "a byte after {at} was never written");
            Ok(())
        });
        is_over.store(true, SeqCst);
        result
    };
    let (work, is_over) = (&work, &is_over);
    let work = |role| move || work(role).inspect_err(|_| is_over.store(true, SeqCst));
    wait::together(vec![work(0), work(1), work(2)]).map(drop)
}

#[test]
fn a_read_sees_another_hosts_append_beside_a_busy_writer() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    append_and_read(&here, &there)?;
    cluster.finish()
}

/// Changes sizes through both directories, and reads here.
pub fn resize_and_read(here: &Path, there: &Path) -> Result<()> {
    save_and_read(&here.join("file"), &here.join("file")).context("on one mount")?;
    save_and_read(&there.join("file"), &here.join("file")).context("on two mounts")?;
    append_and_read(here, there)
}

#[test]
fn reads_are_right_after_a_lazy_unmount() -> Result<()> {
    let (mut cluster, [here, there]) = two_mounts()?;
    let root = File::open(&here)?;
    unmount(&here, UnmountFlags::DETACH)?;
    resize_and_read(Path::new(&format!("/proc/self/fd/{}", root.as_raw_fd())), &there)?;
    drop(root);
    cluster.mount.wait_end()?;
    cluster.finish()
}

/// The kernel chooses the offset of an append before the mount knows of it.
#[test]
fn an_appender_that_can_read_shows_nothing_at_a_wrong_offset() -> Result<()> {
    let (cluster, mounts) = two_mounts()?;
    let (log, is_over) = (mounts[0].join("log"), AtomicBool::new(false));
    fs::write(&log, "")?;
    let append = |mount: usize| {
        let mut file = File::options().read(true).append(true).open(mounts[mount].join("log"))?;
        while !is_over.load(SeqCst) {
            file.write_all(&[mount as u8 + 1; 100])?;
            std::thread::sleep(Duration::from_micros(300));
        }
        Ok(Vec::new())
    };
    let follow = || {
        let (mut file, mut seen, mut buffer) = (File::open(&log)?, Vec::new(), vec![0; 1 << 20]);
        for _ in 0..100 {
            let read = wait::until("an append", LIMIT, || {
                // The appenders stop when the first follower has seen enough.
                Ok(Some(file.read(&mut buffer)?).filter(|read| *read > 0 || is_over.load(SeqCst)))
            })?;
            seen.extend_from_slice(&buffer[..read]);
        }
        Ok(seen)
    };
    let work = |role: usize| -> Result<Vec<u8>> {
        let result = if role < 2 { append(role) } else { follow() };
        is_over.store(true, SeqCst);
        result
    };
    let work = &work;
    let seen = wait::together((0..4).map(|role| move || work(role)).collect())?;
    let stored = fs::read(mounts[1].join("log"))?;
    seen.iter().try_for_each(|seen| ensure_bytes(seen, &stored[..seen.len().min(stored.len())]))?;
    cluster.finish()
}

#[test]
fn programs_find_nothing_in_the_private_directory() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    let (file, private) = (open(&here.join("file"))?, here.join("#".repeat(256)));
    let error = |path: &Path| fs::metadata(path).err().and_then(|error| error.raw_os_error());
    ensure!(error(&private) == Some(libc::ENAMETOOLONG), "a program has found the directory");
    // The correction of the size leaves both entries in the kernel's cache.
    fs::write(there.join("file"), "longer")?;
    file.read_exact_at(&mut [0; 6], 0)?;
    let inside = error(&private.join(file.metadata()?.ino().to_string()));
    ensure!(inside.is_some() && fs::read_dir(&private).is_err(), "a program has found a file by its number");
    ensure!(fs::read_dir(&here)?.count() == 1, "the directory is listed");
    drop(file);
    cluster.finish()
}

/// The read and the renewal of the file's lease wait for the writer together.
#[test]
fn a_read_sees_the_write_of_a_mount_that_answers_late() -> Result<()> {
    let (mut cluster, [here, there]) = two_mounts()?;
    cluster.allow_logs(&[OUTAGE]);
    for round in 0..3 {
        let (writer, reader) = (open(&here.join(round.to_string()))?, open(&there.join(round.to_string()))?);
        writer.write_all_at(&[1], 0)?;
        reader.read_exact_at(&mut [0], 0)?;
        writer.write_all_at(&[1; 200_000], 0)?;
        cluster.mount.signal(Signal::STOP)?;
        std::thread::scope(|scope| -> Result<()> {
            let read = scope.spawn(|| {
                std::thread::sleep(Duration::from_millis(1100));
                reader.read_at(&mut [0; 1000], 50_000)
            });
            std::thread::sleep(Duration::from_millis(1400));
            cluster.mount.signal(Signal::CONT)?;
            ensure!(matches!(read.join(), Ok(Ok(1000))), "the read missed the write");
            Ok(())
        })?;
    }
    cluster.finish()
}

/// With `O_DIRECT` from `fcntl`, every kernel takes the path that older ones take for `open` too.
#[test]
fn a_failed_direct_write_removes_no_data_of_another_host() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    fs::create_dir(here.join("dir"))?;
    let (direct, other) = (open(&here.join("dir/file"))?, open(&there.join("dir/file"))?);
    fcntl_setfl(&direct, OFlags::DIRECT)?;
    let content = seed::bytes(1, 0, 64 * PAGE);
    other.write_all_at(&content, 0)?;
    other.sync_all()?;
    setxattr(there.join("dir"), "user.brickyard.quota", b"bytes=4096", XattrFlags::empty())?;
    // This write changes no byte. It brings the state of the quota, and leaves the kernel with a size of one page.
    direct.write_all_at(&content[..PAGE], 0)?;
    let refusal = direct.write_at(&[1; PAGE], 1 << 30).err().context("the quota has let a write pass")?;
    ensure!(refusal.raw_os_error() == Some(libc::EDQUOT), "{refusal}");
    let mut found = vec![0; content.len()];
    other.read_exact_at(&mut found, 0).context("the file was truncated")?;
    ensure_bytes(&found, &content)?;
    direct.set_len(0)?;
    ensure!(other.metadata()?.len() == 0, "a program's truncation was ignored");
    drop((direct, other));
    cluster.finish()
}

#[test]
fn a_failed_write_cannot_be_read_back() -> Result<()> {
    let (cluster, [here, _]) = two_mounts()?;
    for is_mapped in [false, true] {
        let path = here.join(format!("mapped-{is_mapped}"));
        let content = seed::bytes(1, 0, 3 * PAGE);
        fs::write(&path, &content)?;
        let file = open(&path)?;
        let mut mapping = Mapping::shared(&file, content.len())?;
        ioctl_setflags(&file, IFlags::IMMUTABLE)?;
        // The second read leaves the kernel with pages that the mount takes for current.
        for _ in 0..2 {
            ensure_bytes(&fs::read(&path)?, &content)?;
        }
        let written = if is_mapped {
            mapping.write(0, b"refused");
            mapping.sync()
        } else {
            file.write_all_at(b"refused", 0)
        };
        ensure!(written.is_err(), "an immutable file has taken a write");
        ensure_bytes(&fs::read(&path)?, &content).with_context(|| path.display().to_string())?;
        drop((mapping, file));
        ensure_bytes(&fs::read(&path)?, &content).context("after the close")?;
    }
    cluster.finish()
}
