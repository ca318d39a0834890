//! An ordinary user who misuses the control directory borrows no identity, and stops no master, agent or failover.
//!
//! `BRICKYARD_HOSTILE_MOVES` is the number of moves of each player. The seed fixes the players' choices, but not how their
//! moves interleave.

mod forgery;
mod player;

use std::fs::{self};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::fleet::{Fleet, LIMIT, Node, ROOT, WORK};
use brickyard_tests::guests::as_user;
use brickyard_tests::run::NOBODY;
use brickyard_tests::test_dir::setting;
use brickyard_tests::{seed, wait};

use forgery::{Forger, JOB_NAME, METRIC, VM};
use player::{Player, Recording, VICTIM};

/// No lock is broken and no host is down in this test, however slow the machine is.
pub const LONG_TIMEOUTS: &str = "lock_timeout = '10min'\nhost_timeout = '10min'\n";
/// The machines of the players.
const SEATS: [usize; 3] = [0, 0, 1];
/// The most moves of a player before the next failover.
const ROUND_MOVES_MAX: u64 = 500;
/// What a daemon logs when an error has ended its round.
const RESTARTS: [&str; 2] = ["the master restarts", "the agent tries again"];

#[derive(Debug, Clone, Copy)]
enum Order {
    SubmitHonestly,
    Play(u64),
    LockEverything,
}

/// The players' threads. Each ends, and releases its locks, when this is dropped.
struct Players(Vec<(Sender<Order>, Receiver<Result<()>>)>);

impl Players {
    fn start(fleet: &Fleet, seed: u64, forger: &Forger, recordings: &[Recording]) -> Players {
        let start = |(seat, seed): (usize, u64)| {
            let ((order, orders), (report, reports)) = (channel(), channel());
            let machine = fleet.nodes[seat].machine.path("/");
            let (forger, recordings) = (forger.clone(), recordings.to_vec());
            std::thread::spawn(move || {
                let mut player = match Player::enter(&machine, seed, forger, recordings) {
                    Ok(player) => player,
                    Err(error) => return report.send(Err(error)),
                };
                orders.into_iter().try_for_each(|order| match order {
                    Order::SubmitHonestly => report.send(player.submit_honestly()),
                    Order::Play(moves) => report.send(player.play(moves)),
                    Order::LockEverything => report.send(player.lock_everything()),
                })
            });
            (order, reports)
        };
        Players(SEATS.into_iter().zip(seed..).map(start).collect())
    }

    /// Gives all players an order, and calls `meanwhile` until they have carried it out.
    fn order(&self, order: Order, mut meanwhile: impl FnMut() -> Result<()>) -> Result<()> {
        // A player that has ended has left its error in the other channel.
        self.0.iter().for_each(|(orders, _)| _ = orders.send(order));
        for (_, reports) in &self.0 {
            loop {
                match reports.try_recv() {
                    Ok(report) => break report.with_context(|| format!("a player fails at {order:?}"))?,
                    Err(TryRecvError::Empty) => {
                        meanwhile()?;
                        std::thread::sleep(std::time::Duration::from_millis(20));
                    }
                    Err(TryRecvError::Disconnected) => bail!("a player has panicked"),
                }
            }
        }
        Ok(())
    }

    fn lock_everything(&self) -> Result<()> {
        self.order(Order::LockEverything, || Ok(()))
    }
}

/// The cluster, and what the other users have in it.
struct Site {
    fleet: Fleet,
    /// A local directory in which each job leaves a file.
    traces: PathBuf,
    /// The job that the other user holds.
    held: u64,
    /// How many jobs the other user has run.
    jobs: usize,
}

fn victim(node: &Node, script: &str) -> Result<String> {
    node.sh(&as_user("daemon", script))
}

/// A command that submits a job, which appends a line to `trace`.
fn qsub(options: &str, trace: &Path) -> String {
    format!("brickyard qsub -terse -wd / -o /dev/null -j y {options} -b y 'echo >>{}'", trace.display())
}

pub fn until_active(node: &Node) -> Result<()> {
    node.until("brickyard master status --json", &format!("\"active\":{{\"host\":\"{}\"", node.name()))
        .map(drop)
}

impl Site {
    /// Returns also what the players know: a genuine submission, and a genuine command that has released the held job.
    fn start() -> Result<(Site, Forger, Vec<Recording>)> {
        let mut fleet = Fleet::start(&["standard", "standard"])?;
        let traces = PathBuf::from(fleet.local("traces"));
        fleet.start_masters(&[0], LONG_TIMEOUTS)?;
        // Requests wait while there is no master, and jobs wait while there is no agent.
        fleet.nodes[0].master.stop()?;
        let node = &fleet.nodes[0];
        node.sh(&format!("mkdir -m 1777 {}", traces.display()))?;
        let held: u64 = victim(node, &qsub("-h", &traces.join("held")))?.parse()?;
        victim(node, &format!("brickyard qrls {held}; mkdir -m 700 {ROOT}/vms/{VM}"))?;
        let release = node.sh(&format!("find {ROOT}/jobs/incoming -maxdepth 1 -type f -name 'cmd.*'"))?;
        node.sh(&format!("ln {release} release"))?;
        let recordings = vec![(Path::new(WORK).join("release"), release.into())];
        let submit = qsub(&format!("-h -N {JOB_NAME}"), &traces.join(format!("{JOB_NAME}.$JOB_ID")));
        let own = node.sh(&as_user("nobody", &submit))?;
        let genuine = fs::read_to_string(node.machine.path(&format!("{ROOT}/jobs/ids/{own}")))?;
        let key = node.sh(&format!("readlink {ROOT}/jobs/keys/{NOBODY}/key"))?;

        fleet.start_masters(&[0, 1], LONG_TIMEOUTS)?;
        let node = &fleet.nodes[0];
        node.until(&format!("ls {ROOT}/jobs/incoming | grep -c cmd"), "0")?;
        node.until("brickyard qstat -u daemon", " qw ")?;
        victim(node, &format!("brickyard qhold {held}"))?;
        node.until(&format!("ls {ROOT}/jobs/incoming | grep -c cmd"), "0")?;
        fleet.start_agents(&[0])?;
        fleet.nodes[0].sh(&format!(
            "brickyard metric set {METRIC} 1; echo \"command = 'sleep 100000'\" >idle.toml; brickyard service add idle.toml"
        ))?;
        fleet.start_agents(&[1])?;
        Ok((Site { fleet, traces, held, jobs: 0 }, Forger::new(&genuine, &key, held)?, recordings))
    }

    /// The other user runs a job on a machine. Every second job needs a command too.
    fn run_a_job(&mut self, on: usize) -> Result<()> {
        self.jobs += 1;
        let (trace, place) = (self.traces.join(format!("victim.{}", self.jobs)), format!("-l h=node{on}"));
        let script = match self.jobs % 2 {
            0 => qsub(&place, &trace),
            _ => format!("job=$({}); brickyard qrls $job", qsub(&format!("-h {place}"), &trace)),
        };
        victim(&self.fleet.nodes[self.jobs / 2 % 2], &script)?;
        wait::until_true(&format!("the other user's job {} runs", self.jobs), LIMIT, || {
            self.check_traces()?;
            Ok(trace.exists())
        })
    }

    /// Each job has run at most once, and as the user who sent it.
    fn check_traces(&self) -> Result<()> {
        for entry in fs::read_dir(&self.traces)? {
            let entry = entry?;
            let (name, meta) = (entry.file_name().to_string_lossy().into_owned(), entry.metadata()?);
            ensure!(name != "held", "the held job was released");
            let sender = if name.starts_with(JOB_NAME) { NOBODY } else { VICTIM };
            ensure!(meta.uid() == sender, "the job {name} of uid {sender} ran as uid {}", meta.uid());
            ensure!(meta.len() <= 1, "the job {name} ran {} times", meta.len());
        }
        Ok(())
    }

    /// No forgery has had an effect, and no daemon has failed.
    fn check(&mut self) -> Result<()> {
        self.check_traces()?;
        let node = &self.fleet.nodes[1];
        let listed = node.sh("brickyard qstat -u '*'")?;
        // The columns are the number, the priority, the name, the user and the state.
        let jobs = Vec::from_iter(listed.lines().skip(2).map(|line| Vec::from_iter(line.split_whitespace())));
        let is_held = |job: &Vec<&str>| job[0] == self.held.to_string() && job[4] == "hqw";
        ensure!(jobs.iter().any(is_held), "the held job was released or deleted:\n{listed}");
        ensure!(jobs.iter().all(|job| job[2] != JOB_NAME || job[3] == "nobody"), "{listed}");
        let owners = node.sh(&format!("awk -F: '$5 == \"{JOB_NAME}\" {{ print $4 }}' {ROOT}/accounting"))?;
        ensure!(owners.lines().all(|owner| owner == "nobody"), "forged jobs are accounted to {owners}");
        ensure!(node.machine.path(&format!("{ROOT}/vms/{VM}")).is_dir(), "the other user's VM was deleted");
        let metrics: serde_json::Value =
            serde_json::from_str(&node.sh("brickyard metric list --host node0 --json")?)?;
        ensure!(metrics[METRIC]["value"] == 1.0, "the administrator's metric has changed: {metrics}");
        for process in self.fleet.nodes.iter_mut().flat_map(|node| [&mut node.master, &mut node.agent]) {
            ensure!(process.try_end()?.is_none(), "{} has ended", process.name());
            let has_failed = RESTARTS.iter().any(|words| process.log().warned(words));
            ensure!(!has_failed, "{} has failed in a round", process.name());
        }
        Ok(())
    }

    /// Kills the master and stops the agent on the machine that has the master's lock and the service. Then starts both.
    fn fail_over(&mut self, from: usize, players: &Players) -> Result<()> {
        let to = 1 - from;
        players.lock_everything()?;
        self.fleet.nodes[from].master.kill9()?;
        self.fleet.nodes[from].agent.stop()?;
        // This includes the files on which the two have just held locks.
        players.lock_everything()?;
        let node = &self.fleet.nodes[to];
        until_active(node)?;
        node.until("brickyard master status --json", "\"standbys\":[]")?;
        node.until("brickyard service show idle", &format!("up on node{to}\nstandby: none"))?;
        self.run_a_job(to)?;

        self.fleet.nodes[from].master.spawn()?;
        self.fleet.nodes[from].agent.spawn()?;
        let node = &self.fleet.nodes[from];
        node.until("brickyard master status --json", &format!("\"standbys\":[{{\"host\":\"node{from}\""))?;
        node.until("brickyard service show idle", &format!("standby: node{from}"))?;
        self.run_a_job(from)
    }
}

#[test]
fn a_user_borrows_no_identity_and_stops_no_daemon() -> Result<()> {
    let (seed, moves) = (seed::of_this_run()?, setting("BRICKYARD_HOSTILE_MOVES", 32)?);
    let (mut site, forger, recordings) = Site::start()?;
    let players = Players::start(&site.fleet, seed, &forger, &recordings);
    // The forgeries differ from this job only in their owner and their proof.
    players.order(Order::SubmitHonestly, || Ok(()))?;
    wait::until_true("a player's own job runs", LIMIT, || Ok(fs::read_dir(&site.traces)?.next().is_some()))?;
    let rounds = moves.div_ceil(ROUND_MOVES_MAX);
    for active in [0, 1].into_iter().cycle().take(rounds as usize) {
        players.order(Order::Play(moves / rounds), || site.run_a_job(site.jobs % 2))?;
        site.fail_over(active, &players)?;
        site.check()?;
    }
    eprintln!("{} jobs of the other user have run", site.jobs);
    drop(players);
    site.fleet.storage.allow_log("an incoming file is rejected");
    site.fleet.storage.allow_log("can't be run here");
    site.fleet.storage.allow_log("refused: not permitted");
    site.fleet.storage.allow_log("stays until the next scan");
    site.fleet.storage.allow_log("cannot be moved");
    site.fleet.storage.allow_log("a file cannot be removed");
    site.fleet.finish()
}
