//! The guarantees for calls and connections that fail.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wire::frame::Frame;
use wire::net::{Delivery, Endpoint, Net, NetConfig, NetError, Role, Service};

use crate::support::*;

/// Short timeouts, to keep the tests fast.
fn short_timeouts() -> NetConfig {
    NetConfig {
        keepalive: Duration::from_millis(50),
        idle_timeout: Duration::from_millis(400),
        connect_timeout: Duration::from_millis(800),
        ..NetConfig::default()
    }
}

/// A stopping service finishes running calls, declines new ones, and then closes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_service_finishes_its_calls() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let (client, to, watched) = (pair.client.clone(), pair.to, pair.watched.clone());
        let call = |text: &'static str| {
            let client = client.clone();
            async move { client.call(&to, Service::Brick, Frame::new(text), deadline()).await }
        };
        let mut running = JoinSet::new();
        for _ in 0..3 {
            running.spawn(call("hold on"));
        }
        until("three have begun", || watched.begun() == 3).await;
        let stopping = tokio::spawn(pair.serving.stop(STUCK));
        let late = soon("a declined call", async {
            loop {
                match call("too late").await {
                    Ok(_) => sleep(Duration::from_millis(2)).await,
                    Err(error) => break error,
                }
            }
        })
        .await;
        assert_eq!(late.delivery(), Delivery::NotSent, "{listen}: {late:?}");
        assert!(late.is_transient(), "{listen}: {late:?}");
        assert!(!stopping.is_finished());
        watched.open();
        while let Some(done) = soon("running calls", running.join_next()).await {
            assert_eq!(done.unwrap().unwrap().header, "hold on");
        }
        let drained = soon("the stop", stopping).await.unwrap();
        assert_eq!(drained.calls_given_up, 0, "{listen}");
        // Until the caller notices the closed connection, a call may still count as sent.
        soon("the end to be noticed", async {
            while call("anyone there").await.unwrap_err().delivery() != Delivery::NotSent {}
        })
        .await;
        let served = watched.begun();
        assert_eq!(watched.ended(), served);
    }
}

/// The result reports how many calls were aborted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_aborts_calls_at_its_deadline() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let (client, to) = (pair.client.clone(), pair.to);
        let call =
            tokio::spawn(
                async move { client.call(&to, Service::Brick, Frame::new("hold on"), deadline()).await },
            );
        until("it has begun", || pair.watched.begun() == 1).await;
        let drained = soon("the stop", pair.serving.stop(Duration::from_millis(50))).await;
        assert_eq!(drained.calls_given_up, 1, "{listen}");
        let error = soon("the call", call).await.unwrap().unwrap_err();
        assert_eq!(error.delivery(), Delivery::Sent, "{listen}: {error:?}");
    }
}

/// A separate runtime stands in for a process: shutting it down closes nothing gracefully.
fn process() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A service's process dies during a call. The call fails in bounded time, and the caller reconnects to the next
/// process at that address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_service_is_detected_and_reconnected() {
    for listen in sockets() {
        let cluster = Cluster::new(1);
        let (brick, client) = (
            cluster.net_with(Role::Brick, short_timeouts()),
            cluster.net_with(Role::Client, short_timeouts()),
        );
        let watched = Arc::new(Watched::default());
        // Shutting this runtime down stands in for killing the process.
        let process =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (net, handler) = (brick.clone(), watched.clone());
        let serving = process
            .spawn(async move { net.serve(&listen, Service::Brick, handler).await.unwrap() })
            .await
            .unwrap();
        let to = serving.endpoint();
        let call = |text: &'static str| {
            let client = client.clone();
            async move { client.call(&to, Service::Brick, Frame::new(text), deadline()).await }
        };
        call("hello").await.unwrap();
        let interrupted = tokio::spawn(call("hold on"));
        until("it has begun", || watched.begun() == 2).await;
        std::mem::forget(serving);
        process.shutdown_background();
        let error = soon("the interrupted call", interrupted).await.unwrap().unwrap_err();
        assert!(matches!(error, NetError::Closed { delivery: Delivery::Sent, .. }), "{listen}: {error:?}");
        let _serving = soon("its port", async {
            loop {
                match brick.serve(&to, Service::Brick, watched.clone()).await {
                    Ok(serving) => break serving,
                    Err(NetError::AddressInUse { .. }) => sleep(Duration::from_millis(5)).await,
                    Err(error) => panic!("{error:?}"),
                }
            }
        })
        .await;
        soon("a new connection", async {
            while let Err(error) = call("hello again").await {
                assert!(error.is_transient(), "{listen}: {error:?}");
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }
}

/// Callers detect a restart with their next keepalive, long before the idle timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_service_is_detected_at_once() {
    for listen in sockets() {
        let config = NetConfig { idle_timeout: 3 * STUCK, ..short_timeouts() };
        let cluster = Cluster::new(1);
        let client = cluster.net_with(Role::Client, config.clone());
        // The next incarnation has the same credential, as if loaded from a file.
        let credential = cluster.credential(Role::Brick);
        let incarnation = || Net::new(&credential, cluster.hub.clone(), config.clone()).unwrap();
        let watched = Arc::new(Watched::default());
        let process = process();
        let (net, handler) = (incarnation(), watched.clone());
        let serving = process
            .spawn(async move { net.serve(&listen, Service::Brick, handler).await.unwrap() })
            .await
            .unwrap();
        let to = serving.endpoint();
        let caller = client.clone();
        let interrupted =
            tokio::spawn(
                async move { caller.call(&to, Service::Brick, Frame::new("hold on"), deadline()).await },
            );
        until("it has begun", || watched.begun() == 1).await;
        std::mem::forget(serving);
        process.shutdown_background();
        let next = incarnation();
        let _serving = soon("its port", async {
            loop {
                match next.serve(&to, Service::Brick, watched.clone()).await {
                    Ok(serving) => break serving,
                    Err(NetError::AddressInUse { .. }) => sleep(Duration::from_millis(5)).await,
                    Err(error) => panic!("{error:?}"),
                }
            }
        })
        .await;
        let error = soon("the interrupted call", interrupted).await.unwrap().unwrap_err();
        assert!(matches!(error, NetError::Closed { delivery: Delivery::Sent, .. }), "{listen}: {error:?}");
        client.call(&to, Service::Brick, Frame::new("hello"), deadline()).await.unwrap();
    }
}

/// A cancelled call still runs to completion on the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_call_leaves_connection_usable() {
    for listen in everywhere() {
        let config = NetConfig { tls_connections: 1, ..NetConfig::default() };
        let pair = pair_with(listen, config).await;
        pair.echo("first").await;
        let (client, to) = (pair.client.clone(), pair.to);
        let abandoned =
            tokio::spawn(
                async move { client.call(&to, Service::Brick, Frame::new("hold on"), deadline()).await },
            );
        until("it has begun", || pair.watched.begun() == 2).await;
        abandoned.abort();
        assert!(abandoned.await.unwrap_err().is_cancelled());
        // The deadlines expire at every stage of sending.
        for micros in 0..100 {
            let request = Frame::new("hasty").with_payload(vec![1; 300_000]);
            let soon = Instant::now() + Duration::from_micros(10 * micros);
            let _ = pair.client.call(&pair.to, Service::Brick, request, soon).await;
        }
        pair.echo("last").await;
        pair.call(Frame::new("echo").with_payload(vec![1; 300_000])).await.unwrap();
        // TLS has one connection for small calls, and one for bulk transfers.
        let lanes = if matches!(listen, wire::net::Endpoint::Tls(_)) { 2 } else { 1 };
        assert_eq!(pair.client.counters().connections_made.get(), lanes, "{listen}");
        pair.watched.open();
        until("the abandoned call ran to its end", || pair.watched.ended() == pair.watched.begun()).await;
    }
}

/// The calls time out at many different stages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsent_call_is_never_executed() {
    for listen in everywhere() {
        let config =
            NetConfig { queue_frames: 2, tls_connections: 1, calls_in_progress: 4, ..short_timeouts() };
        let pair = pair_with(listen, config).await;
        let mut calls = JoinSet::new();
        for number in 0..300u64 {
            let (client, to) = (pair.client.clone(), pair.to);
            calls.spawn(async move {
                let name = Bytes::from(format!("nap 1 {number}"));
                let request = Frame::new(name.clone()).with_payload(vec![2; 20_000]);
                // The deadlines range from too short to generous.
                let soon = Instant::now() + Duration::from_micros(number * number / 2);
                let result = client.call(&to, Service::Brick, request, soon).await;
                (name, result.map_err(|error| error.delivery()))
            });
        }
        let mut not_sent = BTreeSet::new();
        let mut answered = 0;
        while let Some(done) = soon("all calls", calls.join_next()).await {
            match done.unwrap() {
                (_, Ok(_)) => answered += 1,
                (_, Err(Delivery::Sent)) => {}
                (name, Err(Delivery::NotSent)) => {
                    not_sent.insert(name);
                }
            }
        }
        // After one more call on the same connection, all earlier requests have arrived.
        pair.echo("the last").await;
        until("all have ended", || pair.watched.ended() == pair.watched.begun()).await;
        assert!(!not_sent.is_empty(), "{listen}: {answered} answered");
        let seen = pair.watched.seen.lock().unwrap();
        let wrong: Vec<_> = not_sent.intersection(&seen).collect();
        assert!(wrong.is_empty(), "{listen}: executed though not sent: {wrong:?}");
    }
}

/// A panic or an oversize reply fails that call at once, and affects no other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_failure_affects_only_its_call() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        for word in ["panic", "huge"] {
            let error = soon("a lost call", pair.call(Frame::new(word))).await.unwrap_err();
            assert!(
                matches!(error, NetError::Closed { delivery: Delivery::Sent, .. }),
                "{listen}: {error:?}"
            );
            pair.echo("unharmed").await;
        }
        assert_eq!(pair.brick.counters().connections_taken.get(), 1, "{listen}");
    }
}

/// Keepalives hold the connection open during a call that outlasts the idle timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_call_keeps_its_connection() {
    for listen in sockets() {
        let pair = pair_with(listen, short_timeouts()).await;
        pair.call(Frame::new("nap 1500")).await.unwrap();
        assert_eq!(pair.client.counters().connections_made.get(), 1, "{listen}");
    }
}

/// Calls to an address without a listener fail quickly. They succeed once a service listens there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_without_listener_fails_quickly() {
    for listen in everywhere() {
        let pair = pair_with(listen, short_timeouts()).await;
        let to = pair.to;
        pair.serving.stop(STUCK).await;
        let call = || async { pair.client.call(&to, Service::Brick, Frame::new("hello"), deadline()).await };
        for _ in 0..5 {
            let error = soon("an error", call()).await.unwrap_err();
            assert!(matches!(error, NetError::Unreachable { .. }), "{listen}: {error:?}");
            assert_eq!(error.delivery(), Delivery::NotSent);
        }
        let failed = pair.client.counters().connections_failed.get();
        assert!(failed <= 4, "{listen}: {failed} attempts, without a pause");
        let _serving = pair.brick.serve(&to, Service::Brick, pair.watched.clone()).await.unwrap();
        soon("a connection", async {
            while call().await.is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }
}

/// A proxy that forwards bytes between a caller and a service, and drops them while `partitioned` is set.
async fn proxy_to(service: Endpoint, partitioned: Arc<AtomicBool>, tasks: &mut JoinSet<()>) -> Endpoint {
    let target = service.address().unwrap();
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    match service {
        Endpoint::Tls(_) => {
            let listener = TcpListener::bind(any).await.unwrap();
            let address = listener.local_addr().unwrap();
            tasks.spawn(async move {
                let mut pumps = JoinSet::new();
                while let Ok((near, _)) = listener.accept().await {
                    let far = TcpStream::connect(target).await.unwrap();
                    let (near, far) = (near.into_split(), far.into_split());
                    for (mut from, mut into) in [(near.0, far.1), (far.0, near.1)] {
                        let partitioned = partitioned.clone();
                        pumps.spawn(async move {
                            let mut buffer = vec![0; 65_536];
                            while let Ok(read @ 1..) = from.read(&mut buffer).await {
                                if partitioned.load(Ordering::SeqCst) {
                                    // The bytes are dropped, and both sides stay connected.
                                    continue;
                                }
                                if into.write_all(&buffer[..read]).await.is_err() {
                                    break;
                                }
                            }
                            std::future::pending::<()>().await;
                        });
                    }
                }
            });
            Endpoint::Tls(address)
        }
        _ => {
            let near = UdpSocket::bind(any).await.unwrap();
            let far = UdpSocket::bind(any).await.unwrap();
            let address = near.local_addr().unwrap();
            tasks.spawn(async move {
                let (mut inward, mut outward) = (vec![0; 65_536], vec![0; 65_536]);
                let mut caller = None;
                loop {
                    let (socket, to, bytes) = tokio::select! {
                        got = near.recv_from(&mut inward) => {
                            let (length, from) = got.unwrap();
                            caller = Some(from);
                            (&far, target, &inward[..length])
                        }
                        got = far.recv_from(&mut outward) => {
                            let (length, _) = got.unwrap();
                            (&near, caller.unwrap(), &outward[..length])
                        }
                    };
                    if !partitioned.load(Ordering::SeqCst) {
                        let _ = socket.send_to(bytes, to).await;
                    }
                }
            });
            Endpoint::Quic(address)
        }
    }
}

/// Both sides close a silent connection within the idle timeout, and the running call fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_peer_is_detected() {
    for listen in sockets() {
        let pair = pair_with(listen, short_timeouts()).await;
        let mut tasks = JoinSet::new();
        let partitioned = Arc::new(AtomicBool::new(false));
        let to = proxy_to(pair.to, partitioned.clone(), &mut tasks).await;
        let call = |text: &'static str| {
            let client = pair.client.clone();
            async move { client.call(&to, Service::Brick, Frame::new(text), deadline()).await }
        };
        call("hello").await.unwrap();
        let interrupted = tokio::spawn(call("hold on"));
        until("it has begun", || pair.watched.begun() == 2).await;
        partitioned.store(true, Ordering::SeqCst);
        let error = soon("the interrupted call", interrupted).await.unwrap().unwrap_err();
        assert!(matches!(error, NetError::Closed { delivery: Delivery::Sent, .. }), "{listen}: {error:?}");
        until("the service has noticed", || pair.brick.counters().connections_now.get() == 0).await;
        partitioned.store(false, Ordering::SeqCst);
        soon("a new connection", async {
            while call("hello again").await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }
}
