//! Keeps a command that takes the default `admin.cred` in the cluster of its working directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use wire::net::Credential;

use super::connection::default_credential;

/// The file of `--cred`, or else the default credential if this host has one. `--join` selects a cluster too.
///
/// # Errors
/// The working directory is in a mount of another cluster, or in one whose process has died.
pub fn credential(cred: Option<&Path>, join: Option<&str>) -> Result<Option<PathBuf>> {
    let (None, Some(file)) = (cred, default_credential()) else { return Ok(cred.map(Path::to_owned)) };
    // The caller reports a file that cannot be loaded.
    if let (None, Ok(credential)) = (join, Credential::load(&file))
        && let Some(mount) = commands::mount_of_other_cluster(&credential.identity().cluster.to_string())
            .context("cannot tell which cluster is meant; leave the mount, or give --cred FILE")?
    {
        bail!(
            "{} belongs to another cluster than {}: give --cred FILE with the admin.cred of the cluster that you mean",
            mount.display(),
            file.display()
        );
    }
    Ok(Some(file))
}
