//! Tests the record layer against rustls, and against corrupted streams.
#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_128_GCM, Aad};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedCipherSuite};
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, split,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::keys::{Keys, secret_of};
use super::*;
use crate::fuzz::Campaign;

type Halves = (Opener<ReadHalf<DuplexStream>>, Sealer<WriteHalf<DuplexStream>>);

const SUITES: [fn() -> SupportedCipherSuite; 2] =
    [|| TLS13_AES_128_GCM_SHA256, || TLS13_CHACHA20_POLY1305_SHA256];

/// One end of a connection after the TLS handshake.
struct End {
    stream: TlsStream<ByRecord<DuplexStream>>,
    secrets: Arc<Secrets>,
}

impl End {
    fn taken_over(self) -> io::Result<Halves> {
        match self.stream {
            TlsStream::Client(stream) => take_over(stream.into_inner(), &self.secrets, split),
            TlsStream::Server(stream) => take_over(stream.into_inner(), &self.secrets, split),
        }
    }

    /// Updates its key, and asks the peer to do the same.
    async fn update_keys(&mut self) {
        match &mut self.stream {
            TlsStream::Client(stream) => stream.get_mut().1.refresh_traffic_keys().unwrap(),
            TlsStream::Server(stream) => stream.get_mut().1.refresh_traffic_keys().unwrap(),
        }
        self.stream.flush().await.unwrap();
    }
}

/// The sending half of one end and the receiving half of the other, joined by a pipe with this capacity.
pub(crate) async fn joined(
    pipe_bytes: usize,
) -> (Sealer<WriteHalf<DuplexStream>>, Opener<ReadHalf<DuplexStream>>) {
    let [client, server] = ends(SUITES[0](), pipe_bytes).await;
    (client.taken_over().unwrap().1, server.taken_over().unwrap().0)
}

/// A client and a server, joined by a pipe with this capacity.
async fn ends(suite: SupportedCipherSuite, pipe_bytes: usize) -> [End; 2] {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let provider = Arc::new(CryptoProvider { cipher_suites: vec![suite], ..provider });
    let made = rcgen::generate_simple_self_signed(["server".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let versions = [&rustls::version::TLS13];
    let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions);
    let client = client.unwrap().with_root_certificates(roots).with_no_client_auth();
    let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions);
    let server = server.unwrap().with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key);
    let mut server = server.unwrap();
    server.send_tls13_tickets = 0;
    let (here, there) = tokio::io::duplex(pipe_bytes);
    let (ours, theirs) = (Arc::<Secrets>::default(), Arc::<Secrets>::default());
    let (client, server) = tokio::join!(
        TlsConnector::from(ours.client(&client)).connect("server".try_into().unwrap(), ByRecord::new(here)),
        TlsAcceptor::from(theirs.server(&server)).accept(ByRecord::new(there)),
    );
    [
        End { stream: client.unwrap().into(), secrets: ours },
        End { stream: server.unwrap().into(), secrets: theirs },
    ]
}

fn bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    // Runs of zeros look like the padding at the end of a record.
    bytes.chunks_mut(5000).step_by(2).for_each(|part| part.fill(0));
    bytes
}

/// A size near one of the boundaries of records and buffers.
fn some_size(rng: &mut Campaign) -> usize {
    let near = *rng.pick(&[3, 100, CONTENT_BYTES, 2 * CONTENT_BYTES, 15 * CONTENT_BYTES, 400_000]);
    near - 2 + rng.below(5) as usize
}

async fn write_in_parts(sealer: &mut Sealer<impl AsyncWrite + Unpin>, mut rest: &[u8]) {
    let mut rng = Campaign::new(0);
    while !rest.is_empty() {
        let mut parts: Vec<&[u8]> = vec![&[]];
        for _ in 0..=rng.below(4) {
            parts.push(rest.split_off(..some_size(&mut rng).min(rest.len())).unwrap());
        }
        sealer.write(&parts, || {}).await.unwrap();
    }
    sealer.close().await.unwrap();
}

/// Reads until the stream ends. Returns the data and how the stream ended.
async fn read_in_parts(
    reader: &mut (impl AsyncRead + Unpin),
    rng: &mut Campaign,
) -> (Vec<u8>, io::Result<()>) {
    let (mut all, mut part) = (Vec::new(), vec![0; 500_000]);
    loop {
        match reader.read(&mut part[..some_size(rng)]).await {
            Ok(0) => return (all, Ok(())),
            Ok(read) => all.extend_from_slice(&part[..read]),
            Err(error) => return (all, Err(error)),
        }
    }
}

/// Both ends send 3 MB at the same time, and close.
async fn exchange((mut opener, mut sealer): Halves, other: End) -> Halves {
    let (sent, (mut reader, mut writer)) = (bytes(3_000_000), split(other.stream));
    let (mut rng, mut other_rng) = (Campaign::new(0), Campaign::new(0));
    let ((), (), ours, theirs) = tokio::join!(
        write_in_parts(&mut sealer, &sent),
        async {
            writer.write_all(&sent).await.unwrap();
            writer.shutdown().await.unwrap();
        },
        read_in_parts(&mut opener, &mut rng),
        read_in_parts(&mut reader, &mut other_rng),
    );
    for (received, end) in [ours, theirs] {
        end.unwrap();
        assert!(received == sent);
    }
    (opener, sealer)
}

#[tokio::test]
async fn interoperates_with_rustls() {
    for suite in SUITES {
        for pipe_bytes in [2003, 1 << 20] {
            let [client, server] = ends(suite(), pipe_bytes).await;
            exchange(client.taken_over().unwrap(), server).await;
            let [client, server] = ends(suite(), pipe_bytes).await;
            exchange(server.taken_over().unwrap(), client).await;
        }
    }
}

/// The data may be in the handshake's last record or in later ones.
#[tokio::test]
async fn data_right_after_handshake_is_not_lost() {
    let [mut client, mut server] = ends(SUITES[0](), 1 << 20).await;
    for record in [&b"hello, and"[..], b" more", b" and more"] {
        client.stream.write_all(record).await.unwrap();
    }
    client.stream.shutdown().await.unwrap();
    server.stream.read_exact(&mut [0; 5]).await.unwrap();
    let mut rest = String::new();
    server.taken_over().unwrap().0.read_to_string(&mut rest).await.unwrap();
    assert_eq!(rest, ", and more and more");
}

#[tokio::test]
async fn keys_are_replaced_in_time() {
    for suite in SUITES {
        let [client, server] = ends(suite(), 1 << 20).await;
        let (opener, mut sealer) = client.taken_over().unwrap();
        sealer.records_per_key = 20;
        let (_, sealer) = exchange((opener, sealer), server).await;
        assert!(sealer.keys.used() <= 20 + 15, "of some 200 records, {}", sealer.keys.used());
    }
}

#[tokio::test]
async fn requested_key_update_is_performed() {
    let [mut client, server] = ends(SUITES[0](), 1 << 20).await;
    let (mut opener, mut sealer) = server.taken_over().unwrap();
    for round in 0..3 {
        client.update_keys().await;
        client.stream.write_u8(round).await.unwrap();
        assert_eq!(opener.read_u8().await.unwrap(), round);
        sealer.write(&[&[round]], || {}).await.unwrap();
        assert_eq!((client.stream.read_u8().await.unwrap(), sealer.keys.used()), (round, 1));
    }
}

/// Taking them over would reuse sequence numbers with the first key.
#[tokio::test]
async fn takeover_fails_after_key_update() {
    let [mut client, mut server] = ends(SUITES[0](), 1 << 20).await;
    client.update_keys().await;
    client.stream.write_u8(7).await.unwrap();
    server.stream.read_u8().await.unwrap();
    assert!(client.taken_over().is_err_and(|error| error.to_string().contains("keys were replaced")));
    assert!(server.taken_over().is_err());
}

#[tokio::test(start_paused = true)]
async fn idle_connection_holds_no_buffer() {
    let [(_, mut sealer), (mut opener, _)] =
        ends(SUITES[0](), 1 << 20).await.map(|end| end.taken_over().unwrap());
    sealer.write(&[&bytes(100_000)], || {}).await.unwrap();
    opener.read_exact(&mut vec![0; 100_000]).await.unwrap();
    tokio::time::timeout(std::time::Duration::from_secs(1), opener.read_u8()).await.unwrap_err();
    assert_eq!(opener.buffer.len(), 0);
}

/// Otherwise a peer on a slow link would be considered dead.
#[tokio::test]
async fn slow_write_reports_progress() {
    let [(_, mut sealer), (mut opener, _)] =
        ends(SUITES[0](), 2000).await.map(|end| end.taken_over().unwrap());
    let (sent, mut received, steps) = (bytes(100_000), vec![0; 100_000], Cell::new(0));
    let parts = [&*sent];
    tokio::try_join!(sealer.write(&parts, || steps.set(steps.get() + 1)), opener.read_exact(&mut received))
        .unwrap();
    assert!(steps.get() >= 50 && received == sent, "{steps:?}");
}

fn keys() -> Keys {
    Keys::of(secret_of(&[7; 32]), &AES_128_GCM).unwrap()
}

fn opener(wire: &[u8]) -> Opener<&[u8]> {
    Opener::new(wire, keys(), Arc::default(), &[])
}

/// Only the whole stream ends without an error.
#[tokio::test]
async fn mangled_records_give_no_wrong_byte() {
    let (sent, mut wire) = (bytes(600), Vec::new());
    let mut sealer = Sealer::new(&mut wire, keys(), Arc::default());
    sealer.records_per_key = 4;
    for part in sent.chunks(60) {
        sealer.write(&[part], || {}).await.unwrap();
    }
    sealer.close().await.unwrap();
    let record = HEAD_BYTES + 60 + TAIL_BYTES;
    let (first, second, rest) = (&wire[..record], &wire[record..2 * record], &wire[2 * record..]);
    let twice = [first, first, second, rest].concat();
    let messages =
        [wire.clone(), twice, [second, first, rest].concat(), [first, rest].concat(), first.to_vec()];
    let (mut campaign, mut given) = (Campaign::new(5_000), messages.iter().cloned());
    while campaign.next_round() {
        let mangled = given.next().unwrap_or_else(|| campaign.mutate(&messages));
        let mut opener = opener(&mangled);
        let (received, end) = read_in_parts(&mut opener, &mut campaign).await;
        assert!(sent.starts_with(&received));
        assert_eq!(end.is_ok(), mangled.starts_with(&wire));
        assert!(end.is_err() || received == sent);
        assert!(!matches!(opener.read(&mut [0; 100]).await, Ok(1..)), "data follows the end of the stream");
    }
}

/// A peer may send records that this writer never produces. Padding and empty records are skipped, and all others are
/// errors.
#[tokio::test]
async fn unusual_records_are_skipped_or_rejected() {
    let too_long = [&[1; CONTENT_BYTES + 1][..], &[DATA]].concat();
    for (plain, outcome) in [
        (&[b'a', 0, DATA, 0, 0][..], Ok("a\0z")),
        (&[DATA], Ok("z")),
        (&[0, 0], Err("no type")),
        (&[], Err("invalid record head")),
        (&too_long, Err("invalid record head")),
        (&[2, 40, ALERT], Err("HandshakeFailure")),
        (&[24, 0, 0, 1, 2, HANDSHAKE], Err("unexpected message")),
        (&[1, 20], Err("unexpected message")),
    ] {
        let (mut keys, mut wire) = (keys(), Vec::new());
        for plain in [plain, &[b'z', DATA], &[1, 0, ALERT]] {
            let (head, mut body) = (head_of(plain.len() + TAG_BYTES), plain.to_vec());
            let (key, nonce) = keys.next();
            key.seal_in_place_append_tag(nonce, Aad::from(head), &mut body).unwrap();
            wire.extend([&head[..], &body].concat());
        }
        let mut received = String::new();
        match (opener(&wire).read_to_string(&mut received).await, outcome) {
            (Ok(_), Ok(all)) => assert_eq!(received, all),
            (Err(error), Err(why)) => {
                assert!(error.to_string().contains(why) && received.is_empty(), "{error}")
            }
            (end, _) => panic!("{end:?} instead of {outcome:?}"),
        }
    }
}
