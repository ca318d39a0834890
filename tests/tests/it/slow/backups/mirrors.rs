//! `brickyard mirror` between two clusters. The crate `backup` interrupts a run at each of its steps; these tests kill
//! real processes and cut real links.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::run::NOBODY;
use brickyard_tests::{Cluster, HostCluster, Options, Run, Shape, tree, wait};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use serde_json::Value;

pub const LIMIT: Duration = Duration::from_secs(120);
const FILL: &str = "mkdir -p a/deep b many frozen; head -c 5M /dev/urandom > a/deep/large; echo small > a/file
    for n in {1..30}; do seq $((n * 100)) > many/$n; done; truncate -s 8M holes; seq 2000 >> holes; touch $'odd\\n\\xff'
    ln a/file link; ln -s missing dangling; mkfifo fifo; mknod device c 1 3; cp /bin/true tool
    chown -h 1234:5678 tool dangling b; chmod 6755 tool; setfattr -n user.note -v x a/deep/large b
    setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 tool
    setfacl -m u:42:r a/file; setfacl -d -m g:43:rx b; touch -h -d '2001-02-03 04:05:06.789' dangling b
    echo fixed > frozen/file; chattr +i frozen/file frozen; chmod 1777 .";
/// It can be repeated. `$N` is the round.
const CHANGE: &str =
    "mv a/deep deep; mv a b/a; mv b/a/file deep/file; mv b/a a; mv deep a/deep; mv a/deep/file a/file
    mv b swap; mv many b; mv swap many; echo $N >> link; ln link a/link-$N
    head -c 300K /dev/urandom | dd of=a/deep/large bs=4K seek=$((N * 90 % 900)) conv=notrunc status=none
    fallocate -p -o $((N * 70 % 900 * 4))K -l 64K a/deep/large; truncate -s $((4 + N % 2))M a/deep/large
    rm -rf new-$((N - 1)); mkdir new-$N; for n in {1..20}; do seq $((n * N * 50)) > new-$N/$n; done
    chattr -i frozen frozen/file; echo $N >> frozen/file; touch frozen/$N; chattr +i frozen/file frozen
    setfattr -n user.note -v $N a; chown $N tool; chmod 4755 tool";
/// What the system's tools say about a tree, apart from its root and the mirror's own directory.
const DESCRIBE: &str = r#"all() { find . -mindepth 1 -path ./.brickyard-mirror -prune -o "$@"; }
    all -printf '%p %y %m %U %G %T@ %l\n' | sort; all ! -type d -printf '%p %n %s\n' | sort
    all -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex
    all \( -type f -o -type d \) -print0 | sort -z | xargs -0 lsattr -d
    all -samefile link -print | sort"#;

pub fn sh(dir: &Path, script: &str) -> Result<String> {
    let done = Run::bash(script).cwd(dir).env("B", binary()?).ok()?;
    Ok(done.stdout.escape_ascii().to_string().replace("\\n", "\n"))
}

/// The offsets at which data and holes alternate.
fn extents(path: &Path) -> Result<Vec<u64>> {
    let (file, mut offsets) = (File::open(path)?, vec![0]);
    loop {
        match rustix::fs::seek(&file, SeekFrom::Data(offsets[offsets.len() - 1])) {
            Ok(data) => offsets.extend([data, rustix::fs::seek(&file, SeekFrom::Hole(data))?]),
            Err(Errno::NXIO) => return Ok(offsets),
            Err(error) => return Err(error.into()),
        }
    }
}

pub fn ensure_equal(original: &Path, copy: &Path) -> Result<()> {
    let [expected, found] = [sh(original, DESCRIBE)?, sh(copy, DESCRIBE)?];
    let difference = expected.lines().zip(found.lines()).find(|(expected, found)| expected != found);
    ensure!(expected == found, "the trees differ, first in {difference:?}");
    let compare = "rsync -naHAXci --delete --exclude=/.brickyard-mirror ./ $COPY/";
    let listed = Run::sh(compare).cwd(original).env("COPY", copy).ok()?.text();
    ensure!(listed.lines().all(|line| line.ends_with(" ./")), "rsync finds differences:\n{listed}");
    for name in ["holes", "a/deep/large"] {
        let [expected, found] = [extents(&original.join(name))?, extents(&copy.join(name))?];
        ensure!(expected == found, "{name} has the extents {found:?} instead of {expected:?}");
    }
    Ok(())
}

/// The mirror runs at one site, and has the other one mounted over a link.
pub struct Sites {
    near: Cluster,
    pub far: HostCluster,
    pub source: PathBuf,
    pub target: PathBuf,
    round: u64,
}

impl Sites {
    /// The source is at the near site.
    pub fn start() -> Result<Sites> {
        let near = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
        let far = HostCluster::start(Shape { bricks: 1, replicas: 1 })?;
        let (source, target) = (near.mount().join("home"), far.mountpoint().join("home"));
        for root in [near.mount(), far.mountpoint()] {
            sh(root, "mkdir home; $B volume create home")?;
        }
        sh(&source, FILL)?;
        Ok(Sites { near, far, source, target, round: 0 })
    }

    pub fn change(&mut self) -> Result<()> {
        self.round += 1;
        sh(&self.source, &format!("N={}; {CHANGE}", self.round)).map(drop)
    }

    pub fn mirror(&self) -> Result<Run> {
        Ok(Run::new(binary()?).arg("mirror").arg(&self.source).arg(&self.target))
    }

    fn ensure_refused(&self, words: &str) -> Result<()> {
        let said = self.mirror()?.run()?.exited_with(&[1])?.error_text();
        ensure!(said.contains(words), "{said}");
        Ok(())
    }

    /// Runs the mirror to its end, and compares the volumes.
    pub fn run(&self, options: &[&str]) -> Result<Value> {
        let report: Value = serde_json::from_slice(&self.mirror()?.args(options).arg("--json").ok()?.stdout)?;
        ensure_equal(&self.source, &self.target)?;
        Ok(report)
    }

    /// The same after a fault, which can leave a lock and leases behind for a while.
    pub fn recover(&self) -> Result<()> {
        let mut said = String::new();
        let finished = wait::until_true("a run succeeds", LIMIT, || {
            let done = self.mirror()?.arg("--verify").run()?;
            said = done.error_text();
            ensure!(!said.contains("differ"), "{said}");
            Ok(done.status.success())
        });
        finished.context(said)?;
        ensure_equal(&self.source, &self.target)?;
        let lists = [sh(&self.source, "ls .snapshots")?, sh(&self.target, "ls .snapshots")?];
        ensure!(lists[0] == lists[1] && lists[0].lines().count() == 1, "the snapshots are {lists:?}");
        Ok(())
    }

    /// Starts a run, and returns once it has begun to change the target, or has ended.
    pub fn begin(&self) -> Result<brickyard_tests::run::Group> {
        let pools = || std::fs::read_dir(self.target.join(".brickyard-mirror")).map_or(0, Iterator::count);
        let (before, mut running) = (pools().max(1), self.mirror()?.start()?);
        wait::until_true(
            "the run begins",
            LIMIT,
            || Ok(pools() > before || running.0.try_wait()?.is_some()),
        )?;
        Ok(running)
    }

    pub fn reverse(&mut self) {
        std::mem::swap(&mut self.source, &mut self.target);
    }

    pub fn finish(self) -> Result<()> {
        self.near.check()?;
        self.far.check(false)?;
        self.near.finish().and(self.far.finish())
    }
}

#[test]
fn a_run_reads_back_only_the_changed_blocks() -> Result<()> {
    let sites = Sites::start()?;
    sh(&sites.source, "head -c 16M /dev/urandom > disk")?;
    sites.mirror()?.ok()?;
    sh(&sites.source, "dd if=/dev/urandom of=disk bs=1M count=1 conv=notrunc status=none")?;
    let before = sites.far.mount.received_bytes()?;
    sites.mirror()?.ok()?;
    let received = sites.far.mount.received_bytes()? - before;
    ensure!(received < 3 << 19, "the target's mount has received {received} bytes for a change of 1 MiB");
    ensure_equal(&sites.source, &sites.target)?;
    sites.finish()
}

#[test]
fn a_site_switches_over_and_back() -> Result<()> {
    let mut sites = Sites::start()?;
    sites.run(&["--alert-after", "1s"])?;
    let lag = |status: Value| status["snapshots"]["lagging_mirrors"][0]["path"] == "/home";
    wait::until_true("both clusters see the lag", LIMIT, || {
        Ok(lag(sites.near.status_json()?) && lag(sites.far.status()?))
    })?;
    let health = sites.near.command("health")?.args(["storage", "--data"]).arg(sites.near.data()).run()?;
    ensure!(
        health.text().contains("the mirror `mirror` of /home has made no complete copy"),
        "{}",
        health.text()
    );

    File::options().write(true).open(sites.source.join("a/deep/large"))?.write_all_at(&[7; 8192], 1 << 20)?;
    sh(&sites.source, "mv many renamed; mv renamed many; mv a/deep/large large; mv large a/deep/large")?;
    let report = sites.run(&["--alert-after", "0s"])?;
    ensure!(report["bytes"] == 8192 && !lag(sites.near.status_json()?), "{report}");

    let as_user = |dir: &Path| Run::as_user(NOBODY, "touch").arg(dir.join("of-a-user")).run();
    ensure!(as_user(&sites.target)?.error_text().contains("Permission denied"));

    // The first site fails during a run.
    sites.change()?;
    drop(sites.begin()?);
    let promote = || Ok(sh(&sites.target, "$B mirror promote .").ok());
    let promoted = wait::until("the killed run has lost its lock", LIMIT, promote)?;
    let snapshot = promoted.split_whitespace().last().context("no snapshot")?;
    ensure_equal(&sites.source.join(".snapshots/.raw").join(snapshot), &sites.target)?;
    as_user(&sites.target)?.success()?;
    sites.ensure_refused("promoted")?;
    sh(&sites.source, "echo unsent > unsent")?;

    sites.reverse();
    sites.change()?;
    sites.ensure_refused("--force")?;
    let report = sites.run(&["--force", "--verify"])?;
    let discarded = report["discarded"][0].as_str().context("nothing was kept")?;
    tree::hash_file(&sites.target.join(".snapshots").join(discarded).join("unsent"))?;

    sh(&sites.target, "$B mirror promote .")?;
    sites.reverse();
    sites.change()?;
    sites.run(&[])?;
    sh(&sites.target, "$B mirror forget .; ! ls .snapshots | grep -v discarded")?;
    sites.finish()
}
