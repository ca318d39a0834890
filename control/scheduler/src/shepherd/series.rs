//! What a shepherd keeps from one run of its [series] to the next.
//!
//! 1. Each run has its own label, `TMPDIR`, limits and usage, and begins when all processes of the one before have ended
//!    (`a_task_leaves_nothing_to_the_next`).
//! 2. Only a short run that has come to its own end has a successor. After any other the agent decides.
//! 3. The shepherd starts no lasting thread during a short run, because only a process with one thread can fork its stages.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use files::clock::now_ms;
use files::disk::Disk;
use files::{At, Result};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use plan::Exit;
use plan::record::failed;
use rustix::process::Pid;

use super::cgroup::Cgroups;
use super::dir_watch::DirWatch;
use super::frozen::View;
use super::guard::RunLock;
use super::run::Run;
use super::scratch::Remover;
use super::stage::Login;
use super::write_back::WriteBack;
use super::{unbegun, unbegun_at_shutdown, wake_agent};
use crate::series::{self, Next, Reader, Succession};
use crate::spool::{self, Orders, Work};

pub(super) struct Shepherd<'a> {
    pub dir: &'a Path,
    pub lock: Option<RunLock>,
    pub signals: SignalFd,
    pub watch: DirWatch,
    pub remover: Remover,
    /// It has got SIGTERM. The job's processes have probably got it at the same time.
    pub is_signalled: bool,
    /// Those of the last run, if they can serve the next.
    pub cgroups: Option<Cgroups>,
    pub write_back: Option<WriteBack>,
    /// That of a job with frozen directories.
    pub view: Option<Arc<View>>,
    /// The first run's stage reads this itself, because the user database can hang, and a stage can be killed.
    pub login: Option<Login>,
    /// `None` once no further run will begin.
    reader: Option<Reader<Next>>,
    queued: VecDeque<Next>,
}

impl<'a> Shepherd<'a> {
    pub fn new(dir: &'a Path) -> Result<Shepherd<'a>> {
        let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
        signals.thread_block().at("block signals for", dir)?;
        let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
            .at("watch signals for", dir)?;
        rustix::process::set_child_subreaper(Pid::from_raw(1)).at("become the reaper for", dir)?;
        Ok(Shepherd {
            dir,
            lock: None,
            signals,
            watch: DirWatch::local(dir),
            remover: Remover::default(),
            is_signalled: false,
            cgroups: None,
            write_back: None,
            view: None,
            login: None,
            reader: series::is_open(dir)?.then(|| series::queued(dir)),
            queued: VecDeque::new(),
        })
    }

    /// Runs `work` and what follows it. Returns the end of the last run, which is in `work` then.
    pub fn run_all(&mut self, work: &mut Work, script: &[u8]) -> Exit {
        let exit = self.begin(work).unwrap_or_else(|| {
            loop {
                ha::label::set_job(work.key.job.0, work.key.task.0);
                let exit = Run::new(self, work).supervise(script);
                match self.advance(work, &exit) {
                    Ok(true) => {}
                    Ok(false) => break exit,
                    Err(error) => {
                        eprintln!("shepherd: the series ends here: {error}");
                        break exit;
                    }
                }
            }
        });
        self.cgroups = None;
        self.view = None;
        self.close();
        exit
    }

    /// Takes the lock, and notes the start. Returns the end of a run that must not begin.
    fn begin(&mut self, work: &Work) -> Option<Exit> {
        let orders = Orders::read(self.dir);
        if spool::read_shutdown(self.dir).is_some() {
            return Some(unbegun_at_shutdown());
        } else if orders.kill.is_some() {
            return Some(Exit {
                ended_ms: now_ms(),
                reason: "deleted before it began".into(),
                ..Exit::default()
            });
        } else if orders.evict {
            return Some(unbegun(failed::RESCHEDULE, "rescheduled before it began".into()));
        }
        match RunLock::take(work, self.is_open()) {
            Ok(lock) => self.lock = lock,
            Err(error) => return Some(unbegun(failed::BEFORE_JOB, error.to_string())),
        }
        let error = spool::write_started(&Disk::default(), self.dir, now_ms(), false).err()?;
        Some(Exit { unbegun: false, ..unbegun(failed::BEFORE_JOB, error.to_string()) })
    }

    /// Puts the next run into `work`. False if none follows.
    fn advance(&mut self, work: &mut Work, exit: &Exit) -> Result<bool> {
        self.close_if_asked();
        let has_run = exit.started_ms.is_some() && exit.failed == 0;
        let Some(reader) = self.reader.as_mut().filter(|_| has_run && !self.is_signalled) else {
            return Ok(false);
        };
        if self.queued.is_empty() {
            self.queued = reader.read()?.into();
        }
        let Some(next) = self.queued.pop_front() else { return Ok(false) };
        if self.login.is_none() {
            self.login = Some(Login::read(&work.person)?);
        }
        series::note(self.dir, &Succession { exit: exit.clone(), next })?;
        next.apply(&mut work.key, &mut work.grant);
        Ok(true)
    }

    fn is_open(&self) -> bool {
        self.reader.is_some()
    }

    /// Makes the present run the last if the agent or the host's shutdown wants that.
    pub fn close_if_asked(&mut self) {
        if self.is_open() && (series::is_asked_to_close(self.dir) || spool::read_shutdown(self.dir).is_some())
        {
            self.close();
            wake_agent(self.dir);
        }
    }

    /// Prepares for a run that is not short: no other follows it, and threads wait for the loss of its lock and its view.
    pub fn settle(&mut self, work: &Work) {
        self.close();
        if let Some(Err(error)) = self.view.as_ref().map(View::keep_confirming) {
            eprintln!("shepherd: the loss of the frozen view will show only at the run's end: {error}");
        }
        if let Some(Err(error)) = self.lock.as_mut().map(|lock| lock.settle(work)) {
            eprintln!("shepherd: the loss of the run's lock will not end its processes: {error}");
        }
    }

    fn close(&mut self) {
        if let Some(Err(error)) = self.reader.take().map(|_| series::close(self.dir)) {
            eprintln!("shepherd: {error}");
        }
    }

    /// Does what the report of the last end need not wait for.
    pub fn finish(mut self) {
        self.lock = None;
        self.write_back = None;
        self.remover.wait(Duration::MAX);
    }
}
