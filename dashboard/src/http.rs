//! The HTTP server of the dashboard and of every role's `/metrics`.
//!
//! 1. Slow or idle clients block no other client: each has its own task, also for its TLS handshake. At the limit a new
//!    connection replaces the oldest (`idle_connections_make_room`).

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prometheus::proto::MetricFamily;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::tls::Tls;

const CONNECTIONS_MAX: usize = 128;
/// How long a client may take for its TLS handshake, and for the head of its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);
const HEADER_BYTES_MAX: usize = 32 << 10;
/// The pause after a failed `accept`, such as for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

async fn answer<S>(stream: S, router: Router) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .half_close(true)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    connection.await.map_err(io::Error::other)
}

async fn connect(stream: TcpStream, tls: Option<TlsAcceptor>, router: Router) -> io::Result<()> {
    let Some(tls) = tls else { return answer(stream, router).await };
    let stream = tokio::time::timeout(HEADER_TIMEOUT, tls.accept(stream)).await??;
    answer(stream, router).await
}

/// Serves until the future is dropped.
pub async fn serve(listener: &TcpListener, tls: Option<&Tls>, router: Router) -> Infallible {
    let (mut tasks, mut open) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        open.retain(|task| !task.is_finished());
        if open.len() >= CONNECTIONS_MAX {
            open.pop_front().inspect(AbortHandle::abort);
        }
        let connection = connect(stream, tls.map(Tls::acceptor), router.clone());
        open.push_back(tasks.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%from, %error, "an HTTP connection has failed");
            }
        }));
    }
}

/// Answers every request with status 503 and this text.
pub fn unavailable(why: &'static str) -> Router {
    Router::new().fallback(move || async move { (StatusCode::SERVICE_UNAVAILABLE, why) })
}

/// Some metrics and those of the process's default registry, in Prometheus's text format.
pub(crate) fn metrics_page(mut families: Vec<MetricFamily>) -> Response {
    families.extend(prometheus::gather());
    match prometheus::TextEncoder::new().encode_to_string(&families) {
        Ok(text) => {
            ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Serves only `/metrics`, until the future is dropped. `collect` runs in the caller's task, so it may borrow.
pub async fn serve_metrics(listener: &TcpListener, collect: impl Fn() -> Vec<MetricFamily>) -> Infallible {
    let (ask, mut asked) = mpsc::channel::<oneshot::Sender<Vec<MetricFamily>>>(1);
    let scrape = move || async move {
        let (answer, families) = oneshot::channel();
        match (ask.send(answer).await, families.await) {
            (Ok(()), Ok(families)) => metrics_page(families),
            _ => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        }
    };
    let elsewhere = async || (StatusCode::NOT_FOUND, "there is only /metrics\n");
    let mut server = std::pin::pin!(serve(
        listener,
        None,
        Router::new().route("/metrics", axum::routing::get(scrape)).fallback(elsewhere)
    ));
    loop {
        tokio::select! {
            never = &mut server => return never,
            Some(answer) = asked.recv() => {
                let _the_client_may_be_gone = answer.send(collect());
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn idle_connections_make_room() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = async {
            let mut idle = Vec::new();
            for _ in 0..2 * CONNECTIONS_MAX {
                idle.push(TcpStream::connect(address).await.unwrap());
                idle.last_mut().unwrap().write_all(b"GET /metr").await.unwrap();
            }
            let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), String::new());
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
            stream.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with("HTTP/1.0 200 OK"), "{answer}");
            assert!(!matches!(idle[0].read(&mut [0]).await, Ok(1)), "the oldest one is closed");
        };
        tokio::select! {
            () = client => {}
            never = serve_metrics(&listener, Vec::new) => match never {},
        }
    }
}
