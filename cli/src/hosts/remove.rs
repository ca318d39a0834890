//! `brickyard host remove`: takes a dead host out of the cluster.
//!
//! 1. The bricks go first, because only their removal can be refused. The node goes last, because a repeated run finds the
//!    host's address by it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;
use files::layout::Layout;
use files::names::{same_host, short_name};
use health::bricks::named;
use nodes::{Site, hold};
use queue::editor::membership;
use wire::meta::CredentialInfo;
use wire::net::Role;

use super::parts::Parts;
use crate::connect::control_directory::ControlOptions;
use crate::setup::step::{self, Step};
use crate::setup::summary::Storage;

#[derive(Debug, Args)]
pub struct Options {
    /// The host's name
    host: String,
    /// Give up the data that only its disks have; reads of it then fail with an I/O error
    #[arg(long)]
    lose_data: bool,
    /// An administrator's credential [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE")]
    cred: Option<PathBuf>,
    /// Print the commands, but change nothing
    #[arg(long)]
    dry_run: bool,
}

pub fn run(options: &Options, control: &ControlOptions) -> Result<()> {
    let parts = Parts::find(&options.host, options.cred.clone(), &control.root()?)?;
    check(&parts, options.lose_data)?;
    step::run(&steps(&parts, options.lose_data), options.dry_run)?;
    if !options.dry_run {
        name_work(parts.site.root(), &parts.name)?;
        Storage::read(&parts.cred)?.print();
    }
    Ok(())
}

/// Prints the jobs and VMs that the master has not given up yet.
fn name_work(root: &Path, host: &str) -> Result<()> {
    let layout = Layout::new(root);
    let queue = queue::recover::view(&layout)?.queue;
    let runs = queue.all_runs().filter(|(_, _, run)| run.hosts().any(|own| same_host(own, host)));
    let jobs = BTreeSet::from_iter(runs.map(|(key, ..)| key.job));
    let jobs = jobs.into_iter().map(|job| format!("job {job}"));
    let mut vms = vm::Client::new(root)?.list()?;
    vms.retain(|vm| vm.host.as_deref().is_some_and(|own| same_host(own, host)));
    let work = Vec::from_iter(jobs.chain(vms.iter().map(|vm| format!("VM {}", vm.name))));
    if !work.is_empty() {
        println!(
            "the master gives these up after `lost_after`, and `qdel -f` ends a job at once: {}\n\
             `brickyard vm set NAME --host HOST` frees a VM that is bound to {host}",
            work.join(", ")
        );
    }
    Ok(())
}

fn check(Parts { name, status, bricks, server, .. }: &Parts, lose_data: bool) -> Result<()> {
    let is_alive = bricks.iter().any(|brick| brick.alive)
        || server.is_some_and(|server| !health::servers::is_unhealthy(&status.servers, &server))
        || status.sessions.iter().any(|session| session.is_alive && same_host(&session.host, name));
    ensure!(
        !is_alive,
        "{name} still runs: take it out with `brickyard leave` there, or switch it off and wait a minute"
    );
    let mut only = health::protection::unavailable(&status.map, |chain| chain.head().is_some());
    only.retain(|chain| {
        bricks.iter().any(|brick| status.map.chains_of(brick.id).any(|own| own.id == *chain))
    });
    ensure!(
        only.is_empty() || lose_data,
        "no running brick has the data of {}: attach the disks of {name} to another host and run `brickyard join --disk \
         DEVICE` there, or give that data up with --lose-data",
        named(&Vec::from_iter(only))
    );
    Ok(())
}

fn steps(parts: &Parts, lose_data: bool) -> Vec<Step> {
    let Parts { name, status, bricks, .. } = parts;
    let mut steps = Vec::new();
    for brick in bricks {
        let id = brick.id.to_string();
        let mut words = vec!["brick", "remove", &id, "--force"];
        words.extend(lose_data.then_some("--lose-data"));
        steps.push(parts.command(&words).says(format!("brick {id}: removed")));
    }
    if let Some(server) = parts.server {
        let note = "namespace server: removed. Its disks have the cluster's private key: erase them before they leave the site";
        steps.push(parts.command(&["namespace", "remove", &format!("{:016x}", server.id)]).says(note));
    }
    // A disk that has moved to another host may still have this one's name in its credential.
    let stays = |known: &CredentialInfo| {
        status.map.bricks.values().any(|brick| brick.node == known.node && !bricks.contains(brick))
            || status
                .sessions
                .iter()
                .any(|session| session.is_alive && *session.credential == Some(known.node))
    };
    for known in parts.credentials.iter().filter(|known| known.role != Role::Namespace && !stays(known)) {
        let revoke = parts.command(&["credential", "revoke", &known.node.to_string()]);
        steps.push(revoke.says(format!("{} credential {}: revoked", known.role, known.node)));
    }
    let root = parts.site.root().to_owned();
    let host = name.clone();
    let shown = root.display().to_string();
    if let Some(agent) = parts.agent.clone() {
        let root = root.clone();
        steps.push(Step::call(format!("qmod -e '*@{agent}'"), move || {
            hold::follow(&Site::open(&root)?, &agent, None)
        }));
    }
    let forget =
        Step::call(format!("qconf -de {name}"), move || Ok(membership::replace_host(&root, &host, None)?));
    steps.push(forget.says("queues: removed"));
    if parts.is_node {
        steps.push(
            Step::command(["brickyard", "node", "remove", &short_name(name), "--root", &shown])
                .says("node: removed"),
        );
    }
    steps
}
