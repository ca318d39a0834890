//! Programs of different releases on one connection.

use wire::frame::Frame;
use wire::net::{HandshakeRejection, NetConfig, NetError, Role, Service};
use wire::version::{OLDEST_VERSION as OLD, PROTOCOL_VERSION as NEW};

use crate::support::*;

fn speaking(protocol_version: u16) -> NetConfig {
    NetConfig { protocol_version, ..NetConfig::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_agree_on_their_newest_common_version() {
    for listen in everywhere() {
        for (server, caller) in [(OLD, NEW), (NEW, OLD), (NEW, NEW)] {
            let mut pair = pair_with(listen, speaking(server)).await;
            pair.client = pair.cluster.net_with(Role::Client, speaking(caller));
            pair.echo("hello").await;
            assert_eq!(pair.watched.peers.lock().unwrap()[0].version, server.min(caller));
            let common = pair.client.common_version(&pair.to, Service::Brick).await;
            assert_eq!(common.unwrap(), server.min(caller));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raised_cluster_version_ends_old_connections() {
    for listen in everywhere() {
        let mut pair = pair(listen).await;
        pair.echo("new").await;
        let new = std::mem::replace(&mut pair.client, pair.cluster.net_with(Role::Client, speaking(OLD)));
        pair.echo("old").await;

        pair.brick.raise_cluster_version(NEW);
        let refusal = soon("a refusal", async {
            loop {
                match pair.call(Frame::new("too late")).await.unwrap_err() {
                    NetError::Refused { refusal, .. } => return refusal,
                    _ => tokio::task::yield_now().await,
                }
            }
        });
        assert_eq!(refusal.await, HandshakeRejection::OtherVersion { theirs: NEW });
        assert_eq!(pair.watched.begun(), 2);

        pair.client = new;
        pair.echo("still new").await;
        assert_eq!(pair.client.counters().connections_made.get(), 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_below_the_cluster_version_counts_as_down() {
    for listen in everywhere() {
        let mut pair = pair_with(listen, speaking(OLD)).await;
        pair.client = pair.cluster.net(Role::Client);
        pair.echo("before").await;
        pair.client.raise_cluster_version(NEW);
        let error = pair.call(Frame::new("after")).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(error.to_string().contains(&format!("it speaks protocol version {OLD}")), "{error}");
    }
}
