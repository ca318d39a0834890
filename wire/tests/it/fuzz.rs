//! Fuzzes the decoders: arbitrary bytes are either decoded or rejected.

use wire::brick::{BrickCall, BrickReply, BrickRequest, ChainRef, WriteOp, WriterId};
use wire::chunk::ChunkKey;
use wire::fuzz::Campaign;
use wire::handshake::{Answer, Hello, Identity};
use wire::id::{BrickId, CallSeq, ChainEpoch, ChainId, ClusterId, Ino, MapEpoch, NodeId, SessionId};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, MetaReply};
use wire::net::{Role, Service};
use wire::status::Status;

const VERSION: u16 = wire::handshake::PROTOCOL_VERSION;

/// A value that decodes must survive a round trip.
fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
    let (version, body) = wire::codec::split(bytes);
    let Ok((value, _)) = wire::codec::take_body::<T>(version, body) else { return };
    let again = wire::codec::encode(&value).unwrap();
    assert_eq!(wire::codec::decode::<T>(&again).unwrap(), value);
}

#[test]
fn mangled_messages_are_decoded_or_rejected() {
    let chain = ChainRef { id: ChainId(3), epoch: ChainEpoch(300) };
    let key = ChunkKey { ino: Ino(70_000), index: 5 };
    let writer = WriterId { session: SessionId(9), seq: CallSeq(1 << 40) };
    let change = WriteOp::Write { offset: 4096 };
    let requests = [
        BrickRequest::Read { chain, key, offset: 1, len: 1 << 20 },
        BrickRequest::Write {
            chain,
            key,
            writer,
            answered_below: CallSeq(7),
            change,
            below: Default::default(),
            follows: Default::default(),
        },
        BrickRequest::Commit,
        BrickRequest::QueryVersions { chain, keys: vec![key; 3], wait: true },
        BrickRequest::Ping.to_relay(BrickId(4)).unwrap(),
    ];
    let calls = requests.map(|request| BrickCall::new(BrickId(1), MapEpoch(5), request));
    let mut messages: Vec<Vec<u8>> = calls.iter().map(|call| postcard::to_vec(call).unwrap()).collect();
    let map = ClusterMap::new(ClusterId([1; 16]), 2);
    messages.push(wire::codec::encode(&Ok::<_, Status>(MetaReply::Cluster(ClusterReply::Map(map)))).unwrap());
    messages.push(postcard::to_vec(&Err::<BrickReply, _>(Status::MapBehind)).unwrap());
    let caller = Identity { cluster: ClusterId([1; 16]), node: NodeId([2; 16]), role: Role::Client };
    let hello = Hello { version: VERSION, service: Service::Brick, caller }.encode();
    messages.push(hello);
    let mut campaign = Campaign::new(200_000);
    while campaign.next_round() {
        let bytes = campaign.mutate(&messages);
        round_trip::<BrickCall>(&bytes);
        round_trip::<Result<BrickReply, Status>>(&bytes);
        round_trip::<Result<MetaReply, Status>>(&bytes);
        // Neither decoder may panic, or allocate memory for data that is not there.
        let _ = Hello::decode(&bytes, VERSION);
        let _ = Answer::decode(&bytes, VERSION);
    }
}
