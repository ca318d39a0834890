//! Revocation, renewal and restricted sessions in the service.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use wire::id::{Ino, NodeId};
use wire::meta::*;
use wire::net::{Authority, Credential, Net, NetConfig, Restrictions, Role};
use wire::status::Status;

use crate::cluster::{Client, Cluster, call};

const READ_ONLY: Restrictions = Restrictions { read_only: true, no_root: false, dir: None };

/// A cluster whose namespace issues credentials.
async fn issuing() -> Cluster {
    let mut cluster = Cluster::new(0, |_| {}).await;
    cluster.config.authority = Some(Arc::new(Authority::from_pem(&cluster.authority.to_pem()).unwrap()));
    cluster.restart().await;
    cluster
}

pub async fn connect(cluster: &Cluster, credential: &Credential, client: NodeId) -> Client {
    let net = Net::new(credential, cluster.hub.clone(), NetConfig::default()).unwrap();
    let (host, mount, attempt) = ("guest".into(), "/mnt".into(), SessionAttempt::next());
    let (sharing, class) = (Sharing::Shared, SessionClass::Standard);
    let open =
        MetaRequest::Cluster(ClusterRequest::OpenSession { client, host, mount, sharing, class, attempt });
    match call(&net, cluster.endpoint(), None, 0, open).await {
        Ok(MetaReply::Cluster(ClusterReply::Session(grant))) => {
            Client { net, to: cluster.endpoint(), session: grant.session, seq: AtomicU64::new(0) }
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_client_loses_its_session_permanently() {
    let mut cluster = issuing().await;
    let (revoked, other) = (cluster.client(1).await, cluster.client(2).await);
    let revoke = |node| ClusterRequest::Credentials(CredentialRequest::Revoke(NodeId([node; 16])));
    assert_eq!(revoked.cluster(revoke(2)).await, Err(Status::Forbidden));
    assert_eq!(
        cluster.request(revoke(250)).await,
        Err(Status::Malformed),
        "the administrator cannot revoke its own credential"
    );
    assert_eq!(cluster.request(revoke(1)).await, Ok(ClusterReply::Done));
    assert_eq!(revoked.fs(FsRequest::StatFs).await, Err(Status::Revoked));
    assert!(cluster.map().await.blocked.contains_key(&revoked.session));
    cluster.restart().await;
    assert_eq!(cluster.try_client(1, Sharing::Shared).await.err(), Some(Status::Revoked));
    other.create("file", Access::Read).await;
    cluster.assert_consistent().await;
}

/// The client can lease the directories that lead to its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_hides_names_outside_a_restricted_directory() {
    let cluster = issuing().await;
    let other = cluster.client(2).await;
    let restrictions = Restrictions { dir: Some(other.mkdir(Ino::ROOT, "own").await), ..READ_ONLY };
    let credential = cluster.authority.issue_restricted(NodeId([7; 16]), restrictions).unwrap();
    let client = connect(&cluster, &credential, NodeId([7; 16])).await;
    client.leased(FsRequest::GetAttr { ino: Ino::ROOT }).await.1.unwrap();
    other.create("secret", Access::Read).await;
    assert_eq!(client.recalled_entries().await, [(Ino::ROOT, ChangedEntries::All)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_keeps_the_holder_and_its_restrictions() {
    let cluster = issuing().await;
    let credential = cluster.authority.issue_restricted(NodeId([7; 16]), READ_ONLY).unwrap();
    let client = connect(&cluster, &credential, NodeId([7; 16])).await;
    let renew = ClusterRequest::Credentials(CredentialRequest::Renew(credential.public_key().unwrap()));
    let Ok(ClusterReply::Certificate(certificate)) = client.cluster(renew).await else {
        panic!("no certificate")
    };
    let renewed = credential.with_certificate(&certificate).unwrap().holder();
    assert_eq!((renewed.identity, renewed.restrictions), (credential.identity(), READ_ONLY));

    let list = async |after| match cluster
        .request(ClusterRequest::Credentials(CredentialRequest::List { after }))
        .await
    {
        Ok(ClusterReply::Credentials(page)) => page,
        other => panic!("{other:?}"),
    };
    let all = list(None).await;
    assert_eq!(
        all.iter().map(|info| info.role).collect::<Vec<_>>(),
        [Role::Client, Role::Admin, Role::Namespace]
    );
    assert_eq!(
        (&all[0].host[..], all[0].restrictions, all[0].expires_s),
        ("guest", READ_ONLY, renewed.expires_s)
    );
    assert_eq!(list(Some(all[0].node)).await, all[1..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_client_cannot_touch_another_session() {
    let cluster = issuing().await;
    let victim = cluster.client(1).await;
    let credential = cluster.authority.issue_restricted(NodeId([7; 16]), READ_ONLY).unwrap();
    let same_name = connect(&cluster, &credential, NodeId([1; 16])).await;
    let thief = Client { session: victim.session, ..same_name };
    assert_eq!(thief.cluster(ClusterRequest::CloseSession).await, Err(Status::SessionGone));
    assert_eq!(thief.fs(FsRequest::GetAttr { ino: Ino::ROOT }).await, Err(Status::SessionGone));
    victim.create("file", Access::Read).await;
}
