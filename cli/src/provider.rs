//! Join tokens and the power of nodes, for the master's elastic queues.

use std::path::Path;
use std::time::Duration;

use nodes::inventory::{Inventory, Node};
use nodes::{Site, agents, power};
use wire::net::Role;

use crate::admin::token;
use crate::term::errors::one_line;

/// Acts like `brickyard token client` and `brickyard node power --wait`.
#[derive(Debug)]
pub struct ClusterProvider;

impl control::Provider for ClusterProvider {
    fn token(&self, credential: &Path, join: Option<&str>, ttl: Duration) -> Result<String, String> {
        let options = token::Options {
            role: Role::Client,
            cred: Some(credential.to_owned()),
            join: join.map(str::to_owned),
            ttl,
            uses: 1,
            read_only: false,
            dir: None,
            no_root: false,
        };
        token::create(&options).map(|token| token.to_string()).map_err(|error| one_line(&error))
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
}
