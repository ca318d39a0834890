//! Callers that violate the protocol. They use rustls and quinn directly.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use wire::frame::{Frame, FrameKind, Head};
use wire::handshake::{Hello, PROTOCOL_VERSION};
use wire::net::{CUT_THROUGH_BYTES, Credential, Role, Service};

use crate::support::*;

fn client_config(credential: &Credential, with_certificate: bool) -> ClientConfig {
    let text = credential.to_pem().as_bytes();
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>().unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificates[1].clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut config = if with_certificate {
        let key = PrivateKeyDer::from_pem_slice(text).unwrap();
        config.with_client_auth_cert(vec![certificates[0].clone()], key).unwrap()
    } else {
        config.with_no_client_auth()
    };
    config.alpn_protocols = vec![format!("brickyard/{PROTOCOL_VERSION}").into_bytes()];
    config
}

fn hello(credential: &Credential) -> Vec<u8> {
    let hello =
        Hello { version: PROTOCOL_VERSION, service: Service::Brick, caller: credential.identity() }.encode();
    let mut bytes = (hello.len() as u16).to_le_bytes().to_vec();
    bytes.extend(hello);
    bytes
}

async fn tls(pair: &Pair, config: ClientConfig) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(pair.to.address().unwrap()).await?;
    let name = ServerName::try_from(format!("{}.brickyard", pair.brick.identity().cluster));
    TlsConnector::from(Arc::new(config)).connect(name.unwrap(), tcp).await
}

async fn quic(
    pair: &Pair,
    config: ClientConfig,
) -> (quinn::Endpoint, Result<quinn::Connection, quinn::ConnectionError>) {
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()));
    let name = format!("{}.brickyard", pair.brick.identity().cluster);
    let connecting = endpoint.connect_with(config, pair.to.address().unwrap(), &name).unwrap();
    (endpoint, connecting.await)
}

/// Reads until the service closes the connection.
async fn read_until_closed(stream: &mut TlsStream<TcpStream>) -> Vec<u8> {
    let mut received = Vec::new();
    // The read fails if the service closes abruptly.
    let _ = soon("the service closes the connection", stream.read_to_end(&mut received)).await;
    received
}

/// A caller without a certificate of the cluster gets no reply over TLS, QUIC or plain TCP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncertified_callers_get_no_reply() {
    let over_tls = pair(any_tls()).await;
    let credential = over_tls.cluster.credential(Role::Client);
    let rejections = || over_tls.brick.counters().callers_refused.get();
    if let Ok(mut stream) = tls(&over_tls, client_config(&credential, false)).await {
        let _ = stream.write_all(&hello(&credential)).await;
        assert_eq!(read_until_closed(&mut stream).await, b"");
    }
    until("the rejection is counted", || rejections() == 1).await;

    let mut plain = TcpStream::connect(over_tls.to.address().unwrap()).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\nHost: brick\r\n\r\n").await.unwrap();
    let mut received = Vec::new();
    let _ = soon("the service closes the connection", plain.read_to_end(&mut received)).await;
    // The only possible reply is a TLS alert, which is a record of type 21.
    assert!(received.is_empty() || received[0] == 21, "{received:?}");
    until("the rejection is counted", || rejections() == 2).await;
    assert_eq!(over_tls.watched.begun(), 0);
    over_tls.echo("certified callers are served").await;

    let over_quic = pair(any_quic()).await;
    let credential = over_quic.cluster.credential(Role::Client);
    let (_endpoint, connected) = quic(&over_quic, client_config(&credential, false)).await;
    if let Ok(connection) = connected {
        let closed = soon("the service closes the connection", connection.closed()).await;
        assert!(matches!(closed, quinn::ConnectionError::ConnectionClosed(_)), "{closed:?}");
    }
    until("the rejection is counted", || over_quic.brick.counters().callers_refused.get() == 1).await;
    assert_eq!(over_quic.watched.begun(), 0);
    over_quic.echo("certified callers are served").await;
}

/// The server closes an unfinished handshake after the timeout, and an invalid one at once. It serves other callers
/// meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_and_invalid_handshakes_are_closed() {
    let config = wire::net::NetConfig { handshake_timeout: Duration::from_millis(300), ..Default::default() };
    let pair = pair_with(any_tls(), config).await;
    let credential = pair.cluster.credential(Role::Client);
    let mut silent = tls(&pair, client_config(&credential, true)).await.unwrap();
    let mut garbled = tls(&pair, client_config(&credential, true)).await.unwrap();
    garbled.write_all(b"\x05\x00hello").await.unwrap();
    pair.echo("served meanwhile").await;
    assert_eq!(read_until_closed(&mut garbled).await, b"");
    assert_eq!(read_until_closed(&mut silent).await, b"");
    until("both rejections are counted", || pair.brick.counters().callers_refused.get() == 2).await;
}

fn request_bytes(text: &'static str, payload: usize) -> Vec<u8> {
    let frame = Frame::new(text).with_payload(vec![5; payload]);
    let mut bytes = Head::of(FrameKind::Request, 1, &frame).encode().to_vec();
    bytes.extend_from_slice(&frame.header);
    bytes.extend_from_slice(&frame.payload);
    bytes
}

/// A truncated request never runs, however its stream ends. A complete one from the same caller does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_request_is_never_executed() {
    let whole = request_bytes("whole", 50_000);
    let over_tls = pair(any_tls()).await;
    let credential = over_tls.cluster.credential(Role::Client);
    let large = request_bytes("handed over as it comes", CUT_THROUGH_BYTES);
    let lengths = |request: &[u8]| [1, 16, 17, 20, 30_000, request.len() - 1];
    for truncated in
        [&whole, &large].into_iter().flat_map(|request| lengths(request).map(|length| &request[..length]))
    {
        let mut stream = tls(&over_tls, client_config(&credential, true)).await.unwrap();
        stream.write_all(&hello(&credential)).await.unwrap();
        stream.write_all(truncated).await.unwrap();
        // A normal TLS close, as from a program that exits cleanly.
        stream.shutdown().await.unwrap();
        read_until_closed(&mut stream).await;
    }
    assert_eq!(over_tls.watched.begun(), 0);

    let over_quic = pair(any_quic()).await;
    let credential = over_quic.cluster.credential(Role::Client);
    let (_endpoint, connection) = quic(&over_quic, client_config(&credential, true)).await;
    let connection = connection.unwrap();
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(&hello(&credential)).await.unwrap();
    send.finish().unwrap();
    receive.read_to_end(1000).await.unwrap();
    for (length, finish) in [
        (1, true),
        (17, true),
        (30_000, true),
        (whole.len() - 1, true),
        (30_000, false),
        // Every byte, and then a reset in place of the end.
        (whole.len(), false),
    ] {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        send.write_all(&whole[..length]).await.unwrap();
        if finish {
            send.finish().unwrap();
        } else {
            // Time for the bytes to arrive before the reset does.
            let _ = timeout(Duration::from_millis(100), send.stopped()).await;
            send.reset(9u32.into()).unwrap();
        }
        assert!(soon("no answer", receive.read_to_end(1000)).await.is_err(), "{length}");
    }
    assert_eq!(over_quic.watched.begun(), 0);
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(&whole).await.unwrap();
    send.finish().unwrap();
    soon("an answer", receive.read_to_end(100_000)).await.unwrap();
    assert_eq!(over_quic.watched.begun(), 1);
}

/// An invalid frame ends the sender's connection or call. The server allocates nothing for the claimed length, and
/// serves other callers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_frames_affect_only_their_sender() {
    let claims_too_much = {
        let mut head = request_bytes("x", 0)[..17].to_vec();
        head[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        head
    };
    let unknown_kind = {
        let mut head = request_bytes("x", 0)[..17].to_vec();
        head[16] = 200;
        head
    };
    let reply = {
        let mut bytes = request_bytes("x", 0);
        bytes[16] = FrameKind::Reply as u8;
        bytes
    };
    for invalid in [claims_too_much, unknown_kind, reply] {
        let over_tls = pair(any_tls()).await;
        let credential = over_tls.cluster.credential(Role::Client);
        let mut stream = tls(&over_tls, client_config(&credential, true)).await.unwrap();
        stream.write_all(&hello(&credential)).await.unwrap();
        stream.write_all(&invalid).await.unwrap();
        read_until_closed(&mut stream).await;
        over_tls.echo("unharmed").await;
        assert_eq!(over_tls.watched.begun(), 1);

        let over_quic = pair(any_quic()).await;
        let credential = over_quic.cluster.credential(Role::Client);
        let (_endpoint, connection) = quic(&over_quic, client_config(&credential, true)).await;
        let connection = connection.unwrap();
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        send.write_all(&hello(&credential)).await.unwrap();
        send.finish().unwrap();
        receive.read_to_end(1000).await.unwrap();
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        send.write_all(&invalid).await.unwrap();
        let _ = send.finish();
        assert!(soon("a reset", receive.read_to_end(1000)).await.is_err());
        over_quic.echo("unharmed").await;
        assert_eq!(over_quic.watched.begun(), 1);
    }
}
