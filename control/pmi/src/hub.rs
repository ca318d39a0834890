//! Joins the servers of a step. It does no I/O.
//!
//! 1. A fence costs one message from each of its hosts and one back (`a_fence_completes_when_its_hosts_have_arrived`).
//! 2. The step ends if one task has started an MPI program, and another has ended without finalizing it
//!    (`a_task_that_the_others_would_wait_for_ends_the_step`).

use std::collections::{BTreeMap, BTreeSet};

use crate::message::{Assembler, Content, DATA_BYTES_MAX, Fence, Message, too_much_data};
use crate::plan::Plan;

/// What the hub asks of `srun`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Pass a message to a host's server.
    Send {
        /// The host's place in the plan.
        to: usize,
        /// The message.
        message: Message,
    },
    /// Print the text, kill all tasks of the step, and exit with the code. No action follows.
    Abort {
        /// The exit code of `srun`.
        code: i32,
        /// The reason.
        text: String,
    },
}

/// A fence that some of its hosts have not reached.
#[derive(Debug)]
struct OpenFence {
    fence: Fence,
    hosts: BTreeSet<usize>,
    arrived: BTreeSet<usize>,
    data: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
struct TaskEnd {
    rank: u32,
    code: i32,
    /// The programs that the task has finalized.
    programs: u32,
}

/// Joins the servers of a step.
#[derive(Debug)]
pub struct Hub {
    plan: Plan,
    assemblers: Vec<Assembler>,
    fences: Vec<OpenFence>,
    /// The most programs that any task has started.
    started: u32,
    /// The programs that each rank has finalized, known just before its end.
    finished: BTreeMap<u32, u32>,
    running: u32,
    /// The first of the ended tasks with the fewest programs.
    earliest_end: Option<TaskEnd>,
    has_aborted: bool,
}

impl Hub {
    /// A hub for the hosts of the plan.
    pub fn new(plan: &Plan) -> Hub {
        Hub {
            plan: plan.clone(),
            assemblers: vec![Assembler::default(); plan.hosts.len()],
            fences: Vec::new(),
            started: 0,
            finished: BTreeMap::new(),
            running: plan.size(),
            earliest_end: None,
            has_aborted: false,
        }
    }

    /// Takes a message from the host at this place in the plan.
    pub fn receive(&mut self, from: usize, message: Message) -> Vec<Action> {
        if self.has_aborted {
            return Vec::new();
        }
        self.handle(from, &message).unwrap_or_else(|text| self.abort(1, text))
    }

    /// Takes the end of a task, after the earlier messages of its host. `code` is its exit code, or 128 plus the signal.
    pub fn task_ended(&mut self, rank: u32, code: i32) -> Vec<Action> {
        self.running = self.running.saturating_sub(1);
        let programs = self.finished.remove(&rank).unwrap_or(0);
        if self.earliest_end.is_none_or(|end| programs < end.programs) {
            self.earliest_end = Some(TaskEnd { rank, code, programs });
        }
        self.abort_if_a_task_is_missing()
    }

    fn handle(&mut self, from: usize, message: &Message) -> Result<Vec<Action>, String> {
        let assembler =
            self.assemblers.get_mut(from).ok_or_else(|| format!("the step has no host {from}"))?;
        let Some(content) = assembler.add(message)? else { return Ok(Vec::new()) };
        Ok(match content {
            Content::Started { program } => {
                self.started = self.started.max(program);
                self.abort_if_a_task_is_missing()
            }
            Content::Finished { rank, programs } => {
                self.finished.insert(rank, programs);
                Vec::new()
            }
            Content::Fence { fence, data } => self.arrive(from, fence, data)?,
            Content::Fetch { rank, .. } => send(&content, [self.host_of(rank)?]),
            Content::Fetched { asker, .. } if asker < self.plan.hosts.len() => send(&content, [asker]),
            Content::Fetched { asker, .. } => return Err(format!("the step has no host {asker}")),
            Content::Abort { code, text } => self.abort(code, text),
        })
    }

    fn host_of(&self, rank: u32) -> Result<usize, String> {
        self.plan
            .host_of(rank)
            .ok_or_else(|| format!("the MPI program names rank {rank}, which does not exist"))
    }

    fn hosts_of(&self, fence: &Fence) -> Result<BTreeSet<usize>, String> {
        let hosts = &self.plan.hosts;
        match fence {
            Fence::Pmix(ranks) if !ranks.is_empty() => ranks.iter().map(|rank| self.host_of(*rank)).collect(),
            _ => Ok((0..hosts.len()).filter(|host| !hosts[*host].ranks.is_empty()).collect()),
        }
    }

    fn arrive(&mut self, from: usize, fence: Fence, data: Vec<u8>) -> Result<Vec<Action>, String> {
        if self.fences.iter().map(|open| open.data.len()).sum::<usize>() + data.len() > DATA_BYTES_MAX {
            return Err(too_much_data());
        }
        let found = self.fences.iter().position(|open| open.fence == fence && !open.arrived.contains(&from));
        let place = found.unwrap_or(self.fences.len());
        if found.is_none() {
            let hosts = self.hosts_of(&fence)?;
            self.fences.push(OpenFence { fence, hosts, arrived: BTreeSet::new(), data: Vec::new() });
        }
        let open = &mut self.fences[place];
        open.arrived.insert(from);
        open.data.extend(data);
        if !open.arrived.is_superset(&open.hosts) {
            return Ok(Vec::new());
        }
        let OpenFence { fence, arrived, data, .. } = self.fences.remove(place);
        Ok(send(&Content::Fence { fence, data }, arrived))
    }

    fn abort_if_a_task_is_missing(&mut self) -> Vec<Action> {
        match self.earliest_end {
            Some(TaskEnd { rank, code, programs }) if programs < self.started && self.running > 0 => {
                let text =
                    format!("task {rank} has ended before MPI_Finalize, so the other tasks are killed");
                self.abort(if code == 0 { 1 } else { code }, text)
            }
            _ => Vec::new(),
        }
    }

    fn abort(&mut self, code: i32, text: String) -> Vec<Action> {
        if std::mem::replace(&mut self.has_aborted, true) {
            return Vec::new();
        }
        // An exit code has eight bits, and a failure must not become a success.
        let code = if code == 0 { 0 } else { (code & 0xff).max(1) };
        vec![Action::Abort { code, text }]
    }
}

fn send(content: &Content, hosts: impl IntoIterator<Item = usize>) -> Vec<Action> {
    let messages = content.messages();
    let to_host = |to| messages.iter().map(move |message| Action::Send { to, message: message.clone() });
    hosts.into_iter().flat_map(to_host).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hub() -> Hub {
        Hub::new(&Plan::of(&[&[0, 1], &[2], &[3]]))
    }

    fn pass(hub: &mut Hub, from: usize, content: &Content) -> Vec<Action> {
        content.messages().into_iter().flat_map(|message| hub.receive(from, message)).collect()
    }

    fn fence(ranks: &[u32], data: &str) -> Content {
        Content::Fence { fence: Fence::Pmix(ranks.to_vec()), data: data.into() }
    }

    fn abort_code(actions: &[Action]) -> Option<i32> {
        match actions {
            [Action::Abort { code, .. }] => Some(*code),
            _ => None,
        }
    }

    #[test]
    fn a_fence_completes_when_its_hosts_have_arrived() {
        let hub = &mut hub();
        assert_eq!(pass(hub, 0, &fence(&[], "a")), []);
        assert_eq!(pass(hub, 0, &fence(&[], "next")), []);
        assert_eq!(pass(hub, 0, &fence(&[1, 3], "x")), []);
        assert_eq!(pass(hub, 1, &fence(&[], "b")), []);
        assert_eq!(pass(hub, 2, &fence(&[1, 3], "y")), send(&fence(&[1, 3], "xy"), [0, 2]));
        assert_eq!(pass(hub, 2, &fence(&[], "c")), send(&fence(&[], "abc"), [0, 1, 2]));
        assert_eq!(abort_code(&pass(hub, 2, &fence(&[3, 4], ""))), Some(1));
    }

    #[test]
    fn a_task_that_the_others_would_wait_for_ends_the_step() {
        let started = |program| Content::Started { program };
        let before = &mut hub();
        assert_eq!(before.task_ended(3, 7), []);
        assert_eq!(abort_code(&pass(before, 0, &started(1))), Some(7));
        assert_eq!(before.task_ended(0, 137), []);

        let during = &mut hub();
        assert_eq!(pass(during, 0, &started(1)), []);
        assert_eq!(abort_code(&during.task_ended(3, 0)), Some(1));

        let between = &mut hub();
        assert_eq!(pass(between, 0, &started(1)), []);
        assert_eq!(pass(between, 2, &Content::Finished { rank: 3, programs: 1 }), []);
        assert_eq!(between.task_ended(3, 5), []);
        assert_eq!(abort_code(&pass(between, 0, &started(2))), Some(5));
    }

    #[test]
    fn an_abort_keeps_a_failure_a_failure() {
        for (code, expected) in [(0, 0), (3, 3), (256, 1), (-1, 255)] {
            let actions = pass(&mut hub(), 1, &Content::Abort { code, text: String::new() });
            assert_eq!(abort_code(&actions), Some(expected));
        }
    }
}
