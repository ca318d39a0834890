//! `scontrol update NodeName=...`: draining a host disables all its queues, and resuming enables them.

use files::host_list;
use plan::allocation::Drain;
use plan::{Command, Refusal, Switch};
use queue::view::View;

use super::abbreviates;
use crate::job::change::Changes;
use crate::slurm::listing::nodes::{self, Node};
use crate::{Failure, Output};

fn refused(text: &str) -> Failure {
    Failure::verbatim(&format!("slurm_update error: {text}"), 1)
}

/// The switches that resume a node in one of its partitions.
fn resumption(view: &View, node: &Node, place: usize) -> Vec<Switch> {
    let queue = &view.settings.queues[place];
    let own = view.queue.switches.get(&queue.name).map(|all| all.of(&node.name)).unwrap_or_default();
    let is_down = nodes::is_down(view, queue);
    let is_drained = own.drain.is_some() || (own.disabled == Some(true) && !is_down);
    let switches = [
        is_drained.then_some(Switch::Disabled(false)),
        // A queue that is disabled as a whole stays so.
        (is_drained && is_down).then_some(Switch::Disabled(true)),
        own.error.map(|_| Switch::Error(None)),
    ];
    switches.into_iter().flatten().collect()
}

/// Changes all the nodes, or none. `pairs` has the keys and values of the command line.
pub(super) fn update(out: &mut Output, pairs: &[(String, String)]) -> Result<(), Failure> {
    let (mut names, mut state, mut reason) = ("", None, None);
    for (key, value) in pairs {
        match key {
            _ if abbreviates(key, "NodeName", 3) => names = value.as_str(),
            _ if abbreviates(key, "State", 1) => state = Some(value.to_ascii_uppercase()),
            _ if abbreviates(key, "Reason", 1) => {
                reason = Some(value.trim_matches('"')).filter(|text| !text.is_empty())
            }
            _ => {
                let message = format!("Update of this parameter is not supported: {key}={value}");
                return Err(Failure::new(message));
            }
        }
    }
    let drain = match (state.as_deref(), reason) {
        (Some("RESUME" | "UNDRAIN" | "IDLE"), _) => None,
        (Some("DRAIN") | None, Some(reason)) => Some(Drain { reason: reason.to_owned(), ..Drain::default() }),
        (Some("DRAIN"), None) => return Err(Failure::new("You must specify a reason when DRAINING a node")),
        (None, None) => return Err(Failure::new("No changes specified")),
        (Some(other), _) => {
            return Err(Failure::new(format!(
                "State={other} cannot be honoured: use DRAIN or RESUME. `qmod -rq '*@HOST'` requeues a node's jobs"
            )));
        }
    };
    let (names, mut changes) = (host_list::expand_all([names])?, Changes::begin()?);
    if names.is_empty() {
        return Err(refused("Invalid node name specified"));
    }
    let nodes = nodes::load(&changes.view)?;
    for name in names {
        let node = nodes::find(&nodes, &name)?.ok_or_else(|| refused("Invalid node name specified"))?;
        let mut commands = Vec::new();
        for (place, own) in &node.partitions {
            let switches = match &drain {
                // A reason alone drains nothing.
                Some(_) if state.is_none() && !own.is_drained => Vec::new(),
                Some(drain) => vec![Switch::Drained(drain.clone())],
                None => resumption(&changes.view, node, *place),
            };
            let (queue, host) = (&changes.view.settings.queues[*place].name, Some(node.name.clone()));
            let command = |switch| Command::Switch { queue: queue.clone(), host: host.clone(), switch };
            commands.extend(switches.into_iter().map(command));
        }
        if commands.is_empty() {
            return Err(refused("Invalid node state specified"));
        }
        for command in commands {
            changes.attempt(command).map_err(|refusal| match refusal {
                Refusal::Invalid(why) => refused(&why),
                _ => refused("Invalid user id"),
            })?;
        }
    }
    changes.finish(out)
}
