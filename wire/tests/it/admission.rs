//! Which callers a server admits, and the errors that rejected callers get.

use std::time::{Duration, SystemTime};

use wire::frame::Frame;
use wire::handshake::PROTOCOL_VERSION;
use wire::id::NodeId;
use wire::net::{Delivery, Endpoint, HandshakeRejection, Net, NetConfig, NetError, Role, Service, Whose};

use crate::support::*;

async fn rejected(client: &Net, to: &Endpoint, service: Service) -> NetError {
    let call = client.call(to, service, Frame::new("let me in"), deadline());
    let error = soon("a rejection", call).await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    assert!(!error.is_transient(), "{error}");
    error
}

/// The error names both clusters, whichever side notices first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_caller_error_names_both_clusters() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let mut other = Cluster::new(2);
        other.hub = pair.cluster.hub.clone();
        let foreign = other.net(Role::Client);
        let error = rejected(&foreign, &pair.to, Service::Brick).await;
        let text = error.to_string();
        assert!(text.contains("cluster 0101010101"), "{text}");
        assert!(text.contains("cluster 0202020202"), "{text}");
        if listen != any_memory() {
            assert!(matches!(error, NetError::OtherCluster { .. }), "{error:?}");
            assert!(text.contains("belongs to another cluster"), "{text}");
        }
        assert_eq!(pair.watched.begun(), 0);
        pair.echo("the cluster's own clients are served").await;
    }
}

/// Another authority with the same cluster id is a different cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_authority_is_rejected() {
    for listen in sockets() {
        let pair = pair(listen).await;
        let forged = Cluster::new(1).net(Role::Client);
        let error = rejected(&forged, &pair.to, Service::Brick).await;
        assert!(matches!(error, NetError::OtherCluster { .. }), "{error:?}");
        assert_eq!(pair.watched.begun(), 0);
    }
}

/// A program of protocol 1, or one below the cluster version, learns both versions. No request of it is served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_mismatch_error_names_both_versions() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        pair.brick.raise_cluster_version(PROTOCOL_VERSION);
        for version in [1, PROTOCOL_VERSION - 1] {
            let config = NetConfig { protocol_version: version, ..NetConfig::default() };
            let other = pair.cluster.net_with(Role::Client, config);
            let error = rejected(&other, &pair.to, Service::Brick).await;
            let NetError::Refused { refusal, .. } = &error else { panic!("{error:?}") };
            assert_eq!(*refusal, HandshakeRejection::OtherVersion { theirs: PROTOCOL_VERSION });
            assert_eq!(
                error.to_string(),
                format!(
                    "{} refused the connection: it speaks protocol version {PROTOCOL_VERSION}, and this program \
                     version {version}; upgrade the older one",
                    pair.to
                )
            );
        }
        assert_eq!(pair.watched.begun(), 0);
    }
}

/// The server rejects a request for another service, and a role that may not call. The caller rejects a server whose
/// role may not serve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_services_and_roles_are_rejected() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let error = rejected(&pair.client, &pair.to, Service::Namespace).await;
        assert!(
            error
                .to_string()
                .contains("it serves the brick service, and the namespace service was asked for"),
            "{error}"
        );
        let agent = pair.cluster.net(Role::Agent);
        let error = rejected(&agent, &pair.to, Service::Brick).await;
        let NetError::Refused { refusal: HandshakeRejection::Forbidden, .. } = error else {
            panic!("{error:?}")
        };
        let impostor = pair.client.serve(&listen, Service::Brick, pair.watched.clone()).await.unwrap();
        let error = rejected(&pair.client, &impostor.endpoint(), Service::Brick).await;
        assert!(matches!(error, NetError::Impostor { role: Role::Client, .. }), "{error:?}");
        assert_eq!(pair.watched.begun(), 0);
    }
}

/// An expired certificate is rejected on either side.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificates_are_rejected() {
    let day = Duration::from_secs(86_400);
    for listen in sockets() {
        let pair = pair(listen).await;
        let now = SystemTime::now();
        let expired = |role| {
            let credential = pair
                .cluster
                .authority
                .issue_between(role, NodeId([9; 16]), now - 3 * day, now - day)
                .unwrap();
            // An expired credential still loads. The error comes when it connects.
            let text = credential.to_pem().to_owned();
            let credential = wire::net::Credential::from_pem(&text).unwrap();
            Net::new(&credential, pair.cluster.hub.clone(), NetConfig::default()).unwrap()
        };
        let error = rejected(&expired(Role::Client), &pair.to, Service::Brick).await;
        assert!(matches!(error, NetError::Expired { whose: Whose::Ours, .. }), "{error:?}");
        until("the rejection is counted", || pair.brick.counters().callers_refused.get() == 1).await;
        let old = expired(Role::Brick);
        let serving = old.serve(&listen, Service::Brick, pair.watched.clone()).await.unwrap();
        let error = rejected(&pair.client, &serving.endpoint(), Service::Brick).await;
        assert!(matches!(error, NetError::Expired { whose: Whose::Theirs, .. }), "{error:?}");
        assert_eq!(pair.watched.begun(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_certificate_is_presented_without_restart() {
    let (now, day) = (SystemTime::now(), Duration::from_secs(86_400));
    for listen in sockets() {
        let pair = pair(listen).await;
        let authority = &pair.cluster.authority;
        let renew = |role, node| {
            let expired = authority.issue_between(role, node, now - 3 * day, now - day).unwrap();
            let key = expired.public_key().unwrap();
            let (certificate, _) = authority.certify_as((role, node), Default::default(), &key).unwrap();
            let net = Net::new(&expired, pair.cluster.hub.clone(), NetConfig::default()).unwrap();
            (net, expired.with_certificate(&certificate).unwrap())
        };
        let (server, server_renewed) = renew(Role::Brick, NodeId([8; 16]));
        let (client, client_renewed) = renew(Role::Client, NodeId([9; 16]));
        let serving = server.serve(&listen, Service::Brick, pair.watched.clone()).await.unwrap();
        assert!(client.present(&server_renewed).is_err(), "another holder's");
        server.present(&server_renewed).unwrap();
        client.present(&client_renewed).unwrap();
        client.call(&serving.endpoint(), Service::Brick, Frame::new("hello"), deadline()).await.unwrap();
    }
}

/// The error names the address. The port is free again once its service has stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_in_use_is_reported() {
    for listen in everywhere() {
        let pair = pair(listen).await;
        let again = pair.brick.serve(&pair.to, Service::Brick, pair.watched.clone()).await;
        let error = again.unwrap_err();
        assert!(matches!(error, NetError::AddressInUse { .. }), "{error:?}");
        assert!(error.to_string().contains(&pair.to.to_string()), "{error}");
        pair.echo("the first is unharmed").await;
        pair.serving.stop(STUCK).await;
        let again = pair.brick.serve(&pair.to, Service::Brick, pair.watched.clone()).await;
        assert_eq!(again.unwrap().endpoint(), pair.to);
    }
}
