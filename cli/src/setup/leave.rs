//! `brickyard leave`: takes this host out of its cluster.
//!
//! 1. Every refusal comes before the first change. The files of bricks are moved aside. A namespace server is deleted, because
//!    it has the cluster's private key, but only when the cluster has removed it.
//! 2. The credentials go last, because a repeated run finds the cluster and the remaining work by them.

pub(super) mod files;
pub(super) mod scheduler;
mod storage;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use wire::id::NodeId;
use wire::meta::{ClusterRequest, CredentialRequest};
use wire::net::{Credential, Role};

use self::storage::Storage;
use super::present::{ADMIN_CREDENTIAL, NAMESPACE_DIR, Present};
use super::step::{self, Step};
use super::units::{self, disable};
use super::{host, standing};
use crate::connect::connection::{self, Admin};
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
        step::run(&Vec::from_iter(steps.chain(files::steps(&present, true)?)), options.dry_run)?;
        if !options.dry_run {
            println!("this host is in no cluster now; its cluster was not told");
        }
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(original) = present.original()? {
        bail!("this host is a clone of {original}, whose credentials it would revoke: add --force");
    }
    let admin = admin_credential(options, &present)?;
    // That of a namespace server cannot be revoked. The administrator's is revoked last.
    let mut own = present.credentials.clone();
    own.extend(
        Path::new(ADMIN_CREDENTIAL)
            .exists()
            .then(|| Credential::load(Path::new(ADMIN_CREDENTIAL)))
            .transpose()?,
    );
    let status = standing::ask(&present, &[], false)
        .context("only `brickyard leave --force` leaves a cluster that does not answer")?;
    let storage = status.map(|status| Storage::new(status, &present, &own));
    let mut nodes = Vec::from_iter(standing::holder_of_host_key()?);
    nodes.extend(
        own.iter().map(Credential::identity).filter(|own| own.role != Role::Namespace).map(|own| own.node),
    );
    nodes.retain(|node| storage.as_ref().is_some_and(|storage| storage.may_revoke(*node)));

    let storage_steps = storage.map(|storage| storage.steps(admin.as_deref())).transpose()?;
    let mut steps = scheduler::steps(&present)?;
    steps.extend(storage_steps.into_iter().flatten());
    steps.extend(stop_servers(&present));
    steps.extend(admin.iter().flat_map(|admin| nodes.iter().map(|node| revoke(admin, *node))));
    steps.extend(files::steps(&present, false)?);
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
    let missing = present.missing_disks.iter().filter_map(|line| line.target.file_name()?.to_str());
    let names = present.bricks.iter().map(|brick| &*brick.name).chain(missing);
    let mut steps = Vec::from_iter(names.map(|name| disable(&units::brick(name))));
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
