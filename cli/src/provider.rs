//! What the master needs from the storage and the nodes: join tokens, the power of nodes, and the list of volumes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use fs_client::volume::{Volume, VolumeError};
use nodes::inventory::{Inventory, Node};
use nodes::{Site, agents, power};
use wire::net::Role;

use crate::admin::token;
use crate::term::errors::one_line;
use crate::user::volume::relative;

/// Acts like `brickyard token client`, `brickyard node power --wait` and `brickyard volume list`.
#[derive(Debug)]
pub struct ClusterProvider;

impl scheduler::Provider for ClusterProvider {
    fn token(&self, credential: &Path, join: Option<&str>, ttl: Duration) -> Result<String, String> {
        let options = token::Options::new(token::Joiner::Role(Role::Client), credential, ttl);
        token::create(&token::Options { join: join.map(str::to_owned), ..options })
            .map_err(|error| one_line(&error))
    }

    fn power(&self, root: &Path, node: &str, on: bool, limit: Duration) -> Result<(), String> {
        let switched = Site::open(root).and_then(|site| {
            let switch = |node: &Node| {
                if on {
                    power::on(&site, node, Some(limit))
                } else {
                    power::off(&site, node, false, Some(limit))
                }
            };
            agents::select(&site, &Inventory::load(&site)?, node)?.iter().try_for_each(switch)
        });
        switched.map_err(|error| one_line(&error))
    }

    fn volumes_with_snapshots(&self, root: &Path) -> Result<Vec<PathBuf>, String> {
        let volumes = match Volume::all(root) {
            // Only root can have made a volume, and its master runs as root.
            Err(VolumeError::Unsupported | VolumeError::NotPermitted(_)) => Vec::new(),
            listed => listed.map_err(|error| error.to_string())?,
        };
        // The control directory lies in the root of the filesystem.
        let mount = root.join("..");
        Ok(volumes
            .iter()
            .filter(|volume| volume.snapshots > 0)
            .map(|volume| mount.join(relative(&volume.path)))
            .collect())
    }
}
