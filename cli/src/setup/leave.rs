//! `brickyard leave`: takes this host out of its cluster.
//!
//! 1. Every refusal comes before the first change. It deletes no data: the servers' files are moved aside.
//! 2. The credentials go last, because a repeated run finds the cluster and the remaining work by them.

mod files;
mod scheduler;
mod storage;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Args;
use wire::id::NodeId;
use wire::meta::{ClusterRequest, CredentialRequest};
use wire::net::{Credential, JoinKey, Role};
use wire::status::Status;

use self::storage::Storage;
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL, NAMESPACE_DIR, Present};
use super::step::{self, Step};
use super::{host, units};
use crate::connect::connection::{self, Admin};
use crate::connect::joining::HOST_KEY;
use crate::dirs::namespace_dir;

/// Options of `brickyard leave`.
#[derive(Debug, Args)]
pub struct Options {
    /// An administrator's credential [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE")]
    cred: Option<PathBuf>,
    /// Leave a cluster that you give up, without contacting it; this ends the host's jobs
    #[arg(long, conflicts_with = "cred")]
    force: bool,
    /// Check the host and print the commands, but change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Takes this host out of its cluster, or completes that.
///
/// # Errors
/// Leaving would harm the cluster, or a step fails. The command can be repeated.
pub fn run(options: &Options) -> Result<ExitCode> {
    let _lock = host::lock()?;
    let present = Present::read()?;
    if present.cluster.is_none() {
        println!("this host is in no cluster");
        return Ok(ExitCode::SUCCESS);
    }
    if options.force {
        let steps = scheduler::forced_steps(&present).into_iter().chain(stop_servers(&present));
        step::run(&Vec::from_iter(steps.chain(files::steps(&present)?)), options.dry_run)?;
        if !options.dry_run {
            println!("this host is in no cluster now; its cluster was not told");
        }
        return Ok(ExitCode::SUCCESS);
    }
    let admin = admin_credential(options, &present)?;
    let own = own_credentials(&present)?;
    let storage = read_storage(&present, &own)?;
    let mut nodes = Vec::new();
    if Path::new(HOST_KEY).exists() {
        nodes.push(JoinKey::load_or_create(Path::new(HOST_KEY))?.public().node());
    }
    nodes.extend(
        own.iter().map(Credential::identity).filter(|own| own.role != Role::Namespace).map(|own| own.node),
    );
    nodes.retain(|node| storage.as_ref().is_some_and(|storage| !storage.is_revoked(*node)));

    let storage_steps = storage.map(|storage| storage.steps(admin.as_deref())).transpose()?;
    let mut steps = scheduler::steps(&present)?;
    steps.extend(storage_steps.into_iter().flatten());
    steps.extend(stop_servers(&present));
    steps.extend(admin.iter().flat_map(|admin| nodes.iter().map(|node| revoke(admin, *node))));
    steps.extend(files::steps(&present)?);
    step::run(&steps, options.dry_run)?;
    if !options.dry_run {
        println!("this host has left the cluster; `brickyard join` adds it again");
        if admin.is_none() && !nodes.is_empty() {
            let list: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
            println!(
                "revoke its credentials on a server: for id in {}; do brickyard credential revoke $id; done",
                list.join(" ")
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn stop_servers(present: &Present) -> Vec<Step> {
    let mut steps = Vec::from_iter(present.bricks.iter().map(|brick| disable(&units::brick(&brick.name))));
    steps.push(disable(units::NAMESPACE));
    // A removed server has ended by itself, which systemd counts as a failure.
    steps.push(Step::command(["systemctl", "reset-failed", "brickyard-*"]));
    steps
}

/// The file of an administrator's credential for this host's cluster, if there is one.
fn admin_credential(options: &Options, present: &Present) -> Result<Option<String>> {
    let Some(file) = options.cred.clone().or_else(connection::default_credential) else { return Ok(None) };
    let identity = connection::credential(&file)?.identity();
    ensure!(
        Some(identity.cluster) == present.cluster && identity.role == Role::Admin,
        "{} is no administrator's credential of this host's cluster: give one with --cred FILE",
        file.display()
    );
    Ok(Some(file.to_str().context("give --cred a path in UTF-8")?.to_owned()))
}

/// This host's credentials. That of a namespace server cannot be revoked. The administrator's is revoked last.
fn own_credentials(present: &Present) -> Result<Vec<Credential>> {
    let mut paths = vec![Path::new(NAMESPACE_DIR).join("server.cred"), CLIENT_CREDENTIAL.into()];
    paths.extend(present.bricks.iter().map(|brick| files::brick_dir(brick).credential_file()));
    paths.push(ADMIN_CREDENTIAL.into());
    paths.iter().filter(|path| path.exists()).map(|path| Ok(Credential::load(path)?)).collect()
}

/// The cluster's status. `None` if the cluster has revoked all of this host's credentials.
fn read_storage(present: &Present, own: &[Credential]) -> Result<Option<Storage>> {
    for credential in own {
        match connection::runtime()?.block_on(async { Admin::new(credential, None)?.status().await }) {
            Ok(status) => return Ok(Some(Storage::new(status, present, own))),
            Err(error) if error.downcast_ref() == Some(&Status::Revoked) => {}
            Err(error) => {
                return Err(
                    error.context("only `brickyard leave --force` leaves a cluster that does not answer")
                );
            }
        }
    }
    Ok(None)
}

/// Stops a unit, and keeps it from starting at boot.
fn disable(unit: &str) -> Step {
    let name = unit.to_owned();
    Step::command(["systemctl", "disable", "--now", unit]).unless(move || Ok(!is_in_use(&name)))
}

fn is_in_use(unit: &str) -> bool {
    ["is-enabled", "is-active"]
        .iter()
        .any(|question| step::output(["systemctl", question, "--quiet", unit]).is_ok())
}

fn revoke(admin: &str, node: NodeId) -> Step {
    let file = PathBuf::from(admin);
    Step::call(format!("brickyard credential revoke {node}"), move || {
        let mut credential = connection::credential(&file)?;
        // No credential can revoke itself. The one that does it here is never saved.
        if credential.identity().node == node {
            credential = namespace_dir::new_admin(Path::new(NAMESPACE_DIR))?;
        }
        let request = ClusterRequest::Credentials(CredentialRequest::Revoke(node));
        connection::runtime()?
            .block_on(async { Admin::new(&credential, None)?.cluster(request).await })
            .map(drop)
    })
}
