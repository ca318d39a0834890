//! The HTTP server's connections. `answers` decides what it says.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::spawn_blocking;

use super::Shared;
use super::answers::{self, Answer};

/// The largest body of a request.
const BODY_MAX: usize = 16 << 10;
/// Files are read in pieces of this size.
const PIECE: u64 = 256 << 10;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Serves until it is dropped.
pub struct Server(Option<Runtime>);

impl Drop for Server {
    fn drop(&mut self) {
        // A request may be waiting for a mount that hangs.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

pub(super) fn serve(shared: &Arc<Shared>) -> Result<Server> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let address = shared.subnet.server();
    let listener = runtime
        .block_on(TcpListener::bind(address))
        .with_context(|| format!("cannot listen on {address}"))?;
    // Dropping the storage's connection blocks, so no asynchronous task may be its last owner.
    let shared = Arc::downgrade(shared);
    runtime.spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => drop(tokio::spawn(connection(shared.clone(), stream, peer))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    });
    Ok(Server(Some(runtime)))
}

async fn connection(shared: Weak<Shared>, stream: TcpStream, peer: SocketAddr) {
    let service = hyper::service::service_fn(|request| respond(shared.clone(), peer, request));
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = served.await {
        tracing::debug!(%error, %peer, "a connection has failed");
    }
}

async fn respond(
    shared: Weak<Shared>,
    peer: SocketAddr,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().to_owned();
    let answer = async {
        let body = Limited::new(body, BODY_MAX).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        spawn_blocking(move || {
            answers::answer(&*shared.upgrade().context("the server stops")?, peer, &head, &body)
        })
        .await?
    };
    Ok(match answer.await {
        Ok(Answer::Text(text)) => text_response(StatusCode::OK, text),
        Ok(Answer::File(file, size)) => {
            let mut response = Response::new(stream(file));
            response.headers_mut().insert(hyper::header::CONTENT_LENGTH, size.into());
            response
        }
        Ok(Answer::Refusal(status, why)) => {
            tracing::info!(%peer, path, why, "refused");
            text_response(status, why.into())
        }
        Err(error) => {
            tracing::warn!(%peer, path, error = format!("{error:#}"), "cannot answer");
            text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}"))
        }
    })
}

fn text_response(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Full::from(text).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response
}

fn stream(file: File) -> Body {
    let next = |file: File| {
        let mut piece = Vec::with_capacity(PIECE as usize);
        (&file).take(PIECE).read_to_end(&mut piece)?;
        io::Result::Ok((!piece.is_empty()).then(|| (Frame::data(Bytes::from(piece)), file)))
    };
    let frames = futures_util::stream::try_unfold(file, move |file| async move {
        spawn_blocking(move || next(file)).await?
    });
    StreamBody::new(frames).boxed_unsync()
}
