//! The shared state of a simulation: the seeded RNG, the fault schedule, and the running processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::fuzz::Random;
use wire::id::{BootId, BrickId, NodeId};
use wire::net::{Fate, FaultSchedule, Identity};

/// The generator that all tasks of a simulation share.
#[derive(Debug)]
pub struct Dice(Mutex<Random>);

impl Dice {
    pub fn new(seed: u64) -> Dice {
        Dice(Mutex::new(Random(seed)))
    }

    /// A random number below `n`.
    pub fn below(&self, n: u64) -> u64 {
        self.0.lock().below(n)
    }

    pub fn one_in(&self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn ms(&self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.below(to - from + 1))
    }
}

/// One brick's process.
#[derive(Debug, Clone, Copy)]
pub struct Life {
    pub boot: BootId,
    pub born: Instant,
    pub alive: bool,
    /// When the previous incarnation ended.
    pub last_end: Option<Instant>,
}

/// A process that can stall, as under SIGSTOP, or die, as under SIGKILL.
#[derive(Debug, Default)]
pub struct Process {
    frozen: AtomicBool,
    dead: AtomicBool,
    next: AtomicU64,
    /// The wakers of the process's tasks, in the order in which they began.
    wakers: Mutex<BTreeMap<u64, Waker>>,
}

impl Process {
    pub fn freeze(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::Relaxed);
        self.wake();
    }

    pub fn kill(&self) {
        self.dead.store(true, Ordering::Relaxed);
        self.wake();
    }

    fn wake(&self) {
        let wakers: Vec<Waker> = self.wakers.lock().values().cloned().collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Polls `work` only while the process is alive and not frozen. The work of a dead process ends in a silent panic,
    /// which the transport treats as a lost request.
    pub async fn subject<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let _gone = Gone(&self, number);
        let mut work = std::pin::pin!(work);
        std::future::poll_fn(|cx| {
            if self.dead.load(Ordering::Relaxed) {
                std::panic::resume_unwind(Box::new("killed"));
            }
            let done = match self.frozen.load(Ordering::Relaxed) {
                true => std::task::Poll::Pending,
                false => work.as_mut().poll(cx),
            };
            if done.is_pending() {
                let mut wakers = self.wakers.lock();
                match wakers.get_mut(&number) {
                    Some(waker) => waker.clone_from(cx.waker()),
                    None => drop(wakers.insert(number, cx.waker().clone())),
                }
            }
            done
        })
        .await
    }
}

struct Gone<'a>(&'a Process, u64);

impl Drop for Gone<'_> {
    fn drop(&mut self) {
        self.0.wakers.lock().remove(&self.1);
    }
}

/// The shared state of one run.
#[derive(Debug)]
pub struct World {
    pub dice: Dice,
    /// One request in this many arrives late.
    late_one_in: u64,
    steps: AtomicU64,
    /// A hash of all events, to compare two runs.
    trace: AtomicU64,
    fair: AtomicBool,
    cut: Mutex<BTreeSet<NodeId>>,
    /// The pairs of nodes that are partitioned only from each other.
    parted: Mutex<BTreeSet<[NodeId; 2]>>,
    /// The bricks whose disks are slow.
    slow: Mutex<BTreeSet<BrickId>>,
    addresses: Mutex<BTreeMap<u64, NodeId>>,
    lives: Mutex<BTreeMap<BrickId, Life>>,
    /// The serving replicas, with the time at which each began to serve.
    serving: Mutex<BTreeMap<BrickId, Instant>>,
    /// The past heads, each with the chain epoch at which it began.
    heads: Mutex<Vec<(u64, Option<BrickId>)>>,
    /// How often a brick lost its memory, or served again without it.
    pub crashes: AtomicU64,
}

impl World {
    pub fn new(seed: u64, late_one_in: u64) -> Arc<World> {
        Arc::new(World {
            dice: Dice::new(seed),
            late_one_in,
            steps: AtomicU64::new(0),
            trace: AtomicU64::new(seed),
            fair: AtomicBool::new(false),
            cut: Mutex::default(),
            parted: Mutex::default(),
            slow: Mutex::default(),
            addresses: Mutex::default(),
            lives: Mutex::default(),
            serving: Mutex::default(),
            heads: Mutex::default(),
            crashes: AtomicU64::new(0),
        })
    }

    pub fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed)
    }

    /// Records an event.
    pub fn step(&self, what: u64) {
        self.steps.fetch_add(1, Ordering::Relaxed);
        self.note(what);
    }

    pub fn note(&self, what: u64) {
        let trace = self.trace.load(Ordering::Relaxed);
        self.trace.store((trace ^ what).wrapping_mul(0x0100_0000_01b3).rotate_left(17), Ordering::Relaxed);
    }

    pub fn trace(&self) -> u64 {
        self.trace.load(Ordering::Relaxed)
    }

    pub fn be_fair(&self) {
        self.fair.store(true, Ordering::Relaxed);
    }

    pub fn is_fair(&self) -> bool {
        self.fair.load(Ordering::Relaxed)
    }

    pub fn cut(&self, node: NodeId, cut: bool) {
        let mut all = self.cut.lock();
        if cut {
            all.insert(node)
        } else {
            all.remove(&node)
        };
    }

    /// Partitions two nodes that others can still reach. Without `both_ways`, only `a` cannot reach `b`.
    pub fn part(&self, a: NodeId, b: NodeId, both_ways: bool) {
        let mut all = self.parted.lock();
        all.insert([a, b]);
        if both_ways {
            all.insert([b, a]);
        }
    }

    pub fn join(&self, a: NodeId, b: NodeId) {
        self.parted.lock().retain(|pair| *pair != [a, b] && *pair != [b, a]);
    }

    pub fn slow_down(&self, brick: BrickId, slow: bool) {
        let mut all = self.slow.lock();
        if slow {
            all.insert(brick)
        } else {
            all.remove(&brick)
        };
    }

    pub fn at_address(&self, number: u64, node: NodeId) {
        self.addresses.lock().insert(number, node);
    }

    /// Marks an address as having no listener.
    pub fn no_address(&self, number: u64) {
        self.addresses.lock().remove(&number);
    }

    pub fn crash_count(&self) -> u64 {
        self.crashes.load(Ordering::Relaxed)
    }

    pub fn born(&self, brick: BrickId, boot: BootId) {
        let mut lives = self.lives.lock();
        let last_end = lives.get(&brick).map(|_| Instant::now());
        let last_end = lives.get(&brick).and_then(|life| life.last_end).or(last_end);
        lives.insert(brick, Life { boot, born: Instant::now(), alive: true, last_end });
    }

    pub fn died(&self, brick: BrickId) {
        if let Some(life) = self.lives.lock().get_mut(&brick) {
            life.alive = false;
            life.last_end = Some(Instant::now());
        }
        self.crashes.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a brick serves again after it lost its memory, which makes the loss visible.
    pub fn loss_shows(&self) {
        self.crashes.fetch_add(1, Ordering::Relaxed);
    }

    pub fn life(&self, brick: BrickId) -> Option<Life> {
        self.lives.lock().get(&brick).copied()
    }

    /// Records the serving replicas of a chain epoch, the head first.
    pub fn serving(&self, epoch: u64, now: &[BrickId]) {
        let (mut heads, head) = (self.heads.lock(), now.first().copied());
        if heads.last().is_none_or(|(_, last)| *last != head) {
            heads.push((epoch, head));
        }
        let mut serving = self.serving.lock();
        serving.retain(|brick, _| now.contains(brick));
        for brick in now {
            serving.entry(*brick).or_insert_with(Instant::now);
        }
    }

    /// The position, among all past heads, of the head at a chain epoch.
    pub fn tenure(&self, epoch: u64) -> u64 {
        self.heads.lock().iter().filter(|(since, _)| *since <= epoch).count() as u64
    }

    /// Whether this incarnation of a brick is alive and has served without a break since `since`.
    pub fn kept(&self, brick: BrickId, boot: BootId, since: Instant) -> bool {
        let same = self.life(brick).is_some_and(|life| life.alive && life.boot == boot);
        same && self.serving.lock().get(&brick).is_some_and(|at| *at <= since)
    }

    /// How long a piece of work of a brick's store takes.
    pub fn disk_delay(&self, brick: BrickId) -> Duration {
        self.step(1);
        if self.slow.lock().contains(&brick) {
            return self.dice.ms(20, 900);
        }
        match self.dice.below(64) {
            0 => self.dice.ms(5, 60),
            1..=8 => self.dice.ms(1, 3),
            _ => Duration::ZERO,
        }
    }
}

/// Applies the world's faults to the network.
pub struct Sky(pub Arc<World>);

impl FaultSchedule for Sky {
    fn fate(&self, from: &Identity, to: u64) -> Fate {
        let world = &self.0;
        world.step(to << 8 | u64::from(from.node.0[0]));
        let dice = &world.dice;
        let is_cut = {
            let cut = world.cut.lock();
            let target = world.addresses.lock().get(&to).copied();
            let parted = |node: NodeId| world.parted.lock().contains(&[from.node, node]);
            cut.contains(&from.node) || target.is_some_and(|node| cut.contains(&node) || parted(node))
        };
        if !world.addresses.lock().contains_key(&to) {
            // The address has no listener.
            return Fate { arrives_after: None, breaks_after: Some(Duration::ZERO), ..Fate::default() };
        }
        let quick = |dice: &Dice| match dice.below(8) {
            0 => dice.ms(1, 3),
            _ => Duration::ZERO,
        };
        if is_cut {
            return Fate { arrives_after: None, breaks_after: Some(dice.ms(1, 3000)), ..Fate::default() };
        }
        let fine = Fate { arrives_after: Some(quick(dice)), reply_after: quick(dice), breaks_after: None };
        if world.is_fair() {
            return fine;
        }
        if dice.one_in(world.late_one_in) {
            // The connection breaks, but the request still arrives.
            let latest = if dice.one_in(2) { 600 } else { 6000 };
            return Fate {
                arrives_after: Some(dice.ms(1, latest)),
                breaks_after: Some(dice.ms(0, 200)),
                ..fine
            };
        }
        match dice.below(400) {
            // The request is lost, and the caller gets an error after a delay.
            0 => Fate { arrives_after: None, breaks_after: Some(dice.ms(1, 2000)), ..fine },
            // The reply is lost.
            2 => Fate { reply_after: dice.ms(100, 3000), breaks_after: Some(dice.ms(0, 100)), ..fine },
            3..=10 => Fate { arrives_after: Some(dice.ms(1, 300)), ..fine },
            11..=18 => Fate { reply_after: dice.ms(1, 300), ..fine },
            _ => fine,
        }
    }
}
