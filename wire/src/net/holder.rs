//! The identity and the restrictions that a certificate states.
//!
//! They are encoded as DNS names, because every TLS library supports those:
//!
//! ```text
//! CLUSTER.brickyard             callers verify this name, so that TLS rejects another cluster's certificate
//! NODE.ROLE.CLUSTER.brickyard   the holder
//! read-only.limit.brickyard     its restrictions, one name each
//! no-root.limit.brickyard
//! dir-INODE.limit.brickyard
//! ```
//!
//! 1. A certificate with an unknown restriction is rejected (`unknown_restriction_is_rejected`).

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use yasna::ASN1Result;
use yasna::tags::TAG_UTCTIME;

use super::pki::{CredentialError, crypto, malformed};
use crate::handshake::Identity;
use crate::id::{ClusterId, Ino};

const LIMIT_SUFFIX: &str = ".limit.brickyard";

/// The restrictions on a client, which the namespace and the bricks enforce. The default restricts nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Restrictions {
    /// The client may not write.
    pub read_only: bool,
    /// The client has only rights that a user other than root could have.
    pub no_root: bool,
    /// The client can access only the tree under this directory.
    pub dir: Option<Ino>,
}

impl Restrictions {
    /// Whether anything is restricted.
    pub fn any(&self) -> bool {
        *self != Restrictions::default()
    }

    /// Whether the client's rights differ between files. Bricks then demand a [grant](crate::grant) for each file.
    pub fn hides_files(&self) -> bool {
        self.no_root || self.dir.is_some()
    }

    fn labels(&self) -> impl Iterator<Item = String> {
        let flags = [(self.read_only, "read-only"), (self.no_root, "no-root")];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, label)| label.to_owned());
        flags.chain(self.dir.map(|dir| format!("dir-{dir}")))
    }

    fn of_labels<'a>(labels: impl Iterator<Item = &'a str>) -> Result<Restrictions, CredentialError> {
        let mut restrictions = Restrictions::default();
        for label in labels {
            match (label, label.strip_prefix("dir-").map(str::parse)) {
                ("read-only", _) => restrictions.read_only = true,
                ("no-root", _) => restrictions.no_root = true,
                (_, Some(Ok(dir))) => restrictions.dir = Some(dir),
                _ => return Err(malformed("certificate", format!("the restriction {label:?} is unknown"))),
            }
        }
        Ok(restrictions)
    }
}

/// The content of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// Cluster, node and role.
    pub identity: Identity,
    /// The holder's restrictions.
    pub restrictions: Restrictions,
    /// The end of its validity, in seconds since 1970.
    pub expires_s: i64,
}

impl Holder {
    /// Reads a certificate. It does not check the signature.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Result<Holder, CredentialError> {
        let parsed = webpki::EndEntityCert::try_from(certificate).map_err(crypto)?;
        let identity = parsed.valid_dns_names().find_map(identity_in);
        let labels = parsed.valid_dns_names().filter_map(|name| name.strip_suffix(LIMIT_SUFFIX));
        Ok(Holder {
            identity: identity
                .ok_or_else(|| malformed("certificate", "no name of the form NODE.ROLE.CLUSTER.brickyard"))?,
            restrictions: Restrictions::of_labels(labels)?,
            expires_s: not_after(certificate).map_err(crypto)?,
        })
    }
}

/// The DNS name that every certificate of a cluster carries.
pub(crate) fn cluster_name(cluster: ClusterId) -> String {
    format!("{cluster}.brickyard")
}

/// The DNS names for a new certificate.
pub(super) fn names(identity: Identity, restrictions: Restrictions) -> Vec<String> {
    let Identity { cluster, node, role } = identity;
    let names = [format!("{node}.{role}.{}", cluster_name(cluster)), cluster_name(cluster)];
    names.into_iter().chain(restrictions.labels().map(|label| label + LIMIT_SUFFIX)).collect()
}

fn identity_in(name: &str) -> Option<Identity> {
    let [node, role, cluster, "brickyard"] = name.split('.').collect::<Vec<_>>()[..] else { return None };
    Some(Identity { cluster: cluster.parse().ok()?, node: node.parse().ok()?, role: role.parse().ok()? })
}

/// The element of a DER sequence at an index.
fn element(sequence: &[u8], index: usize) -> ASN1Result<Vec<u8>> {
    let elements = yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|one| one.read_der()))?;
    elements.into_iter().nth(index).ok_or(yasna::ASN1Error::new(yasna::ASN1ErrorKind::Eof))
}

/// The field `tbsCertificate.validity.notAfter` of RFC 5280, which `webpki` checks but does not expose.
fn not_after(certificate: &[u8]) -> ASN1Result<i64> {
    let time = element(&element(&element(certificate, 0)?, 4)?, 1)?;
    yasna::parse_der(&time, |reader| {
        if reader.lookahead_tag()? == TAG_UTCTIME {
            Ok(reader.read_utctime()?.datetime().unix_timestamp())
        } else {
            Ok(reader.read_generalized_time()?.datetime().unix_timestamp())
        }
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::handshake::Role;
    use crate::id::NodeId;
    use crate::net::Authority;

    #[test]
    fn certificate_carries_its_restrictions() {
        let authority = Authority::create(ClusterId([7; 16])).unwrap();
        let all = Restrictions { read_only: true, no_root: true, dir: Some(Ino(u64::MAX)) };
        for restrictions in [Restrictions::default(), Restrictions { dir: None, ..all }, all] {
            let credential = authority.issue_restricted(NodeId([3; 16]), restrictions).unwrap();
            assert_eq!(credential.holder().restrictions, restrictions);
        }
    }

    #[test]
    fn unknown_restriction_is_rejected() {
        for label in ["weekdays", "dir-", "dir-x"] {
            assert!(Restrictions::of_labels([label].into_iter()).is_err(), "{label}");
        }
    }

    /// Certificates have one encoding for times before 2050, and another for later ones.
    #[test]
    fn expiry_is_read_in_both_encodings() {
        let authority = Authority::create(ClusterId([7; 16])).unwrap();
        for seconds in [2_000_000_000, 3_000_000_000] {
            let (from, until) =
                (SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
            let credential = authority.issue_between(Role::Client, NodeId([3; 16]), from, until).unwrap();
            assert_eq!(credential.holder().expires_s, seconds as i64);
        }
    }
}
