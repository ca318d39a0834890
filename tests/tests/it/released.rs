//! The clusters that release 0.1.0 wrote open whole, and its metric names still exist.
//!
//! `tests/released/README.md` describes the files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::{Workshop, binary};
use brickyard_tests::hosts::Process;
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;
use brickyard_tests::{Run, wait};

const LIMIT: Duration = Duration::from_secs(90);
/// The end of the 365 days for which the released trash keeps its file, in seconds since 1970.
const TRASH_EXPIRES_S: u64 = 1_830_124_800;

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

/// The host `node1`, with an archive unpacked in `/srv/brickyard`.
fn machine_with(archive: &str, workshop: &Workshop, world: &mut World) -> Result<Machine> {
    let mut machine = Machine::new("node1", &world.host()?, workshop.path())?;
    machine.shell(&format!("tar --sparse -xJf {} -C /srv/brickyard", released(archive).display()))?;
    Ok(machine)
}

fn expect(machine: &mut Machine, line: &str, expected: &str) -> Result<()> {
    let output = machine.shell(line)?;
    ensure!(output == expected, "`{line}` printed {output:?} instead of {expected:?}");
    Ok(())
}

fn verify_tree(machine: &mut Machine) -> Result<()> {
    let sums = format!("sha256sum --quiet --strict -c {}", released("tree.sha256").display());
    for (line, expected) in [
        (sums.as_str(), ""),
        ("stat -c '%h %u %g %a %.9Y' hard", "2 1234 4321 640 1234567890.123456789"),
        ("test hard -ef sizes/70000 && getfattr --only-values -n user.origin hard", "released"),
        ("test -p fifo && readlink soft", "sizes/1"),
        ("test $(stat -c %b sparse) -lt 100", ""),
        ("getfacl -n many | grep default:user:1234", "default:user:1234:rwx"),
        ("echo new >added && sync added && cat added", "new"),
    ] {
        expect(machine, &format!("cd /mnt/brickyard/tree; {line}"), expected)?;
    }
    Ok(())
}

#[test]
fn the_released_one_machine_cluster_opens_whole() -> Result<()> {
    let (workshop, mut world) = (Workshop::new()?, World::new()?);
    let mut node = machine_with("0.1.0/one-machine.tar.xz", &workshop, &mut world)?;
    let mut up = node.process("up --data /srv/brickyard --mount /mnt/brickyard");
    up.start()?;
    verify_tree(&mut node)?;
    let quota = "getfattr --only-values -n user.brickyard.quota /mnt/brickyard/home";
    expect(&mut node, quota, r#"{"bytes":1073741824,"files":null}"#)?;
    expect(
        &mut node,
        "getfattr --only-values -n user.brickyard.trash /mnt/brickyard/home | cut -d' ' -f1",
        "365d",
    )?;
    if std::time::UNIX_EPOCH.elapsed()?.as_secs() < TRASH_EXPIRES_S {
        expect(&mut node, "ls /mnt/brickyard/home/.trash/2026-12-30", "removed")?;
    }

    let q = |line: &str| format!("export BRICKYARD_ROOT=/mnt/brickyard; brickyard {line}");
    expect(&mut node, &q("qacct -j 1 | awk '$1 == \"exit_status\" { print $2 }'"), "7")?;
    expect(&mut node, &q("qstat | awk 'NR > 2 { print $1, $5 }'"), "2 hqw\n3 hqw")?;
    node.shell(&q("qrls 2 3"))?;
    wait::until_true("the held jobs run", LIMIT, || Ok(node.shell(&q("qstat"))?.is_empty()))?;
    for (job, tasks) in [(2, "1"), (3, "3")] {
        expect(&mut node, &q(&format!("qacct -j {job} | grep -cE '^exit_status +0'")), tasks)?;
    }
    node.shell("brickyard check --data-too --data /srv/brickyard")?;
    up.stop()
}

#[test]
fn the_released_cluster_of_three_opens_whole_and_keeps_its_metric_names() -> Result<()> {
    let (workshop, mut world) = (Workshop::new()?, World::new()?);
    let mut node = machine_with("0.1.0/three-members.tar.xz", &workshop, &mut world)?;
    let servers = (1..=3).map(|n| format!("namespace --dir /srv/brickyard/ns{n} --metrics 127.0.0.1:900{n}"));
    let bricks = (1..=3).map(|n| format!("brick --dir /srv/brickyard/brick{n} --metrics 127.0.0.1:910{n}"));
    let mut processes: Vec<Process> = servers.chain(bricks).map(|line| node.process(&line)).collect();
    for process in &mut processes {
        process.spawn()?;
    }
    let mut mount = node.process(
        "mount 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003:/ /mnt/brickyard -f \
         -o cred=/srv/brickyard/client.cred,metrics=127.0.0.1:9200",
    );
    mount.start()?;
    verify_tree(&mut node)?;
    let admin = "--cred /srv/brickyard/ns1/admin.cred --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
    wait::until_true("the cluster is healthy", LIMIT, || {
        Ok(node.shell(&format!("brickyard status {admin} || true"))?.contains("healthy"))
    })?;
    node.shell(&format!("brickyard check --data-too {admin}"))?;

    let mut names = BTreeSet::new();
    for port in [9001, 9101, 9200] {
        let get = format!(
            r"exec 3<>/dev/tcp/127.0.0.1/{port}; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3"
        );
        names.extend(
            node.shell(&get)?.lines().filter_map(|line| line.split(['{', ' ']).next()).map(str::to_owned),
        );
    }
    let promised = std::fs::read_to_string(released("metrics.txt"))?;
    let missing: Vec<&str> = promised.lines().filter(|name| !names.contains(*name)).collect();
    ensure!(missing.is_empty() && promised.lines().count() > 50, "released metrics are missing: {missing:?}");
    mount.stop()?;
    processes.iter_mut().rev().try_for_each(Process::stop)
}

#[test]
fn the_scheduler_commands_keep_their_released_flags() -> Result<()> {
    for line in std::fs::read_to_string(released("scheduler-flags.txt"))?.lines() {
        let mut words = line.split(' ');
        let help = Run::new(binary()?).args(words.next()).arg("--help").ok()?.text();
        let documented: BTreeSet<&str> =
            help.split(|c: char| !(c.is_alphanumeric() || "-_".contains(c))).collect();
        let missing: Vec<&str> = words.filter(|flag| !documented.contains(flag)).collect();
        ensure!(missing.is_empty(), "{line}: the help lacks {missing:?}");
    }
    Ok(())
}
