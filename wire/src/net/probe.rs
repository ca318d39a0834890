//! Checks whether a service listens at an address. The probe bypasses the pool, whose cached failures and open
//! connections may be stale.

use std::io::ErrorKind;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::endpoint::Endpoint;
use crate::net::{Context, Net};

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probed {
    /// A listener accepted the connection.
    Listens,
    /// Nothing listens at the address.
    Refused,
    /// The probe timed out or failed for another reason, or the transport cannot be probed.
    Unknown,
}

impl Net {
    /// Connects once, without a handshake, and disconnects.
    pub async fn probe(&self, to: &Endpoint, within: Duration) -> Probed {
        let context: &Context = &self.inner.context;
        match *to {
            Endpoint::Memory(number) if context.hub.listens(number) => Probed::Listens,
            Endpoint::Memory(_) => Probed::Refused,
            Endpoint::Tls(address) => match timeout(within, TcpStream::connect(address)).await {
                Ok(Ok(_)) => Probed::Listens,
                Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Probed::Refused,
                Ok(Err(_)) | Err(_) => Probed::Unknown,
            },
            // A closed UDP port answers with an ICMP message, which the socket does not report.
            Endpoint::Quic(_) => Probed::Unknown,
        }
    }
}
