//! What an event must make the verdict say, and which of the printed remedies apply.

use anyhow::Result;

use super::site::{MACHINES, SERVERS, Site};

/// A remedy that applies, with the manual work that its advice asks for.
#[derive(Clone, Copy)]
pub struct Step {
    /// The start of the kind of its finding.
    pub kind: &'static str,
    /// A part of the advice.
    pub advice: &'static str,
    /// Those that the command may have.
    pub exit_codes: &'static [i32],
    pub before: fn(&mut Site, &'static str) -> Result<()>,
    /// It gets the command's output.
    pub after: fn(&mut Site, &'static str, &str) -> Result<()>,
}

impl Step {
    pub const fn new(advice: &'static str) -> Step {
        Step::with(advice, |_, _| Ok(()))
    }

    pub const fn with(advice: &'static str, before: fn(&mut Site, &'static str) -> Result<()>) -> Step {
        Step { kind: "", advice, exit_codes: &[0], before, after: |_, _, _| Ok(()) }
    }

    pub const fn of(kind: &'static str, advice: &'static str) -> Step {
        Step { kind, ..Step::new(advice) }
    }
}

/// The result of an event.
pub struct Trouble {
    /// The kinds of finding that must appear.
    pub named: Vec<&'static str>,
    /// Those that are true if they appear.
    pub possible: Vec<&'static str>,
    /// Findings and remedies may name any machine.
    pub is_everywhere: bool,
    /// The cluster does not survive it, so the users wait for the remedies.
    pub stops_work: bool,
    pub steps: Vec<Step>,
    /// It follows the steps, as often as it is printed.
    pub repeated: Option<Step>,
    /// Root's script that removes what the event has installed. It runs on the event's machine, after the remedies.
    pub removal: &'static str,
}

impl Trouble {
    pub fn new(named: &[&'static str], steps: impl IntoIterator<Item = Step>) -> Trouble {
        Trouble {
            named: named.to_vec(),
            possible: Vec::new(),
            is_everywhere: false,
            stops_work: false,
            steps: steps.into_iter().collect(),
            repeated: None,
            removal: "",
        }
    }

    pub fn none() -> Trouble {
        Trouble::new(&[], [])
    }

    /// Trouble that stops the filesystem, and so everything that works through it.
    pub fn outage(named: &[&'static str], steps: impl IntoIterator<Item = Step>) -> Trouble {
        Trouble {
            possible: vec!["mount_down", "host_down"],
            is_everywhere: true,
            stops_work: true,
            ..Trouble::new(named, steps)
        }
    }

    pub fn or(mut self, possible: &[&'static str]) -> Trouble {
        self.possible.extend(possible);
        self
    }

    /// The findings of a machine that does not answer.
    pub fn of_silent_host(machine: &str) -> &'static [&'static str] {
        if is_server(machine) {
            &["host_down", "brick_down", "namespace_server_down"]
        } else {
            &["host_down"]
        }
    }
}

pub fn is_server(machine: &str) -> bool {
    MACHINES[..SERVERS].contains(&machine)
}
