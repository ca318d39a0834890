//! The clusters and backups that released programs wrote open whole, and the released names still exist.
//!
//! `tests/released/README.md` describes the files.

mod killed;
mod node;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::hosts::Process;
use brickyard_tests::{Run, wait};
use serde_json::{Value, json};

use node::Node;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");
const LIMIT: Duration = Duration::from_secs(90);
const SERVERS: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
const UP: &str = "up --data /srv/brickyard --mount /mnt/brickyard --slots 4";
const BACKUP: &str = "/srv/brickyard/backup";

pub struct Release {
    version: &'static str,
    /// The version of its clusters. A map of 0.1.0 names none, which means 3.
    cluster_version: u16,
    /// The day on which its archives were written, in UTC.
    day: &'static str,
}

impl Release {
    /// What a run reports that adds one file to a backup of the release. It scans for the entries that a mount hid from
    /// a release before 0.4.0.
    fn report_of_next_backup(&self) -> Value {
        json!({ "scanned": self.cluster_version < V0_4_0.cluster_version, "copied": 1, "failed": 0 })
    }
}

const V0_1_0: Release = Release { version: "0.1.0", cluster_version: 3, day: "2026-12-30" };
const V0_2_0: Release = Release { version: "0.2.0", cluster_version: 3, day: "2026-12-31" };
const V0_3_0: Release = Release { version: "0.3.0", cluster_version: 4, day: "2027-01-02" };
const V0_4_0: Release = Release { version: "0.4.0", cluster_version: 5, day: "2027-01-04" };

/// Retries a check until it passes. After the deadline, the error has the check's last failure.
fn eventually(mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let mut last = Ok(());
    let waited = wait::until_true("the check passes", LIMIT, || {
        last = check();
        Ok(last.is_ok())
    });
    waited.or_else(|timeout| last.context(timeout))
}

fn open_one_machine(node: &Node) -> Result<Process> {
    node.unpack("one-machine", "/srv/brickyard")?;
    start_one_machine(node)
}

/// Starts a one-machine cluster, and verifies the contents that all releases have.
fn start_one_machine(node: &Node) -> Result<Process> {
    let up = node.start(UP)?;
    node.verify_mount()?;
    // `up` finalizes the upgrade by itself.
    node.expect_json(
        "upgrade status --data /srv/brickyard",
        &json!({ "cluster_version": node.protocol()? }),
    )?;
    for (line, expected) in [
        ("getfattr --only-values -n user.brickyard.quota home", r#"{"bytes":1073741824,"files":null}"#),
        ("getfattr --only-values -n user.brickyard.trash home | cut -d' ' -f1", "365d"),
        ("brickyard qacct -j 1 | awk '$1 == \"exit_status\" { print $2 }'", "7"),
        ("brickyard qstat | awk 'NR > 2 { print $1, $5 }' | head -2", "2 hqw\n3 hqw"),
    ] {
        node.expect(line, expected)?;
    }
    node.expect(&format!("ls home/.trash/{}", node.release.day), "removed")?;
    Ok(up)
}

/// Releases the holds of `jobs`. Job 2 and the three tasks of job 3 must then succeed.
fn run_held_jobs(node: &Node, jobs: &str) -> Result<()> {
    node.shell(&format!("brickyard qrls {jobs}"))?;
    eventually(|| {
        node.expect("brickyard qstat", "")?;
        node.expect("brickyard qacct -j 2 | grep -cE '^exit_status +0'", "1")?;
        node.expect("brickyard qacct -j 3 | grep -cE '^exit_status +0'", "3")
    })
}

fn close_one_machine(node: &Node, mut up: Process) -> Result<()> {
    node.verify_pools("--data /srv/brickyard", "--copies 1")?;
    node.verify_snapshots()?;
    node.shell("brickyard check --data-too --data /srv/brickyard")?;
    up.stop()
}

#[test]
fn the_one_machine_cluster_of_0_1_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_1_0)?;
    let up = open_one_machine(&node)?;
    run_held_jobs(&node, "2 3")?;
    close_one_machine(&node, up)
}

#[test]
fn the_one_machine_cluster_of_0_2_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_2_0)?;
    let up = open_one_machine(&node)?;
    verify_additions_of_0_2_0(&node)?;
    verify_backup(&node, ["2026-12-31T20:35:35Z", "2026-12-31T20:35:42Z"])?;
    close_one_machine(&node, up)
}

#[test]
fn the_one_machine_cluster_of_0_3_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_3_0)?;
    let up = open_one_machine(&node)?;
    run_held_jobs_of_sbatch(&node)?;
    verify_additions_of_0_2_0(&node)?;
    verify_backup(&node, ["2027-01-02T12:05:21Z", "2027-01-02T12:05:25Z"])?;
    verify_backup_of_snapshot(&node, "2027-01-02T12:05:26Z", "backup-20270102T120526Z-b88d7311")?;
    node.verify_layers()?;
    node.change_layers()?;
    close_one_machine(&node, up)
}

#[test]
fn the_one_machine_cluster_of_0_4_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_4_0)?;
    let up = open_one_machine(&node)?;
    verify_additions_of_0_4_0(&node)?;
    run_held_jobs_of_sbatch(&node)?;
    verify_additions_of_0_2_0(&node)?;
    verify_backup(&node, ["2027-01-04T22:30:35Z", "2027-01-04T22:30:38Z"])?;
    verify_backup_of_snapshot(&node, "2027-01-04T22:30:39Z", "backup-20270104T223039Z-cd390acc")?;
    node.verify_layers()?;
    node.change_layers()?;
    close_one_machine(&node, up)
}

/// Verifies what the one-machine clusters have since 0.4.0, and runs job 7.
fn verify_additions_of_0_4_0(node: &Node) -> Result<()> {
    node.expect("brickyard sacct -nP -j 6 -o jobid,exitcode | grep '^6\\.[0-9]'", "6.0|0:0\n6.1|3:0")?;
    node.expect("brickyard squeue -h -j 7 -o '%q %t %r'", "urgent PD JobHeldUser")?;
    node.shell("brickyard scontrol release 7")?;
    eventually(|| node.expect("brickyard sacct -nXP -j 7 -o state,qos", "COMPLETED|urgent"))?;
    node.expect("cat jobs/urgent", "urgent")?;
    node.expect_json(
        "io list --data /srv/brickyard",
        &json!({ "limits": [{ "uid": 1234, "operations_per_second": 500 }] }),
    )?;
    node.expect("cat history/snapper/.snapshots/1/info", "stored")
}

/// Release 0.2.0 kept submissions, assignments and reports in files of their own.
#[test]
fn a_master_takes_over_the_control_directory_of_0_2_0() -> Result<()> {
    let node = Node::new(Release { day: "2027-01-05", ..V0_2_0 })?;
    let root = "/srv/brickyard/.cluster";
    let expect = |line: &str, expected| {
        node.expect(&format!("cd {root}; export BRICKYARD_ROOT={root}; {line}"), expected)
    };
    let files = "find jobs/incoming jobs/reports -type f; ls hosts/node1/assign";
    let ends = |job| format!("brickyard qacct -j {job} | awk '$1 == \"exit_status\" {{ print $2 }}'");
    node.unpack("control-directory", "/srv/brickyard")?;
    expect(files, "jobs/incoming/job.3\njobs/reports/1.1.1@node1.ended\n1.1.1\n2.1.1\n2.1.1.lock")?;

    let master = node.spawn(&format!("master --root {root}"))?;
    eventually(|| {
        expect(&ends(1), "7")?;
        expect("brickyard qstat | awk 'NR > 2 { print $1, $3, $5 }'", "2 assigned r\n3 waiting qw")?;
        expect("test -e master/require-proofs", "")?;
        expect(files, "2.1.1.lock\nping\nruns")
    })?;

    // The host has lost job 2, which may run again.
    expect("touch ../go", "")?;
    let agent = node.spawn(&format!("agent --root {root} --spool /srv/spool --slots 2"))?;
    eventually(|| expect("brickyard qstat", ""))?;
    expect("cat ../assigned.o2 ../waiting.o3", "began\nbegan\nended\nran hello")?;
    expect(&format!("{} | tail -1; {}; {}", ends(2), ends(3), ends(1)), "0\n0\n7")?;
    stop(&mut [agent, master])
}

/// Job 4 is a held array, and job 5 waits for its success.
fn run_held_jobs_of_sbatch(node: &Node) -> Result<()> {
    let jobs = "brickyard squeue -h -j 4,5 -o '%i %t %r' | sort";
    node.expect(jobs, "4_[1,5] PD JobHeldUser\n5 PD Dependency")?;
    node.shell("brickyard scontrol release 4")?;
    eventually(|| node.expect("brickyard sacct -nXP -j 4,5 -o state", "COMPLETED\nCOMPLETED\nCOMPLETED"))?;
    node.expect("cd jobs; ls first.* after", "after\nfirst.1\nfirst.5")
}

/// Verifies what the one-machine clusters have since 0.2.0, and runs jobs 2 and 3.
fn verify_additions_of_0_2_0(node: &Node) -> Result<()> {
    node.verify_clones()?;
    node.expect("brickyard trash restore home/removed >/dev/null; cat home/removed", "gone")?;

    node.expect("brickyard qstat -j 3 | awk '$1 == \"jid_predecessor_list:\" { print $2 }'", "2")?;
    run_held_jobs(node, "2")?;
    node.expect("cat jobs/held.o2 jobs/array.o3.{1,2,3}", "ran 1 hello\ntask 1\ntask 2\ntask 3")?;

    let sleeper = json!([{ "name": "sleeper", "state": "up", "definition": "command = \"sleep 100000\"\n" }]);
    eventually(|| node.expect_json("service list", &sleeper))?;
    for (command, expected) in [
        ("image list", json!([{ "name": "text-1", "description": { "format": "raw" } }])),
        ("image verify text-1", json!({ "name": "text-1" })),
        ("vm list", json!([{ "name": "big", "state": "stopped", "image": "text-1", "cpus": 64 }])),
        ("vm show big", json!({ "memory": "128M" })),
        ("node list", json!([{ "name": "n01", "mac": "52:54:00:ab:00:01", "address": "10.77.0.51" }])),
        ("user list", json!([{ "name": "ann", "uid": 2000, "group": "physics" }])),
        ("metric list", json!({ "answer": { "value": 42.0 } })),
    ] {
        node.expect_json(command, &expected)?;
    }
    node.shell("brickyard image export text-1 /srv/exported")?;
    for disk in ["/srv/exported", ".cluster/vms/big/disk"] {
        node.shell(&format!("yes 'a disk of text' | head -c 2M | cmp - {disk}"))?;
    }
    Ok(())
}

/// Adds versions to the release's backup, and restores the old and the new ones. The backup's cluster must be running.
fn verify_backup(node: &Node, [first, second]: [&str; 2]) -> Result<()> {
    node.unpack("backup", BACKUP)?;
    node.expect_json(&format!("restore {BACKUP} --list"), &json!({ "versions": [first, second] }))?;
    // `extra` has each file that the version has beside the tree, with its content.
    let verify_version = |at: &str, extra: &str| {
        let target = "/srv/brickyard/restored";
        node.shell(&format!("rm -rf {target}; brickyard restore {BACKUP} {target} {at}"))?;
        node.verify_tree(target)?;
        node.expect(&format!("cd {target}; grep -sH '' added written || true"), extra)
    };
    let verify_released_versions = || {
        verify_version(&format!("--at {first}"), "")?;
        verify_version(&format!("--at {second}"), "added:later")
    };
    verify_released_versions()?;

    // The run keeps the released copies, and adds `written`.
    let backup = format!("backup /mnt/brickyard/tree {BACKUP} --data /srv/brickyard");
    node.expect_json(&backup, &node.release.report_of_next_backup())?;
    verify_version("", "written:new")?;

    // The released copies get their checksums, also in the first version.
    node.expect_json(&format!("{backup} --full"), &json!({ "copied": 0, "damaged": 0, "failed": 0 }))?;
    node.expect_json(&format!("restore {BACKUP} /srv/checked --at {first}"), &json!({ "unchecked": 0 }))?;
    verify_released_versions()
}

/// Continues a backup from the snapshot that the release has left in the volume `saved`, and restores both versions.
fn verify_backup_of_snapshot(node: &Node, version: &str, snapshot: &str) -> Result<()> {
    let backup = "/srv/brickyard/backup-of-snapshot";
    let restore = |at: &str| {
        format!("rm -rf /srv/f; brickyard restore {backup} /srv/f {at} >/dev/null; cd /srv/f; grep -H '' *")
    };
    node.unpack("backup-of-snapshot", backup)?;
    node.expect(&restore(""), "f:one")?;
    node.expect("ls saved/.snapshots", snapshot)?;

    node.shell("echo two >saved/g")?;
    let report = node.release.report_of_next_backup();
    node.expect_json(&format!("backup /mnt/brickyard/saved {backup} --data /srv/brickyard"), &report)?;
    node.expect(&restore(""), "f:one\ng:two")?;
    node.expect(&restore(&format!("--at {version}")), "f:one")
}

/// The processes of a cluster with three namespace servers.
struct ThreeMembers {
    mount: Process,
    bricks: Vec<Process>,
    servers: Vec<Process>,
}

/// The options of an administrator's command for that cluster.
fn admin() -> String {
    format!("--cred /srv/brickyard/ns1/admin.cred --join {SERVERS}")
}

/// The arguments that mount that cluster in the foreground.
fn mount(dir: &str, credential: &str) -> String {
    format!("mount {SERVERS}:/ {dir} -f -o cred=/srv/brickyard/{credential}.cred")
}

/// Starts such a cluster, and verifies the contents that all releases have.
fn open_three_members(node: &Node) -> Result<ThreeMembers> {
    node.unpack("three-members", "/srv/brickyard")?;
    let three = |role: &str, dir: &str, port: u16| -> Result<Vec<Process>> {
        let args = |n| format!("{role} --dir /srv/brickyard/{dir}{n} --metrics 127.0.0.1:{}", port + n);
        (1..=3_u16).map(|n| node.spawn(&args(n))).collect()
    };
    let (servers, bricks) = (three("namespace", "ns", 9000)?, three("brick", "brick", 9100)?);
    let mount = node.start(&format!("{},metrics=127.0.0.1:9200", mount("/mnt/brickyard", "client")))?;
    node.verify_mount()?;
    let voter = json!({ "votes": true, "answers": true });
    let status = json!({ "health": "healthy", "members": [voter, voter, voter] });
    eventually(|| node.expect_json(&format!("status {}", admin()), &status))?;
    node.shell(&format!("brickyard check --data-too {}", admin()))?;
    Ok(ThreeMembers { mount, bricks, servers })
}

/// Pools and snapshots need no finalization, because the leader has raised the cluster to the last release's version.
fn snapshot_three_members(node: &Node) -> Result<()> {
    node.verify_pools(&admin(), "--code 2+1")?;
    node.verify_snapshots()?;
    node.shell(&format!("brickyard check --data-too {}", admin())).map(drop)
}

fn stop(processes: &mut [Process]) -> Result<()> {
    processes.iter_mut().try_for_each(Process::stop)
}

#[test]
fn the_three_member_cluster_of_0_1_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_1_0)?;
    let mut cluster = open_three_members(&node)?;
    snapshot_three_members(&node)?;
    cluster.mount.stop()?;
    stop(&mut cluster.bricks)?;
    stop(&mut cluster.servers)
}

#[test]
fn the_three_member_cluster_of_0_2_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_2_0)?;
    let mut cluster = open_three_members(&node)?;
    node.verify_clones()?;
    cluster.mount.stop()?;
    verify_credentials(&node)?;
    cluster.mount.start()?;
    snapshot_three_members(&node)?;
    finalize(&node, &mut cluster)?;
    cluster.mount.stop()?;
    verify_inline_files_and_stop(&node, cluster)
}

#[test]
fn the_three_member_cluster_of_0_3_0_opens_whole() -> Result<()> {
    let node = Node::new(V0_3_0)?;
    verify_three_members_with_layers(&node, open_three_members(&node)?)
}

#[test]
fn the_three_member_cluster_of_0_4_0_opens_whole_and_exports_the_released_metrics() -> Result<()> {
    let node = Node::new(V0_4_0)?;
    let cluster = open_three_members(&node)?;
    verify_metric_names(&node)?;
    verify_three_members_with_layers(&node, cluster)
}

/// Verifies what the three-member clusters have since 0.3.0, and stops the cluster.
fn verify_three_members_with_layers(node: &Node, mut cluster: ThreeMembers) -> Result<()> {
    node.verify_clones()?;
    node.verify_layers()?;
    finalize(node, &mut cluster)?;
    cluster.mount.stop()?;
    verify_credentials(node)?;

    restore_namespace(node, &mut cluster)?;
    cluster.mount.start()?;
    node.verify_tree("tree")?;
    node.expect("test ! -e tree/written", "")?;
    node.verify_layers()?;
    cluster.mount.stop()?;
    verify_inline_files_and_stop(node, cluster)
}

/// Replaces the namespace servers by one with the release's backup. The bricks have seen the finalization.
fn restore_namespace(node: &Node, cluster: &mut ThreeMembers) -> Result<()> {
    stop(&mut cluster.servers)?;
    node.unpack("namespace-backup", BACKUP)?;
    node.shell(&format!(
        "rm -r /srv/brickyard/ns?
        brickyard namespace verify {BACKUP}
        brickyard namespace restore {BACKUP} --dir /srv/brickyard/ns1 --listen 127.0.0.1:7001"
    ))?;
    cluster.servers = vec![node.spawn("namespace --dir /srv/brickyard/ns1")?];
    eventually(|| node.expect_json(&format!("status {}", admin()), &json!({ "health": "healthy" })))?;
    node.expect_json(&format!("upgrade status {}", admin()), &json!({ "cluster_version": node.protocol()? }))
}

/// Mounts with the revoked and with the read-only credential. The cluster's own mount must be stopped.
fn verify_credentials(node: &Node) -> Result<()> {
    let revoked = node.script(&format!("brickyard {}", mount("/mnt/brickyard", "revoked")));
    let error = revoked.run()?.exited_with(&[32])?.error_text();
    ensure!(error.replace("revoked.cred", "").contains("revoked"), "{error}");

    let mut read_only = node.start(&mount("/mnt/brickyard", "read-only"))?;
    node.verify_tree("tree")?;
    for write in ["touch new", "truncate -s 0 tree/sizes/4097"] {
        node.expect(&format!("{write} 2>&1 | grep -o 'Read-only file system'"), "Read-only file system")?;
    }
    read_only.stop()
}

/// The namespace stores inline files, so a mount with an empty cache reads them while all bricks are down.
fn verify_inline_files_and_stop(node: &Node, mut cluster: ThreeMembers) -> Result<()> {
    cluster.mount.start()?;
    stop(&mut cluster.bricks)?;
    let inline = format!("grep -E ' (sizes/(1|4096)|many/[0-9]{{1,2}})$' '{RELEASED}/tree.sha256'");
    node.expect(&format!("cd tree; {inline} | sha256sum --strict -c | grep -c ': OK$'"), "102")?;
    cluster.mount.stop()?;
    stop(&mut cluster.servers)
}

/// A cluster has the last release's version and format, also over a restart, until the administrator finalizes.
fn finalize(node: &Node, cluster: &mut ThreeMembers) -> Result<()> {
    let formats = "grep -ho '\"format\": *[0-9]*' /srv/brickyard/ns?/state/namespace.json | tr -dc 0-9";
    // Cluster version 3 has format 1, and each later version has the next.
    let formats_of = |version: u16| (version - 2).to_string().repeat(3);
    let status = format!("upgrade status {}", admin());
    let previous = V0_4_0.cluster_version;
    cluster.servers[0].stop()?;
    cluster.servers[0].start()?;
    node.expect_json(&status, &json!({ "cluster_version": previous }))?;
    node.expect(formats, &formats_of(previous))?;

    let protocol = node.protocol()?;
    let finalized = json!({ "cluster_version": protocol, "previous": previous, "evicted": [] });
    eventually(|| node.expect_json(&format!("upgrade finalize {}", admin()), &finalized))?;
    node.expect_json(&status, &json!({ "cluster_version": protocol }))?;
    eventually(|| node.expect(formats, &formats_of(protocol)))?;
    node.expect("cd tree; echo new >written && sync written && cat written", "new")
}

/// Adds a master, an agent and a dashboard to a running three-member cluster, and scrapes every role.
fn verify_metric_names(node: &Node) -> Result<()> {
    // Some metrics exist only on a host with a temperature sensor or a local disk, or while an alert is active.
    node.shell(
        r#"mount -t tmpfs none /sys/class; mkdir -p /sys/class/hwmon/0 /mnt/disk /srv/alerts
        echo 40000 >/sys/class/hwmon/0/temp1_input
        mount -t tmpfs /dev/disk /mnt/disk
        printf '[[metric]]\nname = "temperature"\nabove = 30\n[rule.metric]\nafter = "0s"\n' >/srv/alerts/alerts.toml"#,
    )?;
    let root = "--root /mnt/brickyard/.cluster";
    let master = node.spawn(&format!("master {root} --metrics 127.0.0.1:9301"))?;
    eventually(|| node.shell("brickyard master status --json | grep '\"term\"'").map(drop))?;
    let agent = node.spawn(&format!("agent {root} --spool /srv/spool --metrics 127.0.0.1:9302"))?;
    let dashboard = node.start(&format!("dashboard {root} {} --alerts /srv/alerts", admin()))?;
    eventually(|| node.shell("brickyard metric set answer 42").map(drop))?;

    let released = std::fs::read_to_string(format!("{RELEASED}/metrics.txt"))?;
    let mut missing: BTreeSet<&str> = released.lines().collect();
    ensure!(missing.len() > 100, "the list has only {} names", missing.len());
    eventually(|| {
        // The agent takes a sample only every 10 s, so faster scrapes would waste processor time.
        let scrape = "sleep 0.5; curl -sS --noproxy '*' 127.0.0.1:{9001,9101,9200,9301,9302,7080}/metrics";
        for name in node.shell(scrape)?.lines().filter_map(|line| line.split(['{', ' ']).next()) {
            missing.remove(name);
        }
        ensure!(missing.is_empty(), "released metrics are missing: {missing:?}");
        Ok(())
    })?;
    stop(&mut [dashboard, agent, master])
}

#[test]
fn the_scheduler_commands_keep_their_released_flags() -> Result<()> {
    for line in std::fs::read_to_string(format!("{RELEASED}/scheduler-flags.txt"))?.lines() {
        let mut words = line.split(' ');
        let help = Run::new(binary()?).args(words.next()).arg("--help").ok()?.text();
        let documented: BTreeSet<&str> =
            help.split(|c: char| !(c.is_alphanumeric() || "-_@".contains(c))).collect();
        let missing: Vec<&str> = words.filter(|flag| !documented.contains(flag)).collect();
        ensure!(missing.is_empty(), "{line}: the help lacks {missing:?}");
    }
    Ok(())
}
