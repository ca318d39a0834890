//! `brickyard namespace backup` and `restore` on real clusters.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::{Workshop, binary};
use brickyard_tests::expected::{LOST_WRITES, ROLLBACK};
use brickyard_tests::fleet::{Fleet, ROOT};
use brickyard_tests::hosts::Process;
use brickyard_tests::machine::Machine;
use brickyard_tests::netns::World;
use brickyard_tests::page::{Step, steps};
use brickyard_tests::{Cluster, HostCluster, Options, Run, Shape, seed, uncached, wait};
use serde_json::Value;

use crate::slow::namespace::scheduler_rollback::Workload;

const LIMIT: Duration = Duration::from_secs(90);
/// Epochs of adopted maps are beyond this.
const ADOPTED_EPOCH: u64 = 1 << 20;

/// Every third file is too large for inline data.
fn content(number: u64) -> Vec<u8> {
    seed::bytes(number, 0, if number.is_multiple_of(3) { 50_000 } else { 3000 })
}

fn write(dir: &Path, number: u64) -> Result<()> {
    let path = dir.join(number.to_string());
    fs::write(&path, content(number))?;
    Ok(fs::File::open(path)?.sync_all()?)
}

fn verify(dir: &Path, count: u64) -> Result<()> {
    for number in 0..count {
        ensure!(
            uncached::read(dir.join(number.to_string()))? == content(number),
            "file {number} reads wrong"
        );
    }
    Ok(())
}

fn fails(run: Run, message: &str) -> Result<()> {
    let error = run.run()?.exited_with(&[1])?.error_text();
    ensure!(error.contains(message), "{message:?} is not in: {error}");
    Ok(())
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Whether a restored cluster works. Data is lost as soon as a job's waiter reads a file of the queue that was deleted
/// since the backup.
fn serves(status: &Value) -> bool {
    status["health"] == "healthy" || status["health"] == "lost"
}

/// Carries out steps of a page, and returns their output.
fn follow(machines: &mut BTreeMap<String, Machine>, all: Vec<Step>) -> Result<String> {
    let mut transcript = String::new();
    for step in all {
        match step {
            Step::Run(name, line) => {
                transcript += &machines.get_mut(&name).context("no such machine")?.shell(&line)?
            }
            Step::Save(name, _, unit) => {
                let line =
                    unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).context("no ExecStart")?;
                machines.get_mut(&name).context("no such machine")?.shell(line)?;
            }
            Step::Copy(file, to) => {
                for name in to {
                    fs::copy(machines["master1"].file(&file)?, machines[&name].file(&file)?)?;
                }
            }
            Step::Empty(name, dir) => fs::remove_dir_all(machines[&name].file(&dir)?)?,
            Step::Healthy => wait::until_true("the cluster serves", LIMIT, || {
                let done = machines["master1"].run("brickyard").args(["status", "--json"]).ok()?;
                Ok(serves(&serde_json::from_slice(&done.stdout)?))
            })?,
            other => bail!("not expected on this page: {other:?}"),
        }
    }
    Ok(transcript)
}

/// The cluster is that of the install page, up to its first mount. The mount stays through the restore. Master and agent
/// stop before it, so the backup has their locks, and the files of its queue have lost their data.
#[test]
fn the_backup_page_is_true() -> Result<()> {
    let (workshop, mut world, mut machines) = (Workshop::new()?, World::new()?, BTreeMap::new());
    for name in ["master1", "disk1", "disk2", "disk3", "node1"] {
        let mut machine = Machine::new(name, &world.host()?, &workshop.dir(name)?)?;
        machine.shell("mkdir /srv/brickyard/disk1")?;
        machines.insert(name.to_owned(), machine);
    }
    let mut all = steps("admin/install.md")?;
    let mount = all.iter().position(|step| matches!(step, Step::Run(_, line) if line.starts_with("mount ")));
    all.truncate(mount.context("the page mounts nothing")? + 1);
    let on_client = |line: &str| Step::Run("node1".into(), line.into());
    all.push(on_client("seq 100000 >/mnt/brickyard/file && sync /mnt/brickyard/file"));
    let systemctl = |verb: &str| {
        ["master", "agent"].map(|role| on_client(&format!("systemctl {verb} brickyard-{role}"))).into()
    };
    follow(&mut machines, all)?;
    follow(&mut machines, systemctl("start"))?;
    Workload(&machines["node1"]).before_backup()?;

    let mut backup = steps("admin/namespace-backup.md")?;
    let mut from = |command: &str| {
        let at = backup.iter().position(|step| matches!(step, Step::Run(_, line) if line.contains(command)));
        at.map(|at| backup.split_off(at)).with_context(|| format!("the page has no {command:?}"))
    };
    let review = from("/held")?;
    let restore = from("systemctl stop")?;
    let mut transcript = follow(&mut machines, backup)?;
    Workload(&machines["node1"]).after_backup()?;
    follow(&mut machines, systemctl("stop"))?;
    // Each brick frees a deleted file by itself. A rollback in between would bring it back with replicas that differ.
    wait::until_true("the deleted files are freed", LIMIT, || {
        let done = machines["master1"].run("brickyard").args(["status", "--json"]).ok()?;
        let status: Value = serde_json::from_slice(&done.stdout)?;
        Ok(status["orphans"] == 0 && status["trims"] == 0)
    })?;
    transcript += &follow(&mut machines, restore)?;
    // The mount learns of the rollback a moment after the bricks.
    let count = "getfattr --absolute-names --only-values -n user.brickyard.rollbacks /mnt/brickyard";
    Workload(&machines["node1"]).until(&format!("[ $({count}) -gt 0 ] && echo noticed"), "noticed")?;
    let refusal = Workload(&machines["node1"]).sh("! brickyard qstat 2>&1")?;
    ensure!(refusal.contains("start a master"), "{refusal}");
    follow(&mut machines, systemctl("start"))?;
    Workload(&machines["node1"]).after_restore(&[])?;
    follow(&mut machines, review)?;
    follow(&mut machines, systemctl("stop"))?;

    let last = [
        "dd if=/mnt/brickyard/file iflag=direct bs=1M | cmp - <(seq 100000)",
        "touch /mnt/brickyard/new",
        "rm -r /mnt/brickyard/.cluster/rollback.*",
        "umount /mnt/brickyard",
    ];
    follow(&mut machines, last.map(on_client).into())?;
    // The code 4 is for the files that the scheduler has created since the backup.
    follow(&mut machines, vec![Step::Run("master1".into(), "brickyard check || [ $? = 4 ]".into())])?;
    for promised in ["is intact", "restored /mnt/backup"] {
        ensure!(transcript.contains(promised), "{promised:?} is not in:\n{transcript}");
    }
    machines.values_mut().try_for_each(Machine::stop)
}

/// A writer runs during the backup, and a brick joins after it. Master, agent, a service and a job run through the restore.
#[test]
fn three_lost_servers_are_restored_from_a_backup() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 2, replicas: 2 })?;
    cluster.allow_log("a brick has seen a map that this state does not know");
    (1..3).try_for_each(|number| cluster.add_member(number))?;
    cluster.start_mount()?;
    let mut fleet = Fleet::on(cluster, &["standard"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[0])?;
    let workload = Workload(&fleet.nodes[0].machine);
    workload.before_backup()?;
    workload.sh("waiter long 'until [ -e open ]; do sleep 0.1; done; exit 5'")?;
    workload.until("cat ran", "long")?;
    let cluster = &mut fleet.storage;
    let (dest, dir) =
        (cluster.workshop().path().join("backups"), cluster.workshop().path().join("namespace"));
    let (written, is_done, mount) =
        (AtomicU64::new(0), AtomicBool::new(false), cluster.mountpoint().to_owned());
    let before = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                write(&mount, written.load(Ordering::SeqCst))?;
                written.fetch_add(1, Ordering::SeqCst);
            }
            anyhow::Ok(())
        });
        let back_up = || {
            wait::until_true("files are written", LIMIT, || Ok(written.load(Ordering::SeqCst) >= 20))?;
            let before = written.load(Ordering::SeqCst);
            cluster.admin(&["namespace", "backup"])?.arg(&dest).ok().map(|_| before)
        };
        let before = back_up();
        is_done.store(true, Ordering::SeqCst);
        writer.join().ok().context("the writer panicked")?.and(before)
    })?;
    workload.after_backup()?;
    // A removal that is in flight at the loss takes effect after the restore, and job 3 then counts as ended.
    workload.until(&format!("cd {ROOT}/jobs; test -e ids/3 -o -e spool/3 || echo removed"), "removed")?;
    workload.sh(&format!("sync {ROOT}/jobs/ids {ROOT}/jobs/spool"))?;
    cluster.add_brick(2)?;
    let (host, program) = (cluster.namespace.host().clone(), binary()?);
    let listen = cluster.namespace_address().to_string();
    let restore = || {
        host.run(&program)
            .args(["namespace", "restore", "--listen", &listen])
            .arg(&dest)
            .arg("--dir")
            .arg(&dir)
    };
    cluster.namespace.kill9()?;
    fs::remove_dir_all(&dir)?;
    fails(restore(), "still runs at")?;
    ensure!(!dir.exists());
    cluster.members.iter_mut().try_for_each(Process::kill9)?;
    cluster.members.clear();
    restore().ok()?;
    fails(restore(), "is not empty")?;
    cluster.namespace.start()?;
    wait::until_true("the bricks' map is adopted", LIMIT, || {
        let status = cluster.status()?;
        Ok(status["map_epoch"].as_u64() > Some(ADOPTED_EPOCH) && serves(&status))
    })?;
    ensure!(cluster.status()?["bricks"].as_array().map(Vec::len) == Some(3), "the later brick is unknown");
    verify(&mount, before)?;
    cluster.add_member(3)?;
    write(&mount, 1_000_000)?;
    workload.after_restore(&["long"])?;
    workload.sh("touch open")?;
    workload.until("cat long.waiter", "waiter exits with 5")?;
    workload.until(&format!("cat {ROOT}/rollback.*/held"), "3\n4")?;
    fleet.storage.allow_logs(&[LOST_WRITES, ROLLBACK]);
    fleet.storage.allow_log("the namespace was rolled back");
    fleet.storage.allow_log("the rollback has lost");
    fleet.finish()
}

/// Also: a killed backup, a full destination and a damaged backup cost no earlier backup.
#[test]
fn up_is_restored_from_its_backup() -> Result<()> {
    let mut cluster = Cluster::start(Options { bricks: Some(2), ..Options::default() })?;
    let (dest, data, program) =
        (cluster.workshop().path().join("backups"), cluster.data().to_owned(), binary()?);
    (0..50).try_for_each(|number| write(cluster.mount(), number))?;
    let namespace = |verb: &str, path: &Path| Run::new(&program).args(["namespace", verb]).arg(path);
    let back_up =
        |dest: &Path| namespace("backup", dest).args(["--keep", "2", "--json", "--data"]).arg(&data);
    let made = || Ok::<Value, anyhow::Error>(serde_json::from_slice(&back_up(&dest).ok()?.stdout)?);
    let (first, second) = (made()?, made()?);
    let both = entries(&dest)?;
    fails(back_up(&cluster.mount().join("backups")), "Brickyard filesystem")?;

    // The kernel kills the command when the file reaches 4 KiB.
    let limited =
        Run::new("prlimit").args(["--fsize=4096", "--core=0"]).arg(&program).args(["namespace", "backup"]);
    let killed = limited.arg(&dest).args(["--keep", "1", "--data"]).arg(&data).run()?;
    ensure!(killed.status.signal().is_some(), "{killed:?}");
    let left = entries(&dest)?;
    ensure!(left[1..] == both && fs::metadata(&left[0])?.len() == 4096, "{left:?}");
    ensure!(namespace("verify", &dest).ok()?.text().contains(second["backup"].as_str().context("no path")?));

    let small = cluster.workshop().dir("small")?;
    let script = r#"mount -t tmpfs -o size=$(stat -c %s "$1"),mode=700 none "$2" && cp "$1" "$2"
        "$0" namespace backup "$2" --keep 1 --data "$3"; code=$?; ls -A "$2"; exit $code"#;
    let full =
        Run::new("unshare").args(["--mount", "sh", "-c", script]).args([&program, &both[0], &small, &data]);
    let full = full.run()?.exited_with(&[1])?;
    ensure!(full.error_text().contains("No space left") && both[0].ends_with(full.text()), "{full:?}");

    let third = made()?;
    ensure!(third["removed"][0] == first["backup"] && entries(&dest)?.len() == 2, "{third}");
    let (older, newest) = (&both[1], Path::new(third["backup"].as_str().context("no path")?));
    let mut bytes = fs::read(newest)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(newest, bytes)?;
    fails(namespace("verify", &dest), "is damaged")?;

    let restore = |backup: &Path| namespace("restore", backup).arg("--dir").arg(&data);
    fails(restore(older), "in use")?;
    cluster.stop()?;
    fails(restore(older), "move it away")?;
    fs::remove_dir_all(data.join("namespace"))?;
    ["cluster.json", "ca.pem", "admin.cred"].iter().try_for_each(|name| fs::remove_file(data.join(name)))?;
    let remains = entries(&data)?;
    fails(restore(&dest), "is damaged")?;
    ensure!(entries(&data)? == remains);
    restore(older).ok()?;
    cluster.up()?;
    verify(cluster.mount(), 50)?;
    cluster.check()?;
    cluster.finish()
}
