//! The connection through which commands such as `status`, `check` and `token` reach the servers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::{ArgGroup, Args};
use futures_util::future::join_all;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::id::{BrickId, CallSeq, Ino, JournalIndex, MapEpoch, NodeId};
use wire::leader::NamespaceServers;
use wire::map::ClusterMap;
use wire::meta::{
    CheckReply, CheckRequest, ClusterReply, ClusterRequest, ClusterStatus, FileKind, FsReply, FsRequest,
    JournalLimits, MAX_PATHS, MetaCall, MetaProtocol, MetaReply, MetaRequest, Name, ServerInfo, WORKER_MOUNT,
};
use wire::net::{
    CallError, Credential, CredentialError, Delivery, Endpoint, MemoryHub, Net, NetConfig, Probed, Role,
};
use wire::status::{FsError, Status};

use super::address::addresses;
use super::quorum::QuorumStatus;
use crate::dirs::{self, namespace_dir, up_dir};
use crate::term::{errors, show};

/// The timeout of one request.
const CALL_DEADLINE: Duration = Duration::from_secs(120);
/// How long a request looks for the leader, or retries a single server that may have stalled.
const RETRY_LIMIT: Duration = Duration::from_secs(10);
/// How long a request waits for the namespace after [`Admin::wait_through_restarts`].
const RESTART_LIMIT: Duration = Duration::from_secs(60);
/// The timeout for reaching one particular namespace server.
const REACH_LIMIT: Duration = Duration::from_secs(3);
/// The longest wait for a refused connection.
const REFUSAL_LIMIT: Duration = Duration::from_millis(500);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// The default paths of the administrator's credential.
const DEFAULT_CREDENTIALS: [&str; 2] = ["/etc/brickyard/admin.cred", "/srv/brickyard/namespace/admin.cred"];

/// The first default credential that exists on this machine.
pub fn default_credential() -> Option<PathBuf> {
    DEFAULT_CREDENTIALS.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// The options that select a cluster.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("which").required(default_credential().is_none()).args(["data", "cred"])))]
pub struct ClusterOptions {
    /// Data directory of `brickyard up`, or the directory of a namespace server
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The administrator's credential, on any host [default: admin.cred in /etc/brickyard or /srv/brickyard/namespace]
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    pub cred: Option<PathBuf>,
    /// Addresses of the namespace servers [default: those in the credential]
    #[arg(long, value_name = "ADDR:PORT,...", conflicts_with = "data")]
    pub join: Option<String>,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// A client for the namespace and the bricks of one cluster.
pub struct Admin {
    net: Net,
    namespaces: NamespaceServers,
    /// Whether a request is also repeated while no server listens.
    waits_through_restarts: bool,
}

impl Admin {
    /// Connects to the cluster that the options select.
    ///
    /// # Errors
    /// The cluster is not running, the directory holds none, or the credential is unusable.
    pub fn of(options: &ClusterOptions) -> Result<Admin> {
        Admin::find(options).map_err(|error| {
            if is_denied(&error) {
                anyhow!(
                    "{}: run it as root, or give --cred FILE with a credential that you may read",
                    errors::one_line(&error)
                )
            } else {
                error
            }
        })
    }

    fn find(options: &ClusterOptions) -> Result<Admin> {
        match (&options.cred, &options.data) {
            (Some(file), _) => {
                let credential = credential(file)?;
                Admin::new(&credential, options.join.as_deref())
                    .with_context(|| format!("{}", file.display()))
            }
            (None, Some(dir)) if namespace_dir::holds_server(dir) => {
                Admin::new(&credential(&namespace_dir::admin_credential(dir))?, None)
            }
            (None, Some(dir)) => Admin::of_data_dir(dir),
            (None, None) => Admin::new(
                &credential(
                    &super::own_cluster::credential(None, options.join.as_deref())?
                        .context("select a cluster with --data DIR or --cred FILE")?,
                )?,
                options.join.as_deref(),
            ),
        }
    }

    /// For the cluster that `brickyard up` runs on a data directory.
    fn of_data_dir(dir: &Path) -> Result<Admin> {
        let endpoints = up_dir::running_endpoints(dir)?;
        let first =
            endpoints.first().ok_or_else(|| anyhow!("{} is empty", dir.join("run/endpoints").display()))?;
        let credential = credential(&dir.join("admin.cred"))?;
        let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
        Admin::over(net, vec![first.parse()?])
    }

    /// Connects to the addresses in `join`, or else to those in the credential.
    ///
    /// # Errors
    /// There is no usable address.
    pub fn new(credential: &Credential, join: Option<&str>) -> Result<Admin> {
        let namespaces = match join {
            Some(list) => addresses(list)?.into_iter().map(Endpoint::Tls).collect(),
            None => credential.namespaces().to_vec(),
        };
        Admin::over(Net::new(credential, MemoryHub::new(), NetConfig::default())?, namespaces)
    }

    /// Uses an existing network endpoint.
    ///
    /// # Errors
    /// `namespaces` is empty.
    pub fn over(net: Net, namespaces: Vec<Endpoint>) -> Result<Admin> {
        if namespaces.is_empty() {
            bail!("it has no namespace address: give --join ADDR:PORT");
        }
        Ok(Admin { net, namespaces: NamespaceServers::new(namespaces), waits_through_restarts: false })
    }

    /// Makes later requests wait for a namespace that restarts. They must be safe to repeat.
    pub fn wait_through_restarts(&mut self) {
        self.waits_through_restarts = true;
    }

    /// The transport.
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// Sends a cluster request to the leader.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply> {
        match self.namespace(MetaRequest::Cluster(request)).await? {
            MetaReply::Cluster(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a query about the filesystem to the leader.
    pub(crate) async fn fs(&self, request: FsRequest) -> Result<FsReply> {
        match self.namespace(MetaRequest::Fs(request)).await? {
            MetaReply::Fs(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// The cluster map.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn map(&self) -> Result<ClusterMap> {
        match self.cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 }).await? {
            ClusterReply::Map(map) => Ok(map),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    /// The cluster's status. Its sessions are those of mounts, without the workers of brick servers.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn status(&self) -> Result<ClusterStatus> {
        match self.namespace(MetaRequest::Cluster(ClusterRequest::Status)).await? {
            MetaReply::Cluster(ClusterReply::Status(mut status)) => {
                status.sessions.retain(|session| session.mount != WORKER_MOUNT);
                // A caller that runs for long, such as the dashboard, must know the servers that came later.
                if status.servers.len() > 1 {
                    self.namespaces.learn(status.servers.iter().map(|server| server.endpoint));
                }
                Ok(*status)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The addresses of the voting namespace servers, with the leader first.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn voters(&self) -> Result<Vec<SocketAddr>> {
        match self.cluster(ClusterRequest::Servers).await? {
            ClusterReply::Servers(servers) => Ok(super::quorum::voters(&servers)),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    /// The end of the change journal.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn newest_change(&self) -> Result<JournalIndex> {
        match self.cluster(ClusterRequest::Journal(JournalLimits::default())).await? {
            ClusterReply::Journal(journal) => Ok(journal.newest()),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }

    /// Asks the namespace to verify or list its records.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn check(&self, request: CheckRequest) -> Result<CheckReply> {
        let reply = self.namespace(MetaRequest::Check(request)).await?;
        self.finish_check(self.namespaces.target().context("there is no address of the namespace")?, reply)
            .await
    }

    /// Asks the server that has begun a check until it has the result.
    async fn finish_check(&self, server: Endpoint, mut reply: MetaReply) -> Result<CheckReply> {
        loop {
            reply = match reply {
                MetaReply::Check(CheckReply::Running(number)) => self
                    .ask_server(server, CheckRequest::Await(number))
                    .await
                    .with_context(|| format!("the namespace server at {server} did not finish the check"))?,
                MetaReply::Check(reply) => return Ok(reply),
                other => return Err(unexpected(&other)),
            };
        }
    }

    async fn ask_server(&self, server: Endpoint, request: CheckRequest) -> Result<MetaReply> {
        let request = MetaRequest::Check(request);
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let deadline = Instant::now() + CALL_DEADLINE;
        Ok(self.net.request::<MetaProtocol>(&server, &call, Default::default(), deadline).await?.0)
    }

    /// Asks one namespace server to verify its records.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn check_of(&self, member: Endpoint, request: CheckRequest) -> Result<CheckReply> {
        // Probe first, so that a dead server does not cost the long timeout of a full scan.
        let can_probe = matches!(member, Endpoint::Tls(_) | Endpoint::Memory(_));
        if can_probe && self.net.probe(&member, REACH_LIMIT).await != Probed::Listens {
            bail!("it cannot be reached");
        }
        self.finish_check(member, self.ask_server(member, request).await?).await
    }

    /// The directory at an absolute path of the filesystem. It follows no symbolic link.
    ///
    /// # Errors
    /// There is no such directory, or the namespace does not answer.
    pub async fn directory(&self, path: &Path) -> Result<Ino> {
        let mut dir = Ino::ROOT;
        for part in path.strip_prefix("/").ok().context("give a path that begins with /")? {
            let lookup = FsRequest::Lookup { parent: dir, name: Name::new(part.as_bytes().to_vec())? };
            dir = match self.namespace(MetaRequest::Fs(lookup)).await {
                Ok(MetaReply::Fs(FsReply::Attr(attr))) if attr.kind == FileKind::Directory => attr.ino,
                Ok(_) => bail!("{part:?} is not a directory"),
                Err(error) if status_of(&error) == Some(Status::Fs(FsError::NotFound)) => {
                    bail!("the filesystem has no such directory; give its path without the mount point")
                }
                Err(error) => return Err(error),
            };
        }
        Ok(dir)
    }

    /// The node ID of the credential.
    pub fn node(&self) -> NodeId {
        self.net.identity().node
    }

    /// Asks each namespace server for its list of servers.
    pub async fn quorum(&self) -> QuorumStatus {
        let mut quorum = QuorumStatus::default();
        let mut asked: Vec<Endpoint> = Vec::new();
        loop {
            let mut next: Vec<Endpoint> = Vec::new();
            for known in self.namespaces.known().into_iter().chain(quorum.endpoints()) {
                if !asked.contains(&known) && !next.contains(&known) {
                    next.push(known);
                }
            }
            if next.is_empty() {
                return quorum;
            }
            let answers = join_all(next.iter().map(|by| self.members_by(*by))).await;
            for (by, answers) in next.iter().zip(answers) {
                if let Some(answers) = answers {
                    quorum.add(*by, answers);
                }
            }
            asked.append(&mut next);
        }
    }

    /// One server's list of servers. `None` if it does not answer in time.
    async fn members_by(&self, by: Endpoint) -> Option<Vec<ServerInfo>> {
        let request = MetaRequest::Cluster(ClusterRequest::Servers);
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let deadline = Instant::now() + REACH_LIMIT;
        match self.net.request::<MetaProtocol>(&by, &call, Default::default(), deadline).await {
            Ok((MetaReply::Cluster(ClusterReply::Servers(members)), _)) => Some(members),
            _ => None,
        }
    }

    /// The paths of those inodes that have one.
    ///
    /// # Errors
    /// The request fails, or gets an unexpected reply.
    pub async fn paths(&self, inodes: &[Ino]) -> Result<BTreeMap<Ino, String>> {
        let mut known = BTreeMap::new();
        let mut left = inodes;
        while !left.is_empty() {
            let asked = &left[..left.len().min(MAX_PATHS)];
            match self.cluster(ClusterRequest::Paths(asked.to_vec())).await? {
                ClusterReply::Paths(paths) if (1..=asked.len()).contains(&paths.len()) => {
                    let (answers, rest) = left.split_at(paths.len());
                    let answers = answers.iter().zip(paths);
                    known.extend(answers.filter_map(|(ino, path)| Some((*ino, show::path(&path?)))));
                    left = rest;
                }
                other => bail!("unexpected reply from the namespace: {other:?}"),
            }
        }
        Ok(known)
    }

    /// Sends a request to one brick.
    ///
    /// # Errors
    /// The brick is not in the map, does not answer, or rejects the request.
    pub async fn brick(&self, map: &ClusterMap, brick: BrickId, request: BrickRequest) -> Result<BrickReply> {
        let Some(endpoint) = map.endpoint_of(brick) else { bail!("brick {brick} is not in the map") };
        let call = BrickCall::new(brick, map.epoch, request);
        let deadline = Instant::now() + CALL_DEADLINE;
        match self.net.request::<BrickProtocol>(endpoint, &call, Default::default(), deadline).await {
            Ok((reply, _)) => Ok(reply),
            Err(error @ CallError::Status(Status::Forbidden)) => Err(error).context(self.not_permitted()),
            Err(error) => Err(error).context(format!("brick {brick} at {endpoint} does not answer")),
        }
    }

    /// The message for a request that the credential does not permit.
    fn not_permitted(&self) -> String {
        format!(
            "a credential of role {} may not do this: give --cred the administrator's, admin.cred in the directory \
             that `brickyard init` created",
            self.net.identity().role
        )
    }

    /// Whether to retry a single server whose host may have stalled: the request was not sent, and the connection is
    /// not refused.
    async fn may_answer_yet(&self, namespace: &Endpoint, failed: &CallError) -> bool {
        failed.delivery() == Delivery::NotSent
            && self.net.probe(namespace, REFUSAL_LIMIT).await != Probed::Refused
    }

    async fn namespace(&self, request: MetaRequest) -> Result<MetaReply> {
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        let begun = Instant::now();
        let deadline = begun + CALL_DEADLINE;
        let limit = if self.waits_through_restarts { RESTART_LIMIT } else { RETRY_LIMIT };
        let mut answered = None;
        loop {
            let Some(namespace) = self.namespaces.target() else {
                bail!("there is no address of the namespace");
            };
            let failed = match self.namespaces.request(&self.net, &call, Default::default(), deadline).await {
                Ok((reply, _)) => return Ok(reply),
                Err(error @ CallError::Status(Status::Forbidden)) => {
                    return Err(error).context(self.not_permitted());
                }
                Err(CallError::Status(Status::Revoked)) if self.net.identity().role == Role::Admin => {
                    bail!(
                        "this credential was revoked; give --cred FILE with one from `brickyard credential new-admin`"
                    )
                }
                Err(CallError::Status(status @ Status::Revoked)) => return Err(status.into()),
                Err(error @ CallError::Status(Status::DiskFailed)) => {
                    let why = "the namespace cannot read or write all of its own state; its log says what failed: check its \
                         disk, and restore the namespace from a backup if the disk is damaged";
                    return Err(error).context(why);
                }
                Err(failed) => failed,
            };
            // Several servers have a leader, or will elect one soon.
            let alone = self.namespaces.count() == 1 && failed.status().is_none();
            let is_final = !NamespaceServers::retry_may_find_leader(&failed)
                || begun.elapsed() > limit
                || (alone && !self.waits_through_restarts && !self.may_answer_yet(&namespace, &failed).await);
            let is_answer = failed.status().is_some();
            let from_leader = is_answer && !NamespaceServers::retry_may_find_leader(&failed);
            let asked_for = match begun.elapsed() {
                long if long > RETRY_LIMIT => format!(", and was asked for {} s", long.as_secs()),
                _ => String::new(),
            };
            let what = format!("the namespace at {namespace} does not answer{asked_for}");
            let error = anyhow::Error::from(failed).context(what);
            if is_final && !from_leader && (is_answer || answered.is_some()) {
                // Servers answer, but there is no leader. The list of missing servers is the most useful error.
                if let Some(answers) = self.quorum().await.no_leader_message() {
                    bail!("{answers}");
                }
            }
            match (is_final, is_answer) {
                (true, true) => return Err(error),
                // A server's rejection is more useful than another server's timeout.
                (true, false) => {
                    let advised =
                        || anyhow!("{}; {}", errors::one_line(&error), files::advice::START_NAMESPACE);
                    return Err(answered.unwrap_or_else(advised));
                }
                (false, true) => answered = Some(error),
                (false, false) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Loads the administrator's credential.
///
/// # Errors
/// The file is unusable. The message has advice.
pub fn credential(file: &Path) -> Result<Credential> {
    if let Some(dir) = file.parent().filter(|dir| namespace_dir::holds_server(dir) && !file.exists()) {
        let file = file.display();
        let dir = dir.display();
        bail!("{file} does not exist: create it with `brickyard credential new-admin {file} --dir {dir}`");
    }
    dirs::with_advice(
        Credential::load(file),
        "give --cred FILE with another one, or restore it from a backup",
    )
}

fn status_of(error: &anyhow::Error) -> Option<Status> {
    error.downcast_ref::<CallError>()?.status()
}

/// Whether the error is a lack of permission to read a file.
fn is_denied(error: &anyhow::Error) -> bool {
    let denied = |cause: &std::io::Error| cause.kind() == std::io::ErrorKind::PermissionDenied;
    error.chain().any(|cause| match cause.downcast_ref::<CredentialError>() {
        // This variant shares its I/O error, and so does not return it as its source.
        Some(CredentialError::Io { why, .. }) => denied(why),
        _ => cause.downcast_ref().is_some_and(denied),
    })
}

fn unexpected(reply: &MetaReply) -> anyhow::Error {
    anyhow!("unexpected reply from the namespace: {reply:?}")
}

/// A runtime for a command that sends a few requests.
///
/// # Errors
/// The process has run out of threads or descriptors.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("cannot start threads")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpSocket};
    use wire::id::ClusterId;
    use wire::net::{Authority, Role};

    use super::*;

    /// A single server is retried while it accepts connections, and not after it has stopped listening.
    #[tokio::test]
    async fn stalled_server_is_retried() {
        let authority = Authority::create(ClusterId([1; 16])).unwrap();
        let credential = authority.issue(Role::Admin, NodeId([1; 16])).unwrap();
        let config = NetConfig { connect_timeout: Duration::from_millis(200), ..NetConfig::default() };
        let net = Net::new(&credential, MemoryHub::new(), config).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let admin = Admin::over(net, vec![Endpoint::Tls(listener.local_addr().unwrap())]).unwrap();
        let silent = tokio::spawn(async move {
            let mut callers = Vec::new();
            while callers.len() < 2 {
                let (mut caller, _) = listener.accept().await.unwrap();
                // A probe sends no data.
                if matches!(caller.read(&mut [0; 1]).await, Ok(1)) {
                    callers.push(caller);
                }
            }
        });
        assert!(admin.map().await.is_err());
        assert!(silent.is_finished(), "it was asked once");
    }

    /// The server refuses the first attempt, and gets another one when it listens again.
    #[tokio::test]
    async fn lone_server_is_awaited_through_a_restart() {
        let authority = Authority::create(ClusterId([1; 16])).unwrap();
        let credential = authority.issue(Role::Admin, NodeId([1; 16])).unwrap();
        let net = Net::new(&credential, MemoryHub::new(), NetConfig::default()).unwrap();
        // A socket that is bound and does not listen keeps its port, and refuses connections.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let mut admin = Admin::over(net, vec![Endpoint::Tls(socket.local_addr().unwrap())]).unwrap();
        assert!(admin.map().await.is_err(), "other commands fail at once");
        admin.wait_through_restarts();
        let restart = async {
            tokio::time::sleep(3 * PAUSE).await;
            socket.listen(1).unwrap().accept().await.unwrap()
        };
        tokio::select! {
            ended = admin.map() => panic!("{:?}", ended.err()),
            _ = restart => {}
        }
    }
}
