//! The errors of calls, connections and listeners.

use crate::endpoint::Endpoint;
use crate::frame::FrameError;
use crate::handshake::HandshakeRejection;
use crate::id::ClusterId;
use crate::net::pki::CredentialError;

/// Whether the service may have begun a call that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The service has not begun the call, so it is safe to send elsewhere.
    NotSent,
    /// The service may have executed the call, or may still be executing it.
    Sent,
}

/// Which side's certificate an error is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whose {
    /// This program's.
    Ours,
    /// The peer's.
    Theirs,
}

/// A call, a connection or a listener failed. Each message is one line for the user.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NetError {
    /// The peer rejected the hello. A retry will not help.
    #[error("{to} refused the connection: {explanation}")]
    Refused {
        /// The peer.
        to: Endpoint,
        /// Its reason.
        refusal: HandshakeRejection,
        /// The reason as a text that names both sides.
        explanation: String,
    },
    /// This cluster's authority did not sign the peer's certificate.
    #[error(
        "the peer at {to} belongs to another cluster (its certificate was not signed by this \
         cluster's authority{}; this is cluster {ours})",
        theirs.map(|id| format!(" but says cluster {id}")).unwrap_or_default()
    )]
    OtherCluster {
        /// The peer.
        to: Endpoint,
        /// This program's cluster.
        ours: ClusterId,
        /// The cluster that the peer's certificate claims, if any. It is not verified.
        theirs: Option<ClusterId>,
    },
    /// A certificate has expired or is not valid yet, possibly because a clock is wrong.
    #[error("{} certificate has expired or is not valid yet, connecting to {to}; \
             compare both clocks; if they agree, issue a new credential",
        match whose { Whose::Ours => "this program's", Whose::Theirs => "the peer's" })]
    Expired {
        /// The peer.
        to: Endpoint,
        /// The side whose certificate is invalid.
        whose: Whose,
    },
    /// The peer has a credential of this cluster, but its role may not serve the service.
    #[error("the peer at {to} holds a credential of role {role}, which may not offer this service")]
    Impostor {
        /// The peer.
        to: Endpoint,
        /// The role in its certificate.
        role: crate::handshake::Role,
    },
    /// TLS failed for another reason, for example because the peer rejected this program's certificate.
    #[error("no secure connection to {to}: {detail}")]
    Tls {
        /// The peer.
        to: Endpoint,
        /// The TLS error.
        detail: String,
    },
    /// No connection to the address could be established.
    #[error("{to} can't be reached: {detail}")]
    Unreachable {
        /// The peer.
        to: Endpoint,
        /// The cause.
        detail: String,
    },
    /// The deadline passed first.
    #[error("no answer from {to} within the deadline")]
    Deadline {
        /// The peer.
        to: Endpoint,
        /// Whether the call may have been begun.
        delivery: Delivery,
    },
    /// The connection broke while the call was under way.
    #[error("the connection to {to} was lost: {detail}")]
    Closed {
        /// The peer.
        to: Endpoint,
        /// Whether the call may have been begun.
        delivery: Delivery,
        /// The cause.
        detail: String,
    },
    /// The service is stopping and declined the call.
    #[error("the service at {to} is stopping")]
    Stopping {
        /// The peer.
        to: Endpoint,
    },
    /// The request exceeds the frame limits.
    #[error("the request can't be sent: {0}")]
    TooLarge(FrameError),
    /// The peer violated the protocol.
    #[error("{to} sent an invalid message: {detail}")]
    Protocol {
        /// The peer.
        to: Endpoint,
        /// Whether a call may have been begun.
        delivery: Delivery,
        /// The violation.
        detail: String,
    },
    /// Another listener has the address.
    #[error("{listen} is in use by another program or service; choose another port or stop it")]
    AddressInUse {
        /// The address.
        listen: Endpoint,
    },
    /// The listener cannot be opened for another reason.
    #[error("can't listen at {listen}: {detail}")]
    Listen {
        /// The address.
        listen: Endpoint,
        /// The cause.
        detail: String,
    },
    /// The credential can't be used.
    #[error(transparent)]
    Credential(#[from] CredentialError),
}

impl NetError {
    /// The error of an attempt to connect that has timed out.
    pub(crate) fn no_answer(to: Endpoint, limit: std::time::Duration) -> NetError {
        NetError::Unreachable { to, detail: format!("no answer within {} ms", limit.as_millis()) }
    }

    /// Whether the service may have begun the call.
    pub fn delivery(&self) -> Delivery {
        match self {
            NetError::Deadline { delivery, .. }
            | NetError::Closed { delivery, .. }
            | NetError::Protocol { delivery, .. } => *delivery,
            _ => Delivery::NotSent,
        }
    }

    /// Whether the peer belongs to another cluster.
    pub fn is_other_cluster(&self) -> bool {
        matches!(
            self,
            NetError::OtherCluster { .. }
                | NetError::Refused { refusal: HandshakeRejection::OtherCluster { .. }, .. }
        )
    }

    /// Whether the same call may succeed shortly. Otherwise the cause must be fixed first.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            NetError::Unreachable { .. }
                | NetError::Deadline { .. }
                | NetError::Closed { .. }
                | NetError::Stopping { .. }
        )
    }
}
