//! Quotas on a real mount: what directories hold in all, and who is stopped at which limit.

use std::os::unix::fs::chown;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::{binary, link_binary};
use brickyard_tests::run::{Done, NOBODY};
use brickyard_tests::{Cluster, HostCluster, Options, Run, Shape, wait};

const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_secs(60);

fn quota(cluster: &Cluster, args: &[&str], dir: &Path) -> Result<Done> {
    // Where others can run it, too.
    let program = cluster.workshop().path().join("brickyard");
    if !program.exists() {
        link_binary(&program)?;
    }
    Run::as_user(0, &program).arg("quota").args(args).arg(dir).cwd("/").run()
}

fn sh(dir: &Path, script: &str) -> Result<Done> {
    Run::as_user(NOBODY, "sh").args(["-c", script]).cwd(dir).run()
}

/// Bytes, files and directories, as the mount tells at once.
fn used(cluster: &Cluster, dir: &Path) -> Result<(u64, u64, u64)> {
    let told = quota(cluster, &["show", "--json"], dir)?.success()?;
    let told: serde_json::Value = serde_json::from_slice(&told.stdout)?;
    let number = |name: &str| told["directory"][name].as_u64().with_context(|| format!("{told}"));
    Ok((number("bytes")?, number("files")?, number("directories")?))
}

/// A user writes until a directory is full, is told so, sees it in `df`, and goes on when he has made room; root sets limits and nobody else.
#[test]
fn a_quota_stops_who_writes_more() -> Result<()> {
    let cluster = Cluster::start(Options::default())?;
    let home = cluster.dir("home")?;
    let own = home.join("own");
    std::fs::create_dir(&own)?;
    chown(&own, Some(NOBODY), Some(NOBODY))?;
    quota(&cluster, &["set", "--size", "32M"], &home)?.success()?;
    let full = sh(&own, "dd if=/dev/zero of=large bs=1M count=200 oflag=sync")?;
    ensure!(!full.status.success() && full.error_text().contains("quota exceeded"), "{full:?}");
    let (bytes, ..) = used(&cluster, &home)?;
    ensure!((32 * MIB..36 * MIB).contains(&bytes), "{bytes} bytes are in it");
    for script in ["echo more > new", "printf more | dd of=large oflag=append conv=notrunc", "mkdir dir"] {
        let refused = sh(&own, script)?;
        ensure!(!refused.status.success() && refused.error_text().contains("quota exceeded"), "{refused:?}");
    }
    let shown = sh(&own, "df -B1 --output=size,avail . | tail -n 1")?.success()?.text();
    ensure!(shown.split_ascii_whitespace().eq([(32 * MIB).to_string().as_str(), "0"]), "{shown}");
    sh(&own, "printf over | dd of=large conv=notrunc && rm large && echo more > new && mkdir dir")?
        .success()?;
    // Limits of a user, and who may set them.
    quota(&cluster, &["set", "--user", &NOBODY.to_string(), "--files", "5"], &home)?.success()?;
    wait::until_true("the removed file counts no more", LIMIT, || {
        Ok(sh(&own, "echo 1 > 1 && echo 2 > 2")?.status.success())
    })?;
    let many = sh(&own, "for n in 1 2 3; do echo $n > $n || exit; done")?;
    ensure!(!many.status.success() && sh(&own, "ls")?.text().trim() == "1\n2\ndir\nnew", "{many:?}");
    let program = cluster.workshop().path().join("brickyard");
    let by_user =
        |args: &[&str]| Run::as_user(NOBODY, &program).arg("quota").args(args).arg(&own).cwd("/").run();
    let refused = by_user(&["set", "--size", "none"])?;
    ensure!(!refused.status.success() && refused.error_text().contains("only root"), "{refused:?}");
    ensure!(!by_user(&["list"])?.status.success());
    let shown = by_user(&["show"])?.success()?.text();
    ensure!(shown.lines().count() == 3 && shown.contains("you"), "{shown}");
    let listed = quota(&cluster, &["list"], &home)?.success()?.text();
    ensure!(
        listed.contains("/home ") && listed.contains("nobody") && listed.contains("32.0 MiB"),
        "{listed}"
    );
    cluster.check()?;
    cluster.finish()
}

/// Two machines write into a directory at the same time: its limit holds for both together, and room that one makes is the other's.
#[test]
fn a_limit_holds_for_all_machines_together() -> Result<()> {
    let mut cluster = HostCluster::start(Shape { bricks: 2, replicas: 2 })?;
    let there = cluster.add_mount()?;
    let home = cluster.mountpoint().join("home");
    std::fs::create_dir(&home)?;
    Run::new(binary()?).args(["quota", "set", "--size", "32M"]).arg(&home).ok()?;
    let write = |dir: &Path, name: &str| {
        let run = Run::new("dd").args(["if=/dev/zero", "bs=1M", "count=200", "oflag=sync"]);
        run.arg(format!("of={}", dir.join(name).display())).limit(LIMIT)
    };
    let (one, other) = (write(&home, "one"), write(&there.join("home"), "other"));
    let one = std::thread::spawn(move || one.run());
    let other = other.run()?;
    let one = one.join().map_err(|_| anyhow::anyhow!("a writer panicked"))??;
    for full in [&one, &other] {
        ensure!(!full.status.success() && full.error_text().contains("quota exceeded"), "{full:?}");
    }
    let there_is = |name: &str| -> Result<u64> { Ok(std::fs::metadata(home.join(name))?.len()) };
    let all = there_is("one")? + there_is("other")?;
    ensure!((32 * MIB..64 * MIB).contains(&all), "{all} bytes are in it");
    std::fs::remove_file(home.join("one"))?;
    wait::until_true("the other machine has room", LIMIT, || {
        Ok(std::fs::write(there.join("home/new"), "more").is_ok())
    })?;
    cluster.check(false)?;
    cluster.finish()
}

/// What is told at once of a tree is what a walk through it finds.
#[test]
fn usage_is_what_a_walk_finds() -> Result<()> {
    let cluster = Cluster::start(Options::default())?;
    let top = cluster.dir("top")?;
    let script = "cp -r /usr/share/doc/a* . ; mkdir -p a/b; ln $(find . -type f | head -n 1) a/b/hard; ln -s x a/soft
                  truncate -s 1G a/holes; seq 100000 > a/numbers; mv a moved; rm -r $(ls -d */ | tail -n 1); sync -f .";
    Run::new("sh").args(["-ec", script]).cwd(&top).ok()?;
    let walk = "find . -mindepth 1 -printf '%i %y %b\\n' | sort -u | awk '
                { blocks += $3; if ($2 == \"d\") dirs++; else files++ } END { print blocks * 512, files, dirs }'";
    let found = Run::new("sh").args(["-ec", walk]).cwd(&top).ok()?.text();
    let (bytes, files, dirs) = used(&cluster, &top)?;
    ensure!(found.trim() == format!("{bytes} {files} {dirs}"), "{found} {bytes} {files} {dirs}");
    ensure!(files > 20 && dirs > 5 && bytes > 500_000, "{found}");
    cluster.check()?;
    cluster.finish()
}

/// Another file uses up the quota between `posix_fallocate` and the stores. Only pages outside the reservation are refused.
#[test]
fn reserved_space_takes_mapped_data() -> Result<()> {
    const SCRIPT: &str = r#"
import errno, mmap, os
size = 2 << 20
def refused(call):
    try: call()
    except OSError as error: return error.errno == errno.EDQUOT
    return False
other = os.open("other", os.O_RDWR | os.O_CREAT | os.O_SYNC)
with open("result", "wb") as file:
    os.posix_fallocate(file.fileno(), 0, size)
    file.truncate(2 * size)
assert refused(lambda: os.posix_fallocate(other, 0, size)) and os.fstat(other).st_size == 0
os.write(other, b"f" * size)
assert refused(lambda: os.write(other, b"f"))
result = os.open("result", os.O_RDWR)
os.posix_fallocate(result, 0, size)
pages = mmap.mmap(result, 0)
pages[:size // 2] = b"x" * (size // 2)
pages.flush()
os.pwrite(result, b"x", size // 2)
pages[size // 2 : size + 8192] = b"x" * (size // 2 + 8192)
assert refused(pages.flush)
os._exit(0)
"#;
    let mut cluster = Cluster::start(Options { bricks: Some(2), ..Options::default() })?;
    let dir = cluster.dir("limited")?;
    quota(&cluster, &["set", "--size", "3M"], &dir)?.success()?;
    Run::new("python3").args(["-c", SCRIPT]).cwd(&dir).ok()?;
    cluster.restart()?;
    let kept = std::fs::read(dir.join("result"))?;
    let (reserved, rest) = kept.split_at(2 * MIB as usize);
    ensure!(reserved.iter().all(|byte| *byte == b'x') && rest.iter().all(|byte| *byte == 0));
    cluster.check()?;
    cluster.finish()
}

#[test]
fn fallocate_counts_each_byte_once_and_zeroing_reserves() -> Result<()> {
    const SCRIPT: &str = "set -e
        dd if=/dev/urandom of=written bs=1M count=4 conv=fsync status=none
        fallocate -l 4M written
        fallocate -l 5M written
        touch zeroed
        fallocate -z -l 2M zeroed
        if fallocate -l 2M third 2>&1; then exit 1; fi";
    let cluster = Cluster::start(Options { bricks: Some(2), ..Options::default() })?;
    let dir = cluster.dir("limited")?;
    quota(&cluster, &["set", "--size", "8M"], &dir)?.success()?;
    let refusal = Run::new("sh").args(["-c", SCRIPT]).cwd(&dir).run()?.success()?.text();
    ensure!(refusal.contains("quota exceeded"), "{refusal}");
    cluster.finish()
}

/// All destinations exist before the first clone is counted. The namespace checks a large clone before it makes it.
#[test]
fn parallel_clones_exceed_a_quota_by_one_step() -> Result<()> {
    const LARGE: u64 = 130 * MIB;
    /// Such clones share blocks instead of layers. Four of them fit into a step.
    const SMALL: u64 = 60 * MIB;
    let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
    let (dir, source) = (cluster.dir("limited")?, cluster.mount().join("source"));
    std::fs::write(&source, vec![1; LARGE as usize])?;
    let source = std::fs::File::open(source)?;
    source.sync_all()?;
    quota(&cluster, &["set", "--size", "1M"], &dir)?.success()?;
    for (bytes, allowed) in [(LARGE, 0..=0), (SMALL, 1..=4)] {
        let clones = (0..8).map(|number| std::fs::File::create(dir.join(format!("{bytes}-{number}"))));
        let clone = |to: std::fs::File| {
            let source = &source;
            move || Ok(rustix::fs::copy_file_range(source, Some(&mut 0), &to, Some(&mut 0), bytes as usize))
        };
        let results = wait::together(clones.map(|to| to.map(clone)).collect::<Result<Vec<_>, _>>()?)?;
        let made = results.iter().filter(|result| **result != Err(rustix::io::Errno::DQUOT)).count() as u64;
        ensure!(allowed.contains(&made) && used(&cluster, &dir)?.0 == made * bytes, "{results:?}");
    }
    drop(source);
    cluster.finish()
}
