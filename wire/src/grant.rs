//! Access grants: the namespace's signed permission for a restricted client to use one file's chunks.
//!
//! Bricks know no directories, owners or modes. They demand a grant from a client whose credential
//! [hides files](crate::net::Restrictions::hides_files) (`docs/internals/access-grants.md`).
//!
//! 1. Only the key of a namespace server makes a valid grant, and no claim of it can be changed
//!    (`only_a_namespace_server_can_sign`).
//! 2. A grant names each layer of its file, its placement, and the offset from which the file hides that layer.

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::id::{Ino, MapEpoch, NodeId, SessionId};
use crate::layer::{Layer, Placement};
use crate::net::{CredentialError, Net};

/// How long bricks accept a grant. A client replaces it after half of this time.
pub const GRANT_LIFETIME: Duration = Duration::from_secs(30);

/// Separates the signatures of grants from those that TLS makes with the same key.
const SIGNED_PREFIX: &[u8] = b"brickyard access grant 1\0";
/// The most entries in each cache of a [`Verifier`]. A full cache starts again.
const MAX_VERIFIED: usize = 1 << 15;

/// Asks for a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GrantRequest {
    /// The regular file.
    pub ino: Ino,
    /// Whether the grant is for writing. Otherwise it is for reading.
    pub write: bool,
}

/// A reading of the leader's monotonic clock, by which grants expire. No wall clock is involved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaderTime {
    /// A random id of the clock. Each leader term has its own.
    pub clock: u64,
    /// Milliseconds since the clock started.
    pub ms: u64,
}

/// What a brick needs from the leader to decide whether a grant is still valid.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantStatus {
    /// The present time.
    pub now: LeaderTime,
    /// The sessions whose write grants are revoked, each with the latest expiry of those grants on that clock.
    pub revoked: BTreeMap<SessionId, u64>,
}

/// What a grant allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Right {
    /// Reading.
    Read,
    /// Writing in this session. A write in another client's session could make bricks discard that client's writes.
    Write(SessionId),
}

/// When a grant is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum GrantValidity {
    /// The leader has issued the grant. It expires at this time.
    Until(LeaderTime),
    /// A server without a quorum has issued the grant. It allows only stale reads.
    Stale {
        /// The leader nonce in that server's map.
        leader_nonce: u64,
        /// The epoch of that map.
        map: MapEpoch,
    },
}

/// One [layer](crate::layer) in a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GrantedLayer {
    /// The data number.
    pub data: Ino,
    /// The file shows none of the layer's bytes from this offset on.
    pub end: u64,
    /// Where its chunks are.
    pub placement: Placement,
}

/// The data of the file that a grant is for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GrantScope {
    /// The layers, from the top.
    pub layers: Vec<GrantedLayer>,
}

impl GrantScope {
    /// What a list of layers shows before the offset `end`.
    pub fn new(layers: &[Layer], mut end: u64) -> GrantScope {
        let granted = |&Layer { data, limit, placement, .. }: &Layer| {
            let layer = GrantedLayer { data, end, placement };
            end = end.min(limit);
            layer
        };
        GrantScope { layers: layers.iter().map(granted).collect() }
    }
}

/// The signed content of a grant.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GrantClaims {
    /// The node in the client's certificate.
    pub holder: NodeId,
    /// The data.
    pub scope: GrantScope,
    /// The access.
    pub right: Right,
    /// The period.
    pub validity: GrantValidity,
}

/// A grant, with everything that a brick needs to verify it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessGrant {
    /// The content.
    pub claims: GrantClaims,
    /// An ECDSA signature of the claims.
    pub signature: Bytes,
    /// The certificate of the namespace server that has signed, in DER.
    pub certificate: Bytes,
}

impl GrantClaims {
    /// Signs the claims with this program's key.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn sign(self, net: &Net) -> Result<AccessGrant, CredentialError> {
        let (signature, certificate) = net.sign(&self.signed_bytes()?)?;
        Ok(AccessGrant { claims: self, signature, certificate })
    }

    fn signed_bytes(&self) -> Result<Vec<u8>, CredentialError> {
        let encoded = crate::codec::encode_body(self, |_| SIGNED_PREFIX.to_vec());
        encoded.map(|(bytes, _)| bytes).map_err(|error| CredentialError::Crypto(error.to_string()))
    }
}

/// Verifies the signatures of grants, each once.
#[derive(Debug, Default)]
pub struct Verifier {
    claims: Mutex<HashSet<GrantClaims>>,
    certificates: Mutex<HashSet<Bytes>>,
}

impl Verifier {
    /// Checks that a namespace server of this program's cluster has signed the claims of a grant.
    ///
    /// # Errors
    /// The certificate or the signature is invalid.
    pub fn verify(&self, net: &Net, grant: &AccessGrant) -> Result<(), CredentialError> {
        let AccessGrant { claims, signature, certificate } = grant;
        check_once(&self.claims, claims, || {
            check_once(&self.certificates, certificate, || net.check_namespace_certificate(certificate))?;
            Net::check_signature(certificate, &claims.signed_bytes()?, signature)
        })
    }
}

/// Runs `check`, unless `item` has passed it before.
fn check_once<T: Clone + Eq + Hash>(
    passed: &Mutex<HashSet<T>>,
    item: &T,
    check: impl FnOnce() -> Result<(), CredentialError>,
) -> Result<(), CredentialError> {
    if passed.lock().contains(item) {
        return Ok(());
    }
    check()?;
    let mut passed = passed.lock();
    if passed.len() >= MAX_VERIFIED {
        passed.clear();
    }
    passed.insert(item.clone());
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::id::ClusterId;
    use crate::layout::FileLayout;
    use crate::net::{Authority, MemoryHub, NetConfig, Role};

    const FILE: Ino = Ino(7);
    const SESSION: SessionId = SessionId(3);
    const CLAIMS: GrantClaims = GrantClaims {
        holder: NodeId([1; 16]),
        scope: GrantScope { layers: Vec::new() },
        right: Right::Read,
        validity: GrantValidity::Until(LeaderTime { clock: 5, ms: 1000 }),
    };

    fn net(authority: &Authority, role: Role) -> Net {
        let credential = authority.issue(role, NodeId([2; 16])).unwrap();
        Net::new(&credential, MemoryHub::new(), NetConfig::default()).unwrap()
    }

    #[tokio::test]
    async fn only_a_namespace_server_can_sign() {
        let [ours, other] = [(); 2].map(|()| Authority::create(ClusterId([7; 16])).unwrap());
        let (brick, verifier) = (net(&ours, Role::Brick), Verifier::default());
        let valid = CLAIMS.sign(&net(&ours, Role::Namespace)).unwrap();
        let by_client = CLAIMS.sign(&net(&ours, Role::Client)).unwrap();
        let invalid = [
            AccessGrant { certificate: valid.certificate.clone(), ..by_client.clone() },
            AccessGrant { certificate: Bytes::new(), ..valid.clone() },
            by_client,
            CLAIMS.sign(&brick).unwrap(),
            CLAIMS.sign(&net(&other, Role::Namespace)).unwrap(),
        ];
        for (number, grant) in invalid.iter().enumerate() {
            assert!(verifier.verify(&brick, grant).is_err(), "{number}");
        }
        verifier.verify(&brick, &valid).unwrap();
        let layers = [Layer::base(FILE, FileLayout::default())];
        let changed = [
            GrantClaims { holder: NodeId([9; 16]), ..CLAIMS },
            GrantClaims { scope: GrantScope::new(&layers, 9), ..CLAIMS },
            GrantClaims { right: Right::Write(SESSION), ..CLAIMS },
            GrantClaims { validity: GrantValidity::Until(LeaderTime { clock: 5, ms: 1001 }), ..CLAIMS },
        ];
        for claims in changed {
            let grant = AccessGrant { claims, ..valid.clone() };
            assert!(verifier.verify(&brick, &grant).is_err(), "{:?}", grant.claims);
        }
        // The signature of known claims is not read again.
        verifier.verify(&brick, &AccessGrant { signature: Bytes::new(), ..valid }).unwrap();
    }
}
