//! A server's connection to the hub, and the count of each task's MPI programs.
//!
//! In a step of one task, nothing waits for a program that has failed. So that step goes on: it may be a user's shell.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::message::{Content, Fence, Message};
use crate::plan::Plan;

/// The most of a program's own text that `srun` prints.
const REASON_CHARS_MAX: usize = 500;

/// The MPI programs of one task.
#[derive(Debug, Default)]
struct Programs {
    started: u32,
    finished: u32,
}

pub struct Link {
    pub plan: Plan,
    /// The lock keeps the messages of one content together.
    send: Mutex<Box<dyn Fn(Message) + Send>>,
    programs: Mutex<BTreeMap<u32, Programs>>,
    is_closed: AtomicBool,
}

impl Link {
    pub fn new(plan: Plan, send: impl Fn(Message) + Send + 'static) -> Link {
        Link { plan, send: Mutex::new(Box::new(send)), programs: Mutex::default(), is_closed: false.into() }
    }

    pub fn send(&self, content: &Content) {
        if !self.is_closed.load(Ordering::SeqCst) {
            let send = self.send.lock();
            content.messages().into_iter().for_each(&**send);
        }
    }

    /// Nothing is sent from now on.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Ends the step for a fault that the server has found.
    pub fn fail(&self, reason: &str) {
        self.send(&Content::Abort { code: 1, text: format!("{}: {reason}", self.plan.own_host().name) });
    }

    /// Returns whether the step ends. If so, the task should get no answer: its exit could make another task fail first.
    pub fn abort(&self, rank: u32, code: i32, reason: &str) -> bool {
        let ends_step = self.plan.size() > 1;
        if ends_step {
            let reason = printable(reason);
            let separator = if reason.is_empty() { "" } else { ": " };
            let text = format!("task {rank} has aborted the MPI program with code {code}{separator}{reason}");
            self.send(&Content::Abort { code, text });
        }
        ends_step
    }

    /// Contributes this host's data. Returns the fence's result if no other host is needed.
    pub fn arrive(&self, fence: Fence, data: Vec<u8>) -> Option<Vec<u8>> {
        if self.plan.hosts.len() == 1 {
            return Some(data);
        }
        self.send(&Content::Fence { fence, data });
        None
    }

    /// Counts the start of a program, and returns its number within the task.
    pub fn program_started(&self, rank: u32) -> Result<u32, String> {
        if self.plan.host_of(rank) != Some(self.plan.own) {
            return Err(format!("a program claims rank {rank}, which is not on this host"));
        }
        let is_shared = self.plan.size() > 1;
        let mut all = self.programs.lock();
        let most = all.values().map(|programs| programs.started).max().unwrap_or(0);
        let own = all.entry(rank).or_default();
        if is_shared && own.started > own.finished {
            return Err(format!(
                "task {rank} starts an MPI program, but its last one has not called MPI_Finalize"
            ));
        }
        own.started += 1;
        let program = own.started;
        drop(all);
        if is_shared && program > most {
            self.send(&Content::Started { program });
        }
        Ok(program)
    }

    /// The task must get its answer only after this call, or its end could be judged first.
    pub fn program_finished(&self, rank: u32) {
        if let Some(programs) = self.programs.lock().get_mut(&rank) {
            programs.finished = programs.started;
        }
    }

    /// Whether all tasks of this host have started the same number of programs.
    pub fn are_tasks_in_one_program(&self) -> bool {
        let all = self.programs.lock();
        let started = |rank| all.get(rank).map_or(0, |programs| programs.started);
        self.plan.own_host().ranks.windows(2).all(|pair| started(&pair[0]) == started(&pair[1]))
    }

    pub fn task_ended(&self, rank: u32) {
        let programs = self.programs.lock().get(&rank).map_or(0, |programs| programs.finished);
        if programs > 0 && self.plan.size() > 1 {
            self.send(&Content::Finished { rank, programs });
        }
    }
}

/// A program's text as a part of one line.
pub fn printable(text: &str) -> String {
    let visible = |char: char| if char.is_control() { ' ' } else { char };
    text.trim().chars().map(visible).take(REASON_CHARS_MAX).collect()
}
