//! Lets a running server or mount use its credential file after `brickyard credential renew` has rewritten it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use wire::net::{Credential, Net};

/// The interval of the poll for changed files.
const PAUSE: Duration = Duration::from_secs(5);

/// Watches the files until the process ends. It uses a thread of its own, because a file's disk may hang.
///
/// # Errors
/// The thread cannot be started.
pub fn follow(net: Net, files: Vec<PathBuf>) -> Result<()> {
    let watch = move || {
        let mut expires_s = net.holder().expires_s;
        let mut seen: Vec<Option<SystemTime>> = vec![None; files.len()];
        loop {
            std::thread::sleep(PAUSE);
            for (file, seen) in files.iter().zip(&mut seen) {
                // A file may be missing because its disk has failed or the administrator has deleted it.
                let modified = file.metadata().and_then(|metadata| metadata.modified()).ok();
                if modified.is_some()
                    && std::mem::replace(seen, modified) != modified
                    && let Err(error) = reload(&net, file, &mut expires_s)
                {
                    tracing::info!(file = %file.display(), "keeping the current credential: {error:#}");
                }
            }
        }
    };
    std::thread::Builder::new()
        .name("renewal".to_owned())
        .spawn(watch)
        .map(drop)
        .context("cannot start a thread")
}

fn reload(net: &Net, file: &Path, expires_s: &mut i64) -> Result<()> {
    let credential = Credential::load(file)?;
    if credential.holder().expires_s > *expires_s {
        net.present(&credential)?;
        *expires_s = credential.holder().expires_s;
        tracing::info!(file = %file.display(), "uses the renewed credential");
    }
    Ok(())
}
