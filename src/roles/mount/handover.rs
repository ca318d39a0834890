//! Starts the successor of a mount's process, and starts as one (`docs/internals/handover.md`).
//!
//! The successor has the same command line with `--take-over`. Its standard input is a socket to the old process.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use cli::launch::mount::{MountArgs, TAKE_OVER, TOKEN_VARIABLE};
use cli::process::lifecycle::StopSignals;
use cli::term::errors;
use fs_client::Mount;
use fs_client::handover::{HandoverError, Origin, Predecessor};
use rustix::process::{Pid, Signal};
use wire::net::Credential;

use super::parent::{self, Link};
use super::{Mounted, program};
use crate::roles::exporter::Exporter;

/// The names of the descriptors that each process passes to its successor. Later releases rely on them.
const METRICS: &str = "metrics";
const KEEPER: &str = "keeper";
const PARENT: &str = "parent";

/// What a mount's process has beside the mount itself.
#[derive(Default)]
pub(super) struct Attached {
    descriptors: Arc<BTreeMap<String, OwnedFd>>,
    /// A foreground mount's socket to its parent, or to the process that will become the parent.
    link: Option<Link>,
    /// The other end, in that process.
    parents_end: Option<OwnedFd>,
}

impl Attached {
    /// For a mount's first process. `keeper` is the pipe to its keeper.
    pub(super) fn first(
        options: &MountArgs,
        exporter: &Exporter,
        keeper: Option<OwnedFd>,
    ) -> Result<Attached> {
        let (parents_end, link) = (!options.background).then(UnixStream::pair).transpose()?.unzip();
        let named = [(METRICS, exporter.descriptor()?), (KEEPER, keeper), (PARENT, link.map(OwnedFd::from))];
        let descriptors = named.into_iter().filter_map(|(name, fd)| Some((name.to_owned(), fd?))).collect();
        Ok(Attached { parents_end: parents_end.map(OwnedFd::from), ..Attached::of(descriptors)? })
    }

    fn of(descriptors: BTreeMap<String, OwnedFd>) -> Result<Attached> {
        let link = descriptors.get(PARENT).map(|socket| Link::new(socket.try_clone()?)).transpose()?;
        Ok(Attached { descriptors: Arc::new(descriptors), link, parents_end: None })
    }

    async fn until_parent_stops(&self) {
        match &self.link {
            Some(link) => link.until_stopped().await,
            None => std::future::pending().await,
        }
    }
}

/// Returns when the mount has ended or is to be stopped. A successful handover ends the process instead.
pub(super) async fn serve_requests(mounted: &Mounted, attached: &mut Attached, stop: &mut StopSignals) {
    let mount = &mounted.mount;
    loop {
        tokio::select! {
            () = stop.received() => return,
            () = attached.until_parent_stops() => return,
            () = mount.wait() => return tracing::info!("unmounted"),
            () = mount.until_handover_requested() => {}
        }
        let (shared, origin, descriptors) =
            (mount.clone(), mounted.origin.clone(), attached.descriptors.clone());
        let mut handover = tokio::task::spawn_blocking(move || hand_over(&shared, &origin, &descriptors));
        let (outcome, is_stopped) = tokio::select! {
            biased;
            () = stop.received() => (handover.await, true),
            outcome = &mut handover => (outcome, false),
        };
        match outcome {
            Ok(Ok(successor)) => leave(&successor, is_stopped, attached.parents_end.take(), mount),
            Ok(Err(_)) if !is_stopped => {}
            Ok(Err(_)) => return,
            Err(panic) => {
                // The state of the pause is unknown, and programs must not wait for ever.
                tracing::error!(%panic, "the handover has crashed");
                std::process::abort();
            }
        }
    }
}

/// Ends this process without its destructors, which would unmount.
fn leave(successor: &Child, is_stopped: bool, parents_end: Option<OwnedFd>, mount: &Mount) -> ! {
    tracing::info!(successor = successor.id(), "handed the mount over");
    if is_stopped && let Err(error) = rustix::process::kill_process(Pid::from_child(successor), Signal::TERM)
    {
        tracing::warn!(%error, "could not pass the stop signal to the successor");
    }
    match parents_end {
        Some(socket) => parent::become_parent(socket, mount.path()),
        None => std::process::exit(0),
    }
}

/// Returns the successor, which serves the mount now. It reports a failure to the command itself.
fn hand_over(mount: &Mount, origin: &Origin, descriptors: &BTreeMap<String, OwnedFd>) -> Result<Child> {
    let attempt = || {
        let (mut successor, socket) = start_successor(origin)?;
        let Err(error) = mount.hand_over(socket, origin, descriptors) else { return Ok(successor) };
        let status =
            successor.kill().and_then(|()| successor.wait()).context("cannot end the new program")?;
        Err(match error {
            HandoverError::Ended => {
                anyhow!(
                    "{} has ended ({status}); see the mount's log. Check that the program file is complete, and that it \
                     runs with --version",
                    origin.program.display()
                )
            }
            error => error.into(),
        })
    };
    attempt().inspect_err(|error| {
        let why = errors::one_line(error);
        tracing::warn!("the handover has failed, and this process goes on: {why}");
        mount.refuse_handover(&why);
    })
}

fn start_successor(origin: &Origin) -> Result<(Child, UnixStream)> {
    program::ensure_trusted(&origin.program)?;
    let (ours, theirs) = UnixStream::pair()?;
    let mut args = std::env::args_os().filter(|arg| arg != TAKE_OVER);
    let mut command = Command::new(&origin.program);
    command.arg0(args.next().unwrap_or_default()).args(args).arg(TAKE_OVER).stdin(OwnedFd::from(theirs));
    // Only the first process speaks to systemd.
    command.env_remove(TOKEN_VARIABLE).env_remove("NOTIFY_SOCKET");
    let successor = command.spawn().with_context(|| format!("cannot start {}", origin.program.display()))?;
    Ok((successor, ours))
}

/// Takes the mount over from the process that has started this one. Blocks.
pub(super) fn take_over(options: &MountArgs) -> Result<(Mounted, Exporter, Attached)> {
    let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    let predecessor = Predecessor::new(socket).with_context(|| format!("only a mount gives {TAKE_OVER}"))?;
    take_over_from(&predecessor, options).inspect_err(|error| {
        if let Err(error) = predecessor.refuse(&errors::one_line(error)) {
            tracing::debug!(%error, "the old process has given up first");
        }
    })
}

fn take_over_from(predecessor: &Predecessor, options: &MountArgs) -> Result<(Mounted, Exporter, Attached)> {
    let origin = predecessor.origin().clone();
    let credential = Credential::load(&origin.credential)?;
    let net = super::network(&credential, &origin.credential)?;
    let config = super::client_config(options, &credential, predecessor.host(), predecessor.mount());
    let mut successor = predecessor.prepare(config, net.clone(), &super::mount_config(options))?;
    let attached = Attached::of(successor.take_descriptors())?;
    let exporter = Exporter::inherit(attached.descriptors.get(METRICS))?;
    let (client, mount) = successor.take_over()?;
    super::follow_servers(&client, options, &origin.credential);
    Ok((Mounted { client, mount: Arc::new(mount), net, origin }, exporter, attached))
}
