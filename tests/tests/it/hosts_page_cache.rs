//! The kernel's cached pages follow a file's content where the kernel does not check them by itself.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::kernel::Mapping;
use brickyard_tests::{seed, wait};
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_setflags, sendfile};

use crate::hosts_coherence::{ensure_bytes, open, two_mounts};

const LIMIT: Duration = Duration::from_secs(60);
const PAGE: usize = 4096;

/// The whole content of a small file, as `sendfile` delivers it.
fn sent(file: &File) -> Result<Vec<u8>> {
    let (sender, mut receiver) = UnixStream::pair()?;
    let mut offset = 0;
    while sendfile(&sender, file, Some(&mut offset), 8 * PAGE)? > 0 {}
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
    // Only the kernel's own request for attributes raises its size of a file.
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
