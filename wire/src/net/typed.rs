//! Typed RPC: a protocol's requests and replies instead of bytes.
//!
//! A request's header is a [`Protocol::Request`], and a reply's header is a `Result<Protocol::Reply, Status>`. Both
//! are encoded by the [`codec`]. Payloads pass through unchanged.
//!
//! The header of a user's request ends in the uid, as four bytes in
//! little-endian order. The handler runs for that [`Requester`], and otherwise for the caller's node
//! (`user_travels_with_a_request`).

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::codec::{self, CodecError};
use crate::fair::Requester;
use crate::frame::Frame;
use crate::net::pool::Lane;
use crate::net::{Arriving, BoxFuture, CutShort, Delivery, Endpoint, Handler, Net, NetError, Peer, Service};
use crate::status::{Advice, Status};
use crate::trace;

/// The requests and replies of one service.
pub trait Protocol: 'static {
    /// The service.
    const SERVICE: Service;
    /// The request type.
    type Request: Serialize + DeserializeOwned + Send + 'static;
    /// The reply to a successful request.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// The name of a request in metrics and logs.
    fn operation(_request: &Self::Request) -> &'static str {
        "call"
    }

    /// The expected size of the reply's payload, which decides whether the call is a bulk transfer.
    fn reply_bytes(_request: &Self::Request) -> usize {
        0
    }

    /// Whether the service declares the caller dead if this request is late. Such requests have their own connection.
    fn proves_liveness(_request: &Self::Request) -> bool {
        false
    }
}

/// A typed call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The transport failed.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The service returned an error status.
    // The message includes the status, so it is not also a `source`.
    #[error("the service answered: {0}")]
    Status(Status),
    /// The request could not be encoded, or the reply not decoded.
    #[error("a malformed {what} ({detail})")]
    Malformed {
        /// `request` or `reply`.
        what: &'static str,
        /// The codec's error.
        detail: String,
    },
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::Status(status)
    }
}

impl CallError {
    /// Whether the service may have begun the call. A [`Status`] counts as sent, and itself says whether the call had
    /// an effect.
    pub fn delivery(&self) -> Delivery {
        match self {
            CallError::Net(error) => error.delivery(),
            CallError::Status(_) => Delivery::Sent,
            CallError::Malformed { what, .. } => match *what {
                "request" => Delivery::NotSent,
                _ => Delivery::Sent,
            },
        }
    }

    /// The status, if the service returned one.
    pub fn status(&self) -> Option<Status> {
        match self {
            CallError::Status(status) => Some(*status),
            _ => None,
        }
    }

    /// How the caller should react. For a transport error, [`Advice::Retry`] means that another attempt may reach the
    /// service. Check [`CallError::delivery`] before repeating a call that is not idempotent.
    pub fn advice(&self) -> Advice {
        match self {
            // A host of another cluster can have taken the address, which is as if nobody had it.
            CallError::Net(error) if error.is_transient() || error.is_other_cluster() => Advice::Retry,
            CallError::Net(_) | CallError::Malformed { .. } => Advice::GiveUp,
            CallError::Status(status) => status.advice(),
        }
    }
}

fn malformed(what: &'static str, error: &CodecError) -> CallError {
    CallError::Malformed { what, detail: error.to_string() }
}

impl Net {
    /// Makes one typed call, with the guarantees of [`Net::call`].
    pub async fn request<P: Protocol>(
        &self,
        to: &Endpoint,
        request: &P::Request,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(P::Reply, Bytes), CallError> {
        let mut header = codec::encode(request).map_err(|e| malformed("request", &e))?;
        if let Requester::User(uid) = Requester::current() {
            header.extend_from_slice(&uid.to_le_bytes());
        }
        let lane = if P::proves_liveness(request) {
            Lane::Liveness
        } else {
            Lane::of(payload.len().max(P::reply_bytes(request)))
        };
        let frame = Frame { header: header.into(), payload };
        let reply = self.call_in(to, (P::SERVICE, lane), frame, deadline).await?;
        let decoded: Result<P::Reply, Status> =
            codec::decode(&reply.header).map_err(|e| malformed("reply", &e))?;
        Ok((decoded?, reply.payload))
    }
}

/// A service's reply or status, and its payload.
pub type Answered<P> = (Result<<P as Protocol>::Reply, Status>, Bytes);

/// Handles the calls of one protocol.
pub trait TypedHandler<P: Protocol>: Send + Sync + 'static {
    /// Handles one call, like [`Handler::handle`]. The payload is sent with an error too, and should then be empty.
    fn handle(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: P::Request,
        payload: Bytes,
    ) -> BoxFuture<'static, Answered<P>>;

    /// See [`Handler::handle_arriving`].
    fn handle_arriving(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: P::Request,
        payload: Arriving,
    ) -> BoxFuture<'static, Result<Answered<P>, CutShort>> {
        Box::pin(async move { Ok(self.handle(peer, request, payload.whole().await?).await) })
    }
}

/// Adapts a [`TypedHandler`] to a [`Handler`]. It answers an undecodable request with [`Status::Malformed`], without
/// calling the handler.
pub struct Typed<P, H> {
    handler: Arc<H>,
    protocol: PhantomData<fn() -> P>,
}

impl<P: Protocol, H: TypedHandler<P>> Typed<P, H> {
    /// Wraps a handler for [`Net::serve`].
    pub fn handler(handler: Arc<H>) -> Arc<dyn Handler> {
        Arc::new(Typed { handler, protocol: PhantomData })
    }
}

fn reply_frame<R: Serialize>(reply: &Result<R, Status>, payload: Bytes) -> Frame {
    match codec::encode(reply) {
        Ok(header) => Frame { header: header.into(), payload },
        Err(error) => {
            // This is a bug in the reply's type. The caller rejects the empty header as malformed, and this line
            // records the cause.
            tracing::error!(%error, "could not encode a reply");
            Frame::default()
        }
    }
}

/// Decodes a request. The error is the reply to a malformed one, or to one that is newer than its connection.
fn decode_request<P: Protocol>(peer: &Peer, header: &[u8]) -> Result<(P::Request, Requester), Frame> {
    let decoded = match codec::split(header) {
        (version, _) if version > peer.version => Err(CodecError::Newer(version)),
        (version, body) => codec::take_body::<P::Request>(version, body),
    };
    let decoded = decoded.and_then(|(request, rest)| match <[u8; 4]>::try_from(rest) {
        Ok(uid) => Ok((request, Requester::User(u32::from_le_bytes(uid)))),
        _ if rest.is_empty() => Ok((request, Requester::Node(peer.identity.node))),
        _ => Err(CodecError::Trailing(rest.len())),
    });
    decoded.map_err(|error| {
        tracing::info!(service = %P::SERVICE, from = peer.address, %error, "answered a malformed request");
        reply_frame::<P::Reply>(&Err(Status::Malformed), Bytes::new())
    })
}

impl<P: Protocol, H: TypedHandler<P>> Handler for Typed<P, H> {
    fn handle(self: Arc<Self>, peer: Arc<Peer>, request: Frame) -> BoxFuture<'static, Frame> {
        let (decoded, requester) = match decode_request::<P>(&peer, &request.header) {
            Ok(decoded) => decoded,
            Err(rejection) => return Box::pin(std::future::ready(rejection)),
        };
        let operation = P::operation(&decoded);
        let answer = requester.scope(self.handler.clone().handle(peer, decoded, request.payload));
        Box::pin(trace::request(P::SERVICE.name(), operation, async move {
            let (reply, payload) = answer.await;
            reply_frame(&reply, payload)
        }))
    }

    fn handle_arriving(
        self: Arc<Self>,
        peer: Arc<Peer>,
        header: Bytes,
        payload: Arriving,
    ) -> BoxFuture<'static, Result<Frame, CutShort>> {
        Box::pin(async move {
            let (decoded, requester) = match decode_request::<P>(&peer, &header) {
                Ok(decoded) => decoded,
                Err(rejection) => return Ok(rejection),
            };
            let operation = P::operation(&decoded);
            let answer = requester.scope(self.handler.clone().handle_arriving(peer, decoded, payload));
            let (reply, payload) = trace::request(P::SERVICE.name(), operation, answer).await?;
            Ok(reply_frame(&reply, payload))
        })
    }
}
