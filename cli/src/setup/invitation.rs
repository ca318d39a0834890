//! The host token as `setup` and `join` use it.

use std::fmt;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, bail};
use wire::host_token::{HOST_TOKEN_PREFIX, HostToken};

use crate::admin::token;
use crate::connect::connection::{self, Admin};
use crate::connect::joining;

/// A host token. Its `Display` output is secret.
#[derive(Debug, Clone)]
pub struct Invitation(HostToken);

impl Invitation {
    /// Registers a new token, as `brickyard token host` does.
    pub fn create(admin_cred: &Path, uses: u32, ttl: Duration, may_administer: bool) -> Result<Invitation> {
        let options = token::Options {
            uses,
            no_admin: !may_administer,
            ..token::Options::new(token::Joiner::Host, admin_cred, ttl)
        };
        token::create(&options)?.parse()
    }

    /// Takes this host's one use of the token, unless it has done so before. Returns the current namespace servers.
    pub fn redeem(&self) -> Result<Vec<SocketAddr>> {
        connection::runtime()?.block_on(async { self.connect().await?.voters().await })
    }

    /// Takes the use as [`Self::redeem`] does. The connection can read the cluster's status and its clock.
    pub async fn connect(&self) -> Result<Admin> {
        let host = files::names::hostname();
        Admin::new(&joining::admit_host(&self.servers, self, &host, joining::RETRY_LIMIT).await?, None)
    }
}

impl Deref for Invitation {
    type Target = HostToken;
    fn deref(&self) -> &HostToken {
        &self.0
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Invitation {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> Result<Self> {
        if !text.trim().starts_with(HOST_TOKEN_PREFIX) {
            bail!(
                "this is not a host token (those begin with {HOST_TOKEN_PREFIX}); make one on a server with `brickyard \
                 token host`"
            );
        }
        Ok(Invitation(text.parse()?))
    }
}
