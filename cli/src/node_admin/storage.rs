//! The filesystem's servers, for the crate `nodes`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use nodes::upgrade::Cluster;
use nodes::{Brick, Servers, Storage, TokenRole};
use tokio::runtime::Runtime;
use wire::brick::BrickRequest;
use wire::join::{Secret, Token};
use wire::meta::{ClusterReply, ClusterRequest, ServerInfo};
use wire::net::pki::random_id;
use wire::net::{Credential, Role};

use crate::admin::servers;
use crate::connect::connection::{self, Admin};
use crate::verdict;

/// A node must join within this time of its network boot.
const TOKEN_LIFE_S: u32 = 3600;
/// A brick that has not answered by then counts as down.
const PING_LIMIT: Duration = Duration::from_secs(5);

/// How a command reaches the namespace.
#[derive(Debug, Clone, Args)]
pub struct StorageOptions {
    /// The administrator's credential [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE")]
    cred: Option<PathBuf>,
    /// Addresses of the namespace servers [default: those in the credential]
    #[arg(long, value_name = "ADDR:PORT,...")]
    join: Option<String>,
}

pub struct Connection {
    admin: Admin,
    credential: Credential,
    runtime: Runtime,
}

impl StorageOptions {
    /// # Errors
    /// There is no administrator's credential.
    pub fn connect(&self) -> Result<Connection> {
        let file = crate::connect::own_cluster::credential(self.cred.as_deref(), self.join.as_deref())?;
        let file = file.context("this command needs the administrator's credential: give --cred FILE")?;
        let (credential, runtime) = (connection::credential(&file)?, connection::runtime()?);
        ensure!(
            credential.identity().role == Role::Admin,
            "{} is not an administrator's credential",
            file.display()
        );
        let admin = runtime.block_on(async { Admin::new(&credential, self.join.as_deref()) })?;
        Ok(Connection { admin, credential, runtime })
    }
}

impl Connection {
    /// Runs requests of the caller's own.
    pub fn with_admin<T>(&self, work: impl AsyncFnOnce(&Admin) -> T) -> T {
        self.runtime.block_on(work(&self.admin))
    }

    fn find_server(&self, is_wanted: impl Fn(&ServerInfo) -> bool) -> Result<Option<ServerInfo>> {
        Ok(self.runtime.block_on(self.admin.status())?.servers.into_iter().find(is_wanted))
    }
}

impl Cluster for Connection {
    fn leader(&self) -> Result<SocketAddr> {
        let leader = self.find_server(|server| server.leads)?;
        leader.and_then(|leader| leader.endpoint.address()).context("the namespace has no leader")
    }

    fn transfer_leadership(&self, to: SocketAddr) -> Result<()> {
        let server = self.find_server(|server| server.endpoint.address() == Some(to))?;
        let id = server.with_context(|| format!("{to} is no namespace server any more"))?.id;
        match self.runtime.block_on(self.admin.cluster(ClusterRequest::TransferLeadership { id }))? {
            ClusterReply::Done => Ok(()),
            ClusterReply::ServerRejected(why) => {
                bail!("cannot transfer the leadership to {to}: {}", servers::rejection_message(&why))
            }
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    fn mount_points(&self) -> Result<BTreeSet<PathBuf>> {
        let sessions = self.runtime.block_on(self.admin.status())?.sessions;
        Ok(sessions.into_iter().map(|session| session.mount.into()).collect())
    }
}

impl Storage for Connection {
    fn token(&self, role: TokenRole) -> Result<String> {
        let (cluster, authority) = (self.credential.identity().cluster, self.credential.fingerprint());
        let token = Token { cluster, authority, secret: Secret(random_id()?) };
        let role = if role == TokenRole::Brick { Role::Brick } else { Role::Client };
        let request = ClusterRequest::MakeToken {
            hash: token.secret.hash(),
            role,
            ttl_s: TOKEN_LIFE_S,
            uses: 1,
            purpose: Default::default(),
        };
        self.runtime.block_on(self.admin.cluster(request)).map(|_| token.to_string())
    }

    fn servers(&self) -> Result<Servers> {
        let status = self.runtime.block_on(self.admin.status())?;
        let bricks = status.map.bricks.values();
        Ok(Servers {
            namespaces: status.servers.iter().filter_map(|member| member.endpoint.address()).collect(),
            bricks: bricks
                .filter_map(|brick| {
                    Some(Brick { address: brick.endpoint.address()?, domain: brick.host.clone() })
                })
                .collect(),
        })
    }

    fn check_health(&self) -> Result<()> {
        self.runtime.block_on(async {
            // The namespace needs some seconds to notice a dead brick, so the bricks are pinged too.
            let map = &self.admin.map().await?;
            let ping = |brick| async move {
                let answer =
                    tokio::time::timeout(PING_LIMIT, self.admin.brick(map, brick, BrickRequest::Ping)).await;
                ensure!(matches!(answer, Ok(Ok(_))), "brick {brick} does not answer");
                Ok(())
            };
            let in_use = map.bricks.keys().copied().filter(|brick| map.chains_of(*brick).next().is_some());
            try_join_all(in_use.map(ping)).await?;
            let condition = verdict::of_filesystem(&self.admin.status().await?).of_copies();
            ensure!(
                condition == health::Condition::Healthy,
                "the filesystem is {}; `brickyard status` says more",
                condition.name()
            );
            Ok(())
        })
    }
}
