//! The client side of the join protocol, which exchanges a token for a credential.
//!
//! 1. The client sends the secret only after it has verified the server's certificate against the authority's
//!    fingerprint in the token (`foreign_token_error_names_both_clusters`).
//! 2. A retry with the same key and token after a lost reply is the same request (`retry_does_not_use_a_token_twice`
//!    in the namespace's tests).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::endpoint::Endpoint;
use crate::handshake::Role;
use crate::id::ClusterId;
use crate::join::{
    JoinAnswer, JoinMessageError, JoinRejection, JoinRequest, MAX_HOST_BYTES, MAX_JOIN_BYTES, Replaced,
    Token, decode, encode,
};
use crate::net::BoxFuture;
use crate::net::crypto::{BadCertificate, Failure, JoinTrust, peer_holder};
use crate::net::holder::cluster_name;
use crate::net::pki::{Authority, Credential, CredentialError, JoinKey};
use crate::net::stream::{read_message_up_to, write_message};
use crate::net::tls::tls_failure;

/// The time limit for the exchange with one server.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The part of that limit that the handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);
/// The first packets of a connection are small, and those of its handshake are not.
const LOSES_LARGE_PACKETS: &str = "it accepts the connection, but the handshake stalls: either the server hangs, or large packets \
     get lost, so compare the MTU of both hosts and of the switch ports";

/// Handles join requests on the server.
pub trait JoinHandler: Send + Sync + 'static {
    /// Handles one request. It runs to completion even if the caller disconnects. `from` is the caller's address, for
    /// the log. The request's secret must not be logged.
    fn join(self: Arc<Self>, request: JoinRequest, from: String) -> BoxFuture<'static, JoinAnswer>;
}

/// Why joining failed. Each message is one line for the user.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JoinError {
    /// The namespace rejected the request.
    #[error("{0}")]
    Refused(JoinRejection),
    /// The server belongs to another cluster than the token.
    #[error(
        "the join token is for cluster {token}, and {to} belongs to {}",
        theirs.map_or("another cluster".to_owned(), |id| format!("cluster {id}"))
    )]
    OtherCluster {
        /// The server.
        to: Endpoint,
        /// The token's cluster.
        token: ClusterId,
        /// The cluster that the server's certificate claims, if any. It is not verified.
        theirs: Option<ClusterId>,
    },
    /// The server's certificate is not valid according to this machine's clock.
    #[error(
        "by this host's clock the certificate of {to} has expired or is not valid yet: set the clock, and try again"
    )]
    OtherTime {
        /// The server.
        to: Endpoint,
    },
    /// The server is not a namespace server.
    #[error(
        "{to} does not accept join requests: give the address of the namespace (as in `brickyard init --listen`)"
    )]
    NotNamespace {
        /// The server.
        to: Endpoint,
    },
    /// The server gave no valid reply.
    #[error("{to} can't be reached: {detail}")]
    Unreachable {
        /// The server.
        to: Endpoint,
        /// The cause.
        detail: String,
    },
    /// No TLS address was given. Joining works only over TLS.
    #[error("give the address of the namespace as HOST:PORT")]
    NoAddress,
    /// The received credential is unusable.
    #[error(transparent)]
    Credential(#[from] CredentialError),
}

impl JoinError {
    /// Whether a retry, at another server or later, may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self, JoinError::Unreachable { .. } | JoinError::Refused(JoinRejection::Busy))
    }
}

/// Requests a credential from each namespace server in turn. The credential records the servers' addresses.
///
/// # Errors
/// The first permanent error, or else the last server's error. The caller may retry after a
/// [transient](JoinError::is_transient) error.
pub async fn join(
    to: &[SocketAddr],
    token: &Token,
    role: Role,
    key: &JoinKey,
    host: &str,
) -> Result<Credential, JoinError> {
    join_in_place_of(to, token, role, key, host, None).await
}

/// Like [`join`], for a brick that replaces another one. A rejected replacement does not use up the token.
///
/// # Errors
/// See [`join`].
pub async fn join_in_place_of(
    to: &[SocketAddr],
    token: &Token,
    role: Role,
    key: &JoinKey,
    host: &str,
    replaces: Option<Replaced>,
) -> Result<Credential, JoinError> {
    let mut last = JoinError::NoAddress;
    for address in to {
        let endpoint = Endpoint::Tls(*address);
        let request = request_credential(*address, token, role, key, (host, replaces));
        let result = timeout(JOIN_TIMEOUT, request).await.unwrap_or_else(|_| {
            let detail = format!("no answer in {} s", JOIN_TIMEOUT.as_secs());
            Err(JoinError::Unreachable { to: endpoint, detail })
        });
        match result {
            Ok(credential) => {
                return Ok(credential.with_namespaces(to.iter().copied().map(Endpoint::Tls).collect()));
            }
            Err(error) if error.is_transient() => last = error,
            // That is the result only if no other address can have a server of this cluster.
            Err(error @ JoinError::OtherCluster { .. }) if !last.is_transient() => last = error,
            Err(JoinError::OtherCluster { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Err(last)
}

/// Passes a request on to the leader, and returns its answer.
///
/// # Errors
/// The leader cannot be reached, or is not a namespace server of this authority.
pub async fn forward_join(
    leader: SocketAddr,
    authority: &Authority,
    request: &JoinRequest,
) -> Result<JoinAnswer, JoinError> {
    let token =
        Token { cluster: authority.cluster(), authority: authority.fingerprint(), secret: request.secret };
    // The caller must get an answer within its own time limit.
    timeout(JOIN_TIMEOUT / 2, ask(leader, &token, request)).await.unwrap_or_else(|_| {
        Err(JoinError::Unreachable { to: Endpoint::Tls(leader), detail: "no answer in time".to_owned() })
    })
}

async fn request_credential(
    address: SocketAddr,
    token: &Token,
    role: Role,
    key: &JoinKey,
    (host, replaces): (&str, Option<Replaced>),
) -> Result<Credential, JoinError> {
    let fits = host.char_indices().map(|(at, c)| at + c.len_utf8()).take_while(|end| *end <= MAX_HOST_BYTES);
    let host = host[..fits.last().unwrap_or(0)].to_owned();
    let request = JoinRequest { secret: token.secret, role, key: key.public(), host, replaces };
    match ask(address, token, &request).await? {
        JoinAnswer::Granted { certificate, authority } => {
            let credential = key.credential(&certificate, &authority, token.authority)?;
            let granted = credential.identity();
            if granted.role != role || granted.cluster != token.cluster {
                let detail = JoinMessageError::Malformed.to_string();
                return Err(JoinError::Unreachable { to: Endpoint::Tls(address), detail });
            }
            Ok(credential)
        }
        JoinAnswer::Refused(refusal) => Err(JoinError::Refused(refusal)),
    }
}

/// Sends a request to one server, after verifying that server by the token.
async fn ask(address: SocketAddr, token: &Token, request: &JoinRequest) -> Result<JoinAnswer, JoinError> {
    let to = Endpoint::Tls(address);
    let unreachable = |detail: String| JoinError::Unreachable { to, detail };
    let tcp = TcpStream::connect(address).await.map_err(|error| unreachable(error.to_string()))?;
    let trust = JoinTrust::new(token);
    let name = ServerName::try_from(cluster_name(token.cluster))
        .map_err(|error| CredentialError::Crypto(error.to_string()))?;
    let connector = TlsConnector::from(trust.config()?);
    let handshake = timeout(HANDSHAKE_TIMEOUT, connector.connect(name, tcp)).await;
    let mut stream =
        handshake.map_err(|_| unreachable(LOSES_LARGE_PACKETS.to_owned()))?.map_err(|error| {
            match trust.bad_certificate() {
                Some(BadCertificate::OtherAuthority { theirs }) => {
                    return JoinError::OtherCluster { to, token: token.cluster, theirs };
                }
                Some(BadCertificate::Expired) => return JoinError::OtherTime { to },
                Some(BadCertificate::Other) | None => {}
            }
            match tls_failure(&error) {
                // Alert 120: the server does not offer the join protocol. Alert 116: it requires a certificate.
                Some(Failure::Alert(120 | 116)) => JoinError::NotNamespace { to },
                Some(Failure::Alert(alert)) => {
                    unreachable(format!("it closed the connection (alert {alert})"))
                }
                Some(Failure::Other(detail)) => unreachable(detail),
                None if error.kind() == io::ErrorKind::UnexpectedEof => {
                    unreachable(LOSES_LARGE_PACKETS.to_owned())
                }
                None => unreachable(error.to_string()),
            }
        })?;
    let identity = peer_holder(stream.get_ref().1.peer_certificates())?.identity;
    if identity.cluster != token.cluster {
        let theirs = Some(identity.cluster);
        return Err(JoinError::OtherCluster { to, token: token.cluster, theirs });
    }
    if !matches!(identity.role, Role::Namespace | Role::Admin) {
        return Err(JoinError::NotNamespace { to });
    }
    let exchange = async {
        write_message(&mut stream, &encode(request).map_err(io::Error::other)?).await?;
        read_message_up_to(&mut stream, MAX_JOIN_BYTES).await
    };
    let answer = exchange.await.map_err(|error| unreachable(error.to_string()))?;
    decode(&answer).map_err(|error| match error {
        JoinMessageError::OtherVersion { theirs } => {
            JoinError::Refused(JoinRejection::OtherVersion { theirs })
        }
        error => unreachable(error.to_string()),
    })
}
