//! The providers of elastic nodes: an administrator's commands, VMs of this cluster, and the power of a group's nodes.

use std::path::Path;

use files::Stop;
use files::shell::quote;
use ha::hook;
use plan::config::elastic::Elastic;
use vm::{Blueprint, Client, Template};

use crate::config::MasterConfig;

/// Where a local node mounts the filesystem if the master's own mount point is unknown.
const MOUNT_POINT: &str = "/mnt/brickyard";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    Start,
    /// It is repeated until it succeeds, also for a node that never started.
    Stop,
}

/// Starts or stops one node, and waits for the provider.
pub(super) fn call(config: &MasterConfig, elastic: &Elastic, node: &str, task: Task) -> Result<(), String> {
    let (root, limit) = (config.root.as_path(), elastic.start_timeout);
    let provider =
        || config.provider.as_deref().ok_or("this master can neither create tokens nor switch nodes");
    if elastic.group.is_some() {
        return provider()?.power(root, node, task == Task::Start, limit);
    }
    let mount = std::path::absolute(root).ok().and_then(|root| Some(root.parent()?.to_str()?.to_owned()));
    let mut variables = vec![
        ("BRICKYARD_NODE", node.to_owned()),
        ("BRICKYARD_QUEUE", elastic.queue.clone()),
        ("BRICKYARD_SLOTS", elastic.slots.to_string()),
        ("BRICKYARD_MOUNT", mount.unwrap_or_else(|| MOUNT_POINT.into())),
    ];
    variables.extend(elastic.join.clone().map(|join| ("BRICKYARD_JOIN", join)));
    if let (Task::Start, Some(credential)) = (task, &elastic.credential) {
        variables.push(("BRICKYARD_TOKEN", provider()?.token(credential, elastic.join.as_deref(), limit)?));
    }
    let command = if task == Task::Start { &elastic.start } else { &elastic.stop };
    let Some(command) = command else {
        return local(root, elastic, node, task, &variables).map_err(|error| error.to_string());
    };
    let variables: Vec<_> = variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    hook::run(command, &variables, limit, &Stop::new())
}

fn local(
    root: &Path,
    elastic: &Elastic,
    node: &str,
    task: Task,
    variables: &[(&str, String)],
) -> files::Result<()> {
    let client = Client::new(root)?;
    let names = [node.to_owned()];
    if task == Task::Stop {
        // Another user may have taken the name, in which case the node never started.
        return if client.owns(node)? { client.delete(&names) } else { Ok(()) };
    }
    let template = Template {
        image: elastic.image.clone(),
        cpus: Some(elastic.slots),
        memory: Some(elastic.memory),
        networks: Some(elastic.network.iter().cloned().collect()),
        ..Template::default()
    };
    let settings: String =
        variables.iter().map(|(name, value)| format!("{name}={}\n", quote(value))).collect();
    let mut blueprint = Blueprint::new(&client, node, &template)?;
    blueprint.user_data = format!("#!/bin/sh\n{settings}{}", include_str!("join.sh"));
    client.launch(&[blueprint], false)
}
