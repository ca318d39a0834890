//! The certificate with which the dashboard serves TLS.
//!
//! 1. A thread reads both files again and again, so a renewed certificate needs no restart. An unusable pair leaves the
//!    last usable one in force (`tls_is_served_and_a_renewed_certificate_takes_effect`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use files::{Error, Result, WarnOnce, text_file};
use rustls::ServerConfig;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::probe::Probe;

const RELOAD_PERIOD: Duration = Duration::from_secs(2);

/// A certificate chain with its key.
#[derive(Debug)]
pub struct Tls {
    first: Arc<ServerConfig>,
    reloaded: Probe<ServerConfig>,
}

fn refuse_pem(path: &Path, wanted: &str, error: &pem::Error) -> Error {
    text_file::refuse(path, None, &format!("it has no {wanted} in PEM format: {error}"))
}

fn load(cert: &Path, key: &Path) -> Result<ServerConfig> {
    let text = text_file::read(cert)?;
    let chain = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .and_then(|chain| if chain.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(chain) })
        .map_err(|error| refuse_pem(cert, "certificate", &error))?;
    let secret = PrivateKeyDer::from_pem_slice(text_file::read(key)?.as_bytes())
        .map_err(|error| refuse_pem(key, "unencrypted private key", &error))?;
    let unusable = |error: rustls::Error| {
        let reason = match error {
            rustls::Error::InconsistentKeys(_) => "the key belongs to another certificate".to_owned(),
            rustls::Error::InvalidCertificate(cause) => {
                format!(
                    "it has to be a valid X.509 certificate of version 3, with a subjectAltName ({cause})"
                )
            }
            other => other.to_string(),
        };
        text_file::refuse(cert, None, &format!("it cannot be used with {}: {reason}", key.display()))
    };
    ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(unusable)
}

impl Tls {
    /// Reads two PEM files, and follows their changes.
    ///
    /// # Errors
    /// A file cannot be read or has another format, or the key is not the certificate's.
    pub fn follow(cert: PathBuf, key: PathBuf) -> Result<Tls> {
        let first = Arc::new(load(&cert, &key)?);
        let mut warning = WarnOnce::default();
        let reload = move || {
            let loaded = load(&cert, &key);
            match &loaded {
                Ok(_) => warning.clear(),
                Err(error) => warning.warn("the previous TLS certificate stays in use", error),
            }
            loaded
        };
        let reloaded = Probe::start("tls", RELOAD_PERIOD, reload)
            .map_err(|error| Error::Config(format!("cannot start a thread: {error}")))?;
        Ok(Tls { first, reloaded })
    }

    /// It has the newest usable certificate.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let newest = self.reloaded.seen().last.map(|(config, _)| config);
        TlsAcceptor::from(newest.unwrap_or_else(|| self.first.clone()))
    }
}
