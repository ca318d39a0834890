//! Adds new namespace servers to this host's credential files, so that a restart finds the cluster without the first ones.
//!
//! 1. A file gains only addresses that its own servers report. A restored copy of the cluster has the same id, and its
//!    addresses stay out of the original's files.
//! 2. No address is removed, because a mount recognises its credential's list by the addresses in its source.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use cli::connect::connection::Admin;
use cli::dirs::{self, namespace_dir};
use tokio::runtime::Handle;
use wire::net::{Credential, Endpoint, Net};

/// The credentials that no server or mount may have open: the administrator's and the dashboard's.
const HOST_FILES: [&str; 2] = ["/etc/brickyard/admin.cred", "/etc/brickyard/client.cred"];
/// The interval of the poll while a file lists too few servers to survive the loss of one.
const POLL_FEW_EVERY: Duration = Duration::from_secs(3);
/// The interval of the poll for a file with at least [`ENOUGH_SERVERS`].
const POLL_EVERY: Duration = Duration::from_secs(60);
const ENOUGH_SERVERS: usize = 3;

/// Keeps the files current until the process ends. It uses a thread of its own, because a file's disk may hang.
///
/// # Errors
/// The thread cannot be started.
pub fn follow(net: Net, mut files: Vec<PathBuf>) -> Result<()> {
    files.extend(HOST_FILES.map(PathBuf::from));
    let runtime = Handle::try_current()?;
    let watch = move || {
        let mut pause = POLL_FEW_EVERY;
        loop {
            std::thread::sleep(pause);
            pause = POLL_EVERY;
            for file in &files {
                // A file may be missing, unreadable for this user, or of another cluster.
                let Ok(credential) = Credential::load(file) else { continue };
                if credential.identity().cluster != net.identity().cluster {
                    continue;
                }
                if credential.namespaces().len() < ENOUGH_SERVERS {
                    pause = POLL_FEW_EVERY;
                }
                if let Err(error) = update(&runtime, &net, file, credential.namespaces()) {
                    tracing::debug!(file = %file.display(), "keeping the saved addresses: {error:#}");
                }
            }
        }
    };
    let thread = std::thread::Builder::new().name("addresses".to_owned());
    thread.spawn(watch).map(drop).context("cannot start a thread")
}

fn update(runtime: &Handle, net: &Net, file: &Path, saved: &[Endpoint]) -> Result<()> {
    let admin = Admin::over(net.clone(), saved.to_vec())?;
    // The runtime cancels a task when it shuts down. A timer on this thread would panic then.
    let voters = runtime.block_on(runtime.spawn(async move { admin.voters().await }))??;
    let voters: Vec<Endpoint> = voters.into_iter().map(Endpoint::Tls).collect();
    // A single server may be known by another address than its own, for example behind NAT.
    if voters.len() < 2 || voters.iter().all(|voter| saved.contains(voter)) {
        return Ok(());
    }
    let credential = namespace_dir::with_servers(Credential::load(file)?, voters.into_iter());
    dirs::replace_credential(file, &credential)?;
    tracing::info!(file = %file.display(), "saved the addresses of new namespace servers");
    Ok(())
}
