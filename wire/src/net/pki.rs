//! The cluster's own certificate authority and the credentials it issues.
//!
//! A credential file is text. The first line has the format version, and a `name value` line follows for each field.
//! Then come the certificate, its private key and the authority's certificate, as PEM blocks.
//!
//! 1. A credential file is written atomically, and only its owner can read it
//!    (`saved_credential_is_private_and_loads_again`).
//! 2. The error for a file of another format version names both versions (`invalid_and_newer_files_are_rejected`).

use std::fmt;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SignatureAlgorithm,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::endpoint::Endpoint;
use crate::handshake::{Identity, Role};
use crate::id::{ClusterId, NodeId};
use crate::join::{Fingerprint, PublicKey};
use crate::net::holder::{self, Holder, Restrictions};
use crate::publish::publish;

const CREDENTIAL_HEADER: &str = "brickyard credential 1";
const AUTHORITY_HEADER: &str = "brickyard authority 1";
/// A credential file has about 2 KiB, so a much larger file is not one.
const MAX_FILE_BYTES: u64 = 64 << 10;

const DAY: Duration = Duration::from_secs(86_400);
/// A certificate is backdated by this much, for machines whose clocks are slow.
const CLOCK_SKEW: Duration = DAY;
/// The validity of the authority, and the default validity of a credential.
const AUTHORITY_VALIDITY: Duration = Duration::from_secs(86_400 * 365 * 30);
const CREDENTIAL_VALIDITY: Duration = Duration::from_secs(86_400 * 365 * 10);

/// A credential or an authority cannot be created, read or written. The message includes the cause, so the error has
/// no `source` that would be printed twice.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CredentialError {
    /// A file operation failed.
    #[error("can't {doing} {}: {why}", path.display())]
    Io {
        /// `read` or `write`.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        why: Arc<io::Error>,
    },
    /// The text is not a valid credential or authority.
    #[error("not a Brickyard {what}: {detail}")]
    Malformed {
        /// `credential`, `authority` or `certificate`.
        what: &'static str,
        /// What is missing or wrong.
        detail: String,
    },
    /// A file's content is unusable.
    #[error("{}: {why}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The cause.
        why: Box<CredentialError>,
    },
    /// The file was written by another version of the program.
    #[error("the {what} is in format {found:?}, and this program reads {ours:?}")]
    OtherFormat {
        /// `credential` or `authority`.
        what: &'static str,
        /// Its first line.
        found: String,
        /// The first line this program writes.
        ours: &'static str,
    },
    /// The cryptographic library returned an error.
    #[error("can't make or use a certificate: {0}")]
    Crypto(String),
}

impl CredentialError {
    /// Adds the path of the file that was being parsed.
    fn in_file(self, path: &Path) -> CredentialError {
        CredentialError::Content { path: path.to_owned(), why: Box::new(self) }
    }
}

/// Renewals and access grants need P-256, which is not the default of `rcgen`.
fn new_key() -> Result<KeyPair, CredentialError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(crypto)
}

pub(super) fn crypto(error: impl fmt::Display) -> CredentialError {
    CredentialError::Crypto(error.to_string())
}

pub(super) fn malformed(what: &'static str, detail: impl Into<String>) -> CredentialError {
    CredentialError::Malformed { what, detail: detail.into() }
}

/// Sixteen cryptographically random bytes, for an id that must be unique.
pub fn random_id() -> Result<[u8; 16], CredentialError> {
    let mut bytes = [0; 16];
    rustls::crypto::aws_lc_rs::default_provider()
        .secure_random
        .fill(&mut bytes)
        .map_err(|_| CredentialError::Crypto("no randomness from the system".to_owned()))?;
    Ok(bytes)
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    // All issuer parameters derive from the cluster id, so an authority loaded from a file signs exactly like the
    // original.
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("Brickyard cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn set_validity(params: &mut CertificateParams, from: SystemTime, until: SystemTime) {
    let seconds = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + seconds(from);
    params.not_after = epoch + seconds(until);
}

/// The validity of a credential that is issued now.
fn from_now() -> Range<SystemTime> {
    let now = SystemTime::now();
    now - CLOCK_SKEW..now + CREDENTIAL_VALIDITY
}

/// The cluster's certificate authority. Its key can issue any credential.
pub struct Authority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    key: KeyPair,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates the authority of a new cluster.
    pub fn create(cluster: ClusterId) -> Result<Authority, CredentialError> {
        let key = new_key()?;
        let mut params = authority_params(cluster);
        let now = SystemTime::now();
        set_validity(&mut params, now - CLOCK_SKEW, now + AUTHORITY_VALIDITY);
        let certificate = params.self_signed(&key).map_err(crypto)?;
        Ok(Authority { cluster, certificate_pem: certificate.pem(), certificate: certificate.into(), key })
    }

    /// The authority's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The fingerprint by which a token names this authority.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }

    /// Issues a credential for ten years.
    pub fn issue(&self, role: Role, node: NodeId) -> Result<Credential, CredentialError> {
        self.issue_with((role, node), Restrictions::default(), from_now())
    }

    /// Issues a credential that is valid from one time until another, in whole seconds.
    pub fn issue_between(
        &self,
        role: Role,
        node: NodeId,
        from: SystemTime,
        until: SystemTime,
    ) -> Result<Credential, CredentialError> {
        self.issue_with((role, node), Restrictions::default(), from..until)
    }

    /// Issues a client's credential with restrictions, for ten years.
    pub fn issue_restricted(
        &self,
        node: NodeId,
        restrictions: Restrictions,
    ) -> Result<Credential, CredentialError> {
        self.issue_with((Role::Client, node), restrictions, from_now())
    }

    fn issue_with(
        &self,
        holder: (Role, NodeId),
        restrictions: Restrictions,
        valid: Range<SystemTime>,
    ) -> Result<Credential, CredentialError> {
        let key = new_key()?;
        let certificate = self.sign(&key, holder, restrictions, valid)?;
        Credential::from_parts(&certificate.pem(), &key.serialize_pem(), &self.certificate_pem)
    }

    /// Certifies another machine's key for ten years, and returns the certificate in PEM form.
    ///
    /// No proof of the private key is needed here, because every TLS handshake with the certificate gives one.
    pub fn certify(&self, role: Role, key: &PublicKey) -> Result<String, CredentialError> {
        Ok(self.certify_as((role, key.node()), Restrictions::default(), key)?.0)
    }

    /// Like [`Authority::certify`], for a given node and with restrictions. It also returns the certificate's
    /// content.
    pub fn certify_as(
        &self,
        holder: (Role, NodeId),
        restrictions: Restrictions,
        key: &PublicKey,
    ) -> Result<(String, Holder), CredentialError> {
        if !key.is_well_formed() {
            return Err(malformed("certificate", "the public key is not an uncompressed P-256 point"));
        }
        let certificate = self.sign(&RemoteKey(key), holder, restrictions, from_now())?;
        Ok((certificate.pem(), Holder::of(certificate.der())?))
    }

    /// The authority's own certificate, in PEM form.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    fn sign(
        &self,
        key: &impl PublicKeyData,
        (role, node): (Role, NodeId),
        restrictions: Restrictions,
        valid: Range<SystemTime>,
    ) -> Result<rcgen::Certificate, CredentialError> {
        let identity = Identity { cluster: self.cluster, node, role };
        let mut params = CertificateParams::new(holder::names(identity, restrictions)).map_err(crypto)?;
        set_validity(&mut params, valid.start, valid.end);
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("Brickyard {role} {node}"));
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Every holder is a client, and most are also servers. TLS does not decide what a role may do.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let issuer = Issuer::new(authority_params(self.cluster), &self.key);
        params.signed_by(key, &issuer).map_err(crypto)
    }

    /// The text form, which holds the private key.
    pub fn to_pem(&self) -> String {
        format!(
            "{AUTHORITY_HEADER}\ncluster {}\n{}{}",
            self.cluster,
            self.certificate_pem,
            self.key.serialize_pem(),
        )
    }

    /// Reads the text form.
    pub fn from_pem(text: &str) -> Result<Authority, CredentialError> {
        let what = "authority";
        check_header(text, what, AUTHORITY_HEADER)?;
        let cluster: ClusterId = header_field(text, what, "cluster")?
            .parse()
            .map_err(|error: crate::id::ParseIdError| malformed(what, error.to_string()))?;
        let certificate_pem = pem_block(text, what, "CERTIFICATE", 0)?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| malformed(what, format!("bad certificate: {error}")))?;
        let key = KeyPair::from_pem(&pem_block(text, what, "PRIVATE KEY", 0)?)
            .map_err(|error| malformed(what, format!("bad private key: {error}")))?;
        let authority = Authority { cluster, certificate, certificate_pem, key };
        // With a key that does not match the certificate, the authority would issue invalid credentials.
        authority.issue(Role::Admin, NodeId([0; 16])).and_then(|probe| {
            super::crypto::check_signed(&probe, &authority.certificate)
                .map_err(|error| malformed(what, error))
        })?;
        Ok(authority)
    }

    /// Reads it from a file.
    pub fn load(path: &Path) -> Result<Authority, CredentialError> {
        Authority::from_pem(&read_text(path)?).map_err(|error| error.in_file(path))
    }

    /// Writes it atomically to a file that only its owner can read.
    pub fn save(&self, path: &Path) -> Result<(), CredentialError> {
        write_private(path, &self.to_pem())
    }
}

/// The public half of another machine's key.
struct RemoteKey<'a>(&'a PublicKey);

impl PublicKeyData for RemoteKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        &self.0.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

/// The key that a joining machine generates. It stays in a file until the certificate arrives, so that a retry after
/// a lost reply is the same request.
pub struct JoinKey(KeyPair);

impl JoinKey {
    /// Reads the key from a file. If there is none, generates a key and writes it, readable only by its owner.
    pub fn load_or_create(path: &Path) -> Result<JoinKey, CredentialError> {
        match read_text(path) {
            Ok(text) => Ok(JoinKey(
                KeyPair::from_pem(&text).map_err(|error| malformed("private key", error.to_string()))?,
            )),
            Err(CredentialError::Io { why, .. }) if why.kind() == io::ErrorKind::NotFound => {
                let key = JoinKey::create()?;
                write_private(path, &key.0.serialize_pem())?;
                Ok(key)
            }
            Err(error) => Err(error),
        }
    }

    /// Generates a key.
    pub fn create() -> Result<JoinKey, CredentialError> {
        Ok(JoinKey(new_key()?))
    }

    /// The public half.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.public_key_raw().to_vec())
    }

    /// Combines the key with the certificates from a join reply, and verifies them.
    pub(crate) fn credential(
        &self,
        certificate: &str,
        authority: &str,
        trusted: Fingerprint,
    ) -> Result<Credential, CredentialError> {
        let credential = Credential::from_parts(certificate, &self.0.serialize_pem(), authority)?;
        if credential.fingerprint() != trusted {
            return Err(malformed("credential", "its authority does not match the join token"));
        }
        super::crypto::check_signed(&credential, &credential.authority)
            .map_err(|error| malformed("credential", error))?;
        Ok(credential)
    }
}

/// A program's certificate and private key, and the authority's certificate. It can also list the namespace's
/// addresses, so that an administrator needs only this file.
pub struct Credential {
    holder: Holder,
    namespaces: Vec<Endpoint>,
    certificate: CertificateDer<'static>,
    authority: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    text: String,
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

impl Clone for Credential {
    fn clone(&self) -> Self {
        Credential {
            holder: self.holder,
            namespaces: self.namespaces.clone(),
            certificate: self.certificate.clone(),
            authority: self.authority.clone(),
            key: self.key.clone_key(),
            text: self.text.clone(),
        }
    }
}

impl Credential {
    fn from_parts(certificate: &str, key: &str, authority: &str) -> Result<Credential, CredentialError> {
        let what = "credential";
        let read = |text: &str| {
            CertificateDer::from_pem_slice(text.as_bytes())
                .map_err(|error| malformed(what, format!("bad certificate: {error}")))
        };
        let certificate_der = read(certificate)?;
        let holder = Holder::of(&certificate_der)?;
        let Identity { cluster, node, role } = holder.identity;
        Ok(Credential {
            holder,
            namespaces: Vec::new(),
            certificate: certificate_der,
            authority: read(authority)?,
            key: PrivateKeyDer::from_pem_slice(key.as_bytes())
                .map_err(|error| malformed(what, format!("bad private key: {error}")))?,
            text: format!(
                "{CREDENTIAL_HEADER}\ncluster {cluster}\nnode {node}\nrole {role}\n\
                 {certificate}{key}{authority}"
            ),
        })
    }

    /// The identity in its certificate.
    pub fn identity(&self) -> Identity {
        self.holder.identity
    }

    /// The content of its certificate.
    pub fn holder(&self) -> Holder {
        self.holder
    }

    /// The public half of its key.
    pub fn public_key(&self) -> Result<PublicKey, CredentialError> {
        Ok(PublicKey(KeyPair::try_from(&self.key).map_err(crypto)?.public_key_raw().to_vec()))
    }

    /// The same credential with a new certificate for its key.
    pub fn with_certificate(&self, certificate: &str) -> Result<Credential, CredentialError> {
        let block = |label, index| pem_block(&self.text, "credential", label, index);
        let renewed =
            Credential::from_parts(certificate, &block("PRIVATE KEY", 0)?, &block("CERTIFICATE", 1)?)?;
        super::crypto::check_signed(&renewed, &self.authority)
            .map_err(|error| malformed("credential", error))?;
        Ok(renewed.with_namespaces(self.namespaces.clone()))
    }

    /// The namespace's addresses when the credential was written. Empty if it lists none.
    pub fn namespaces(&self) -> &[Endpoint] {
        &self.namespaces
    }

    /// The same credential with these namespace addresses.
    pub fn with_namespaces(mut self, namespaces: Vec<Endpoint>) -> Credential {
        let (head, blocks) = match self.text.find("-----") {
            Some(at) => self.text.split_at(at),
            None => (self.text.as_str(), ""),
        };
        let mut text: String = head
            .lines()
            .filter(|line| !line.starts_with("namespaces "))
            .flat_map(|line| [line, "\n"])
            .collect();
        if !namespaces.is_empty() {
            let list: Vec<String> = namespaces.iter().map(Endpoint::to_string).collect();
            text.push_str(&format!("namespaces {}\n", list.join(",")));
        }
        text.push_str(blocks);
        self.text = text;
        self.namespaces = namespaces;
        self
    }

    /// The fingerprint of its authority.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.authority)
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub(crate) fn authority(&self) -> &CertificateDer<'static> {
        &self.authority
    }

    pub(crate) fn key(&self) -> &PrivateKeyDer<'static> {
        &self.key
    }

    /// The text form, which holds the private key.
    pub fn to_pem(&self) -> &str {
        &self.text
    }

    /// Reads the text form.
    pub fn from_pem(text: &str) -> Result<Credential, CredentialError> {
        let what = "credential";
        check_header(text, what, CREDENTIAL_HEADER)?;
        let credential = Credential::from_parts(
            &pem_block(text, what, "CERTIFICATE", 0)?,
            &pem_block(text, what, "PRIVATE KEY", 0)?,
            &pem_block(text, what, "CERTIFICATE", 1)?,
        )?;
        super::crypto::check_signed(&credential, &credential.authority)
            .map_err(|error| malformed(what, error))?;
        // The fields above the PEM blocks are only informative, but they must match the certificate.
        let Identity { cluster, node, role } = credential.identity();
        for (name, value) in
            [("cluster", cluster.to_string()), ("node", node.to_string()), ("role", role.to_string())]
        {
            if header_field(text, what, name)? != value {
                return Err(malformed(what, format!("its certificate is for {name} {value}")));
            }
        }
        let Ok(list) = header_field(text, what, "namespaces") else { return Ok(credential) };
        let namespaces = list
            .split(',')
            .map(str::parse)
            .collect::<Result<Vec<Endpoint>, _>>()
            .map_err(|error: crate::id::ParseIdError| malformed(what, error.to_string()))?;
        Ok(credential.with_namespaces(namespaces))
    }

    /// Reads it from a file.
    pub fn load(path: &Path) -> Result<Credential, CredentialError> {
        Credential::from_pem(&read_text(path)?).map_err(|error| error.in_file(path))
    }

    /// Writes it atomically to a file that only its owner can read.
    pub fn save(&self, path: &Path) -> Result<(), CredentialError> {
        write_private(path, &self.text)
    }
}

fn check_header(text: &str, what: &'static str, ours: &'static str) -> Result<(), CredentialError> {
    let found = text.lines().next().unwrap_or_default().trim_end();
    if found == ours {
        return Ok(());
    }
    // If only the version differs, report that instead of a malformed file.
    let name = ours.trim_end_matches(|c: char| c.is_ascii_digit());
    if found.strip_prefix(name).is_some_and(|rest| rest.parse::<u32>().is_ok()) {
        return Err(CredentialError::OtherFormat { what, found: found.to_owned(), ours });
    }
    Err(malformed(what, format!("the first line is not {ours:?}")))
}

fn header_field<'a>(text: &'a str, what: &'static str, name: &str) -> Result<&'a str, CredentialError> {
    text.lines()
        .take_while(|line| !line.starts_with("-----"))
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
        .map(str::trim)
        .ok_or_else(|| malformed(what, format!("no line with its {name}")))
}

/// The `index`-th PEM block of that label, as text.
fn pem_block(text: &str, what: &'static str, label: &str, index: usize) -> Result<String, CredentialError> {
    let (begin, end) = (format!("-----BEGIN {label}-----"), format!("-----END {label}-----"));
    let block = text.match_indices(&begin).nth(index).and_then(|(start, _)| {
        let rest = &text[start..];
        let stop = rest.find(&end)? + end.len();
        Some(format!("{}\n", &rest[..stop]))
    });
    block.ok_or_else(|| malformed(what, format!("no {} block", label.to_lowercase())))
}

fn io_error(doing: &'static str, path: &Path, why: io::Error) -> CredentialError {
    CredentialError::Io { doing, path: path.to_owned(), why: Arc::new(why) }
}

fn read_text(path: &Path) -> Result<String, CredentialError> {
    let failed = |source| io_error("read", path, source);
    let length = fs::metadata(path).map_err(failed)?.len();
    if length > MAX_FILE_BYTES {
        return Err(malformed("credential", format!("{} is {length} bytes long", path.display())));
    }
    fs::read_to_string(path).map_err(failed)
}

/// Replaces a file that only its owner can read, and creates its directory if necessary.
fn write_private(path: &Path, text: &str) -> Result<(), CredentialError> {
    let attempt = || -> io::Result<()> {
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".new.{}", std::process::id()));
        publish(path, temporary.as_ref(), text.as_bytes(), 0o600)
    };
    attempt().map_err(|source| io_error("write", path, source))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn cluster() -> ClusterId {
        ClusterId([7; 16])
    }

    /// An authority that was saved and loaded issues valid credentials with the requested identity.
    #[test]
    fn reloaded_authority_issues_valid_credentials() {
        let authority = Authority::create(cluster()).unwrap();
        let again = Authority::from_pem(&authority.to_pem()).unwrap();
        for role in Role::ALL {
            let credential = again.issue(role, NodeId([3; 16])).unwrap();
            let identity = Identity { cluster: cluster(), node: NodeId([3; 16]), role };
            assert_eq!(credential.identity(), identity);
            super::super::crypto::check_signed(&credential, &authority.certificate).unwrap();
        }
    }

    #[test]
    fn saved_credential_is_private_and_loads_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("sub/node.cred");
        let credential = Authority::create(cluster()).unwrap().issue(Role::Brick, NodeId([3; 16])).unwrap();
        credential.save(&path).unwrap();
        credential.save(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
        let again = Credential::load(&path).unwrap();
        assert_eq!(again.identity(), credential.identity());
        assert_eq!(again.to_pem(), credential.to_pem());
        let absent = Credential::load(&directory.path().join("absent")).unwrap_err();
        assert!(absent.to_string().contains("absent"), "{absent}");
    }

    /// The error names a later format. Garbage and fields that contradict the certificate are malformed.
    #[test]
    fn invalid_and_newer_files_are_rejected() {
        let authority = Authority::create(cluster()).unwrap();
        let text = authority.issue(Role::Client, NodeId([3; 16])).unwrap().to_pem().to_owned();
        let later = text.replacen("credential 1", "credential 2", 1);
        let error = Credential::from_pem(&later).unwrap_err().to_string();
        assert_eq!(
            error,
            "the credential is in format \"brickyard credential 2\", and this program reads \
             \"brickyard credential 1\""
        );
        for broken in [
            String::new(),
            "hello".to_owned(),
            text[..text.len() / 2].to_owned(),
            text.replacen("role client", "role admin", 1),
            // The second block is another authority's certificate.
            text.replacen(
                &authority.certificate_pem,
                &Authority::create(cluster()).unwrap().certificate_pem,
                1,
            ),
        ] {
            let error = Credential::from_pem(&broken).unwrap_err();
            assert!(matches!(error, CredentialError::Malformed { .. }), "{error}");
        }
        // The key belongs to another authority.
        let other = Authority::create(cluster()).unwrap();
        let mixed = authority.to_pem().replace(&authority.key.serialize_pem(), &other.key.serialize_pem());
        assert!(matches!(Authority::from_pem(&mixed), Err(CredentialError::Malformed { .. })));
    }
}
