//! Signs messages with a program's key, and verifies the signatures of namespace servers.

use bytes::Bytes;
use rustls::SignatureScheme;
use rustls::pki_types::CertificateDer;

use super::pki::{CredentialError, crypto, malformed};
use super::{Net, Role};

/// Every credential has a P-256 key.
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP256_SHA256;

impl Net {
    /// Returns a signature of the message, and this program's certificate.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<(Bytes, Bytes), CredentialError> {
        let own = self.inner.context.crypto.own_key();
        let signer = own.key.choose_scheme(&[SCHEME]).ok_or_else(|| crypto("the key is not a P-256 key"))?;
        let certificate = Bytes::copy_from_slice(own.end_entity_cert().map_err(crypto)?.as_ref());
        Ok((signer.sign(message).map_err(crypto)?.into(), certificate))
    }

    /// Checks that the cluster's authority has issued a certificate to a namespace server.
    pub(crate) fn check_namespace_certificate(&self, certificate: &[u8]) -> Result<(), CredentialError> {
        match self.inner.context.crypto.verify_holder(&CertificateDer::from(certificate))?.identity.role {
            Role::Namespace => Ok(()),
            role => Err(malformed("certificate", format!("its role is {role}, and not namespace"))),
        }
    }

    /// Checks that the key of a certificate has signed a message.
    pub(crate) fn check_signature(
        certificate: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), CredentialError> {
        let certificate = CertificateDer::from(certificate);
        let parsed = webpki::EndEntityCert::try_from(&certificate).map_err(crypto)?;
        parsed.verify_signature(webpki::aws_lc_rs::ECDSA_P256_SHA256, message, signature).map_err(crypto)
    }
}
