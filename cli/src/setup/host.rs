//! `brickyard setup` and `brickyard join`: their options, and the order of checks and steps.

use std::fmt;
use std::fs::File;
use std::io::{IsTerminal, stdin};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use rustix::fs::Mode;

use super::disk::{Disk, Formatting};
use super::invitation::Invitation;
use super::present::{ADMIN_CREDENTIAL, Present};
use super::roles::{self, NEEDS_TOKEN, Origin};
use super::summary::{self, Storage};
use super::{firewall, namespace_disk, standing, step};
use crate::connect::address::addresses;

/// Options of `brickyard setup`.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("devices").multiple(true).args(["disks", "namespace_disk"])))]
pub struct Options {
    /// Store data on this device, or in this empty directory; repeat it for several
    #[arg(long = "disk", value_name = "DEVICE|DIR")]
    pub(super) disks: Vec<PathBuf>,
    /// Keep the namespace server's state on this device, and not on the system disk
    #[arg(long, value_name = "DEVICE")]
    namespace_disk: Option<PathBuf>,
    #[command(flatten)]
    pub(super) formatting: Formatting,
    /// The IP address at which other hosts reach this one
    #[arg(long, value_name = "ADDR")]
    pub(super) address: Option<IpAddr>,
    /// The mount point, the same on all hosts [default: that of the other hosts, or /mnt/brickyard]
    #[arg(long, value_name = "DIR")]
    pub(super) mount: Option<PathBuf>,
    /// Check the host and print the commands, but change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// Options of `brickyard join`.
#[derive(Args)]
pub struct JoinOptions {
    /// The token from `brickyard setup` or `brickyard token host`; - reads it from the terminal or standard input
    token: Option<String>,
    /// File with the token
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Where namespace servers are now, if none has kept its address
    #[arg(long, value_name = "ADDR,...")]
    servers: Option<String>,
    #[command(flatten)]
    host: Options,
}

impl JoinOptions {
    fn invitation(&self) -> Result<Option<Invitation>> {
        let text = match (self.token.as_deref(), &self.token_file) {
            (Some("-"), _) => ask_for_token()?,
            (Some(text), _) => text.to_owned(),
            (None, Some(file)) => files::text_file::read(file)?,
            (None, None) => return Ok(None),
        };
        text.parse().map(Some)
    }
}

fn ask_for_token() -> Result<String> {
    if stdin().is_terminal() {
        eprint!("Token: ");
    }
    let first = stdin().lines().find(|line| !line.as_ref().is_ok_and(|line| line.trim().is_empty()));
    first.context(NEEDS_TOKEN)?.context("cannot read the token")
}

/// It hides the token.
impl fmt::Debug for JoinOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.fmt(f)
    }
}

/// Keeps a second `setup` or `join` from running. It locks a directory, so that a refused command leaves no file.
pub(super) fn lock() -> Result<File> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "only root can change the roles of a host: run this with sudo"
    );
    let dir = File::open("/var/lib").context("cannot open /var/lib")?;
    dir.try_lock().context("another `brickyard setup` or `brickyard join` is running on this host")?;
    Ok(dir)
}

/// Creates a cluster on this host, or completes it.
///
/// # Errors
/// A check or a step fails. The command can be repeated.
pub fn setup(options: &Options) -> Result<ExitCode> {
    let _lock = lock()?;
    let (present, namespace_disk) = prepare(options, None)?;
    let is_first = present.namespace.as_ref().is_some_and(|identity| !identity.joined);
    if let Some(cluster) = present.cluster.filter(|_| !is_first) {
        bail!(
            "this host has joined the cluster {cluster}: `brickyard join` completes it or adds a --disk, and \
             `brickyard leave` takes it out. If it has lost the only namespace server, run `brickyard namespace restore` \
             on the directory namespace-backups of a data disk"
        );
    }
    run(options, present, Origin { is_first: true, invitation: None, servers: Vec::new() }, namespace_disk)
}

/// Makes this host a part of a cluster, or completes that.
///
/// # Errors
/// A check or a step fails, or the token is rejected. The command can be repeated.
pub fn join(options: &JoinOptions) -> Result<ExitCode> {
    let invitation = options.invitation()?;
    let mut servers = options.servers.as_deref().map(addresses).transpose()?.unwrap_or_default();
    servers.extend(invitation.iter().flat_map(|given| &given.servers));
    let _lock = lock()?;
    let (present, namespace_disk) = prepare(&options.host, invitation.as_ref())?;
    match (present.cluster, invitation.as_ref().map(|invitation| invitation.token.cluster)) {
        (Some(own), Some(other)) if own != other => bail!(
            "this host belongs to the cluster {own}, and the token to {other}: take it out with `brickyard leave` first"
        ),
        (None, None) => bail!("{NEEDS_TOKEN}"),
        _ => run(&options.host, present, Origin { is_first: false, invitation, servers }, namespace_disk),
    }
}

/// Finds out which cluster the host belongs to. A clone belongs to none, and a namespace disk may have the answer.
fn prepare(options: &Options, invitation: Option<&Invitation>) -> Result<(Present, Option<Disk>)> {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let present = standing::separate_clone(Present::read()?, invitation.is_some(), options.dry_run)?;
    let Some(path) = &options.namespace_disk else { return Ok((present, None)) };
    let disk = Disk::for_namespace(path, options.formatting)?;
    let cluster = invitation.map(|given| given.token.cluster);
    Ok((namespace_disk::take_back(&disk, present, cluster, options.dry_run)?, Some(disk)))
}

fn run(
    options: &Options,
    present: Present,
    origin: Origin,
    namespace_disk: Option<Disk>,
) -> Result<ExitCode> {
    let plan = roles::choose(options, present, &origin, namespace_disk)?;
    plan.announce(options.dry_run);
    step::run(&plan.storage_steps(), options.dry_run)?;
    // A first host without a disk can mount nothing until a server has joined.
    let has_storage = !plan.is_first
        || !plan.bricks.all.is_empty()
        || (plan.present.namespace.is_some() && Storage::read(ADMIN_CREDENTIAL)?.hosts_with_bricks > 0);
    let mut steps = if has_storage { plan.mount_steps()? } else { Vec::new() };
    steps.push(plan.remove_token());
    step::run(&steps, options.dry_run)?;
    if !options.dry_run {
        standing::label_credentials()?;
        summary::print(plan.is_first)?;
        firewall::warn(plan.ports());
    }
    Ok(ExitCode::SUCCESS)
}
