//! The TLS configuration of both transports: TLS 1.3, mutual authentication, and one certificate authority.
//!
//! 1. Both ends of a connection need a certificate of the cluster's authority, except for a join request
//!    (`uncertified_callers_get_no_reply`).
//! 2. Every configuration names its own cryptography provider, so nothing depends on a process-wide one.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quinn::crypto::{CryptoError, HmacKey};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
use rustls::crypto::tls13::HkdfExpander;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::endpoint::Endpoint;
use crate::id::ClusterId;
use crate::join::{Fingerprint, Token};
use crate::net::error::{NetError, Whose};
use crate::net::holder::{Holder, cluster_name};
use crate::net::pki::{Credential, CredentialError};
use crate::net::presented::Presented;

/// Offered in addition to the versioned name, so that programs of different versions reach the handshake and can
/// report the mismatch.
const ALPN_ANY: &[u8] = b"brickyard";
/// The protocol name of a caller that has no certificate and wants to join.
pub(crate) const ALPN_JOIN: &[u8] = b"brickyard-join";

/// Separates the secret for QUIC's stateless resets from other uses of the private key.
const RESET_SALT: &[u8] = b"brickyard quic reset 1";
const RESET_SIGNATURE_BYTES: usize = 32;

fn alpn(version: u16) -> Vec<Vec<u8>> {
    vec![format!("brickyard/{version}").into_bytes(), ALPN_ANY.to_vec()]
}

fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // AES-128-GCM comes first: with AES-NI it costs a third of ChaCha20. The larger key of AES-256 gains nothing
    // here.
    provider.cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(provider)
}

fn unusable(error: impl std::fmt::Display) -> CredentialError {
    CredentialError::Crypto(error.to_string())
}

/// The client and server configurations of one credential.
#[derive(Clone)]
pub(crate) struct Crypto {
    cluster: ClusterId,
    resets: Arc<dyn HkdfExpander>,
    server: Arc<ServerConfig>,
    joining: Arc<ServerConfig>,
    client: ClientConfig,
    verifier: Arc<WebPkiServerVerifier>,
    presented: Arc<Presented>,
    presented_to_joiners: Arc<Presented>,
}

/// A credential's certificate chain for certified peers, and the one for joining machines. The second includes the
/// authority's certificate, because those machines know only its fingerprint.
fn chains(credential: &Credential) -> Result<[CertifiedKey; 2], CredentialError> {
    let (own, authority) = (credential.certificate().clone(), credential.authority().clone());
    let with_key =
        |chain| CertifiedKey::from_der(chain, credential.key().clone_key(), &provider()).map_err(unusable);
    Ok([with_key(vec![own.clone()])?, with_key(vec![own, authority])?])
}

impl Crypto {
    pub(crate) fn new(credential: &Credential, version: u16) -> Result<Crypto, CredentialError> {
        let provider = provider();
        let mut roots = RootCertStore::empty();
        roots.add(credential.authority().clone()).map_err(unusable)?;
        let roots = Arc::new(roots);
        let [presented, presented_to_joiners] = chains(credential)?.map(Presented::new);

        let callers = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(unusable)?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(callers)
            .with_cert_resolver(presented.clone());
        server.alpn_protocols = alpn(version);
        // No resumption: connections are few and long-lived, and each must present its certificate.
        server.send_tls13_tickets = 0;

        let mut joining = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable)?
            .with_no_client_auth()
            .with_cert_resolver(presented_to_joiners.clone());
        joining.alpn_protocols = vec![ALPN_JOIN.to_vec()];
        joining.send_tls13_tickets = 0;

        let verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(unusable)?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable)?
            .with_root_certificates(roots)
            .with_client_cert_resolver(presented.clone());
        client.alpn_protocols = alpn(version);
        client.resumption = rustls::client::Resumption::disabled();
        let cluster = credential.identity().cluster;
        let hkdf = TLS13_AES_128_GCM_SHA256
            .tls13()
            .ok_or_else(|| unusable("the cipher suite is not a TLS 1.3 suite"))?
            .hkdf_provider;
        let secret = credential.key().secret_der();
        let resets = hkdf.extract_from_secret(Some(RESET_SALT), secret).into();
        let (server, joining) = (Arc::new(server), Arc::new(joining));
        Ok(Crypto { cluster, resets, server, joining, client, verifier, presented, presented_to_joiners })
    }

    /// Presents this credential's certificate from now on.
    pub(crate) fn present(&self, credential: &Credential) -> Result<(), CredentialError> {
        let [chain, for_joiners] = chains(credential)?;
        self.presented.replace(chain);
        self.presented_to_joiners.replace(for_joiners);
        Ok(())
    }

    /// The certificate and the key that this program presents.
    pub(crate) fn own_key(&self) -> Arc<CertifiedKey> {
        self.presented.current()
    }

    /// The holder of a certificate, if the cluster's authority has issued it and it is valid now.
    pub(crate) fn verify_holder(&self, certificate: &CertificateDer<'_>) -> Result<Holder, CredentialError> {
        let name = ServerName::try_from(self.server_name()).map_err(unusable)?;
        self.verifier.verify_server_cert(certificate, &[], &name, &[], UnixTime::now()).map_err(unusable)?;
        Holder::of(certificate)
    }

    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        self.server.clone()
    }

    /// The configuration for joining machines, which present no certificate.
    pub(crate) fn joining(&self) -> Arc<ServerConfig> {
        self.joining.clone()
    }

    /// The key for QUIC's stateless resets. It is the same after a restart, so callers of the previous incarnation
    /// learn of the restart at once and not by a timeout. Services at different addresses have different keys.
    pub(crate) fn reset_key(&self, address: SocketAddr) -> Arc<dyn HmacKey> {
        Arc::new(ResetKey { secret: self.resets.clone(), address: address.to_string() })
    }

    /// The DNS name in the certificate of every server of the cluster.
    pub(crate) fn server_name(&self) -> String {
        cluster_name(self.cluster)
    }

    /// The configuration for one connection, and the slot that records why the server's certificate was rejected.
    pub(crate) fn client(&self) -> (Arc<ClientConfig>, Verdict) {
        let verdict = Verdict::default();
        let mut config = self.client.clone();
        config.dangerous().set_certificate_verifier(Arc::new(RecordingVerifier {
            verifier: self.verifier.clone(),
            verdict: verdict.clone(),
        }));
        (Arc::new(config), verdict)
    }

    /// The error for a failed TLS connection to `to`.
    pub(crate) fn explain(&self, to: &Endpoint, verdict: &Verdict, failure: Failure) -> NetError {
        match (verdict.get(), failure) {
            (Some(BadCertificate::OtherAuthority { theirs }), _) => {
                NetError::OtherCluster { to: *to, ours: self.cluster, theirs }
            }
            (Some(BadCertificate::Expired), _) => NetError::Expired { to: *to, whose: Whose::Theirs },
            (_, Failure::Alert(45)) => NetError::Expired { to: *to, whose: Whose::Ours },
            // Alert 48 is "unknown authority". Either the server checked this program's certificate first, or it
            // trusts another authority than the one that certified it.
            (_, Failure::Alert(48)) => NetError::OtherCluster { to: *to, ours: self.cluster, theirs: None },
            (_, Failure::Alert(116)) => {
                NetError::Tls { to: *to, detail: "the peer requires a certificate".to_owned() }
            }
            (_, Failure::Alert(120)) => {
                NetError::Tls { to: *to, detail: "the peer does not speak Brickyard's protocol".to_owned() }
            }
            (_, Failure::Alert(alert)) => NetError::Tls {
                to: *to,
                detail: format!("the peer rejected this program's certificate (alert {alert})"),
            },
            (_, Failure::Other(detail)) => NetError::Tls { to: *to, detail },
        }
    }
}

struct ResetKey {
    secret: Arc<dyn HkdfExpander>,
    address: String,
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        let info: [&[u8]; 3] = [self.address.as_bytes(), b"/", data];
        // Fails only for outputs of many kilobytes.
        if self.secret.expand_slice(&info, signature_out).is_err() {
            signature_out.fill(0);
        }
    }

    fn signature_len(&self) -> usize {
        RESET_SIGNATURE_BYTES
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let mut ours = [0; RESET_SIGNATURE_BYTES];
        self.sign(data, &mut ours);
        // The comparison takes constant time.
        let differences = ours.iter().zip(signature).fold(0, |sum, (a, b)| sum | (a ^ b));
        match signature.len() == RESET_SIGNATURE_BYTES && differences == 0 {
            true => Ok(()),
            false => Err(CryptoError),
        }
    }
}

/// How TLS failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The peer sent this alert.
    Alert(u8),
    /// Anything else.
    Other(String),
}

impl From<&Error> for Failure {
    fn from(error: &Error) -> Self {
        match error {
            Error::AlertReceived(alert) => Failure::Alert(u8::from(*alert)),
            other => Failure::Other(other.to_string()),
        }
    }
}

/// Why a server's certificate was rejected.
#[derive(Debug, Clone)]
pub(crate) enum BadCertificate {
    OtherAuthority { theirs: Option<ClusterId> },
    Expired,
    Other,
}

impl BadCertificate {
    fn of(end_entity: &CertificateDer<'_>, error: &Error) -> BadCertificate {
        match error {
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. },
            ) => BadCertificate::OtherAuthority {
                theirs: Holder::of(end_entity).ok().map(|holder| holder.identity.cluster),
            },
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => BadCertificate::Expired,
            _ => BadCertificate::Other,
        }
    }
}

/// Carries the verifier's error past the transports, which keep only its text.
#[derive(Debug, Clone, Default)]
pub(crate) struct Verdict(Arc<Mutex<Option<BadCertificate>>>);

impl Verdict {
    fn set(&self, bad_certificate: BadCertificate) {
        *self.0.lock() = Some(bad_certificate);
    }

    fn get(&self) -> Option<BadCertificate> {
        self.0.lock().clone()
    }
}

/// The standard server verifier, extended to record why it failed.
#[derive(Debug)]
struct RecordingVerifier {
    verifier: Arc<WebPkiServerVerifier>,
    verdict: Verdict,
}

impl ServerCertVerifier for RecordingVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified =
            self.verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        if let Err(error) = &verified {
            self.verdict.set(BadCertificate::of(end_entity, error));
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// Verifies a server for a joining machine, by the authority's fingerprint in the token.
#[derive(Debug, Clone)]
pub(crate) struct JoinTrust {
    authority: Fingerprint,
    provider: Arc<CryptoProvider>,
    verdict: Verdict,
}

impl JoinTrust {
    pub(crate) fn new(token: &Token) -> JoinTrust {
        JoinTrust { authority: token.authority, provider: provider(), verdict: Verdict::default() }
    }

    /// The configuration for one connection.
    pub(crate) fn config(&self) -> Result<Arc<ClientConfig>, CredentialError> {
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()))
            .with_no_client_auth();
        config.alpn_protocols = vec![ALPN_JOIN.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Why the server's certificate was rejected, if it was.
    pub(crate) fn bad_certificate(&self) -> Option<BadCertificate> {
        self.verdict.get()
    }
}

impl ServerCertVerifier for JoinTrust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let trusted = intermediates.iter().find(|c| Fingerprint::of(c) == self.authority);
        let Some(trusted) = trusted else {
            let theirs = Holder::of(end_entity).ok().map(|holder| holder.identity.cluster);
            self.verdict.set(BadCertificate::OtherAuthority { theirs });
            return Err(Error::InvalidCertificate(CertificateError::UnknownIssuer));
        };
        let mut roots = RootCertStore::empty();
        roots.add(trusted.clone().into_owned())?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
            .inspect_err(|error| self.verdict.set(BadCertificate::of(end_entity, error)))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The holder of the peer's certificate, which TLS has verified.
pub(crate) fn peer_holder(certificates: Option<&[CertificateDer<'_>]>) -> Result<Holder, CredentialError> {
    let certificate = certificates.and_then(<[_]>::first).ok_or_else(|| CredentialError::Malformed {
        what: "certificate",
        detail: "the peer presented none".to_owned(),
    })?;
    Holder::of(certificate)
}

/// Checks that `authority` signed the credential's certificate, and that the private key matches it. It ignores the
/// period of validity.
pub(crate) fn check_signed(credential: &Credential, authority: &CertificateDer<'_>) -> Result<(), String> {
    let provider = provider();
    let key = provider
        .key_provider
        .load_private_key(credential.key().clone_key())
        .map_err(|error| format!("bad private key: {error}"))?;
    CertifiedKey::new(vec![credential.certificate().clone()], key)
        .keys_match()
        .map_err(|_| "the private key does not match the certificate".to_owned())?;
    let anchor = webpki::anchor_from_trusted_cert(authority)
        .map_err(|error| format!("bad authority certificate: {error}"))?;
    let parsed = webpki::EndEntityCert::try_from(credential.certificate())
        .map_err(|error| format!("bad certificate: {error}"))?;
    match parsed.verify_for_usage(
        provider.signature_verification_algorithms.all,
        &[anchor],
        &[],
        UnixTime::now(),
        webpki::KeyUsage::client_auth(),
        None,
        None,
    ) {
        Ok(_) | Err(webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. }) => Ok(()),
        Err(_) => Err("the certificate was not signed by the included authority".to_owned()),
    }
}
