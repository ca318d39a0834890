//! `brickyard upgrade status`: lists every process with its version.

use anyhow::Result;
use serde_json::{Value, json};
use wire::meta::{Process, ProcessVersion, Versions};
use wire::version::{PROTOCOL_VERSION, release_of};

use super::versions;
use crate::connect::connection::{Admin, ClusterOptions};
use crate::term::show::{Table, counted};

/// Prints the listing.
pub async fn run(options: &ClusterOptions) -> Result<()> {
    let versions = versions::fetch(&Admin::of(options)?).await?;
    if options.json {
        let processes: Vec<Value> = versions.processes.iter().map(as_json).collect();
        let report = json!({ "cluster_version": versions.cluster, "protocol": PROTOCOL_VERSION, "processes": processes });
        println!("{report}");
        return Ok(());
    }
    let mut table = Table::new(&["process", "version"]);
    for entry in &versions.processes {
        table.row([versions::name(&entry.process), versions::describe(entry.version)]);
    }
    println!("cluster version {}\n\n{table}\n{}", versions.cluster, next_step(&versions));
    Ok(())
}

fn next_step(versions: &Versions) -> String {
    if versions.cluster >= PROTOCOL_VERSION {
        return "The cluster has the newest version of this program. There is nothing to finalize."
            .to_owned();
    }
    let has_old_leader = versions
        .blockers(PROTOCOL_VERSION)
        .any(|entry| matches!(entry.process, Process::Namespace { leads: true, .. }));
    match versions.blockers(PROTOCOL_VERSION).count() {
        0 => "Every running process is upgraded. Next: brickyard upgrade finalize".to_owned(),
        _ if has_old_leader => {
            "Upgrade the namespace servers first. The versions of mounts are known once the leader is upgraded."
                .to_owned()
        }
        count => format!("Upgrade {}, and then run: brickyard upgrade finalize", counted(count, "more process", "more processes")),
    }
}

/// A process and its version as JSON.
pub fn as_json(entry: &ProcessVersion) -> Value {
    let mut process = match &entry.process {
        Process::Namespace { id, endpoint, leads } => {
            json!({ "kind": "namespace", "id": id, "address": endpoint.to_string(), "leads": leads })
        }
        Process::Brick { id, host, alive } => {
            json!({ "kind": "brick", "id": id.0, "host": host, "alive": alive })
        }
        Process::Mount { session, host, path } => {
            json!({ "kind": "mount", "session": session.0, "host": host, "mount": path })
        }
    };
    process["protocol"] = json!(entry.version);
    process["release"] = json!(entry.version.and_then(release_of));
    process
}
