//! Finding the leader when the one that led has fallen silent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::CallSeq;
use wire::leader::Members;
use wire::meta::{ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaReply, MetaRequest};
use wire::net::typed::Typed;
use wire::net::{BoxFuture, Endpoint, Peer, Protocol, Role, TypedHandler};
use wire::status::Status;

use crate::support::*;

const OLD: Endpoint = Endpoint::Memory(1);
const NEW: Endpoint = Endpoint::Memory(2);

enum Member {
    Silent,
    LeadsFrom(Instant),
}

impl TypedHandler<MetaProtocol> for Member {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        _call: MetaCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        let answer = match *self {
            Member::Silent => return Box::pin(std::future::pending()),
            Member::LeadsFrom(then) if Instant::now() < then => Err(Status::NotLeader(Some(OLD))),
            Member::LeadsFrom(_) => Ok(MetaReply::Cluster(ClusterReply::Done)),
        };
        Box::pin(std::future::ready((answer, Bytes::new())))
    }
}

/// Whether calls may take a second, as a brick's, or long: the new leader is found a moment after it is chosen.
#[tokio::test(start_paused = true)]
async fn who_was_silent_is_not_waited_for_again() {
    for patience in [1, 30].map(Duration::from_secs) {
        let cluster = Cluster::new(1);
        let (masters, brick) = (cluster.net(Role::Namespace), cluster.net(Role::Brick));
        let chosen = Instant::now() + Duration::from_millis(1300);
        let mut serving = Vec::new();
        for (at, member) in [(OLD, Member::Silent), (NEW, Member::LeadsFrom(chosen))] {
            let handler = Typed::<MetaProtocol, _>::handler(Arc::new(member));
            serving.push(masters.serve(&at, MetaProtocol::SERVICE, handler).await.unwrap());
        }
        let members = Members::new(vec![OLD, NEW]);
        let request = MetaRequest::Cluster(ClusterRequest::Members);
        let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
        while let Err(error) = members.ask(&brick, &call, Bytes::new(), Instant::now() + patience).await {
            assert!(Members::is_elsewhere(&error), "{error}");
            assert!(chosen.elapsed() < Duration::from_millis(300), "{:?} late", chosen.elapsed());
        }
        assert!(chosen.elapsed() < Duration::from_millis(300), "answered {:?} late", chosen.elapsed());
    }
}
