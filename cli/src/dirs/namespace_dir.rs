//! The directory of a namespace server.
//!
//! ```text
//! DIR/member.json   who it is: cluster, address, copies
//! DIR/lock          held by the process that runs it
//! DIR/ca.pem        the cluster's authority, with its key: it certifies those who join
//! DIR/admin.cred    the administrator's credential: for status, check, token
//! DIR/server.cred   the member's own
//! DIR/state/        names, attributes, the cluster map, and the log that it shares with other members
//! ```
//!
//! 1. `member.json` comes last: a directory without it is no member, and one with it is whole, so that
//!    what is missing later is a loss and never made anew
//!    (`tests`: `a_member_that_lost_its_state_does_not_start`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use namespace::config::{MemberConfig, MemberId};
use serde::{Deserialize, Serialize};
use wire::id::{ClusterId, NodeId};
use wire::net::pki::random_id;
use wire::net::{Authority, Credential, Endpoint, Role};

use crate::dirs::{self, Kind};

/// The kind of the identity file.
pub const KIND: Kind = Kind {
    magic: "brickyard namespace member",
    format: 1,
    mend: "put its backup back, or, if other members are left, make a new one in an empty directory with --join",
};
/// The name of the identity file.
pub const IDENTITY: &str = "member.json";
const STATE: &str = "state";

/// What `member.json` says.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster ID, in hexadecimal.
    pub cluster: String,
    /// The address of this server.
    pub listen: SocketAddr,
    /// The number of replicas of each chain.
    pub replicas: u8,
    /// Bricks that must have joined before there are chains; 0: as many as copies.
    pub bricks: u32,
    /// Number of this member, in hexadecimal digits; missing where an older version made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// It joined others: its state came from them.
    #[serde(default)]
    pub joined: bool,
    /// The others count it.
    #[serde(default)]
    pub counted: bool,
    /// They do so no more, and never again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl Identity {
    /// The Raft ID of this server.
    pub fn number(&self) -> Result<MemberId> {
        let text = self.member.as_deref().with_context(|| format!("{IDENTITY} has no number"))?;
        u64::from_str_radix(text, 16)
            .with_context(|| format!("{IDENTITY} is damaged: {text:?} is no number of a member"))
    }
}

/// A number for a new member: random, so that none is ever given twice.
pub fn new_number() -> Result<String> {
    let random = random_id()?;
    Ok(format!("{:016x}", u64::from_be_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|at| random[at])) | 1))
}

/// Whether a directory is that of a namespace member.
pub fn is_member(dir: &Path) -> bool {
    dir.join(IDENTITY).exists()
}

/// The administrator's credential in a member's directory.
pub fn admin_credential(dir: &Path) -> PathBuf {
    dir.join("admin.cred")
}

/// Issues an administrator's credential with the authority in a member's directory.
///
/// # Errors
/// The directory is no member's, or cannot be read.
pub fn new_admin(dir: &Path) -> Result<Credential> {
    let identity = identity_in(dir)?;
    let authority = dirs::loaded(Authority::load(&dir.join("ca.pem")), KIND.mend)?;
    let server = dirs::loaded(Credential::load(&dir.join("server.cred")), KIND.mend)?;
    let known = [Endpoint::Tls(identity.listen)].into_iter().chain(server.namespaces().iter().copied());
    let issued = authority.issue(Role::Admin, NodeId(random_id()?))?;
    Ok(known.fold(issued, |credential, member| knowing(credential, [member].into_iter())))
}

/// Reads the identity file, which must exist.
pub fn identity_in(dir: &Path) -> Result<Identity> {
    dirs::refuse_file(dir).context("--dir")?;
    let identity = dirs::read(&dir.join(IDENTITY), KIND)?;
    identity.with_context(|| format!("{} holds no namespace member (no {IDENTITY})", dir.display()))
}

/// The configuration of the server in `dir`.
pub fn config(dir: &Path, identity: &Identity, listen: Endpoint) -> namespace::Config {
    let mut config = namespace::Config::new(dir.join(STATE), listen);
    config.replicas = identity.replicas;
    config.birth_bricks = identity.bricks;
    config
}

/// Fails if the database is missing.
pub fn ensure_state(dir: &Path) -> Result<()> {
    let state = dir.join(STATE);
    let database = namespace::store::db::current_dir(&state).map_err(unopened)?;
    ensure!(
        state.join("namespace.json").exists() && database.join("CURRENT").exists(),
        "{} is gone or incomplete: it held the names of all files; bring it back from a backup, this program makes no \
         new one in its place",
        state.display()
    );
    Ok(())
}

/// A credential that says where these members are, too.
pub fn knowing(credential: Credential, members: impl Iterator<Item = Endpoint>) -> Credential {
    let mut known = credential.namespaces().to_vec();
    known.extend(members.filter(|member| !credential.namespaces().contains(member)));
    credential.with_namespaces(known)
}

/// Why a namespace can't be started, and what to do about it.
pub fn unopened(error: namespace::Error) -> anyhow::Error {
    match error.advice() {
        Some(advice) => anyhow::anyhow!("{error}; {advice}"),
        None => error.into(),
    }
}

/// Makes a cluster of one of a stopped member. Gives how many entries of its log were applied.
///
/// # Errors
/// If it is no member, runs, or its disk fails; then it is as it was, or this can be done again.
pub async fn recover(dir: &Path) -> Result<u64> {
    let mut identity = identity_in(dir)?;
    let cluster: ClusterId = identity.cluster.parse().with_context(|| format!("{IDENTITY} is damaged"))?;
    let _lock = dirs::lock(&dir.join("lock"))?;
    ensure!(identity.counted, "{} never got the cluster's state: use another member", dir.display());
    let mut config = config(dir, &identity, Endpoint::Tls(identity.listen));
    config.member =
        Some(MemberConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined));
    let applied = namespace::recover(&config, cluster).await.map_err(unopened)?;
    identity.member = Some(new_number()?);
    identity.joined = false;
    identity.removed = false;
    dirs::write(&dir.join(IDENTITY), KIND, &identity)?;
    Ok(applied)
}
