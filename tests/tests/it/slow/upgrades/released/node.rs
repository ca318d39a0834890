//! A host with the archives of one release, and the checks of the files that all its clusters have.

use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, ensure};
use brickyard_tests::Run;
use brickyard_tests::cluster::Workshop;
use brickyard_tests::hosts::Process;
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;
use serde_json::{Value, json};

use super::{RELEASED, Release, V0_3_0, eventually};

/// The host `node1`, on which the archives of one release are unpacked.
pub struct Node {
    pub release: Release,
    /// The variables that start Brickyard's clock at the end of the release's day. By the real clock, the archives'
    /// trash and certificates expire.
    clock: String,
    pub machine: Machine,
    _world: World,
    _workshop: Workshop,
}

impl Node {
    pub fn new(release: Release) -> Result<Node> {
        let (workshop, mut world) = (Workshop::new()?, World::new()?);
        let mut machine = Machine::new("node1", &world.host()?, workshop.path())?;
        let library = machine
            .shell("ls /usr/lib/*/faketime/libfaketimeMT.so.1")
            .context("faketime is not installed")?;
        // A killed process leaves libfaketime's shared memory behind.
        machine.shell("mount -t tmpfs none /dev/shm")?;
        let start_s: i64 = machine.shell(&format!("date -u -d '{} 23:59:59' +%s", release.day))?.parse()?;
        let offset_s = start_s - i64::try_from(UNIX_EPOCH.elapsed()?.as_secs())?;
        let clock = format!(
            "LD_PRELOAD={library} FAKETIME={offset_s:+} FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1"
        );
        Ok(Node { release, clock, machine, _world: world, _workshop: workshop })
    }

    pub fn unpack(&self, archive: &str, dir: &str) -> Result<()> {
        let tar = "tar --sparse --xattrs --xattrs-include='*' --acls --numeric-owner -p";
        let archive = format!("{RELEASED}/{}/{archive}.tar.xz", self.release.version);
        self.shell(&format!("mkdir -p {dir}; {tar} -xJf '{archive}' -C {dir}")).map(drop)
    }

    /// A `brickyard` process that is not started yet.
    pub fn process(&self, args: &str) -> Process {
        self.machine.program("/usr/bin/env", &format!("{} /usr/local/bin/brickyard {args}", self.clock))
    }

    pub fn spawn(&self, args: &str) -> Result<Process> {
        let mut process = self.process(args);
        process.spawn().map(|_| process)
    }

    /// Like `spawn`, but waits for the `ready:` line.
    pub fn start(&self, args: &str) -> Result<Process> {
        let mut process = self.process(args);
        process.start().map(|_| process)
    }

    /// A shell line that starts in `/mnt/brickyard`.
    pub fn script(&self, line: &str) -> Run {
        let prelude = format!(r#"brickyard() {{ env {} brickyard "$@"; }}; cd /mnt/brickyard"#, self.clock);
        let bash = self.machine.run("bash").args(["-ec", &format!("{prelude}; {line}")]);
        bash.env("BRICKYARD_ROOT", "/mnt/brickyard").env("LC_ALL", "C")
    }

    pub fn shell(&self, line: &str) -> Result<String> {
        Ok(self.script(line).ok()?.text())
    }

    pub fn expect(&self, line: &str, expected: &str) -> Result<()> {
        let output = self.shell(line)?;
        ensure!(output == expected, "`{line}` printed {output:?} instead of {expected:?}");
        Ok(())
    }

    /// The JSON output of a command must include `expected`.
    pub fn expect_json(&self, command: &str, expected: &Value) -> Result<()> {
        let output: Value = serde_json::from_str(&self.shell(&format!("brickyard {command} --json"))?)?;
        ensure!(
            includes(&output, expected),
            "`{command}` printed {output}, which does not include {expected}"
        );
        Ok(())
    }

    /// The newest protocol version of the program.
    pub fn protocol(&self) -> Result<u16> {
        Ok(self.shell("brickyard --version | sed 's/.*protocol //'")?.parse()?)
    }

    pub fn verify_sums(&self, dir: &str, list: &str) -> Result<()> {
        self.expect(&format!("cd {dir}; sha256sum --quiet --strict -c '{RELEASED}/{list}'"), "")
    }

    /// Reads the files of a list past the kernel's cache, except those whose names match the pattern `changed`.
    pub fn verify_sums_except(&self, dir: &str, list: &str, changed: &str) -> Result<()> {
        let others = format!("grep -vE ' ({changed})$' '{RELEASED}/{list}'");
        let uncached = "while read -r _ file; do dd if=$file iflag=nocache count=0 status=none; done";
        self.expect(&format!("cd {dir}; {others} | {uncached}; {others} | sha256sum --quiet --strict -c"), "")
    }

    pub fn verify_tree(&self, dir: &str) -> Result<()> {
        self.verify_sums(dir, "tree.sha256")?;
        for (line, expected) in [
            ("stat -c '%h %u %g %a %.9Y' hard", "2 1234 4321 640 1234567890.123456789"),
            ("test hard -ef sizes/70000 && getfattr --only-values -n user.origin hard", "released"),
            ("test -p fifo && readlink soft", "sizes/1"),
            ("test $(stat -c %b sparse) -lt 100", ""),
            ("getfacl -n many | grep default:user:1234", "default:user:1234:rwx"),
        ] {
            self.expect(&format!("cd {dir}; {line}"), expected)?;
        }
        Ok(())
    }

    /// Verifies the mount's tree, and adds the file `written` to it.
    pub fn verify_mount(&self) -> Result<()> {
        self.verify_tree("tree")?;
        self.expect("cd tree; echo new >written && sync written && cat written", "new")
    }

    /// The released tree is in the pool `default`. This moves its two large files to a new pool.
    pub fn verify_pools(&self, cluster: &str, redundancy: &str) -> Result<()> {
        let mut pools = vec![json!({ "name": "default", "copies": 2, "health": "healthy" })];
        if self.release.cluster_version >= V0_3_0.cluster_version {
            pools.push(json!({ "name": "archive", "health": "healthy" }));
        }
        eventually(|| self.expect_json(&format!("pool list {cluster}"), &json!({ "pools": pools })))?;
        self.shell(&format!(
            "brickyard pool create other {redundancy} {cluster}
            brickyard class create aged --pool default --cold other --after 365d {cluster}
            brickyard class set aged tree {cluster}"
        ))?;
        for name in ["4194305", "9437184"] {
            let moved = json!({ "pools": { "other": { "files": 1 } } });
            eventually(|| {
                self.expect_json(&format!("class apply --cold tree/sizes/{name} {cluster}"), &moved)
            })?;
        }
        self.shell("for file in tree/sizes/*; do dd if=$file iflag=nocache count=0 status=none; done")?;
        self.verify_tree("tree")
    }

    /// Makes the released tree a volume, and changes the files that a snapshot of it has.
    pub fn verify_snapshots(&self) -> Result<()> {
        self.shell("brickyard volume create tree; brickyard snapshot create tree released")?;
        self.shell(
            "cd tree; printf other | dd of=hard bs=1 seek=5000 conv=notrunc,fsync status=none
            truncate -s 100 sizes/4097; setfattr -x user.origin hard; rm sparse soft",
        )?;
        self.verify_tree("tree/.snapshots/released")?;
        self.expect("cd tree; cmp -l hard .snapshots/released/hard | awk '$1 < 5001 || $1 > 5005'", "")?;
        self.expect("cd tree; tail -c +5001 hard | head -c 5", "other")
    }

    pub fn verify_clones(&self) -> Result<()> {
        self.verify_sums("clones", "clones.sha256")?;
        self.expect("lsattr clones/same | cut -d' ' -f1 | tr -d -", "i")?;
        // A write to shared blocks must not show in the clones.
        self.shell("cd clones; printf other | dd of=source conv=notrunc,fsync status=none")?;
        self.verify_sums_except("clones", "clones.sha256", "source")
    }

    /// Verifies the snapshots, the large clone and the coded files that the clusters have since 0.3.0.
    pub fn verify_layers(&self) -> Result<()> {
        self.verify_sums("history", "history.sha256")?;
        self.expect("ls history/.snapshots", "first\nsecond")?;
        self.expect("ls history/.snapshots/second", "edited\nlarge\nsmall")?;
        self.verify_sums("cold", "cold.sha256")
    }

    /// Writes over those files, and deletes a snapshot. All other bytes must stay.
    pub fn change_layers(&self) -> Result<()> {
        self.shell(
            "cp cold/coded /srv/coded
            for file in history/large cold/coded /srv/coded; do
                printf other | dd of=$file bs=5 seek=1000 conv=notrunc,fsync status=none
            done
            brickyard snapshot delete history first",
        )?;
        self.verify_sums_except("history", "history.sha256", "large|.snapshots/first/.*")?;
        self.expect("cd history; cmp -l large .snapshots/second/large | awk '$1 < 5001 || $1 > 5005'", "")?;
        self.expect("dd if=history/large bs=5 skip=1000 count=1 status=none", "other")?;
        self.expect("dd if=cold/coded iflag=nocache count=0 status=none; cmp cold/coded /srv/coded", "")
    }
}

/// Like equality, but an object may have further keys.
fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            expected.iter().all(|(key, value)| actual.get(key).is_some_and(|found| includes(found, value)))
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|(a, e)| includes(a, e))
        }
        _ => actual == expected,
    }
}
