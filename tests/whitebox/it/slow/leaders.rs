//! Three mounts claim the same names while members of the namespace, the leader most of all, are killed, stopped and cut off, and bricks are
//! killed beside them.
//!
//! Each name goes through a history of its own, and every answer is held against it:
//!
//! ```text
//!            mkdir by each of the three           rename by the one that made it
//!    absent ----------------------------> claimed -------------------------------> owned
//!             one hears yes, two hear               it hears yes
//!             that it exists
//! ```
//!
//! 1. Of the three one hears yes. None would be an answer that was given twice, and differently; two would be a lost change.
//! 2. Whoever looks after an answer sees at least that state, on whatever mount.
//! 3. With each name comes a file that is written beside it, closed, and renamed: whoever sees the one sees the other, with all its bytes.
//! 4. All members come to the same state, byte for byte, whatever was done to them.
//! 5. In the end all names are where they were acknowledged to be, and nothing else is there.
//! 6. The change journal, replayed, has each change once; all answers, of all names and mounts, fit the order of its indexes ([`history`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::history::{self, Call, Stretch};
use brickyard_tests::kernel::{own_files, write_and_close};
use brickyard_tests::netns::Host;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::test_dir::setting;
use brickyard_tests::watch::Watch;
use brickyard_tests::{HostCluster, Run, Shape, figure, still, wait};
use namespace::store::Read;
use namespace::store::db::{Db, Durability};
use namespace::store::hold::DirGuard;
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(60);
const MOUNTS: usize = 3;
/// Of the file that comes with a name.
const FILE_BYTES: usize = 32_000;
/// How long a member is stopped or cut off.
const AWAY: Duration = Duration::from_secs(6);
/// Nobody is further ahead of the others: they are to want the same names.
const MOST_AHEAD: usize = 50;
/// From one fault to the next.
const PERIOD: Duration = Duration::from_secs(5);

/// What is known of a name: only what was acknowledged, or is about to be asked for.
#[derive(Debug, Default, Clone)]
struct Claim {
    tried: usize,
    winner: Option<usize>,
    leaving: bool,
    owned: bool,
}

/// What a mount asks about a name.
#[derive(Debug, Clone, Copy)]
enum Question {
    Claim,
    TakeHome,
    /// Of one that is known to have been made.
    IsShared,
    IsOwned,
}

/// What it hears.
#[derive(Debug, Clone, Copy)]
struct Heard {
    question: Question,
    name: usize,
    yes: bool,
}

#[derive(Debug, Default)]
struct Board {
    calls: Mutex<Vec<Call<Heard>>>,
    claims: Mutex<Vec<Claim>>,
    /// The longest call since it was asked for.
    longest: Mutex<Duration>,
}

impl Board {
    fn lock(&self) -> MutexGuard<'_, Vec<Claim>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn waited(&self, for_long: Duration) {
        let mut longest = self.longest.lock().unwrap_or_else(PoisonError::into_inner);
        *longest = for_long.max(*longest);
    }

    fn longest(&self) -> Duration {
        std::mem::take(&mut *self.longest.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn change<T>(&self, number: usize, change: impl FnOnce(&mut Claim) -> T) -> T {
        let mut claims = self.lock();
        if claims.len() <= number {
            claims.resize(number + 1, Claim::default());
        }
        change(&mut claims[number])
    }
}

fn claim(dir: &Path, number: usize) -> PathBuf {
    dir.join("shared").join(number.to_string())
}

fn own(dir: &Path, winner: usize, number: usize) -> PathBuf {
    dir.join(format!("own-{winner}")).join(number.to_string())
}

/// Until when names are claimed: all three try the same ones.
#[derive(Debug, Default)]
struct Goal(Mutex<Progress>);

#[derive(Debug, Default)]
struct Progress {
    /// What each tries.
    at: [usize; MOUNTS],
    /// The first one that nobody tries any more.
    end: Option<usize>,
}

impl Goal {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this mount is to try this name.
    fn wants(&self, mount: usize, number: usize) -> bool {
        let mut progress = self.lock();
        progress.at[mount] = number;
        progress.end.is_none_or(|end| number < end)
    }

    /// Whether others are to follow before this name is tried.
    fn is_ahead(&self, number: usize) -> bool {
        self.lock().at.iter().any(|at| at + MOST_AHEAD < number)
    }

    fn end(&self) {
        let mut progress = self.lock();
        progress.end = progress.at.iter().max().map(|last| last + 1);
    }
}

/// One mount's part.
struct Worker {
    me: usize,
    dir: PathBuf,
    board: Arc<Board>,
    rng: Rng,
    won: VecDeque<usize>,
}

impl Worker {
    fn timed<T>(&self, call: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let outcome = call();
        self.board.waited(still::waited(begun));
        outcome
    }

    /// Makes a call, and notes whether the answer is yes.
    fn ask<T>(&self, question: Question, name: usize, call: impl FnOnce() -> io::Result<T>) -> Result<bool> {
        let no = match question {
            Question::Claim => Some(ErrorKind::AlreadyExists),
            Question::IsShared | Question::IsOwned => Some(ErrorKind::NotFound),
            Question::TakeHome => None,
        };
        let begun = Instant::now();
        let yes = match self.timed(call) {
            Ok(_) => true,
            Err(error) if Some(error.kind()) == no => false,
            Err(error) => return Err(error).with_context(|| format!("{question:?} of {name}")),
        };
        let call = Call { begun, ended: Instant::now(), what: Heard { question, name, yes } };
        self.board.calls.lock().unwrap_or_else(PoisonError::into_inner).push(call);
        Ok(yes)
    }

    fn try_claim(&mut self, number: usize) -> Result<()> {
        let won = self.ask(Question::Claim, number, || fs::create_dir(claim(&self.dir, number)))?;
        let me = self.me;
        self.board.change(number, |claim| {
            claim.tried += 1;
            if won {
                ensure!(claim.winner.is_none(), "{number} was made twice: {claim:?}, and by {me}");
                claim.winner = Some(me);
            }
            ensure!(claim.tried < MOUNTS || claim.winner.is_some(), "{number} was made, and nobody heard so");
            Ok(())
        })?;
        if won {
            self.won.push_back(number);
        }
        Ok(())
    }

    /// Takes names that all have tried to its own directory.
    fn take_home(&mut self) -> Result<()> {
        while let Some(number) = self.won.front().copied() {
            let all_tried = self.board.change(number, |claim| {
                claim.leaving = claim.tried == MOUNTS;
                claim.leaving
            });
            if !all_tried {
                break;
            }
            let (from, to) = (claim(&self.dir, number), own(&self.dir, self.me, number));
            let (new, file) = (from.join("new"), from.join("file"));
            let bytes = seed::bytes(number as u64, 0, FILE_BYTES);
            self.timed(|| write_and_close(&new, &bytes)).with_context(|| format!("writing for {number}"))?;
            self.timed(|| fs::rename(&new, &file))
                .with_context(|| format!("renaming the file of {number}"))?;
            self.ask(Question::TakeHome, number, || fs::rename(&from, &to))?;
            self.board.change(number, |claim| claim.owned = true);
            self.won.pop_front();
        }
        Ok(())
    }

    /// Looks at a name of before; as often at one of the last, with which others are still at work.
    fn look(&mut self, below: usize) -> Result<()> {
        let among = if self.rng.chance(50) { below } else { below.min(4) };
        let number = below - 1 - self.rng.below(among as u64) as usize;
        let before = self.board.change(number, |claim| claim.clone());
        let Some(winner) = before.winner else { return Ok(()) };
        let (shared, owned) = (claim(&self.dir, number), own(&self.dir, winner, number));
        let at_first = self.ask(Question::IsShared, number, || fs::symlink_metadata(shared))?;
        let then = self.ask(Question::IsOwned, number, || fs::symlink_metadata(owned))?;
        let after = self.board.change(number, |claim| claim.clone());
        let me = self.me;
        if before.owned && (at_first || !then) {
            bail!("mount {me} saw {number} as it was before: {at_first} {then}, {before:?}");
        }
        if before.owned {
            let file = own(&self.dir, winner, number).join("file");
            let read = self.timed(|| fs::read(&file)).with_context(|| format!("the file of {number}"))?;
            ensure!(
                read == seed::bytes(number as u64, 0, FILE_BYTES),
                "mount {me} reads {} bytes of {number}, and not those that were written",
                read.len()
            );
        }
        if !after.leaving && (!at_first || then) {
            bail!("mount {me} does not see {number}: {at_first} {then}, {before:?}, {after:?}");
        }
        Ok(())
    }

    fn run(mut self, goal: &Goal) -> Result<()> {
        let mut number = 0;
        while goal.wants(self.me, number) {
            wait::until_true("the others follow", LIMIT, || Ok(!goal.is_ahead(number)))?;
            self.try_claim(number)?;
            number += 1;
            self.take_home()?;
            self.look(number)?;
        }
        // Who is slower may still be trying.
        wait::until_true("all have tried", LIMIT, || {
            self.take_home()?;
            Ok(self.won.is_empty())
        })?;
        Ok(())
    }
}

/// What is done to a member, or to a brick beside it.
#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    KillOther,
    StopLeader,
    PartLeader,
    KillBrick,
    KillLeaderAndBrick,
}

fn kill_brick(cluster: &mut HostCluster, rng: &mut Rng) -> Result<()> {
    let brick = rng.below(cluster.bricks.len() as u64) as usize;
    cluster.bricks[brick].kill9()?;
    cluster.bricks[brick].start().map(drop)
}

fn strike(cluster: &mut HostCluster, fault: Fault, rng: &mut Rng) -> Result<()> {
    let leads = cluster.leader()?.name().to_owned();
    let mut members = cluster.namespace_processes();
    let at = members.iter().position(|member| member.name() == leads).context("it is gone")?;
    match fault {
        Fault::KillLeader => {
            members[at].kill9()?;
            members[at].start()?;
        }
        Fault::KillOther => {
            let other = (at + 1 + rng.below(2) as usize) % members.len();
            members[other].kill9()?;
            members[other].start()?;
        }
        Fault::StopLeader => {
            members[at].signal(Signal::STOP)?;
            std::thread::sleep(AWAY);
            members[at].signal(Signal::CONT)?;
        }
        Fault::PartLeader => {
            let host = members[at].host().clone();
            let others: Vec<_> = members
                .iter()
                .map(|member| member.host().clone())
                .filter(|other| other.label() != host.label())
                .collect();
            for other in &others {
                host.part_from(other)?;
            }
            std::thread::sleep(AWAY);
            for other in &others {
                host.meet(other)?;
            }
        }
        Fault::KillBrick => kill_brick(cluster, rng)?,
        Fault::KillLeaderAndBrick => {
            members[at].kill9()?;
            kill_brick(cluster, rng)?;
            cluster.namespace_processes()[at].start()?;
        }
    }
    Ok(())
}

/// Rule 6, when so many names have been taken home.
fn answers_fit_the_journal(dir: &Path, names: usize, calls: &[Call<Heard>]) -> Result<()> {
    // Nothing comes after it.
    fs::create_dir(claim(dir, names))?;
    let journal = Watch::start(&dir.join("shared"), &["--since", "0"])?;
    let mut indexes = vec![Vec::new(); names];
    loop {
        let line = journal.next()?;
        let name: usize = line["name"].as_str().context("no name")?.parse()?;
        let Some(so_far) = indexes.get_mut(name) else { break };
        let next = ["mkdir", "rename_from"].get(so_far.len()).copied();
        ensure!(line["what"].as_str() == next, "{line} after {so_far:?}");
        so_far.push(line["index"].as_u64().context("no index")?);
    }
    journal.end(Signal::TERM)?;
    let lacking = indexes.iter().position(|both| both.len() != 2);
    ensure!(lacking.is_none(), "the journal lacks a change of {lacking:?}");
    eprintln!("{} answers are held against {} changes", calls.len(), 2 * names);
    history::check(calls, |heard| {
        let (made, moved) = (indexes[heard.name][0], indexes[heard.name][1]);
        match (heard.question, heard.yes) {
            (Question::Claim, true) => Stretch::at(made),
            (Question::TakeHome, _) => Stretch::at(moved),
            (Question::Claim | Question::IsOwned, false) | (Question::IsShared, true) => {
                Stretch::between(made, moved)
            }
            (Question::IsShared, false) | (Question::IsOwned, true) => Stretch::after(moved),
        }
    })
}

/// How much of the log a member says that it has.
fn has_of_log(cluster: &HostCluster, host: &Host) -> Result<u64> {
    let list = cluster.client().run(binary()?).args(["namespace", "list", "--json", "--cred"]);
    let done =
        list.arg(cluster.admin_credential()).args(["--join", &format!("{}:7000", host.address())]).ok()?;
    let told: serde_json::Value = serde_json::from_slice(&done.stdout)?;
    let members = told["members"].as_array().context("no members")?;
    let is_asked = |member: &&serde_json::Value| {
        member["endpoint"]
            .as_str()
            .is_some_and(|endpoint| endpoint.contains(&format!("//{}:", host.address())))
    };
    members
        .iter()
        .find(is_asked)
        .and_then(|member| member["has"].as_u64())
        .context("it says nothing of itself")
}

/// Everything in a member's database.
type State = BTreeMap<Vec<u8>, Vec<u8>>;

/// Ends the cluster, and compares what each member makes of its log: of a copy of its directory, as if the others were lost.
fn members_are_alike(mut cluster: HostCluster) -> Result<()> {
    for process in cluster.all() {
        if !process.name().starts_with("member") && process.name() != "namespace" {
            process.stop()?;
        }
    }
    let hosts: Vec<Host> =
        cluster.namespace_processes().into_iter().map(|process| process.host().clone()).collect();
    wait::until_true("all members have all that one has", LIMIT, || {
        let has = |host: &Host| has_of_log(&cluster, host);
        let has = hosts.iter().map(has).collect::<Result<BTreeSet<u64>>>()?;
        Ok(has.len() == 1)
    })?;
    let mut states: Vec<(String, State)> = Vec::new();
    for member in cluster.namespace_processes() {
        member.kill9()?;
    }
    for name in ["namespace", "member0", "member1"] {
        let copy = cluster.workshop().path().join(format!("copy-of-{name}"));
        Run::new("cp").arg("-a").arg(cluster.workshop().path().join(name)).arg(&copy).ok()?;
        Run::new(binary()?).args(["namespace", "recover", "--others-are-lost", "--dir"]).arg(&copy).ok()?;
        let db = Db::open_with(&copy.join("state"), Durability::Log, DirGuard::default())?;
        let mut state = State::new();
        db.scan(&[], &[0xff; 16], &mut |key, value| {
            state.insert(key.to_vec(), value.to_vec());
            Ok(ControlFlow::Continue(()))
        })?;
        states.push((name.to_owned(), state));
    }
    let (first, others) = states.split_first().context("no members")?;
    ensure!(first.1.len() > 1000, "hardly anything is in the state: {} records", first.1.len());
    for (name, state) in others {
        let differ = |key: &&Vec<u8>| first.1.get(*key) != state.get(*key);
        let keys: BTreeSet<&Vec<u8>> = first.1.keys().chain(state.keys()).filter(differ).collect();
        let shown: Vec<String> = keys
            .iter()
            .take(5)
            .map(|key| {
                format!(
                    "{:?}: {:?} and {:?}",
                    key.escape_ascii().to_string(),
                    first.1.get(*key),
                    state.get(*key)
                )
            })
            .collect();
        ensure!(keys.is_empty(), "{} and {name} differ in {} records: {shown:?}", first.0, keys.len());
    }
    cluster.finish()
}

/// `BRICKYARD_LEADER_SECONDS`: how long; `BRICKYARD_SEED`: which faults.
#[test]
fn three_mounts_claim_names_while_leaders_die() -> Result<()> {
    let seconds = setting("BRICKYARD_LEADER_SECONDS", 40)?;
    let seed = seed::of_this_run()?;
    let mut rng = Rng::new(seed);
    let mut cluster = HostCluster::prepare_with_three_servers(Shape { bricks: 2, replicas: 2 })?;
    cluster.start_mount()?;
    cluster.allow_logs(&[OUTAGE]);
    let mut mounts = vec![cluster.mountpoint().to_owned()];
    for _ in 1..MOUNTS {
        mounts.push(cluster.add_mount()?);
    }
    fs::create_dir(mounts[0].join("shared"))?;
    for winner in 0..MOUNTS {
        fs::create_dir(mounts[0].join(format!("own-{winner}")))?;
    }
    let (board, goal) = (Arc::new(Board::default()), Arc::new(Goal::default()));
    let workers: Vec<JoinHandle<Result<()>>> = mounts
        .iter()
        .enumerate()
        .map(|(me, dir)| {
            let rng = Rng::new(seed + 1 + me as u64);
            let worker = Worker { me, dir: dir.clone(), board: board.clone(), rng, won: VecDeque::new() };
            let goal = goal.clone();
            std::thread::spawn(move || {
                own_files()?;
                worker.run(&goal)
            })
        })
        .collect();
    let until = Instant::now() + Duration::from_secs(seconds);
    let mut faults = Vec::new();
    board.longest();
    while Instant::now() < until && workers.iter().all(|worker| !worker.is_finished()) {
        let next = Instant::now() + PERIOD;
        let all = [
            Fault::KillLeader,
            Fault::KillOther,
            Fault::StopLeader,
            Fault::KillLeaderAndBrick,
            Fault::PartLeader,
            Fault::KillBrick,
        ];
        let fault = all[faults.len() % all.len()];
        strike(&mut cluster, fault, &mut rng).with_context(|| format!("{fault:?}"))?;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        faults.push((fault, board.longest()));
    }
    goal.end();
    for worker in workers {
        let ended = worker.join().map_err(|_| anyhow::anyhow!("a mount's part panicked"))?;
        ended.with_context(|| format!("seed {seed}, after {} faults", faults.len()))?;
    }
    let claims = board.lock().clone();
    let longest = faults.iter().max_by_key(|(_, longest)| *longest).context("no faults")?;
    eprintln!("{} names, {} faults, the longest wait: {longest:?}", claims.len(), faults.len());
    for (me, dir) in mounts.iter().enumerate() {
        let listed = |path: PathBuf| -> Result<BTreeSet<String>> {
            fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
        };
        ensure!(listed(dir.join("shared"))?.is_empty(), "mount {me}: names are left");
        for winner in 0..MOUNTS {
            let won: BTreeSet<String> = (0..claims.len())
                .filter(|number| claims[*number].winner == Some(winner))
                .map(|number| number.to_string())
                .collect();
            ensure!(
                listed(dir.join(format!("own-{winner}")))? == won,
                "mount {me}: other names than acknowledged"
            );
        }
    }
    answers_fit_the_journal(
        &mounts[0],
        claims.len(),
        &board.calls.lock().unwrap_or_else(PoisonError::into_inner),
    )?;
    ensure!(claims.len() > seconds as usize, "hardly anything was done: {} names", claims.len());
    figure::timed("longest stall while leaders fail", longest.1)?;
    cluster.check(false)?;
    members_are_alike(cluster)
}
