//! Host tokens and the forwarding of join requests, over TLS on the loopback interface.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use namespace::config::ServerConfig;
use namespace::{Config, Running, start};
use wire::host_token::HOST_ROLE;
use wire::join::{JoinRejection, Secret, Token};
use wire::meta::{
    ClusterReply, ClusterRequest, CredentialRequest, MetaReply, MetaRequest, TokenInfo, TokenPurpose,
};
use wire::net::{Authority, Endpoint, JoinError, JoinKey, MemoryHub, Role, join};
use wire::version::Added;

use crate::cluster::{call, net, until};
use crate::harness::CLUSTER;

const SECRET: Secret = Secret([9; 16]);
const ROLES: [Role; 3] = [Role::Namespace, Role::Brick, Role::Client];
const TTL_S: u32 = 600;

/// A namespace server with a certificate authority.
struct Server {
    authority: Arc<Authority>,
    config: Config,
    address: SocketAddr,
    running: Running,
    _dir: tempfile::TempDir,
}

impl Server {
    async fn start(authority: Arc<Authority>, id: u8) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let mut config = Config::new(dir.path().join("state"), Endpoint::Tls(address));
        config.authority = Some(authority.clone());
        config.server = Some(ServerConfig::new(id.into(), config.listen, id == 1));
        let running = start(config.clone(), net(&authority, &MemoryHub::new(), Role::Namespace, id)).await;
        Server { authority, config, address, running: running.unwrap(), _dir: dir }
    }

    /// The first server of a cluster that knows the host token [`SECRET`].
    async fn with_host_token(uses: u32, may_administer: bool) -> Server {
        let server = Server::start(Arc::new(Authority::create(CLUSTER).unwrap()), 1).await;
        let hash = SECRET.host_hash(may_administer);
        let purpose = TokenPurpose::Host { may_administer }.into();
        server.order(ClusterRequest::MakeToken { hash, role: HOST_ROLE, ttl_s: TTL_S, uses, purpose }).await;
        server
    }

    async fn tokens(&self) -> Vec<TokenInfo> {
        match self.order(ClusterRequest::Credentials(CredentialRequest::ListTokens(Added(())))).await {
            ClusterReply::Tokens(Added(tokens)) => tokens,
            other => panic!("{other:?}"),
        }
    }

    async fn order(&self, request: ClusterRequest) -> ClusterReply {
        let admin = net(&self.authority, &MemoryHub::new(), Role::Admin, 250);
        until("the leader has done it", async || {
            let reply =
                call(&admin, self.config.listen, None, 0, MetaRequest::Cluster(request.clone())).await;
            match reply {
                Ok(MetaReply::Cluster(reply @ (ClusterReply::Done | ClusterReply::Tokens(_)))) => Some(reply),
                _ => None,
            }
        })
        .await
    }

    async fn join(&self, secret: Secret, role: Role, key: &JoinKey) -> Result<(), JoinRejection> {
        let token = Token { cluster: CLUSTER, authority: self.authority.fingerprint(), secret };
        until("the request is answered", async || {
            match join(&[self.address], &token, role, key, "host").await {
                Ok(_) => Some(Ok(())),
                Err(error) if error.is_transient() => None,
                Err(JoinError::Refused(rejection)) => Some(Err(rejection)),
                Err(error) => panic!("{error}"),
            }
        })
        .await
    }

    /// Joins in one role of the host that has the key `host`.
    async fn join_as(&self, host: &JoinKey, role: Role, key: &JoinKey) -> Result<(), JoinRejection> {
        self.join(SECRET.for_role(&host.public(), role), role, key).await
    }
}

fn key() -> JoinKey {
    JoinKey::create().unwrap()
}

/// Two hosts join at once, and repeat every request as if its reply was lost. A third host gets no role.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_takes_one_use_for_all_roles() {
    let server = Server::with_host_token(2, true).await;
    let join_host = async || {
        let host = key();
        for role in ROLES {
            let own = key();
            for _ in 0..2 {
                assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Ok(()));
                assert_eq!(server.join_as(&host, role, &own).await, Ok(()), "{role}");
            }
        }
        assert_eq!(server.join_as(&host, Role::Brick, &key()).await, Ok(()), "a second disk");
        assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Ok(()));
        assert_eq!(server.join_as(&host, Role::Namespace, &key()).await, Err(JoinRejection::UsedUp));
    };
    tokio::join!(join_host(), join_host());
    let late = key();
    assert_eq!(server.join(SECRET, HOST_ROLE, &late).await, Err(JoinRejection::UsedUp));
    for role in ROLES {
        assert_eq!(server.join_as(&late, role, &key()).await, Err(JoinRejection::Unknown), "{role}");
        assert_eq!(server.join(SECRET, role, &key()).await, Err(JoinRejection::Unknown), "{role}");
    }
    server.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_host_token_admits_in_no_role() {
    let mut server = Server::with_host_token(2, true).await;
    let host = key();
    assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Ok(()));
    server.running.stop().await;
    server.config.clock_offset_s = TTL_S.into();
    let own = net(&server.authority, &MemoryHub::new(), Role::Namespace, 1);
    server.running = start(server.config.clone(), own).await.unwrap();
    for role in ROLES {
        assert_eq!(server.join_as(&host, role, &key()).await, Err(JoinRejection::Expired), "{role}");
    }
    for host in [host, key()] {
        assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Err(JoinRejection::Expired));
    }
    server.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_host_token_admits_in_no_role() {
    let server = Server::with_host_token(3, true).await;
    let other = Secret([8; 16]);
    let purpose = Default::default();
    server
        .order(ClusterRequest::MakeToken {
            hash: other.hash(),
            role: Role::Brick,
            ttl_s: TTL_S,
            uses: 1,
            purpose,
        })
        .await;
    let host = key();
    assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Ok(()));
    let mut listed = server.tokens().await;
    listed.sort_by_key(|token| token.used);
    let shown = Vec::from_iter(listed.iter().map(|token| (token.purpose, token.used, token.uses_left)));
    assert_eq!(shown, [(TokenPurpose::Role, 0, 1), (TokenPurpose::Host { may_administer: true }, 1, 2)]);
    server.order(ClusterRequest::Credentials(CredentialRequest::RevokeToken(Added(listed[1].hash)))).await;
    assert_eq!(server.tokens().await, listed[..1]);
    for role in ROLES {
        assert_eq!(server.join_as(&host, role, &key()).await, Err(JoinRejection::Expired), "{role}");
    }
    for host in [host, key()] {
        assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Err(JoinRejection::Expired));
    }
    assert_eq!(server.join(other, Role::Brick, &key()).await, Ok(()));
    server.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_host_token_yields_no_server() {
    let server = Server::with_host_token(1, false).await;
    let host = key();
    assert_eq!(server.join(SECRET, HOST_ROLE, &host).await, Ok(()));
    assert_eq!(server.join_as(&host, Role::Namespace, &key()).await, Err(JoinRejection::Unknown));
    assert_eq!(server.join_as(&host, Role::Admin, &key()).await, Err(JoinRejection::Malformed));
    for role in [Role::Brick, Role::Client] {
        let secret = SECRET.for_role(&host.public(), role);
        let as_server = server.join(secret, Role::Namespace, &key()).await;
        assert_eq!(as_server, Err(JoinRejection::OtherRole { theirs: role }));
        assert_eq!(server.join(secret, role, &key()).await, Ok(()));
    }
    server.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_passes_a_join_on_to_the_leader() {
    let leader = Server::with_host_token(1, true).await;
    let follower = Server::start(leader.authority.clone(), 2).await;
    leader.order(ClusterRequest::AddServer { id: 2, endpoint: follower.config.listen }).await;
    let host = key();
    assert_eq!(follower.join(SECRET, HOST_ROLE, &host).await, Ok(()));
    assert_eq!(follower.join_as(&host, Role::Brick, &key()).await, Ok(()));
    assert_eq!(follower.join(SECRET, HOST_ROLE, &key()).await, Err(JoinRejection::UsedUp));
    follower.running.stop().await;
    leader.running.stop().await;
}
