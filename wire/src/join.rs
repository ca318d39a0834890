//! The join protocol, by which a machine obtains its certificate, and the token that authorises it.
//!
//! ```text
//! token:      "by1-" and hexadecimal digits of:
//!             cluster id 16 | fingerprint of the authority 32 | secret 16 | check 4
//! both ways:  length u16 LE | magic "BRYJ" | version u16 LE | postcard of request or answer
//! ```
//!
//! The token authenticates both sides. The joining machine recognises the server by the authority's fingerprint, and
//! the server recognises the machine by the secret. The namespace stores only a hash of the secret. The machine
//! generates its own key, and never sends the private half.
//!
//! 1. A token round-trips as text. The parser detects a wrong or missing digit before any server is contacted
//!    (`tokens_round_trip_and_damage_is_detected`).
//! 2. Secrets appear in no debug output, and so in no log (`debug_output_hides_secrets`).
//! 3. Magic and version have the same position in every version, and the bytes of a version never change
//!    (`layout_is_golden`).

use std::fmt;
use std::str::FromStr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::handshake::Role;
use crate::id::{BrickId, ClusterId, NodeId};

/// The version of the join protocol.
///
/// | version | since | why |
/// |---|---|---|
/// | 1 | 0.1.0 | the first |
/// | 2 | 0.2.0 | the request names the brick to replace, so a rejection does not use up the token |
pub const JOIN_VERSION: u16 = 2;
/// Begins every message.
pub const JOIN_MAGIC: [u8; 4] = *b"BRYJ";
/// The longest message. It holds two certificates in PEM form and a little more.
pub const MAX_JOIN_BYTES: usize = 16 << 10;
/// The longest host name in a request.
pub const MAX_HOST_BYTES: usize = 255;

const TOKEN_PREFIX: &str = "by1-";
const TOKEN_BYTES: usize = 16 + 32 + 16;
const CHECK_BYTES: usize = 4;

/// The BLAKE3 hash of an authority's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// The fingerprint of a certificate in DER form.
    pub fn of(certificate: &[u8]) -> Fingerprint {
        Fingerprint(blake3::derive_key("brickyard 2026-11 fingerprint of an authority", certificate))
    }
}

/// The hash of a token's secret, by which the namespace identifies the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenHash(pub [u8; 32]);

/// The secret part of a token.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 16]);

impl Secret {
    /// The hash that the namespace stores.
    pub fn hash(&self) -> TokenHash {
        TokenHash(blake3::derive_key("brickyard 2026-11 secret of a join token", &self.0))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(...)")
    }
}

/// Authorises a machine to obtain a certificate for one role in one cluster. Its text form contains the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Authenticates the cluster's servers to the joining machine.
    pub authority: Fingerprint,
    /// Authenticates the joining machine to the namespace.
    pub secret: Secret,
}

/// Why a text is not a valid token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The prefix is missing.
    #[error("this is not a join token (those begin with {TOKEN_PREFIX}); make one with `brickyard token`")]
    NotToken,
    /// Digits are wrong, missing or too many.
    #[error("the join token is damaged: it was not copied completely, or was changed on the way")]
    Damaged,
}

fn checksum(bytes: &[u8]) -> [u8; CHECK_BYTES] {
    let hash = blake3::derive_key("brickyard 2026-11 check of a join token", bytes);
    [hash[0], hash[1], hash[2], hash[3]]
}

/// Writes the prefix, and then the bytes and their checksum as hexadecimal digits.
pub(crate) fn write_checked(f: &mut fmt::Formatter<'_>, prefix: &str, bytes: &[u8]) -> fmt::Result {
    f.write_str(prefix)?;
    bytes.iter().chain(&checksum(bytes)).try_for_each(|byte| write!(f, "{byte:02x}"))
}

/// Reads the digits that [`write_checked`] has written after the prefix.
pub(crate) fn read_checked(digits: &str) -> Result<Vec<u8>, TokenError> {
    let nibble = |digit: &u8| char::from(*digit).to_digit(16);
    // Two hexadecimal digits are at most 255.
    let byte = |pair: &[u8]| Some((nibble(pair.first()?)? * 16 + nibble(pair.get(1)?)?) as u8);
    let bytes: Vec<u8> =
        digits.as_bytes().chunks(2).map(byte).collect::<Option<_>>().ok_or(TokenError::Damaged)?;
    match bytes.split_last_chunk() {
        Some((body, sum)) if checksum(body) == *sum => Ok(body.to_vec()),
        _ => Err(TokenError::Damaged),
    }
}

impl Token {
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        [&self.cluster.0[..], &self.authority.0, &self.secret.0].concat()
    }

    /// Reads a token from the start of `bytes`, and returns it with the rest.
    pub(crate) fn take_from(bytes: &[u8]) -> Result<(Token, &[u8]), TokenError> {
        let (body, rest) = bytes.split_at_checked(TOKEN_BYTES).ok_or(TokenError::Damaged)?;
        let part = |from: usize| -> [u8; 16] { std::array::from_fn(|i| body[from + i]) };
        let token = Token {
            cluster: ClusterId(part(0)),
            authority: Fingerprint(std::array::from_fn(|i| body[16 + i])),
            secret: Secret(part(48)),
        };
        Ok((token, rest))
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_checked(f, TOKEN_PREFIX, &self.to_bytes())
    }
}

impl FromStr for Token {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = read_checked(text.trim().strip_prefix(TOKEN_PREFIX).ok_or(TokenError::NotToken)?)?;
        match Token::take_from(&bytes)? {
            (token, []) => Ok(token),
            _ => Err(TokenError::Damaged),
        }
    }
}

/// The public key of a joining machine: an uncompressed P-256 point of 65 bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey(pub Vec<u8>);

impl PublicKey {
    /// Whether it has the length and the first byte of an uncompressed point.
    pub fn is_well_formed(&self) -> bool {
        self.0.len() == 65 && self.0.first() == Some(&4)
    }

    /// The holder's node id. It is derived from the key, so a retry after a lost reply has the same id.
    pub fn node(&self) -> NodeId {
        let hash = blake3::derive_key("brickyard 2026-11 node of a key", &self.0);
        NodeId(std::array::from_fn(|i| hash[i]))
    }
}

/// A request for a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The token's secret.
    pub secret: Secret,
    /// The requested role. It must match the token's.
    pub role: Role,
    /// The key to certify.
    pub key: PublicKey,
    /// The machine's name.
    pub host: String,
    /// The brick that the new one replaces, if any.
    pub replaces: Option<Replaced>,
}

/// A brick whose disk is lost, and that a new brick replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// The id of the lost brick.
    pub brick: BrickId,
    /// Whether data without another complete replica may be discarded.
    pub lose_data: bool,
}

/// The reply to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// The machine is admitted.
    Granted {
        /// The machine's certificate, in PEM form.
        certificate: String,
        /// The authority's certificate, in PEM form.
        authority: String,
    },
    /// The machine is rejected.
    Refused(JoinRejection),
}

/// Why the namespace rejects a join request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum JoinRejection {
    /// The token never existed, or expired so long ago that the namespace has deleted it.
    #[error("the cluster does not know this join token; make one with `brickyard token`")]
    Unknown,
    /// The token has expired, or an administrator has revoked it.
    #[error("the join token has expired or was revoked; make a new one with `brickyard token`")]
    Expired,
    /// The token has no uses left.
    #[error("the join token has been used already; make a new one with `brickyard token`")]
    UsedUp,
    /// The token is for another role.
    #[error("the join token is for role {theirs}; make one for the right role with `brickyard token`")]
    OtherRole {
        /// The token's role.
        theirs: Role,
    },
    /// The server speaks another version.
    #[error(
        "the cluster speaks join protocol {theirs}, and this program {JOIN_VERSION}; upgrade the older one"
    )]
    OtherVersion {
        /// The server's version.
        theirs: u16,
    },
    /// The request is invalid.
    #[error("the cluster did not understand the request to join")]
    Malformed,
    /// The namespace cannot handle the request now. A retry may succeed.
    #[error("the cluster cannot handle a join request now; try again")]
    Busy,
    /// The brick to replace does not exist.
    #[error("--replace {0}: the cluster has no brick {0}; see `brickyard status`")]
    NoBrick(BrickId),
    /// The brick to replace is alive.
    #[error("--replace {0}: brick {0} is alive: stop it first, or leave --replace out to make a new brick")]
    LivingBrick(BrickId),
    /// The brick to replace has the only complete replica of some chains.
    #[error(
        "--replace {0}: no other brick has all data of some chains of brick {0}: bring the old disk back (`brickyard salvage` gets files off \
         it), or add --lose-data to discard that data; `brickyard brick files {0}` lists the files"
    )]
    OnlyCopy(BrickId),
}

/// Why a join message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinMessageError {
    /// The magic is missing.
    #[error("the peer does not speak Brickyard's protocol")]
    NotBrickyard,
    /// The message has another version.
    #[error("the peer speaks join protocol {theirs}")]
    OtherVersion {
        /// The message's version.
        theirs: u16,
    },
    /// The version matches, but the body is invalid.
    #[error("a malformed message")]
    Malformed,
}

/// Encodes a request or an answer, without the length prefix.
///
/// # Errors
/// Never for the messages of this module; the encoder's signature allows it.
pub fn encode(message: &impl Serialize) -> Result<Vec<u8>, JoinMessageError> {
    let mut out = JOIN_MAGIC.to_vec();
    out.extend_from_slice(&JOIN_VERSION.to_le_bytes());
    postcard::to_extend(message, &mut out).map_err(|_| JoinMessageError::Malformed)?;
    Ok(out)
}

/// Decodes a request or an answer.
///
/// # Errors
/// See [`JoinMessageError`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, JoinMessageError> {
    let rest = bytes.strip_prefix(&JOIN_MAGIC).ok_or(JoinMessageError::NotBrickyard)?;
    let (version, body) = rest.split_first_chunk::<2>().ok_or(JoinMessageError::Malformed)?;
    let theirs = u16::from_le_bytes(*version);
    if theirs != JOIN_VERSION {
        return Err(JoinMessageError::OtherVersion { theirs });
    }
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        _ => Err(JoinMessageError::Malformed),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> Token {
        Token {
            cluster: ClusterId([0xc1; 16]),
            authority: Fingerprint([0xfa; 32]),
            secret: Secret([0x5e; 16]),
        }
    }

    /// Invariant 1.
    #[test]
    fn tokens_round_trip_and_damage_is_detected() {
        let text = token().to_string();
        assert_eq!(text.len(), 4 + 2 * 68);
        assert_eq!(text.parse::<Token>().unwrap(), token());
        assert_eq!(format!(" {text}\n").parse::<Token>().unwrap(), token());
        assert_eq!("secret".parse::<Token>(), Err(TokenError::NotToken));
        for broken in [&text[..20], &text[..text.len() - 1], &format!("{text}00"), "by1-", "by1-ü"] {
            assert_eq!(broken.parse::<Token>(), Err(TokenError::Damaged), "{broken}");
        }
        for at in 4..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'0' { b'1' } else { b'0' };
            let changed = String::from_utf8(changed).unwrap();
            assert_eq!(changed.parse::<Token>(), Err(TokenError::Damaged), "{changed}");
        }
    }

    /// Invariant 2.
    #[test]
    fn debug_output_hides_secrets() {
        let request = JoinRequest {
            secret: token().secret,
            role: Role::Brick,
            key: PublicKey(vec![4; 65]),
            host: "h".into(),
            replaces: None,
        };
        for shown in [format!("{:?}", token()), format!("{request:?}")] {
            assert!(!shown.contains("5e") && !shown.contains("94"), "{shown}");
        }
    }

    /// Invariant 3.
    #[test]
    fn layout_is_golden() {
        let request = JoinRequest {
            secret: Secret([0x5e; 16]),
            role: Role::Brick,
            key: PublicKey(vec![4, 9]),
            host: "h".into(),
            replaces: Some(Replaced { brick: BrickId(7), lose_data: true }),
        };
        let mut golden = b"BRYJ\x02\x00".to_vec();
        golden.extend([0x5e; 16]);
        golden.extend([2, 2, 4, 9, 1, b'h', 1, 7, 1]);
        assert_eq!(encode(&request).unwrap(), golden);
        assert_eq!(decode::<JoinRequest>(&golden).unwrap(), request);

        let granted = JoinAnswer::Granted { certificate: "c".into(), authority: "a".into() };
        let answers: [(JoinAnswer, &[u8]); 5] = [
            (granted, b"BRYJ\x02\x00\x00\x01c\x01a"),
            (JoinAnswer::Refused(JoinRejection::Unknown), b"BRYJ\x02\x00\x01\x00"),
            (
                JoinAnswer::Refused(JoinRejection::OtherRole { theirs: Role::Client }),
                b"BRYJ\x02\x00\x01\x03\x03",
            ),
            (JoinAnswer::Refused(JoinRejection::Busy), b"BRYJ\x02\x00\x01\x06"),
            (JoinAnswer::Refused(JoinRejection::LivingBrick(BrickId(7))), b"BRYJ\x02\x00\x01\x08\x07"),
        ];
        for (answer, golden) in answers {
            assert_eq!(encode(&answer).unwrap(), golden);
            assert_eq!(decode::<JoinAnswer>(golden).unwrap(), answer);
        }
        assert_eq!(
            decode::<JoinAnswer>(b"BRYJ\x03\x00 of a later version"),
            Err(JoinMessageError::OtherVersion { theirs: 3 })
        );
        assert_eq!(decode::<JoinAnswer>(b"GET /"), Err(JoinMessageError::NotBrickyard));
    }

    proptest! {
        /// Arbitrary bytes cause no panic.
        #[test]
        fn arbitrary_bytes_cause_no_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..200), ours: bool) {
            if ours {
                bytes.splice(0..0, *b"BRYJ\x02\x00");
            }
            let _ = decode::<JoinRequest>(&bytes);
            let _ = decode::<JoinAnswer>(&bytes);
        }

        #[test]
        fn arbitrary_text_is_not_a_token(text in "(by1-)?[ -~]{0,160}") {
            prop_assert!(text.parse::<Token>().is_err());
        }
    }
}
