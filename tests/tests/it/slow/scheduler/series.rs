//! Arrays of short tasks, which a shepherd runs as a series: what they cost, and faults in the middle of one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Fleet, ROOT, SHORT_TIMEOUTS};
use brickyard_tests::{HostCluster, figure, metrics};

/// The master is on the first machine, and the agent on the second.
fn start(settings: &str) -> Result<Fleet> {
    let mut fleet = Fleet::start(&["ha", "ha"])?;
    fleet.start_masters(&[0], settings)?;
    fleet.start_agents(&[1])?;
    Ok(fleet)
}

#[test]
fn a_thousand_tasks_take_few_log_entries() -> Result<()> {
    const TASKS: u64 = 1_000;
    let mut storage = HostCluster::prepare_with_bricks(Fleet::SHAPE)?;
    storage.namespace.stop()?;
    storage.namespace.add_args(["--metrics", metrics::ADDRESS]);
    storage.namespace.start()?;
    let mut fleet = Fleet::on(storage, &["ha", "ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[1])?;
    let count = || -> Result<u64> {
        let page = metrics::page(fleet.storage.namespace.host())?;
        let value = page.lines().find_map(|line| line.strip_prefix("brickyard_namespace_commands_total "));
        Ok(value.context("no counter of commands")?.parse()?)
    };
    // A new cluster creates the files of its metrics.
    fleet.nodes[0]
        .until(&format!("cd {ROOT}/metrics; [ -s hosts/node1 -a -s queues/all.q ] && echo made"), "made")?;
    let before = count()?;
    // A task is the child of its shepherd, so these are all processes that the host starts.
    let pids = fleet.local("pids");
    let array = format!("--array 1-{TASKS} -o /dev/null --wrap 'echo $$ $PPID >>{pids}'");
    fleet.nodes[0].sh(&format!("brickyard sbatch --wait {array}"))?;
    let entries = count()? - before;
    let processes = BTreeSet::from_iter(std::fs::read_to_string(pids)?.split_whitespace()).len() as u64;
    figure::record("log entries for 1,000 tasks", entries as f64, "")?;
    figure::record("processes for 1,000 tasks", processes as f64, "")?;
    ensure!((1..TASKS / 4).contains(&entries), "{entries} log entries");
    ensure!((TASKS..TASKS + TASKS / 20).contains(&processes), "{processes} processes");
    ensure!(fleet.accounts(0)?.iter().filter(|end| end.succeeded).count() as u64 == TASKS);
    fleet.finish()
}

const TASKS: u64 = 400;
/// Each run notes its name, and exits with the number of the task's earlier runs. `$1` is a local directory.
///
/// One run in the middle of a series stops its shepherd, which keeps the series open. When `$1/go` appears, it tries to write.
const SCRIPT: &str = r#"#!/bin/sh
grep -qs "^1\.$SLURM_ARRAY_TASK_ID\." $1/runs && [ ${SLURM_RESTART_COUNT:-0} = 0 ] && echo $BRICKYARD_RUN >>$1/uncounted
echo $BRICKYARD_RUN >>$1/runs
if [ $SLURM_ARRAY_TASK_ID -ge 100 -a ${BRICKYARD_SPOOL_DIR##*/} != $BRICKYARD_RUN ] && mkdir $1/once 2>/dev/null; then
    kill -STOP $PPID
    echo $PPID >$1/shepherd
    until [ -e $1/go ]; do sleep 0.1; done
    (echo late >written; echo status $? >$1/tried)
fi
exit $((${BRICKYARD_RUN##*.} - 1))
"#;

/// Returns when that run has stopped its shepherd, with the local directory and the shepherd's pid.
fn begin_array(fleet: &Fleet) -> Result<(String, String)> {
    let dir = fleet.local("array");
    std::fs::create_dir(&dir)?;
    fleet.nodes[0].write("/mnt/brickyard/work/task", SCRIPT)?;
    fleet.nodes[0].sh(&format!("brickyard sbatch --array 1-{TASKS} -o /dev/null task {dir}"))?;
    fleet.nodes[1].until(&format!("[ -s {dir}/shepherd ] && echo stopped"), "stopped")?;
    let shepherd = std::fs::read_to_string(format!("{dir}/shepherd"))?.trim().to_owned();
    Ok((dir, shepherd))
}

/// Checks that each task has one end, which is that of its last run. Returns how many tasks have run more than once.
fn judge(fleet: &Fleet, dir: &str) -> Result<usize> {
    fleet.drain(0)?;
    ensure!(
        !std::fs::exists(format!("{dir}/uncounted"))?,
        "a task has run again without a count of restarts"
    );
    let mut runs: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for name in std::fs::read_to_string(format!("{dir}/runs"))?.lines() {
        let (task, run) = name.strip_prefix("1.").and_then(|rest| rest.split_once('.')).context("no run")?;
        ensure!(runs.entry(task.parse()?).or_default().insert(run.parse()?), "{name} has begun twice");
    }
    let last_runs =
        runs.iter().flat_map(|(task, runs)| runs.last().map(|last| format!("{task} {}", last - 1)));
    // The fields `failed`, `task_number` and `exit_status`. A run that is lost has a line that is not the task's end.
    let ends =
        fleet.nodes[0].sh(&format!("awk -F: '$12 == 0 {{ print $36, $13 }}' {ROOT}/accounting | sort -n"))?;
    ensure!(runs.len() as u64 == TASKS && ends.lines().eq(last_runs), "{runs:?}\n{ends}");
    Ok(runs.values().filter(|runs| runs.len() > 1).count())
}

#[test]
fn a_killed_shepherd_loses_only_its_present_run() -> Result<()> {
    let fleet = start("")?;
    let (dir, shepherd) = begin_array(&fleet)?;
    fleet.nodes[1].sh(&format!("kill -KILL {shepherd}"))?;
    ensure!(judge(&fleet, &dir)? == 1);
    fleet.nodes[0].until(&format!("echo $(ls {ROOT}/hosts/node1/assign)."), "runs.")?;
    fleet.finish()
}

#[test]
fn a_series_outlives_its_agent_and_the_master() -> Result<()> {
    for is_master in [false, true] {
        let mut fleet = start("")?;
        let (dir, shepherd) = begin_array(&fleet)?;
        let process = if is_master { &mut fleet.nodes[0].master } else { &mut fleet.nodes[1].agent };
        process.kill9()?;
        process.spawn()?;
        fleet.nodes[1].sh(&format!("touch {dir}/go; kill -CONT {shepherd}"))?;
        ensure!(judge(&fleet, &dir)? == 0);
        ensure!(fleet.nodes[0].sh("cat written")? == "late");
        fleet.finish()?;
    }
    Ok(())
}

#[test]
fn the_series_of_a_dead_host_go_on_elsewhere() -> Result<()> {
    let mut fleet = start(SHORT_TIMEOUTS)?;
    let (dir, _) = begin_array(&fleet)?;
    fleet.nodes[1].crash()?;
    fleet.start_agents(&[0])?;
    ensure!(judge(&fleet, &dir)? >= 1);
    // The host finds runs in its spool that have ended elsewhere.
    fleet.nodes[1].remount()?;
    fleet.nodes[1].agent.spawn()?;
    fleet.nodes[1].until("echo $(ls /srv/brickyard/spool/runs)-none", "-none")?;
    judge(&fleet, &dir)?;
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}

#[test]
fn a_fenced_series_writes_nothing_and_begins_no_run() -> Result<()> {
    let mut fleet = start(SHORT_TIMEOUTS)?;
    let (dir, shepherd) = begin_array(&fleet)?;
    fleet.nodes[1].agent.kill9()?;
    fleet.start_agents(&[0])?;
    ensure!(judge(&fleet, &dir)? >= 1);
    let runs = std::fs::read(format!("{dir}/runs"))?;
    fleet.nodes[1].sh(&format!("touch {dir}/go"))?;
    let tried = fleet.nodes[1].until(&format!("cat {dir}/tried"), "status")?;
    ensure!(tried != "status 0" && fleet.nodes[0].sh("ls")? == "task", "{tried}");
    fleet.nodes[1].sh(&format!("kill -CONT {shepherd}"))?;
    fleet.nodes[1]
        .until(&format!("grep -qs '^State:.[^Z]' /proc/{shepherd}/status || echo ended"), "ended")?;
    ensure!(std::fs::read(format!("{dir}/runs"))? == runs, "the shepherd has begun another run");
    fleet.finish()
}
