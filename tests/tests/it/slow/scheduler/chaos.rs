//! Jobs flow while masters, agents, mounts and whole hosts are killed, paused and cut off.
//!
//! `BRICKYARD_CHAOS_SECONDS` and `BRICKYARD_CHAOS_JOBS` set the size of the run; `./dev chaos` runs a long one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{Account, Fleet, LIMIT, Node, SHORT_TIMEOUTS, WORK};
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::wait;
use rustix::process::Signal;

/// Notes its start on the local disk, where no fault can hide it. Then it writes its process number to a file on the
/// mount. A long job does so again at its end.
const JOB: &str = r#"
echo $JOB_ID >>"$1"
echo $$ >>"trace.$JOB_ID"
[ "$2" = 0 ] || { sleep "$2"; echo $$ >>"trace.$JOB_ID"; }
"#;

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillMaster,
    PauseMaster,
    KillAgent,
    PauseAgent,
    KillMount,
    PauseMount,
    CrashHost,
    PauseHost,
    CutHost,
}

impl Fault {
    const ALL: [Fault; 9] = {
        use Fault::*;
        [KillMaster, PauseMaster, KillAgent, PauseAgent, KillMount, PauseMount, CrashHost, PauseHost, CutHost]
    };

    fn inflict(self, node: &mut Node) -> Result<()> {
        match self {
            Fault::KillMaster => node.master.kill9(),
            Fault::PauseMaster => node.master.signal(Signal::STOP),
            Fault::KillAgent => node.agent.kill9(),
            Fault::PauseAgent => node.agent.signal(Signal::STOP),
            Fault::KillMount => node.mount.kill9(),
            Fault::PauseMount => node.mount.signal(Signal::STOP),
            Fault::CrashHost => node.crash(),
            Fault::PauseHost => {
                node.machine.signal_all(Signal::STOP, &[]);
                Ok(())
            }
            Fault::CutHost => node.machine.host().cut(),
        }
    }
}

/// Ends any fault, and starts what an administrator would start.
fn mend(node: &mut Node) -> Result<()> {
    node.machine.host().heal()?;
    node.machine.signal_all(Signal::CONT, &[]);
    if !node.mount.runs() {
        node.remount()?;
    }
    if !node.agent.runs() {
        node.agent.spawn()?;
    }
    Ok(())
}

/// Plays systemd. A master exits when it has lost its lock; an agent has no reason to exit.
fn restart_masters(nodes: &mut [Node]) -> Result<()> {
    for node in nodes {
        ensure!(node.agent.try_end()?.is_none(), "the agent of {} has ended", node.name());
        if node.master.try_end()?.is_some() {
            let said = node.master.log().tail(3);
            ensure!(
                said.contains("has lost the lock") || said.contains("Input/output error"),
                "a master has ended: {said}"
            );
        }
        if !node.master.runs() {
            node.master.spawn()?;
        }
    }
    Ok(())
}

/// Inflicts every kind of fault in a shuffled order, for as long as jobs are submitted. Returns how many there were.
fn inflict_faults(
    nodes: &mut [Node],
    observer: &Node,
    go_on: impl Fn() -> bool,
    rng: &mut Rng,
) -> Result<usize> {
    let (mut left, mut count) = (Vec::new(), 0);
    while go_on() {
        if left.is_empty() {
            left.extend(Fault::ALL);
        }
        let fault = left.swap_remove(rng.below(left.len() as u64) as usize);
        let (mut victim, time) = (rng.below(nodes.len() as u64) as usize, rng.between(500, 13_000));
        // The host of the active master is the most interesting victim.
        let status: serde_json::Value =
            serde_json::from_str(&observer.sh("brickyard master status --json || true")?)?;
        if rng.chance(60) {
            victim = nodes.iter().position(|node| status["active"]["host"] == node.name()).unwrap_or(victim);
        }
        eprintln!("{fault:?} on node{victim} for {time} ms");
        fault.inflict(&mut nodes[victim])?;
        std::thread::sleep(Duration::from_millis(time));
        mend(&mut nodes[victim])?;
        std::thread::sleep(Duration::from_millis(rng.between(100, 1000)));
        restart_masters(nodes)?;
        count += 1;
    }
    Ok(count)
}

/// Submits jobs at an even pace, and reads the queue in between. Returns whether each accepted job is rerunnable.
fn submit(node: &Node, starts: &str, jobs: u64, until: Instant, mut rng: Rng) -> Result<BTreeMap<u64, bool>> {
    /// Jobs between two readings of the queue.
    const BATCH: u64 = 20;
    /// Submission waits while the queue is longer, so a slow machine only makes the run longer.
    const QUEUED_MAX: usize = 100;
    let mut accepted = BTreeMap::new();
    for left in (1..=jobs.div_ceil(BATCH)).rev() {
        let next = Instant::now() + until.saturating_duration_since(Instant::now()) / left as u32;
        let reruns: Vec<bool> = (0..BATCH).map(|_| rng.chance(50)).collect();
        let mut qsub = |rerun: &bool| {
            let (seconds, output) = if rng.chance(15) { (3, "output") } else { (0, "/dev/null") };
            let rerun = if *rerun { "y" } else { "n" };
            format!("brickyard qsub -terse -cwd -j y -o {output} -r {rerun} job {starts} {seconds}\n")
        };
        let lines: Vec<String> = reruns.iter().map(&mut qsub).collect();
        let clients = lines.chunks(7).map(|lines| || node.sh(&lines.concat()));
        let ids = wait::together(clients.collect())?.join("\n");
        for (id, rerun) in ids.lines().zip(reruns) {
            ensure!(accepted.insert(id.parse()?, rerun).is_none(), "the number {id} was given out twice");
        }
        wait::until_true("the queue shrinks", LIMIT, || {
            let queue = node.sh("brickyard qstat -u '*'").context("the queue is not readable")?;
            let is_long = queue.lines().count() > QUEUED_MAX;
            std::thread::sleep(Duration::from_secs(is_long.into()));
            Ok(!is_long)
        })?;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    Ok(accepted)
}

fn judge(rerun: bool, starts: usize, accounts: &[&Account], trace: &str) -> Result<()> {
    let (last, earlier) = accounts.split_last().context("it has no accounting line")?;
    ensure!(
        earlier.iter().all(|account| account.lost) && (rerun || earlier.is_empty()),
        "it has ended twice"
    );
    ensure!(starts <= accounts.len(), "a run is not accounted");
    ensure!(last.lost || starts > 0, "it is accounted as ended but never ran");
    ensure!(!(rerun && last.lost), "it was not run again");
    let mut writers: Vec<&str> = trace.lines().collect();
    writers.dedup();
    let turns = writers.len();
    writers.sort_unstable();
    writers.dedup();
    ensure!(writers.len() == turns, "an old run has written after a new one had begun");
    Ok(())
}

#[test]
fn every_job_ends_once_whatever_fails() -> Result<()> {
    let seed = seed::of_this_run()?;
    let (seconds, jobs) = (setting("BRICKYARD_CHAOS_SECONDS", 30)?, setting("BRICKYARD_CHAOS_JOBS", 120)?);
    let mut fleet = Fleet::start(&["ha", "ha", "standard", "standard"])?;
    fleet.start_masters(&[0, 1, 2], SHORT_TIMEOUTS)?;
    fleet.start_agents(&[0, 1, 2])?;
    let (starts, until) = (fleet.local("starts"), Instant::now() + Duration::from_secs(seconds));
    let (victims, [observer]) = fleet.nodes.split_at_mut(3) else { unreachable!("there are four nodes") };
    observer.write(&format!("{WORK}/job"), JOB)?;
    observer.sh("mkdir output")?;
    let (accepted, faults) = std::thread::scope(|scope| {
        let submitter = scope.spawn(|| submit(observer, &starts, jobs, until, Rng::new(!seed)));
        let faults = inflict_faults(victims, observer, || !submitter.is_finished(), &mut Rng::new(seed));
        anyhow::Ok((submitter.join().ok().context("the submitter has panicked")??, faults?))
    })?;
    fleet.drain(3)?;

    let (accounts, starts) = (fleet.accounts(3)?, std::fs::read_to_string(starts)?);
    for (job, rerun) in &accepted {
        let own: Vec<&Account> = accounts.iter().filter(|account| account.job == *job).collect();
        let started = starts.lines().filter(|line| line.parse() == Ok(*job)).count();
        let trace = fleet.nodes[3].machine.path(&format!("{WORK}/trace.{job}"));
        let trace = if trace.try_exists()? { std::fs::read_to_string(trace)? } else { String::new() };
        judge(*rerun, started, &own, &trace).with_context(|| {
            format!("job {job}, rerunnable: {rerun}, {started} starts, {own:?}, trace {trace:?}")
        })?;
    }
    let count = |is: fn(&&Account) -> bool| accounts.iter().filter(is).count();
    let (succeeded, lost) = (count(|account| account.succeeded), count(|account| account.lost));
    eprintln!(
        "{} jobs, {faults} faults: {succeeded} runs succeeded, {lost} were lost, of {}",
        accepted.len(),
        accounts.len()
    );
    ensure!(accepted.len() as u64 >= jobs && succeeded > accepted.len() / 2);
    for node in &mut fleet.nodes[..3] {
        // A master that has lost its lock in the last fault has exited.
        node.master.try_end()?;
    }
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}
