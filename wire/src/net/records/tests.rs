//! Against rustls at the other end, and against whoever changes bytes on their way.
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

/// An end that has shaken hands.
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

    /// Goes on to its next key, and asks for the same.
    async fn update_keys(&mut self) {
        match &mut self.stream {
            TlsStream::Client(stream) => stream.get_mut().1.refresh_traffic_keys().unwrap(),
            TlsStream::Server(stream) => stream.get_mut().1.refresh_traffic_keys().unwrap(),
        }
        self.stream.flush().await.unwrap();
    }
}

/// Client and server, with a pipe between them that holds so many bytes.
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
    // As those at the end of a record are, which are not content.
    bytes.chunks_mut(5000).step_by(2).for_each(|part| part.fill(0));
    bytes
}

/// Around the sizes at which something else happens.
fn some_size(dice: &mut Campaign) -> usize {
    let near = *dice.pick(&[3, 100, CONTENT_BYTES, 2 * CONTENT_BYTES, 15 * CONTENT_BYTES, 400_000]);
    near - 2 + dice.below(5) as usize
}

async fn write_in_parts(sealer: &mut Sealer<impl AsyncWrite + Unpin>, mut rest: &[u8]) {
    let mut dice = Campaign::of(0);
    while !rest.is_empty() {
        let mut parts: Vec<&[u8]> = vec![&[]];
        for _ in 0..=dice.below(4) {
            parts.push(rest.split_off(..some_size(&mut dice).min(rest.len())).unwrap());
        }
        sealer.write(&parts, || {}).await.unwrap();
    }
    sealer.close().await.unwrap();
}

/// All that comes, and how it ends.
async fn read_in_parts(
    reader: &mut (impl AsyncRead + Unpin),
    dice: &mut Campaign,
) -> (Vec<u8>, io::Result<()>) {
    let (mut all, mut part) = (Vec::new(), vec![0; 500_000]);
    loop {
        match reader.read(&mut part[..some_size(dice)]).await {
            Ok(0) => return (all, Ok(())),
            Ok(read) => all.extend_from_slice(&part[..read]),
            Err(error) => return (all, Err(error)),
        }
    }
}

/// Both say much at the same time, and end.
async fn converse((mut opener, mut sealer): Halves, other: End) -> Halves {
    let (said, (mut reader, mut writer)) = (bytes(3_000_000), split(other.stream));
    let (mut dice, mut more_dice) = (Campaign::of(0), Campaign::of(0));
    let ((), (), ours, theirs) = tokio::join!(
        write_in_parts(&mut sealer, &said),
        async {
            writer.write_all(&said).await.unwrap();
            writer.shutdown().await.unwrap();
        },
        read_in_parts(&mut opener, &mut dice),
        read_in_parts(&mut reader, &mut more_dice),
    );
    for (heard, end) in [ours, theirs] {
        end.unwrap();
        assert!(heard == said);
    }
    (opener, sealer)
}

#[tokio::test]
async fn rustls_understands_and_is_understood() {
    for suite in SUITES {
        for pipe_bytes in [2003, 1 << 20] {
            let [client, server] = ends(suite(), pipe_bytes).await;
            converse(client.taken_over().unwrap(), server).await;
            let [client, server] = ends(suite(), pipe_bytes).await;
            converse(server.taken_over().unwrap(), client).await;
        }
    }
}

/// Whether it is in the record of the greeting or in later ones.
#[tokio::test]
async fn what_follows_the_greeting_at_once_is_not_lost() {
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
        sealer.records_a_key = 20;
        let (_, sealer) = converse((opener, sealer), server).await;
        assert!(sealer.keys.used() <= 20 + 15, "of some 200 records, {}", sealer.keys.used());
    }
}

#[tokio::test]
async fn who_asks_for_a_new_key_gets_one() {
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

/// Numbers would be used a second time with the first key.
#[tokio::test]
async fn keys_that_were_replaced_before_are_not_taken_over() {
    let [mut client, mut server] = ends(SUITES[0](), 1 << 20).await;
    client.update_keys().await;
    client.stream.write_u8(7).await.unwrap();
    server.stream.read_u8().await.unwrap();
    assert!(client.taken_over().is_err_and(|error| error.to_string().contains("keys were replaced")));
    assert!(server.taken_over().is_err());
}

#[tokio::test(start_paused = true)]
async fn who_rests_holds_no_buffer() {
    let [(_, mut sealer), (mut opener, _)] =
        ends(SUITES[0](), 1 << 20).await.map(|end| end.taken_over().unwrap());
    sealer.write(&[&bytes(100_000)], || {}).await.unwrap();
    opener.read_exact(&mut vec![0; 100_000]).await.unwrap();
    tokio::time::timeout(std::time::Duration::from_secs(1), opener.read_u8()).await.unwrap_err();
    assert_eq!(opener.buffer.len(), 0);
}

/// Else a peer behind a slow link would be taken for gone.
#[tokio::test]
async fn each_step_of_a_slow_write_is_told() {
    let [(_, mut sealer), (mut opener, _)] =
        ends(SUITES[0](), 2000).await.map(|end| end.taken_over().unwrap());
    let (said, mut heard, steps) = (bytes(100_000), vec![0; 100_000], Cell::new(0));
    let parts = [&*said];
    tokio::try_join!(sealer.write(&parts, || steps.set(steps.get() + 1)), opener.read_exact(&mut heard))
        .unwrap();
    assert!(steps.get() >= 50 && heard == said, "{steps:?}");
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
    let (said, mut wire) = (bytes(600), Vec::new());
    let mut sealer = Sealer::new(&mut wire, keys(), Arc::default());
    sealer.records_a_key = 4;
    for part in said.chunks(60) {
        sealer.write(&[part], || {}).await.unwrap();
    }
    sealer.close().await.unwrap();
    let record = HEAD_BYTES + 60 + TAIL_BYTES;
    let (first, second, rest) = (&wire[..record], &wire[record..2 * record], &wire[2 * record..]);
    let twice = [first, first, second, rest].concat();
    let messages =
        [wire.clone(), twice, [second, first, rest].concat(), [first, rest].concat(), first.to_vec()];
    let (mut campaign, mut given) = (Campaign::of(5_000), messages.iter().cloned());
    while campaign.goes_on() {
        let mangled = given.next().unwrap_or_else(|| campaign.spoil(&messages));
        let mut opener = opener(&mangled);
        let (heard, end) = read_in_parts(&mut opener, &mut campaign).await;
        assert!(said.starts_with(&heard));
        assert_eq!(end.is_ok(), mangled.starts_with(&wire));
        assert!(end.is_err() || heard == said);
        assert!(!matches!(opener.read(&mut [0; 100]).await, Ok(1..)), "it goes on after its end");
    }
}

/// Of what a member may seal that we never do: padding and empty records are passed over, all else is an error.
#[tokio::test]
async fn odd_records_are_understood_or_refused() {
    let too_long = [&[1; CONTENT_BYTES + 1][..], &[DATA]].concat();
    for (plain, outcome) in [
        (&[b'a', 0, DATA, 0, 0][..], Ok("a\0z")),
        (&[DATA], Ok("z")),
        (&[0, 0], Err("no type")),
        (&[], Err("no record")),
        (&too_long, Err("no record")),
        (&[2, 40, ALERT], Err("HandshakeFailure")),
        (&[24, 0, 0, 1, 2, HANDSHAKE], Err("not expected")),
        (&[1, 20], Err("not expected")),
    ] {
        let (mut keys, mut wire) = (keys(), Vec::new());
        for plain in [plain, &[b'z', DATA], &[1, 0, ALERT]] {
            let (head, mut body) = (head_of(plain.len() + TAG_BYTES), plain.to_vec());
            let (key, nonce) = keys.next();
            key.seal_in_place_append_tag(nonce, Aad::from(head), &mut body).unwrap();
            wire.extend([&head[..], &body].concat());
        }
        let mut heard = String::new();
        match (opener(&wire).read_to_string(&mut heard).await, outcome) {
            (Ok(_), Ok(all)) => assert_eq!(heard, all),
            (Err(error), Err(why)) => assert!(error.to_string().contains(why) && heard.is_empty(), "{error}"),
            (end, _) => panic!("{end:?} instead of {outcome:?}"),
        }
    }
}
