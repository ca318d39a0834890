//! The handshake that opens a connection: the caller states its identity, the service and its protocol version.
//!
//! ```text
//! both ways:  length u16 LE | magic "BRYD" | version u16 LE | the rest, by version
//! hello:      postcard of cluster, service, node, role
//! answer:     postcard of Welcome or Refused
//! ```
//!
//! 1. Magic and version have the same position in every version, so that programs of different versions can report
//!    the mismatch (`version_mismatch_is_reported`).
//! 2. The bytes of version 1 never change (`layout_is_golden`).
//! 3. The server rejects a hello whose node, role or cluster differs from the caller's certificate
//!    (`hello_must_match_certificate`).
//! 4. The server accepts any version that it speaks and that is not below the cluster version, and answers in it
//!    (`server_accepts_its_range_of_versions`). It rejects other callers in its newest version.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NodeId, ParseIdError};
pub use crate::version::PROTOCOL_VERSION;

/// Begins every hello and every answer.
pub const MAGIC: [u8; 4] = *b"BRYD";
/// The longest hello or answer.
pub const MAX_HANDSHAKE_BYTES: usize = 512;

const PREFIX_BYTES: usize = MAGIC.len() + 2;

/// The service that a listener offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Service {
    /// Directories, file metadata and the cluster map.
    Namespace,
    /// Chunks.
    Brick,
}

impl Service {
    /// Its name in messages and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Service::Namespace => "namespace",
            Service::Brick => "brick",
        }
    }

    /// Whether a credential of this role may serve this service.
    pub fn may_be_served_by(self, role: Role) -> bool {
        match self {
            Service::Namespace => matches!(role, Role::Namespace | Role::Admin),
            Service::Brick => matches!(role, Role::Brick | Role::Admin),
        }
    }

    /// Whether a credential of this role may call this service at all.
    pub fn may_be_called_by(self, role: Role) -> bool {
        match self {
            Service::Namespace => true,
            Service::Brick => role != Role::Agent,
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The role of a certificate's holder in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// The administrator, who may call and serve every service.
    Admin,
    /// A namespace server.
    Namespace,
    /// A brick server.
    Brick,
    /// A mount.
    Client,
    /// A compute node.
    Agent,
}

impl Role {
    /// Every role.
    pub const ALL: [Role; 5] = [Role::Admin, Role::Namespace, Role::Brick, Role::Client, Role::Agent];

    /// The role's name in certificates and on command lines.
    pub fn name(self) -> &'static str {
        match self {
            Role::Admin => "admin",
            Role::Namespace => "namespace",
            Role::Brick => "brick",
            Role::Client => "client",
            Role::Agent => "agent",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Role {
    type Err = ParseIdError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Role::ALL
            .into_iter()
            .find(|role| role.name() == text)
            .ok_or_else(|| ParseIdError { text: text.to_owned(), what: "role" })
    }
}

/// The identity that a certificate states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The holder.
    pub node: NodeId,
    /// The holder's role.
    pub role: Role,
}

/// The caller's first message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// The caller's protocol version.
    pub version: u16,
    /// The requested service.
    pub service: Service,
    /// The caller's identity. It must match the caller's certificate.
    pub caller: Identity,
}

/// Why a server rejects a caller. The `theirs` fields describe the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandshakeRejection {
    /// The server belongs to another cluster.
    OtherCluster {
        /// The server's cluster.
        theirs: ClusterId,
    },
    /// The server speaks another version.
    OtherVersion {
        /// The server's version.
        theirs: u16,
    },
    /// The server at that address offers another service.
    WrongService {
        /// The server's service.
        theirs: Service,
    },
    /// The caller's role may not call this service, or its hello contradicts its certificate.
    Forbidden,
}

impl HandshakeRejection {
    /// A one-line explanation that names both sides. `mine` is the rejected caller's hello.
    pub fn explain(&self, mine: &Hello) -> String {
        match self {
            HandshakeRejection::OtherCluster { theirs } => {
                format!("it belongs to cluster {theirs}, and this program to cluster {}", mine.caller.cluster)
            }
            HandshakeRejection::OtherVersion { theirs } => format!(
                "it speaks protocol version {theirs}, and this program version {}; \
                 upgrade the older one",
                mine.version
            ),
            HandshakeRejection::WrongService { theirs } => format!(
                "it serves the {theirs} service, and the {} service was asked for; \
                 check the address",
                mine.service
            ),
            HandshakeRejection::Forbidden => {
                format!("a credential of role {} may not call the {} service", mine.caller.role, mine.service)
            }
        }
    }
}

/// The server's answer to a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The caller is admitted and may send requests. The identity is the server's.
    Welcome(Identity),
    /// The caller is rejected, and the server closes the connection.
    Refused(HandshakeRejection),
}

/// Why a handshake message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The magic is missing: the peer is not a Brickyard program.
    #[error("the peer does not speak Brickyard's protocol")]
    NotBrickyard,
    /// The message has another version, so the rest of it cannot be decoded.
    #[error("the peer speaks protocol version {theirs}")]
    OtherVersion {
        /// The version of the message.
        theirs: u16,
    },
    /// The version matches, but the body is invalid.
    #[error("a malformed handshake")]
    Malformed,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HelloBody {
    cluster: ClusterId,
    service: Service,
    node: NodeId,
    role: Role,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum AnswerBody {
    Welcome(Identity),
    Refused(HandshakeRejection),
}

fn encode(version: u16, body: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::with_capacity(PREFIX_BYTES + 64);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&version.to_le_bytes());
    // Encoding plain numbers into a vector cannot fail. If it did, the peer would reject the message as malformed.
    match postcard::to_extend(body, &mut out) {
        Ok(()) => out,
        Err(_) => MAGIC.to_vec(),
    }
}

/// Splits a message into version and body.
fn prefix(bytes: &[u8]) -> Result<(u16, &[u8]), HandshakeError> {
    let rest = bytes.strip_prefix(&MAGIC).ok_or(HandshakeError::NotBrickyard)?;
    let (version, body) = rest.split_first_chunk::<2>().ok_or(HandshakeError::Malformed)?;
    Ok((u16::from_le_bytes(*version), body))
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], version: u16) -> Result<T, HandshakeError> {
    let (theirs, body) = prefix(bytes)?;
    if theirs != version {
        return Err(HandshakeError::OtherVersion { theirs });
    }
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        _ => Err(HandshakeError::Malformed),
    }
}

impl Hello {
    /// Encodes the hello, without the length prefix.
    pub fn encode(&self) -> Vec<u8> {
        let Identity { cluster, node, role } = self.caller;
        encode(self.version, &HelloBody { cluster, service: self.service, node, role })
    }

    /// Decodes a hello of `version`.
    pub fn decode(bytes: &[u8], version: u16) -> Result<Hello, HandshakeError> {
        let HelloBody { cluster, service, node, role } = decode(bytes, version)?;
        Ok(Hello { version, service, caller: Identity { cluster, node, role } })
    }
}

impl Answer {
    /// Encodes the answer in `version`, without the length prefix.
    pub fn encode(&self, version: u16) -> Vec<u8> {
        encode(
            version,
            &match *self {
                Answer::Welcome(identity) => AnswerBody::Welcome(identity),
                Answer::Refused(refusal) => AnswerBody::Refused(refusal),
            },
        )
    }

    /// Decodes an answer of `version`. An answer of any other version counts as [`HandshakeRejection::OtherVersion`].
    pub fn decode(bytes: &[u8], version: u16) -> Result<Answer, HandshakeError> {
        match decode(bytes, version) {
            Ok(AnswerBody::Welcome(identity)) => Ok(Answer::Welcome(identity)),
            Ok(AnswerBody::Refused(refusal)) => Ok(Answer::Refused(refusal)),
            Err(HandshakeError::OtherVersion { theirs }) => {
                Ok(Answer::Refused(HandshakeRejection::OtherVersion { theirs }))
            }
            Err(error) => Err(error),
        }
    }
}

/// A server's side of the handshake.
#[derive(Debug, Clone, Copy)]
pub struct HandshakeServer {
    /// The server's newest protocol version.
    pub version: u16,
    /// The oldest version that it accepts, which is the cluster version.
    pub oldest: u16,
    /// The server's identity.
    pub identity: Identity,
    /// The service that it offers.
    pub service: Service,
}

impl HandshakeServer {
    /// The version in which the server answers a hello.
    pub fn version_for(&self, hello: &[u8]) -> u16 {
        match prefix(hello) {
            Ok((offered, _)) if (self.oldest..=self.version).contains(&offered) => offered,
            _ => self.version,
        }
    }

    /// Admits or rejects the sender of a hello. `certified` is the identity in the caller's certificate.
    ///
    /// # Errors
    /// The bytes are not a hello.
    pub fn answer_hello(&self, bytes: &[u8], certified: &Identity) -> Result<Answer, HandshakeError> {
        let hello = match Hello::decode(bytes, self.version_for(bytes)) {
            Ok(hello) => hello,
            Err(HandshakeError::OtherVersion { .. }) => {
                return Ok(Answer::Refused(HandshakeRejection::OtherVersion { theirs: self.version }));
            }
            Err(error) => return Err(error),
        };
        let refusal = if hello.caller.cluster != self.identity.cluster {
            HandshakeRejection::OtherCluster { theirs: self.identity.cluster }
        } else if hello.service != self.service {
            HandshakeRejection::WrongService { theirs: self.service }
        } else if hello.caller != *certified || !self.service.may_be_called_by(certified.role) {
            HandshakeRejection::Forbidden
        } else {
            return Ok(Answer::Welcome(self.identity));
        };
        Ok(Answer::Refused(refusal))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn identity(role: Role) -> Identity {
        Identity { cluster: ClusterId([0xc1; 16]), node: NodeId([0x0d; 16]), role }
    }

    fn hello() -> Hello {
        Hello { version: PROTOCOL_VERSION, service: Service::Brick, caller: identity(Role::Client) }
    }

    fn server() -> HandshakeServer {
        HandshakeServer {
            version: PROTOCOL_VERSION,
            oldest: 3,
            identity: identity(Role::Brick),
            service: Service::Brick,
        }
    }

    /// The encodings of version 1 never change.
    #[test]
    fn layout_is_golden() {
        let mut golden = b"BRYD\x01\x00".to_vec();
        golden.extend([0xc1; 16]);
        golden.push(1);
        golden.extend([0x0d; 16]);
        golden.push(3);
        let first = Hello { version: 1, ..hello() };
        assert_eq!(first.encode(), golden);
        assert_eq!(Hello::decode(&golden, 1).unwrap(), first);

        let mut golden = b"BRYD\x01\x00\x00".to_vec();
        golden.extend([0xc1; 16]);
        golden.extend([0x0d; 16]);
        golden.push(2);
        let welcome = Answer::Welcome(identity(Role::Brick));
        assert_eq!(welcome.encode(1), golden);
        assert_eq!(Answer::decode(&golden, 1).unwrap(), welcome);

        let refusals: [(HandshakeRejection, &[u8]); 3] = [
            (HandshakeRejection::OtherVersion { theirs: 300 }, b"BRYD\x01\x00\x01\x01\xac\x02"),
            (HandshakeRejection::WrongService { theirs: Service::Brick }, b"BRYD\x01\x00\x01\x02\x01"),
            (HandshakeRejection::Forbidden, b"BRYD\x01\x00\x01\x03"),
        ];
        for (refusal, golden) in refusals {
            assert_eq!(Answer::Refused(refusal).encode(1), golden);
            assert_eq!(Answer::decode(golden, 1).unwrap(), Answer::Refused(refusal));
        }
    }

    /// Each program learns the other's version, whatever follows the prefix.
    #[test]
    fn version_mismatch_is_reported() {
        let older = Hello { version: 1, ..hello() };
        let certified = identity(Role::Client);
        let answer = server().answer_hello(&older.encode(), &certified).unwrap();
        assert_eq!(answer, Answer::Refused(HandshakeRejection::OtherVersion { theirs: PROTOCOL_VERSION }));
        let decoded = Answer::decode(b"BRYD\x07\x00 of a later version", 1).unwrap();
        assert_eq!(decoded, Answer::Refused(HandshakeRejection::OtherVersion { theirs: 7 }));
        let Answer::Refused(refusal) = decoded else { panic!("asserted above") };
        assert_eq!(
            refusal.explain(&older),
            "it speaks protocol version 7, and this program version 1; upgrade the older one"
        );
    }

    #[test]
    fn server_accepts_its_range_of_versions() {
        let server = HandshakeServer { version: 5, oldest: 4, ..server() };
        let refused = Answer::Refused(HandshakeRejection::OtherVersion { theirs: 5 });
        let welcome = Answer::Welcome(server.identity);
        for (version, expected) in
            [(3, (refused, 5)), (4, (welcome, 4)), (5, (welcome, 5)), (6, (refused, 5))]
        {
            let bytes = Hello { version, ..hello() }.encode();
            let answer = server.answer_hello(&bytes, &identity(Role::Client)).unwrap();
            assert_eq!((answer, server.version_for(&bytes)), expected);
        }
    }

    #[test]
    fn hello_must_match_certificate() {
        let server = server();
        let answer_hello =
            |hello: Hello, role| server.answer_hello(&hello.encode(), &identity(role)).unwrap();
        assert_eq!(answer_hello(hello(), Role::Client), Answer::Welcome(server.identity));
        let mut false_role = hello();
        false_role.caller.role = Role::Admin;
        assert_eq!(answer_hello(false_role, Role::Client), Answer::Refused(HandshakeRejection::Forbidden));
        let mut agent = hello();
        agent.caller.role = Role::Agent;
        assert_eq!(answer_hello(agent, Role::Agent), Answer::Refused(HandshakeRejection::Forbidden));
        let wrong_service = Hello { service: Service::Namespace, ..hello() };
        let wrong = HandshakeRejection::WrongService { theirs: Service::Brick };
        assert_eq!(answer_hello(wrong_service, Role::Client), Answer::Refused(wrong));
        let mut foreign = hello();
        foreign.caller.cluster = ClusterId([2; 16]);
        let other = HandshakeRejection::OtherCluster { theirs: server.identity.cluster };
        assert_eq!(answer_hello(foreign, Role::Client), Answer::Refused(other));
        assert!(other.explain(&foreign).contains("c1c1c1"));
        assert!(other.explain(&foreign).contains("020202"));
        assert_eq!(
            server.answer_hello(b"GET / HTTP/1.1", &identity(Role::Client)),
            Err(HandshakeError::NotBrickyard)
        );
    }

    proptest! {
        /// Arbitrary bytes cause no panic.
        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80), magic: bool) {
            let mut bytes = bytes;
            if magic {
                bytes.splice(0..0, MAGIC.into_iter().chain(PROTOCOL_VERSION.to_le_bytes()));
            }
            let _ = server().answer_hello(&bytes, &identity(Role::Client));
            let _ = Answer::decode(&bytes, PROTOCOL_VERSION);
        }
    }
}
