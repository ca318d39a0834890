//! The directory of a namespace server.
//!
//! ```text
//! DIR/member.json   the identity: cluster, address, number of replicas
//! DIR/lock          held by the process that runs it
//! DIR/ca.pem        the certificate authority and its key, which sign new credentials
//! DIR/admin.cred    the administrator's credential: for status, check, token
//! DIR/server.cred   the server's credential
//! DIR/last-backup   the directory of the last hourly backup; its modification time is that backup's
//! DIR/state/        the metadata, the cluster map and the Raft log
//! ```
//!
//! 1. `member.json` is written last, so a directory that has it was once complete. A part that is missing later is a
//!    loss, and is never recreated (`tests`: `a_member_that_lost_its_state_does_not_start`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use namespace::config::{ServerConfig, ServerId};
use serde::{Deserialize, Serialize};
use wire::id::{ClusterId, NodeId};
use wire::net::pki::random_id;
use wire::net::{Authority, Credential, Endpoint, Role};

use crate::dirs::{self, Kind};

/// The kind of the identity file.
pub const KIND: Kind = Kind {
    magic: "brickyard namespace member",
    format: 1,
    advice: "restore it from a backup, or, if other servers are left, create a new server in an empty directory with \
         --join",
};
/// The name of the identity file.
pub const IDENTITY: &str = "member.json";
/// The name of the identity file until `init` has made all other parts. Such a server has never run.
pub const UNFINISHED: &str = "member.unfinished";
/// The beginning of the name of a subdirectory with a former server's files. A new server may lie beside it.
pub const REMOVED_PREFIX: &str = "removed-server-";
/// The name of the directory with the state.
pub const STATE: &str = "state";

/// The content of `member.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster ID, in hexadecimal.
    pub cluster: String,
    /// The address of this server.
    pub listen: SocketAddr,
    /// The number of replicas of each chain.
    pub replicas: u8,
    /// The number of bricks that must join before chains are created; 0 means one per replica.
    pub bricks: u32,
    /// The server's Raft ID, in hexadecimal. Older versions did not write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Whether the server joined an existing cluster and got its state from there.
    #[serde(default)]
    pub joined: bool,
    /// Whether the server has become a voter.
    #[serde(default)]
    pub counted: bool,
    /// Whether the server was removed from the cluster, which is permanent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl Identity {
    /// The Raft ID of this server.
    pub fn number(&self) -> Result<ServerId> {
        let text = self.member.as_deref().with_context(|| format!("{IDENTITY} has no server ID"))?;
        u64::from_str_radix(text, 16)
            .with_context(|| format!("{IDENTITY} is damaged: {text:?} is not a server ID"))
    }
}

/// A new server ID. It is random, so that none is ever reused.
pub fn new_server_id() -> Result<String> {
    let random = random_id()?;
    Ok(format!("{:016x}", u64::from_be_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|at| random[at])) | 1))
}

/// Whether a directory holds a namespace server.
pub fn holds_server(dir: &Path) -> bool {
    dir.join(IDENTITY).exists()
}

/// The path of the administrator's credential in a server's directory.
pub fn admin_credential(dir: &Path) -> PathBuf {
    dir.join("admin.cred")
}

/// Issues an administrator's credential with the certificate authority in a server's directory.
///
/// # Errors
/// The directory holds no server, or cannot be read.
pub fn new_admin(dir: &Path) -> Result<Credential> {
    let identity = identity_in(dir)?;
    let authority = dirs::with_advice(Authority::load(&dir.join("ca.pem")), KIND.advice)?;
    let server = dirs::with_advice(Credential::load(&dir.join("server.cred")), KIND.advice)?;
    let known = [Endpoint::Tls(identity.listen)].into_iter().chain(server.namespaces().iter().copied());
    let issued = authority.issue(Role::Admin, NodeId(random_id()?))?;
    Ok(known.fold(issued, |credential, member| with_servers(credential, [member].into_iter())))
}

/// Reads the identity file, which must exist.
pub fn identity_in(dir: &Path) -> Result<Identity> {
    dirs::ensure_directory(dir).context("--dir")?;
    let identity = dirs::read(&dir.join(IDENTITY), KIND)?;
    identity.with_context(|| format!("{} holds no namespace server (no {IDENTITY})", dir.display()))
}

/// The configuration of the server in `dir`.
pub fn config(dir: &Path, identity: &Identity, listen: Endpoint) -> namespace::Config {
    let mut config = namespace::Config::new(dir.join(STATE), listen);
    config.replicas = identity.replicas;
    config.initial_bricks = identity.bricks;
    config
}

/// Fails if the database is missing.
pub fn ensure_database(dir: &Path) -> Result<()> {
    let state = dir.join(STATE);
    let database = namespace::store::db::current_dir(&state).map_err(open_error)?;
    ensure!(
        state.join("namespace.json").exists() && database.join("CURRENT").exists(),
        "{} is missing or incomplete: it held the names of all files; restore it from a backup, because this program \
         does not recreate it",
        state.display()
    );
    Ok(())
}

/// Adds the addresses of these servers to a credential.
pub fn with_servers(credential: Credential, members: impl Iterator<Item = Endpoint>) -> Credential {
    let mut known = credential.namespaces().to_vec();
    known.extend(members.filter(|member| !credential.namespaces().contains(member)));
    credential.with_namespaces(known)
}

/// Puts these servers before the others in a credential's list.
pub fn with_first(credential: Credential, servers: &[SocketAddr]) -> Credential {
    let mut all = Vec::new();
    for server in servers.iter().copied().map(Endpoint::Tls).chain(credential.namespaces().iter().copied()) {
        all.extend((!all.contains(&server)).then_some(server));
    }
    credential.with_namespaces(all)
}

/// Gives a stopped server another address. `others` are further addresses at which it looks for the other servers. The identity
/// file is written last, so an interrupted move is completed by repeating it.
///
/// # Errors
/// The server runs or is no member, or its directory cannot be written.
pub fn move_to(dir: &Path, listen: SocketAddr, others: &[SocketAddr]) -> Result<()> {
    let identity = identity_in(dir)?;
    let _lock = dirs::lock(&dir.join("lock"))?;
    ensure!(!identity.removed, "{} holds no active namespace server", dir.display());
    for file in [dir.join("server.cred"), admin_credential(dir)].iter().filter(|file| file.exists()) {
        let credential = Credential::load(file)?;
        let mut saved = credential.namespaces().to_vec();
        saved.retain(|old| *old != Endpoint::Tls(identity.listen));
        dirs::replace_credential(
            file,
            &with_first(credential.with_namespaces(saved), &[&[listen], others].concat()),
        )?;
    }
    dirs::write(&dir.join(IDENTITY), KIND, &Identity { listen, ..identity })
}

/// Adds the advice to an error that prevents the namespace from opening.
pub fn open_error(error: namespace::Error) -> anyhow::Error {
    match error.advice() {
        Some(advice) => anyhow::anyhow!("{error}; {advice}"),
        None => error.into(),
    }
}

/// Turns a stopped server into a single-server cluster. Returns the number of log entries that were applied.
///
/// # Errors
/// The directory holds no server, the server is running, or its disk fails. The directory is then unchanged, or the
/// recovery can be repeated.
pub async fn recover(dir: &Path) -> Result<u64> {
    let mut identity = identity_in(dir)?;
    let cluster: ClusterId = identity.cluster.parse().with_context(|| format!("{IDENTITY} is damaged"))?;
    let _lock = dirs::lock(&dir.join("lock"))?;
    ensure!(identity.counted, "{} never received the cluster's state: use another server", dir.display());
    let mut config = config(dir, &identity, Endpoint::Tls(identity.listen));
    config.server =
        Some(ServerConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined));
    let applied = namespace::recover(&config, cluster).await.map_err(open_error)?;
    identity.member = Some(new_server_id()?);
    identity.joined = false;
    identity.removed = false;
    dirs::write(&dir.join(IDENTITY), KIND, &identity)?;
    Ok(applied)
}
