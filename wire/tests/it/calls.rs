//! Successful calls, single and concurrent.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::frame::{Frame, FrameError, MAX_PAYLOAD_BYTES};
use wire::net::{BULK_BYTES, Delivery, NetConfig, NetError, Role, Service};

use crate::support::*;

fn pattern(length: usize) -> Bytes {
    (0..length).map(|i| (i * 31 + i / 251) as u8).collect::<Vec<_>>().into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_of_every_size_round_trip() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        for (header, payload) in
            [(0, 0), (1, 0), (0, 1), (20, 64 << 10), (100, 1 << 20), (1 << 20, MAX_PAYLOAD_BYTES)]
        {
            let request = Frame::new(pattern(header)).with_payload(pattern(payload));
            let reply = soon("a call", pair.call(request.clone())).await.unwrap();
            assert!(reply == request, "{listen}: {header} and {payload} bytes differ");
        }
        let counters = pair.client.counters();
        assert_eq!(counters.calls_made.get(), 6);
        assert_eq!(counters.calls_failed.get(), 0);
        assert_eq!(counters.bytes_sent.get(), pair.brick.counters().bytes_received.get());
        assert_eq!(pair.brick.counters().calls_served.get(), 6);
    }
}

/// Concurrent calls share a few connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_get_their_own_replies() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let mut calls = JoinSet::new();
        for number in 0..64u64 {
            let (client, to) = (pair.client.clone(), pair.to);
            calls.spawn(async move {
                for round in 0..4 {
                    let request = Frame::new(format!("{number} {round}"))
                        .with_payload(pattern((number as usize * 977) % 70_000));
                    let reply = client.call(&to, Service::Brick, request.clone(), deadline()).await;
                    assert!(reply.unwrap() == request);
                }
            });
        }
        soon("64 callers", async {
            while let Some(done) = calls.join_next().await {
                done.unwrap();
            }
        })
        .await;
        let connections: BTreeSet<u64> =
            pair.watched.peers.lock().unwrap().iter().map(|peer| peer.connection).collect();
        assert!(connections.len() <= 4, "{listen}: {} connections", connections.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_first_calls_connect_once() {
    for listen in everywhere() {
        let config = NetConfig { tls_connections: 1, ..NetConfig::default() };
        let pair = pair_with(listen, config).await;
        let calls: Vec<_> = (0..50).map(|_| pair.echo("me first")).collect();
        let calls = calls.into_iter().map(|call| Box::pin(soon("concurrent calls", call)));
        futures_all(calls).await;
        assert_eq!(pair.client.counters().connections_made.get(), 1, "{listen}");
        assert_eq!(pair.brick.counters().connections_taken.get(), 1, "{listen}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_calls_share_no_connection_with_bulk_transfers() {
    let pair = pair_with(any_tls(), NetConfig { tls_connections: 1, ..NetConfig::default() }).await;
    for bytes in [BULK_BYTES, 0, 1 << 20, BULK_BYTES - 1] {
        pair.call(Frame::new("echo").with_payload(pattern(bytes))).await.unwrap();
    }
    let used: Vec<u64> = pair.watched.peers.lock().unwrap().iter().map(|peer| peer.connection).collect();
    assert!(used[0] != used[1] && used[..2] == used[2..], "{used:?}");
}

/// Each call is held at the server, so the load only grows until the gate opens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_follow_the_load() {
    let linger = Duration::from_millis(200);
    let config = NetConfig { tls_connections: 16, extra_connections_linger: linger, ..NetConfig::default() };
    let pair = pair_with(any_tls(), config).await;
    let (made, open) = (&pair.client.counters().connections_made, &pair.brick.counters().connections_now);
    let mut calls = JoinSet::new();
    while open.get() < 16 {
        let (client, to) = (pair.client.clone(), pair.to);
        let request = Frame::new("hold").with_payload(vec![0; BULK_BYTES]);
        calls.spawn(async move { client.call(&to, Service::Brick, request, deadline()).await });
        until("the call has begun", || pair.watched.begun() == calls.len()).await;
        assert!(calls.len() > 8 || made.get() <= 2, "{} connections for {} calls", made.get(), calls.len());
    }
    pair.watched.open();
    assert!(soon("all calls", calls.join_all()).await.iter().all(Result::is_ok));
    until("the extra connections are closed", || open.get() == 2).await;
    assert_eq!(pair.client.counters().connections_failed.get(), 0);
}

/// The listener takes 64 connections, and keeps the last for an administrator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrator_reaches_a_crowded_listener() {
    let pair = pair_with(any_tls(), NetConfig { connections_most: 64, ..NetConfig::default() }).await;
    let mut connected = Vec::new();
    let mut connects = async |role| {
        let net = pair.cluster.net(role);
        let reply = net.call(&pair.to, Service::Brick, Frame::new("hello"), deadline()).await;
        connected.push(net);
        reply.is_ok()
    };
    for _ in 0..63 {
        assert!(connects(Role::Client).await);
    }
    assert!(!connects(Role::Client).await);
    while !soon("the rejected connection has ended", connects(Role::Admin)).await {}
}

/// `Net::apart` opens its own connection, and reuses it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_net_has_its_own_connections() {
    for listen in everywhere() {
        let mut pair = pair(listen).await;
        pair.echo("together").await;
        let apart = pair.client.apart();
        let _first = std::mem::replace(&mut pair.client, apart);
        pair.echo("apart").await;
        pair.echo("apart again").await;
        assert_eq!(pair.brick.counters().connections_taken.get(), 2, "{listen}");
    }
}

/// Polls all futures to completion on one task.
async fn futures_all<F: std::future::Future<Output = ()> + Unpin>(all: impl Iterator<Item = F>) {
    let mut open: Vec<F> = all.collect();
    std::future::poll_fn(|cx| {
        open.retain_mut(|future| std::pin::Pin::new(future).poll(cx).is_pending());
        if open.is_empty() { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_gets_callers_certified_identity() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        pair.echo("who am I").await;
        let peer = pair.watched.peers.lock().unwrap()[0].clone();
        assert_eq!(peer.identity, pair.client.identity());
        assert_eq!(peer.identity.role, Role::Client);
        assert!(!peer.address.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversize_request_is_rejected_before_sending() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let request = Frame::new("x").with_payload(vec![0; MAX_PAYLOAD_BYTES + 1]);
        let error = pair.call(request).await.unwrap_err();
        assert!(matches!(error, NetError::TooLarge(FrameError::TooLarge { part: "payload", .. })));
        assert_eq!(error.delivery(), Delivery::NotSent);
        pair.echo("still usable").await;
        assert_eq!(pair.watched.begun(), 1);
    }
}

/// Calls beyond a connection's budget wait and are served later, even if they wait longer than the idle timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_beyond_the_budget_wait_for_their_turn() {
    for listen in everywhere() {
        let config = NetConfig {
            calls_in_progress: 2,
            tls_connections: 1,
            keepalive: Duration::from_millis(50),
            idle_timeout: Duration::from_millis(300),
            ..NetConfig::default()
        };
        let pair = pair_with(listen, config).await;
        let mut calls = JoinSet::new();
        for number in 0..10 {
            let (client, to) = (pair.client.clone(), pair.to);
            // Together, the payloads exceed the sockets' buffers.
            let request = Frame::new(format!("hold {number}")).with_payload(pattern(1 << 20));
            calls.spawn(async move {
                client.call(&to, Service::Brick, request, deadline()).await.unwrap();
            });
        }
        let watched = &pair.watched;
        until("two have begun", || watched.begun() == 2).await;
        // Long enough for a third call to begin if it were admitted, and for the idle timeout to expire.
        let end = Instant::now() + Duration::from_millis(900);
        until("time has passed", || Instant::now() > end).await;
        assert_eq!(watched.begun(), 2, "{listen}");
        watched.open();
        soon("ten calls", async {
            while let Some(done) = calls.join_next().await {
                done.unwrap();
            }
        })
        .await;
        assert_eq!(watched.most_at_once.load(Ordering::SeqCst), 2, "{listen}");
    }
}

/// An in-memory call of one hour takes no real time.
#[tokio::test(start_paused = true)]
async fn memory_works_under_paused_time() {
    let started = std::time::Instant::now();
    let pair = pair(any_memory()).await;
    let call = |text: &'static str, hours: u64| {
        let deadline = Instant::now() + Duration::from_secs(3600 * hours);
        pair.client.call(&pair.to, Service::Brick, Frame::new(text), deadline)
    };
    call("nap 3600000", 2).await.unwrap();
    let late = call("nap 7200000", 1).await.unwrap_err();
    assert!(matches!(late, NetError::Deadline { delivery: Delivery::Sent, .. }), "{late}");
    assert!(started.elapsed() < STUCK);
}

/// The requests exceed both the budget and the receive window. They must not deadlock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_large_requests_do_not_deadlock() {
    for listen in sockets() {
        let config = NetConfig {
            payload_in_progress_bytes: MAX_PAYLOAD_BYTES,
            quic_receive_window_bytes: 4 << 20,
            ..NetConfig::default()
        };
        let pair = pair_with(listen, config).await;
        let mut calls = JoinSet::new();
        let payload = pattern(1 << 20);
        for number in 0..60 {
            let (client, to) = (pair.client.clone(), pair.to);
            let request = Frame::new(format!("nap 1 {number}")).with_payload(payload.clone());
            calls.spawn(async move {
                let reply = client.call(&to, Service::Brick, request.clone(), deadline()).await;
                assert!(reply.unwrap() == request);
            });
        }
        soon("sixty calls", async {
            while let Some(done) = calls.join_next().await {
                done.unwrap();
            }
        })
        .await;
    }
}
