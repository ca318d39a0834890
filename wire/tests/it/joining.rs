//! The join protocol: how a machine obtains a certificate, and how invalid requests are rejected.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use wire::id::ClusterId;
use wire::join::{JoinAnswer, JoinRejection, JoinRequest, Secret, Token};
use wire::net::{
    Authority, BoxFuture, Credential, JoinError, JoinHandler, JoinKey, MemoryHub, Net, NetConfig, NetError,
    Role, Service, Serving, join,
};

use crate::support::*;

const DAY: Duration = Duration::from_secs(86_400);

/// Admits the first caller that has the secret and requests the right role.
struct Issuer {
    authority: Authority,
    secret: Secret,
    role: Role,
    uses: AtomicUsize,
    requests: Mutex<Vec<JoinRequest>>,
}

impl JoinHandler for Issuer {
    fn join(self: Arc<Self>, request: JoinRequest, _from: String) -> BoxFuture<'static, JoinAnswer> {
        self.requests.lock().unwrap().push(request.clone());
        let answer = if request.secret != self.secret {
            JoinAnswer::Refused(JoinRejection::Unknown)
        } else if request.role != self.role {
            JoinAnswer::Refused(JoinRejection::OtherRole { theirs: self.role })
        } else if self.uses.fetch_add(1, Ordering::SeqCst) > 0 {
            JoinAnswer::Refused(JoinRejection::UsedUp)
        } else {
            JoinAnswer::Granted {
                certificate: self.authority.certify(request.role, &request.key).unwrap(),
                authority: self.authority.certificate_pem().to_owned(),
            }
        };
        Box::pin(std::future::ready(answer))
    }
}

struct Server {
    token: Token,
    issuer: Arc<Issuer>,
    watched: Arc<Watched>,
    serving: Serving,
}

impl Server {
    async fn new(number: u8, role: Role) -> Server {
        Server::since(number, role, SystemTime::now() - DAY).await
    }

    /// A server whose certificate is valid from `from` on.
    async fn since(number: u8, role: Role, from: SystemTime) -> Server {
        let authority = Authority::create(ClusterId([number; 16])).unwrap();
        let node = wire::id::NodeId([1; 16]);
        let credential = authority.issue_between(Role::Namespace, node, from, from + 3 * DAY).unwrap();
        let secret = Secret([number; 16]);
        let token = Token { cluster: authority.cluster(), authority: credential.fingerprint(), secret };
        let net = Net::new(&credential, MemoryHub::new(), NetConfig::default()).unwrap();
        let watched = Arc::new(Watched::default());
        let issuer = Arc::new(Issuer {
            authority,
            secret,
            role,
            uses: AtomicUsize::new(0),
            requests: Mutex::default(),
        });
        let serving = net
            .serve_and_take_in(&any_tls(), Service::Namespace, watched.clone(), issuer.clone())
            .await
            .unwrap();
        Server { token, issuer, watched, serving }
    }

    fn address(&self) -> std::net::SocketAddr {
        self.serving.endpoint().address().unwrap()
    }

    async fn join(&self, token: &Token, role: Role, key: &JoinKey) -> Result<Credential, JoinError> {
        soon("joining", join(&[self.address()], token, role, key, "somewhere")).await
    }
}

/// The credential admits its holder to the service, survives its text form, and lists the namespace's address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_is_exchanged_for_credential() {
    let server = Server::new(1, Role::Brick).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("key");
    let key = JoinKey::load_or_create(&file).unwrap();
    assert_eq!(JoinKey::load_or_create(&file).unwrap().public(), key.public());
    let credential = server.join(&server.token, Role::Brick, &key).await.unwrap();
    assert_eq!(credential.identity().node, key.public().node());
    assert_eq!(credential.identity().role, Role::Brick);
    assert_eq!(credential.namespaces(), [server.serving.endpoint()]);
    let again = Credential::from_pem(credential.to_pem()).unwrap();
    assert_eq!(again.namespaces(), credential.namespaces());
    assert_eq!(again.to_pem(), credential.to_pem());
    let net = Net::new(&again, MemoryHub::new(), NetConfig::default()).unwrap();
    let frame = wire::frame::Frame::new("hello");
    let reply = net.call(&server.serving.endpoint(), Service::Namespace, frame.clone(), deadline()).await;
    assert_eq!(reply.unwrap(), frame);
    assert_eq!(server.issuer.requests.lock().unwrap()[0].host, "somewhere");
}

/// The error is permanent and blames the clock. The token's secret is not sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_clock_is_reported() {
    let server = Server::since(1, Role::Brick, SystemTime::now() + 400 * DAY).await;
    let error = server.join(&server.token, Role::Brick, &JoinKey::create().unwrap()).await.unwrap_err();
    assert!(!error.is_transient() && error.to_string().contains("set the clock"), "{error}");
    assert!(server.issuer.requests.lock().unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejections_reach_the_caller() {
    let server = Server::new(1, Role::Brick).await;
    let key = JoinKey::create().unwrap();
    let refusal = |joined: Result<Credential, JoinError>| match joined {
        Err(JoinError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    };
    let wrong = Token { secret: Secret([9; 16]), ..server.token };
    assert_eq!(refusal(server.join(&wrong, Role::Brick, &key).await), JoinRejection::Unknown);
    let role = refusal(server.join(&server.token, Role::Client, &key).await);
    assert_eq!(role, JoinRejection::OtherRole { theirs: Role::Brick });
    server.join(&server.token, Role::Brick, &key).await.unwrap();
    assert_eq!(refusal(server.join(&server.token, Role::Brick, &key).await), JoinRejection::UsedUp);
}

/// The client detects the mismatch before it sends the secret.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_token_error_names_both_clusters() {
    let server = Server::new(1, Role::Brick).await;
    let other = Server::new(2, Role::Brick).await;
    let key = JoinKey::create().unwrap();
    // This token has the right cluster id but another authority's fingerprint.
    let forged = Token { cluster: server.token.cluster, ..other.token };
    for token in [other.token, forged] {
        let error = server.join(&token, Role::Brick, &key).await.unwrap_err();
        assert!(matches!(error, JoinError::OtherCluster { .. }), "{error:?}");
        assert!(error.to_string().contains(&token.cluster.to_string()), "{error}");
        assert!(error.to_string().contains(&server.token.cluster.to_string()), "{error}");
        assert!(!error.is_transient());
    }
    assert!(server.issuer.requests.lock().unwrap().is_empty(), "the secret was sent to another cluster");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_namespace_accepts_join_requests() {
    let server = Server::new(1, Role::Brick).await;
    let key = JoinKey::create().unwrap();
    let pair = pair(any_tls()).await;
    let address = [pair.to.address().unwrap()];
    let error = soon("an answer", join(&address, &server.token, Role::Brick, &key, "h")).await.unwrap_err();
    assert!(matches!(error, JoinError::NotNamespace { .. }), "{error:?}");
    // A brick that offers the join protocol is rejected because of the role in its certificate.
    let credential = server.issuer.authority.issue(Role::Brick, wire::id::NodeId([2; 16])).unwrap();
    let net = Net::new(&credential, MemoryHub::new(), NetConfig::default()).unwrap();
    let impostor = net
        .serve_and_take_in(&any_tls(), Service::Brick, server.watched.clone(), server.issuer.clone())
        .await
        .unwrap();
    let address = [impostor.endpoint().address().unwrap()];
    let error = soon("an answer", join(&address, &server.token, Role::Brick, &key, "h")).await.unwrap_err();
    assert!(matches!(error, JoinError::NotNamespace { .. }), "{error:?}");
    // After an unreachable address, the client tries the next one.
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let addresses = [closed, server.address()];
    soon("joining", join(&addresses, &server.token, Role::Brick, &key, "h")).await.unwrap();
    let error = soon("an answer", join(&[closed], &server.token, Role::Brick, &key, "h")).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains(&closed.to_string()), "{error}");
}

/// On a join connection, garbage, a hello and an empty stream all end the connection. The service still requires a
/// certificate on all other connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_connection_serves_only_join_requests() {
    let server = Server::new(1, Role::Brick).await;
    let foreign = Cluster::new(2).net(Role::Client);
    let frame = wire::frame::Frame::new("let me in");
    let error =
        foreign.call(&server.serving.endpoint(), Service::Namespace, frame, deadline()).await.unwrap_err();
    assert!(matches!(error, NetError::OtherCluster { .. }), "{error:?}");
    for message in [&b"\x04\x00BRYJ"[..], b"\x08\x00BRYD\x01\x00\x00\x00", b"\xff\xff", b"\x00\x00", b""] {
        let mut stream = joining_stream(&server).await;
        stream.write_all(message).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = Vec::new();
        // The connection ends, normally or not, after a rejection or no answer.
        let _ = soon("an end", stream.read_to_end(&mut answer)).await;
        assert!(answer.len() < 32, "{answer:?}");
    }
    assert_eq!(server.watched.begun(), 0);
    assert!(server.issuer.requests.lock().unwrap().is_empty());
}

/// Opens a join connection with rustls alone.
async fn joining_stream(server: &Server) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
    let mut config =
        rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(server_roots(server))
            .with_no_client_auth();
    config.alpn_protocols = vec![b"brickyard-join".to_vec()];
    let tcp = tokio::net::TcpStream::connect(server.address()).await.unwrap();
    let name = format!("{}.brickyard", server.token.cluster).try_into().unwrap();
    tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap()
}

fn server_roots(server: &Server) -> rustls::RootCertStore {
    use rustls::pki_types::pem::PemObject;
    let pem = server.issuer.authority.certificate_pem();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(rustls::pki_types::CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    roots
}
